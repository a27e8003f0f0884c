"""One planning problem: a model, a workload, the nodes that may take part, and the links between them.

Nodes and links are looked up when a search first needs them, and then cached: a thousand nodes have a million links,
and a plan uses a few thousand of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import NodeCapacity, beside, seat_memory
from meshinfer.planning.capacity.offload_memory import ARITHMETIC, OffloadNeeds
from meshinfer.planning.companions.vision import can_encode
from meshinfer.planning.costs.all_reduce import sum_seconds
from meshinfer.planning.costs.measured import LinkRates, link_rates, node_rates
from meshinfer.planning.costs.stage_speeds import cached_expert_speed
from meshinfer.planning.devices.engines import DEFAULT_ALONE, Engines, engines_on, offloading
from meshinfer.planning.devices.seat_choice import NodeEngines
from meshinfer.planning.files.disk_limits import disk_reach, has_small_disk
from meshinfer.planning.files.downloads import fetch_rates
from meshinfer.planning.files.stored_layers import has_some, holds, stored_in_any_rank
from meshinfer.planning.model_card import ModelCard, draft_of
from meshinfer.planning.plan import SeatMemory
from meshinfer.planning.search.cut_points import boundaries
from meshinfer.planning.search.objective import slowest_link_pair
from meshinfer.planning.search.rows import IMPOSSIBLE
from meshinfer.planning.search.stage_hosts import NodeTraits, StageHost, StageHosts, rank_order, slowest_between
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import DEFAULT_ENGINE, profile_of
from meshinfer.topology.graph import Topology
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT, KvFormat
from meshinfer.topology.placement import DIRECT, ChannelKind, Placement, Seat, Strategy
from meshinfer.topology.speed import LinkSpeed


class Problem:
    """The costs and memory limits of one placement search. Nodes are identified by their index in `nodes`.

    Args:
        topology: all live nodes.
        card: the model, without its vision encoder unless that is to be placed.
        workload: the memory to reserve and the requests to optimise for.
        constraints: the operator's constraints. Node filters are not applied here.
        nodes: the nodes that may take part, sorted by id.
        prefill_chunk_tokens: as in the nodes' settings.
        channel: the transport for all-reduce in tensor groups, or for a pipeline over MLX's ring.
        micro_batches: number of micro-batches in flight for which the objective J is computed.
        snapshots: number of snapshots for which every stage reserves memory.
        engines: the engines that seats may use. Each node must offer one, and all must support `card`'s cut points.
        expert_slots: see `PlanQuery.expert_slots`.
    """

    def __init__(
        self,
        topology: Topology,
        card: ModelCard,
        workload: Workload,
        constraints: Constraints,
        nodes: Sequence[NodeCard],
        prefill_chunk_tokens: int,
        channel: ChannelKind = DIRECT,
        micro_batches: int = 1,
        snapshots: int = 0,
        engines: Engines = DEFAULT_ALONE,
        expert_slots: int = 0,
    ) -> None:
        self.engines = engines
        self.expert_slots = expert_slots
        self.allows_disk = constraints.disk_experts == "now"
        self.topology = topology
        self.card = card
        self.workload = workload
        self.prefill_chunk_tokens = prefill_chunk_tokens
        self.bounds = boundaries(card)
        self.nodes = tuple(nodes)
        self.index_of = {node.node_id: index for index, node in enumerate(nodes)}
        asked = constraints.activations
        self.activations: ActivationEncoding = asked if asked and asked != "auto" else "exact"
        self._kv_cache: Literal["", KvFormat] = "" if constraints.kv_cache == "auto" else constraints.kv_cache
        self.kv_format: KvFormat = self._kv_cache or DEFAULT_KV_FORMAT
        self._snapshots = snapshots
        self.stage_hosts = StageHosts(
            card, workload, self.bounds, prefill_chunk_tokens, self.activations, micro_batches, snapshots, expert_slots
        )
        self.terms = self.stage_hosts.terms
        self.strategy = constraints.strategy
        self.constraints = constraints
        self.channel: ChannelKind = channel
        self._layers = dict(constraints.layers)
        self._traits: dict[int, NodeTraits] = {}
        self._hosts: dict[int, tuple[StageHost, ...]] = {}
        self._choices: dict[int, NodeEngines | None] = {}
        self._micro_batches = micro_batches
        self._links: dict[tuple[int, int], LinkRates] = {}
        self._hops: dict[tuple[int, int, Arithmetic], int] = {}

    def over(self, channel: ChannelKind) -> Problem:
        """Return a copy of the problem in which tensor groups communicate over `channel`."""
        return self._varied(channel, 1)

    def with_in_flight(self, micro_batches: int) -> Problem:
        """A copy of the problem whose objective J assumes this number of micro-batches in flight."""
        return self._varied(self.channel, micro_batches)

    def _varied(self, channel: ChannelKind, micro_batches: int) -> Problem:
        given = self.topology, self.card, self.workload, self.constraints, self.nodes, self.prefill_chunk_tokens
        varied = Problem(*given, channel, micro_batches, self._snapshots, self.engines, self.expert_slots)
        # Share the cached node traits and links, which depend on neither the channel nor the micro-batches.
        varied._traits, varied._links = self._traits, self._links
        return varied

    @cached_property
    def required(self) -> int:
        """Bit set of the nodes for which the operator has set a number of layers."""
        return sum(1 << index for index, node in enumerate(self.nodes) if node.node_id in self._layers)

    # --- nodes ----------------------------------------------------------------------------------

    def traits(self, index: int) -> NodeTraits:
        if index not in self._traits:
            node = self.nodes[index]
            self._traits[index] = NodeTraits(
                index=index,
                rates=node_rates(node, self.card),
                arithmetic=node.main_device.arithmetic,
                overhead_bytes=node.runner_overhead_bytes,
                free_bytes=node.memory_free_bytes,
                fetch_bytes_per_second=0.0 if holds(node, self.card) else self._fetch_rates.get(node.node_id, 0.0),
                stored=stored_in_any_rank(node, self.card),
                layers=self._layers.get(node.node_id, 0),
                kv_format=self.kv_format,
                experts=cached_expert_speed(node, self.card, self.expert_slots),
                may_be_first=can_encode(node, self.card),
                lacks_fused_prefill=node.main_device.lacks_fused_prefill,
            )
        return self._traits[index]

    def capacity(self, index: int) -> NodeCapacity:
        choices = self.choices(index)
        return choices.capacity if choices else self.stage_hosts.capacity(self.traits(index))

    def host(self, index: int) -> StageHost:
        """Return the node's cost and memory tables for the placement search.

        A node with an offloading engine has several sets of tables (see `hosts`). This returns the one that uses all its memory.
        """
        return self.hosts(index)[-1]

    def hosts(self, index: int) -> tuple[StageHost, ...]:
        """The node's cost tables: one set or, with an offloading engine, one per level of memory use (`seat_choice`)."""
        if index not in self._hosts:
            choices = self.choices(index)
            # The search models such a node as about 2 ** `halvings` alternatives, from GPU only to GPU plus RAM.
            # Use fewer in larger meshes, because search time grows faster than their number.
            halvings = sum(len(self.nodes) <= most for most in (16, 8, 4))
            hosts = choices.hosts(halvings) if choices else (self.stage_hosts.node(self.traits(index)),)
            self._hosts[index] = tuple(map(self._within_disks, hosts))
        return self._hosts[index]

    def _within_disks(self, host: StageHost) -> StageHost:
        """Restrict `host` to the layer ranges whose files fit on its nodes' disks."""
        for rank, index in enumerate(host.nodes):
            if has_small_disk(self.nodes[index], self.card):
                reach = disk_reach(self.nodes[index], self.card, self.bounds, rank, len(host.nodes))
                host = replace(host, latest=tuple(map(min, host.latest, reach, strict=False)))
        return host

    def capacity_within_disk(self, index: int) -> NodeCapacity:
        """The node's memory capacity, restricted to the layer ranges that its disk can also store."""
        if not has_small_disk(self.nodes[index], self.card):
            return self.capacity(index)
        ends = (self.bounds[end] for end in self.host(index).latest)
        return replace(self.capacity(index), reach=dict(zip(self.bounds, ends, strict=True)))

    def has_levels(self, stage: StageHost) -> bool:
        """Whether the stage's costs are approximate, because its node is modelled at several levels of memory use."""
        return len(self.hosts(stage.nodes[0])) > 1

    def stage_cost(self, index: int, start: int, end: int) -> tuple[int, int]:
        """Return a node's exact (objective cost, prefill chunk time) for the layer blocks `[start, end)`.

        The cost is IMPOSSIBLE if the node cannot run these blocks.
        """
        host, choices = self.host(index), self.choices(index)
        if not host.allows(start, end):
            return IMPOSSIBLE, 0
        if choices is None:
            return host.cost(start, end), host.chunk_cost(start, end)
        chosen = choices.choice(start, end)
        return (chosen.cost, chosen.chunk_cost) if chosen else (IMPOSSIBLE, 0)

    def choices(self, index: int) -> NodeEngines | None:
        """The object that chooses the node's engine and devices for a layer range. None with only the default engine."""
        if self.engines == DEFAULT_ALONE:
            return None
        if index not in self._choices:
            node, self._choices[index] = self.nodes[index], None
            own = engines_on(node, self.card, self.engines)
            if needs := [self._offload_needs[each] for each in offloading(own)]:
                given = node, self.traits(index), needs, self.stage_hosts, self._by_layer
                self._choices[index] = NodeEngines(
                    *given, has_default=DEFAULT_ENGINE in own, allows_disk=self.allows_disk
                )
        return self._choices[index]

    @cached_property
    def _offload_needs(self) -> dict[str, OffloadNeeds]:
        pool = self.workload.context_tokens, self.workload.concurrency, self.prefill_chunk_tokens, self.kv_format
        return {each: OffloadNeeds(each, self.card, *pool, self._snapshots) for each in offloading(self.engines)}

    @cached_property
    def _by_layer(self) -> StageHosts:
        bounds, chunk_tokens = range(self.card.layer_count + 1), self.prefill_chunk_tokens
        return StageHosts(self.card, self.workload, bounds, chunk_tokens, self.activations, self._micro_batches)

    def group(self, members: Sequence[int]) -> StageHost:
        """Build the cost and memory tables for a tensor-parallel group of these nodes."""
        links = {(a, b): self.link(a, b).speed for a in members for b in members if a != b}
        arithmetic = max(self.nodes[index].main_device.arithmetic for index in members)
        message = self.terms.batch * self.stage_hosts.work(arithmetic).activation_bytes_per_token
        # The first rank also runs the LM head, so prefer the fastest of equally well connected nodes.
        by_speed = sorted(members, key=lambda index: (self.host(index).run[-1], index))
        order = rank_order(by_speed, links, message)
        in_engine = sum_seconds([self.nodes[index] for index in order], self.channel)
        ranks, inner = [self.traits(index) for index in order], slowest_between(order, links)
        return self._within_disks(self.stage_hosts.group(ranks, inner, in_engine, in_ring=self.channel != DIRECT))

    @cached_property
    def _fetch_rates(self) -> dict[NodeId, float]:
        """Bytes per second at which each node would fetch the files from a node that has them."""
        return fetch_rates(self.topology, {node.node_id for node in self.topology.nodes if has_some(node, self.card)})

    # --- links ----------------------------------------------------------------------------------

    def link(self, source: int, target: int) -> LinkRates:
        key = source, target
        if key not in self._links:
            self._links[key] = link_rates(self.topology, self.nodes[source].node_id, self.nodes[target].node_id)
        return self._links[key]

    def hop(self, before: StageHost, after: StageHost) -> int:
        """The cost, in the objective J, of sending the activations between two stages."""
        if len(before.nodes) == len(after.nodes) == 1:
            return self._hop(before.nodes[0], after.nodes[0], self._arithmetic(before))
        return self._hop(*self._slowest_pair(before, after), self._arithmetic(before))

    def transfer(self, before: StageHost, after: StageHost) -> int:
        """Transmission time of a prefill chunk between two stages."""
        work = self.stage_hosts.work(self._arithmetic(before))
        return self.terms.transfer(self.link(*self._slowest_pair(before, after)).speed, work)

    def back(self, last: StageHost, first: StageHost) -> int:
        """The cost, in the objective J, of returning the tokens to the first stage."""
        return self.terms.back(self.link(last.nodes[0], first.nodes[0]).speed)

    def _slowest_pair(self, before: StageHost, after: StageHost) -> tuple[int, int]:
        """The (source, target) nodes whose link determines the time between two stages."""
        arithmetic = self._arithmetic(before)
        return slowest_link_pair(
            before.nodes[:1], after.nodes, lambda source, target: self._hop(source, target, arithmetic)
        )

    def _hop(self, source: int, target: int, arithmetic: Arithmetic) -> int:
        key = source, target, arithmetic
        if key not in self._hops:
            self._hops[key] = self.terms.hop(self.link(source, target).speed, self.stage_hosts.work(arithmetic))
        return self._hops[key]

    def _arithmetic(self, stage: StageHost) -> Arithmetic:
        """The arithmetic that sets a stage's activation type: float32 if any of its engines computes in float32."""
        if profile_of(stage.engine).offloads:
            return ARITHMETIC
        return max(self.nodes[index].main_device.arithmetic for index in stage.nodes)

    # --- placements -----------------------------------------------------------------------------

    def seat(self, index: int, start: int, end: int, rank: int = 0, ranks: int = 1) -> Seat:
        """Build the node's seat for the layer blocks `[start, end)`, and choose its engine and devices."""
        seat = Seat(self.nodes[index].node_id, self.bounds[start], self.bounds[end], rank, ranks)
        if (choices := self.choices(index)) is None:
            return seat
        engine, offload = choices.engine_and_offload(start, end)
        return seat if engine == DEFAULT_ENGINE else replace(seat, engine=engine, offload=offload)

    def placement(self, stages: Sequence[StageHost], positions: Sequence[int]) -> Placement:
        """The placement with these stages, cut at `positions`."""
        seats = [
            self.seat(index, start, end, rank, len(stage.nodes))
            for stage, start, end in zip(stages, positions[:-1], positions[1:], strict=True)
            for rank, index in enumerate(stage.nodes)
        ]
        strategy = strategy_of([stage.nodes for stage in stages])
        return Placement(
            model_id=self.card.model_id,
            model_digest=self.card.digest,
            layer_count=self.card.layer_count,
            strategy=strategy,
            channel=self.channel,
            context_tokens=self.workload.context_tokens,
            concurrency=self.workload.concurrency,
            seats=tuple(seats),
            draft=draft_of(self.card),
            activations=self.activations if len(stages) > 1 else "exact",
            snapshots=self._snapshots,
            kv_cache=self._kv_cache,
            forced_engine=self.constraints.engine,
            allows_disk_experts=bool(self.constraints.disk_experts),
            vision=self.card.vision is not None,
            shrinks_chunks=True,
            max_concurrency=self.constraints.slot_limit(self.workload.concurrency),
        )


