"""Creates the services of a node, runs them, and hands their work over when the node leaves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio

from meshinfer.agent.other_meshes import follow_mesh_ids, set_aside, take_back
from meshinfer.agent.pausing import RESPONSES_SECONDS, Pausing
from meshinfer.agent.trial_calls import TrialCalls
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.failover.replicas.awaiting import BlockWaits
from meshinfer.failover.replicas.seat_blocks import SeatBlocks
from meshinfer.failover.replicas.sync import CacheSync
from meshinfer.jobs.database import BATCHES, RESPONSES
from meshinfer.jobs.local_inputs import local_inputs
from meshinfer.jobs.ownership import OwnerKeys
from meshinfer.jobs.replication import ReplicatedRequests
from meshinfer.jobs.storage import DurableStorage
from meshinfer.machine.layer_checks import LayerChecks
from meshinfer.migrations.saved_chats import make_saved_chats_private
from meshinfer.node.cache_control import CacheControl
from meshinfer.node.cache_upkeep import keep_cache_bounded
from meshinfer.node.dormancy import follow_activity
from meshinfer.node.instances import Instance
from meshinfer.node.logs.service import MeshLogs
from meshinfer.node.records.registry import ReplicatedRegistry
from meshinfer.node.records.usage import MeshUsage
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.demand import Demand
from meshinfer.placement.moves.group_delays import GroupDelays
from meshinfer.placement.moves.restorations import Restorations
from meshinfer.placement.moves.to_chosen import ChosenReturns
from meshinfer.placement.moves.to_faster import SlowPlacements
from meshinfer.placement.moves.voluntary import VoluntaryMoves
from meshinfer.placement.planner_service import PlannerService
from meshinfer.placement.services import PlacementServices
from meshinfer.seats.service import SeatService
from meshinfer.sessions.runner_channels import RunnerChannels
from meshinfer.sessions.service import DRAIN_SECONDS, Sessions
from meshinfer.sessions.shared_prefill.stages import PrefillCalls
from meshinfer.topology.placement import Placement
from meshinfer.topology.seat_channels import node_hops
from meshinfer.transport.owner_identity import provide_owner
from meshinfer.wire.model_records import CLIENT_KEY
from meshinfer.wire.warning_topics import WarningTopic

JUST_USED_SECONDS = 2.0
"""A seat counts as working for this long after a session, so that polling once a second misses no short response."""
_BETWEEN_STEPS_SECONDS = 1.0
"""How long a seat counts as working after a step, for the packets that keep Wi-Fi awake (`mesh.links.filler`).

It spans several heartbeats. Raising it sends those packets for longer after a response.
"""
_INPUTS_SECONDS = 600.0
"""How often the home is searched for expired inputs of batches. Raising it keeps them longer after their expiry."""
CACHES_SECONDS = 40.0
"""How long a leaving node waits for other nodes to fetch its KV cache blocks, from the start of the hand-over.

