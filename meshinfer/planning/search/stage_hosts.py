"""Builds stage hosts: nodes and tensor groups that could run a stage, with their costs and memory limits.

The searches look up the cost of a layer range thousands of times per plan, so costs are stored as integer prefix sums.
All machines with the same measured speed share one table. `cut_points` defines blocks and positions, and `objective`
defines the cost J.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, permutations
from operator import sub

from meshinfer.planning.capacity.memory import NodeCapacity, RangeNeeds
from meshinfer.planning.companions.vision import image_seconds, images_per_objective
from meshinfer.planning.costs.cost import (
    ModelWork,
    StageSpeed,
    all_reduce_seconds,
    embedding_seconds,
    head_seconds,
    hop_seconds,
    layer_decode_seconds,
    layer_prefill_seconds,
    step_to_ranks_seconds,
    sum_seconds_of,
    with_experts_seconds,
)
from meshinfer.planning.costs.measured import NodeRates
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.files.stored_layers import missing_ranges
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.planning.search.cut_points import furthest
from meshinfer.planning.search.objective import ObjectiveTerms, picoseconds
from meshinfer.planning.workload import Workload
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.speed import LinkSpeed, NodeSpeed

REQUESTS_PER_MOVE = 100
"""Number of requests over which the time to fetch a model's files is amortised: about an evening of chat.

A higher value favours fast nodes over nodes that already have the files.
"""


@dataclass(frozen=True, eq=False)
class StageHost:
    """The cost and memory tables of a node or tensor group that could run a pipeline stage. Compared by identity."""

    nodes: tuple[int, ...]
    """Indices of the host's nodes, in rank order for a tensor group."""
    members: int
    """The indices in `nodes` as a bit set."""
    run: tuple[int, ...]
    """Prefix sums of the time that each layer block adds to a request (the objective J), in picoseconds."""
    chunk: tuple[int, ...]
    """Prefix sums of each layer block's time for one prefill chunk.

    With several micro-batches in flight, the times instead cover all chunks and decode steps
    (`ObjectiveTerms.at_bottleneck`). So do `chunk_once` and `first_chunk_once`.
    """
    once: int
    """The time that a stage's fixed overhead adds to a request (the objective J), whatever its layers."""
    first_once: int
    """Additional cost of the first stage, for the embedding and the vision encoder."""
    last_once: int
    """Additional cost of the last stage, for LM head and sampling."""
    chunk_once: int
    """A stage's fixed overhead time for one prefill chunk."""
    first_chunk_once: int
    """Additional time of the first stage in a prefill chunk, for the embedding."""
    latest: tuple[int, ...]
    """For each first layer block, the end of the longest range that fits on this host. The values ascend.

    An entry equals its own index if not even one block fits.
    """
    soonest: tuple[int, ...]
    """For each first layer block, the end of the shortest range that a stage may have. The values ascend."""
    engine: str = DEFAULT_ENGINE
    """The engine for which this host's times were computed."""

    @property
    def most_blocks(self) -> int:
        """Maximum number of layer blocks that this node or tensor group can hold. 0 if none fits."""
        return max(map(sub, self.latest, range(len(self.latest)), strict=False))

    def allows(self, start: int, end: int) -> bool:
        return self.soonest[start] <= end <= self.latest[start]

    def cost(self, start: int, end: int) -> int:
        """The time that a stage with the layer blocks `[start, end)` adds to a request (the objective J)."""
        total = self.run[end] - self.run[start] + self.once
        if start == 0:
            total += self.first_once
        if end == len(self.run) - 1:
            total += self.last_once
        return total

    def chunk_cost(self, start: int, end: int) -> int:
        """Time of a prefill chunk in a stage with the layer blocks `[start, end)`."""
        return self.chunk[end] - self.chunk[start] + self.chunk_once + (self.first_chunk_once if start == 0 else 0)

    def capped(self, cap: int) -> StageHost:
        """A copy of the host, limited to stages whose prefill chunk takes at most `cap`."""
        chunk, budget = self.chunk, cap - self.chunk_once
        latest = [
            min(furthest_end, max(start, bisect_right(chunk, budget + chunk[start]) - 1))
            for start, furthest_end in enumerate(self.latest)
        ]
        latest[0] = min(latest[0], max(0, bisect_right(chunk, budget - self.first_chunk_once) - 1))
        return replace(self, latest=tuple(latest))


