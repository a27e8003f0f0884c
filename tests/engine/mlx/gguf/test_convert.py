"""`engine.mlx.gguf.conversion`: conversion without loss, and errors for unsupported or damaged files."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest
from mlx_lm.models.llama import Model, ModelArgs
from mlx_lm.models.rope_utils import initialize_rope
from mlx_lm.utils import load_tokenizer

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.gguf.conversion import convert_gguf, read_header
from meshinfer.engine.mlx.loading.describe import describe_model
from meshinfer.engine.mlx.loading.headers import checked_weight_files
from meshinfer.engine.mlx.loading.loader import load_seat, parameters_of
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES
from meshinfer.models.formats.safetensors import read_tensor_headers
from meshinfer.text.model import TextModel
from meshinfer.topology.arithmetic import Arithmetic

HIDDEN, HEADS, KV_HEADS, LAYERS = 64, 4, 2, 2
Blocks = tuple[int, bytes]
"""GGUF tensor type and bytes."""


class TinyGguf:
    """Writes a small llama as GGUF, following the specification."""

    def __init__(self) -> None:
        self.words = ["<|endoftext|>", "<|im_start|>", "<|im_end|>", *"abcdefgh", "ab", "Ġ"]
        size = len(self.words)
        self.metadata: dict[str, Any] = {
            "general.architecture": "llama",
            "llama.block_count": LAYERS,
            "llama.context_length": 128,
            "llama.embedding_length": HIDDEN,
            "llama.feed_forward_length": 96,
            "llama.attention.head_count": HEADS,
            "llama.attention.head_count_kv": KV_HEADS,
            "llama.attention.layer_norm_rms_epsilon": 1e-5,
            "llama.rope.freq_base": 10000.0,
            "llama.rope.dimension_count": HIDDEN // HEADS,
            "tokenizer.ggml.model": "gpt2",
            "tokenizer.ggml.pre": "smollm",
            "tokenizer.ggml.tokens": self.words,
            "tokenizer.ggml.token_type": [3, 3, 3] + [1] * (size - 3),
            "tokenizer.ggml.merges": ["a b"],
            "tokenizer.ggml.bos_token_id": 1,
            "tokenizer.ggml.eos_token_id": 2,
            "tokenizer.chat_template": "{% for m in messages %}{{ m['content'] }}{% endfor %}",
        }
        kv = KV_HEADS * HIDDEN // HEADS
        shapes = {"attn_q": (HIDDEN, HIDDEN), "attn_k": (kv, HIDDEN), "attn_v": (kv, HIDDEN)}
        shapes |= {"attn_output": (HIDDEN, HIDDEN), "ffn_gate": (96, HIDDEN), "ffn_up": (96, HIDDEN)}
        shapes |= {"ffn_down": (HIDDEN, 96), "attn_norm": (HIDDEN,), "ffn_norm": (HIDDEN,)}
        self.shapes: dict[str, tuple[int, ...]] = {"token_embd.weight": (size, HIDDEN), "output_norm.weight": (HIDDEN,)}
        for layer in range(LAYERS):
            self.shapes |= {f"blk.{layer}.{name}.weight": shape for name, shape in shapes.items()}
        mx.random.seed(4)
        self.values = {name: mx.random.normal(shape) * 0.1 for name, shape in self.shapes.items()}
        self.kinds: dict[str, Callable[[mx.array], tuple[Blocks, mx.array]]] = {}
        """Functions that store a tensor, by name. Default: F32."""

    def write(self, path: Path) -> dict[str, mx.array]:
        """Write the file and return the values that the stored tensors represent."""
        infos, data, stands_for = b"", b"", {}
        for name, shape in self.shapes.items():
            (kind, raw), stands_for[name] = self.kinds.get(name, float32)(self.values[name])
            dims = b"".join(struct.pack("<Q", n) for n in reversed(shape))
            infos += text(name) + struct.pack("<I", len(shape)) + dims + struct.pack("<IQ", kind, len(data))
            data += raw + bytes(-len(raw) % 32)
        entries = b"".join(text(key) + value(item) for key, item in self.metadata.items())
        header = b"GGUF" + struct.pack("<IQQ", 3, len(self.shapes), len(self.metadata)) + entries + infos
        path.write_bytes(header + bytes(-len(header) % 32) + data)
        return stands_for


def text(content: str) -> bytes:
    raw = content.encode()
    return struct.pack("<Q", len(raw)) + raw


def value(item: Any) -> bytes:
    match item:
        case str():
            return struct.pack("<I", 8) + text(item)
        case float():
            return struct.pack("<If", 6, item)
        case int():
            return struct.pack("<II", 4, item)
        case [str(), *_]:
            return struct.pack("<IIQ", 9, 8, len(item)) + b"".join(map(text, item))
        case list():
            return struct.pack(f"<IIQ{len(item)}i", 9, 5, len(item), *item)
    raise AssertionError(item)


def float32(values: mx.array) -> tuple[Blocks, mx.array]:
    return (0, bytes(memoryview(values).cast("B"))), values


def float16(values: mx.array) -> tuple[Blocks, mx.array]:
    half = values.astype(mx.float16)
    return (1, bytes(memoryview(half).cast("B"))), half.astype(mx.float32)


def blocks_of(kind: int) -> Callable[[mx.array], tuple[Blocks, mx.array]]:
    """Store as Q4_0, Q4_1 or Q8_0, in plain Python after llama.cpp's definition of the blocks."""

    def pack(values: mx.array) -> tuple[Blocks, mx.array]:
        raw, meant = b"", []
        for row in values.reshape(-1, 32).tolist():
            low, high = min(row), max(row)
            scale = {2: max(abs(low), abs(high)) / 7, 3: (high - low) / 15, 8: max(abs(low), abs(high)) / 127}[kind]
            (scale,) = struct.unpack("<e", struct.pack("<e", scale))
            (least,) = struct.unpack("<e", struct.pack("<e", low))
            offset = {2: -8 * scale, 3: least, 8: 0.0}[kind]
            top, bottom = {2: (15, 0), 3: (15, 0), 8: (127, -127)}[kind]
            codes = [min(top, max(bottom, round((x - offset) / scale))) for x in row]
            raw += struct.pack("<e", scale) + (struct.pack("<e", least) if kind == 3 else b"")
            raw += (
                struct.pack("<32b", *codes)
                if kind == 8
                else bytes(codes[i] | codes[i + 16] << 4 for i in range(16))  # the halves share the bytes
            )
            meant.append([scale * code + offset for code in codes])
        return (kind, raw), mx.array(meant).reshape(values.shape)

    return pack


