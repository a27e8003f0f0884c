"""Lists the candidate plans for an instance's next placement, best first: repairs, then new plans.

Possibly unresponsive nodes are used only if there is no alternative. So are nodes whose runner has failed repeatedly,
and these must also wait for a back-off (`failed_runners`). The instance's current memory counts as free, because its
next epoch reuses it. That includes seats that were preloaded for a move, which may be all that is left of the instance.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.errors import NoRoom
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.failover.failed_runners import FailedRunners, NodeBackoff
from meshinfer.node.dormancy import wake_mesh
from meshinfer.node.instances import Instance, is_ahead
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.extra_slots import without_extra_slots
from meshinfer.planning.changes import Change, with_changes
from meshinfer.planning.companions.auto_draft import beside_draft
from meshinfer.planning.failover.repair import broken_hops, repairs, uses_any, with_warm_seats
from meshinfer.planning.files.stored_layers import has_files
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan, Preview, Refusal
from meshinfer.planning.query import PlanQuery
from meshinfer.planning.recent_requests import for_recent_requests, recent_sizes
from meshinfer.planning.reports.unused_nodes import plan_within_disks
from meshinfer.planning.search.placement_check import validate_placement
from meshinfer.planning.search.settling import Settling, settled
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import SeatReport
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement, Seat
from meshinfer.topology.seat_channels import node_hops
from meshinfer.wire.messages import Place

WARM_STATES = frozenset({"cut", "linking", "ready"})
"""States of a seat whose layers are in memory.

