"""Reports what the loss of a node means for each model.

Streams, commands, the log and the web page all show this report.

    next step   when                                                     time
    ──────────  ───────────────────────────────────────────────────────  ──────────────────────────────
    wait        the model, or one conversation, needs the absent nodes   until responses stop waiting
    repair      other nodes will load its layers                         until responses continue
    switch      the model will read experts off disk                     until responses continue
    on_disk     the model reads experts off disk
    return      the nodes are back, but not yet for long enough          until it moves back

The step and its time come from the checks that hold requests back (`waiting`, `failover.to_disk`), so a report cannot
differ from what happens. If a step's countdown goes up, the report states why (`counted_down`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace

import trio

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.failover.absences import LOST_SECONDS, Absence, NodeAway
from meshinfer.failover.repairs import REPAIR_SECONDS
from meshinfer.failover.to_disk import DiskFailovers
from meshinfer.failover.waiting import NodeWaits
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.pool_sizes import context_limit
from meshinfer.planning.failover.failovers import conversation_tokens
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.graph import Topology
from meshinfer.wire.interruptions import AbsentNode, Interruption

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
"""Polling interval while a model is interrupted.

Polling is needed because a node that falls silent triggers no change of the view.
"""
PREDICT_SECONDS = 10.0
"""Interval between updates of the failover prediction while the same nodes are away.

Each update runs a repair search in a thread.
"""
NOISE_SECONDS = 3.0
"""If a failover's estimated time rises by at most this much, the countdown shown to users does not go up."""


def counted_down(last: Interruption | None, report: Interruption) -> Interruption:
    """Smooth the countdown of `report` against the `last` report: hide a small rise, and explain a large one."""
    if last is None or last.next_step != report.next_step or not (last.seconds and report.seconds):
        return report
    if report.seconds <= last.seconds + NOISE_SECONDS:
        return replace(
            report, seconds=min(report.seconds, last.seconds), delayed_by=last.delayed_by or report.delayed_by
        )
    if {each.node_id for each in report.nodes} - {each.node_id for each in last.nodes}:
        why = "another laptop is away"
    elif report.taken_by:
        why = "loading is slower than predicted"
    elif report.next_step in {"wait", "return"}:
        why = "a laptop was lost again"
    else:
        why = "the laptops' state or the conversation's length has changed"
    return replace(report, delayed_by=why)


