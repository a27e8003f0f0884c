"""Plans a shared prefill (`sessions.shared_prefill`): which idle nodes compute which layers of one prompt. Pure.

The *decoder* is the node that runs the unsplit model and will decode the response. Idle *helpers* prefill the first
layers. The decoder prefills the last layers, so the helpers' KV blocks arrive while it is still computing.

The search tries every cut as the start of the decoder's layers. Each helper gets as many layers as it can compute in
the time that the decoder needs for its own. The fastest result wins.

The search is repeated for each chunk size that fits the decoder's memory. Small chunks fill the pipeline sooner, but
every chunk re-reads nearly all weights, even in a mixture of experts.

Transfer times are added up, because transfers share one Wi-Fi network or the network ports of the origin and the
decoder.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, seat_memory, snapshot_bytes, with_usable
from meshinfer.planning.costs.all_reduce import machine_of
from meshinfer.planning.costs.chunk_rule import SHARED_CHUNK_BYTES, mean_chunk_tokens
from meshinfer.planning.costs.chunks import LARGEST_CHUNK_TOKENS, holds_scores, reserved_scores
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.costs.measured import link_rates
from meshinfer.planning.costs.stage_speeds import layer_runs
from meshinfer.planning.devices.engine_choice import is_measured
from meshinfer.planning.devices.engines import cut_points, engines_on
from meshinfer.planning.failover.repair import with_engines
from meshinfer.planning.files.downloads import fetches_in
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.planning.search.cut_points import boundaries
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DeviceLayers, Offload, Placement, Seat

LEAST_TOKENS = 512
"""Fewest uncached tokens for which other nodes help to prefill. Shorter prompts have too few chunks to pipeline."""
LEAST_GAIN_SECONDS = 1.0
"""Minimum time that a shared prefill must save. One Wi-Fi stall would cancel a smaller gain."""
MOST_HELPERS = 7
HELPER_FACTOR = 1.04
"""Minimum speedup from each additional node in a shared prefill, because any node can stall all the others."""
PAYBACK_PROMPTS = 20
"""A node fetches layers for shared prefills only if the time saved on this many prompts covers the fetch time."""
HEADROOM = 0.1
"""Share of a node's usable memory that stays free when it loads layers only to speed up another node's model.

The margin is twice the threshold at which a node publishes a change in its memory.
"""

_SETUP_SECONDS = 0.2
_ROUND_TRIPS = 12
"""Network round trips that a shared prefill needs to open its stages and to copy the last KV blocks."""
_RESTORE_BYTES_PER_SECOND = 500e6
_SNAPSHOTS = 4
"""Typical number of recurrent-state snapshots that a long prompt produces (`pipeline.caching.snapshots`)."""
_LEAST_CHUNK_TOKENS = 128
"""Preferred minimum chunk size of a shared prefill.

Smaller chunks are less efficient (`pipeline.scheduling.chunk_size`).
"""
_CHUNKS = 32
"""Target number of chunks per prompt in a shared prefill, which sets the smallest chunk size to try.

More chunks would gain nothing, because filling the pipeline takes only one chunk per helper.
"""
_LARGER_CHUNK_FACTOR = 1.01
"""Minimum speedup for each step up in chunk size, because larger chunks take more of the helpers' memory."""
_LONGEST_CHUNK_SECONDS = 8.0
"""Maximum time that the decoding node may need to run one shared-prefill chunk through all layers.

This bounds how long a new session waits for the chunk in progress.
"""
_MOST_CANDIDATES = 16
_SLACKS = (1.001, 1.15, 1.4)
"""Time limits to try for each helping node's layers, as multiples of the time for the decoding node's layers.

Slack is needed because layers rarely divide evenly.
"""


@dataclass(frozen=True, slots=True)
class PrefillQuery:
    """The input for planning the shared prefill of one prompt on a placement."""

    placement: Placement
    card: ModelCard
    topology: Topology
    origin: NodeId
    positions: range
    """The prompt positions that are not cached and must be prefilled."""
    left_out: Collection[NodeId] = ()
    slowdowns: Mapping[NodeId, float] = field(default_factory=dict[NodeId, float])
    """Each helping node's time per layer relative to the decoding node's, as measured on earlier prompts.

    These ratios take precedence over the speeds in the nodes' cards.
    """


