"""Reads and overwrites the pages of an SQLite file without SQLite (https://www.sqlite.org/fileformat2.html).

SQLite finds no row below a damaged schema or interior page, and Python lacks its recovery extension. No connection to
the file may be open during these calls. All of them block.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import BinaryIO, NamedTuple

_MAGIC = b"SQLite format 3\0"
_HEADER_BYTES = 100
_USUAL_PAGE_BYTES = 4096
_TABLE_LEAF = 13
_PAGE_HEADER_BYTES = {2: 12, 5: 12, 10: 8, _TABLE_LEAF: 8}
"""Header size by page type, which is a b-tree page's first byte. In an overflow page, that byte is zero."""
_TREE_ENTRIES = (1, 5)
"""The entry types with which an SQLite pointer map marks the root and the other pages of a b-tree."""
_INTEGER_BYTES = (0, 1, 2, 3, 4, 6, 8, 8, 0, 0)
"""The size of a number in a record, indexed by SQLite's serial type."""
_JOURNAL_HEADER = struct.Struct(">8xI4xIII")
"""Of a rollback journal's segment: its number of pages, the file's earlier number, and the sizes of a sector and a page."""

RawRow = tuple[bytes | str | int, ...]


class CellAddress(NamedTuple):
    page: int
    offset: int