class Interruptions:
    """Reports on the models that absent nodes have interrupted. `run` keeps the reports current and logs them."""

    def __init__(
        self,
        this_node: ThisNode,
        waits: NodeWaits,
        disks: DiskFailovers,
        present_context: Callable[[ModelId, ModelCard | None], Awaitable[int]],
    ) -> None:
        """Create the reports. `present_context` returns the longest conversation that needs no absent node."""
        self._node, self._waits, self._disks, self._present_context = this_node, waits, disks, present_context
        self._outlooks: dict[ModelId, NodeAway] = {}
        """For each interrupted model, the `NodeAway` error that a request has received or would receive."""
        self._predicted: dict[ModelId, tuple[object, float]] = {}
        """The mesh state and the time of each model's last prediction, to avoid repeating it."""
        self._disk_tokens: dict[ModelId, int] = {}
        """Each model's usable context length without the absent nodes, or 0 if its full context still fits."""
        self._shown: dict[ModelId, Interruption] = {}
        """Each model's last outage report with a countdown, against which the next countdown is smoothed."""
        self._logged: set[tuple[object, ...]] = set()

    def all(self) -> list[Interruption]:
        """Return an outage report for each model that waits for a node, or has failed over to experts on disk."""
        return [report for model_id in sorted(self._models()) if (report := self.of(model_id))]

    def of(self, model_id: ModelId) -> Interruption | None:
        """Return a model's interruption report, or None if it is unaffected or its next step is not known yet."""
        report = self._current(model_id)
        return report and self._counted_down(report)

    def _counted_down(self, report: Interruption) -> Interruption:
        report = counted_down(self._shown.get(report.model_id), report)
        if report.seconds:
            self._shown[report.model_id] = report
        return report

    def _current(self, model_id: ModelId) -> Interruption | None:
        absences, now = self._waits.absences(), trio.current_time()
        usable = [each for each in self._node.instances_of(model_id) if self._node.is_usable(each)]
        if on_disk := next((each for each in usable if each.placement.stands_in_for), None):
            return self._from_disk(on_disk)
        absent = [each for instance in absences.interrupted(model_id) for each in absences.of(instance)]
        staying = [each for each in usable if not absences.of(each)]
        if not absent or any(each.state == "ready" for each in staying):
            return None
        if staying:
            return self.repaired(staying[0], absent)
        if usable:  # a node that is leaving or pausing still serves its layers, so there is no outage yet
            return None
        outlook = self._outlooks.get(model_id)
        if outlook is None or not set(_ids(absent)).issuperset(_ids(outlook.absent)):
            return None
        if outlook.next_step == "wait" and now >= self._end_of_wait(absent):
            return None
        return self._report(model_id, outlook, absent)

    def held_back(self, model_id: ModelId, error: NodeAway) -> Interruption:
        """Build the interruption report for a request that `error` is delaying.

        The error also updates the model's general report, unless it was caused by this conversation's length.
        """
        report = self._report(model_id, error, error.absent)
        if error.lengths:
            return report
        self._outlooks[model_id] = error
        return self._counted_down(report)

    def repaired(self, instance: Instance, absent: Iterable[Absence]) -> Interruption:
        """Build the report for a failover in which `instance` has taken over the layers of the `absent` nodes."""
        placement = instance.placement
        return Interruption(
            placement.model_id,
            self._described(absent),
            "switch" if placement.stands_in_for else "repair",
            seconds=0.0 if instance.state == "ready" else instance.seconds_left or None,
            taken_by=tuple(dict.fromkeys(map(self._node.called, placement.node_ids))),
        )

    def _report(self, model_id: ModelId, error: NodeAway, absent: Sequence[Absence]) -> Interruption:
        now, report = trio.current_time(), Interruption(model_id, self._described(absent), error.next_step)
        if error.next_step == "wait":
            tokens, context_tokens = error.lengths or (0, 0)
            seconds = max(0.0, self._end_of_wait(absent) - now)
            latest = max(absent, key=lambda each: each.since)
            return replace(
                report,
                seconds=seconds,
                context_tokens=context_tokens,
                conversation_tokens=tokens,
                not_from_disk="" if tokens else self._disks.why_not.get(model_id, ""),
                delayed_by=f"{latest.card.name} was back briefly" if latest.earlier_gap_seconds and not tokens else "",
            )
        seconds = max(0.0, error.due_at - now) + error.pause_seconds
        # Automatic repairs neither shrink the KV pool nor evict models, so an overdue repair needs a client request.
        is_tried_unasked = error.next_step == "repair" and bool(self._node.instances_of(model_id))
        start_by = error.due_at + REPAIR_SECONDS * is_tried_unasked + 1
        return replace(report, seconds=seconds, needs_request=now > start_by)

    def _end_of_wait(self, absent: Iterable[Absence]) -> float:
        return max(each.since for each in absent) + self._node.settings.node_wait_seconds

    def _from_disk(self, instance: Instance) -> Interruption:
        absences, placement = self._waits.absences(), instance.placement
        assert placement.stands_in_for is not None
        missed = [node for node in placement.stands_in_for.node_ids if node not in placement.node_ids]
        # If an in-memory repair came before the disk failover, `stands_in_for` does not contain the lost node. Fall
        # back to all absent or recently returned nodes.
        missed = list(dict.fromkeys(missed)) or [*absences.absent, *absences.returning(trio.current_time())]
        absent = [absences.absent[node] for node in missed if node in absences.absent]
        if instance.state != "ready":
            return self.repaired(instance, absent)
        live = self._node.mesh.topology().by_id
        if absent or not missed or not live.keys() >= {*missed}:
            tokens = self._disk_tokens.get(placement.model_id, 0)
            return Interruption(placement.model_id, self._described(absent), "on_disk", context_tokens=tokens)
        back = tuple(AbsentNode(node, live[node].name, "back") for node in missed)
        return Interruption(placement.model_id, back, "return", self._disks.seconds_until_return(instance, missed))

    def _described(self, absent: Iterable[Absence]) -> tuple[AbsentNode, ...]:
        return described(absent, self._node.mesh.topology())

    def _models(self) -> set[ModelId]:
        on_disk = (each for each in self._node.instances() if each.placement.stands_in_for)
        return {each.placement.model_id for each in (*self._waits.absences().interrupted(), *on_disk)}

    async def run(self) -> None:
        """Update the predictions for interrupted models and log their reports, until cancelled."""
        watch = self._node.mesh.changes()
        while True:
            models = self._models()
            for known in (self._outlooks, self._predicted, self._disk_tokens, self._shown):
                for model_id in known.keys() - models:
                    del known[model_id]
            for model_id in sorted(models):
                await self._predict(model_id)
            self._log(models)
            # Poll only while a model is interrupted. Otherwise wait for the view, which changes within 2 s of a node
            # falling silent.
            with trio.move_on_after(POLL_SECONDS if models else float("inf")):
                await watch.changed()

    async def _predict(self, model_id: ModelId) -> None:
        absences, now, topology = self._waits.absences(), trio.current_time(), self._node.mesh.topology()
        away = [(node, each.has_ended, node in topology.by_id) for node, each in absences.absent.items()]
        state = away, topology.by_id.keys(), [(each.epoch, each.state) for each in self._node.instances_of(model_id)]
        known, at = self._predicted.get(model_id, (None, now))
        if state == known and now < at + PREDICT_SECONDS:
            return
        self._predicted[model_id] = state, now
        context_tokens = 0
        if card := await self._waits.card(model_id):  # None if only absent nodes have the model's metadata
            context_tokens = await self._present_context(model_id, card)
            self._disk_tokens[model_id] = context_tokens if context_tokens < context_limit(card) else 0
        if not (interrupted := absences.interrupted(model_id)):
            return
        absent = absences.of(interrupted[0])
        before = Topology.of((*(each.card for each in absent), *topology.nodes), topology.links)
        tokens = conversation_tokens(interrupted[0].placement, before)
        if tokens > context_tokens:  # assume a short prompt: a conversation that no longer fits gets its own report
            tokens = 1
        outlook = await self._disks.outlook(model_id, tokens) or await self._waits.outlook(model_id, tokens)
        if outlook:
            self._outlooks[model_id] = outlook

    def _log(self, models: set[ModelId]) -> None:
        """Log each step of an interruption only once.

        Otherwise a Mac with its lid closed would cause the same two messages each time it wakes briefly.
        """
        absent, now = self._waits.absences().absent, trio.current_time()
        self._logged = {key for key in self._logged if key[0] in models}
        for report in () if self._node.mesh.is_resuming() or self._node.is_leaving else self.all():
            lost = [absent[each.node_id] for each in report.nodes if each.state == "lost"]
            is_certain = report.next_step == "on_disk" or all(now >= each.since + LOST_SECONDS for each in lost)
            if is_certain and report.key not in self._logged:
                self._logged.add(report.key)
                log.info("%s", report.text)


def described(absent: Iterable[Absence], topology: Topology) -> tuple[AbsentNode, ...]:
    """Convert absences into the node entries of a report, each marked as paused, left or lost."""
    live, found = topology.by_id, dict[NodeId, AbsentNode]()
    for each in absent:
        card = each.card
        is_paused = card.paused and card.node_id in live
        state = "paused" if is_paused else "left" if card.takes_nothing and not card.paused else "lost"
        found[card.node_id] = AbsentNode(card.node_id, card.name, state, each.time_of_day)
    return tuple(found.values())


def _ids(absent: Iterable[Absence]) -> list[NodeId]:
    return [each.card.node_id for each in absent]