@dataclass(frozen=True, slots=True)
class PrefillPlan:
    """The stages of a shared prefill, and their predicted times."""

    placement: Placement
    """The prefill pipeline: the helping nodes' seats in order, then the seat of the node that will decode."""
    chunk_tokens: int
    seconds: float
    alone_seconds: float
    """Time that the decoding node would need to prefill the prompt by itself."""
    shares: tuple[float, ...]
    """For each seat, the fraction of `alone_seconds` that its layers account for."""
    snapshot_seconds: float
    """Time to transfer one snapshot of recurrent states from all helping nodes to the decoding node."""
    most_scores: int = 0
    """Limit on a chunk's attention scores (tokens × end position), which makes later chunks smaller.

    0 means no limit.
    """

    @property
    def helpers(self) -> tuple[Seat, ...]:
        return self.placement.seats[:-1]

    @property
    def gain_seconds(self) -> float:
        return self.alone_seconds - self.seconds


def plan_prefill(query: PrefillQuery, *, may_load: bool = False) -> PrefillPlan | None:
    """Plan the fastest shared prefill. Return None unless it clearly beats the decoding node's own prefill.

    Without `may_load`, helping nodes compute only layers that they have loaded. Load time is never included.
    """
    if len(query.positions) < LEAST_TOKENS or not (
        nodes := possible_helpers(query.placement, query.topology, query.left_out)
    ):
        return None
    alone_seconds = _prefill_seconds(query, query.placement)
    if alone_seconds <= LEAST_GAIN_SECONDS:
        return None
    priced = (
        (each.seconds * HELPER_FACTOR ** len(each.helpers) * _LARGER_CHUNK_FACTOR**index, each)
        for index, chunks in enumerate(_chunk_choices(query, nodes, alone_seconds, may_load=may_load))
        for each in _Search(query, chunks, alone_seconds).plans(nodes, may_load=may_load)
        if each.gain_seconds >= LEAST_GAIN_SECONDS and worth_moving(each.alone_seconds, each.seconds)
    )
    ranked = [plan for _, plan in sorted(priced, key=lambda each: each[0])]
    if not may_load:
        return next(iter(ranked), None)
    fetches = fetches_in(query.card, query.topology)
    for plan in ranked:
        if sum(each.seconds for each in fetches(plan.placement)) <= PAYBACK_PROMPTS * plan.gain_seconds:
            return plan
    return None


def possible_helpers(placement: Placement, topology: Topology, left_out: Collection[NodeId] = ()) -> list[NodeCard]:
    """The nodes that are eligible to help with a placement's prefill, regardless of their speed.

    There are none if the user has chosen the placement's nodes.
    """
    seat = placement.seats[0]
    decoder = topology.by_id.get(seat.node_id)
    if decoder is None or len(placement.seats) > 1 or placement.is_fixed or placement.embedder:
        return []
    # Share no prefill while experts are read from disk: a node with free memory should hold layers instead.
    if placement.stands_in_for or seat.offload.expert_slots:
        return []

    def takes_part(node: NodeCard) -> bool:
        has_store = node.stores_cache and node.cache_rules.has_same_clears(decoder.cache_rules)
        return node.helps is not None and has_store and not node.takes_nothing and node.node_id not in left_out

    others = (node for node in topology.nodes if node is not decoder and not shares_processor(node, decoder))
    return [node for node in others if takes_part(node) and not node.on_battery] if takes_part(decoder) else []


def shares_processor(a: NodeCard, b: NodeCard) -> bool:
    """Whether two nodes compete for one processor: they are on one machine, without a separate GPU each."""
    return machine_of(a) == machine_of(b) and a.machine_id != b.machine_id