class ChangedPages(NamedTuple):
    """The pages that a transaction may have written: those in `numbers`, and all after `last_old`. By default, all."""

    numbers: Iterable[int] = ()
    last_old: int = 0

    @classmethod
    def of(cls, journal: Path) -> ChangedPages:
        """Read the rollback journal of a transaction that is about to commit. Without a valid one, all pages count.

        The commit itself only moves pages into those that the transaction has freed, and `secure_delete` lists these.
        """
        numbers = set[int]()
        with suppress(OSError, struct.error), journal.open("rb", buffering=0) as file:
            *_, last_old, sector_bytes, page_bytes = _JOURNAL_HEADER.unpack(file.read(_JOURNAL_HEADER.size))
            start, end, record_bytes = 0, file.seek(0, os.SEEK_END), page_bytes + 8
            while sector_bytes and start + sector_bytes <= end:  # each spill of SQLite's cache begins a segment
                file.seek(start)
                start, count = start + sector_bytes, _JOURNAL_HEADER.unpack(file.read(_JOURNAL_HEADER.size))[0]
                stop = min(end, start + count * record_bytes) if count else end  # the last segment has no count yet
                for at in range(start, stop, record_bytes):
                    file.seek(at)
                    numbers.add(int.from_bytes(file.read(4)))
                start = -(-stop // sector_bytes) * sector_bytes
            return cls(sorted(numbers), last_old) if numbers else cls()
        return cls()


class PageFile:
    """An open database file. It may be damaged anywhere."""

    def __init__(self, file: BinaryIO) -> None:
        self._file, self._header = file, b""
        with suppress(OSError):
            self._header = file.read(_HEADER_BYTES)
        if not self._header.startswith(_MAGIC):
            self._header = b""
        size = int.from_bytes(self._header[16:18])
        self._size = size if size >= 512 and size.bit_count() == 1 else _USUAL_PAGE_BYTES
        self._count = -(-file.seek(0, os.SEEK_END) // self._size)

    def rows(self) -> Iterator[tuple[CellAddress, RawRow]]:
        """The readable rows of all tables.

        Deleted rows are excluded, because they are on a free page or are no longer listed among a page's cells.
        """
        free = self._free_pages()
        for number in range(2, self._count + 1):
            page = self._page(number)
            if page[0] == _TABLE_LEAF and number not in free:
                for offset in _cell_offsets(page, _PAGE_HEADER_BYTES[_TABLE_LEAF]):
                    if row := self.row(address := CellAddress(number, offset)):
                        yield address, row

    def row(self, address: CellAddress) -> RawRow:
        """The row at `address`, or an empty tuple if the cell is invalid. Its values may still contain corrupt bytes."""
        try:
            return _values(self._payload(self._page(address.page), address.offset))
        except IndexError, ValueError:
            return ()

    def zero_gaps(self, changed: ChangedPages) -> None:
        """Overwrite the unallocated space of the `changed` b-tree pages. The file must have pointer maps.

        When SQLite rebalances a tree, it can leave copies of moved rows there, which `secure_delete` misses later.
        """
        pointer_map, has_written = lru_cache(1)(self._page), False
        for number in chain(changed.numbers, range(changed.last_old + 1, self._count + 1)):
            entry = (number - 2) % (self._size // 5 + 1)
            if number < 3 or not entry or pointer_map(number - entry)[5 * (entry - 1)] not in _TREE_ENTRIES:
                continue
            if header := _PAGE_HEADER_BYTES.get((page := self._page(number))[0]):
                offsets = _cell_offsets(page, header)
                start, end = header + 2 * len(offsets), min((int.from_bytes(page[5:7]), self._size, *offsets))
                if page[start:end].strip(b"\0"):
                    self._file.seek((number - 1) * self._size + start)
                    self._file.write(bytes(end - start))
                    has_written = True
        if has_written:
            self._file.flush()
            os.fsync(self._file.fileno())

    def _page(self, number: int) -> bytes:
        """Read a page. A missing or unreadable page is returned as zeros."""
        data = b""
        with suppress(OSError):
            if 0 < number <= self._count:
                self._file.seek((number - 1) * self._size)
                data = self._file.read(self._size)
        return data.ljust(self._size, b"\0")

    def _free_pages(self) -> set[int]:
        free, trunk = set[int](), int.from_bytes(self._header[32:36])
        while trunk and trunk not in free:
            following, count, *leaves = struct.unpack(f">{self._size // 4}I", self._page(trunk))
            free.update((trunk, *leaves[:count]))
            trunk = following
        return free

    def _payload(self, page: bytes, offset: int) -> bytes:
        size, offset = _varint(page, offset)
        _, offset = _varint(page, offset)
        if size > self._count * self._size:
            raise ValueError("the row is larger than the file")
        most, least = self._size - 35, (self._size - 12) * 32 // 255 - 23
        local = size if size <= most else least + (size - least) % (self._size - 4)
        local = least if local > most else local
        payload, following = bytearray(page[offset : offset + local]), page[offset + local : offset + local + 4]
        while len(payload) < size:
            if not (number := int.from_bytes(following)):
                raise ValueError("the overflow chain ends early")
            page = self._page(number)
            following = page[:4]
            payload += page[4:]
        return bytes(payload[:size])


def _cell_offsets(page: bytes, header_bytes: int) -> tuple[int, ...]:
    count = min(int.from_bytes(page[3:5]), (len(page) - header_bytes) // 2)
    return struct.unpack_from(f">{count}H", page, header_bytes)


def _varint(data: bytes, offset: int) -> tuple[int, int]:
    """Decode the varint at `offset`. Returns its value and the offset after it."""
    value = 0
    for at in range(offset, offset + 8):
        value = value << 7 | data[at] & 0x7F
        if data[at] < 0x80:
            return value, at + 1
    return value << 8 | data[offset + 8], offset + 9


def _values(payload: bytes) -> RawRow:
    header_bytes, offset = _varint(payload, 0)
    values, start = list[bytes | str | int](), header_bytes
    while offset < header_bytes:
        kind, offset = _varint(payload, offset)
        size = (kind - 12) // 2 if kind >= 12 else _INTEGER_BYTES[kind]
        data, start = payload[start : start + size], start + size
        if kind >= 12:
            values.append(data.decode() if kind % 2 else data)
        else:
            values.append(1 if kind == 9 else int.from_bytes(data, signed=True))
    return tuple(values) if start == len(payload) else ()
