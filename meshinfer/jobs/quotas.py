"""The two tables of a node that have a disk. Each has its own quota, so responses never displace a batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain

from meshinfer.base.errors import NoRoom
from meshinfer.base.units import GIB, MIB, format_bytes
from meshinfer.jobs.budgets import SenderBudgets, charge_for
from meshinfer.jobs.disk import EncryptedTable
from meshinfer.jobs.journal import Journal
from meshinfer.jobs.store import CopyTable, RequestCopy
from meshinfer.wire.detached import JournalUpdate, RequestHeader

BATCH_BYTES = 4 * GIB
"""Size limit for all files and batches on a node. The embeddings of 50,000 texts take about 1 GB."""
MAX_COPIES = 10_000
"""Maximum number of files and batches on a node. Each costs about 2 KB of overhead, and 2 µs per membership change."""
_LATE_SECONDS = 600.0
"""An older copy, as after its origin's restart, displaces no newer one. So it must fit into its sender's budget."""
BACKLOG_BYTES = 64 * MIB
"""While a disk fails, this much waits in memory to be written. Further responses count as memory only."""


class BatchTable(EncryptedTable):
    """Files and batches. None is ever evicted, so new ones are refused instead."""

    def admits(self, size_bytes: int, client_key_id: str) -> bool:
        """Whether another file or batch fits, or `size_bytes` more of an upload."""
        return len(self) < MAX_COPIES and self.usage(size_bytes, client_key_id).admits_new

    def takes(self, update: JournalUpdate, *, is_new: bool, is_awaited: bool = False) -> bool:
        del is_awaited
        key_id = update.header.client_key_id
        if not is_new:
            return self.takes_more(sum(map(len, update.parts)), key_id)
        # Data that is already stored here, such as a batch's input file, needs no new space. The API key's current
        # usage is an upper bound for its size.
        shared = self.usage(0, key_id).own
        return len(self) < MAX_COPIES and self.usage(max(0, update.size_bytes - shared), key_id).admits_copy

    def takes_more(self, size_bytes: int, client_key_id: str) -> bool:
        return size_bytes <= 0 or self.usage(size_bytes, client_key_id).admits_copy

    def no_room(self, client_key_id: str = "") -> NoRoom:
        if len(self) >= MAX_COPIES:
            what = f"this laptop holds {MAX_COPIES:,} files and batches"
        elif client_key_id:
            what = "this key's files and batches would exceed its share, which is half of the free space on this laptop"
        else:
            what = f"the files and batches would exceed their share of {format_bytes(self.limit_bytes)} on this laptop"
        return NoRoom(what, do="delete some", reason="disk")


class ResponseTable(CopyTable):
    """Responses: the durable ones on `disk` if `may_write` allows it, and the others in memory.

    The running ones share `limit_bytes`. An ended one is charged to its sender in `budgets`.
    """

    def __init__(self, disk: EncryptedTable, may_write: Callable[[], bool], budgets: SenderBudgets) -> None:
        super().__init__()
        self._disk, self._may_write, self.budgets = disk, may_write, budgets
        self._could_write = True
        """What `may_write` said last. `refusal` needs it in threads, which must not call that."""
        self._running: dict[RequestCopy, None] = {}

    def __iter__(self) -> Iterator[RequestCopy]:
        return chain(super().__iter__(), iter(self._disk))

    def __len__(self) -> int:
        return super().__len__() + len(self._disk)

    def get(self, request_id: str) -> RequestCopy | None:
        return super().get(request_id) or self._disk.get(request_id)

    def with_handle(self, handle: str) -> RequestCopy | None:
        return super().with_handle(handle) or self._disk.with_handle(handle)

    def running(self) -> list[RequestCopy]:
        return [each for each in self._running if not each.journal.is_ended]

    def new_journal(self, header: RequestHeader) -> Journal:
        # Another version of a copy stays where that is, because it may replace the copy's journal.
        is_known, self._could_write = self.get(header.request_id) is not None, self._may_write()
        is_on_disk = self._disk.get(header.request_id) if is_known else header.is_durable and self._could_write
        return self._disk.new_journal(header) if is_on_disk else super().new_journal(header)

    def add(self, copy: RequestCopy) -> None:
        (self._disk if self._is_on_disk(copy) else super()).add(copy)
        self._running[copy] = None

    def remove(self, copy: RequestCopy) -> None:
        self._running.pop(copy, None)
        self.budgets.release(copy)
        (self._disk if self._is_on_disk(copy) else super()).remove(copy)

    def _is_on_disk(self, copy: RequestCopy) -> bool:
        return copy.journal.pool is self._disk.pool

    def refusal(
        self, header: RequestHeader, size_bytes: int, log_bytes: int = 0, *, is_copied: bool = True
    ) -> NoRoom | None:
        size_bytes += log_bytes
        is_on_disk = header.is_durable and is_copied and self._could_write
        return self.budgets.refusal(
            header, charge_for(size_bytes, log_bytes) if is_on_disk else charge_for(0, size_bytes)
        )

    def takes(self, update: JournalUpdate, *, is_new: bool, is_awaited: bool = False) -> bool:
        is_late = is_new and not is_awaited and update.is_ended and update.age_seconds > _LATE_SECONDS
        is_refused = is_late and self.budgets.is_spent(update.header)
        return not is_refused and super().takes(update, is_new=is_new, is_awaited=is_awaited)

    def charge(self, copy: RequestCopy) -> Iterator[RequestCopy]:
        if copy.journal.is_ended:
            self._running.pop(copy, None)
            return self.budgets.charge(copy, is_on_disk=self._is_on_disk(copy))
        self._running[copy] = None
        return iter(())

    def discharge(self, copy: RequestCopy) -> None:
        self.budgets.release(copy)

    def has_outgrown(self, copy: RequestCopy) -> bool:
        """Whether the running responses exceed their limit, and this one is the largest."""
        sizes = [] if copy.journal.is_ended else [each.size_bytes for each in self.running()]
        return sum(sizes) > self.limit_bytes and copy.size_bytes >= max(sizes)
