"""Reads and writes the JSON files of a model (config, index), with a size limit because they are read whole."""

from __future__ import annotations

import codecs
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from meshinfer.base.decoding import wide_encoding
from meshinfer.base.errors import CorruptModel

MAX_JSON_BYTES = 64 * 1024 * 1024
"""The largest known index (DeepSeek, 90 000 tensors) has 9 MB."""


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
    new.write_text(json.dumps(value, indent=2), encoding="utf-8")
    new.replace(path)


def plain_text(content: bytes) -> bytes:
    """A text file as UTF-8, without a byte order mark and with line feeds, which is all that some libraries read."""
    if encoding := wide_encoding(content):
        content = content.decode(encoding, errors="replace").encode()
    content = content.removeprefix(codecs.BOM_UTF8)
    # A vocabulary with line feeds may have a token that ends in a carriage return.
    return content.replace(b"\r\n", b"\n") if content.count(b"\r\n") == content.count(b"\n") else content
