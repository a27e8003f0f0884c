"""Tiny GGUF models with random weights, a byte-level tokenizer and a ChatML template, for llama.cpp's architectures.

llama.cpp itself says what a model needs. A recipe (`tiny_recipes.py`) gives only the keys that shape the layer pattern.
Each key that llama.cpp then misses is taken from `ON_DEMAND`, and `llama_model_init_from_user` names and shapes the tensors.
It also lists optional tensors that real files lack. Those that match `RARE` are written only if a load fails without them.
"""

# pyright: basic

from __future__ import annotations

import ctypes
import functools
import re
import tempfile
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import gguf
import numpy as np

from meshinfer.engine.llama.cpu.check import quantise_into
from meshinfer.engine.llama.library import ggml_function, lc, logged_lines
from tests.engine.llama.tiny_recipes import BASE, ON_DEMAND, RECIPES, VOCABULARY, Recipe

RARE = re.compile(
    r"(?<!conv1d)(?<!probs_b)\.bias$|\.(input_|[kv]_)?scale$|^(cls|dense_\d)|rope_f|nextn\.(embed|shared_head_head)"
)
SPECIAL_TOKENS = ("<|endoftext|>", "<|im_start|>", "<|im_end|>")
CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)

Shapes = dict[str, tuple[int, ...]]


def tiny_model(
    name: str,
    directory: Path,
    *,
    layers: int | None = None,
    keys: Mapping[str, Any] | None = None,
    weight_type: str = "F32",
    tied: bool = False,
    seed: int = 0,
    chat_template: str = CHAT_TEMPLATE,
    markers: Sequence[str] = (),
) -> Path:
    """Write the model of `RECIPES[name]` to a GGUF file in `directory`, and return its path.

    `name` is an architecture, or `architecture+variant`. `keys` replace metadata, without the architecture's prefix; None
    removes a key. `weight_type` is that of the matrices: F32, F16, BF16, Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, MXFP4,
    IQ3_S or a K-quant. Rows that are too short for a K-quant get Q8_0.
    With `tied`, the file has no LM head. `markers` are further special tokens.
    """
    architecture, recipe = name.partition("+")[0], RECIPES[name]
    layers = layers or recipe.layers
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"tiny-{name.replace('+', '-')}.gguf"
    metadata, shapes = _plan(architecture, recipe, layers, keys or {}, _shapes)
    if tied:
        shapes.pop("output.weight", None)
    rare = {each for each in shapes if RARE.search(each) and not re.search(recipe.having, each)}
    while True:
        tensors = {each: _weights(each, shape, metadata, seed) for each, shape in shapes.items() if each not in rare}
        _write(path, architecture, metadata, tensors, weight_type, chat_template, markers)
        with logged_lines() as lines:
            if model := lc.llama_model_load_from_file(bytes(path), _model_params()):
                lc.llama_model_free(model)
                return path
        missing = re.search(
            r"tensor '(?:blk\.\d+\.)?([^']+)' not found|missing tensor '(?:blk\.\d+\.)?([^']+)'", _errors(lines)
        )
        needed = {each for each in rare if missing and re.sub(r"^blk\.\d+\.", "", each) == (missing[1] or missing[2])}
        if not needed:
            raise ValueError(f"llama.cpp refuses the tiny {name}: {_errors(lines)}")
        rare -= needed


def _plan(
    architecture: str, recipe: Recipe, layers: int, keys: Mapping[str, Any], shapes_of: Callable[[Path], Shapes]
) -> tuple[dict[str, Any], Shapes]:
    """The metadata with all keys that llama.cpp requires, and the shape of each tensor that it would read."""
    given = {**BASE, **recipe.keys, **keys}
    blocks = given["block_count"] = layers + (given.get("nextn_predict_layers") or 0)

    def expand(value: Any) -> Any:
        return [value(layer) for layer in range(blocks)] if callable(value) else value

    metadata = {key: expand(value) for key, value in given.items() if value is not None}
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch) / "header.gguf"
        while True:
            _write(path, architecture, metadata, {}, "F32", "")
            with logged_lines() as lines:
                shapes = shapes_of(path)
            if shapes:
                return metadata, {name: shape for name, shape in shapes.items() if not re.search(recipe.lacking, name)}
            missing = re.search(rf"key not found in model: (?:{re.escape(architecture)}\.)?(\S+)", _errors(lines))
            if not missing or missing[1] in metadata or missing[1] not in ON_DEMAND:
                raise ValueError(f"llama.cpp refuses the keys of the tiny {architecture}: {_errors(lines)}")
            metadata[missing[1]] = expand(ON_DEMAND[missing[1]])


class _Tensor(ctypes.Structure):
    """The beginning of `ggml_tensor`."""

    _fields_ = (("type", ctypes.c_int), ("buffer", ctypes.c_void_p), ("ne", ctypes.c_int64 * 4))

    @property
    def shape(self) -> tuple[int, ...]:
        sizes = list(self.ne)
        while len(sizes) > 1 and sizes[-1] == 1:
            sizes.pop()
        return tuple(reversed(sizes))


class _GgufParams(ctypes.Structure):
    _fields_ = (("no_alloc", ctypes.c_bool), ("ctx", ctypes.c_void_p))


_POINTER = ctypes.c_void_p
_name_of = ggml_function("ggml_get_name", ctypes.c_char_p, _POINTER)
_open_gguf = ggml_function("gguf_init_from_file", _POINTER, ctypes.c_char_p, _GgufParams)
_free_gguf = ggml_function("gguf_free", None, _POINTER)
_init_model = ggml_function("llama_model_init_from_user", _POINTER, _POINTER, _POINTER, _POINTER, lc.llama_model_params)


