"""Two real laptops of the last release are updated one after the other. Their stored work is encrypted, and outlives both."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshinfer.system.agent_process import RunningAgent
from tests.e2e.mesh import SETTLE_SECONDS
from tests.releases.code import LAST_RELEASE, unpack_release
from tests.releases.conftest import copy_home
from tests.tools.product.promises import found_in
from tests.tools.real_agents.agent_group import HTTP, agent_group, get, wait_for
from tests.tools.real_agents.machines import OneMachine
from tests.tools.stored_copies import is_committed

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600), pytest.mark.posix("it starts the old nodes with env")]

ROWS = [f"row-{number}" for number in range(6)]


class UpdatedInTurn(OneMachine):
    """Laptops run the last release until they are `updated`. Without CPU kernels, which each release would compile."""

    updated: tuple[str, ...] = ()

    def prefix(self, name: str) -> tuple[str, ...]:
        if not (release := self.directory / "release").exists():
            unpack_release(LAST_RELEASE, release)
        old = ("PYTHONSAFEPATH=1", f"PYTHONPATH={release}:{os.environ['PYTHONPATH']}")
        return "env", "-u", "PYTHONDONTWRITEBYTECODE", "MESHINFER_KERNELS=off", *(() if name in self.updated else old)


def accepts(agent: RunningAgent, key: str) -> bool:
    return HTTP.get(f"{agent.url}/v1/models", headers={"authorization": f"Bearer {key}"}).status_code == 200


def test_an_update_in_turn_is_explained_and_loses_nothing(tmp_path: Path) -> None:
    with agent_group(UpdatedInTurn, copy_home("0.1.0", tmp_path) / "models", 0) as group:

        def output(name: str, *arguments: str) -> str:
            command = [*group.machines.prefix(name), sys.executable, "-m", "meshinfer.cli", *arguments]
            done = subprocess.run([*command, "--api", group.agents[name].url], capture_output=True, check=False)
            return " ".join((done.stdout + done.stderr).decode().split())

        def update(name: str) -> RunningAgent:
            group.kill(name)
            group.machines.updated += (name,)
            return group.start(name)

        group.options = ("--set", "spare_runner=false")
        first, second = group.start("n0"), group.start("n1")
        group.wait_settled()
        key = HTTP.post(f"{first.url}/keys", json={"name": "phone"}).json()["key"]
        wait_for("n1 has the key", SETTLE_SECONDS, lambda: accepts(second, key))
        for each in (first, second):
            HTTP.put(f"{each.url}/pause", json={}).raise_for_status()
        body = {"model": "tiny-llama", "prompt": "hello", "max_tokens": 2}
        rows = "\n".join(json.dumps({"custom_id": each, "body": body}) for each in ROWS)
        file = HTTP.post(f"{second.url}/v1/files", data={"purpose": "batch"}, files={"file": rows.encode()}).json()
        order = {"input_file_id": file["id"], "endpoint": "/v1/completions"}
        batch = f"/v1/batches/{HTTP.post(f'{second.url}/v1/batches', json=order).json()['id']}"

        first = update("n0")
        wait_for("n1 has refused n0", SETTLE_SECONDS, lambda: get(second, "/members")["other_releases"])
        assert "n1 was last seen with an older meshinfer, and cannot work with this laptop. Update n1" in output(
            "n0", "status"
        )
        assert "n1 has an older meshinfer, and trusts that key until its update" in output(
            "n0", "keys", "remove", "phone"
        )
        assert (accepts(first, key), accepts(second, key)) == (False, True)
        assert get(second, batch)["status"] == "in_progress"

        second = update("n1")
        for each in (first, second):
            HTTP.delete(f"{each.url}/pause").raise_for_status()
        group.wait_settled()
        secrets = [each.encode() for each in (ROWS[0], file["id"][-32:], batch[-32:])]
        assert found_in(first.home, secrets) == []
        wait_for("n1 refuses the key", SETTLE_SECONDS, lambda: not accepts(second, key))
        for each in (first, second):
            wait_for("the batch ends", 120, lambda each=each: get(each, batch)["status"] == "completed")
            results = HTTP.get(f"{each.url}/v1/files/{get(each, batch)['output_file_id']}/content").text
            assert sorted(json.loads(line)["custom_id"] for line in results.splitlines()) == ROWS
            assert get(each, "/members")["other_releases"] == []
        ask = {"model": "tiny-llama", "input": ROWS[0], "max_output_tokens": 2}
        response = HTTP.post(f"{second.url}/v1/responses", json=ask, timeout=120).raise_for_status().json()
        wait_for("n0 has the response", SETTLE_SECONDS, lambda: is_committed(first.home, response["id"][-32:]))

        for name in ("n0", "n1"):
            group.kill(name)
        first = group.start("n0")
        assert found_in(first.home, [*secrets, response["id"][-32:].encode()]) == []
        assert get(first, f"/v1/responses/{response['id']}") == response
        assert get(first, batch)["request_counts"]["completed"] == len(ROWS)
        assert Path(group.machines.directory, "release", "meshinfer", "__pycache__").exists(), "the release ran"
