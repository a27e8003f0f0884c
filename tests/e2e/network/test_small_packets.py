"""Two real agents serve a model that needs both, and their link begins to lose large packets in one direction."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from meshinfer.base.units import MIB
from meshinfer.extras.simulator.guarantees import ObservedAnswer
from meshinfer.wire.warning_topics import WarningTopic
from tests.tools.real_agents.agent_group import MODEL, AgentGroup, agent_group, get, instances, wait_for
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.real_agents.wifi import WifiLaptops

pytestmark = [
    pytest.mark.ci,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
    pytest.mark.timeout(400),
]

Room = AgentGroup[WifiLaptops]


def _segment_sizes(room: Room) -> list[int]:
    sockets = room.machines.run("n0", "ss", "-Htni", "state", "established", "dst", room.machines.host("n1"))
    return [int(size) for size in re.findall(r"\bmss:(\d+)", sockets)]


def _topics(room: Room) -> set[str]:
    return {node.get("warning_topic", "") for node in get(room.agents["n0"], "/topology")["nodes"].values()}


def _answers(room: Room, prompt: str) -> None:
    answer = ObservedAnswer(prompt, (), 120.0, 0.0)
    ask(room.agents["n0"].url, Question(prompt, 4).body(MODEL), answer)
    assert answer.succeeded, answer.said
    assert len({seat["node_id"] for seat in instances(room.agents["n0"])[0]["seats"]}) == 2


def test_laptops_answer_over_a_link_that_loses_large_packets(
    model_store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHINFER_ENGINE", "mlx")
    with agent_group(WifiLaptops, model_store, 2, 180 * MIB) as room:
        _answers(room, "Name a colour.")
        assert min(_segment_sizes(room)) > 1280
        rule = "iifname wlan0 meta length > 1280 drop"
        room.machines.run(
            "n1", "nft", f"table inet mtu {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        )
        wait_for("small packets are used", 120, lambda: _topics(room) == {WarningTopic.SMALL_PACKETS})
        room.wait_settled()
        _answers(room, "What is the capital of France?")
        assert "stalls on large packets" in room.agents["n0"].log()
