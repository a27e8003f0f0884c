"""Idle agents that have served requests do not accumulate memory or tasks."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator

import pytest
import trio

from meshinfer.extras.simulator.cluster import Cluster, SimNode
from tests.sim.whole_agents import three_of

SETTLED_SECONDS = 120.0
"""Time until unused resources are freed: links after a minute, warm layers after twenty seconds."""
IDLE_SECONDS = 600.0


def parts(thing: object) -> Iterator[tuple[str, object]]:
    """The attributes of a meshinfer object, or the entries of a container, by name."""
    if isinstance(thing, dict):
        yield from (("", value) for value in thing.values())
    elif isinstance(thing, list | tuple | set | frozenset | deque):
        yield from (("", value) for value in thing)
    elif type(thing).__module__.startswith("meshinfer."):
        slots = {name for kind in type(thing).__mro__ for name in getattr(kind, "__slots__", ())}
        names = slots | getattr(thing, "__dict__", {}).keys()
        yield from ((f"{type(thing).__name__}.{name}", getattr(thing, name, None)) for name in sorted(names))


def sizes(*roots: object) -> Counter[str]:
    """The number of entries in all containers reachable from `roots`, by the attribute that holds them."""
    found: Counter[str] = Counter()
    seen: set[int] = set()
    waiting = [("", root) for root in roots]
    while waiting:
        where, thing = waiting.pop()
        if id(thing) in seen:
            continue
        seen.add(id(thing))
        if isinstance(thing, dict | list | set | frozenset | deque):
            found[where] += len(thing)
        waiting += [(name or where, part) for name, part in parts(thing)]
    return found


def tasks(node: SimNode) -> Counter[str]:
    found: Counter[str] = Counter()
    waiting = [node.nursery] if node.nursery else []
    while waiting:
        for task in waiting.pop().child_tasks:
            found[f"task {task.name}"] += 1
            waiting += task.child_nurseries
    return found


def held(cluster: Cluster) -> dict[str, Counter[str]]:
    return {node.name: tasks(node) + sizes(node.services, node.mesh) for node in cluster.nodes}


@pytest.mark.slow
async def test_idle_agents_do_not_grow(autojump_clock) -> None:
    async with three_of(4) as cluster:
        for seed, node in enumerate(cluster.nodes):
            await cluster.ask(node, cluster.request((1, 2), 5, seed))
        await trio.sleep(SETTLED_SECONDS)
        before = held(cluster)
        await trio.sleep(IDLE_SECONDS)
        after = held(cluster)
    assert sum(had["SeatLedger._seats"] for had in before.values()) >= 3, "the search finds private containers"
    for name, had in before.items():
        assert {what: (had[what], count) for what, count in after[name].items() if count > had[what]} == {}