@dataclass(frozen=True, slots=True)
class NodeTraits:
    """The properties of a node that determine its `StageHost`."""

    index: int
    rates: NodeRates
    arithmetic: Arithmetic
    overhead_bytes: int
    free_bytes: int
    fetch_bytes_per_second: float = 0.0
    """Rate at which the node would fetch the model's files from another node. 0 if it has them already."""
    layers: int = 0
    """Number of layers that the operator has assigned to the node. 0 allows any number."""
    kv_format: KvFormat = "f32"
    experts: NodeSpeed | None = None
    """The speed of experts that are not on the device of their layer."""
    may_be_first: bool = True
    stored: tuple[tuple[int, int], ...] = ()
    """The layer ranges that the node already stores and need not fetch."""
    lacks_fused_prefill: bool = False


class StageHosts:
    """Builds and caches the cost and memory tables (`StageHost`) of nodes and tensor groups, for one model."""

    def __init__(
        self,
        card: ModelCard,
        workload: Workload,
        bounds: Sequence[int],
        prefill_chunk_tokens: int,
        activations: ActivationEncoding = "exact",
        micro_batches: int = 1,
        snapshots: int = 0,
        expert_slots: int = 0,
    ) -> None:
        self.terms = ObjectiveTerms.of(workload, prefill_chunk_tokens, micro_batches)
        self.bounds = tuple(bounds)
        self._card = card
        self._workload = workload
        self._snapshots, self._expert_slots = snapshots, expert_slots
        self._prefill_chunk_tokens = prefill_chunk_tokens
        self._activations: ActivationEncoding = activations
        self._works: dict[tuple[int, KvFormat], ModelWork] = {}
        self._needs: dict[tuple[int, KvFormat, int, bool], RangeNeeds] = {}
        self._reach: dict[tuple[int, int], tuple[int, ...]] = {}
        self._tables: dict[object, tuple[tuple[int, ...], ...]] = {}

    def work(self, arithmetic: Arithmetic, kv_format: KvFormat = "f32") -> ModelWork:
        """The model's bytes and FLOPs on engines with this float type and KV format."""
        key = arithmetic, kv_format
        if key not in self._works:
            self._works[key] = model_work(with_kv_format(self._card, kv_format), arithmetic, self._activations)
        return self._works[key]

    def capacity(self, traits: NodeTraits, ranks: int = 1) -> NodeCapacity:
        """A node's free memory and its needs for each layer range, as one of `ranks` tensor ranks."""
        key = traits.arithmetic, traits.kv_format, ranks, traits.lacks_fused_prefill
        if key not in self._needs:
            self._needs[key] = RangeNeeds.of(
                with_kv_format(self._card, traits.kv_format),
                self._workload.context_tokens,
                self._workload.concurrency,
                traits.arithmetic,
                self._prefill_chunk_tokens,
                ranks,
                self._snapshots,
                self._expert_slots,
                traits.lacks_fused_prefill,
            )
        return NodeCapacity(
            self._needs[key], traits.overhead_bytes, traits.free_bytes, may_be_first=traits.may_be_first
        )

    def _furthest(self, traits: NodeTraits, ranks: int) -> tuple[int, ...]:
        """For each first layer block, the end of the longest range that fits into the node's memory.

        The result is cached, because every candidate tensor group with this node needs it.
        """
        key = traits.index, ranks
        if key not in self._reach:
            self._reach[key] = furthest(self.capacity(traits, ranks), self.bounds)
        return self._reach[key]

    def node(self, traits: NodeTraits) -> StageHost:
        """Build the cost and memory tables for a single node."""
        return self._make([traits], None)

    def times(self, traits: NodeTraits) -> StageHost:
        """Build the cost tables for a single node, without a memory limit."""
        return self._timed([traits], None)

    def group(
        self, ranks: Sequence[NodeTraits], inner: LinkSpeed, in_engine: float | None = None, *, in_ring: bool = False
    ) -> StageHost:
        """Build the cost and memory tables for a tensor group.

        Args:
            ranks: its nodes in the order of the ranks.
            inner: the slowest link between them.
            in_engine: the engine's time for one all-reduce, in seconds.
            in_ring: whether the ranks use a ring all-reduce.
        """
        if in_engine is None:
            in_engine = sum_seconds_of(bool(ranks[0].arithmetic))
        return self._make(ranks, inner, in_engine, in_ring=in_ring)

    def _make(
        self, ranks: Sequence[NodeTraits], inner: LinkSpeed | None, in_engine: float = 0.0, *, in_ring: bool = False
    ) -> StageHost:
        reach = [self._furthest(traits, len(ranks)) for traits in ranks]
        latest = reach[0] if len(ranks) == 1 else tuple(min(ends) for ends in zip(*reach, strict=True))
        host = self._timed(ranks, inner, in_engine, in_ring=in_ring, latest=latest)
        if wanted := {traits.layers for traits in ranks if traits.layers}:
            host = with_layer_count(host, wanted.pop(), self.bounds)
        # All ranks share the same layers, so conflicting layer counts make the group unusable.
        return replace(host, latest=tuple(range(len(self.bounds)))) if wanted else host

    def _timed(
        self,
        ranks: Sequence[NodeTraits],
        inner: LinkSpeed | None,
        in_engine: float = 0.0,
        *,
        in_ring: bool = False,
        latest: tuple[int, ...] = (),
    ) -> StageHost:
        terms, bounds = self.terms, self.bounds
        speeds = tuple(traits.rates.layers for traits in ranks)
        # Model a tensor group with the largest float type among its ranks.
        work = self.work(max(traits.arithmetic for traits in ranks), ranks[0].kv_format)
        experts = tuple(traits.experts or traits.rates.experts for traits in ranks)
        chunk, run = self._prefix_sums(
            work, speeds, inner, (in_engine, in_ring), _seconds_per_byte(ranks, len(work.layers)), experts
        )
        stage = StageSpeed(0, len(work.layers), speeds, inner, heads=tuple(traits.rates.head for traits in ranks))
        overhead = picoseconds(max(speed.step_overhead_seconds for speed in speeds))
        embedding_chunk, embedding_step = (
            picoseconds(embedding_seconds(work, stage, tokens))
            + (picoseconds(step_to_ranks_seconds(inner, tokens)) if inner else 0)
            for tokens in (terms.chunk_tokens, terms.batch)
        )
        head = picoseconds(head_seconds(work, stage, terms.batch))
        images = images_per_objective(self._workload) * image_seconds(self._card, speeds[0])
        if terms.further_steps:
            # Add the LM head's time to the last layer block, which is always in the last stage.
            chunk = (*chunk[:-1], chunk[-1] + terms.at_bottleneck(0, head))
        return StageHost(
            nodes=tuple(traits.index for traits in ranks),
            members=sum(1 << traits.index for traits in ranks),
            run=run,
            chunk=chunk,
            once=overhead * (1 + terms.steps),
            first_once=embedding_chunk + terms.steps * embedding_step + picoseconds(images),
            last_once=terms.steps * head,
            chunk_once=terms.at_bottleneck(overhead, overhead),
            first_chunk_once=terms.at_bottleneck(embedding_chunk, embedding_step),
            latest=latest or (len(bounds) - 1,) * len(bounds),
            soonest=tuple(range(1, len(bounds) + 1)),
        )

    def _prefix_sums(
        self,
        work: ModelWork,
        speeds: tuple[NodeSpeed, ...],
        inner: LinkSpeed | None,
        all_reduce: tuple[float, bool],
        seconds_per_byte: tuple[float, ...],
        experts: tuple[NodeSpeed | None, ...],
    ) -> tuple[tuple[int, ...], ...]:
        """Return prefix sums of the layer blocks' prefill chunk times and request times (`StageHost.chunk`, `.run`)."""
        key = (id(work), speeds, inner, all_reduce, seconds_per_byte, experts)
        if key in self._tables:
            return self._tables[key]
        terms, share = self.terms, 1 / len(speeds)
        reduce_step = reduce_chunk = 0
        if inner is not None:
            (in_engine, in_ring), size = all_reduce, work.activation_bytes_per_token
            reduce_step, reduce_chunk = (
                2 * picoseconds(in_engine + all_reduce_seconds(len(speeds), tokens * size, inner, in_ring=in_ring))
                for tokens in (terms.batch, terms.chunk_tokens)
            )
        decode = partial(layer_decode_seconds, batch=terms.batch, context=terms.context, share=share)
        prefill = partial(layer_prefill_seconds, chunk=terms.chunk_tokens, context=terms.chunk_context, share=share)
        by_rank = list(zip(speeds, experts, strict=True))
        costs: dict[int, tuple[int, int]] = {}
        layers: list[tuple[int, int]] = []
        for layer, stored, byte_seconds in zip(work.layers, self._card.layers, seconds_per_byte, strict=True):
            # Equal layers share one object, so each is computed once.
            if id(layer) not in costs:
                step, chunk = (
                    reduce + max(picoseconds(with_experts_seconds(seconds, layer, *rank)) for rank in by_rank)
                    for reduce, seconds in ((reduce_step, decode), (reduce_chunk, prefill))
                )
                costs[id(layer)] = chunk, step
            chunk, step = costs[id(layer)]
            if len(layers) >= work.prefilled_layers:
                chunk = reduce_chunk
            file_bytes = layer.dense_bytes + layer.experts * layer.expert_bytes + stored.mapped_bytes
            fetching = picoseconds(file_bytes * byte_seconds)
            layers.append((terms.at_bottleneck(chunk, step), chunk + terms.steps * step + fetching))
        sums = [tuple(accumulate(column, initial=0)) for column in zip(*layers, strict=True)]
        self._tables[key] = tuple(tuple(column[bound] for bound in self.bounds) for column in sums)
        return self._tables[key]