A seat in the state `cut` keeps its layers for the next epoch, and may still be loading the last of them.
"""
Candidates = tuple[Sequence[Plan], Sequence[Refusal]]


class NextPlacements:
    """Computes candidate plans from this node's view of the mesh and the runner failures that it has seen."""

    def __init__(self, this_node: ThisNode) -> None:
        self._this_node = this_node
        self._failures = FailedRunners()

    def remember_failures(self, instance: Instance) -> None:
        """Record the failures that an instance's seats report. Call it on each mesh change, as reports expire fast."""
        self._failures.learn(instance, trio.current_time())

    def troubled(self, instance_id: InstanceId) -> frozenset[NodeId]:
        """Return the nodes to avoid for this instance, because their runners have failed repeatedly or permanently."""
        return self._failures.troubled(instance_id, trio.current_time())

    async def best_first(
        self,
        request: Place,
        card: ModelCard,
        instance_id: InstanceId,
        old: Instance | None,
        silent: frozenset[NodeId],
        freed: Sequence[InstanceId] = (),
        previous: Placement | None = None,
        *,
        leaves_room: bool = False,
        undrafted: Sequence[Instance] = (),
        is_requested: bool = True,
        assumed: Sequence[Change] = (),
    ) -> Candidates:
        """Return the candidate plans, best first, and the refusals.

        `silent` nodes are excluded, and possibly unreachable nodes are avoided. The memory of `instance_id`, of the
        `freed` instances and of the automatic draft models of `undrafted` counts as free. `previous` and `leaves_room`
        are passed to `Settling`. If `is_requested` is false, nodes whose load would probably fail again are left out.

        Raises:
            NoRoom: the model only fits with nodes whose runner failed repeatedly and whose back-off has not ended.
        """
        await wake_mesh(self._this_node)
        now = trio.current_time()
        if old is not None:
            self.remember_failures(old)
        troubled = self._failures.troubled(instance_id, now)
        # A request with an explicit placement ignores the back-off.
        backoffs = self._failures.rests(instance_id, now) if request.placement is None else ()
        given_up = () if is_requested else self._failures.given_up(instance_id)
        if len(given_up) > 1:  # a model that fails on several nodes is faulty: more nodes would fetch it in vain
            raise _not_repeated(given_up[0])
        topology = self._this_node.mesh.topology().without(silent | {each.node_id for each in given_up})
        topology = with_changes(topology, assumed)
        for each in {instance_id, *freed}:
            topology = with_memory_of(topology, each)
        for other in undrafted:
            nodes = [beside_draft(node, other.placement, -1) for node in topology.nodes]
            if other.placement.extra_slots:
                own = (await self._this_node.model_cards.get(other.placement.model_id)).card
                nodes = without_extra_slots(own, other.placement, nodes, self._this_node.settings.prefill_chunk_tokens)
            topology = Topology.of(nodes, topology.links)
        not_backed_off = topology.without({backoff.node_id for backoff in backoffs})
        # Avoid unreachable nodes: a lease request to one wastes a whole call timeout, and then needs a new plan.
        mesh = self._this_node.mesh
        doubtful = mesh.doubtful().union(mesh.out_of_reach(), troubled, request.out_of_reach)
        sure = topology.without(doubtful)
        refusals: list[Refusal] = []
        # If the old instance still works for other origins, replace it only with a placement on nodes that this origin
        # can reach too.
        old_is_usable = old is not None and self._this_node.is_usable(old)
        for among in (sure,) if old_is_usable else (sure, not_backed_off) if doubtful else (topology,):
            plans, refusals = await self._candidates(request, card, among, old, previous, leaves_room=leaves_room)
            if request.placement is None:
                if old is not None and not old.placement.stands_in_for:  # `to_disk` repairs models that run from disk
                    plans = [*await self._repairs(card, instance_id, old.placement, old.reports, among), *plans]
                for ahead in (
                    (*_backed_up(instance_id, among), *loaded_ahead(instance_id, among)) if old is None else ()
                ):
                    if satisfies(ahead, request):
                        no_reports = (None,) * len(ahead.seats)
                        plans = [*await self._repairs(card, instance_id, ahead, no_reports, among), *plans]
                plans = [each for each in plans if {*each.placement.node_ids}.isdisjoint(request.constraints.exclude)]
                broken = among.blocked | (broken_hops(old.placement, among) if old is not None else frozenset())
                plans.sort(key=lambda candidate: uses_any(candidate.placement, broken))
            if plans:
                needed = max(previous.needed_tokens if previous else 0, request.workload.first_prompt_tokens)
                return [
                    replace(each, placement=replace(each.placement, needed_tokens=needed)) for each in plans
                ], refusals
        if given_up:
            raise _not_repeated(given_up[0])
        if backoffs and not old_is_usable and (await self._candidates(request, card, topology, old, previous))[0]:
            raise self._backed_off(backoffs)
        return [], refusals

    async def same_seats(
        self, card: ModelCard, instance_id: InstanceId, placement: Placement, silent: frozenset[NodeId]
    ) -> list[Plan]:
        """Return the repair plans that have exactly the seats of `placement`. Empty if those seats are not possible."""
        among = with_memory_of(self._this_node.mesh.topology(), instance_id).without(silent)
        plans = await self._repairs(card, instance_id, placement, (None,) * len(placement.seats), among)
        return [each for each in plans if each.placement.seats == placement.seats]

    async def _repairs(
        self,
        card: ModelCard,
        instance_id: InstanceId,
        placement: Placement,
        reports: Sequence[SeatReport | None],
        among: Topology,
    ) -> Sequence[Plan]:
        """Plan repairs that keep every seat whose layers are loaded or loading from local files, and move the rest."""
        usable_nodes = among.by_id.keys() & self._this_node.staying()
        lost = [
            index
            for index, (seat, report) in enumerate(zip(placement.seats, reports, strict=True))
            if seat.node_id not in usable_nodes or not _is_held(seat, report, instance_id, among)
        ]
        return await self.repairs(placement, lost, among, card)

    async def repairs(
        self, placement: Placement, lost: Sequence[int], among: Topology, card: ModelCard
    ) -> Sequence[Plan]:
        """Run `planning.failover.repair.repairs` in a thread.

        The memory of a surviving seat counts as available to it, even if its node has since lowered its offer.
        """
        chunk = self._this_node.settings.prefill_chunk_tokens
        among = with_warm_seats(placement, lost, among, card, chunk)
        return await self._this_node.in_thread(
            partial(repairs, placement, lost, among, card, prefill_chunk_tokens=chunk)
        )

    def _backed_off(self, backoffs: Sequence[NodeBackoff]) -> NoRoom:
        """The error for a model that fits only with nodes that are in back-off after runner failures."""
        by_id = self._this_node.mesh.topology().by_id
        each = "; ".join(
            f"its runner failed {backoff.failures} times on {by_id[backoff.node_id].name}, and no other node can take "
            f"its layers{f' ({backoff.error})' if backoff.error else ''}"
            for backoff in backoffs
            if backoff.node_id in by_id
        )
        return NoRoom(
            each[:1500],
            do=f"next attempt in {max(1, math.ceil(backoffs[0].seconds))} s; check `meshinfer status`",
            reason="load_failed",
            summary="the model keeps failing, and no other laptop can take its layers",
        )

    async def _candidates(
        self,
        request: Place,
        card: ModelCard,
        topology: Topology,
        old: Instance | None,
        previous: Placement | None,
        *,
        leaves_room: bool = False,
    ) -> tuple[list[Plan], list[Refusal]]:
        if request.placement is not None:
            chunk = self._this_node.settings.prefill_chunk_tokens
            check = partial(validate_placement, may_fetch=True, prefill_chunk_tokens=chunk)
            workload = request.workload if request.workload.images else None
            verdict = await self._this_node.in_thread(
                partial(check, request.placement, topology, card, workload=workload)
            )
            return ([verdict], []) if isinstance(verdict, Plan) else ([], [verdict])
        # Pass the old placement to the planner, which changes it only for a clear gain. Its nodes already have the
        # files, and may have the layers loaded.
        running = (
            old if old is not None and satisfies(old.placement, request) and not old.placement.stands_in_for else None
        )
        is_requested = request.least_pool_tokens > 0 and not request.replaces and old is None
        settling = Settling(previous, leaves_room, request.keeps_order, restores_pool=is_requested)
        preview = await self.preview(topology, card, request.workload, request.constraints, running, settling=settling)
        return list(preview.plans), list(preview.refusals)

    async def preview(
        self,
        topology: Topology,
        card: ModelCard,
        workload: Workload,
        constraints: Constraints,
        running: Instance | None = None,
        stored: Topology | None = None,
        settling: Settling | None = None,
    ) -> Preview:
        """All plans and refusals for a model. `topology` must count the memory of `running` as free.

        If `topology` assumes files that the nodes do not have, `stored` is the topology with their real files.
        """
        chunk, kept = self._this_node.settings.prefill_chunk_tokens, running.placement if running else None
        query = PlanQuery(
            topology, card, workload, constraints, may_fetch=True, prefill_chunk_tokens=chunk, running=kept
        )
        sizes = recent_sizes(self._this_node.mesh.topology(), card.model_id, workload.first_prompt_tokens)

        def plan_on(nodes: Topology) -> Preview:
            among = replace(query, topology=nodes)
            return settled(among, for_recent_requests(among, sizes), settling or Settling())

        preview: Preview = await self._this_node.in_thread(
            partial(plan_within_disks, plan_on, topology, card, stored or topology)
        )
        hops = (hop for each in preview.plans for hop in node_hops(each.placement))
        live = set(self._this_node.mesh.topology().by_id)  # a what-if plan may include hypothetical nodes
        self._this_node.mesh.want_links(hop for hop in hops if live.issuperset(hop))
        return replace(preview, query=query)


