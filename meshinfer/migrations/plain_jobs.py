"""Encrypts the files and batches that releases 0.8.0 to 0.10.0 stored as plain text."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import batched

import msgspec

from meshinfer.base.errors import MeshinferError, NoRoom
from meshinfer.base.ids import NodeId, SessionId, handle_of
from meshinfer.base.units import format_bytes
from meshinfer.jobs.database import CopyDatabase, DatabaseDamaged, SavedRows
from meshinfer.jobs.journal import Journal, PartPool, ValuePart
from meshinfer.jobs.ownership import OwnerKeys
from meshinfer.jobs.sealing import PartAddress, SavedExtent, encrypted_part, row_of
from meshinfer.jobs.store import FollowerState, RequestCopy
from meshinfer.wire.detached import JournalVersion, RequestHeader

_PARTS_AT_ONCE = 64


@dataclass(frozen=True, slots=True)
class _PlainState:
    """Fields with a default are missing in data from release 0.8.0."""

    header: RequestHeader
    version: JournalVersion
    holders: tuple[NodeId, ...]
    touched_at: float
    is_ended: bool
    mesh_id: str | None = None
    is_own: bool = False
    erased: frozenset[int] = frozenset()
    checksum: int | None = None


class Migration:
    """Rewrites an old database. `last_mesh_id` is the mesh in which the agent last ran, which 0.8.0's copies belong to."""

    def __init__(self, database: CopyDatabase, owners: OwnerKeys, last_mesh_id: str) -> None:
        self._database, self._owners, self._last_mesh_id = database, owners, last_mesh_id
        self.request_ids: list[SessionId] = []
        """Those of the copies that it has encrypted. The agent knows them until it ends."""
        self.lost: list[str] = []
        """The handles of damaged copies."""

    def load(self) -> SavedRows:
        """Read the database, after encrypting it if it is old. Blocks. Without room for that, it stays as it is."""
        database, rows = self._database, self._database.load()
        if not (database.is_outdated or (database.is_damaged and any(_plain_states(rows)))):
            return rows
        try:
            try:
                self._encrypt(rows)
            except DatabaseDamaged:
                self._encrypt(database.scan())
        except NoRoom as error:
            size = format_bytes(sum(rows.part_sizes.values()))
            what = f"this laptop's files and batches must be encrypted before they can be used, but {error.what}"
            database.refusal = NoRoom(what, do=f"free more than {size}, and restart the agent", reason="disk")
            self.request_ids, self.lost = [], []
            return SavedRows()
        return database.load()

    def _encrypt(self, rows: SavedRows) -> None:
        pool, copies, addresses = PartPool(), list[tuple[RequestCopy, str]](), dict[bytes, PartAddress]()
        for digest, size in rows.part_sizes.items():
            pool.hold(ValuePart(digest, b"", size))
        for state in _plain_states(rows):
            data = b"".join(piece for _, piece in sorted(rows.journals[state.header.request_id].items()))
            journal = Journal(pool)
            if state.checksum in (None, zlib.crc32(data)) and journal.restore(data, state.erased, state.is_ended):
                copy = RequestCopy(self._header(state), state.version, journal, state.touched_at, is_origin=False)
                copy.followers = {node: FollowerState() for node in state.holders}
                copies.append((copy, self._last_mesh_id if state.mesh_id is None else state.mesh_id))
        self.request_ids = [copy.header.request_id for copy, _ in copies]
        self.lost = sorted(map(handle_of, {*rows.states, *rows.journals}.difference(self.request_ids)))

        def parts() -> Iterator[tuple[bytes, bytes]]:
            used = {digest for copy, _ in copies for digest in copy.journal.parts}
            for digests in batched(used, _PARTS_AT_ONCE, strict=False):
                for digest, data in self._database.read(digests).items():
                    addresses[digest], encrypted = encrypted_part(data)
                    yield addresses[digest].name, encrypted

        if copies:
            self._database.rebuild((row_of(*each, addresses, SavedExtent())[0] for each in copies), parts(), ())
        else:
            self._database.erase()

    def _header(self, state: _PlainState) -> RequestHeader:
        """Add the receiving laptop. These releases recorded it only for a laptop's owner, and only from 0.10.0 on."""
        header, origin, own_id = state.header, state.version.origin, self._owners.laptop_id
        laptop_id = own_id if state.is_own else header.laptop_id or (origin if state.version.epoch == 1 else "")
        # After a takeover, the present origin stands in for the receiver. Without any lock, only the id would open it.
        if (laptop_id or origin) == own_id:
            header = self._owners.received(header)
        return replace(header, laptop_id=laptop_id)


def _plain_states(rows: SavedRows) -> Iterator[_PlainState]:
    for request_id, encoded in sorted(rows.states.items()):
        with suppress(msgspec.MsgspecError, ValueError, MeshinferError):
            if (state := msgspec.msgpack.decode(encoded, type=_PlainState)).header.request_id == request_id:
                yield state