def with_layer_count(host: StageHost, layers: int, bounds: Sequence[int]) -> StageHost:
    """Restrict `host` to stages of exactly `layers` layers that have legal cuts and fit in memory."""
    index = {layer: position for position, layer in enumerate(bounds)}
    ends = [index.get(layer + layers, position) for position, layer in enumerate(bounds)]
    fitting = [end if end <= host.latest[start] else start for start, end in enumerate(ends)]
    # The searches need the longest and shortest allowed ends (`latest`, `soonest`) in ascending order. To rule out a
    # start position without breaking that order, its `latest` is made smaller than its `soonest`.
    rising = list(accumulate(fitting, max))
    soonest = [0] * len(bounds)
    following = len(bounds)
    for start in range(len(bounds) - 1, -1, -1):
        following = fitting[start] if fitting[start] > start else following
        soonest[start] = following
    return replace(host, latest=tuple(rising), soonest=tuple(soonest))


def _seconds_per_byte(ranks: Sequence[NodeTraits], layer_count: int) -> tuple[float, ...]:
    """For each layer, the amortised fetch time per byte of its weights. A group's ranks fetch in parallel."""
    seconds = [0.0] * layer_count
    # The slowest rank comes last, so its time overwrites the others.
    for each in sorted(ranks, key=lambda each: -each.fetch_bytes_per_second):
        for start, end in missing_ranges(each.stored, 0, layer_count) if each.fetch_bytes_per_second else ():
            seconds[start:end] = [1 / (each.fetch_bytes_per_second * REQUESTS_PER_MOVE)] * (end - start)
    return tuple(seconds)


# --- links between ranks --------------------------------------------------------------------------

Links = Mapping[tuple[int, int], LinkSpeed]
"""Link speeds, keyed by the (source, target) node indices."""


def slowest_between(order: Sequence[int], links: Links) -> LinkSpeed:
    """The worst latency, bandwidth and message overhead between these nodes. An all-reduce waits for the worst link."""
    return LinkSpeed.worst([links[pair] for pair in permutations(order, 2)])


def rank_order(nodes: Sequence[int], links: Links, message_bytes: float) -> tuple[int, ...]:
    """Order a tensor group's nodes by rank.

    The first rank sends each step to the others, so it goes to the node whose slowest outgoing link is fastest.
    """

    def seconds(node: int) -> float:
        return max(hop_seconds(links[node, other], message_bytes) for other in nodes if other != node)

    first = min(nodes, key=seconds)
    return (first, *(node for node in nodes if node != first))
