"""Where a node keeps replicated requests and files: `CopyStorage` in memory, and `DiskCopyStorage` also on disk."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import NoRoom, PeerLost, Refused
from meshinfer.jobs.database import DIRECTORY, DatabaseDamaged
from meshinfer.jobs.disk import DiskStore
from meshinfer.jobs.journal import ValuePart
from meshinfer.jobs.store import CopyStore, RequestCopy
from meshinfer.node.records.files import last_mesh_id
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

_RETRY_SECONDS = 10.0
_WARNING_SECONDS = 24 * 3600.0
"""How long `meshinfer status` warns that the database file was damaged."""


class CopyStorage:
    """Keeps replicated requests only in memory, so its methods for saving do nothing."""

    is_on_disk = False

    def __init__(self, store: CopyStore | None = None) -> None:
        self.store = CopyStore() if store is None else store
        self.failure: NoRoom | None = None
        """Why the latest changes are not saved."""
        self.on_loss: Callable[[set[bytes]], Sequence[str]] = lambda _digests: ()
        """Called with the digests of damaged data chunks. Drops the requests that use them, and returns their ids."""

    async def run(self, is_deleted: Callable[[str], bool]) -> None:
        """Save changes until cancelled."""
        del is_deleted

    def note_change(self) -> None:
        """Signal `run` that the store has changes to save."""

    def require_storing(self) -> None:
        """Raise Refused if this node must not store requests."""

    async def save(self) -> None:
        """Wait until all changes are saved. Raises NoRoom."""

    async def save_deletions(self) -> None:
        """Wait until deleted requests are erased from the disk. Raises NoRoom if that fails."""

    def is_saved(self, request_id: str) -> bool:
        """Whether the request is saved on this node, perhaps without its latest changes."""
        return self.store.get(request_id) is not None

    async def data_of(self, parts: Sequence[ValuePart]) -> list[bytes]:
        """Read the bytes of the data chunks `parts`. Raises PeerLost if one is damaged or deleted."""
        return [part.data for part in parts]

    def follow_mesh(self, mesh_ids: Sequence[str]) -> list[RequestCopy]:
        """Record the mesh's current and earlier ids. Returns stored requests that were hidden as another mesh's."""
        del mesh_ids
        return []

    def expire(self, wall_time: float) -> bool:
        """Delete expired files and batches of meshes that this node has left. Returns whether any others remain."""
        del wall_time
        return False


class DiskCopyStorage(CopyStorage):
    """Keeps files and batches in an SQLite file in this node's home directory. The constructor blocks on disk I/O.

    After a restart, a node is not the origin of any copy that it loads. The nodes elect one, as after a failure.
    """

    is_on_disk = True

    def __init__(self, this_node: ThisNode) -> None:
        home, self._this_node = this_node.settings.home, this_node
        self._disk = DiskStore(home / DIRECTORY, mesh_ids=this_node.mesh_ids(), last_mesh_id=last_mesh_id(home))
        super().__init__(self._disk)
        self._database = self._disk.database
        self.failure = self._database.refusal
        self._saving, self._unsaved, self._damages = trio.Lock(), ChangeSignal(), ChangeSignal()
        self._starts_damaged = self._database.is_damaged
        if self._disk.set_aside and self._database.is_outdated:
            self._name_meshes()

    def _name_meshes(self) -> None:
        """Add the mesh id to the files and batches that release 0.8.0 saved without one.

        They belong to the mesh in which the agent last ran, and the stored id of that mesh is about to be overwritten.
        """
        with suppress(NoRoom):
            self._disk.write(changes := self._disk.changes())
            self._disk.written(changes)

    async def run(self, is_deleted: Callable[[str], bool]) -> None:
        lost = [each for each in self._disk.lost if not is_deleted(each)]
        if self._database.refusal:
            log.warning("%s", self._database.refusal, extra={"topic": WarningTopic.STORED_FILES})
            self._this_node.mesh.warn(WarningTopic.STORED_FILES, str(self._database.refusal)[-256:])
        elif lost or self._starts_damaged:
            self._report_damage(lost)
        if count := len(self._disk.set_aside):
            log.warning(
                "this laptop's files and batches of another mesh (%d) are hidden until it is a member of that mesh "
                "again. They expire as usual; `meshinfer leave --wipe` deletes them now, with all others on this laptop",
                count,
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_warnings)
            while True:
                unsaved = self._unsaved.watch()
                with suppress(NoRoom):
                    await self.save()
                if self.failure and not self._database.refusal:
                    await trio.sleep(_RETRY_SECONDS)
                else:
                    await unsaved.changed()

    def note_change(self) -> None:
        self._unsaved.notify()

    def require_storing(self) -> None:
        if refusal := self._database.refusal:
            raise Refused(refusal.what, do=refusal.do)
        if not self._this_node.own_card().stores_cache:
            raise Refused(
                "files and batches are stored on disk, and this laptop's cache is off",
                do="run `meshinfer cache on`, with --mesh if it is off for the whole mesh",
            )

    async def save(self) -> None:
        with trio.CancelScope(shield=True):  # a cancellation must not leave a finished write unrecorded
            async with self._saving:
                try:
                    await self._write_all()
                except NoRoom as error:
                    if not self.failure:
                        log.warning("files and batches cannot be saved: %s", error)
                    self.failure = error
                    self._unsaved.notify()
                    await self._write_deletions()
                    raise
                self.failure = self._database.refusal

    async def save_deletions(self) -> None:
        try:
            await self.save()
        except NoRoom:
            if self._disk.deletions():
                raise

    def is_saved(self, request_id: str) -> bool:
        return self._disk.is_saved(request_id)

    async def data_of(self, parts: Sequence[ValuePart]) -> list[bytes]:
        found = self._disk.unsaved(parts)
        if saved := [part.digest for part in parts if part.digest not in found]:
            with suppress(DatabaseDamaged):
                found |= await self._this_node.in_thread(partial(self._disk.read, saved))
        if missing := {part.digest for part in parts} - found.keys():
            async with self._saving:
                if missing & self._disk.saved_digests():
                    await self._salvage()
            found |= self._disk.unsaved(parts)
            found |= await self._this_node.in_thread(partial(self._disk.read, [*missing]))
            if not missing <= found.keys():
                raise PeerLost("this node's copy is damaged or deleted", do="try again")
        return [found[part.digest] for part in parts]

    def follow_mesh(self, mesh_ids: Sequence[str]) -> list[RequestCopy]:
        self.note_change()
        return self._disk.follow_mesh(mesh_ids)

    def expire(self, wall_time: float) -> bool:
        self._discard(lambda copy: wall_time >= copy.expires_at)
        return bool(self._disk.set_aside)

    def _discard(self, is_discarded: Callable[[RequestCopy], bool]) -> list[str]:
        if found := [key for key, (_, copy) in self._disk.set_aside.items() if is_discarded(copy)]:
            self._disk.discard_set_aside(found)
            self.note_change()
        return found

    async def _write_all(self) -> None:
        try:
            await self._write()
        except DatabaseDamaged:
            await self._salvage()
            await self._write()
        except NoRoom:
            if not self._database.is_outdated:
                raise
            self._database.is_outdated = False  # there is no room for a rebuild, which the next start tries again
            await self._write_all()

    async def _write(self) -> None:
        if changes := self._disk.changes():
            await self._this_node.in_thread(partial(self._disk.write, changes))
            self._disk.written(changes)

    async def _write_deletions(self) -> None:
        if not self._database.is_damaged and (changes := self._disk.deletions()):
            with suppress(NoRoom):
                await self._this_node.in_thread(partial(self._disk.write, changes))
                self._disk.written(changes)

    async def _salvage(self) -> None:
        """Scan a corrupt database file, and drop the requests that lost data. The next save rebuilds the file."""
        intact = (await self._this_node.in_thread(self._database.scan)).part_sizes
        lost = self._disk.saved_digests() - intact.keys()
        self._report_damage([*self.on_loss(lost), *self._discard(lambda copy: not lost.isdisjoint(copy.journal.parts))])
        self.note_change()

    def _report_damage(self, lost: Sequence[str]) -> None:
        text = "the file with this laptop's files and batches was damaged, and its readable ones were kept"
        if lost:
            text += f". {len(lost)} could not be read, and only another laptop's copy restores them"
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
