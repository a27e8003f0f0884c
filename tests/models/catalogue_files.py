"""Generates the catalogue's model cards: `python -m tests.models.catalogue_files [PART OF AN ID ...]`, on Linux.

mlx-lm, mlx-vlm and llama.cpp name and shape the tensors of each model in `catalogue_shapes.py`. They are written as sparse files,
which take no space, and described like a pulled model.
"""

# pyright: basic

from __future__ import annotations

import ctypes
import json
import re
import struct
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import asdict, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import mlx.core as mx
from mlx import nn

from meshinfer.base.ids import ModelId
from meshinfer.engine import gguf_model
from meshinfer.engine.mlx.loading.describe import describe_with_uses
from meshinfer.engine.mlx.loading.loader import model_classes, parameters_of
from meshinfer.engine.mlx.vlm.loading import build_model
from meshinfer.models import catalogue_cards
from meshinfer.models.formats.config import write_json
from meshinfer.models.formats.extras import needed_extra
from meshinfer.models.formats.gguf import (
    GGML_TYPES,
    GgufTensor,
    GgufValueType,
    encode_header,
    read_header,
    stored_gguf_names,
)
from meshinfer.models.sources.quantisations import split_tag, with_tag
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.speed_probe import packing_of
from tests.engine.llama.tiny_recipes import GEMMA4_EXPERTS, NOTHING, RECIPES
from tests.models.catalogue_shapes import CONFIGS, GGUF_MIXES, GGUF_RECIPES, MLX_KINDS, Config, Mix, gguf_keys

CARDS = Path(catalogue_cards.__file__).with_suffix(".json")


class ListedFile(NamedTuple):
    """A form, variant or separate head in `catalogue.toml`."""

    model_id: str
    row: Mapping[str, Any]
    size_bytes: int = 0
    has_mtp: bool = False

    @property
    def is_gguf(self) -> bool:
        return bool(split_tag(self.model_id)[1])

    @property
    def is_head(self) -> bool:
        return self.model_id == self.row.get("head")


def _listed() -> Iterator[ListedFile]:
    for row in tomllib.loads(CARDS.with_name("catalogue.toml").read_text(encoding="utf-8"))["models"]:
        for file in filter(None, (row | {"name": row["model_id"]}, row.get("gguf"), *row.get("variants", ()))):
            model_id = with_tag(*file["name"].split(":")) if ":" in file["name"] else file["name"]
            yield ListedFile(model_id, row, file["size_bytes"], file.get("mtp", False))
        if "head" in row:
            yield ListedFile(row["head"], row, has_mtp=True)


FILES = {file.model_id: file for file in reversed(list(_listed()))}
"""A variant that also has an alias of its own belongs to the earlier row."""


def described(file: ListedFile, directory: Path) -> ModelCard:
    """Write the file into the empty `directory`, and return its card."""
    config, model_id = CONFIGS[file.row["alias"]], ModelId(file.model_id)
    if file.is_gguf:
        _write_gguf(file, config.get("text_config", config), directory)
        card, _ = gguf_model.describe(directory, model_id, digest=model_id)
    else:
        _write_mlx(file, config, directory)
        card, _ = describe_with_uses(directory, model_id, digest=model_id)
    engines = tuple(replace(each, mtp=each.mtp and replace(each.mtp, spans=())) for each in card.engines)
    return replace(card, vision=None, engines=engines)


def _first_match(table: Mapping[str, Any], text: str) -> Any:
    return next((value for pattern, value in table.items() if re.search(pattern, text)), None)


def _write_sparse(path: Path, header: bytes, size_bytes: int) -> None:
    with path.open("wb") as file:
        file.write(header)
        file.truncate(size_bytes)


# --- MLX ------------------------------------------------------------------------------------------

_DTYPES = {mx.bfloat16: "BF16", mx.float32: "F32", mx.uint8: "U8", mx.uint32: "U32", mx.int32: "I32", mx.int64: "I64"}


