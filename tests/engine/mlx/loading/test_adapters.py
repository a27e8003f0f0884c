"""A model with a LoRA adapter computes what mlx-lm computes with it, or what the merged weights do."""

from __future__ import annotations

import json
import math
import shutil
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx import nn
from mlx.utils import tree_flatten
from mlx_lm.tuner.utils import linear_to_lora_layers

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.engine.gguf_model import derive_files
from meshinfer.engine.mlx.loading.describe import describe_with_uses
from meshinfer.engine.mlx.loading.loader import load_seat, open_model, parameters_of
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.adapters import STORED_ADAPTER
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.gguf.tiny_gguf import CONVERTED, HEADS, HIDDEN, KV_HEADS, TinyGguf
from tests.engine.mlx.tiny_models import write_model

PROMPT = mx.array([[3, 1, 4, 1, 5]])
TUNED = ModelId("own/tuned")
RANK = 4
FOUR_BITS = {"quantization": {"group_size": 32, "bits": 4}}


def write_base(directory: Path, name: str = "llama", **settings: Any) -> nn.Module:
    model = write_model(directory, name, mx.float32, **settings)
    (directory / "tokenizer.json").write_text("{}")
    return model


def write_adapter(directory: Path, file: str, tensors: dict[str, mx.array], config: dict[str, Any]) -> Path:
    directory.mkdir(exist_ok=True)
    mx.save_safetensors(str(directory / file), tensors)
    (directory / "adapter_config.json").write_text(json.dumps(config))
    return directory


def write_peft(tmp_path: Path, tensors: dict[str, mx.array], **options: Any) -> Path:
    config = {"peft_type": "LORA", "base_model_name_or_path": "base", "r": RANK, "lora_alpha": 8, **options}
    named = {f"base_model.model.{name}": array for name, array in tensors.items()}
    return write_adapter(tmp_path / "adapter", "adapter_model.safetensors", named, config)


def pulled(source: Path) -> Path:
    store = ModelStore(source.parent / "store")
    pull(str(source), store, lambda _: None, TUNED, describe=lambda path, model_id, _: describe_model(path, model_id))
    return store.path(TUNED)


def logits(directory: Path, cuts: tuple[int, ...] = ()) -> mx.array:
    """Those of the prompt's last token, with a seat for each range of layers."""
    platform, carried = prepare_process(), []
    for start, end in zip((0, *cuts), (*cuts, None), strict=True):
        options = {"computes_float32": platform.computes_float32, "keeps_weights": platform.keeps_weights}
        stage = load_seat(directory, start, end, **options).stage
        carried = stage(PROMPT, carried, stage.make_cache())
    return carried[0].reshape(-1, carried[0].shape[-1])[-1]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "settings", "kind", "keys"),
    [
        ("llama", {}, "lora", None),
        ("llama", FOUR_BITS, "lora", None),
        ("llama", FOUR_BITS, "dora", None),
        ("llama-tied", {}, "lora", ["model.embed_tokens", "self_attn.v_proj"]),
        ("mixtral", {}, "lora", None),
    ],
)
def test_a_split_model_with_an_adapter_of_mlx_lm_equals_mlx_lm(
    tmp_path: Path, name: str, settings: dict[str, Any], kind: str, keys: list[str] | None
) -> None:
    model = write_base(tmp_path / "base", name, **settings)
    plain = model(PROMPT)[0, -1]
    parameters = {"rank": RANK, "scale": 2.0, "dropout": 0.0, "keys": keys}
    model.freeze()
    linear_to_lora_layers(model, 3, parameters, use_dora=kind == "dora")
    flat: Any = tree_flatten(model.trainable_parameters())
    trained = {path: array + 0.1 * mx.random.normal(array.shape) for path, array in flat}
    model.load_weights(list(trained.items()), strict=False)
    config = {"model": str(tmp_path / "base"), "fine_tune_type": kind, "lora_parameters": parameters}

    found = logits(pulled(write_adapter(tmp_path / "adapter", "adapters.safetensors", trained, config)), cuts=(2,))

    assert mx.allclose(found, model(PROMPT)[0, -1], atol=2e-3)
    assert not mx.allclose(found, plain, atol=0.05)