def deinterleaved(rows: mx.array, heads: int) -> mx.array:
    """The inverse of what llama.cpp's converter does to q and k (`LlamaModel.permute`)."""
    return rows.reshape(heads, rows.shape[0] // heads // 2, 2, -1).swapaxes(1, 2).reshape(rows.shape)


def plain(path: Path) -> dict[str, mx.array]:
    """The converted model's parameters, unpacked."""
    model = load_seat(path, 0, None, computes_float32=True).stage.model
    parameters = parameters_of(model)
    for name in [name for name in parameters if name.endswith(".scales")]:
        base = name.removesuffix(".scales")
        packed, scales, biases = (parameters.pop(f"{base}.{part}") for part in ("weight", "scales", "biases"))
        bits = packed.shape[-1] * 32 // (scales.shape[-1] * 32)
        parameters[f"{base}.weight"] = mx.dequantize(packed, scales, biases, group_size=32, bits=bits)
    return parameters


@pytest.fixture
def target(tmp_path: Path) -> Path:
    (tmp_path / "target").mkdir()
    return tmp_path / "target"


@pytest.mark.parametrize("keep_blocks", [False, True])
@pytest.mark.parametrize("kind", ["F32", "F16", "Q4_0", "Q4_1", "Q8_0"])
def test_conversion_keeps_all_values(kind: str, keep_blocks: bool, tmp_path: Path, target: Path) -> None:
    gguf = TinyGguf()
    store = {"F32": float32, "F16": float16, "Q4_0": blocks_of(2), "Q4_1": blocks_of(3), "Q8_0": blocks_of(8)}[kind]
    gguf.kinds = {name: store for name, shape in gguf.shapes.items() if len(shape) == 2}
    stored = gguf.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target, keep_blocks=keep_blocks)
    found = plain(target)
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


