"""Reads the text files of a model, with errors that name the file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, cast

from meshinfer.base.decoding import decode_text
from meshinfer.base.errors import CorruptModel
from meshinfer.base.units import MIB, format_bytes

MAX_FILE_BYTES = 256 * MIB
"""The largest published tokenizer.json has 34 MB (256,000 tokens and their merges)."""


def read_text(path: Path) -> str | None:
    """The file's text, whichever way an editor has saved it; None if there is no such file.

    Raises:
        CorruptModel: it cannot be read or is too large.
    """
    try:
        size = path.stat().st_size
        if size > MAX_FILE_BYTES:
            raise CorruptModel(f"{path} has {format_bytes(size)}", expected=f"at most {format_bytes(MAX_FILE_BYTES)}")
        return decode_text(path.read_bytes())
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CorruptModel(f"{path} cannot be read: {error}", do="pull the model again") from error


def read_object(path: Path) -> dict[str, Any]:
    """The JSON object in `path`; empty if there is no such file.

    Raises:
        CorruptModel: the file is not a JSON object.
    """
    text = read_text(path)
    if text is None:
        return {}
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise CorruptModel(f"{path} is not JSON: {error}", do="pull the model again") from error
    if not isinstance(value, dict):
        raise CorruptModel(f"{path} holds a {type(value).__name__}", expected="a JSON object")
    return cast("dict[str, Any]", value)


def tokenizer_time(directory: Path) -> int:
    """When the tokenizer of the model in `directory` was written, in ns; 0 if there is none."""
    try:
        return (directory / "tokenizer.json").stat().st_mtime_ns
    except OSError:  # who loads it reports what is wrong
        return 0
