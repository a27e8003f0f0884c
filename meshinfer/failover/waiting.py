"""Decides when a model waits for a node that is away, and dials that node until it is back.

    the model without the node                          what happens
    ──────────────────────────────────────────────────  ─────────────────────────────────────────────────────────
    has a fast repair                                   it is repaired at once
    has a slow repair that keeps other seats in place   the repair starts, and is abandoned if the node returns
    has any other repair                                the repair is deferred (`absences.repair_delay`)
    runs only with experts on a disk                    that switch is deferred (`failover.to_disk`)
    fits nowhere, or lacks files                        requests wait (`sessions.attempts`)

During the wait, the seats on both sides of the partition keep their runners (the `cut` state in `seats.ledger`). If the
node returns, nothing has to be reloaded.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import msgspec
import trio

from meshinfer.base.errors import MeshinferError, NoRoom, OutOfMemory, PeerLost, UnknownModel
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.locks import Locks
from meshinfer.base.node_names import note_name
from meshinfer.failover.absences import LONGEST_STALL_SECONDS, Absence, Absences, NodeAway
from meshinfer.failover.losses import placed_model
from meshinfer.migrations.renamed_fields import upgraded_card
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.node.view_waits import wait_for_view
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP, longest_context
from meshinfer.planning.failover.failovers import failover_without, repair_from_disk
from meshinfer.planning.failover.repair import broken_hops
from meshinfer.planning.files.stored_layers import missing_layers
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Failover
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.wire.messages import ModelInfo

log = logging.getLogger(__name__)

FILE_NAME = "absent-nodes"
"""The file in the agent's home that lists the absent nodes, so that a restarted agent can still name them."""
BRIEF_SECONDS = 3.0
"""How long a new request waits for a node that is known to be absent before it fails with HTTP 503.

The wait must end before a streaming response sends its HTTP status, which happens after 8 s.
"""
SETTLE_SECONDS = 3.0
"""Time allowed after a node's return for its links to be announced and for other lost nodes to return too."""
_RECHECK_SECONDS = 0.25
"""Polling interval while a repair waits for returning nodes: elapsed time and missed pings raise no event."""
DIAL_PAUSE_SECONDS = 0.25
"""Pause between redials of a lost node that a model waits for. The usual back-off would pause for up to 4 s."""
MOST_AWAITED = 4
"""Maximum number of lost nodes to redial, or to count when checking what would fit. The latest losses come first."""


class _Outlook(NamedTuple):
    key: object
    """The inputs of this prediction. It is reused until they change."""
    failover: Failover
    most_tokens: float
    """The longest conversation that the repaired model could hold, in tokens. Negative if no repair is possible."""


