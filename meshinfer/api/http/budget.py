"""The memory that a node's requests hold: their bodies, what their references expand to, and their results.

The owner and the guests have separate pools, so no guest can delay the owner. A client's key gets a share of its pool.

| a request                                   | fits                            | otherwise       |
|---------------------------------------------|---------------------------------|-----------------|
| is about to allocate (`reserve`)            | into half of the share and pool | it waits        |
| is about to allocate, and stays below 1 MiB | into the share and the pool     | it waits        |
| has allocated (`charge`)                    | into the share and the pool     | it gets a 429   |
| holds generated tokens (`record`)           | always                          |                 |

So large bodies leave room for the growth of admitted requests, and for small requests. One request of each pool may be
*oversized*: it counts against neither share nor pool, and never waits. That admits requests beyond a share, and rules
out a deadlock between requests that wait to grow. Waiting client keys get that exemption in turn.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import trio
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from meshinfer.api.errors import BodyTooLarge
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.errors import QueueFull
from meshinfer.base.units import MIB, format_bytes

_POOL_BYTES = 384 * MIB
"""The size of each pool: one for the owner's requests, one for all guests'. It holds 64 prompts of 128,000 tokens."""
_KEY_BYTES = 128 * MIB
"""One client key's share: a third of the guests' pool. Only a pool's single oversized request may exceed it."""
_EXPANSION_BYTES = 384 * MIB
"""How much one request may hold beyond the largest body: 256 MiB of decoded images, and the text of its documents."""
_SMALL_BYTES = MIB
_WAIT_SECONDS = 300.0
"""How long a request waits for memory. OpenAI's and Anthropic's clients give up after 600 s."""
_MOST_UNREAD = 64
"""How many requests of one key may wait with their bodies unread. The server buffers up to 1.7 MiB for each."""
_KEY_THREADS = 2
"""Worker threads for one client's key. A thread outlives a cancelled request, and keeps its memory until it ends."""

TOKEN_BYTES = 40
"""The memory of a token id: a Python integer, and the pointer to it in a tuple."""


class RequestAccount:
    """The memory that one request holds. Only accounts from `RequestBudget.account` have limits."""

    def __init__(self, key_id: str, pool: _Pool | None = None) -> None:
        self.client_key_id = key_id
        self.size_bytes = 0
        self._pool = pool

    async def reserve(self, size_bytes: int) -> None:
        """Wait until the request may allocate `size_bytes` more.

        Raises:
            BodyTooLarge: the request would exceed its own limit.
            QueueFull: other requests hold the memory for too long, or too many of its key wait.
        """
        if self._pool and not self._pool.request(self, size_bytes, _share_for(self, size_bytes)):
            await self._pool.wait(self, size_bytes)

    def charge(self, size_bytes: int) -> None:
        """Count memory that is already allocated.

        It never waits, as that would free nothing. Raises as `reserve` does.
        """
        if self._pool and not self._pool.request(self, size_bytes, 1.0):
            raise _busy(self)

    def record(self, size_bytes: int) -> None:
        """Count the memory of generated tokens even if the pool is full, as refusing them would waste computation.

        The excess delays only new requests. Raises BodyTooLarge if the request exceeds its own limit.
        """
        if self._pool and not self._pool.request(self, size_bytes, 1.0):
            self._pool.add(self, size_bytes)

    def release(self, size_bytes: int | None = None) -> None:
        """Return `size_bytes` to the budget, by default all."""
        if self._pool and self.size_bytes:
            self._pool.add(self, -(self.size_bytes if size_bytes is None else size_bytes))
            self._pool.wake()

    async def in_thread[*Arguments, Result](
        self,
        work: Callable[[*Arguments], Result],
        *arguments: *Arguments,
        abandon_on_cancel: bool = False,
        limiter: trio.CapacityLimiter | None = None,
    ) -> Result:
        """Run `work` in a thread, within the client key's thread limit. The owner's requests use `limiter` instead."""
        if self._pool and self.client_key_id:
            limiter = self._pool.threads.setdefault(self.client_key_id, trio.CapacityLimiter(_KEY_THREADS))
        return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=abandon_on_cancel, limiter=limiter)


