"""Remembers the browsers that have signed out, so that no member accepts their cookies and failover tokens.

There is one replicated record for each key and node. Only that node writes it, so simultaneous sign-outs do not replace
each other. It lists sign-ins until their cookies and tokens have expired. Only a valid cookie or token adds to it.

A record that is full drops its oldest sign-in, and from then on revokes all of that key's sign-ins up to that time. So a
key that signs out without end revives no cookie, and affects no other key.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

import trio

from meshinfer.base.ids import digest_hex
from meshinfer.node.records.files import stamped
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.wire.model_records import OWNERS_SIGN_OUTS, SIGN_OUTS, ModelRecord
from meshinfer.wire.record_facts import SignedOut

MOST_SIGN_OUTS = 128
"""Sign-ins in one record. Each adds about 45 bytes."""
KEPT_SECONDS = 40 * 86400
"""Outlasts a cookie's 30 days and a token's 7, on clocks that differ by days."""


@dataclass(frozen=True, slots=True)
class SignIn:
    """One sign-in of one browser. Its cookie and all tokens that derive from that cookie stand for it."""

    key_id: str
    """The id of the client's key. Empty for the owner."""
    began: int
    """Unix time in seconds."""
    digest: str
    """16 hexadecimal digits that identify the sign-in, and admit nobody."""


def _adding(revoked: SignedOut, sign_in: SignIn, now: int) -> SignedOut:
    kept = {digest: times for digest, times in revoked.sign_ins.items() if now < times[1] + KEPT_SECONDS}
    kept[sign_in.digest] = sign_in.began, now
    if len(kept) <= MOST_SIGN_OUTS:
        return SignedOut(kept, revoked.up_to)
    began, _ = kept.pop(min(kept, key=kept.__getitem__))
    return SignedOut(kept, max(revoked.up_to, began))


def is_signed_out(registry: ModelRegistry, sign_in: SignIn) -> bool:
    revoked = (it.facts for it in registry.records if isinstance(it.facts, SignedOut) and it.label == _label(sign_in))
    return any(sign_in.digest in each.sign_ins or sign_in.began <= each.up_to for each in revoked)


class SignOuts:
    """Writes the sign-outs at one node. `now` returns the Unix time."""

    def __init__(self, registry: ModelRegistry, node_id: str, now: Callable[[], float] = time.time) -> None:
        self._registry, self._node_id, self._now = registry, node_id, now
        self._writing = trio.Lock()

    async def add(self, sign_in: SignIn) -> None:
        """Revoke a sign-in, and wait briefly until the other nodes know that."""
        label = _label(sign_in)
        key = digest_hex(label.encode(), self._node_id.encode())
        with trio.CancelScope(shield=True):  # the browser may be closed at once
            async with self._writing:
                revoked = self._registry.facts(SIGN_OUTS, key, SignedOut) or SignedOut()
                record = ModelRecord(SIGN_OUTS, key, label=label, facts=_adding(revoked, sign_in, int(self._now())))
                await self._registry.note(stamped([record], self._registry.records))
        await self._registry.agreed()


def _label(sign_in: SignIn) -> str:
    return sign_in.key_id or OWNERS_SIGN_OUTS
