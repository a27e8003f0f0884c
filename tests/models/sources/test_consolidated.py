"""Mistral 5 is pulled in Mistral's own layout, which has no config.json, tokenizer.json or model*.safetensors."""

from __future__ import annotations

import base64
import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import mlx.core as mx
import pytest

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.loader import open_model
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.vlm.loading import import_for
from meshinfer.models.parts import PartStore
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.sources.hub_pieces import HubPieces, contiguous_runs
from meshinfer.models.sources.hub_staging import stage
from meshinfer.models.staged_files import staged_files
from meshinfer.models.store import ModelStore
from meshinfer.text.model import TextModel
from tests.engine.mlx.vlm_models import CONFIGS, write_model
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import hub_server

REPOSITORY = ModelId("maker/tiny-Preview")
TEXT, VISION = CONFIGS["mistral5"]["text_config"], CONFIGS["mistral5"]["vision_config"]
SPECIAL = [
    "<unk>", "<s>", "</s>", "[INST]", "[/INST]", "[MODEL_SETTINGS]", "[/MODEL_SETTINGS]", "[THINK]", "[/THINK]",
    "[TOOL_CALLS]", "[IMG]", "<pad>", "[IMG_BREAK]", "[IMG_END]", "[ARGS]", "[AVAILABLE_TOOLS]",
]  # fmt: skip
VOCABULARY = len(SPECIAL) + 256
PARAMS = {
    "dim": 32, "hidden_dim": 32, "vocab_size": VOCABULARY, "n_heads": 4, "n_kv_heads": 1, "head_dim": 16, "norm_eps": 1e-6,
    "n_layers": len(TEXT["hybrid_layer_pattern"]), "squared_relu_tanh_clamp_scale": 16.0, "max_position_embeddings": 2048,
    "residual": {"wide_residual": {"num_residuals": 3, "retention": {"max_forget": 0.1}}},
    "vision_encoder": VISION | {"spatial_merge_size": 2, "image_token_id": 10},
    **{name: TEXT[name] for name in ("hybrid_layer_pattern", "gdp", "dsa", "moe")},
}  # fmt: skip
TEKKEN = {
    "config": {"pattern": r"\W?\w+|\W", "default_vocab_size": VOCABULARY, "default_num_special_tokens": len(SPECIAL), "version": "v15"},
    "special_tokens": [{"rank": rank, "token_str": each, "is_control": True} for rank, each in enumerate(SPECIAL)],
    "vocab": [{"rank": each, "token_bytes": base64.b64encode(bytes([each])).decode()} for each in range(256)],
    "image": {"max_image_size": 64, "image_patch_size": 4, "spatial_merge_size": 2},
}  # fmt: skip


def published_tensors(converted: dict[str, Any]) -> dict[str, Any]:
    """Undo mlx-vlm's renaming. Mistral numbers mixers and MLPs apart, and stores each expert by itself."""
    slots = [slot for slot, kind in enumerate(TEXT["hybrid_layer_pattern"]) if kind in "M*"]
    found: dict[str, Any] = {"mtp_layers.0.unused.weight": mx.zeros(8)}
    for name, array in converted.items():
        own = name.removeprefix("language_model.").removeprefix("model.")
        if not own.startswith("layers."):
            own = own.replace("embed_tokens", "tok_embeddings").replace("lm_head", "output")
            found[own] = array if name.startswith("language_model") else None
            continue
        _, layer, rest = own.split(".", 2)
        mixer = f"layers.{slots[int(layer)]}."
        if rest in {"attention.qkv.weight", "attention.conv.weight"}:
            for part, piece in zip("qkv", mx.split(array, [32, 128]), strict=True):
                is_matrix = "qkv" in rest
                found[f"{mixer}attention.{f'w{part}' if is_matrix else f'{part}_conv1d'}.weight"] = piece.squeeze()
        elif rest.startswith("ffn.experts."):
            matrix, is_scale = "w1" if "fc1" in rest else "w2", rest.endswith("scales")
            for expert, piece in enumerate(array):
                found[f"{mixer}experts.{expert}.{matrix}.weight{'_scale' * is_scale}"] = piece.view(mx.uint8)
        else:
            found[f"layers.{slots[int(layer)] + rest.startswith('ffn')}.{rest}"] = array
            if rest == "attention.wq.weight":
                found[f"{mixer}attention.wq.qscale_weight"] = mx.ones((len(array), 1)) / 64
    outside = {name: array for name, array in converted.items() if not name.startswith("language_model")}
    return {name: array for name, array in found.items() if array is not None} | {
        name.replace("vision_tower.vision_model.", "vision_encoder."): (
            array.transpose(0, 3, 1, 2) if name.endswith("patch_conv.weight") else array
        )
        for name, array in outside.items()
    }