def helper_placement(placement: Placement, seats: Sequence[Seat], tokens: int) -> Placement:
    """Return `placement` with these seats, sized to prefill `tokens`, without drafts, vision encoder or snapshots."""
    # Round up to a power of two, so that later turns of the conversation also fit.
    pool_tokens = min(placement.pool_tokens, 1 << tokens.bit_length())
    return replace(
        placement,
        seats=tuple(seats),
        context_tokens=pool_tokens,
        concurrency=1,
        draft="",
        auto_draft=None,
        extra_slots=0,
        mtp=False,
        vision=False,
        snapshots=0,
        chunk_tokens=0,
    )


def loaded_seat(node: NodeCard, placement: Placement) -> Seat | None:
    """The largest seat that `node` has already loaded for this model and engine, or None."""
    engine, ready = placement.engines[0], {each.placement_id for each in node.seats if each.state == "ready"}
    seats = [
        each.seats[0]
        for each in node.placements
        if each.placement_id in ready and len(each.seats) == 1 and each.engines[0] == engine
        if (each.model_digest, each.kv_format) == (placement.model_digest, placement.kv_format)
    ]
    seats += [
        each.standby
        for each in (*node.backups, *(node.helps or ()))
        if each.standby and each.is_loaded and placement.engine_of(each.standby) == engine
        if (each.model_id, each.seat) == (placement.model_id, placement.seats[0])
    ]
    return max(seats, key=lambda seat: seat.layers, default=None)


def block_seconds(query: PrefillQuery, seat: Seat, tokens: int) -> float:
    """Time to copy a helping seat's KV cache for `tokens` tokens, plus one state snapshot, to the decoding node."""
    card, node = with_kv_format(query.card, query.placement.kv_format), query.topology.by_id[seat.node_id]
    size_bytes = card.cache_bytes(seat.start, seat.end, tokens, 1, node.main_device.arithmetic)
    return size_bytes * _byte_seconds(query.topology, seat.node_id, query.placement.seats[0].node_id)


def _prefill_seconds(query: PrefillQuery, placement: Placement, chunk_tokens: int = PREFILL_CHUNK_TOKENS) -> float:
    positions = query.positions
    workload = Workload(positions.stop + 2, 1, len(positions) + 1, cached_tokens=positions.start)
    return predict_placement(placement, query.topology, query.card, workload, chunk_tokens).ttft_seconds


@dataclass(frozen=True, slots=True)
class _Chunks:
    tokens: int
    is_smallest: bool
    """Whether this is the smallest chunk size that the search tries.

    If so, runners whose own chunk limit is lower may still take part, and the origin shrinks the chunks to their limit.
    """
    shrinks: bool = True
    """Whether chunks shrink late in the prompt to save memory, on helping nodes that have yet to load their layers."""


