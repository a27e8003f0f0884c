"""With a full disk, the agent logs an error, continues to answer, and restarts with the same identity."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.system import agent_process
from tests.e2e.mesh import FRANCE, ask
from tests.tools.real_agents.machines import SmallDisks

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(bool(SmallDisks.why_not()), reason=SmallDisks.why_not() or "it can"),
]
OPTIONS = ("--no-discovery", "--memory", "1GiB", "--context", "512", "--concurrency", "1")


@pytest.mark.slow
def test_agent_answers_and_restarts_with_a_full_disk(tmp_path: Path, model_store: Path) -> None:
    with SmallDisks(tmp_path) as machines:
        home = machines.move_in("solo")
        (home / "models").symlink_to(model_store)
        log_file = tmp_path / "solo.log"
        first = agent_process.start(home, *OPTIONS, log_file=log_file)
        try:
            machines.fill("solo")
            assert "Paris" in ask(first.url, FRANCE)
        finally:
            first.kill()
        (home / "agent.api").unlink()  # the next start would delete it and use its space
        machines.fill("solo")
        again = agent_process.start(home, *OPTIONS, log_file=log_file)
        with agent_process.ending(again.process):
            assert again.node_id == first.node_id
            assert again.started["key_source"] == "home"
            assert "Paris" in ask(again.url, FRANCE)
        log = log_file.read_text()
        assert "No space left on device" in log
        assert "Traceback" not in log