The agent allows 45 s for leaving.
"""


class Services(NamedTuple):
    """The services of one node, which manage its seats, place instances and run its clients' requests."""

    this_node: ThisNode
    seats: SeatService
    planner: PlannerService
    placer: PlacementServices
    channels: RunnerChannels
    sessions: Sessions
    demand: Demand
    cache: CacheControl
    cache_sync: CacheSync
    block_waits: BlockWaits
    registry: ReplicatedRegistry
    pausing: Pausing
    chosen_returns: ChosenReturns
    detached: ReplicatedRequests
    batches: ReplicatedRequests
    layer_checks: LayerChecks
    logs: MeshLogs
    usage: MeshUsage
    trial_calls: TrialCalls

    @classmethod
    def of(cls, this_node: ThisNode) -> Services:
        def removed_keys() -> frozenset[str]:
            return _removed_keys(registry)

        make_saved_chats_private(this_node.settings.home)
        set_aside(this_node)
        owners = OwnerKeys(provide_owner(this_node.settings.home, this_node.node_id))
        detached = ReplicatedRequests(this_node, removed_keys, storage=DurableStorage(this_node, owners, RESPONSES))
        # Create the batch storage first: it reads the previous mesh's id from disk, which `take_back` overwrites.
        batches = ReplicatedRequests(this_node, removed_keys, topic=BATCHES, storage=DurableStorage(this_node, owners))
        take_back(this_node)
        seats = SeatService(this_node)
        cache_sync = CacheSync(this_node, lambda: seats.has_sessions)
        waits = BlockWaits(this_node, SeatBlocks(this_node, cache_sync.exchange, seats.runners.block_format))
        planner = PlannerService(this_node, seats, waits)
        registry = ReplicatedRegistry(this_node)
        placer = PlacementServices.of(this_node, planner, registry)
        seats.backups.expected_cards = planner.node_waits.expected_cards
        channels = RunnerChannels(this_node, seats.runners.channels)
        calls = PrefillCalls(this_node, channels, seats.helping.ask, cache_sync.exchange.copy, placer.extras.grow)
        sessions = Sessions(this_node, placer, channels, waits, calls)
        demand = Demand(this_node, placer, seats.sessions, seats.running_sessions)
        cache = CacheControl(this_node, seats.runners.clear_caches)
        services = seats, planner, placer, channels, sessions, demand, cache, cache_sync, waits, registry
        pausing = Pausing(this_node, cache, detached, batches)
        checks = LayerChecks(this_node, seats.runners, cache)
        seats.on_deletion = placer.loader.deleted
        returns = ChosenReturns(this_node, planner, placer.choices)
        logs, usage = MeshLogs(this_node), MeshUsage(this_node, registry)
        trial_calls = TrialCalls(this_node, seats.runners, pausing)
        return cls(this_node, *services, pausing, returns, detached, batches, checks, logs, usage, trial_calls)

    def is_working(self) -> bool:
        """Whether this node is the origin or a stage of a request, or has a seat of an instance that is still loading."""
        if self.sessions.count or self.seats.has_sessions:
            return True
        own = {seat.instance_id for seat in self.this_node.own_card().seats}
        idle = (self.seats.idle_seconds(instance_id) for instance_id in own)
        if any(seconds is not None and seconds < JUST_USED_SECONDS for seconds in idle):
            return True
        return bool(own) and any(
            each.instance_id in own and each.state in ("placing", "loading") for each in self.this_node.instances()
        )

    def partners(self) -> list[list[NodeId]]:
        """For each active instance, the nodes with which this node exchanges frames, next stage first."""
        own = self.this_node.node_id
        seated = self.seats.placements_at_work(trio.current_time() - _BETWEEN_STEPS_SECONDS)
        asked = (each.leads for each in self.channels.placements_at_work() if each not in seated)
        return [_neighbours(own, each) for each in seated] + [[leads[0].node_id, leads[-1].node_id] for leads in asked]

    def _is_active(self) -> bool:
        """Whether this node has work that must not slow down: a request, a load, a transfer or a speed probe."""
        process, seats, own = self.this_node.transfer_process, self.seats, self.this_node.own_card()
        transfers = bool(own.transfers or (process and process.is_running))
        loads = seats.loads_standby or any(each.state == "loading" for each in own.seats)  # counts preloading too
        return self.is_working() or transfers or loads or seats.runners.probe_gate.is_measuring

    async def leave(self, reason: str, departure_wait: trio.CancelScope | None = None) -> None:
        """Leave gracefully: refuse new work, hand seats over, wait for running responses, then free the other seats.

        The wait covers the responses to this node's own clients, and the responses on seats that no other node could
        take over. It also lets the nodes that took over layers fetch the prefix cache for them. Cancelling `departure_wait`
        ends the wait early. This node's clients then receive an error, and the other nodes repair the instances.
        """
        self.this_node.dormancy.note_activity()
        self.this_node.start_draining()
        try:
            with departure_wait or trio.CancelScope() as waiting:
                async with trio.open_nursery() as nursery:
                    for each in (self.detached, self.batches):
                        nursery.start_soon(each.hand_over)
                    await self._hand_over(DRAIN_SECONDS, self.sessions.drain)
                async with trio.open_nursery() as nursery:
                    for each in (self.detached, self.batches):
                        nursery.start_soon(each.leave)
                    nursery.start_soon(self.usage.hand_over)
            if waiting.cancelled_caught:
                await self.sessions.drain(0.0)
        finally:
            await self.seats.release_all(reason)

    async def _free_for_pause(self) -> None:
        await self._hand_over(RESPONSES_SECONDS)
        # Resuming the node cancels this task, which must not leave a runner half stopped.
        with trio.CancelScope(shield=True):
            await self.seats.release_all(f"node {self.this_node.own_card().name} is paused")

    async def _hand_over(self, drain_seconds: float, *beside: Callable[[], Awaitable[None]]) -> None:
        """Move seats and KV cache blocks to other nodes.

        Responses on seats that cannot move get `drain_seconds` to finish. The tasks in `beside` run during that wait.
        """
        kept: set[InstanceId] = set()
        handed_over: list[Instance] = []
        caches_deadline = trio.current_time() + CACHES_SECONDS

        async def hand_over(instance: Instance) -> None:
            if await self.placer.hand_overs.hand_over(instance):
                handed_over.append(instance)
            else:
                kept.add(instance.instance_id)

        async def hand_over_caches(old: Instance) -> None:
            if new := self.this_node.instance(old.instance_id):
                with trio.move_on_at(caches_deadline):
                    await self.block_waits.for_leaving(old.placement, new.placement)

        async with trio.open_nursery() as handing_over:
            for instance in self.this_node.instances():
                if self.this_node.node_id in instance.placement.node_ids and instance.state != "broken":
                    handing_over.start_soon(hand_over, instance)
        async with trio.open_nursery() as draining:  # in parallel, to finish within the 45 s shutdown limit
            draining.start_soon(self.seats.drain, kept, drain_seconds)
            for task in beside:
                draining.start_soon(task)
            for instance in handed_over:
                draining.start_soon(hand_over_caches, instance)

    async def _prune_inputs(self) -> None:
        """Delete the home's copies of batches' inputs when they expire, or when their batches are deleted."""
        node, deletions = self.this_node, self.batches.deletions()
        while True:
            await node.in_thread(partial(local_inputs, node.settings.home, self.batches.is_deleted))
            with trio.move_on_after(_INPUTS_SECONDS):
                await deletions.changed()

    async def run(self) -> None:
        """Run all services until cancelled. All runners have ended when this returns."""
        self.planner.node_waits.absences().stalling = partial(_stalling_nodes, self.this_node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow_activity, self.this_node, self._is_active, name="dormancy")
            nursery.start_soon(self.seats.run, name="seats")
            self.placer.start(nursery, self.planner)
            restorations = Restorations(self.this_node, self.planner, self.placer.choices)
            self.seats.runners.on_conversation = restorations.note_conversation
            searches = (
                self.placer.disk_failovers,
                self.chosen_returns,
                restorations,
                SlowPlacements(self.this_node, self.planner),
            )
            nursery.start_soon(VoluntaryMoves(self.this_node, self.planner, *searches).run, name="voluntary moves")
            nursery.start_soon(GroupDelays(self.this_node, self.seats.runners.heartbeats).run, name="group delays")
            nursery.start_soon(self.demand.run, name="demand")
            nursery.start_soon(self.cache.run, name="cache rules")
            nursery.start_soon(self.layer_checks.run, name="layer checks")
            nursery.start_soon(self.registry.run, name="model records")
            nursery.start_soon(self.usage.run, name="usage")
            nursery.start_soon(self.pausing.run, self._free_for_pause, name="pauses")
            nursery.start_soon(self.cache_sync.run, name="replicas")
            nursery.start_soon(keep_cache_bounded, self.this_node, name="cache upkeep")
            nursery.start_soon(self.block_waits.own.run, name="blocks of seats")
            nursery.start_soon(self.channels.run, name="channels to runners")
            nursery.start_soon(self.sessions.run, name="sessions")
            nursery.start_soon(self.detached.run, name="detached requests")
            nursery.start_soon(self.batches.run, name="batches")
            nursery.start_soon(self._prune_inputs, name="batches' inputs")
            keepers = self.detached, self.batches, self.registry, self.placer.loads, self.cache
            restorers = [each.restore_from for each in keepers]
            nursery.start_soon(follow_mesh_ids, self.this_node, restorers, name="other meshes")


def _neighbours(own: NodeId, placement: Placement) -> list[NodeId]:
    """The nodes to which the seats of `own` send, and then those from which they receive."""
    hops = node_hops(placement)
    return [target for source, target in hops if source == own] + [source for source, target in hops if target == own]


def _stalling_nodes(this_node: ThisNode) -> set[NodeId]:
    """Nodes whose connections open and then hang. Some count as alive, because each reconnection revives them."""
    warns = this_node.own_card().warning_topic == WarningTopic.STALLED_LINK
    return {each.node_id for each in this_node.mesh.members() if each.stalls or (warns and each.state == "alive")}


def _removed_keys(registry: ReplicatedRegistry) -> frozenset[str]:
    """The ids of the clients' keys that were removed. An id is the first 16 digits of the key's hash."""
    return frozenset(each.key[:16] for each in registry.records if each.kind == CLIENT_KEY and not each.label)