def _not_repeated(failure: NodeBackoff) -> NoRoom:
    return NoRoom(
        f"it fails to load ({failure.error})", do="it is not tried again without a request", reason="load_failed"
    )


def _is_held(seat: Seat, report: SeatReport | None, instance_id: InstanceId, among: Topology) -> bool:
    """Whether the seat's node has its layers in memory or is loading them from its own files.

    The layers may be held by a seat of an older epoch, if the newest epoch was never fully placed. A node that still
    has to fetch the files does not count: another node may be ready sooner.
    """
    if report is not None and report.state == "failed":
        return False
    card = among.by_id[seat.node_id]
    placements = {placement.placement_id: placement for placement in card.placements}
    for each in card.seats:
        placement = placements.get(each.placement_id)
        if each.instance_id != instance_id or placement is None or seat not in placement.seats:
            continue
        if each.state in WARM_STATES or (
            each.loads and has_files(card, placement, seat.start, seat.end, seat.rank, seat.ranks)
        ):
            return True
    return False


def is_faster_to_go_back(repair: Instance, before: Placement, among: Topology) -> bool:
    """Whether restoring the placement `before`, whose nodes have returned, is faster than finishing `repair`."""
    new = repair.placement
    loading = [seat for seat, report in zip(new.seats, repair.reports, strict=True) if report is None or report.loads]
    if any(
        seat.node_id not in among.by_id
        or not has_files(among.by_id[seat.node_id], new, seat.start, seat.end, seat.rank, seat.ranks)
        for seat in loading
    ):
        return True
    returned = (seat for seat in before.seats if seat.node_id not in new.node_ids)
    return bool(loading) and all(_is_held(seat, None, repair.instance_id, among) for seat in returned)