def _shapes(header: Path) -> Shapes:
    """The tensors that llama.cpp creates for the metadata in this file, slowest dimension first; empty if it refuses."""
    shapes: Shapes = {}

    @ctypes.CFUNCTYPE(None, ctypes.POINTER(_Tensor), _POINTER)
    def note(tensor: Any, _: Any) -> None:
        shapes[_name_of(tensor).decode()] = tensor.contents.shape

    context = _open_gguf(bytes(header), _GgufParams(True, None))
    if model := _init_model(context, note, None, _model_params()):
        lc.llama_model_free(model)
    _free_gguf(context)
    return dict(sorted(shapes.items(), key=lambda item: _file_order(item[0]))) if model else {}


def _file_order(name: str) -> tuple[int, str]:
    layer = re.match(r"blk\.(\d+)\.", name)
    return int(layer[1]) if layer else 2**20 if name.startswith("output") else -1, name


def _model_params() -> Any:
    params = lc.llama_model_default_params()
    params.n_gpu_layers, params.load_mtp = 0, True
    return params


def _errors(lines: list[str]) -> str:
    return " ".join(line for line in lines if "error" in line)


def _weights(name: str, shape: tuple[int, ...], metadata: Mapping[str, Any], seed: int) -> np.ndarray:
    """Values with which each layer changes the hidden states by about their own size, so that a wrong layer shows."""
    rng = np.random.default_rng([seed, zlib.crc32(name.encode())])
    if "tid2eid" in name:  # the experts of each token
        return rng.random((shape[0], metadata["expert_count"])).argsort()[:, : shape[1]].astype(np.int32)
    values = rng.standard_normal(shape, np.float32)
    if re.search(r"ssm_a(\.weight)?$", name):  # a state must decay
        return -0.1 - 0.3 * np.abs(values)
    if name.endswith(".bias") or "exp_probs_b" in name:
        return 0.1 * values
    if re.search(r"norm|rope_f|scale|ffn\.act", name) and (len(shape) == 1 or "norm" in name):
        return 1 + 0.2 * np.tanh(values)
    if len(shape) == 1 or "token_embd" in name:
        return 0.5 * values
    return values / np.float32(np.sqrt(shape[-1]))


@functools.cache
def _vocabulary() -> tuple[list[str], list[str]]:
    """Tokens and merges of a byte-level BPE: the special tokens, all bytes, and a space before each letter."""
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    tokens = [*SPECIAL_TOKENS, *map(chr, printable), *map(chr, range(256, 512 - len(printable)))]
    merges = [f"Ġ {letter}" for letter in "abcdefghijklmnopqrstuvwxyzABC"[: VOCABULARY - len(tokens)]]
    return tokens + [merge.replace(" ", "") for merge in merges], merges


_TYPES = {
    bool: gguf.GGUFValueType.BOOL,
    int: gguf.GGUFValueType.UINT32,
    float: gguf.GGUFValueType.FLOAT32,
    str: gguf.GGUFValueType.STRING,
    np.int32: gguf.GGUFValueType.INT32,
    np.uint64: gguf.GGUFValueType.UINT64,
}


def _quantised(values: np.ndarray, kind: gguf.GGMLQuantizationType) -> np.ndarray:
    if not kind.name.endswith(("_K", "_S")):
        return gguf.quantize(values, kind)
    blocks = np.empty(gguf.quant_shape_to_byte_shape(values.shape, kind), np.uint8)
    quantise_into(blocks.ctypes.data, kind, values)
    return blocks


def _write(
    path: Path,
    architecture: str,
    metadata: Mapping[str, Any],
    tensors: Mapping[str, np.ndarray],
    weight_type: str,
    chat_template: str,
    markers: Sequence[str] = (),
) -> None:
    writer = gguf.GGUFWriter(path, architecture)
    writer.add_name("tiny")  # llama.cpp expects certain tokens if the name has "phi3"
    for key, value in metadata.items():
        full = key if key.startswith(("general.", "tokenizer.", "xielu.")) else f"{architecture}.{key}"
        if isinstance(value, list | np.ndarray):
            writer.add_key_value(full, list(value), gguf.GGUFValueType.ARRAY, _TYPES[type(value[0])])
        else:
            writer.add_key_value(full, value, _TYPES[type(value)])
    tokens, merges = (each[: len(each) - len(markers)] for each in _vocabulary())
    tokens += markers
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokens)
    writer.add_token_types([3 if token in (*SPECIAL_TOKENS, *markers) else 1 for token in tokens])
    writer.add_token_merges(merges)
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(2)
    writer.add_add_bos_token(False)
    if chat_template:
        writer.add_chat_template(chat_template)
    kind = gguf.GGMLQuantizationType[weight_type]
    for name, values in tensors.items():
        is_matrix = values.ndim > 1 and values.shape[-1] % 32 == 0 and values.dtype == np.float32
        if (
            is_matrix
            and name.endswith(".weight")
            and not re.search("norm|gate_inp|conv|pos|lerp|_ape|rel_bias|res_query|clip|sink|loop_|mix_first", name)
        ):
            own = gguf.GGMLQuantizationType.Q8_0 if values.shape[-1] % gguf.GGML_QUANT_SIZES[kind][0] else kind
            writer.add_tensor(name, _quantised(values, own), raw_dtype=own)
        else:
            writer.add_tensor(name, values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
