"""Nodes whose clocks differ by hours behave exactly as with correct clocks: the same bytes at the same times.

So no node ever compares a time from another node with its own clock: that would be off by an hour.
"""

from __future__ import annotations

import random
import re
import time

import pytest
import trio

from meshinfer.extras.simulator.clocks import NodeClocks, later_clock, separate_clocks, shared_time
from meshinfer.extras.simulator.network import SimNetwork
from tests import slow_except
from tests.tools.chaos import HOUR_SECONDS, scenarios
from tests.tools.chaos_simulation import play

SCENARIOS = {scenario.name: scenario for scenario in scenarios()}


def trace(name: str, clocks: dict[str, NodeClocks]) -> list[str]:
    """All events of a run: messages, steps, and the clients' tokens with their times. Sorted, since ties may differ."""
    events: list[str] = []
    outcome = play(SCENARIOS[name], 1, clocks, events.append)
    assert outcome.violations == ()
    # The token of a channel is truly random, and so is the nonce of an encrypted cache block.
    events = [re.sub(r"(gets (channel|block-chunk)) .*", r"\1", line) for line in events]
    return [*sorted(events), *(repr(answer) for answer in outcome.answers), repr(outcome.settled_seconds)]


@pytest.mark.ci
@pytest.mark.parametrize(
    "name",
    slow_except(
        [
            "kill middle, and planner during the repair",
            "stop first for 10 s",
            "split for 10 s",
            "kill and restart middle",
            "freeze runner of last",
        ],
        ["kill and restart middle"],
    ),
)
def test_run_does_not_depend_on_the_nodes_clocks(name: str) -> None:
    odd = HOUR_SECONDS + 0.46875  # not a multiple of any interval that a node uses
    apart = {f"node{i}": NodeClocks((i - 2) * odd, (3 - i) * odd) for i in range(6)}
    right = trace(name, {})
    assert len(right) > 500
    assert trace(name, apart) == right


def test_each_node_reads_its_own_clock() -> None:
    """Otherwise, for example if a handler read its caller's clock, the test above could not fail."""
    ahead, behind = NodeClocks(HOUR_SECONDS, 0.0), NodeClocks(-HOUR_SECONDS, 0.0)
    read: dict[str, float] = {}

    async def main() -> None:
        network = SimNetwork(random.Random(1))
        one, other = network.add("one"), network.add("other")

        async def handle(caller: str, payload: bytes) -> bytes:
            del caller
            read["handler"] = trio.current_time() - shared_time()
            return payload

        other.serve("ping", handle)
        async with trio.open_nursery() as nursery:
            with behind.worn():
                await nursery.start(other.run)
            with ahead.worn():
                await nursery.start(one.run)
                await one.dial(other.addresses()[0], None, 1.0)
                await one.call(other.node_id, "ping", b"", 1.0)
                read["caller"] = trio.current_time() - shared_time()
                until, wall = trio.current_time() + 2.0, time.time()
                await trio.sleep_until(until)
                read["late"] = trio.current_time() - until
                ahead.wall_ahead_seconds += HOUR_SECONDS
                read["stepped"] = time.time() - wall
            read["outside"] = trio.current_time() - shared_time()
            nursery.cancel_scope.cancel()

    with separate_clocks():
        trio.run(main, clock=later_clock())
    assert read.pop("stepped") == pytest.approx(HOUR_SECONDS + 2.0)
    assert read == {"handler": -HOUR_SECONDS, "caller": HOUR_SECONDS, "late": 0.0, "outside": 0.0}