def strategy_of(stages: Sequence[Sequence[int]]) -> Strategy:
    """Classify a placement as `pipeline`, `tensor` or `hybrid`, given the nodes of each stage."""
    if all(len(stage) == 1 for stage in stages):
        return "pipeline"
    return "tensor" if len(stages) == 1 else "hybrid"


def memory_in_turn(
    card: ModelCard, placement: Placement, nodes: Sequence[NodeCard], prefill_chunk_tokens: int
) -> tuple[SeatMemory, ...]:
    """Return each seat's needed and free memory.

    If a node has several seats, the needs of its earlier seats are subtracted from the free memory of its later ones.
    """
    by_id = {node.node_id: node for node in nodes}
    out: list[SeatMemory] = []
    for index, seat in enumerate(placement.seats):
        memory = seat_memory(card, placement, index, by_id[seat.node_id], prefill_chunk_tokens)
        if len(placement.node_ids) < len(placement.seats):
            by_id[seat.node_id] = beside(by_id[seat.node_id], memory)
        out.append(memory)
    return tuple(out)


def slowest_link(rates: Sequence[LinkRates]) -> tuple[LinkSpeed, str]:
    """The worst latency, bandwidth and message overhead among `rates`, and a note on any unmeasured speed."""
    return LinkSpeed.worst([each.speed for each in rates]), next((each.assumed for each in rates if each.assumed), "")