@pytest.mark.parametrize("keep_blocks", [False, True])
def test_a_llama_gives_the_same_logits_as_before_its_conversion_to_gguf(
    keep_blocks: bool, tmp_path: Path, target: Path
) -> None:
    """llama.cpp's converter changes the order of rows for another form of the rotary embedding."""
    gguf = TinyGguf()
    gguf.kinds = {name: blocks_of(8) for name, shape in gguf.shapes.items() if len(shape) == 2}
    stored = gguf.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target, keep_blocks=keep_blocks)
    config = json.loads((target / "config.json").read_text()) | {"rope_traditional": False}
    original = Model(ModelArgs.from_dict(config))
    weights = {ARCHITECTURES["llama"].tensor_name(name): array for name, array in stored.items()}
    for name, heads in (("q", HEADS), ("k", KV_HEADS)):
        for layer in range(LAYERS):
            path = f"model.layers.{layer}.self_attn.{name}_proj.weight"
            weights[path] = deinterleaved(weights[path], heads)
    original.load_weights(list(weights.items()))
    tokens = mx.array([[3, 4, 5, 6, 7]])
    platform = prepare_process()
    seat = load_seat(target, 0, None, computes_float32=True, keeps_weights=platform.keeps_weights)
    logits = seat.stage(tokens, None, seat.stage.make_cache())
    assert mx.allclose(logits, original(tokens)[:, -logits.shape[1] :], atol=1e-3).item()


def test_a_file_that_is_not_needed_any_more_becomes_the_weights(tmp_path: Path, target: Path) -> None:
    gguf, copied = TinyGguf(), tmp_path / "copied"
    gguf.metadata["tokenizer.chat_template"] = (
        " " * 9000
    )  # leaves space for the other header, as any real vocabulary does
    gguf.kinds = {name: blocks_of(2) for name, shape in gguf.shapes.items() if len(shape) == 2}
    gguf.write(tmp_path / "tiny.gguf")
    copied.mkdir()
    convert_gguf(tmp_path / "tiny.gguf", copied, keep_blocks=True)
    file = (tmp_path / "tiny.gguf").stat().st_ino
    convert_gguf(tmp_path / "tiny.gguf", target, keep_blocks=True, take_source=True)
    assert (target / "model.safetensors").stat().st_ino == file
    assert not (tmp_path / "tiny.gguf").exists()
    checked_weight_files(target)
    one, other = plain(copied), plain(target)
    assert one.keys() == other.keys()
    assert all(mx.array_equal(one[name], other[name]).item() for name in one)


@pytest.mark.parametrize("keeps_weights", [False, True])
def test_a_seat_holds_the_bytes_that_the_card_promises(keeps_weights: bool, tmp_path: Path, target: Path) -> None:
    if keeps_weights > prepare_process().keeps_weights:
        pytest.skip("there are no kernels")
    gguf = TinyGguf()
    gguf.kinds = {name: blocks_of(8 if "ffn" in name else 2) for name, shape in gguf.shapes.items() if len(shape) == 2}
    gguf.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target, keep_blocks=True)
    card = describe_model(target, ModelId("tests/tiny"))
    assert (card.weight_kind, card.head_kind) == ("q8_0", "q4_0")
    arithmetic = Arithmetic.of(True, keeps_weights)
    for start, end in ((0, LAYERS), (0, 1), (1, LAYERS)):
        seat = load_seat(target, start, end, computes_float32=True, keeps_weights=keeps_weights)
        assert seat.weight_bytes == card.weight_bytes(start, end, arithmetic)


@pytest.mark.parametrize("is_quantised", [True, False])
def test_a_gpu_computes_in_16_bits_as_the_card_promises(is_quantised: bool, tmp_path: Path, target: Path) -> None:
    mx.random.seed(0)
    gguf = TinyGguf()
    matrices = [name for name, shape in gguf.shapes.items() if len(shape) == 2 and is_quantised]
    gguf.kinds = {name: blocks_of(8 if "ffn" in name else 2) for name in matrices}
    gguf.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target, keep_blocks=True)
    card = describe_model(target, ModelId("tests/tiny"))
    seats = [load_seat(target, start, start + 1, computes_float32=False) for start in range(LAYERS)]
    for start, seat in enumerate(seats):
        assert seat.weight_bytes == card.weight_bytes(start, start + 1, Arithmetic.AS_STORED)
    tokens, cache = mx.array([[3, 4, 5]]), seats[0].stage.make_cache()
    hidden = seats[0].stage(tokens, None, cache)
    logits = seats[1].stage(tokens, hidden, seats[1].stage.make_cache())
    assert {hidden[0].dtype, cache[0].keys.dtype, logits.dtype} == {mx.bfloat16}
    assert card.element_bytes(Arithmetic.AS_STORED) == 2
    whole = load_seat(target, 0, None, computes_float32=True).stage
    exact = whole(tokens, None, whole.make_cache())
    assert mx.abs(logits - exact).max().item() < 0.05 * mx.abs(exact).max().item()


