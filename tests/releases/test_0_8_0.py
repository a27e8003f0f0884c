"""A home directory made by release 0.8.0 opens unchanged.

It is release 0.5.0's home after more commands. The mesh got a name. The model was loaded, unloaded, and loaded with
another context. A table's batch has ended, and is not collected. A file was uploaded; another, and a response, deleted.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from typer.testing import CliRunner

from meshinfer.api.security.sign_in import CookieSigners
from meshinfer.cli.app import app
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.config import Settings
from meshinfer.jobs.tombstones import Tombstones
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.system.agent_process import RunningAgent, agent
from tests.e2e.mesh import PLACE_SECONDS, instances, wait_until
from tests.releases.conftest import DATA, home_with_batches

ADDED = DATA / "0.8.0" / "home"
EXPECTED = json.loads((DATA / "0.8.0" / "expected.json").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    with agent(
        home_with_batches("0.8.0", tmp_path_factory.mktemp("release")), "--loopback", "--no-discovery"
    ) as running:
        yield running


@pytest.mark.ci
@pytest.mark.every_commit
def test_the_mesh_keeps_its_name_and_the_load_that_followed_an_unload(opened: RunningAgent) -> None:
    assert opened.node_id == EXPECTED["node_id"]
    assert httpx.get(f"{opened.url}/name", timeout=60).json()["name"] == "team.local"
    wait_until(lambda: [each["state"] for each in instances(opened.url)] == ["ready"], PLACE_SECONDS, "it loads")
    assert instances(opened.url)[0]["placement"]["context_tokens"] == 192


@pytest.mark.ci
@pytest.mark.every_commit
def test_a_file_is_readable_and_a_batch_is_collected(opened: RunningAgent, tmp_path: Path) -> None:
    assert httpx.get(f"{opened.url}/v1/files/{EXPECTED['file_id']}/content", timeout=60).json() == {"custom_id": "a"}
    options = ["--output", str(output := tmp_path / "results.csv"), "--home", str(opened.home), "--api", opened.url]
    result = CliRunner().invoke(app, ["batch", "collect", EXPECTED["batch_id"], *options])
    assert result.exit_code == 0, result.output
    with output.open(encoding="utf-8-sig", newline="") as file:
        rows = [(row["word"], row["response"]) for row in csv.DictReader(file)]
    assert rows == list(zip(("hello", "world"), map(str.strip, EXPECTED["responses"]), strict=True))


def test_deletions_are_remembered() -> None:
    """A tombstone has the id without its prefix."""
    for topic, request_id in EXPECTED["deleted"].items():
        assert Tombstones(ADDED / f"deleted-{topic}.json").has_deleted(request_id[-32:])


def test_the_settings_and_the_secret_of_cookies_stay(tmp_path: Path) -> None:
    home = home_with_batches("0.8.0", tmp_path)
    assert settings_of(home).max_concurrency == 2
    CookieSigners(Settings(home=home, api_open=True), ModelRegistry())
    assert (home / "cookie-secret").read_bytes() == (ADDED / "cookie-secret").read_bytes()
