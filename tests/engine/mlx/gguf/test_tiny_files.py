"""MLX reads GGUF files that follow the specification without loss, and names what it cannot read."""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx_lm.models.llama import Model, ModelArgs
from mlx_lm.utils import load_tokenizer

from meshinfer.base.errors import CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.gguf_model import derive_files
from meshinfer.engine.mlx.loading.loader import load_seat, parameters_of
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.gguf import read_header, read_model_header
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES, mlx_refusal
from meshinfer.text.model import TextModel
from meshinfer.topology.arithmetic import Arithmetic
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.gguf.tiny_gguf import HEADS, HIDDEN, KV_HEADS, LAYERS, TinyGguf, blocks_of, float16, float32, text


def deinterleaved(rows: mx.array, heads: int) -> mx.array:
    """The inverse of what llama.cpp's converter does to q and k (`LlamaModel.permute`)."""
    return rows.reshape(heads, rows.shape[0] // heads // 2, 2, -1).swapaxes(1, 2).reshape(rows.shape)


def store(gguf: TinyGguf, directory: Path) -> dict[str, mx.array]:
    """Make `directory` a stored model, and return the values that its tensors represent."""
    values = gguf.write(directory / "model.gguf")
    derive_files([directory / "model.gguf"], directory)
    return values


def mlx_refuses(gguf: TinyGguf, directory: Path) -> str:
    gguf.write(directory / "model.gguf")
    return mlx_refusal(read_model_header([directory / "model.gguf"]))


def plain(path: Path) -> dict[str, mx.array]:
    """The model's parameters, unpacked."""
    model = load_seat(path, 0, None, computes_float32=True).stage.model
    parameters = parameters_of(model)
    for name in [name for name in parameters if name.endswith(".scales")]:
        base = name.removesuffix(".scales")
        packed, scales, biases = (parameters.pop(f"{base}.{part}") for part in ("weight", "scales", "biases"))
        bits = packed.shape[-1] * 32 // (scales.shape[-1] * 32)
        parameters[f"{base}.weight"] = mx.dequantize(packed, scales, biases, group_size=32, bits=bits)
    return parameters


@pytest.mark.parametrize("kind", ["F32", "F16", "Q4_0", "Q4_1", "Q8_0"])
def test_all_values_are_kept(kind: str, tmp_path: Path) -> None:
    gguf = TinyGguf()
    pack = {"F32": float32, "F16": float16, "Q4_0": blocks_of(2), "Q4_1": blocks_of(3), "Q8_0": blocks_of(8)}[kind]
    gguf.kinds = {name: pack for name, shape in gguf.shapes.items() if len(shape) == 2}
    stored = store(gguf, tmp_path)
    found = plain(tmp_path)
    assert len(found) == len(stored)
    for layer in range(LAYERS):
        for theirs, ours in (
            ("attn_q", "self_attn.q_proj"),
            ("attn_k", "self_attn.k_proj"),
            ("attn_v", "self_attn.v_proj"),
            ("ffn_down", "mlp.down_proj"),
            ("ffn_norm", "post_attention_layernorm"),
        ):
            ours_array = found[f"model.layers.{layer}.{ours}.weight"]
            assert mx.array_equal(ours_array, stored[f"blk.{layer}.{theirs}.weight"]).item(), theirs
    assert mx.array_equal(found["model.embed_tokens.weight"], stored["token_embd.weight"]).item()


def test_a_llama_gives_the_same_logits_as_before_its_conversion_to_gguf(tmp_path: Path) -> None:
    """llama.cpp's converter changes the order of rows for another form of the rotary embedding."""
    gguf = TinyGguf()
    gguf.kinds = {name: blocks_of(8) for name, shape in gguf.shapes.items() if len(shape) == 2}
    stored = store(gguf, tmp_path)
    config = json.loads((tmp_path / "config.json").read_text()) | {"rope_traditional": False}
    original = Model(ModelArgs.from_dict(config))
    weights = {ARCHITECTURES["llama"].tensor_name(name): array for name, array in stored.items()}
    for name, heads in (("q", HEADS), ("k", KV_HEADS)):
        for layer in range(LAYERS):
            path = f"model.layers.{layer}.self_attn.{name}_proj.weight"
            weights[path] = deinterleaved(weights[path], heads)
    original.load_weights(list(weights.items()))
    tokens = mx.array([[3, 4, 5, 6, 7]])
    platform = prepare_process()
    seat = load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=platform.keeps_weights)
    logits = seat.stage(tokens, None, seat.stage.make_cache())
    assert mx.allclose(logits, original(tokens)[:, -logits.shape[1] :], atol=1e-3).item()