@pytest.mark.parametrize("kind", ["qwen2", "qwen3"])
def test_a_qwen_model_keeps_the_order_of_its_rows(kind: str, tmp_path: Path, target: Path) -> None:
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
    stored = gguf.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target)
    found = plain(target)
    assert len(found) == len(stored)
    for name in ("q.weight", "k.weight", *own[kind]):
        ours = name if "norm" in name else name.replace(".", "_proj.")
        same = mx.array_equal(found[f"model.layers.1.self_attn.{ours}"], stored[f"blk.1.attn_{name}"])
        assert same.item(), name
    assert json.loads((target / "config.json").read_text())["model_type"] == kind


def test_config_contains_mixed_quantisations(tmp_path: Path, target: Path) -> None:
    gguf = TinyGguf()
    gguf.kinds = {name: blocks_of(3) for name, shape in gguf.shapes.items() if len(shape) == 2}
    gguf.kinds["token_embd.weight"] = blocks_of(8)
    gguf.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target)
    quantization = json.loads((target / "config.json").read_text())["quantization"]
    assert quantization["bits"] == 4
    assert quantization["model.embed_tokens"]["bits"] == 8
    (file,) = checked_weight_files(target)
    assert {each.dtype for each in read_tensor_headers(file) if each.name.endswith((".scales", ".biases"))} == {"F32"}


def test_converted_directory_is_complete(tmp_path: Path, target: Path) -> None:
    TinyGguf().write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target)
    assert {path.name for path in target.iterdir()} == {
        "config.json", "generation_config.json", "model.safetensors", "model.safetensors.index.json",
        "tokenizer.json", "tokenizer_config.json",
    }  # fmt: skip
    tokenizer = load_tokenizer(target)
    assert tokenizer.apply_chat_template([{"role": "user", "content": "abc"}], tokenize=False) == "abc"
    assert tokenizer.encode("abc", add_special_tokens=False) == [11, 5]
    assert tokenizer.decode([1, 11, 5, 2], skip_special_tokens=True) == "abc"
    assert tokenizer.eos_token_ids == {2}


def test_tokens_mean_what_they_mean_in_llama_cpp(tmp_path: Path, target: Path) -> None:
    tiny = TinyGguf()
    tiny.words[3:6] = ["<think>", "<|eot_id|>", "<stop>"]
    tiny.metadata |= {
        "tokenizer.ggml.token_type": [3, 3, 3, 4, 3, 3] + [1] * (len(tiny.words) - 6),
        "tokenizer.ggml.eot_token_id": 5,
        "tokenizer.ggml.merges": [],
        "tokenizer.chat_template.tool_use": "dd",
    }
    tiny.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target)
    model = TextModel.load(target)
    assert model.stop_token_ids == (2, 5, 4)
    # A user-defined token is one token wherever it is written, and text in an answer.
    assert model.render_chat([{"role": "user", "content": "d<think>"}]) == (6, 3)
    assert model.detokeniser().push(3) == "<think>"
    assert model.render_chat([{"role": "user", "content": "x"}], tools=[{}]) == (6, 6)


