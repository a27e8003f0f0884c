"""SWIM's indirect probe: a few other nodes ping a silent neighbour on this node's behalf.

These nodes are called relays. On a LAN, a relay replies within a third of a second, even if the target is silent. If
the relays do not reply either, the fault may be this node's own connectivity.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from contextlib import suppress

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.nurseries import TaskHost
from meshinfer.mesh.membership_events import OthersDoNot, OthersReach
from meshinfer.mesh.pinger import FOR_ANOTHER
from meshinfer.transport.base import Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import PING, PING_FOR_ME, PingedForYou, PingForMe

RELAYS = 3
"""Number of relays asked per indirect probe (SWIM's k).

A single relay may be behind the same broken switch; each further one costs a call and a ping per suspicion.
"""
PING_SECONDS = 0.3
"""In an indirect probe on a LAN, how long the relaying node waits for the target's ping reply."""
ASK_SECONDS = 0.45
"""In an indirect probe on a LAN, how long this node waits for a relaying node's result.

It ends before the 0.5 s grace period for re-establishing a lost connection, so the result arrives in time.
"""
ROUND_TRIPS = 2
"""Round trips added to the probe timeouts per high-latency link: one for the call, one for a retransmission."""
REQUEST_BYTES = 256


class IndirectProbes(TaskHost):
    """Sends and answers indirect probe requests."""

    def __init__(
        self,
        transport: Transport,
        relays: Callable[[NodeId], Collection[NodeId]],
        on_event: Callable[[OthersReach | OthersDoNot], None],
        rng: random.Random,
        extra_rtt_seconds: Callable[[NodeId], float] = lambda _: 0.0,
    ) -> None:
        """
        Args:
            transport: carries the requests.
            relays: candidates for probing a given node; a random few of them are asked.
            on_event: receives the outcome of each probe.
            rng: picks the relays.
            extra_rtt_seconds: how much longer a round trip to a neighbour takes than on a LAN.
        """
        self._transport, self._relays, self._on_event, self._rng = transport, relays, on_event, rng
        self._extra_rtt_seconds = extra_rtt_seconds
        self._asking: set[NodeId] = set()
        """The silent nodes for which an indirect probe is in progress."""
        transport.serve(PING_FOR_ME, self._answer)

    def ask(self, target: NodeId) -> None:
        """Start an indirect probe, unless one of `target` is in progress. The outcome goes to `on_event`."""
        if self._nursery is not None and target not in self._asking:
            self._asking.add(target)
            self._nursery.start_soon(self._ask, target, name=f"ask others about {target}")

    async def _ask(self, target: NodeId) -> None:
        candidates = sorted(self._relays(target))
        relays = self._rng.sample(candidates, min(RELAYS, len(candidates)))
        reached_by: list[NodeId] = []
        unanswered = 0

        async def ask_one(relay: NodeId, scope: trio.CancelScope) -> None:
            nonlocal unanswered
            # Extend the timeout for slow links. The RTT from the relay to the target is assumed to be at most the sum
            # of this node's RTTs to both.
            extra_seconds = ROUND_TRIPS * (2 * self._extra_rtt_seconds(relay) + self._extra_rtt_seconds(target))
            try:
                request = encode(PingForMe(target))
                answer = await self._transport.call(relay, PING_FOR_ME, request, ASK_SECONDS + extra_seconds)
                reached = decode(PingedForYou, answer).reached
            except MeshinferError:
                unanswered += 1
                return
            if reached:
                reached_by.append(relay)
                scope.cancel()  # one successful relay is enough

        try:
            async with trio.open_nursery() as nursery:
                for relay in relays:
                    nursery.start_soon(ask_one, relay, nursery.cancel_scope)
        finally:
            self._asking.discard(target)
        self._on_event(OthersReach(target, reached_by[0]) if reached_by else OthersDoNot(target, unanswered))

    async def _answer(self, _caller: NodeId, payload: bytes) -> bytes:
        target = decode(PingForMe, payload, REQUEST_BYTES).target
        reached = False
        # Only neighbours are pinged: a request never makes this node dial or look up another one.
        if target in self._transport.peers():
            timeout_seconds = PING_SECONDS + ROUND_TRIPS * self._extra_rtt_seconds(target)
            with suppress(MeshinferError):
                reached = await self._transport.call(target, PING, FOR_ANOTHER, timeout_seconds) == FOR_ANOTHER
        return encode(PingedForYou(reached))
