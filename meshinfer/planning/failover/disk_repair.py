"""The last-resort repair of a mixture of experts: a remaining node takes the lost layers, and reads experts from its
disk.

Pure.

    before    │ ann 0–19 │ ben 20–39 │       │ ann 0–12 │ ben 13–26 │ cai 27–39 │
    after     │ ann 0–39, from disk  │       │ ann, disk│ ben 13–26 │ ann, disk │

The repair keeps the KV format and, where possible, each layer's engine, so that conversations can be restored from
stored KV blocks. It records the original placement in `stands_in_for`, so that `failover.to_disk` can
switch back later.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, product
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.base.units import format_rate
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP, context_limit, fits_in_some_order, pool_sizes
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.devices.disk_experts import as_if_resident, with_experts_on_disk
from meshinfer.planning.devices.engine_choice import is_measured
from meshinfer.planning.devices.engines import DEFAULT_ALONE, engines_on
from meshinfer.planning.failover.restore import prefill_seconds
from meshinfer.planning.files.stored_layers import stores
from meshinfer.planning.model_card import ModelCard, reads_experts_from_disk
from meshinfer.planning.plan import Plan
from meshinfer.planning.search.placement_check import predict_placement, validate_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import DEFAULT_ENGINE, engine_title
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement, Seat

LEAST_TOKENS_PER_SECOND = 1.0
"""Minimum decode speed, in a short conversation, for a failover that reads experts from disk.

Below this, a response of 600 tokens takes longer than the default wait for the lost node.
"""
LONGEST_RECOMPUTE_SECONDS = 120.0
"""Longest acceptable time to prefill a conversation again after a failover that keeps all weights in memory.

It applies if that failover cannot reuse the stored KV cache. Beyond this time, experts are read from disk instead.
"""
WAIT_SECONDS = 30.0, 120.0
"""Minimum and maximum wait for an unresponsive node. The minimum covers a change of Wi-Fi network."""
_MOST_TAKERS = 4
"""Maximum number of nodes that are tried as hosts of the lost layers. Raising it slows `status` in a large mesh."""


def silent_wait_seconds(pause_seconds: float) -> float:
    """How long to wait for an unresponsive node before a failover to experts on disk, which takes `pause_seconds`.

    The pause counts twice, because switching back takes as long again.
    """
    least, most = WAIT_SECONDS
    return min(max(least, 2 * pause_seconds), most)


@dataclass(frozen=True, slots=True)
class DiskOutcome:
    """A repair plan that reads experts from disk, or the reason why there is none."""

    plan: Plan | None = None
    why_not: str = ""
    """Why the model cannot continue with experts on disk, as a clause for messages to users."""
    reason: Literal["", "fits_memory", "unsupported", "no_room", "too_slow"] = ""
    """A machine-readable code for `why_not`."""


FITS_MEMORY = DiskOutcome(why_not="it fits into memory", reason="fits_memory")
"""The outcome when the model fits into the remaining nodes' memory, so that no experts need to stay on disk."""
DENSE = "it is a dense model"
NO_FILES = "no other laptop has the files of those layers"