def test_rotary_scaling_of_llama_3_is_recognised(tmp_path: Path, target: Path) -> None:
    tiny = TinyGguf()
    scaling = {"rope_type": "llama3", "factor": 32.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
    scaling["original_max_position_embeddings"] = 8192
    tiny.metadata["llama.rope.freq_base"] = 500000.0
    plain_frequencies = 500000.0 ** (mx.arange(0, HIDDEN // HEADS, 2) / (HIDDEN // HEADS))
    scaled = initialize_rope(HIDDEN // HEADS, 500000.0, traditional=False, scaling_config=scaling)
    tiny.shapes["rope_freqs.weight"] = (HIDDEN // HEADS // 2,)
    tiny.values["rope_freqs.weight"] = scaled._freqs / plain_frequencies
    tiny.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target)
    assert json.loads((target / "config.json").read_text())["rope_scaling"] == scaling
    tiny.values["rope_freqs.weight"] = mx.ones((HIDDEN // HEADS // 2,)) * 3
    tiny.write(tmp_path / "other.gguf")
    with pytest.raises(BadInput, match="unknown factors of the rotary embedding"):
        convert_gguf(tmp_path / "other.gguf", target)


# --- refusals -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "reason"),
    [({"general.architecture": "bloom"}, "architecture 'bloom'; expected one of llama"),
     ({"tokenizer.ggml.pre": "novel"}, "pre-tokenizer 'novel'; expected type 'llama' or 'gemma4', or 'gpt2'"),
     ({"tokenizer.ggml.model": "rwkv"}, "tokenizer of type 'rwkv'"),
     ({"llama.rope.scaling.type": "longrope"}, "rotary scaling of type 'longrope'; expected none or linear or yarn")],
)  # fmt: skip
def test_error_names_unsupported_metadata(change: dict[str, Any], reason: str, tmp_path: Path, target: Path) -> None:
    gguf = TinyGguf()
    gguf.metadata |= change
    gguf.write(tmp_path / "tiny.gguf")
    with pytest.raises(BadInput, match=reason):
        convert_gguf(tmp_path / "tiny.gguf", target)
    assert not (target / "config.json").exists(), "half a model is none"


def test_error_names_unsupported_quantisation(tmp_path: Path, target: Path) -> None:
    gguf = TinyGguf()
    gguf.kinds["blk.0.attn_v.weight"] = lambda values: ((16, bytes(66 * values.size // 256)), values)
    gguf.write(tmp_path / "tiny.gguf")
    with pytest.raises(BadInput, match=r"'blk.0.attn_v.weight' as IQ2_XXS; expected only F32, F16, BF16, Q4_0, Q4_1"):
        convert_gguf(tmp_path / "tiny.gguf", target)
    assert not list(target.iterdir())


def test_error_names_unknown_tensor(tmp_path: Path, target: Path) -> None:
    gguf = TinyGguf()
    gguf.shapes["blk.0.ffn_gate_inp.weight"] = (4, HIDDEN)
    gguf.values["blk.0.ffn_gate_inp.weight"] = mx.zeros((4, HIDDEN))
    gguf.write(tmp_path / "tiny.gguf")
    with pytest.raises(BadInput, match=r"tensor 'blk.0.ffn_gate_inp.weight'"):
        convert_gguf(tmp_path / "tiny.gguf", target)


def test_truncated_files_are_corrupt(tmp_path: Path, target: Path) -> None:
    TinyGguf().write(tmp_path / "tiny.gguf")
    data = (tmp_path / "tiny.gguf").read_bytes()
    for length in {*range(0, len(data), 997), 3, 7, 30, len(data) - 33}:
        (tmp_path / "cut.gguf").write_bytes(data[:length])
        with pytest.raises(CorruptModel):
            convert_gguf(tmp_path / "cut.gguf", target)
    assert not list(target.iterdir())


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


def test_real_model_is_converted(smollm2: Path) -> None:
    config = json.loads((smollm2 / "config.json").read_text())
    assert (config["num_hidden_layers"], config["vocab_size"], config["tie_word_embeddings"]) == (30, 49152, True)
    tokenizer = load_tokenizer(smollm2)
    prompt = tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], add_generation_prompt=True)
    assert tokenizer.decode(prompt).endswith("<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n")
    for sample in ("2024 was 12345!", "naïve – 東京 🙂", "  two  spaces\n\n\tand a tab"):
        assert tokenizer.decode(tokenizer.encode(sample, add_special_tokens=False)) == sample


@pytest.mark.parametrize("keep_blocks", [False, True])
def test_the_header_alone_gives_the_same_config_and_tensors(keep_blocks: bool, tmp_path: Path, target: Path) -> None:
    gguf = TinyGguf()
    gguf.kinds = {name: blocks_of(2) for name, shape in gguf.shapes.items() if len(shape) == 2}
    gguf.kinds |= {
        "token_embd.weight": blocks_of(8),
        "blk.1.attn_q.weight": blocks_of(3),
        "blk.1.attn_v.weight": float16,
    }
    gguf.write(tmp_path / "tiny.gguf")
    convert_gguf(tmp_path / "tiny.gguf", target, keep_blocks=keep_blocks)
    whole, start = (tmp_path / "tiny.gguf").read_bytes(), min(read_header(tmp_path / "tiny.gguf").offsets.values())
    (tmp_path / "tiny.gguf").write_bytes(whole[:start].ljust(len(whole), b"\0"))

    described = tmp_path / "described"
    described.mkdir()
    convert_gguf(tmp_path / "tiny.gguf", described, only_headers=True, keep_blocks=keep_blocks)
    tensors = [
        {each.name: (each.dtype, each.shape) for each in read_tensor_headers(directory / "model.safetensors")}
        for directory in (target, described)
    ]
    assert tensors[0] == tensors[1]
    assert (described / "config.json").read_text() == (target / "config.json").read_text()
    assert (described / "tokenizer.json").read_text(encoding="utf-8") == (target / "tokenizer.json").read_text(
        encoding="utf-8"
    )
