"""Finds the layer split that minimises the request time J for a given node order. Ties go to the most free memory.

J is a sum over stages and hops plus k times the *bottleneck*, the slowest stage or transfer of a prefill chunk
(`objective`). Dynamic programming (`rows`) minimises the sum under a cap on the bottleneck. So `quickest_cuts` tries
one cap after another, from loose to tight, first in coarse steps and then in fine ones around the best. The sum rises
as the cap falls. The search stops once the sum is too high to beat the best J, even with the smallest possible
bottleneck. `cuts_near` tries only a few caps near an estimate, for searches that compare many orders.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import pairwise

from meshinfer.planning.capacity.memory import FULL
from meshinfer.planning.search.rows import IMPOSSIBLE, Row, alone, first_row, grow, joined, last_row, least_ends
from meshinfer.planning.search.stage_hosts import StageHost

COARSE, FINE = 16, 100
"""Divisors for the coarse and fine steps by which the search lowers its cap on the slowest stage's chunk time.

Each new cap is 1/16 or 1/100 below the previous bottleneck, and at least one picosecond below it.
"""
NEAR_STEPS = 3
"""How often `cuts_near` may tighten its cap on the slowest stage's time, as long as the request time falls."""
FEW_BLOCKS = 32
"""For models with at most this many layer blocks, the search tries every possible time of the slowest stage.

With few blocks, the objective J has many local minima.
"""
SHARE_STEPS = 64
"""`with_headroom` compares nodes' memory use in steps of 1/`SHARE_STEPS` of their free memory."""


@dataclass(frozen=True, slots=True)
class Cuts:
    """A split of the model's layers into pipeline stages, with its cost."""

    cost: int
    """The predicted request time (objective J) with this layer split, in picoseconds."""
    positions: tuple[int, ...]
    """The cut positions as indices into `cut_points.boundaries`, including the model's start and end."""
    bottleneck: int
    """Time of a prefill chunk in the slowest stage or transfer."""


