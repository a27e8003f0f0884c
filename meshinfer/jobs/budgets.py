"""What each sender's ended responses may take on one laptop. Pure.

A *sender* is a client's key, a local account, or a laptop's owner. A response is charged its bytes on disk, ten times its
bytes in memory, and a fixed amount. Data that several responses of one sender share is charged once.

    what is exceeded             what happens to a new response
    ───────────────────────────  ──────────────────────────────────────────────────────────────
    its sender's budget          it is stored, and that sender's oldest responses give way to it
    the room that others share   it is not stored; this laptop's owner has room of its own

So no response ever gives way to another sender's.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from meshinfer.base.errors import NoRoom
from meshinfer.base.units import GIB, format_bytes
from meshinfer.jobs.journal import PartPool, ValuePart
from meshinfer.jobs.store import RequestCopy
from meshinfer.wire.detached import RequestHeader

BUDGET_BYTES = 2 * GIB
"""The budget of this laptop's owner. Each other sender has half as much, and all of them together one and a half times."""
MEMORY_WEIGHT = 10
"""A byte in memory is charged this many times, so that a full laptop holds at most 512 MiB there."""
RESPONSE_BYTES = 192 * 1024
"""The fixed charge, which limits a laptop to 27,000 responses. Each takes 2 KB of memory, and 2 µs when members change."""


def charge_for(disk_bytes: int, memory_bytes: int) -> int:
    return RESPONSE_BYTES + disk_bytes + MEMORY_WEIGHT * memory_bytes


class _Charge(NamedTuple):
    account: _Account
    own_bytes: int
    """The charge without the parts, which are held in `pool`."""
    pool: PartPool
    parts: tuple[ValuePart, ...]


@dataclass(eq=False, slots=True)
class _Account:
    is_owners: bool
    copies: dict[RequestCopy, None] = field(default_factory=dict[RequestCopy, None])
    on_disk: PartPool = field(default_factory=PartPool)
    in_memory: PartPool = field(default_factory=PartPool)
    own_bytes: int = 0

    @property
    def total(self) -> int:
        return self.own_bytes + self.on_disk.size_bytes + MEMORY_WEIGHT * self.in_memory.size_bytes


class SenderBudgets:
    """The charges of all senders at the laptop `laptop_id`. Threads may call `refusal`."""

    def __init__(self, laptop_id: str, owners_bytes: int = BUDGET_BYTES) -> None:
        self._laptop_id, self.owners_bytes = laptop_id, owners_bytes
        self._accounts: dict[str, _Account] = {}
        self._charges: dict[RequestCopy, _Charge] = {}
        self._others_bytes = 0

    def _sender_of(self, header: RequestHeader) -> str:
        return header.client_key_id or header.laptop_id or self._laptop_id

    def _budget(self, *, is_owners: bool) -> int:
        return self.owners_bytes if is_owners else self.owners_bytes // 2

    def is_spent(self, header: RequestHeader) -> bool:
        """Whether a further response of this sender would displace one."""
        account = self._accounts.get(self._sender_of(header))
        return account is not None and account.total + RESPONSE_BYTES > self._budget(is_owners=account.is_owners)

    def refusal(self, header: RequestHeader, charge: int) -> NoRoom | None:
        """Why a new response with this charge cannot be stored, if it cannot."""
        is_owners = (sender := self._sender_of(header)) == self._laptop_id
        if charge > (budget := self._budget(is_owners=is_owners)):
            what = f"the response alone would exceed its sender's {format_bytes(budget)} for stored responses"
            return NoRoom(what, do="send a smaller conversation", reason="disk")
        growth = min(charge, budget - (account.total if (account := self._accounts.get(sender)) else 0))
        # The page's chats last a day at most. They have some more room, so that stored responses cannot block the page.
        room = self.owners_bytes * (3 if header.is_durable else 4) // 2
        if is_owners or growth <= 0 or self._others_bytes + growth <= room:
            return None
        do = "delete yours with `meshinfer stored rm responses`, or use another laptop"
        return NoRoom("this laptop has no room for more stored responses", do=do, reason="disk")

    def charge(self, copy: RequestCopy, *, is_on_disk: bool) -> Iterator[RequestCopy]:
        """Charge an ended response, unless it is charged. The result yields the responses that must give way to it.

        Each must be released before the next is taken. A sender that exceeds its budget already, as one from an earlier
        release may, gives up only as much as the new response takes.
        """
        if copy in self._charges:
            return iter(())
        sender, journal = self._sender_of(copy.header), copy.journal
        account = self._accounts.setdefault(sender, _Account(sender == self._laptop_id))
        before, pool = account.total, account.on_disk if is_on_disk else account.in_memory
        own_bytes = charge_for(len(journal.data) * is_on_disk, len(journal.data))
        self._charges[copy] = _Charge(account, own_bytes, pool, tuple(map(pool.hold, journal.parts.values())))
        account.copies[copy] = None
        account.own_bytes += own_bytes
        self._others_bytes += 0 if account.is_owners else account.total - before
        return _oldest(account, max(before, self._budget(is_owners=account.is_owners)), new=copy)

    def release(self, copy: RequestCopy) -> None:
        if charge := self._charges.pop(copy, None):
            account, before = charge.account, charge.account.total
            for part in charge.parts:
                charge.pool.release(part.digest)
            del account.copies[copy]
            account.own_bytes -= charge.own_bytes
            self._others_bytes += 0 if account.is_owners else account.total - before


def _oldest(account: _Account, limit_bytes: int, new: RequestCopy) -> Iterator[RequestCopy]:
    for copy in sorted(account.copies, key=lambda each: each.touched_at) if account.total > limit_bytes else ():
        # After a takeover, another laptop may send copies of old responses. They must not displace newer ones.
        if account.total <= limit_bytes or (copy is new and not new.is_origin):
            return
        if copy is not new:
            yield copy