def loaded_ahead(instance_id: InstanceId, among: Topology) -> Iterator[Placement]:
    """Yield the instance's upcoming placements for which some node is preloading a seat.

    If all of the instance's nodes were lost, these seats are all that remains of it.
    """
    found: dict[str, Placement] = {}
    for card in among.nodes:
        ids = {seat.placement_id for seat in card.seats if seat.instance_id == instance_id and is_ahead(seat)}
        found |= {each.placement_id: each for each in card.placements if each.placement_id in ids and each.is_whole}
    return (found[key] for key in sorted(found))


def _backed_up(instance_id: InstanceId, among: Topology) -> Iterator[Placement]:
    """Recover the placement of a single-node instance whose node is lost, from the reports of its backup nodes."""
    reports = (each for card in among.nodes for each in card.backups if each.instance_id == instance_id)
    found = {each.placement.placement_id: each.placement for each in reports if each.placement}
    return (each for _, each in sorted(found.items()) if each.is_whole and among.by_id.keys().isdisjoint(each.node_ids))


def satisfies(placement: Placement, request: Place) -> bool:
    """Whether `placement` equals the explicit placement of `request`, or meets its constraints and workload."""
    if placement.embedder:  # an embedding model reserves no KV cache, so ignore the requested sizes
        request = replace(
            request,
            workload=Workload(placement.context_tokens, placement.concurrency),
            constraints=replace(request.constraints, kv_cache="", disk_experts="", max_concurrency=0),
        )
    # A request with images needs a vision encoder. The exception is a request that accepts any running instance,
    # because `pool_growth` adds the encoder afterwards.
    if request.workload.images and not placement.vision and (request.replaces or not request.least_pool_tokens):
        return False
    if request.least_pool_tokens:
        return placement.pool_tokens >= request.least_pool_tokens
    if request.replaces and request.is_fixed and not placement.is_fixed:
        return False
    if request.placement is not None:
        return placement == request.placement
    # A replacement request is not satisfied by a different reservation, because the user may want to free memory. Nor
    # is it satisfied if a repair has put two tensor ranks on one node, which the user may want to separate.
    reserved, wanted = ((each.context_tokens, each.concurrency) for each in (placement, request.workload))
    if request.replaces and (
        reserved != wanted or len({(s.node_id, s.start) for s in placement.seats}) < len(placement.seats)
    ):
        return False
    if request.constraints.kv_cache not in {"", "auto", placement.kv_cache}:
        return False
    if request.constraints.engine and placement.engines != (request.constraints.engine,):
        return False
    # The placement must also record the user's engine, disk and slot options, because later epochs take them from it.
    if request.replaces and (
        request.constraints.engine not in {"", placement.forced_engine}
        or (request.constraints.disk_experts and not placement.allows_disk_experts)
        or (
            request.constraints.max_concurrency
            and request.constraints.slot_limit(placement.concurrency) != placement.max_concurrency
        )
    ):
        return False
    nodes = set(placement.node_ids)
    allowed = nodes.isdisjoint(request.constraints.exclude) and nodes <= set(request.constraints.nodes or nodes)
    held = {node: sum(seat.layers for seat in placement.seats if seat.node_id == node) for node in nodes}
    has_layers = all(held.get(node) == count for node, count in request.constraints.layers)
    has_context = placement.context_tokens >= request.workload.context_tokens
    has_strategy = request.constraints.strategy in {"", placement.strategy}
    has_channel = request.constraints.channel in {"", placement.channel}
    has_draft = request.workload.draft in {"", placement.draft}
    reserves_enough = has_context and placement.concurrency >= request.workload.concurrency
    # The activation encoding is irrelevant for a single stage, which sends no activations.
    has_encoding = request.constraints.activations in {"", "auto", placement.activations} or len(placement.stages) == 1
    return allowed and has_layers and has_strategy and has_channel and has_draft and has_encoding and reserves_enough


def with_memory_of(topology: Topology, instance_id: InstanceId) -> Topology:
    """Return `topology` with an instance's memory counted as free, because the instance's next epoch reuses it."""
    return Topology.of((card.with_freed(instance_id) for card in topology.nodes), topology.links)
