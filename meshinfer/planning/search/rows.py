"""Dynamic programming that finds the fastest split of a model's layers over pipeline stages.

Entry p of a *row* is the minimum objective J for running the blocks of layers `[0, p)` on the stages so far.

One more stage turns a row into the next:

    next[e] = min over s of (row[s] + J of a stage [s, e))

The cost of a stage is a difference of prefix sums, and the starts s that fit form a window that slides as e grows. So
a sliding-window minimum computes a row in O(positions), not O(positions²). A cap on the time of a prefill chunk only
makes the windows smaller.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import add

from meshinfer.planning.search.stage_hosts import StageHost

IMPOSSIBLE = 1 << 120
"""The cost of an infeasible choice. It exceeds any sum of real costs, and a few of them can safely be added."""

Row = list[int]


def first_row(host: StageHost, cap: int = IMPOSSIBLE) -> Row:
    """Return the cost of running the first of several stages on `host`, for each end position.

    An entry is IMPOSSIBLE if the stage does not fit or its chunk time exceeds `cap`.
    """
    last = len(host.run) - 1
    once = host.once + host.first_once
    near, far = host.soonest[0], min(host.latest[0], last - 1)
    if cap < IMPOSSIBLE:
        far = min(far, bisect_right(host.chunk, cap - host.chunk_once - host.first_chunk_once) - 1)
    row = [IMPOSSIBLE] * (last + 1)
    if far >= near:
        row[near : far + 1] = [cost + once for cost in host.run[near : far + 1]]
    return row


def grow(row: Row, host: StageHost, cap: int = IMPOSSIBLE, least_end: int = 0) -> Row:
    """Return the costs by end position after appending a middle stage on `host` to the pipeline in `row`.

    Ends before `least_end` are not computed.
    """
    last = len(host.run) - 1
    run, chunk, latest, soonest = host.run, host.chunk, host.latest, host.soonest
    once, budget = host.once, cap - host.chunk_once
    following = [IMPOSSIBLE] * (last + 1)
    # A monotonic queue for the sliding-window minimum: start positions and their costs, both ascending. The front of
    # the queue is at index `head`.
    starts: list[int] = []
    values: list[int] = []
    head = 0
    pushed, furthest = 0, last
    while pushed <= last and row[pushed] >= IMPOSSIBLE:
        pushed += 1
    while furthest > pushed and row[furthest] >= IMPOSSIBLE:
        furthest -= 1
    if pushed > furthest:
        return following
    for end in range(max(pushed + 1, least_end), min(last - 1, latest[furthest]) + 1):
        while pushed < end and soonest[pushed] <= end:
            if row[pushed] < IMPOSSIBLE:
                value = row[pushed] - run[pushed]
                while len(values) > head and values[-1] >= value:
                    values.pop()
                    starts.pop()
                values.append(value)
                starts.append(pushed)
            pushed += 1
        reached = chunk[end] - budget
        while head < len(starts) and (latest[starts[head]] < end or chunk[starts[head]] < reached):
            head += 1
        if head < len(starts):
            following[end] = values[head] + run[end] + once
        elif pushed > furthest:
            break  # No remaining start position can reach this end or a later one.
    return following


def last_row(host: StageHost, cap: int = IMPOSSIBLE) -> Row:
    """Return the cost of running the last of several stages on `host`, for each start position."""
    last = len(host.run) - 1
    run = host.run
    once = host.once + host.last_once + run[last]
    row = [IMPOSSIBLE] * (last + 1)
    first = max(1, bisect_left(host.latest, last))
    if cap < IMPOSSIBLE:
        first = max(first, bisect_left(host.chunk, host.chunk[last] + host.chunk_once - cap))
    final = min(last, bisect_right(host.soonest, last)) - 1
    if final >= first:
        row[first : final + 1] = [once - cost for cost in run[first : final + 1]]
    return row


def least_ends(hosts: Sequence[StageHost], cap: int = IMPOSSIBLE) -> list[int]:
    """For each stage but the last, the earliest end at which the later stages can still hold the remaining blocks."""
    end = len(hosts[0].run) - 1
    ends: list[int] = []
    for host in reversed(hosts[1:]):
        start = bisect_left(host.latest, end)
        if cap < IMPOSSIBLE:
            start = max(start, bisect_left(host.chunk, host.chunk[end] + host.chunk_once - cap))
        end = min(start, end)
        ends.append(end)
    return ends[::-1]


def joined(row: Row, rest: Row) -> int:
    """Minimum total cost over all split positions, of the earlier stages (`row`) plus the last stage (`rest`)."""
    return min(map(add, row, rest, strict=False))


def alone(host: StageHost, cap: int = IMPOSSIBLE) -> int:
    """The cost of a single stage that holds the whole model. IMPOSSIBLE if it does not fit."""
    last = len(host.run) - 1
    fits = host.allows(0, last) and host.chunk_cost(0, last) <= cap
    return host.cost(0, last) if fits else IMPOSSIBLE
