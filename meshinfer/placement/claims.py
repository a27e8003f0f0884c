"""Decides which model gets the memory when not all models fit. The same rule covers requests, batches and embeddings.

A request whose model needs the memory of busy models puts a *claim* on its node's card. Each node applies the claims of
all cards to its own requests for the models that hold the memory:

| the claim is   | running requests              | new requests                        |
|----------------|-------------------------------|-------------------------------------|
| more urgent    | are preempted, and resume     | wait                                |
| equally urgent | run to their end              | wait, once their model's turn ends  |
| less urgent    | run to their end              | start                               |

A *turn* is the time slice for which a model keeps contested memory against equally urgent claims. A request's *rank* is
its effective priority, and a lower number wins. It starts as the request's priority class. A guest's claim never
outranks an ordinary or interactive request of the owner.

Aging prevents starvation: a request that has waited for many turns is promoted to a better rank, which it keeps for a
part of a turn once it runs. Its claim blocks requests of a more urgent class only for a part of each turn, because the
running response that it waits for may take an hour.

The functions are pure. `MemoryClaims` applies them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Literal

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.ids import ModelId
from meshinfer.node.this_node import ThisNode
from meshinfer.topology.card import MAX_CLAIMS, MemoryClaim, NodeCard

_LOAD_BYTES_PER_SECOND = 50e6
"""Models that compete for memory get time slices, each as long as reading the largest model at this rate.

That is about ten times as long as loading that model from an SSD.
"""
_TURN_SECONDS = 20.0, 300.0
"""Bounds of a model's time slice in contested memory. Longer slices need fewer reloads, but delay other models."""
_GAP_TURNS = 0.1
"""During its time slice, a model is evicted only after it has been idle for this fraction of the slice.

This keeps it loaded in the gap between two consecutive requests.
"""
_ORDINARY_TURNS, _STARVED_TURNS = 6, 12
"""Priority aging: time slices of waiting for memory before a request gets ordinary priority, and then the highest."""
_KEPT_TURNS = 0.25
"""Once it runs, a request keeps the priority that it has gained by waiting for this fraction of a time slice."""
_STARVED_RANK = -2
_REVIEW_SECONDS = 0.25
"""How often pending claims on busy models' memory are re-evaluated, because priorities age and time slices expire."""
_KEEP_ALIVE_SECONDS = 1.0
_MOST_FOLLOWING_SECONDS = 10.0
"""Maximum retry interval of a request that waits for memory while another request for its model does the retrying."""

_Verdict = Literal["run", "hold", "preempt"]


def model_bytes(cards: Iterable[NodeCard], model_ids: Collection[str]) -> int:
    """The file size of the largest model in `model_ids`. 0 if no node stores any of them."""
    sizes = [0]
    for card in cards:
        sizes += (each.file_bytes for each in card.models if each.model_id in model_ids)
        sizes += (each.model_bytes for each in (*card.parts, *card.rank_parts) if each.model_id in model_ids)
    return max(sizes)


def _rank(urgency: int, waited_turns: float) -> int:
    if waited_turns >= _STARVED_TURNS:
        return _STARVED_RANK
    return min(urgency, 0) if waited_turns >= _ORDINARY_TURNS else urgency


def _verdict(claim: MemoryClaim, work: MemoryClaim, *, has_turn: bool, is_draining: bool) -> _Verdict:
    """Decide whether another model's `claim` on memory preempts the request `work`, delays it or lets it run.

    While `is_draining`, a claim that was promoted by waiting also holds back requests of a more urgent class.
    """
    if work.model_id not in claim.holders:
        return "run"
    spares_owner = claim.is_guest and not work.is_guest and work.urgency <= 0
    rank = max(claim.rank, work.urgency) if spares_owner else claim.rank
    if rank < work.rank:
        return "preempt"
    if work.urgency < claim.urgency and (not is_draining or (spares_owner and work.urgency < 0)):
        return "run"
    return "hold" if rank == work.rank and not (has_turn and claim.respects_turns) else "run"


@dataclass(frozen=True, slots=True)
class _LastClaim:
    """The latest claim on memory that was made for a model that is still loaded."""

    urgency: int
    seen_at: float
    was_contested: bool
    """Whether the model had to wait for a busy model's memory. Only then does it get a protected time slice."""


@dataclass(eq=False, slots=True)
class ModelUse:
    """One request's state in the competition of models for memory. `MemoryClaims` updates it."""

    work: MemoryClaim
    """The request's claim on other models' memory, in the form in which this node gossips it."""
    is_claiming: bool = False
    waiting_since: float = math.inf
    running_since: float = math.inf
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The scope of the request's attempts, which a preemption cancels."""


