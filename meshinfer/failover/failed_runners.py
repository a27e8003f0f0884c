"""Remembers runners that failed, and decides where and when their seats are tried again. Pure.

    first failure     on the same node, at once: it has the files
    more failures     on another node, if one can take the seat
    no other node     on the same node after a back-off of 2, 4, 8, then 16 s; requests in between get an error
    after a success   the failures are forgotten

Without the back-off, a runner that crashes at its first step would load its layers once a second for as long as clients
send requests. An error that a retry cannot fix (a damaged file, a full disk) needs no back-off: each client gets it at
once, and someone may repair the cause at any moment. The node itself does not repeat such a load
(`seats.failed_loads`).

After such an error, or after two failed loads, the seat is retried on that node only when a client sends a request.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from meshinfer.base.backoff import Backoff
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.models.engine_crashes import is_start_crash
from meshinfer.node.instances import Instance

LASTING_ERRORS = frozenset({"corrupt_model", "bad_input", "missing_extra", "no_room"})
"""Error codes for which a retry on the same node is useless."""
FAILURES_BEFORE_ELSEWHERE = 2
"""After this many runner failures on a node, its seat goes to another node, if one can take it."""
MOST_FAILED_LOADS = 2
"""After this many failed loads in a row, a seat is reloaded only when a client sends a request."""
REST_SECONDS = 0.5
"""Base delay of the exponential back-off after runner failures. It doubles with each failure.

A response in progress waits up to 8 s for a repair, so it survives the first two back-offs.
"""
LONGEST_REST_SECONDS = 16.0
"""Upper bound of the back-off. The other nodes keep their layers for 20 s (`seats.held_seat.WARM_SECONDS`); after a longer
back-off all of them would have to load again for each attempt."""
SERVED_SECONDS = 60.0
"""A seat's failures are forgotten if it has run steps and has not failed for this long.

This is almost four times the longest back-off, so the seat was in use for most of it.
"""
FORGOTTEN_SECONDS = 600.0
"""A runner's failure is forgotten if its seat was not tried again for this long, because the cause may be gone."""


@dataclass(slots=True)
class _Record:
    """The runner failures of one node in one model instance."""

    count: int = 0
    epoch: int = 0
    """The epoch of the last failure."""
    at: float = 0.0
    """When this node saw the last failure."""
    error: str = ""
    is_lasting: bool = False
    failed_loads: int = 0
    """The number of consecutive runner failures that occurred while loading, before the seat was ready."""
    ready_epoch: int = 0
    tried_at: float = 0.0
    """When the seat last failed or was last seen loading.

    The record's expiry is timed from here, because a large model may load for longer than `FORGOTTEN_SECONDS`.
    """


@dataclass(frozen=True, slots=True)
class NodeBackoff:
    """The delay before a seat is retried on a node whose runner has failed."""

    node_id: NodeId
    failures: int
    error: str
    """The error of the last failure."""
    seconds: float
    """Time until the next attempt."""


class FailedRunners:
    """Tracks the runner failures that this node's planner has seen. Records expire, which bounds their number."""

    def __init__(self) -> None:
        self._records: dict[tuple[InstanceId, NodeId], _Record] = {}

    def learn(self, instance: Instance, now: float) -> None:
        """Record failures and successes from the seat reports of an instance. Repeated calls count a failure once."""
        for seat, report in zip(instance.placement.seats, instance.reports, strict=True):
            key = (instance.instance_id, seat.node_id)
            if report is None:
                continue
            record = self._records.get(key)
            if record is not None and report.step_seconds and now >= record.at + SERVED_SECONDS:
                del self._records[key]
                record = None
            if record is not None and report.state == "loading":
                record.tried_at = now
            if record is not None and report.state == "ready":
                record.is_lasting, record.failed_loads, record.ready_epoch = False, 0, instance.epoch
            is_new = record is None or record.epoch != instance.epoch
            if report.state == "failed" and is_new and not is_start_crash(report.error):
                was_ready = record.ready_epoch == instance.epoch if record else report.progress == 1
                record = self._records.setdefault(key, _Record())
                record.count, record.epoch, record.at, record.tried_at = record.count + 1, instance.epoch, now, now
                record.failed_loads += not was_ready
                record.error, record.is_lasting = report.error, report.error_code in LASTING_ERRORS
        self._forget(now)

    def troubled(self, instance_id: InstanceId, now: float) -> frozenset[NodeId]:
        """Nodes whose runner has failed repeatedly or permanently, so that their seat should go to another node."""
        self._forget(now)
        return frozenset(
            node
            for (of, node), record in self._records.items()
            if of == instance_id and (record.is_lasting or record.count >= FAILURES_BEFORE_ELSEWHERE)
        )

    def rests(self, instance_id: InstanceId, now: float) -> tuple[NodeBackoff, ...]:
        """Nodes that may not get their seat yet, being in back-off after runner failures. The longest comes first."""
        found: list[NodeBackoff] = []
        for (of, node), record in self._records.items():
            if of == instance_id and record.count >= FAILURES_BEFORE_ELSEWHERE and not record.is_lasting:
                rest = Backoff(REST_SECONDS, LONGEST_REST_SECONDS).seconds(record.count)
                left = record.at + rest - now
                if left > 0:
                    found.append(NodeBackoff(node, record.count, record.error, left))
        return tuple(sorted(found, key=lambda rest: (-rest.seconds, rest.node_id)))

    def given_up(self, instance_id: InstanceId) -> tuple[NodeBackoff, ...]:
        """List the nodes whose seat is not retried automatically after a permanent error or repeated failed loads."""
        return tuple(
            NodeBackoff(node, record.count, record.error, math.inf)
            for (of, node), record in self._records.items()
            if of == instance_id and (record.is_lasting or record.failed_loads >= MOST_FAILED_LOADS)
        )

    def _forget(self, now: float) -> None:
        self._records = {key: one for key, one in self._records.items() if now < one.tried_at + FORGOTTEN_SECONDS}
