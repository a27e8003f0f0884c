"""`tests.tools.real_agents.agent_group`, the real agents of the chaos harness, restarts killed agents exactly once."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.tools.real_agents.agent_group import AgentGroup
from tests.tools.real_agents.machines import OneMachine


@pytest.mark.slow
def test_restarting_agent_is_not_started_twice(tmp_path: Path) -> None:
    group = AgentGroup(OneMachine(tmp_path), tmp_path)
    try:
        group.start("n0")
        group.kill("n0")
        group.restart()
        group.restart()
        group.wait_settled()
        assert group.live().keys() == {"n0"}
    finally:
        group.end()
    assert "another agent" not in group.agents["n0"].log()
