"""Links that open in one direction, or only through a relay."""

from __future__ import annotations

import pytest
import trio

from meshinfer.mesh.mesh import RETURN_SECONDS
from meshinfer.node.reachability import report_unanswered_dial
from tests import slow_except
from tests.sim.whole_agents import three_of
from tests.tools.chaos import Scenario, firewall_scenarios
from tests.tools.chaos_simulation import play

SAMPLE = firewall_scenarios()[::9]


@pytest.mark.ci
@pytest.mark.parametrize("scenario", slow_except(SAMPLE, [SAMPLE[0], SAMPLE[-1]]), ids=[each.name for each in SAMPLE])
def test_every_promise_holds_behind_firewalls(scenario: Scenario) -> None:
    outcome = play(scenario, SAMPLE.index(scenario))
    assert outcome.violations == (), outcome.replay


async def test_a_relayed_link_is_slower_and_survives_its_relay(autojump_clock: trio.testing.MockClock) -> None:
    async with three_of(4) as cluster:
        one, other, *relays = cluster.nodes
        pair = one.node_id, other.node_id
        cluster.network.firewall(pair)
        cluster.network.disconnect(*pair)
        while relays:
            await trio.sleep(20)
            links = one.mesh.topology().link_between
            (relay,) = (node for node in relays if node.node_id == links[pair].relay)
            assert links[pair].latency_seconds > 1.5 * links[one.node_id, relay.node_id].latency_seconds
            relays.remove(relay)
            cluster.kill(relay)


async def test_a_dial_during_an_absence_marks_no_path_as_blocked(autojump_clock: trio.testing.MockClock) -> None:
    async with three_of(2) as cluster:
        one, other = cluster.nodes
        this_node = one.services.this_node
        cluster.network.cut([one.node_id], [other.node_id])
        await trio.sleep(20)
        cluster.network.heal()
        await cluster.settle()
        for expected in (set(), {other.node_id}):
            report_unanswered_dial(this_node, other.node_id)
            assert this_node.blocked_paths.blocked(trio.current_time()) == expected
            await trio.sleep(RETURN_SECONDS)