@pytest.mark.parametrize("keeps_weights", [False, True])
def test_a_seat_holds_the_bytes_that_the_card_promises(keeps_weights: bool, tmp_path: Path) -> None:
    if keeps_weights > prepare_process().keeps_weights:
        pytest.skip("there are no kernels")
    gguf = TinyGguf()
    gguf.kinds = {name: blocks_of(8 if "ffn" in name else 2) for name, shape in gguf.shapes.items() if len(shape) == 2}
    store(gguf, tmp_path)
    card = describe_model(tmp_path, ModelId("tests/tiny"))
    assert (card.weight_kind, card.head_kind) == ("q8_0", "q4_0")
    arithmetic = Arithmetic.of(True, keeps_weights)
    for start, end in ((0, LAYERS), (0, 1), (1, LAYERS)):
        seat = load_seat(tmp_path, start, end, computes_float32=True, keeps_weights=keeps_weights)
        assert seat.weight_bytes == card.weight_bytes(start, end, arithmetic)


@pytest.mark.parametrize("is_quantised", [True, False])
def test_a_gpu_computes_in_16_bits_as_the_card_promises(is_quantised: bool, tmp_path: Path) -> None:
    mx.random.seed(0)
    gguf = TinyGguf()
    matrices = [name for name, shape in gguf.shapes.items() if len(shape) == 2 and is_quantised]
    gguf.kinds = {name: blocks_of(8 if "ffn" in name else 2) for name in matrices}
    store(gguf, tmp_path)
    card = describe_model(tmp_path, ModelId("tests/tiny"))
    seats = [load_seat(tmp_path, start, start + 1, computes_float32=False) for start in range(LAYERS)]
    for start, seat in enumerate(seats):
        assert seat.weight_bytes == card.weight_bytes(start, start + 1, Arithmetic.AS_STORED)
    tokens, cache = mx.array([[3, 4, 5]]), seats[0].stage.make_cache()
    hidden = seats[0].stage(tokens, None, cache)
    logits = seats[1].stage(tokens, hidden, seats[1].stage.make_cache())
    assert {hidden[0].dtype, cache[0].keys.dtype, logits.dtype} == {mx.bfloat16}
    assert card.element_bytes(Arithmetic.AS_STORED) == 2
    whole = load_seat(tmp_path, 0, None, computes_float32=True).stage
    exact = whole(tokens, None, whole.make_cache())
    assert mx.abs(logits - exact).max().item() < 0.05 * mx.abs(exact).max().item()


@pytest.mark.parametrize("kind", ["qwen2", "qwen3"])
def test_a_qwen_model_keeps_the_order_of_its_rows(kind: str, tmp_path: Path) -> None:
    gguf = TinyGguf()
    gguf.metadata = {key.replace("llama.", f"{kind}."): item for key, item in gguf.metadata.items()}
    gguf.metadata |= {"general.architecture": kind, "tokenizer.ggml.pre": "qwen2"}
    width = HIDDEN // HEADS
    own = {"qwen2": {"q.bias": HIDDEN, "k.bias": KV_HEADS * width, "v.bias": KV_HEADS * width}}
    own["qwen3"] = {"q_norm.weight": width, "k_norm.weight": width}
    for layer in range(LAYERS):
        for name, size in own[kind].items():
            gguf.shapes[f"blk.{layer}.attn_{name}"] = (size,)
            gguf.values[f"blk.{layer}.attn_{name}"] = mx.random.normal((size,))
    stored = store(gguf, tmp_path)
    found = plain(tmp_path)
    assert len(found) == len(stored)
    for name in ("q.weight", "k.weight", *own[kind]):
        ours = name if "norm" in name else name.replace(".", "_proj.")
        same = mx.array_equal(found[f"model.layers.1.self_attn.{ours}"], stored[f"blk.1.attn_{name}"])
        assert same.item(), name
    assert json.loads((tmp_path / "config.json").read_text())["model_type"] == kind


