"""A JSON Lines file as a table: each line is an object, and each key is a column."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.tables import NumberedRow, RowResult, TableFile, added_names


class JsonLinesTable:
    """Implements `RowTable`. Raises BadInput if a line is not an object."""

    def __init__(self, file: TableFile) -> None:
        self._file = file
        self.columns = list({key: None for _, _, row in self._objects() for key in row})
        self.notes: list[str] = []
        self.doubts: list[BadInput] = []

    def rows(self) -> Iterator[NumberedRow]:
        for number, _, row in self._objects():
            yield number, [_text(row.get(key)) for key in self.columns]

    def write(self, file: BinaryIO, fields: Sequence[str], results: Iterator[RowResult]) -> None:
        names = added_names(self.columns, fields)
        for (_, line, row), result in zip(self._objects(), results, strict=True):
            values = [*map(result.values.get, fields), result.error or None]
            added = json.dumps(dict(zip(names, values, strict=True)), ensure_ascii=False)
            # Extend the line's own text: encoding it again would respell numbers such as 1.10.
            file.write(f"{line[:-1]}{', ' if row else ''}{added[1:]}\n".encode(errors="backslashreplace"))

    def _objects(self) -> Iterator[tuple[int, str, dict[str, Any]]]:
        for number, line in enumerate(map(str.strip, self._file.lines()), 1):
            if not line:
                continue
            where = f"line {number} of {self._file.name}"
            remedy = "write one JSON object on each line; `jq -c '.[]'` converts an array"
            try:
                row = json.loads(line)
            except (ValueError, RecursionError) as error:
                raise BadInput(f"{where} is not JSON ({getattr(error, 'msg', error)})", do=remedy) from error
            if not isinstance(row, dict):
                raise BadInput(f"{where} is not a JSON object", do=remedy)
            yield number, line, row


def _text(value: Any) -> str:
    return "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