def _write_mlx(file: ListedFile, config: Config, directory: Path) -> None:
    model = _head(config) if file.is_head else _model(config)
    model.set_dtype(mx.float32 if file.row["source"] == "pypi" else mx.bfloat16)
    kinds, packings = _first_match(MLX_KINDS, file.model_id), {}

    def packing(path: str, module: Any) -> Any:
        if hasattr(module, "to_quantized") and "vis" not in path and (kind := _first_match(kinds, path)):
            found = asdict(packing_of(kind))
            return module.weight.shape[-1] % found["group_size"] == 0 and packings.setdefault(path, found)
        return False

    nn.quantize(model, class_predicate=packing)
    changes: Config = {"quantization": {"group_size": 64, "bits": 4} | packings} if packings else {}
    write_json(directory / "config.json", config | changes | ({"model_type": "qwen3_5_mtp"} if file.is_head else {}))
    header, end = {"__metadata__": {"format": "mlx"}}, 0
    for path, array in parameters_of(model).items():
        name = path.replace("model.", "model.text_model.") if config["model_type"] == "idefics3" else path
        header[name] = {"dtype": _DTYPES[array.dtype], "shape": array.shape, "data_offsets": [end, end + array.nbytes]}
        end += array.nbytes
    encoded = json.dumps(header).encode()
    _write_sparse(directory / "model.safetensors", struct.pack("<Q", len(encoded)) + encoded, 8 + len(encoded) + end)


def _model(config: Config) -> Any:
    if needed_extra(config):
        return build_model(config)
    build, arguments = model_classes(config)
    return build(arguments.from_dict(json.loads(json.dumps(config))))  # some classes change their config


def _head(config: Config) -> Any:
    """Qwen3.5's: one layer with full attention."""
    head, hidden = nn.Module(), config["text_config"]["hidden_size"]
    head.layers, head.fc = _model(config).layers[-1:], nn.Linear(2 * hidden, hidden, bias=False)
    head.norm, head.pre_fc_norm_embedding, head.pre_fc_norm_hidden = (nn.RMSNorm(hidden) for _ in range(3))
    return head


# --- GGUF -----------------------------------------------------------------------------------------

_NUMBERS = {name: number for number, (name, _, _) in GGML_TYPES.items()}
_FOR_ODD_ROWS = {"Q4_K": "Q5_0", "Q5_K": "Q5_1", "Q6_K": "Q8_0"}
"""What llama.cpp takes for rows that are not whole blocks. Smaller types become IQ4_NL."""
_FLOATS = re.compile(r"norm|gate_inp|conv1d|conv\.weight|_ape|rel_bias|clip|loop_|tid2eid|(?<!\.weight)$")
_TOKENIZER_BYTES_PER_TOKEN = 40


def _write_gguf(file: ListedFile, text: Config, directory: Path) -> None:
    from tests.engine.llama import tiny_models  # loads llama.cpp

    name = GGUF_RECIPES.get(file.row["alias"]) or file.row["gguf"]["architecture"]
    architecture, recipe, path = name.partition("+")[0], RECIPES[name], directory / stored_gguf_names(1)[0]
    if text.get("attention_k_eq_v"):  # Gemma 4's layers with full attention use their keys as values
        full = "|".join(map(str, range(5, text["num_hidden_layers"], 6)))
        unused = NOTHING if text["enable_moe_block"] else GEMMA4_EXPERTS
        recipe = replace(recipe, lacking=rf"{unused}|blk\.({full})\.attn_v\.")
    keys = gguf_keys(text, architecture) | ({"nextn_predict_layers": 1} if file.has_mtp else {})
    metadata, shapes = tiny_models._plan(architecture, recipe, text["num_hidden_layers"], keys, _unallocated_shapes)
    tiny_models._write(path, architecture, metadata, {}, "F32", tiny_models.CHAT_TEMPLATE)
    if text.get("tie_word_embeddings"):
        shapes.pop("output.weight", None)
    bias = ".bias" if architecture == "gpt-oss" else "ssm_dt.bias"
    shapes = {each: shape for each, shape in shapes.items() if each.endswith(bias) or not tiny_models.RARE.search(each)}
    size_bytes = file.size_bytes - _TOKENIZER_BYTES_PER_TOKEN * text["vocab_size"]
    tensors = _quantised(shapes, _first_match(GGUF_MIXES, file.model_id), size_bytes)
    encoded, offsets = encode_header(_metadata(path), tensors)
    _write_sparse(path, encoded, offsets[-1])
    with patch.object(gguf_model, "_check_with_llama"):  # the tiny tokenizer does not match the real embedding
        gguf_model.derive_files([path], directory)