@pytest.fixture(scope="module")
def published(tmp_path_factory: pytest.TempPathFactory) -> Path:
    pytest.importorskip("mlx_vlm")
    converted, directory = tmp_path_factory.mktemp("converted"), tmp_path_factory.mktemp("published")
    write_model(converted, "mistral5", vocab_size=VOCABULARY)
    loaded: Any = mx.load(str(converted / "model.safetensors"))
    tensors = sorted(published_tensors(loaded).items())
    for number in (1, 2):
        file = directory / f"consolidated-0000{number}-of-00002.safetensors"
        mx.save_safetensors(str(file), dict(tensors[number - 1 :: 2]))
    for name, content in {
        "params.json": PARAMS,
        "tekken.json": TEKKEN,
        "consolidated.safetensors.index.json": {},
    }.items():
        (directory / name).write_text(json.dumps(content), encoding="utf-8")
    return directory


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelStore:
    forget_hub_settings(monkeypatch, tmp_path)
    return ModelStore(tmp_path / "models")


@pytest.mark.ci
def test_mistral_5_is_pulled_and_split(
    published: Path, store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    with hub_server({REPOSITORY: published}) as hub:
        use_hub(monkeypatch, hub.url)
        info = pull(REPOSITORY, store, lambda _: None)
        whole, manifest = store.with_index(REPOSITORY), store.manifest(REPOSITORY)
        assert whole
        assert manifest
        needed = whole.index.needed_by(2, 3, info.card.layer_count)
        with closing(HubPieces([manifest.hub_source], tmp_path)) as source:
            for run in contiguous_runs(needed):
                assert not any(piece.is_damaged(data) for piece, data in source.read(run, lambda _: None))
    directory = store.path(REPOSITORY)
    assert not info.card.has_resident_experts
    text = TextModel.load(directory)
    prompt = text.render_chat([{"role": "user", "content": "[INST]"}])
    assert [SPECIAL[each] for each in prompt if each < len(SPECIAL)] == [
        "<s>", "[MODEL_SETTINGS]", "[/MODEL_SETTINGS]", "[INST]", "[/INST]",
    ]  # fmt: skip
    assert bytes(each - len(SPECIAL) for each in prompt[-7:-1]) == b"[INST]"
    assert text.stop_token_ids == (2,)

    # Each stage reads a copy that has only its own pieces.
    tokens, outputs = mx.array([prompt]), cast("Any", ())
    language = import_for({"model_type": "mistral5"}).load_model(directory).language_model
    expected = language(tokens, cache=language.make_cache()).logits
    for start, end in ((0, 2), (2, 5)):
        part, kept = tmp_path / str(start), set(whole.index.needed_by(start, end, 5))
        shutil.copytree(directory, part, copy_function=shutil.copyfile)
        for piece in set(whole.index.pieces) - kept:
            with (part / piece.file).open("r+b") as file:
                file.seek(piece.offset)
                file.write(bytes(piece.length))
        own = Stage(open_model(part)[0], start, end)
        with own.applied():
            outputs = own(tokens, outputs, own.make_cache())
    assert mx.abs(outputs - expected).max() < 2e-3 * expected.std()


@pytest.mark.slow
def test_a_folder_and_a_spread_pull_give_the_same_model(
    published: Path, store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    local, spreader = pull(str(published), store, lambda _: None), ModelStore(tmp_path / "spreader")
    with hub_server({REPOSITORY: published}) as hub:
        use_hub(monkeypatch, hub.url)
        stage(REPOSITORY, spreader, (), ProgressObserver())
        stage(REPOSITORY, spreader, ["model-mistral-00002-of-00002.safetensors"], ProgressObserver())
    spread = staged_files(REPOSITORY, spreader, PartStore(tmp_path / "spreader"), ()).info
    assert (spread.card.digest, spread.files) == (local.card.digest, local.files)


def test_another_model_in_that_layout_is_refused_before_its_download(
    store: ModelStore, monkeypatch: pytest.MonkeyPatch
):
    files = {"params.json": b'{"dim": 8}', "tekken.json": b"{}", "consolidated.safetensors": bytes(99)}
    with hub_server({REPOSITORY: dict(files)}) as hub:
        use_hub(monkeypatch, hub.url)
        with pytest.raises(BadInput, match="only Mistral 5 is read in Mistral's own layout"):
            pull(REPOSITORY, store, lambda _: None)
        assert not any("consolidated" in path for method, path, _ in hub.served if method == "GET")