def test_tokens_mean_what_they_mean_in_llama_cpp(tmp_path: Path) -> None:
    tiny = TinyGguf()
    tiny.words[3:6] = ["<think>", "<|eot_id|>", "<stop>"]
    tiny.metadata |= {
        "tokenizer.ggml.token_type": [3, 3, 3, 4, 3, 3] + [1] * (len(tiny.words) - 6),
        "tokenizer.ggml.eot_token_id": 5,
        "tokenizer.ggml.merges": [],
        "tokenizer.chat_template.tool_use": "dd",
    }
    store(tiny, tmp_path)
    model = TextModel.load(tmp_path)
    assert model.stop_token_ids == (2, 5, 4)
    # A user-defined token is one token wherever it is written, and text in an answer.
    assert model.render_chat([{"role": "user", "content": "d<think>"}]) == (6, 3)
    assert model.detokeniser().push(3) == "<think>"
    assert model.render_chat([{"role": "user", "content": "x"}], tools=[{}]) == (6, 6)


# --- refusals -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "reason"),
    [({"general.architecture": "bloom"}, "architecture 'bloom'"),
     ({"llama.rope.scaling.type": "longrope"}, "rotary scaling of type 'longrope'")],
)  # fmt: skip
def test_error_names_unsupported_metadata(change: dict[str, Any], reason: str, tmp_path: Path) -> None:
    gguf = TinyGguf()
    gguf.metadata |= change
    assert reason in mlx_refuses(gguf, tmp_path)


def test_error_names_unsupported_quantisation(tmp_path: Path) -> None:
    gguf = TinyGguf()
    gguf.kinds["blk.0.attn_v.weight"] = lambda values: ((16, bytes(66 * values.size // 256)), values)
    assert "'blk.0.attn_v.weight' as IQ2_XXS" in mlx_refuses(gguf, tmp_path)


def test_error_names_unknown_tensor(tmp_path: Path) -> None:
    gguf = TinyGguf()
    gguf.shapes["blk.0.ffn_gate_inp.weight"] = (4, HIDDEN)
    gguf.values["blk.0.ffn_gate_inp.weight"] = mx.zeros((4, HIDDEN))
    assert "tensor 'blk.0.ffn_gate_inp.weight'" in mlx_refuses(gguf, tmp_path)


def test_truncated_files_are_corrupt(tmp_path: Path) -> None:
    TinyGguf().write(tmp_path / "tiny.gguf")
    data = (tmp_path / "tiny.gguf").read_bytes()
    for length in {*range(0, len(data), 997), 3, 7, 30, len(data) - 33}:
        (tmp_path / "cut.gguf").write_bytes(data[:length])
        with pytest.raises(CorruptModel):
            derive_files([tmp_path / "cut.gguf"], tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {"tiny.gguf", "cut.gguf"}


def test_counts_in_the_header_are_limited(tmp_path: Path) -> None:
    path = tmp_path / "huge.gguf"
    for body in (
        struct.pack("<IQQ", 3, 2**60, 0),
        struct.pack("<IQQ", 3, 0, 2**60),
        struct.pack("<IQQ", 3, 0, 1) + struct.pack("<Q", 2**60),
        struct.pack("<IQQ", 3, 0, 1) + text("x") + struct.pack("<IIQ", 9, 4, 2**60),
        struct.pack("<IQQ", 3, 0, 1) + text("x") + struct.pack("<IIQ", 9, 9, 1) * 50,
        struct.pack("<IQQ", 3, 1, 0) + text("t") + struct.pack("<I", 2**31),
        struct.pack("<IQQ", 9, 0, 0),
    ):
        path.write_bytes(b"GGUF" + body)
        with pytest.raises(CorruptModel):
            read_header(path)


# --- the real model -------------------------------------------------------------------------------


@pytest.mark.ci
def test_the_real_model_has_its_config_and_tokenizer(smollm2: Path) -> None:
    config = json.loads((smollm2 / "config.json").read_text())
    assert (config["num_hidden_layers"], config["vocab_size"], config["tie_word_embeddings"]) == (30, 49152, True)
    tokenizer = load_tokenizer(smollm2)
    prompt = tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], add_generation_prompt=True)
    assert tokenizer.decode(prompt).endswith("<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n")
    for sample in ("2024 was 12345!", "naïve – 東京 🙂", "  two  spaces\n\n\tand a tab"):
        assert tokenizer.decode(tokenizer.encode(sample, add_special_tokens=False)) == sample
