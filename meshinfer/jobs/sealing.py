"""The encrypted form in which a disk holds a file, a batch or a response.

    row       name                          content
    ────────  ────────────────────────────  ──────────────────────────────────────────────────────────────────
    state     the request's handle          `SavedState`, in the clear: enough to delete it and to let it expire
    segment   the handle, and a number      journal bytes and the keys of new parts, under a key derived from the id
    part      the digest of its ciphertext  a `ValuePart`, under a random key of its own

So the id unlocks everything, and the header's locks yield the id (`ownership.OwnerKeys`). A part's key is random, because
one that is derived from its text would let a reader of the disk confirm a guess. A copy is *sealed* while its node does
not know its id.
"""

from __future__ import annotations

import hashlib
import os
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import batched
from typing import NamedTuple

import msgspec

from meshinfer.base.cipher import KEY_BYTES, Cipher
from meshinfer.base.ids import NodeId
from meshinfer.jobs.database import JournalRow
from meshinfer.jobs.journal import ValuePart
from meshinfer.jobs.store import RequestCopy
from meshinfer.wire.detached import BATCH, RESULT_FILES, JournalVersion, RequestHeader

_NAME_BYTES = 16


class PartAddress(NamedTuple):
    name: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class SavedState:
    header: RequestHeader
    """Sealed, so without the id."""
    version: JournalVersion
    holders: tuple[NodeId, ...]
    touched_at: float
    is_ended: bool
    mesh_id: str
    erased: frozenset[int]
    checksum: int
    """The segments' CRC-32, because SQLite does not notice wrong bytes in a value."""
    groups: tuple[bytes, ...]
    """The joined names of the parts of each of `RESULT_FILES`, and last those of all other parts."""

    @property
    def names(self) -> frozenset[bytes]:
        return frozenset(map(bytes, batched(b"".join(self.groups), _NAME_BYTES, strict=False)))

    @property
    def expires_at(self) -> float:
        return self.header.expires_at(self.touched_at, is_ended=self.is_ended)

    def without_result(self, position: int) -> SavedState:
        groups = tuple(b"" if at == position else each for at, each in enumerate(self.groups))
        return replace(self, groups=groups, erased=self.erased | {position})


class SavedExtent(NamedTuple):
    """How much of a journal the file holds."""

    length: int = 0
    segments: int = 0
    checksum: int = 0
    names: frozenset[bytes] = frozenset()


class _Segment(NamedTuple):
    data: bytes
    addresses: dict[bytes, PartAddress]


def encrypted_part(data: bytes) -> tuple[PartAddress, bytes]:
    encrypted = bytes(Cipher(key := os.urandom(KEY_BYTES)).encrypt(data))
    return PartAddress(ValuePart.of(encrypted).digest, key), encrypted


def row_of(
    copy: RequestCopy, mesh_id: str, addresses: Mapping[bytes, PartAddress], saved: SavedExtent
) -> tuple[JournalRow, SavedExtent]:
    """Encrypt the part of `copy` that is not `saved` yet. Returns its database row, and the extent saved with that row."""
    journal, encrypted = copy.journal, b""
    used = {digest: addresses[digest] for digest in journal.parts if digest in addresses}
    new = {digest: address for digest, address in used.items() if address.name not in saved.names}
    if new or journal.usable > saved.length or not saved.segments:
        plain = msgspec.msgpack.encode(_Segment(bytes(journal.data[saved.length : journal.usable]), new))
        encrypted = bytes(_cipher_of(copy.request_id).encrypt(plain, b"%d" % saved.segments))
    names, checksum = frozenset(each.name for each in used.values()), zlib.crc32(encrypted, saved.checksum)
    files = [set[bytes]() for _ in RESULT_FILES]
    for values in journal.kept_values() if copy.header.kind == BATCH else ():
        for file, value in zip(files, values, strict=False):
            file.update(used[part.digest].name for part in value if part.digest in used)
    groups = tuple(map(b"".join, (*files, names.difference(*files))))
    facts = copy.header.sealed(), copy.version, tuple(copy.followers), copy.touched_at, journal.is_ended
    state = msgspec.msgpack.encode(SavedState(*facts, mesh_id, journal.erased, checksum, groups))
    extent = SavedExtent(journal.usable, saved.segments + bool(encrypted), checksum, names)
    return JournalRow(copy.header.handle, state, saved.segments, encrypted), extent


@dataclass(frozen=True, slots=True)
class SealedCopy:
    """A saved copy as the file has it."""

    state: SavedState
    segments: Sequence[bytes]

    @classmethod
    def parsed(cls, handle: str, state: bytes, rows: Mapping[int, bytes]) -> SealedCopy | None:
        """None if the rows are damaged."""
        try:
            copy = cls(msgspec.msgpack.decode(state, type=SavedState), [rows[at] for at in sorted(rows) if rows[at]])
        except msgspec.MsgspecError, ValueError:
            return None
        is_intact = copy.state.header.handle == handle and copy.state.checksum == zlib.crc32(b"".join(copy.segments))
        return copy if is_intact and copy.segments else None

    def rows(self, *, only_state: bool = False) -> Iterable[JournalRow]:
        handle, state = self.state.header.handle, msgspec.msgpack.encode(self.state)
        segments = [(len(self.segments), b"")] if only_state else enumerate(self.segments)
        return (JournalRow(handle, state, *each) for each in segments)

    def opened(self, request_id: str) -> tuple[bytes, dict[bytes, PartAddress]] | None:
        """The journal, and the addresses of its parts by their digests. None if the id does not decrypt them."""
        cipher, data, addresses = _cipher_of(request_id), list[bytes](), dict[bytes, PartAddress]()
        for number, encrypted in enumerate(self.segments):
            if (plain := cipher.decrypt(encrypted, b"%d" % number)) is None:
                return None
            segment = msgspec.msgpack.decode(plain, type=_Segment)
            data.append(segment.data)
            addresses |= segment.addresses
        return b"".join(data), addresses


def _cipher_of(request_id: str) -> Cipher:
    return Cipher(hashlib.sha256(b"meshinfer stored copy\0" + request_id.encode()).digest())
