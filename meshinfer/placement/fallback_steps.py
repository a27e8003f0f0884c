"""The order in which placement requests are tried when memory is short (`planning.capacity.fallbacks`).

Real placements (`eviction`) and dry runs use the same order.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from meshinfer.planning.capacity.fallbacks import (
    Permit,
    last_resort_permits,
    permit_8_bits,
    pool_steps,
    spares_slow_node,
)
from meshinfer.planning.plan import Preview
from meshinfer.wire.messages import Place


def sparing_count(asks: Sequence[Place], usual_tokens: int) -> int:
    """Return how many of the placement requests `asks` to try before evicting another model.

    A smaller KV pool is preferred to an eviction, as long as it holds `usual_tokens`, the default context length.
    """
    return max(1, sum(each.workload.pool_tokens >= usual_tokens for each in asks))


def in_8_bits(asks: Sequence[Place]) -> list[Place]:
    """The placement requests without a fixed KV format, changed to allow an 8-bit KV cache."""
    return _permitted(asks, permit_8_bits)


def last_resorts(asks: Sequence[Place]) -> list[Place]:
    """Relax `asks` to allow the next memory-saving measure, such as an 8-bit KV cache. Empty if none is left."""
    return next(filter(None, (_permitted(asks, permit) for permit in last_resort_permits())), [])


def _permitted(asks: Sequence[Place], permit: Permit) -> list[Place]:
    return [
        replace(request, constraints=wider)
        for request in asks
        if request.placement is None and (wider := permit(request.constraints)) != request.constraints
    ]


@dataclass(frozen=True, slots=True)
class Ladder:
    """Placement requests for one model with decreasing KV pool sizes, grouped by `fallbacks.pool_steps`."""

    asks: Sequence[Place]
    sparing: int | None = None

    @property
    def in_free_memory(self) -> Sequence[Place]:
        """The placement requests to try before evicting any model."""
        return pool_steps(self.asks, self.sparing, evicts=False)[-1]

    @property
    def evicting_steps(self) -> list[Sequence[Place]]:
        return pool_steps(self.asks, self.sparing, evicts=True)


def ladders_for(asks: Sequence[Place], sparing: int | None = None) -> list[Ladder]:
    """List the groups of placement requests to try, in order.

    The first group is `asks` unchanged. Each later group allows one more memory-saving measure from `last_resorts`.
    """
    return [Ladder(asks, sparing), *ladders_for(last_resorts(asks), sparing)] if asks else []


async def without_slow_asks(
    asks: Sequence[Place], usual_tokens: int, preview_of: Callable[[Place], Awaitable[Preview]]
) -> Sequence[Place]:
    """Skip placement requests that need a slow node, if a KV pool of `usual_tokens` fits without that node.

    Otherwise a slow laptop that joins would get layers, only because its memory allows a larger or higher-precision KV
    cache.
    """
    if asks[0].placement or asks[0].is_fixed:
        return asks
    ladders = ladders_for(asks, sparing_count(asks, usual_tokens))
    *earlier, last = (ladder.asks[at:] for ladder in ladders for at in range(len(ladder.in_free_memory)))
    smallest, has_skipped = await preview_of(last[0]), False
    if not smallest.plans or smallest.evicts:
        return asks
    for rest in earlier:
        preview = await preview_of(rest[0])
        if preview.plans and not preview.evicts:
            if not spares_slow_node(smallest, preview):
                return rest if has_skipped else asks
            has_skipped = True
    return last if has_skipped else asks


async def preview_first(
    asks: Sequence[Place], preview_of: Callable[[Place], Awaitable[Preview]]
) -> tuple[Place, Preview]:
    """Return the placement request that a user's load would choose, with its preview.

    Within each fallback step, the request that evicts the fewest models is chosen. If nothing fits, the result is the
    smallest request that still holds the default context, and its preview explains the refusal.
    """
    previews: dict[Place, Preview] = {}

    async def cached(request: Place) -> Preview:
        if request not in previews:
            previews[request] = await preview_of(request)
        return previews[request]

    usual_tokens = asks[0].workload.context_tokens
    asks = await without_slow_asks(asks, usual_tokens, cached)
    ladders = ladders_for(asks, sparing_count(asks, usual_tokens))
    for ladder in ladders:
        for request in ladder.in_free_memory:
            preview = await cached(request)
            if preview.plans and not preview.evicts:
                return request, preview
        for step in ladder.evicting_steps:
            if possible := [(request, preview) for request in step if (preview := await cached(request)).plans]:
                return min(possible, key=lambda each: len(each[1].evicts))
    refused = ladders[-1].in_free_memory[-1]
    return refused, previews[refused]
