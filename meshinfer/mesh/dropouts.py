"""Records each time that a neighbour became unreachable (a *loss*), and finds the cause.

The cause is only a guess until the neighbour returns and reports whether it slept or stalled (`standstills`).
"""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, replace

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.base.node_names import called
from meshinfer.base.units import format_wait
from meshinfer.mesh.standstills import Standstills, sleepless_time
from meshinfer.transport.base import Call, Transport
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.dropouts import WHY_LOST, Dropout, LossCause, WhyLost

log = logging.getLogger(__name__)

_KEPT = 100
_RECENT_SECONDS = 24 * 3600.0
"""How long a neighbour's outage stays listed after its end. It covers a batch that ran overnight."""
_ASK_SECONDS, _ASKS = 5.0, 4
"""Timeout and attempts for asking a neighbour why it was unreachable. An overloaded node may miss some calls."""
_TOLD_SECONDS = 5.0
"""A neighbour's outage shorter than this is logged only with `--verbose`, as weak Wi-Fi causes many."""


@dataclass(slots=True)
class _Loss:
    report: Dropout
    """The outage, with timestamps from `sleepless_time`, the clock that also runs during a suspension."""


class Dropouts:
    """The recent outages of this node's neighbours. Announced departures do not count."""

    def __init__(self, transport: Transport, standstills: Standstills, call: Call) -> None:
        self._own, self._standstills, self._call = transport.node_id, standstills, call
        self._losses = deque[_Loss](maxlen=_KEPT)
        self._open: dict[NodeId, _Loss] = {}
        self._ended, self._to_explain = trio.open_memory_channel[_Loss](_KEPT)
        transport.serve(WHY_LOST, self._on_question)

    def all(self) -> list[Dropout]:
        """The recent outages of neighbours, with their times on the event loop's clock."""
        now = sleepless_time()
        slept, since = now - trio.current_time(), now - _RECENT_SECONDS
        return [
            replace(each, lost_at=each.lost_at - slept, back_at=None if each.back_at is None else each.back_at - slept)
            for each in (loss.report for loss in self._losses)
            if each.back_at is None or each.back_at >= since
        ]

    def lost(self, node: NodeId, *, is_overloaded: bool, has_hung_up: bool) -> None:
        """Record that `node` became unreachable, with a guessed cause. `is_overloaded` comes from its last card."""
        now = sleepless_time()
        cause = "ended" if has_hung_up else "overloaded" if is_overloaded else "unknown"
        report = Dropout(node, now, cause)
        if not is_overloaded and (own := self._standstills.cause_at(now)) in {"asleep", "frozen"}:
            report = replace(report, cause=own, is_own_fault=True)
        self._open[node] = loss = _Loss(report)
        self._losses.append(loss)

    def back(self, node: NodeId) -> None:
        if loss := self._open.pop(node, None):
            loss.report = replace(loss.report, back_at=sleepless_time())
            with suppress(trio.WouldBlock):  # if the queue is full, the neighbour is not asked for the outage's cause
                self._ended.send_nowait(loss)

    def left(self, node: NodeId) -> None:
        """Delete the ongoing outage of `node`: it left on purpose, but said so only after the connection closed."""
        if (loss := self._open.pop(node, None)) and loss in self._losses:
            self._losses.remove(loss)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for loss in self._to_explain:
                nursery.start_soon(self._explain, loss)

    async def _explain(self, loss: _Loss) -> None:
        node, lost_at = loss.report.node_id, loss.report.lost_at
        for _ in range(_ASKS):
            try:
                question = encode(WhyLost(round(max(0.0, sleepless_time() - lost_at), 3)))
                theirs = decode(LossCause, await self._call(node, WHY_LOST, question, _ASK_SECONDS)).cause
            except MeshinferError:
                await trio.sleep(_ASK_SECONDS)
                continue
            own = self._standstills.cause_at(lost_at)
            # Prefer the cause that the neighbour reports: the failure detector already discounts this node's stalls.
            is_own = theirs == "network" and own != "network"
            loss.report = replace(loss.report, cause=own if is_own else theirs, is_own_fault=is_own)
            break
        report = loss.report
        seconds = (report.back_at or report.lost_at) - report.lost_at
        level = logging.INFO if seconds >= _TOLD_SECONDS else logging.DEBUG
        why = report.why(called(self._own))
        log.log(level, "%s was away for %s, because %s.", called(node), format_wait(seconds), why)

    async def _on_question(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        await trio.lowlevel.checkpoint()
        return encode(LossCause(self._standstills.cause_at(sleepless_time() - decode(WhyLost, payload).seconds_ago)))
