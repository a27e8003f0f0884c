"""Where a node keeps replicated requests and files: `VolatileStorage` in memory, and `DurableStorage` also on disk."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import NoRoom, PeerLost, Refused
from meshinfer.base.ids import SessionId, handle_of
from meshinfer.jobs.budgets import SenderBudgets
from meshinfer.jobs.database import BATCHES, RESPONSES, CopyDatabase, DatabaseDamaged
from meshinfer.jobs.disk import DiskChanges, EncryptedTable
from meshinfer.jobs.journal import ValuePart
from meshinfer.jobs.ownership import OwnerKeys
from meshinfer.jobs.quotas import BACKLOG_BYTES, BATCH_BYTES, BatchTable, ResponseTable
from meshinfer.jobs.sealing import SavedState, encrypted_part
from meshinfer.jobs.store import CopyTable, RequestCopy
from meshinfer.migrations.plain_jobs import Migration
from meshinfer.node.records.files import last_mesh_id
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

_RETRY_SECONDS = 10.0
_PACE_SECONDS = 0.05
"""The least time between two writes of running responses. Raising it makes their streams arrive in larger bursts."""
_WARNING_SECONDS = 24 * 3600.0
"""How long `meshinfer status` warns that the database file was damaged."""
_UNSAVED = "new responses cannot be saved on this laptop's disk, so a restart may lose them. Free some disk space"


class VolatileStorage:
    """Keeps replicated requests only in memory, so its methods for saving do nothing."""

    is_synchronous = False
    """Whether a follower acknowledges only what is on its disk."""
    is_unreadable = False
    """Whether this node has a file of copies that it cannot open."""
    noun = "stored responses"

    def __init__(self, store: CopyTable | None = None, owners: OwnerKeys | None = None) -> None:
        self.store, self.owners = CopyTable() if store is None else store, owners or OwnerKeys()
        self.failure: NoRoom | None = None
        """Why the latest changes are not saved."""
        self.on_loss: Callable[[set[bytes]], Sequence[str]] = lambda _digests: ()
        """Called with the digests of damaged data chunks. Drops the requests that use them, and returns their ids."""
        self.on_write: Callable[[], None] = lambda: None
        """Called after each attempt to save, when `saved_length` may have risen."""

    async def run(self, is_deleted: Callable[[str], bool]) -> None:
        """Save changes until cancelled. `is_deleted` takes a handle."""
        del is_deleted

    def note_change(self, copy: RequestCopy | None = None) -> None:
        """Signal `run` that `copy` has changed, or that something was removed."""
        del copy

    def require_storing(self) -> None:
        """Raise Refused if this node must not store requests."""

    async def save(self) -> None:
        """Wait until all changes are saved. Raises NoRoom."""

    async def save_deletions(self) -> None:
        """Wait until deleted requests are erased from the disk. Raises NoRoom if that fails."""

    def is_on_disk(self, copy: RequestCopy) -> bool:
        """Whether the copy is written to the disk, now or soon."""
        del copy
        return False

    def is_saved(self, request_id: str, *, wholly: bool = False) -> bool:
        """Whether the request is as safe as this node will make it, perhaps without its latest changes."""
        del wholly
        return self.store.get(request_id) is not None

    def saved_length(self, copy: RequestCopy) -> int:
        """How much of a journal is as safe as this node can make it at present."""
        return copy.journal.usable

    async def data_of(self, parts: Sequence[ValuePart]) -> list[bytes]:
        """Read the bytes of the data chunks `parts`. Raises PeerLost if one is damaged or deleted."""
        return self.read(parts)

    def read(self, parts: Sequence[ValuePart]) -> list[bytes]:
        """Like `data_of`, for a thread."""
        return [part.data for part in parts]

    def sealed(self) -> list[SavedState]:
        """The mesh's copies on this disk whose ids this node does not know (`sealing`)."""
        return []

    def hidden(self) -> list[SavedState]:
        """The copies of other meshes. After a new join, those of this mesh are among them until a member is met."""
        return []

    def unseal(self, request_ids: Iterable[str], *, is_of_any_mesh: bool = False) -> list[RequestCopy]:
        """Move the sealed copies with these ids into the store, and return them."""
        del request_ids, is_of_any_mesh
        return []

    def follow_mesh(self, mesh_ids: Sequence[str]) -> list[RequestCopy]:
        """Record the mesh's current and earlier ids. Unseals and returns its copies that this laptop can open."""
        del mesh_ids
        return []

    def sealed_bytes(self, handle: str) -> int:
        """The size of a sealed copy. Zero if there is none."""
        del handle
        return 0

    def is_sealed(self, handle: str) -> bool:
        return self.sealed_bytes(handle) > 0

    def prune_sealed(
        self,
        is_gone: Callable[[SavedState, bool], bool],
        erased: Callable[[str], set[int]],
        handles: Iterable[str] | None = None,
    ) -> list[SavedState]:
        """Delete the sealed copies that have expired or are gone, and the `erased` results of a handle.

        `is_gone` learns whether the copy is `hidden`. With `handles`, no other copy is looked at. Returns the deleted ones.
        """
        del is_gone, erased, handles
        return []


