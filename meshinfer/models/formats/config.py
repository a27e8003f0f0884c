"""Reads and writes a model's JSON files, and finds its context length in its config.

The files have a size limit because they are read whole.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from meshinfer.base.decoding import narrowed
from meshinfer.base.errors import CorruptModel
from meshinfer.system.files import move

MAX_JSON_BYTES = 64 * 1024 * 1024
"""Size limit of a model's JSON file. The largest known weight index (DeepSeek, 90 000 tensors) has 9 MB."""
_LENGTHS = (
    "max_position_embeddings", "n_positions", "max_sequence_length", "model_max_length", "seq_length", "max_seq_len",
    "n_ctx", "block_size",
)  # fmt: skip
_SCALINGS = ("rope_scaling", "rope_parameters")
_SCALED = ("yarn", "deepseek_yarn", "telechat3-yarn", "linear", "dynamic", "llama3", "longrope", "su")
"""Kinds of rotary scaling whose `factor` multiplies the original context."""


def read_json(path: Path) -> dict[str, Any]:
    """The JSON object in a model's file.

    Raises:
        CorruptModel: the file is missing, too large, or not a JSON object.
    """
    again = "fetch this file again, or pull the model again"
    try:
        size = path.stat().st_size
        if size > MAX_JSON_BYTES:
            raise CorruptModel(f"{path} has {size} bytes", expected=f"at most {MAX_JSON_BYTES}", do=again)
        value: Any = json.loads(path.read_bytes())
    except FileNotFoundError as error:
        raise CorruptModel(f"{path} is missing", expected="a model directory as mlx-lm writes it", do=again) from error
    except (ValueError, RecursionError) as error:
        raise CorruptModel(f"{path} is not JSON ({error})", expected="a JSON object", do=again) from error
    if not isinstance(value, dict):
        raise CorruptModel(f"{path} is not a JSON object", expected="a JSON object", do=again)
    return cast("dict[str, Any]", value)


def write_json(path: Path, value: Mapping[str, Any]) -> None:
    """Replace a file of a model that is being stored. The old one may be a hard link, so it is not overwritten."""
    new = path.with_name(f".{path.name}.new")
    new.write_bytes(json.dumps(value, indent=2).encode())  # bytes, so that every system gets the same digest
    move(new, path)


def plain_text(content: bytes) -> bytes:
    """Normalise a text file to UTF-8 with LF line endings and no byte order mark, as some libraries require."""
    content = narrowed(content)
    # Convert CRLF only if every line has it: in a vocabulary with LF endings, a token may end in a carriage return.
    return content.replace(b"\r\n", b"\n") if content.count(b"\r\n") == content.count(b"\n") else content


def longest_context(config: Mapping[str, Any]) -> int:
    """The number of tokens that the model can attend to; 0 if its config does not specify it.

    With scaled rotary embeddings this is at least factor × original context: many configs with YaRN keep the original
    in `max_position_embeddings`.
    """
    nested = config.get("text_config")
    text = {**config, **cast("Mapping[str, Any]", nested)} if isinstance(nested, Mapping) else config
    length = next((found for name in _LENGTHS if (found := _positive(text.get(name)))), 0)
    return max([length, *(_scaled(text.get(name), text, length) for name in _SCALINGS)])


def _scaled(scaling: Any, text: Mapping[str, Any], length: int) -> int:
    """The context length after RoPE scaling; 0 without scaling, or if the original length is unknown."""
    if not isinstance(scaling, Mapping):
        return 0
    settings = cast("Mapping[str, Any]", scaling)
    kind, factor = settings.get("rope_type") or settings.get("type"), settings.get("factor")
    original = _positive(settings.get("original_max_position_embeddings"))
    original = original or _positive(text.get("original_max_position_embeddings"))
    if not original and "yarn" in str(kind):
        original = length  # transformers uses the same default
    if kind not in _SCALED or not isinstance(factor, int | float) or not 1 <= factor < 2**20:
        return 0
    return int(original * factor)


def _positive(value: Any) -> int:
    whole = int(value) if isinstance(value, float) and value.is_integer() else value
    return whole if type(whole) is int and 0 < whole < 2**31 else 0