class RequestBudget:
    """The two pools of a node. `body_bytes` is the size limit for a body."""

    def __init__(self, body_bytes: int = 0, wait_seconds: float = _WAIT_SECONDS) -> None:
        self._owner = _Pool(_POOL_BYTES, body_bytes + _EXPANSION_BYTES, wait_seconds)
        self._guests = _Pool(_KEY_BYTES, body_bytes + _EXPANSION_BYTES, wait_seconds)

    @contextmanager
    def account(self, key_id: str) -> Generator[RequestAccount]:
        """Open an account, which releases its memory on exit."""
        account = RequestAccount(key_id, self._guests if key_id else self._owner)
        try:
            yield account
        finally:
            account.release()

    def accounted(self, app: ASGIApp) -> ASGIApp:
        """Wrap a route, so that each request has an account until its response has been sent."""

        async def with_account(scope: Scope, receive: Receive, send: Send) -> None:
            with self.account(scope["state"]["client_key_id"]) as scope["state"]["account"]:
                await app(scope, receive, send)

        return with_account


NO_ACCOUNT = RequestAccount(key_id="")
"""An account without limits that counts nothing, for callers outside the HTTP API."""


def account_of(request: Request) -> RequestAccount:
    return request.scope.get("state", {}).get("account") or RequestAccount(client_key_id(request))


@dataclass(eq=False, slots=True)
class _Waiter:
    account: RequestAccount
    size_bytes: int
    granted: trio.Event = field(default_factory=trio.Event)


class _Pool:
    def __init__(self, key_bytes: int, request_bytes: int, wait_seconds: float) -> None:
        self._key_bytes, self._request_bytes, self._wait_seconds = key_bytes, request_bytes, wait_seconds
        self._used = Counter[str]()
        """Bytes by key id, without those of the oversized request."""
        self._oversized: RequestAccount | None = None
        self._waiting: dict[str, list[_Waiter]] = {}
        """The waiters by key id. The first key gets the next turn."""
        self.threads = WeakValueDictionary[str, trio.CapacityLimiter]()

    def request(self, account: RequestAccount, size_bytes: int, share: float) -> bool:
        """Add `size_bytes` to an account if they fit, or if it is or can become the pool's oversized request.

        `share` is the fraction of the key's and the pool's limits that may be filled. Returns whether they were added.
        """
        if account.size_bytes + size_bytes > self._request_bytes:
            raise BodyTooLarge(
                f"the request and its results would take more than {format_bytes(self._request_bytes)}",
                do="send fewer attachments, references or prompts, or ask for fewer choices",
            )
        return self._grant(account, size_bytes, share)

    def _grant(self, account: RequestAccount, size_bytes: int, share: float) -> bool:
        if size_bytes and self._oversized is not account and not self._fits(account, size_bytes, share):
            if self._oversized:
                return False
            self._oversized = account
            self._used[account.client_key_id] -= account.size_bytes
        self.add(account, size_bytes)
        return True

    def add(self, account: RequestAccount, size_bytes: int) -> None:
        account.size_bytes += size_bytes
        if self._oversized is not account:
            self._used[account.client_key_id] += size_bytes

    async def wait(self, account: RequestAccount, size_bytes: int) -> None:
        waiters = self._waiting.setdefault(account.client_key_id, [])
        if not account.size_bytes and sum(not each.account.size_bytes for each in waiters) >= _MOST_UNREAD:
            raise _busy(account)
        waiters.append(waiter := _Waiter(account, size_bytes))
        try:
            with trio.move_on_after(self._wait_seconds):
                await waiter.granted.wait()
        finally:
            if not waiter.granted.is_set():
                waiters.remove(waiter)
        if not waiter.granted.is_set():
            raise _busy(account)

    def wake(self) -> None:
        """Return the oversized request to normal accounting if it now fits, and admit the waiting requests that fit."""
        if (large := self._oversized) and (not large.size_bytes or self._fits(large, large.size_bytes, 0.5)):
            self._oversized = None
            self._used[large.client_key_id] += large.size_bytes
        for key_id, waiters in [*self._waiting.items()]:
            before = self._oversized
            for each in [*waiters]:
                if self._grant(each.account, each.size_bytes, _share_for(each.account, each.size_bytes)):
                    waiters.remove(each)
                    each.granted.set()
            if not waiters or self._oversized is not before:
                del self._waiting[key_id]
                if waiters:
                    self._waiting[key_id] = waiters

    def _fits(self, account: RequestAccount, size_bytes: int, share: float) -> bool:
        free = share * _POOL_BYTES - self._used.total()
        return size_bytes <= min(free, share * self._key_bytes - self._used[account.client_key_id])


def _share_for(account: RequestAccount, size_bytes: int) -> float:
    return 1.0 if account.size_bytes + size_bytes <= _SMALL_BYTES else 0.5


def _busy(account: RequestAccount) -> QueueFull:
    whose = "guests' requests" if account.client_key_id else "other requests"
    return QueueFull(f"{whose} hold the memory that this one needs", do="try again in a moment, with fewer at once")