class DurableStorage(VolatileStorage):
    """Keeps `BATCHES` or `RESPONSES` in an SQLite file in this node's home. The constructor blocks on disk I/O.

    After a restart, a node is not the origin of any copy that it loads. The nodes elect one, as after a failure.
    """

    def __init__(self, this_node: ThisNode, owners: OwnerKeys, kind: str = BATCHES) -> None:
        home, self._this_node = this_node.settings.home, this_node
        self._database = database = CopyDatabase(home / kind)
        self._migration = Migration(database, owners, last_mesh_id(home))
        rows, mesh_ids = self._migration.load(), this_node.mesh_ids()
        if kind == RESPONSES:
            self.disk = EncryptedTable(database, rows, mesh_ids)
            super().__init__(ResponseTable(self.disk, self._may_write, SenderBudgets(owners.laptop_id)), owners)
        else:
            self.disk = BatchTable(database, rows, mesh_ids, BATCH_BYTES)
            super().__init__(self.disk, owners)
            self.is_synchronous, self.noun = True, "files and batches"
        self.failure, self.is_unreadable = database.refusal, database.refusal is not None
        self._saving, self._unsaved, self._damages = trio.Lock(), ChangeSignal(), ChangeSignal()
        self._starts_damaged, self._has_missed_part = database.is_damaged, False
        self._is_deleted: Callable[[str], bool] | None = None
        self.follow_mesh(mesh_ids)

    def _may_write(self) -> bool:
        is_stuck = self.failure and sum(map(len, self.disk.disk_pool.unsaved.values())) > BACKLOG_BYTES
        return self._this_node.own_card().stores_cache and not (is_stuck or self._database.refusal)

    async def run(self, is_deleted: Callable[[str], bool]) -> None:
        self._is_deleted = is_deleted
        self.disk.lost += self._migration.lost
        if self._database.refusal:
            log.warning("%s", self._database.refusal, extra={"topic": WarningTopic.STORED_FILES})
            self._this_node.mesh.warn(WarningTopic.STORED_FILES, str(self._database.refusal)[-256:])
        if count := len(self.hidden()):
            log.warning(
                "this laptop's %s of another mesh (%d) are hidden until it is a member of that mesh again. "
                "They expire as usual; `meshinfer stored rm hidden` deletes yours now, and `meshinfer leave --wipe` all",
                self.noun,
                count,
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_warnings)
            self._report_losses(is_damaged=self._starts_damaged)
            while True:
                unsaved, begun = self._unsaved.watch(), trio.current_time()
                with suppress(NoRoom):
                    await self.save()
                if self.failure and not self._database.refusal:
                    await trio.sleep(_RETRY_SECONDS)
                else:
                    await unsaved.changed()
                    await trio.sleep_until(begun + (0 if self.is_synchronous else _PACE_SECONDS))

    def note_change(self, copy: RequestCopy | None = None) -> None:
        if copy is None or self.is_on_disk(copy):
            if copy:
                self.disk.touch(copy)
            self._unsaved.notify()

    def require_storing(self) -> None:
        if refusal := self._database.refusal:
            raise Refused(refusal.what, do=refusal.do)
        if not self._this_node.own_card().stores_cache:
            raise Refused(
                "files and batches are stored on disk, and this laptop's cache is off",
                do="run `meshinfer cache on`, with --mesh if it is off for the whole mesh",
            )

    # --- writing --------------------------------------------------------------------------------

    async def save(self) -> None:
        with trio.CancelScope(shield=True):  # a cancellation must not leave a finished write unrecorded
            async with self._saving:
                try:
                    await self._write_all()
                except NoRoom as error:
                    if not self.failure:
                        log.warning("%s cannot be saved: %s", self.noun, error)
                        self._warn_of_unsaved(_UNSAVED)
                    self.failure = error
                    self._unsaved.notify()
                    if not self._database.is_damaged:
                        with suppress(NoRoom):
                            await self._write(self.disk.deletions())
                    raise
                finally:
                    self.on_write()
                if self.failure:
                    self._warn_of_unsaved("")
                self.failure = self._database.refusal

    def _warn_of_unsaved(self, text: str) -> None:
        if not self.is_synchronous:  # a file or batch is refused instead
            self._this_node.mesh.warn(WarningTopic.UNSAVED_RESPONSES, text)

    async def save_deletions(self) -> None:
        try:
            await self.save()
        except NoRoom:
            if self.disk.deletions():
                raise

    def is_on_disk(self, copy: RequestCopy) -> bool:
        return copy.journal.pool is self.disk.pool

    def is_saved(self, request_id: str, *, wholly: bool = False) -> bool:
        copy = self.store.get(request_id)
        return copy is not None and (not self.is_on_disk(copy) or self.disk.is_saved(copy, wholly=wholly))

    def saved_length(self, copy: RequestCopy) -> int:
        return self.disk.saved_length(copy) if self.is_on_disk(copy) and not self.failure else copy.journal.usable

    async def _write_all(self) -> None:
        if plain := self.disk.disk_pool.unencrypted():
            encrypted = await self._this_node.in_thread(lambda: {it: encrypted_part(plain[it]) for it in plain})
            self.disk.disk_pool.encrypted(encrypted)
        if self._has_missed_part:
            await self._salvage()
        try:
            await self._write(self.disk.changes())
        except DatabaseDamaged:
            await self._salvage()
            await self._write(self.disk.changes())

    async def _write(self, changes: DiskChanges) -> None:
        if changes:
            await self._this_node.in_thread(partial(self.disk.write, changes))
            self.disk.written(changes)

    # --- reading --------------------------------------------------------------------------------

    async def data_of(self, parts: Sequence[ValuePart]) -> list[bytes]:
        found = self.disk.in_memory(parts)
        if all(part.digest in found for part in parts):
            return [found[part.digest] for part in parts]
        with suppress(PeerLost):
            return await self._this_node.in_thread(partial(self.read, parts))
        async with self._saving:
            if self._has_missed_part:
                await self._salvage()
        return await self._this_node.in_thread(partial(self.read, parts))

    def read(self, parts: Sequence[ValuePart]) -> list[bytes]:
        found: dict[bytes, bytes] = {}
        with suppress(DatabaseDamaged):
            found = self.disk.read(parts)
        if missing := {part.digest for part in parts} - found.keys():
            self._has_missed_part |= any(each in self.disk.disk_pool.addresses for each in missing)
            raise PeerLost("this node's copy is damaged or deleted", do="try again")
        return [found[part.digest] for part in parts]

    # --- sealed copies --------------------------------------------------------------------------

    def sealed(self) -> list[SavedState]:
        return [each.state for each in self.disk.sealed.values() if not self.disk.is_foreign(each.state)]

    def hidden(self) -> list[SavedState]:
        return [each.state for each in self.disk.sealed.values() if self.disk.is_foreign(each.state)]

    def unseal(self, request_ids: Iterable[str], *, is_of_any_mesh: bool = False) -> list[RequestCopy]:
        found = ((each, self.disk.sealed.get(handle_of(each))) for each in (request_ids if self.disk.sealed else ()))
        if not (known := [each for each, it in found if it and (is_of_any_mesh or not self.disk.is_foreign(it.state))]):
            return []
        copies = [*filter(None, (self.disk.unseal(SessionId(each)) for each in known))]
        self._report_losses()
        self.note_change()
        return copies

    def follow_mesh(self, mesh_ids: Sequence[str]) -> list[RequestCopy]:
        if mesh_ids[:1] != self.disk.mesh_ids[:1]:
            for copy in self.disk:
                self.note_change(copy)
        self.disk.mesh_ids, migrated = mesh_ids, {handle_of(each): each for each in self._migration.request_ids}
        ids = (migrated.get(each.header.handle) or self.owners.unlocked(each.header) for each in self.sealed())
        return self.unseal(filter(None, ids))

    def sealed_bytes(self, handle: str) -> int:
        if (sealed := self.disk.sealed.get(handle)) is None:
            return 0
        file = self.disk.disk_pool.file
        return sum(map(len, sealed.segments)) + file.share_of(sealed.state.names & file.parts.keys())

    def prune_sealed(
        self,
        is_gone: Callable[[SavedState, bool], bool],
        erased: Callable[[str], set[int]],
        handles: Iterable[str] | None = None,
    ) -> list[SavedState]:
        deleted = list[SavedState]()
        for handle in tuple(self.disk.sealed if handles is None else handles):
            state = self.disk.sealed[handle].state
            if time.time() >= state.expires_at or is_gone(state, self.disk.is_foreign(state)):
                self.disk.discard_sealed(handle)
                self.note_change()
                deleted.append(state)
                continue
            for position in erased(handle) - state.erased:
                self.disk.erase_sealed_result(handle, position)
                self.note_change()
        return deleted

    # --- damage ---------------------------------------------------------------------------------

    async def _salvage(self) -> None:
        """Scan a corrupt database file, and drop the requests that lost data. The next save rebuilds the file."""
        self._has_missed_part, disk = False, self.disk
        intact = (await self._this_node.in_thread(self._database.scan)).part_sizes
        lost = disk.saved_names() - intact.keys()
        digests = {digest for digest, address in disk.disk_pool.addresses.items() if address.name in lost}
        disk.lost += map(handle_of, self.on_loss(digests))
        for handle in [handle for handle, each in disk.sealed.items() if not lost.isdisjoint(each.state.names)]:
            disk.discard_sealed(handle)
            disk.lost.append(handle)
        self._report_losses(is_damaged=True)
        self.note_change()

    def _report_losses(self, *, is_damaged: bool = False) -> None:
        if (is_deleted := self._is_deleted) is None:  # `run` will report them
            self._starts_damaged |= is_damaged
            return
        count, self.disk.lost = sum(not is_deleted(each) for each in self.disk.lost), []
        if count or is_damaged:
            text = f"the file with this laptop's {self.noun} was damaged, and its readable ones were kept"
            text += f". {count} could not be read, and only another laptop's copy restores them" if count else ""
            log.warning("%s", text, extra={"topic": WarningTopic.STORED_FILES})
            self._this_node.mesh.warn(WarningTopic.STORED_FILES, text)
            self._damages.notify()

    async def _end_warnings(self) -> None:
        damages = self._damages.watch(from_start=True)
        async for _ in damages:
            with trio.move_on_after(_WARNING_SECONDS) as shown:
                async for _ in damages:
                    shown.relative_deadline = _WARNING_SECONDS
            self._this_node.mesh.warn(WarningTopic.STORED_FILES, "")
