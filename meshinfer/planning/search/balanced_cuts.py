"""Splits the layers of a model over nodes so that all use the same share of their memory: for the objective `fit` only.

The nodes are in pipeline order. The cuts minimise the largest share of a node's free memory, and then the sum of
squared shares. Both steps use integer dynamic programming over (stage, position). A position is an index into
`cut_points.boundaries`.

For the other objectives, which minimise time, see `fastest_cuts`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from meshinfer.planning.capacity.memory import FULL, NodeCapacity

_IMPOSSIBLE = 1 << 200


def balanced_cuts(
    capacities: Sequence[NodeCapacity], bounds: Sequence[int], must_fit: bool = True
) -> tuple[int, ...] | None:
    """Choose split positions `0 = c₀ < c₁ < … < cₙ` that balance the nodes' memory use. None if no split fits.

    No node stays empty. With `must_fit=False`, nodes may exceed their memory, so a refusal can show the shortfall.
    """
    largest = _best(capacities, bounds, FULL if must_fit else _IMPOSSIBLE - 1, max)
    if largest is None:
        return None
    best = _best(capacities, bounds, largest[0], lambda total, share: total + share * share)
    assert best is not None, "the cuts with the smallest largest share satisfy this limit"
    return best[1]


def _best(
    capacities: Sequence[NodeCapacity], bounds: Sequence[int], limit: int, join: Callable[[int, int], int]
) -> tuple[int, tuple[int, ...]] | None:
    """Find the cuts that minimise the nodes' combined memory shares, with no share above `limit`.

    Return (combined value, cuts), or None if no cuts qualify. `join(total, share)` defines how shares are combined.
    Ties go to the latest cuts, so that the result is deterministic.
    """
    last = len(bounds) - 1
    row = [0] + [_IMPOSSIBLE] * last
    came_from: list[list[int]] = []
    for stage, capacity in enumerate(capacities):
        after = len(capacities) - 1 - stage
        starts = [start for start in range(last) if row[start] < _IMPOSSIBLE]
        if not starts:
            return None
        following, back = [_IMPOSSIBLE] * (last + 1), [0] * (last + 1)
        for end in range(starts[0] + 1, last - after + 1) if after else (last,):
            latest = min(end - 1, starts[-1])
            if capacity.share(bounds[latest], bounds[end]) > limit and latest == starts[-1]:
                break  # The stage exceeds the memory limit, and a later end would only make it larger.
            for start in range(latest, starts[0] - 1, -1):
                share = capacity.share(bounds[start], bounds[end])
                # Stop here, because an earlier start would only make the stage need more of the node's memory.
                if share > limit or join(0, share) >= following[end]:
                    break
                total = join(row[start], share)
                if total < following[end]:
                    following[end], back[end] = total, start
        row = following
        came_from.append(back)
    if row[last] >= _IMPOSSIBLE:
        return None
    cuts = [last]
    for back in reversed(came_from):
        cuts.append(back[cuts[-1]])
    return row[last], tuple(reversed(cuts))
