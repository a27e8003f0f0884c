"""Real agents: the runner that a backup has kept on standby continues an answer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.e2e.mesh import (
    PLACE_SECONDS,
    STORY_TIE_AT,
    RunningAnswer,
    ask,
    assert_same_text,
    get,
    local_mesh,
    wait_until,
)

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

STORY = "Write a story about a laptop."
TOKENS = 64


def test_a_standby_beside_a_seat_takes_over(tmp_path: Path, model_store: Path) -> None:
    with local_mesh(tmp_path, model_store, ("alpha", "beta"), "--set", "spare_runner=false") as mesh:
        url = mesh.url("alpha")
        mesh.place("alpha", nodes=2, layers={"alpha": 15, "beta": 15})
        story = ask(url, STORY, TOKENS)

        def loss_of_beta() -> list[dict[str, Any]]:
            failovers = get(url, "/topology/losses")["failovers"]
            return [each for each in failovers if each["node_id"] == mesh.node_id("beta")]

        def is_ready() -> bool:
            return [each["seats"][0]["standby"] for each in loss_of_beta()] == ["ready"]

        wait_until(is_ready, PLACE_SECONDS, "alpha has a standby")
        (failover,) = loss_of_beta()
        assert (failover["taken_by"], failover["terms"]["load_seconds"]) == ([mesh.node_id("alpha")], 0)
        assert len(mesh.runners("alpha")) == 1
        before = {process.pid for process in mesh.agents["alpha"].runners()}

        running = RunningAnswer(url, STORY, TOKENS)
        assert running.started.wait(120), "no first tokens"
        mesh.agents["beta"].kill()
        assert_same_text(running.answer(), story, tie_at=STORY_TIE_AT)
        wait_until(lambda: len(mesh.runners("alpha")) == 2, PLACE_SECONDS, "alpha has both seats")
        assert {each["pid"] for each in mesh.runners("alpha")} <= before
