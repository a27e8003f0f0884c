"""Two agents answer as a tensor group, and no child process survives a killed agent. Runs on every system."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.models.pull import pull
from meshinfer.models.random_model import LlamaShape, token_ids, write_random_model
from meshinfer.models.store import ModelStore
from tests.e2e.mesh import client
from tests.tools.chaos import Form
from tests.tools.real_agents.agent_group import agent_group, wait_for
from tests.tools.real_agents.machines import OneMachine

TINY = ModelId("tiny")


class WithoutDiscovery(OneMachine):
    def options(self, name: str) -> tuple[str, ...]:
        return (*super().options(name), "--no-discovery")


def is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_tensor_group_answers_like_one_node_and_ends_with_its_agent(tmp_path: Path) -> None:
    source = write_random_model(tmp_path / "source", LlamaShape(2, 128, 256, 2, 2, 1024))
    pull(str(source), ModelStore(tmp_path / "store"), lambda _: None, TINY)
    with agent_group(WithoutDiscovery, tmp_path / "store", 2, GIB) as group:
        victim = group.agents["n1"]

        def tokens() -> list[int]:
            response = client(victim.url).completions.create(model=TINY, prompt="w1 w2 w3", temperature=0, max_tokens=8)
            return token_ids(response.choices[0].text)

        group.place([victim.node_id], TINY)
        alone = tokens()
        assert len(alone) == 8
        group.form = Form("a tensor group", strategy="tensor")
        group.place(group.node_ids(), TINY)
        assert tokens() == alone

        descendants = victim.runners()
        assert len(descendants) >= 2, "a runner and the text process"
        group.killed.add("n1")
        victim.process.kill()  # only the agent
        wait_for("its descendants end", 60, lambda: not any(map(is_running, descendants)))
