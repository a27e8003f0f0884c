"""Converts the values in a model's response to the text of spreadsheet cells. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from typing import Any

_MOST_CELL_UNITS = 32_767
"""Excel's limit for a cell, in UTF-16 code units.

When Excel opens a CSV file, the excess would begin a new row, where it could be evaluated as a formula.
"""
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\ufffe\uffff]")
_CUT = "cut to the longest text that a cell can hold"


def cell_text(value: Any) -> str:
    """Format a value for a cell: a string as it is, anything else as JSON.

    Characters that a cell cannot hold are removed.
    """
    text = "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return _CONTROL.sub("", text.replace("\r\n", "\n").replace("\r", "\n")).encode(errors="replace").decode()


def fitted(texts: Sequence[str]) -> list[str]:
    """Truncate a row's texts to Excel's cell limit.

    The last text is the row's error. If it is empty and a cell was truncated, it becomes a note that says so.
    """
    *cells, error = map(_fitting, texts)
    return [*cells, error or (_CUT if cells != [*texts[:-1]] else "")]


def exceeds_a_cell(values: Iterable[Any]) -> bool:
    return any(_fitting(text) != text for text in map(cell_text, values))


def _fitting(cell: str) -> str:
    units = cell.encode("utf-16-le", errors="replace")
    return cell if len(units) <= 2 * _MOST_CELL_UNITS else units[: 2 * _MOST_CELL_UNITS].decode("utf-16-le", "ignore")