def _metadata(path: Path) -> dict[str, Any]:
    header = read_header(path)
    return {key: (value, header.value_types[key]) for key, value in header.metadata.items()}


def _quantised(shapes: Mapping[str, tuple[int, ...]], mix: Mix, size_bytes: int) -> list[GgufTensor]:
    def tensor(name: str, kind: str) -> GgufTensor:
        if len(shapes[name]) < 2 or shapes[name][-1] % 32 or _FLOATS.search(name):
            kind = "F32"
        elif shapes[name][-1] % GGML_TYPES[_NUMBERS[kind]][1]:
            kind = _FOR_ODD_ROWS.get(kind, "IQ4_NL")
        return GgufTensor(name, _NUMBERS[kind], shapes[name], Path(), 0)

    bulk = [name for name in shapes if "_exps." in name] or [name for name in shapes if name.startswith("blk.")]
    head = "output.weight" if "output.weight" in shapes else "token_embd.weight"
    kinds = dict.fromkeys(bulk, mix.usual) | {head: mix.head, "per_layer_token_embd.weight": mix.table}
    tensors = {name: tensor(name, kinds.get(name, mix.shared)) for name in shapes}
    spare_bytes = size_bytes - sum(each.size_bytes for each in tensors.values())
    for name in sorted(bulk, key=_precedence):
        better = tensor(name, mix.better)
        spare_bytes -= better.size_bytes - tensors[name].size_bytes
        if spare_bytes < 0:
            break
        tensors[name] = better
    return list(tensors.values())


def _precedence(name: str) -> tuple[bool, str, str]:
    _, layer, matrix = name.split(".", 2)
    return "ffn_down" not in matrix, matrix, f"{int(layer):08b}"[::-1]  # reversed bits spread the layers evenly


def _unallocated_shapes(header: Path) -> dict[str, tuple[int, ...]]:
    """As `tiny_models._shapes`, for models that exceed the memory. Only a C++ function lists tensors that have no data."""
    from meshinfer.engine.llama.library import ggml_function, lc
    from tests.engine.llama import tiny_models as tiny

    # Without a tokenizer, llama.cpp takes the size of the vocabulary from its key.
    header.write_bytes(
        encode_header(_metadata(header) | {"tokenizer.ggml.model": ("none", (GgufValueType.STRING,))})[0]
    )
    params, context = tiny._model_params(), tiny._open_gguf(bytes(header), tiny._GgufParams(True, None))
    params.no_alloc, shapes = True, {}
    if model := tiny._init_model(context, None, None, params):
        symbol, words = "_Z29llama_internal_get_tensor_mapB5cxx11PK11llama_model", ctypes.POINTER(ctypes.c_size_t)
        begin, end = ggml_function(symbol, words, ctypes.c_void_p)(model)[:2]
        for entry in range(begin, end, 40):  # a std::string of 32 bytes, and a pointer
            tensor = ctypes.POINTER(tiny._Tensor).from_address(entry + 32)
            shapes[tiny._name_of(tensor).decode()] = tensor.contents.shape
        lc.llama_model_free(model)
    tiny._free_gguf(context)
    return shapes


# --- the table ------------------------------------------------------------------------------------


def _without_defaults(value: Any) -> Any:
    if is_dataclass(value):
        pairs = ((each, getattr(value, each.name)) for each in fields(value))
        return {each.name: _without_defaults(its) for each, its in pairs if its != each.default}
    return [_without_defaults(each) for each in value] if isinstance(value, tuple) else value


def main(parts: list[str]) -> None:
    cards = json.loads(CARDS.read_bytes())
    for model_id in (each for each in FILES if not parts or any(part in each for part in parts)):
        sys.stderr.write(f"{model_id}\n")
        with tempfile.TemporaryDirectory() as directory:
            card = described(FILES[model_id], Path(directory))
        distinct = tuple(dict.fromkeys(card.layers))
        compact = catalogue_cards.CompactCard(replace(card, layers=distinct), tuple(map(distinct.index, card.layers)))
        cards[model_id] = _without_defaults(compact)
    lines = (f'"{each}":{json.dumps(cards[each], separators=(",", ":"))}' for each in sorted(cards.keys() & FILES))
    CARDS.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