@dataclass(frozen=True, slots=True)
class DiskRepair:
    """One search for a repair in which a remaining node reads experts from its disk."""

    old: Placement
    card: ModelCard
    """The model card. It has no draft model, because a speculative step would read the experts of every draft token."""
    left: Topology
    """The remaining nodes, with the memory of `old` free."""
    chunk_tokens: int
    images: bool = False
    unfit: Collection[NodeId] = ()
    """Nodes whose runners keep failing."""

    def outcome(self, tokens: int) -> DiskOutcome:
        """Plan the failover for `tokens` of context, with the largest KV pool that does not clearly slow decode."""
        seats, fastest = self._fastest(tokens)
        if (least := fastest.plan) is None:
            return fastest
        larger = filter(None, (self._with_pool(seats, tokens, each) for each in self._pools(tokens)[:-1]))
        return DiskOutcome(
            next((it for it in larger if not worth_moving(_token_seconds(it), _token_seconds(least))), least)
        )

    def why_not(self, tokens: int, only_on: NodeId | None = None) -> str:
        """Explain in a clause why a conversation of `tokens` cannot continue with experts on disk. Empty if it can."""
        return self._fastest(tokens, only_on)[1].why_not

    def longest_tokens(self) -> int:
        """The longest conversation that can continue with experts on disk, or 0 if that failover is impossible."""
        limit = context_limit(self.card)
        if not self.why_not(limit):
            return limit
        contexts = range(CONTEXT_STEP, limit, CONTEXT_STEP)
        count = bisect_left(contexts, True, key=lambda tokens: bool(self.why_not(tokens)))
        return contexts[count - 1] if count else 0

    def fits_memory(self, tokens: int, *, keeps_blocks: bool) -> bool:
        """Whether the model and a conversation of `tokens` fit into the remaining nodes' memory.

        With `keeps_blocks`, the KV format and engine stay unchanged, so that stored KV blocks remain usable.
        """
        old = self.old
        engine = old.engines[0] if keeps_blocks and len(old.engines) == 1 else old.forced_engine
        kv_format = old.kv_format if keeps_blocks else old.kv_cache or "q8"
        return fits_in_some_order(
            self.card, tokens, self.left.nodes, self.chunk_tokens, kv_format, Constraints(engine=engine)
        )

    def beats_memory(self, plan: Plan, tokens: int) -> bool:
        """Whether `plan`, with experts on disk, beats fitting into memory by changing the KV format or engine."""
        if not self.fits_memory(tokens, keeps_blocks=False):
            return True
        seconds = prefill_seconds(as_if_resident(plan.placement), self.left, self.card, 0, tokens, self.chunk_tokens)
        return seconds > LONGEST_RECOMPUTE_SECONDS

    def _fastest(self, tokens: int, only_on: NodeId | None = None) -> tuple[list[Seat], DiskOutcome]:
        """Find the fastest seats with experts on disk, and plan them with the smallest KV pool that holds `tokens`."""
        if why := self.obstacle:
            return [], DiskOutcome(why_not=why, reason="unsupported")
        best: tuple[list[Seat], Plan] | None = None
        for taker, pool in product(self._takers, self._pools(tokens)[-1:]):
            seats = self._seats(taker)
            plan = self._with_pool(seats, tokens, pool) if only_on in {None, taker.node_id} else None
            if plan and (best is None or worth_moving(_token_seconds(best[1]), _token_seconds(plan))):
                best = seats, plan
        if best is None:
            return [], DiskOutcome(why_not="its other weights and its KV cache do not fit", reason="no_room")
        seats, plan = best
        rate = self._known_rate(plan, tokens)
        if rate >= LEAST_TOKENS_PER_SECOND or self.old.allows_disk_experts:
            return seats, DiskOutcome(plan)
        # Judge the speed by a short conversation, so that only memory limits the length. Otherwise the listed context
        # would change with each speed measurement.
        why = self.why_not(CONTEXT_STEP, only_on) if tokens > CONTEXT_STEP else _too_slow(rate)
        return seats, DiskOutcome(why_not=why, reason="too_slow") if why else DiskOutcome(plan)

    @property
    def obstacle(self) -> str:
        """Why a failover to experts on disk is impossible at any conversation length. Empty if nothing rules it out."""
        if not any(layer.experts for layer in self.card.layers):
            return DENSE
        if not self._able:
            is_off = any(not node.fails_over_to_disk for node in self.left.nodes)
            return "the setting failover_to_disk is off" if is_off else "no other laptop can run it"
        if not reads_experts_from_disk(self.card) and self.old.engines == DEFAULT_ALONE:
            return f"{engine_title(DEFAULT_ENGINE)} cannot read its experts one by one"
        return "" if self._takers else NO_FILES

    @property
    def _able(self) -> list[NodeCard]:
        able = (node for node in self.left.nodes if node.fails_over_to_disk and node.node_id not in self.unfit)
        return [node for node in able if engines_on(node, self.card)]

    @property
    def _lost(self) -> list[Seat]:
        """The seats to replace. With a tensor group that is every stage, as groups cannot read experts from disk."""
        is_pipeline = self.old.strategy == "pipeline"
        return [seat for seat in self.old.leads if not is_pipeline or seat.node_id not in self.left.by_id]

    @property
    def _takers(self) -> list[NodeCard]:
        """The candidates to take over the lost layers, which must already store those layers' files.

        Nodes with a replica of the lost seats' KV blocks come first.
        """
        lost = self._lost

        def rank(node: NodeCard) -> tuple[bool, int, NodeId]:
            has_blocks = any(each.seat in lost and not each.is_futile for each in node.backups)
            return not has_blocks, -node.memory_free_bytes, node.node_id

        able = (node for node in self._able if all(stores(node, self.card, it.start, it.end) for it in lost))
        return sorted(able, key=rank)[: _MOST_TAKERS if lost else 1]

    def _pools(self, tokens: int) -> list[Workload]:
        home = self.old.stands_in_for or self.old
        return pool_sizes(Workload(home.context_tokens, home.concurrency), tokens, context_limit(self.card))

    def _seats(self, taker: NodeCard) -> list[Seat]:
        """The seats after `taker` merges the lost layers with its adjacent seats. New seats have no devices yet."""
        old, lost, engines = self.old, self._lost, engines_on(taker, self.card)

        def place(seat: Seat) -> tuple[NodeId, str]:
            engine = old.engine_of(seat)
            if seat not in lost:
                return seat.node_id, engine
            return taker.node_id, engine if engine in engines else engines[0]

        seats: list[Seat] = []
        for (node_id, engine), group in groupby(old.leads, place):
            first, *rest = group
            is_kept = not rest and first not in lost and not first.offload.disk_expert_layers
            new = Seat(node_id, first.start, (first, *rest)[-1].end, engine="" if engine == old.engine else engine)
            seats.append(first if is_kept else new)
        return seats

    def _with_pool(self, seats: Sequence[Seat], tokens: int, pool: Workload) -> Plan | None:
        old = self.old
        placement = replace(
            old,
            seats=tuple(seats),
            strategy="pipeline",
            channel=DIRECT,
            context_tokens=pool.context_tokens,
            concurrency=pool.concurrency,
            activations=old.activations if len(seats) > 1 else "exact",
            draft="",
            auto_draft=None,
            extra_slots=0,
            vision=self.images or (old.vision and seats[0] == old.seats[0]),
            stands_in_for=old.stands_in_for or replace(old, auto_draft=None, extra_slots=0),
        )
        able = [node.node_id for node in self._able]
        placement = with_experts_on_disk(self.card, placement, self.left.nodes, self.chunk_tokens, able)
        if not placement.has_disk_experts:
            return None
        workload = Workload(images=self.images, cached_tokens=tokens)
        verdict = validate_placement(
            placement, self.left, self.card, may_fetch=True, prefill_chunk_tokens=self.chunk_tokens, workload=workload
        )
        return verdict if isinstance(verdict, Plan) else None

    def _known_rate(self, plan: Plan, tokens: int) -> float:
        """The plan's tokens per second, ignoring other programs' load, which may end long before the outage does.

        Unmeasured nodes are assumed to be very slow, so for a plan with such a node only the disk's time counts.
        """
        idle = Topology.of((replace(node, load=0.0) for node in self.left.nodes), self.left.links)
        workload = Workload(plan.placement.context_tokens, plan.placement.concurrency, cached_tokens=tokens)
        seconds = predict_placement(plan.placement, idle, self.card, workload).tpot_seconds
        if not is_measured(idle, plan.placement):
            seconds -= predict_placement(as_if_resident(plan.placement), idle, self.card, workload).tpot_seconds
        return 1 / max(seconds, 1e-6)


def _too_slow(rate: float) -> str:
    return f"it would decode only {format_rate(rate)} tokens/s"


def _token_seconds(plan: Plan) -> float:
    assert plan.prediction is not None
    return plan.prediction.tpot_seconds