class MemoryClaims:
    """Decides by priority which model gets contested memory. `run` must be running.

    It gossips the memory claims of this node's requests, and delays or preempts them for the claims of any node.
    """

    def __init__(self, this_node: ThisNode) -> None:
        self._this_node = this_node
        self._uses: dict[ModelUse, None] = {}
        """The requests in flight, the oldest first."""
        self._last: dict[str, _LastClaim] = {}
        self._seen: list[MemoryClaim] = []
        self._risen_since = math.inf
        """Since when priority aging has raised some request that waits for memory, on any node. Infinite if none."""
        self._announced: tuple[MemoryClaim, ...] = ()
        self._changes = ChangeSignal()

    async def run(self) -> None:
        watch = self._this_node.mesh.changes()
        while True:
            self._review()
            with trio.move_on_after(_REVIEW_SECONDS if self._seen else math.inf):
                await watch.changed()

    # --- a request ------------------------------------------------------------------------------

    @contextmanager
    def using(
        self, model_id: str, urgency: int = 0, *, is_guest: bool = False, respects_turns: bool = True
    ) -> Generator[ModelUse]:
        """Register a request, whose `priority_class` is `urgency`. Leaving the context withdraws its memory claim."""
        use = ModelUse(MemoryClaim(model_id, (), urgency, urgency, is_guest, respects_turns))
        self._uses[use] = None
        try:
            yield use
        finally:
            self._withdraw(use)
            del self._uses[use]

    async def await_turn(self, use: ModelUse, keep_alive: Callable[[], None]) -> trio.CancelScope:
        """Delay a new or preempted request while other models claim its model's memory. Returns its cancel scope."""
        self._withdraw(use)
        now = trio.current_time()
        if now >= use.running_since + _KEPT_TURNS * self._turn_seconds():
            use.waiting_since = math.inf
        use.running_since = math.inf
        while self._verdicts(use, self._in_view()) - {"run"}:
            use.waiting_since = min(use.waiting_since, now)
            keep_alive()
            with trio.move_on_after(_KEEP_ALIVE_SECONDS):
                await self._changes.wait()
        use.scope = trio.CancelScope()
        return use.scope

    def claim(self, use: ModelUse, holders: Collection[ModelId]) -> None:
        """Announce that a request waits for the memory of the busy models `holders`, in addition to earlier ones.

        If `holders` is empty, the request's claim is withdrawn.
        """
        if not holders:
            self._withdraw(use)
            return
        now = trio.current_time()
        # The request was already running, and now needs memory because its KV cache pool must grow or its instance was
        # lost. Its wait starts anew.
        if use.running_since < now:
            use.waiting_since = use.running_since = math.inf
        use.is_claiming, use.waiting_since = True, min(use.waiting_since, now)
        use.work = replace(use.work, holders=tuple(sorted({*use.work.holders, *holders})))
        self._announce()

    def _withdraw(self, use: ModelUse) -> None:
        if use.is_claiming:
            use.is_claiming, use.work = False, replace(use.work, holders=())
            self._announce()
            self._changes.notify()

    def begin(self, use: ModelUse) -> None:
        """Record that a request has a ready instance, and withdraw its claim on other models' memory."""
        self._withdraw(use)
        use.running_since = min(use.running_since, trio.current_time())

    async def pause(self, use: ModelUse, keep_alive: Callable[[], None]) -> None:
        """Delay the next attempt of a low-priority request that waits for a busy model's memory.

        Each attempt runs the planner, and a batch's forty requests may wait for an hour while a chat has the memory.
        """
        if not use.is_claiming or self._ranked(use).rank <= 0:
            return

        def first() -> ModelUse:
            same = (each for each in self._uses if each.is_claiming and each.work.model_id == use.work.model_id)
            return min(same, key=lambda each: each.work.urgency)

        leader, follows = first(), first() is not use
        with trio.move_on_after(_MOST_FOLLOWING_SECONDS if follows else _KEEP_ALIVE_SECONDS):
            while first() is leader:
                keep_alive()
                with trio.move_on_after(_KEEP_ALIVE_SECONDS):
                    await self._changes.wait()

    # --- evictions ------------------------------------------------------------------------------

    def is_awaited(self, model_id: ModelId) -> bool:
        """Whether a request on any node waits for this model's memory."""
        return any(model_id in each.holders for each in self._in_view())

    def least_idle_seconds(self, holder_id: ModelId, model_id: ModelId) -> float:
        """How long a model must have been idle before this node's requests for another one may evict it."""
        last = self._last.get(holder_id)
        wanting = [self._ranked(each) for each in self._uses if each.work.model_id == model_id]
        if not (last and wanting and all(each.respects_turns for each in wanting)):
            return 0.0
        rank, turn = min(each.rank for each in wanting), self._turn_seconds(model_id)
        if rank > max(0, last.urgency):  # a less urgent request must not evict a chat whose user is typing
            return turn
        return _GAP_TURNS * turn if rank >= last.urgency and self._has_turn(holder_id) else 0.0

    def note_eviction(self, model_id: ModelId) -> None:
        """Tell all nodes how urgent the requests are for which idle models are being evicted."""
        for use in self._uses:
            use.is_claiming |= use.work.model_id == model_id and use.running_since == math.inf
        self._announce()

    # --- the view -------------------------------------------------------------------------------

    def _in_view(self) -> list[MemoryClaim]:
        return [claim for card in self._this_node.mesh.topology().nodes for claim in card.claims]

    def _turn_seconds(self, *wanted: str) -> float:
        cards, (least, most) = self._this_node.mesh.topology().nodes, _TURN_SECONDS
        models = {*wanted, *(each.model_id for card in cards for each in (*card.placements, *card.claims))}
        return min(max(model_bytes(cards, models) / _LOAD_BYTES_PER_SECOND, least), most)

    def _has_turn(self, model_id: str) -> bool:
        last = self._last.get(model_id)
        if not (last and last.was_contested) or any(each.model_id == model_id and each.holders for each in self._seen):
            return False
        return trio.current_time() < last.seen_at + self._turn_seconds()

    def _ranked(self, use: ModelUse) -> MemoryClaim:
        now = trio.current_time()
        if use.waiting_since == math.inf:
            return use.work
        turn = self._turn_seconds(use.work.model_id)
        if now >= use.running_since + _KEPT_TURNS * turn:
            return use.work
        waited_turns = (min(now, use.running_since) - use.waiting_since) / turn
        return replace(use.work, rank=_rank(use.work.urgency, waited_turns))

    def _verdicts(self, use: ModelUse, claims: Iterable[MemoryClaim]) -> set[_Verdict]:
        if not (rivals := [each for each in claims if use.work.model_id in each.holders]):
            return set()
        work, has_turn = self._ranked(use), self._has_turn(use.work.model_id)
        turns = max(0.0, trio.current_time() - self._risen_since) / self._turn_seconds()
        return {_verdict(each, work, has_turn=has_turn, is_draining=turns % 1 < _KEPT_TURNS) for each in rivals}

    def _review(self) -> None:
        now, before, self._seen = trio.current_time(), self._seen, self._in_view()
        has_risen = any(each.rank < each.urgency for each in self._seen)
        self._risen_since = min(self._risen_since, now) if has_risen else math.inf
        if self._last:
            loaded = {each.model_id for card in self._this_node.mesh.topology().nodes for each in card.placements}
            self._last = {model_id: each for model_id, each in self._last.items() if model_id in loaded}
        for model_id in {each.model_id for each in self._seen}:
            own = [each for each in self._seen if each.model_id == model_id]
            # A model's requests withdraw their memory claims one by one as they start. Merge with the previous record,
            # so that the model keeps the highest priority among them.
            earlier = self._last.get(model_id) if any(each.model_id == model_id for each in before) else None
            urgency = min(*(each.urgency for each in own), earlier.urgency if earlier else math.inf)
            was_contested = any(each.holders for each in own) or bool(earlier and earlier.was_contested)
            self._last[model_id] = _LastClaim(int(urgency), now, was_contested)
        for use in self._uses if self._seen else ():
            if "preempt" in self._verdicts(use, self._seen):
                use.scope.cancel()
        if self._seen != before:
            self._changes.notify()

    def _announce(self) -> None:
        merged: dict[MemoryClaim, set[ModelId]] = {}
        for claim in (self._ranked(each) for each in self._uses if each.is_claiming):
            merged.setdefault(replace(claim, holders=()), set()).update(claim.holders)
        ranked = sorted(merged, key=lambda each: (each.rank, each.is_guest, each.model_id, each.urgency))[:MAX_CLAIMS]
        claims = tuple(replace(each, holders=tuple(sorted(merged[each]))[:MAX_CLAIMS]) for each in ranked)
        if claims != self._announced:
            self._announced = claims
            self._this_node.announce(claims=claims)