@pytest.mark.parametrize(
    ("options", "scale"),
    [({}, 8 / RANK), ({"use_rslora": True}, 8 / math.sqrt(RANK)), ({"alpha_pattern": {"down_proj": 2}}, 2 / RANK)],
)
def test_an_adapter_of_peft_equals_the_merged_weights(tmp_path: Path, options: dict[str, Any], scale: float) -> None:
    model, path = write_base(tmp_path / "base", tie_word_embeddings=False), "model.layers.1.mlp.down_proj"
    weights = parameters_of(model)
    rows, columns = weights[f"{path}.weight"].shape
    a, b = 0.2 * mx.random.normal((RANK, columns)), 0.2 * mx.random.normal((rows, RANK))
    whole = {name: 1.5 * weights[name] for name in ("lm_head.weight", "model.norm.weight")}  # modules_to_save
    stored = pulled(write_peft(tmp_path, {f"{path}.lora_A.weight": a, f"{path}.lora_B.weight": b, **whole}, **options))

    model.load_weights([(f"{path}.weight", weights[f"{path}.weight"] + scale * b @ a), *whole.items()], strict=False)
    assert mx.allclose(logits(stored), model(PROMPT)[0, -1], atol=2e-3)
    card, uses = describe_with_uses(stored, TUNED)
    assert uses[STORED_ADAPTER, f"base_model.model.{path}.lora_A.weight"].layer == 1, (
        "only that layer's node fetches it"
    )
    assert card.tensor_degrees == ()


@pytest.mark.parametrize("is_converted", [False, True])
def test_an_adapter_follows_the_order_of_rows_in_a_gguf_file(tmp_path: Path, is_converted: bool) -> None:
    if is_converted:
        shutil.copytree(CONVERTED, tmp_path / "base", ignore=shutil.ignore_patterns("meshinfer.json"))
    else:
        (tmp_path / "base").mkdir()
        TinyGguf().write(tmp_path / "base" / "model.gguf")
        derive_files([tmp_path / "base" / "model.gguf"], tmp_path / "base")
    path, rows = "model.layers.0.self_attn.k_proj", KV_HEADS * HIDDEN // HEADS
    a, b = mx.random.normal((RANK, HIDDEN)), mx.random.normal((rows, RANK))
    stored = pulled(write_peft(tmp_path, {f"{path}.lora_A.weight": a, f"{path}.lora_B.weight": b}))

    model, _ = open_model(tmp_path / "base")
    # As llama.cpp's converter permutes the weights.
    change = (2 * b @ a).reshape(KV_HEADS, 2, rows // KV_HEADS // 2, HIDDEN).swapaxes(1, 2).reshape(rows, HIDDEN)
    attention = model.layers[0].self_attn
    plain = attention.k_proj
    attention.k_proj = lambda x: plain(x) + x @ change.T
    assert mx.allclose(logits(stored), model(PROMPT)[0, -1], atol=2e-3)


@pytest.mark.parametrize(
    ("path", "columns", "text"),
    [("model.layers.99.mlp.up_proj", 32, "no such module"), ("model.layers.0.mlp.up_proj", 48, "shapes")],
)
def test_an_adapter_of_another_model_is_refused(tmp_path: Path, path: str, columns: int, text: str) -> None:
    write_base(tmp_path / "base")
    tensors = {f"{path}.lora_A.weight": mx.ones((RANK, columns)), f"{path}.lora_B.weight": mx.ones((64, RANK))}
    with pytest.raises(BadInput, match=f"does not fit.*{text}"):
        pulled(write_peft(tmp_path, tensors))
    assert ModelStore(tmp_path / "store").held() == ()
