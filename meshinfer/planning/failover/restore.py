"""Predicts whether a seat gets a KV cache sooner by transferring stored blocks or by prefilling again. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import fsum, inf

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.costs.cost import Seconds
from meshinfer.planning.costs.measured import UNMEASURED_DISK, link_rates
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import Count
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement, Seat

STALL_SECONDS = 1.5
"""Base timeout for the next KV block, after which a transfer counts as stalled.

The full timeout adds `SLOWER_BLOCK` times a block's predicted transfer time. Raising it prolongs a failover whose
source hangs. Lowering it abandons transfers on an unsteady link.
"""
SLOWER_BLOCK = 3.0
OPENING_SECONDS = 5.0
"""The deadlines for KV blocks are extended by the time spent opening a channel, up to this limit.

Opening starts a transfer process, which takes 0.3 s. On a busy machine it takes seconds, but recomputing the blocks is
slower there too.
"""


@dataclass(frozen=True, slots=True)
class CacheLag:
    """The KV blocks that a seat's node has yet to fetch from other nodes, with predicted times."""

    missing_bytes: Count = 0
    transfer_seconds: Seconds = 0.0
    block_seconds: Seconds = 0.0
    """Predicted time to transfer the largest missing block."""
    prefill_seconds: Seconds | None = None
    """Predicted time to recompute the missing blocks by prefill. None if no session waits for them."""
    is_settled: bool = False
    """Whether the node has stopped fetching blocks for this seat, so that new sessions need not query it again."""
    is_opening: bool = False
    """Whether a channel for the missing blocks is still being opened, so that none can have arrived on it yet."""

    @property
    def is_worth_waiting(self) -> bool:
        return self.missing_bytes > 0 and (self.prefill_seconds is None or self.transfer_seconds < self.prefill_seconds)


@dataclass(slots=True)
class CacheWait:
    """Decides how long to wait for one seat's KV blocks, from the predicted times and the observed progress."""

    _deadline: float = inf
    """The earliest time at which recomputing the missing blocks would have finished."""
    _missing_bytes: int = 0
    _progressed_at: float = 0.0
    _opening_seconds: float = 0.0
    _opening_at: float | None = None
    """The time of the previous `goes_on` call, if a channel was opening then."""

    def goes_on(self, lag: CacheLag, now: float) -> bool:
        if self._opening_at is not None:
            self._opening_seconds = min(self._opening_seconds + now - self._opening_at, OPENING_SECONDS)
        self._opening_at = now if lag.is_opening else None
        now -= self._opening_seconds
        if lag.missing_bytes != self._missing_bytes:
            self._missing_bytes, self._progressed_at = lag.missing_bytes, now
        if lag.prefill_seconds is not None:
            self._deadline = min(self._deadline, now + lag.prefill_seconds)
        stalls_at = self._progressed_at + STALL_SECONDS + SLOWER_BLOCK * lag.block_seconds
        return lag.is_worth_waiting and now < min(self._deadline, stalls_at)


def transfer_seconds(topology: Topology, source: NodeId, target: NodeId, size_bytes: int) -> float:
    """Time to copy KV blocks between two nodes' disks, at the rate of the link or disk that is slowest."""
    disks = (topology.by_id[node].disk_bytes_per_second or UNMEASURED_DISK for node in (source, target))
    return size_bytes / min(link_rates(topology, source, target).speed.bandwidth_bytes_per_second, *disks)


def prefill_seconds(
    placement: Placement,
    topology: Topology,
    card: ModelCard,
    start: int,
    end: int,
    chunk_tokens: int = PREFILL_CHUNK_TOKENS,
) -> float:
    """Predicted time to prefill positions `[start, end)` of one session through the whole pipeline.

    Even if only one stage lacks these positions, the earlier stages must run to supply its input.
    """

    def until(tokens: int) -> float:
        workload = Workload(tokens + 2, 1, prompt_tokens=tokens + 1)
        return predict_placement(placement, topology, card, workload, chunk_tokens).ttft_seconds if tokens else 0.0

    return max(0.0, until(end) - until(start))


def sending_seconds(placement: Placement, topology: Topology, card: ModelCard, chunk_tokens: int) -> float:
    """For how long the activations of one prompt token occupy the network, if all links share one medium."""
    workload = Workload(chunk_tokens + 2, 1, prompt_tokens=chunk_tokens + 1)
    predicted = predict_placement(replace(placement, chunk_tokens=0), topology, card, workload, chunk_tokens)
    return fsum(hop.chunk_seconds for hop in predicted.hops) / chunk_tokens


def cache_move_seconds(old: Placement, new: Placement, topology: Topology, card: ModelCard, tokens: int) -> float:
    """Time to move a KV cache of `tokens` from `old` to `new`, by transfer or by prefill, whichever is faster."""
    if not tokens:
        return 0.0
    sized = with_kv_format(card, new.kv_format)

    def seconds(source: Seat, target: Seat) -> float:
        start, end = max(source.start, target.start), min(source.end, target.end)
        if start >= end or (source.ranks == target.ranks and source.rank != target.rank):
            return 0.0
        if _format(old, source) != _format(new, target):
            return inf
        if source == target:
            return 0.0  # the seat keeps its runner and its KV cache
        nodes = topology.by_id[source.node_id], topology.by_id[target.node_id]
        if not all(node.stores_cache for node in nodes):
            return inf
        size_bytes = sized.cache_bytes(start, end, tokens, 1, nodes[1].main_device.arithmetic) // target.ranks
        return transfer_seconds(topology, source.node_id, target.node_id, size_bytes)

    transfer = max(fsum(seconds(source, target) for source in old.seats) for target in new.seats)
    return min(transfer, prefill_seconds(new, topology, card, 0, tokens))


def _format(placement: Placement, seat: Seat) -> tuple[object, ...]:
    """The properties that must be equal for two seats to exchange KV blocks (`prefix_cache.blocks.CacheKind`).

    The device is not among them.
    """
    return placement.engine_of(seat), placement.kv_format, seat.ranks