class NodeWaits:
    """Tracks absent nodes, and decides which models wait for them. `run` watches the view and redials them."""

    def __init__(self, this_node: ThisNode) -> None:
        self._this_node = this_node
        self._wait_seconds = this_node.settings.node_wait_seconds
        self._absences = Absences(self._wait_seconds)
        self._outlooks: dict[InstanceId, _Outlook] = {}
        self._predicting = Locks[InstanceId]()
        self._path = this_node.settings.home / FILE_NAME
        self._stored: set[NodeId] = set()

    def absences(self) -> Absences:
        """Refresh and return the absences.

        Each call refreshes, because a node falling silent triggers no view change.
        """
        mesh = self._this_node.mesh
        self._absences.update(
            mesh.topology(),
            self._this_node.instances(),
            mesh.doubtful() - mesh.out_of_reach(),
            mesh.hung_up(),
            trio.current_time(),
            time.strftime("%H:%M:%S", time.localtime()),
        )
        for known in (self._absences.absent, self._absences.long_gone):
            for node in list(known):
                if self._this_node.is_removed(node) or (node == self._this_node.node_id and self._this_node.is_leaving):
                    del known[node]
        return self._absences

    async def run(self) -> None:
        mesh, dialling = self._this_node.mesh, set[NodeId]()
        watch = mesh.changes()
        self._restore()

        async def dial(node: NodeId) -> None:
            while node in self._to_dial():
                await mesh.seek(node)
                await trio.sleep(DIAL_PAUSE_SECONDS)
            dialling.remove(node)

        async with trio.open_nursery() as nursery:
            while True:
                self.absences()
                for node in self._to_dial():
                    if node not in dialling:
                        dialling.add(node)
                        nursery.start_soon(dial, node)
                await self._store()
                await watch.changed()

    def _restore(self) -> None:
        """Load the saved absences, converting their wall-clock times to the monotonic clock."""
        # An unreadable file is harmless: error messages then cannot name the absent nodes.
        stored = read_state(self._path, list[dict[str, Any]], is_msgpack=True) or []
        try:
            for each in stored:
                each["card"] = upgraded_card(each["card"])
            absences = msgspec.convert(stored, list[Absence])
        except KeyError, AttributeError, TypeError, msgspec.ValidationError:
            return
        for each in absences:
            since = trio.current_time() - max(0.0, time.time() - each.since)
            self._absences.absent.setdefault(each.card.node_id, replace(each, since=since))
            self._stored.add(each.card.node_id)
            note_name(each.card.node_id, each.card.name)

    async def _store(self) -> None:
        known = self._absences.long_gone | self._absences.absent
        lost = {node: each for node, each in known.items() if node not in self._absences.arrived_at}
        if lost.keys() != self._stored:
            self._stored, offset = set(lost), time.time() - trio.current_time()
            content = msgspec.msgpack.encode([replace(each, since=each.since + offset) for each in lost.values()])
            try:
                await self._this_node.in_thread(partial(write_atomically, self._path, content))
            except OSError as error:
                log.info("%s cannot be written: %s", self._path, error)

    def _to_dial(self) -> list[NodeId]:
        """List the lost nodes to redial.

        Nodes without a seat are included. Such a node may have requests for a seat here, but be unable to reconnect
        through this node's firewall.
        """
        absences = self._absences
        if not (self._this_node.own_card().seats or absences.interrupted()):
            return []
        lost = (each.card.node_id for each in self._expected(absences.absent.values()) if not each.card.takes_nothing)
        return [node for node in lost if node not in absences.arrived_at][-MOST_AWAITED:]

    def _expected(self, absent: Iterable[Absence]) -> list[Absence]:
        return [each for each in absent if trio.current_time() < each.since + self._wait_seconds]

    def expected(self, model_id: ModelId) -> list[Absence]:
        """List the nodes that left less than `node_wait_seconds` ago and could serve the model if they returned."""
        absences = self.absences()
        served = [each for instance in absences.interrupted(model_id) for each in absences.of(instance)]
        expected = self._expected(absences.absent.values())
        return [each for each in expected if each in served or not each.card.takes_nothing]

    def expected_cards(self, model_id: ModelId) -> list[NodeCard]:
        """Return the last known cards of the absent nodes that may return to serve the model, with all memory free."""
        return [each.card.emptied for each in self.expected(model_id)]

    def awaited(self) -> dict[NodeId, list[ModelId]]:
        """Map each absent node to the models that wait for it, because they neither run nor load without it."""
        absences, found = self.absences(), dict[NodeId, list[ModelId]]()
        for instance in absences.interrupted():
            model_id = instance.placement.model_id
            if not any(map(self._this_node.is_usable, self._this_node.instances_of(model_id))):
                for each in self._expected(absences.of(instance)):
                    found.setdefault(each.card.node_id, []).append(model_id)
        return found

    async def check_repair_is_due(self, model_id: ModelId, tokens: int = 1) -> None:
        """Raise NodeAway if the model should wait for its absent nodes instead of being repaired now.

        It waits if no repair could hold `tokens`, or if a repair is predicted to be slower than waiting.
        """
        absences = self.absences()
        for instance in absences.interrupted(model_id):
            if (away := await self._next_step(instance, absences.of(instance), tokens)) is None:
                continue
            if away.next_step == "repair":
                is_held_back = away.defers_repair
            else:
                # No repair seems to fit, but the planner might find one by shrinking other pinned models' KV pools. Let
                # it try only if such models exist and no node is unresponsive. A lease sent to an unresponsive node
                # would block that node for seconds after it returns.
                is_planner_needless = self._this_node.pinned() <= {model_id}
                is_held_back = is_planner_needless or not self._this_node.is_reached(instance.placement)
            if is_held_back:
                raise away

    async def outlook(self, model_id: ModelId, tokens: int) -> NodeAway | None:
        """Return a `NodeAway` that describes an interrupted model's next step, even if its repair is already due.

        The result is None if the model is not interrupted.
        """
        absences = self.absences()
        for instance in absences.interrupted(model_id):
            absent = absences.of(instance)
            return await self._next_step(instance, absent, tokens) or NodeAway(model_id, absent, trio.current_time())
        return None

    async def _next_step(self, instance: Instance, absent: Sequence[Absence], tokens: int) -> NodeAway | None:
        """Return a `NodeAway` that says whether and when the instance will be repaired in memory.

        The result is None if no prediction is possible, or if the wait for the absent nodes has timed out.
        """
        if not absent:  # the nodes came back while the caller was checking another instance
            return None
        model_id, since = instance.placement.model_id, min(each.since for each in absent)
        if trio.current_time() >= since + self._wait_seconds or not (outlook := await self._outlook(instance, absent)):
            return None
        now, failover = trio.current_time(), outlook.failover
        if tokens > outlook.most_tokens:
            return NodeAway(model_id, absent, now)
        due_at = since + self._absences.delay(failover, absent)
        return NodeAway(
            model_id,
            absent,
            now,
            defers_repair=now < due_at,
            next_step="repair",
            due_at=due_at,
            pause_seconds=failover.pause_seconds or 0.0,
        )

    async def _outlook(self, instance: Instance, absent: Sequence[Absence]) -> _Outlook | None:
        """Predict a repair's pause and context capacity; None if unknown. Cached until the mesh changes."""
        node, placement, lost = self._this_node, instance.placement, [each.card.node_id for each in absent]
        async with self._predicting.hold(instance.instance_id):
            topology = node.mesh.topology()
            key = instance.epoch, lost, len(topology.links), [each.substance for each in self._present()]
            if (known := self._outlooks.get(instance.instance_id)) and known.key == key:
                return known
            card = await self.card(placement.model_id)
            before = Topology.of((*(each.card for each in absent), *topology.nodes), topology.links)
            if card is None or card.digest != placement.model_digest or placement.node_ids - before.by_id.keys():
                return None
            placed = placed_model(node, card, placement, instance.instance_id)
            chunk_tokens = node.settings.prefill_chunk_tokens
            predict = partial(failover_without, placed, before, lost, chunk_tokens, are_lost=True)
            failover: Failover = await node.in_thread(predict)
            most_tokens = -1 if failover.pause_seconds is None else math.inf
            if failover.shrinks_cache:
                most_tokens = max(CONTEXT_STEP, await self._longest_context(card, ()))
                tokens = max(1, failover.tokens)
                on_disk = await node.in_thread(partial(repair_from_disk, placed, before, lost, tokens, chunk_tokens))
                if on_disk.plan or tokens > most_tokens:
                    # The predicted pause is the time to prefill the current conversation again. That conversation will
                    # run from disk or is too long for this repair, so set the pause to zero.
                    failover = replace(failover, pause_seconds=0.0)
            outlook = self._outlooks[instance.instance_id] = _Outlook(key, failover, most_tokens)
            return outlook

    async def settle(self, broken: Instance) -> None:
        """Wait until returning nodes and their links are in the view.

        Repairing any sooner would replace seats that are about to become usable again.
        """

        def is_settled() -> bool:
            absences, since = self.absences(), trio.current_time() - SETTLE_SECONDS
            topology = self._this_node.mesh.topology()
            unlinked = {node for hop in broken_hops(broken.placement, topology) - topology.blocked for node in hop}
            may_follow = any(since < absences.returned_at > each.since for each in absences.of(broken))
            return not may_follow and all(absences.arrived_at[node] <= since for node in unlinked)

        await wait_for_view(self._this_node.mesh, is_settled, SETTLE_SECONDS, _RECHECK_SECONDS)

    @asynccontextmanager
    async def explaining(
        self, model_id: ModelId, tokens: int = 1, unless: tuple[type[MeshinferError], ...] = ()
    ) -> AsyncGenerator[None]:
        """Convert errors about missing memory or model files into NodeAway, if absent nodes could supply them."""
        try:
            yield
        except (NoRoom, UnknownModel, PeerLost) as error:
            if isinstance(error, (NodeAway, *unless)) or not (absent := await self.needed(model_id, tokens)):
                raise
            raise NodeAway(
                model_id, absent, trio.current_time(), lacks_files=isinstance(error, UnknownModel)
            ) from error

    async def briefly[T](self, model_id: ModelId, read: Callable[[ModelId], Awaitable[T]]) -> T:
        """Call `read` for a model's card or files, retrying for `BRIEF_SECONDS` if only absent nodes have them."""
        began = trio.current_time()
        while True:
            try:
                async with self.explaining(model_id, unless=(NoRoom,)):
                    return await read(model_id)
            except (NodeAway, PeerLost) as error:
                waited = trio.current_time() - began
                is_brief = isinstance(error, NodeAway) and waited < BRIEF_SECONDS and error.seconds < self._wait_seconds
                if not (is_brief or (waited < LONGEST_STALL_SECONDS and await self.may_be_stall(error, model_id))):
                    raise
            await trio.sleep(DIAL_PAUSE_SECONDS)

    async def model_info(self, model_id: ModelId) -> ModelInfo:
        """Look up a model for a request. Raises NodeAway, not UnknownModel, if only absent nodes have it."""
        return await self.briefly(model_id, self._this_node.model_cards.get)

    async def may_be_stall(self, error: MeshinferError, model_id: ModelId, tokens: int = 1) -> bool:
        """Whether `error` may be transient, because the model would run with the nodes that only just lost contact.

        The error type does not reveal this. If a node or link is missing from the planner's view, the planner simply
        reports a lack of memory or files.
        """
        absences = self.absences()
        is_shortage = isinstance(error, NoRoom | UnknownModel | PeerLost) and not isinstance(error, OutOfMemory)
        if not (is_shortage and absences.stalled):
            return False
        silent = [each for node, each in absences.absent.items() if node in absences.stalled]
        if (card := await self.card(model_id)) is None:
            is_held = bool(self._this_node.model_cards.holders(model_id))
            return is_held or any(model_id in absences.models_of(each) for each in silent)
        has_files = not missing_layers([*self._present(), *(each.card for each in silent)], card)
        return has_files and await self._longest_context(card, silent) >= tokens

    async def needed(self, model_id: ModelId, tokens: int) -> list[Absence]:
        """Return the absent nodes that the model needs.

        If the model was interrupted, these are the nodes that were serving it. Otherwise they are the lost nodes whose
        files or memory would let it run.
        """
        absences = self.absences()
        if interrupted := absences.interrupted(model_id):
            return max(map(absences.of, interrupted), key=lambda absent: max(each.since for each in absent))
        if not (lost := self._lost()):
            return []
        card = await self.card(model_id)
        if card is None or missing_layers(self._present(), card):
            return [each for each in lost if model_id in absences.models_of(each)]
        for count in range(min(len(lost), MOST_AWAITED) + 1):
            if await self._longest_context(card, latest := lost[len(lost) - count :]) >= max(1, tokens):
                return latest
        return []

    async def context_with_lost(self, card: ModelCard) -> int:
        """Return the longest context that would fit if the most recently lost nodes returned. 0 if no node is lost."""
        return await self._longest_context(card, lost[-MOST_AWAITED:]) if (lost := self._lost()) else 0

    def _lost(self) -> list[Absence]:
        return [each for each in self._absences.absent.values() if not each.card.takes_nothing]

    async def _longest_context(self, card: ModelCard, returned: Iterable[Absence]) -> int:
        """Return the longest context that fits in the whole memory of the present nodes and the `returned` ones."""
        nodes = [each.emptied for each in (*self._present(), *(each.card for each in returned))]
        longest = partial(longest_context, card, nodes, self._this_node.settings.prefill_chunk_tokens, "q8")
        return await self._this_node.in_thread(longest)

    def _present(self) -> list[NodeCard]:
        return [each for each in self._this_node.mesh.topology().nodes if each.node_id not in self._absences.absent]

    async def card(self, model_id: ModelId) -> ModelCard | None:
        """The model's card. None if no node that has it replies."""
        with suppress(MeshinferError):
            return (await self._this_node.model_cards.get(model_id)).card
        return None
