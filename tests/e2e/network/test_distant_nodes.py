"""Three real agents with long round trips, loss and stalls."""

from __future__ import annotations

import time
from functools import partial
from itertools import cycle
from pathlib import Path

import pytest

from tests.e2e.mesh import FRANCE, ask
from tests.tools.real_agents.agent_group import agent_group, get, instances, wait_for
from tests.tools.real_agents.wifi import Radio, WifiLaptops

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
]


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("rtt_seconds", "minutes"), [(0.15, 10), (0.3, 1)])
def test_the_mesh_stays_whole_and_answers(model_store: Path, rtt_seconds: float, minutes: int) -> None:
    radio = Radio(30e6, rtt_seconds, jitter_seconds=0.005, loss=0.005, stall_seconds=0.3, stall_period_seconds=10)
    with agent_group(partial(WifiLaptops, radio=radio), model_store, 3) as group:
        agents = list(group.agents.values())

        def are_measured() -> bool:
            nodes = get(agents[0], "/topology")["nodes"].values()
            return all(link.get("bandwidth_gbps") for node in nodes for link in node["links"].values())

        wait_for("all links are measured", 180, are_measured)
        group.place(group.node_ids())
        begun, origins = time.time(), cycle(agents)
        while time.time() < begun + 60 * minutes:
            assert "Paris" in ask(next(origins).url, FRANCE)
            assert [len(get(agent, "/topology")["nodes"]) for agent in agents] == [3, 3, 3]
        assert [line for _, line in group.story(begun) if "is lost" in line or "reachable only" in line] == []
        assert [len(instance["seats"]) for instance in instances(agents[0])] == [3]