def quickest_cuts(
    hosts: Sequence[StageHost], hops: int, slowest_transfer: int, further_chunks: int, rival: int = IMPOSSIBLE
) -> Cuts | None:
    """Find the layer split that minimises the request time (objective J). None if no split fits.

    Args:
        hosts: the stages' hosts, in pipeline order.
        hops: J of all hops, including the return to the first stage.
        slowest_transfer: longest transmission time of a prefill chunk between stages.
        further_chunks: the weight k of the bottleneck time in J.
        rival: J of a known solution. Caps that cannot lead to a lower J are skipped.
    """
    under = partial(_under, hosts, hops, slowest_transfer, further_chunks)
    uncapped = under(IMPOSSIBLE)
    if uncapped is None or not further_chunks or uncapped.bottleneck <= slowest_transfer:
        return uncapped
    least = max(slowest_transfer, _least_bottleneck(hosts))
    best = uncapped
    least_sum = uncapped.cost - further_chunks * uncapped.bottleneck
    # If the slowest stage takes longer than this, even the cheapest split cannot beat the best known cost.
    loose = min(uncapped.bottleneck, (min(best.cost, rival) - least_sum) // further_chunks)
    few = len(hosts[0].run) - 1 <= FEW_BLOCKS
    for part in (IMPOSSIBLE,) if few else (COARSE, FINE):
        cap = loose
        # The fine pass searches only within one coarse step of the best bottleneck so far.
        tight = best.bottleneck - best.bottleneck // COARSE if part == FINE else least
        while cap >= tight:
            found = under(cap)
            if found is None:
                break
            best = min(best, found, key=lambda cuts: (cuts.cost, cuts.positions))
            if found.cost - further_chunks * (found.bottleneck - least) >= best.cost:
                break
            cap = found.bottleneck - 1 - found.bottleneck // part
        loose = min(loose, best.bottleneck + best.bottleneck // COARSE, (best.cost - least_sum) // further_chunks)
    return best


def cuts_near(
    hosts: Sequence[StageHost],
    hops: int,
    slowest_transfer: int,
    further_chunks: int,
    level: float,
    enough: float = 0.0,
) -> Cuts | None:
    """Find nearly optimal cuts quickly, or return None if none fit.

    Only a few caps on the bottleneck time are tried, near the estimate `level`. The search stops early once the
    objective J is at most `enough`.
    """
    under = partial(_under, hosts, hops, slowest_transfer, further_chunks)
    if not further_chunks:
        return under(IMPOSSIBLE)
    last = len(hosts[0].run) - 1
    # Add half a layer block's time to the cap, because the estimate `level` assumes that blocks are divisible.
    block = max(host.chunk[-1] for host in hosts) // (2 * last)
    cap = max(slowest_transfer, int(level) + block)
    best = under(cap) or under(cap + cap // COARSE + block) or under(IMPOSSIBLE)
    for _ in range(NEAR_STEPS):
        if best is None or best.bottleneck <= slowest_transfer or best.cost <= enough:
            break
        lower = under(best.bottleneck - 1)
        if lower is None or lower.cost >= best.cost:
            break
        best = lower
    return best


def _least_bottleneck(hosts: Sequence[StageHost]) -> int:
    """Lower bound on the slowest stage's chunk time, reached if layers were divisible and perfectly balanced."""
    wholes = [host.chunk[-1] for host in hosts]
    return int(1 / sum(1 / max(1, whole) for whole in wholes))


def _under(hosts: Sequence[StageHost], hops: int, slowest_transfer: int, further_chunks: int, cap: int) -> Cuts | None:
    """The layer split with the least total stage cost, given that no stage exceeds `cap` for a prefill chunk."""
    found = _least_sum(hosts, cap)
    if found is None:
        return None
    total, positions = found
    chunks = (host.chunk_cost(*blocks) for host, blocks in zip(hosts, pairwise(positions), strict=True))
    bottleneck = max(slowest_transfer, *chunks)
    return Cuts(total + hops + further_chunks * bottleneck, positions, bottleneck)


def with_headroom(
    hosts: Sequence[StageHost], cuts: Cuts, share: Callable[[int, int, int], int], further_chunks: int
) -> Cuts:
    """Among layer splits as fast as `cuts`, find the one that leaves the most memory free on the fullest node.

    Args:
        hosts: the stages' hosts, in pipeline order.
        cuts: cuts with the minimum J.
        share: maps (stage index, start, end) to the fraction of the node's free memory that the stage needs, in units of 1/FULL.
        further_chunks: the weight of the bottleneck time in J.
    """
    # If the objective includes the bottleneck time, the new cuts must not raise it.
    stages = [host.capped(cuts.bottleneck) for host in hosts] if further_chunks else list(hosts)
    base = _least_sum(stages)
    assert base is not None, "`cuts` satisfies the cap"
    share = cache(share)
    positions = cuts.positions
    fullest = max(share(place, a, b) for place, (a, b) in enumerate(pairwise(positions)))
    low, high = 0, -(-fullest * SHARE_STEPS // FULL)
    # First try a limit just below the fullest node's memory fraction. That usually fails, ending the bisection.
    middle = high - 1
    while high - low > 1:
        limit = middle * FULL // SHARE_STEPS
        found = _least_sum([_within(host, place, share, limit) for place, host in enumerate(stages)])
        if found is not None and found[0] == base[0]:
            positions, high = found[1], middle
        else:
            low = middle
        middle = (low + high) // 2
    return replace(cuts, positions=positions)


def _least_sum(hosts: Sequence[StageHost], cap: int = IMPOSSIBLE) -> tuple[int, tuple[int, ...]] | None:
    """The least total stage cost and its cut positions, with no chunk time above `cap`. None if no cuts fit."""
    last = len(hosts[0].run) - 1
    if len(hosts) == 1:
        cost = alone(hosts[0], cap)
        return (cost, (0, last)) if cost < IMPOSSIBLE else None
    ends = least_ends(hosts, cap)
    first = first_row(hosts[0], cap)
    rows: list[Row] = [[IMPOSSIBLE] * ends[0] + first[ends[0] :]]
    for host, end in zip(hosts[1:-1], ends[1:], strict=True):
        rows.append(grow(rows[-1], host, cap, end))
    rest = last_row(hosts[-1], cap)
    total = joined(rows[-1], rest)
    if total >= IMPOSSIBLE:
        return None
    # Among splits of equal cost, take the one that gives the last stage the fewest layers.
    position = max(at for at in range(last + 1) if rows[-1][at] + rest[at] == total)
    positions = [last, position]
    for stage in range(len(hosts) - 2, 0, -1):
        host, row = hosts[stage], rows[stage - 1]
        wanted = rows[stage][position] - host.once - host.run[position]
        run, soonest = host.run, host.soonest
        # Backtrack to this stage's latest start position that yields its cost in the table and satisfies `soonest`.
        # Memory and the time cap need no check, because a later start only makes the stage smaller.
        position = next(
            at for at in range(position - 1, -1, -1) if row[at] - run[at] == wanted and soonest[at] <= position
        )
        positions.append(position)
    return total, (*reversed([*positions, 0]),)


def _within(host: StageHost, place: int, share: Callable[[int, int, int], int], limit: int) -> StageHost:
    """A copy of `host`, limited to stages whose share of the free memory is at most `limit`."""
    latest: list[int] = []
    end = 0
    for start, furthest_end in enumerate(host.latest):
        end = max(end, start)
        while end < furthest_end and share(place, start, end + 1) <= limit:
            end += 1
        latest.append(min(end, furthest_end))
    return replace(host, latest=tuple(latest))