def _chunk_choices(
    query: PrefillQuery, nodes: Sequence[NodeCard], alone_seconds: float, *, may_load: bool
) -> Iterator[_Chunks]:
    """Yield the chunk sizes for the search to try, smallest first."""
    placement, card, count = query.placement, query.card, len(query.positions)
    own = placement.seats[0]
    most = min(
        placement.chunk_tokens or query.topology.by_id[own.node_id].prefill_chunk_tokens,
        max(1, SHARED_CHUNK_BYTES // max(1, 4 * card.activation_elements_per_token)),
        max(32, _LONGEST_CHUNK_SECONDS * count / alone_seconds),
        count // 2,
    )
    least = int(math.log2(min(max(count / _CHUNKS, _LEAST_CHUNK_TOKENS), PREFILL_CHUNK_TOKENS, most)))
    everywhere = replace(placement, seats=tuple(replace(own, node_id=each.node_id) for each in nodes))
    for power in range(least, int(math.log2(most)) + 1):
        yield _Chunks(1 << power, power == least)
        if may_load and holds_scores(card, everywhere, query.topology.by_id):
            yield _Chunks(1 << power, power == least, shrinks=False)


def _loaded_runner(node: NodeCard, seat: Seat, query: PrefillQuery) -> Placement:
    """Describe the runner that has `seat` loaded as a single-seat placement, with its KV pool and chunk size."""
    placement = query.placement
    standby, helping = replace(placement, seats=(seat,)), helper_placement(placement, [seat], query.positions.stop)
    instances = [
        each for each in node.placements if (each.model_digest, each.seats) == (placement.model_digest, (seat,))
    ]
    reported = [
        replace(like, chunk_tokens=each.chunk_tokens, shrinks_chunks=each.shrinks_chunks)
        for like, reports in ((standby, node.backups), (helping, node.helps))
        for each in reports or ()
        if (each.model_id, each.standby) == (placement.model_id, seat)
    ]
    return (instances or reported)[0]


@dataclass(frozen=True, slots=True)
class _Helper:
    node: NodeCard
    layers: range
    """The layers that this node is able to prefill. The plan assigns it a subrange of them."""
    most_layers: int
    sums: Sequence[float]
    """Prefix sums of the layers' prefill times on this helper."""
    block_byte_seconds: float
    activation_seconds: float
    """Time to transfer all activations between the origin and this node."""


class _Search:
    def __init__(self, query: PrefillQuery, chunks: _Chunks, alone_seconds: float) -> None:
        self._query, self._placement, self._topology = query, query.placement, query.topology
        self._card = card = with_kv_format(query.card, query.placement.kv_format)
        self._decoder = decoder = query.topology.by_id[query.placement.seats[0].node_id]
        self._cuts = cut_points(card, query.placement.engines) if card.engines else boundaries(card)[1:-1]
        positions, layers = query.positions, range(card.layer_count)
        self._alone_seconds, self._chunks = alone_seconds, chunks
        self._most_scores, self._mean_tokens, self._sums = 0, chunks.tokens, list[float]()
        """Placeholders for the attention score limit, the mean chunk size and the prefix sums of layer times.

        `plans` computes the real values, because they depend on the helpers' memory.
        """
        states = [snapshot_bytes(card, at, at + 1, positions.stop, decoder.main_device.arithmetic) for at in layers]
        blocks = [
            0
            if each.kv_tokens_limit
            else len(positions) * card.kv_bytes(each.kv_elements_per_token, decoder.main_device.arithmetic)
            for each in card.layers
        ]
        self._state_sums = [*accumulate(states, initial=0)]
        self._block_sums = [*accumulate((blocks[at] + _SNAPSHOTS * states[at] for at in layers), initial=0)]
        # Count two restores: the stages restore the cached prefix, and the session then restores the whole prompt.
        restored = (
            card.cache_bytes(0, len(layers), end, 1, decoder.main_device.arithmetic)
            for end in (positions.start, positions.stop)
        )
        self._fixed_seconds = _SETUP_SECONDS + sum(restored) / _RESTORE_BYTES_PER_SECOND

    def plans(self, nodes: Sequence[NodeCard], *, may_load: bool) -> Iterator[PrefillPlan]:
        loaded = {node.node_id: loaded_seat(node, self._placement) for node in nodes}
        likely = sorted(nodes, key=lambda node: (not loaded[node.node_id], -node.memory_free_bytes))[:_MOST_CANDIDATES]
        runners = [
            (node, each) for node in likely if (each := self._runner(node, loaded[node.node_id], may_load=may_load))
        ]
        if not runners:
            return
        positions = self._query.positions
        limits = (
            reserved_scores(runner, node.prefill_chunk_tokens, positions.stop)
            for node, runner in ((self._decoder, self._placement), *runners)
            if holds_scores(self._card, runner, self._topology.by_id)
        )
        self._most_scores = min(limits, default=0)
        self._mean_tokens = mean_chunk_tokens(self._chunks.tokens, positions, self._most_scores)
        self._sums = self._layer_sums(self._placement.seats[0])
        helpers: list[_Helper] = []
        for node, runner in runners:
            helper = self._helper(node, runner.seats[0], may_load=may_load)
            if not any(shares_processor(helper.node, other.node) for other in helpers):
                helpers.append(helper)
        for cut in self._cuts:
            for slack in _SLACKS:
                if stages := self._stages(helpers, cut, slack * (self._sums[-1] - self._sums[cut])):
                    yield self._plan(stages)

    def _runner(self, node: NodeCard, loaded: Seat | None, *, may_load: bool) -> Placement | None:
        """Return a single-seat placement with which the node would help. None if it cannot run this chunk size."""
        usual_tokens, chunks = node.prefill_chunk_tokens, self._chunks
        if loaded and (loaded.layers == self._card.layer_count or not may_load):
            runner = _loaded_runner(node, loaded, self._query)
            return runner if chunks.is_smallest or chunks.tokens <= (runner.chunk_tokens or usual_tokens) else None
        # Allow larger chunks only on a node with the default chunk size. Any other value is a limit set by its user.
        most = LARGEST_CHUNK_TOKENS if node.prefill_chunk_tokens == PREFILL_CHUNK_TOKENS else usual_tokens
        return self._largest_runner(node) if may_load and (chunks.is_smallest or chunks.tokens <= most) else None

    def _with_seats(self, seats: Sequence[Seat]) -> Placement:
        placement, chunks = helper_placement(self._placement, seats, self._query.positions.stop), self._chunks
        tokens = chunks.tokens if chunks.tokens > PREFILL_CHUNK_TOKENS else 0
        return replace(placement, chunk_tokens=tokens, shrinks_chunks=chunks.shrinks)

    def _helper(self, node: NodeCard, seat: Seat, *, may_load: bool) -> _Helper:
        is_known = is_measured(self._topology, replace(self._placement, seats=(seat,)))
        # An unmeasured decoding node is modelled as very slow, so assume that a measured helper is just as fast.
        assumed = float(is_known and not is_measured(self._topology, self._placement))
        if slowdown := self._query.slowdowns.get(node.node_id, assumed):
            sums = [slowdown * each for each in self._sums]
        else:
            sums = self._layer_sums(seat)
        layers = range(self._card.layer_count) if may_load else range(seat.start, seat.end)
        byte_seconds = _byte_seconds(self._topology, node.node_id, self._decoder.node_id)
        return _Helper(node, layers, seat.layers, sums, byte_seconds, self._activation_seconds(node))

    def _largest_runner(self, node: NodeCard) -> Placement | None:
        """A placement with the most layers, from layer 0 on, that the node could load. None if none fit."""
        if self._placement.engines[0] not in engines_on(node, self._card):
            return None
        idle = with_usable(node, lambda _pool, usable: int(usable * (1 - HEADROOM)))
        own, low, high, found = self._placement.seats[0], 0, len(self._cuts), None
        while low < high:
            middle = (low + high) // 2
            seat = Seat(node.node_id, 0, self._cuts[middle], engine=own.engine)
            if fitting := with_helper_on(idle, self._with_seats([seat]), 0, self._card, node.prefill_chunk_tokens):
                low, found = middle + 1, fitting
            else:
                high = middle
        return found

    def _layer_sums(self, seat: Seat) -> list[float]:
        """Prefix sums of the layers' prefill times on the seat's node. Layers outside the seat get the mean time."""
        seconds = dict[int, float]()
        # Prevent chunks from shrinking in this prediction, because the mean chunk size already accounts for that.
        shared = replace(
            self._placement, chunk_tokens=0, context_tokens=2 * self._query.positions.stop, shrinks_chunks=False
        )
        for run in layer_runs(seat.start, seat.end, seat.offload):
            count = run.end - run.start
            gpus = () if run.device_id == CPU_DEVICE else (DeviceLayers(run.device_id, count),)
            offload = Offload(gpus, count * bool(run.experts), count * (run.experts == "disk"))
            part = replace(shared, seats=(replace(seat, start=run.start, end=run.end, offload=offload),))
            total = _prefill_seconds(self._query, part, self._mean_tokens)
            seconds |= dict.fromkeys(range(run.start, run.end), total / count)
        mean = sum(seconds.values()) / len(seconds)
        return [*accumulate((seconds.get(layer, mean) for layer in range(self._card.layer_count)), initial=0.0)]

    def _activation_seconds(self, node: NodeCard) -> float:
        token_bytes = self._card.activation_elements_per_token * self._card.element_bytes(node.main_device.arithmetic)
        return (
            len(self._query.positions) * token_bytes * _byte_seconds(self._topology, node.node_id, self._query.origin)
        )

    def _link_seconds(self, helper: _Helper, start: int, end: int) -> float:
        blocks = (self._block_sums[end] - self._block_sums[start]) * helper.block_byte_seconds
        return blocks + helper.activation_seconds * (2 if start else 1)

    def _stages(self, helpers: Sequence[_Helper], cut: int, seconds: float) -> list[tuple[_Helper, range]]:
        """Assign the layers before `cut` to helpers, so that none takes longer than `seconds`. Empty if impossible."""
        stages, start, unused = list[tuple[_Helper, range]](), 0, list(helpers)

        def reach(helper: _Helper) -> int:
            end, most = start, min(cut, helper.layers.stop, start + helper.most_layers)
            for each in (each for each in self._cuts if start < each <= most and start in helper.layers):
                if max(helper.sums[each] - helper.sums[start], self._link_seconds(helper, start, each)) > seconds:
                    break
                end = each
            return end

        while start < cut:
            able = [(helper, end) for helper in unused if (end := reach(helper)) > start]
            if not able or len(stages) == MOST_HELPERS:
                return []
            # Prefer the helping node whose available layers end earliest, because it cannot serve a later stage.
            helper, end = min(able, key=lambda each: (min(each[0].layers.stop, cut), -each[1]))
            stages.append((helper, range(start, end)))
            unused.remove(helper)
            start = end
        return stages

    def _plan(self, stages: Sequence[tuple[_Helper, range]]) -> PrefillPlan:
        own, sums, cut = self._placement.seats[0], self._sums, stages[-1][1].stop
        seats = [Seat(each.node.node_id, layers.start, layers.stop, engine=own.engine) for each, layers in stages]
        seats.append(Seat(own.node_id, cut, own.end, engine=own.engine))
        times, link_seconds = [sums[-1] - sums[cut]], self._activation_seconds(self._decoder)
        snapshot_seconds = latency_seconds = 0.0
        for helper, layers in stages:
            times.append(helper.sums[layers.stop] - helper.sums[layers.start])
            link_seconds += self._link_seconds(helper, layers.start, layers.stop)
            snapshot_seconds += (
                self._state_sums[layers.stop] - self._state_sums[layers.start]
            ) * helper.block_byte_seconds
            link = link_rates(self._topology, helper.node.node_id, own.node_id).speed
            latency_seconds = max(latency_seconds, link.latency_seconds)
        times.append(link_seconds)
        # Later chunks shrink, but the first ones determine the pipeline's fill time. So count with the initial size.
        chunks = math.ceil(len(self._query.positions) / self._chunks.tokens)
        seconds = ((chunks - 1) * max(times) + sum(times)) / chunks
        return PrefillPlan(
            self._with_seats(seats),
            self._chunks.tokens,
            seconds + snapshot_seconds + self._fixed_seconds + 2 * _ROUND_TRIPS * latency_seconds,
            self._alone_seconds,
            tuple((sums[seat.end] - sums[seat.start]) / sums[-1] for seat in seats),
            snapshot_seconds,
            self._most_scores,
        )


def with_helper_on(
    node: NodeCard, placement: Placement, index: int, card: ModelCard, chunk_tokens: int = PREFILL_CHUNK_TOKENS
) -> Placement | None:
    """Return `placement` with devices chosen on `node` for seat `index`. None if that seat does not fit."""
    chunk_tokens = placement.chunk_tokens or chunk_tokens
    if card.engines:
        seats = with_engines(placement, [index], Topology.of([node], ()), card, chunk_tokens, [index])
        placement = replace(placement, seats=tuple(seats))
    return None if seat_memory(card, placement, index, node, chunk_tokens).shortfall_bytes else placement


def _byte_seconds(topology: Topology, source: NodeId, target: NodeId) -> float:
    return 0.0 if source == target else 1 / link_rates(topology, source, target).speed.bandwidth_bytes_per_second
