"""A home directory made by release 0.3.0 (34e4f2ca) opens unchanged.

It has an own model, a client's key with its prefix cache, a tombstone of each, and a roster from which a laptop was removed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from meshinfer.system.agent_process import RunningAgent, agent
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, load_or_make
from tests.e2e.mesh import IS_EXACT, PLACE_SECONDS, assert_same_text, instances, wait_until
from tests.prefix_cache.store_kit import plain_share
from tests.releases.conftest import DATA, copy_home

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]

EXPECTED = json.loads((DATA / "0.3.0" / "expected.json").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    """An agent of today, once it has restored the remembered load."""
    with agent(copy_home("0.3.0", tmp_path_factory.mktemp("release")), "--loopback", "--no-discovery") as running:
        wait_until(
            lambda: [each["state"] for each in instances(running.url)] == ["ready"], PLACE_SECONDS, "it is loaded"
        )
        yield running


def complete(opened: RunningAgent, key_name: str) -> httpx.Response:
    headers = {"authorization": f"Bearer {EXPECTED['keys'][key_name]}"}
    return httpx.post(f"{opened.url}/v1/completions", json=EXPECTED["request"], headers=headers, timeout=200)


def test_identity_and_members_are_kept(opened: RunningAgent) -> None:
    assert (opened.node_id, opened.name) == (EXPECTED["node_id"], EXPECTED["name"])
    members = httpx.get(f"{opened.url}/members", timeout=60).json()["members"]
    assert {each["node_id"] for each in members} == {EXPECTED["node_id"], EXPECTED["peer"]}


def test_the_code_from_before_a_removal_leads_to_the_current_one(tmp_path: Path) -> None:
    own = load_or_make(copy_home("0.3.0", tmp_path), environment={JOIN_CODE_VARIABLE: EXPECTED["earlier_code"]})
    assert own.roster is not None
    assert (own.roster.code, list(own.roster.removed)) == (EXPECTED["join_code"], [EXPECTED["removed"]])


def test_an_own_model_is_kept_and_a_deleted_one_stays_deleted(opened: RunningAgent) -> None:
    models = httpx.get(f"{opened.url}/v1/models", timeout=60).json()["data"]
    assert {each["id"] for each in models} == {EXPECTED["model"], "clerk"}
    shown = httpx.post(f"{opened.url}/api/show", json={"model": "clerk"}, timeout=60).json()
    assert shown["system"] == "You are a clerk."


def test_a_key_finds_its_prefix_cache_and_a_removed_one_is_refused(opened: RunningAgent) -> None:
    assert complete(opened, "revoked").status_code == 401
    assert plain_share(opened.home) == 1
    response = complete(opened, "phone")
    assert response.status_code == 200, response.text
    text = response.json()["choices"][0]["text"]
    assert_same_text(text, EXPECTED["completion"], tie_at=3)  # the fourth token wins by 0.03
    if IS_EXACT:  # the cache was written on Linux, and other devices may have another block format
        assert response.json()["usage"]["prompt_tokens_details"]["cached_tokens"] >= 128
        wait_until(lambda: plain_share(opened.home) == 0, 30, "the conversation's plain blocks are encrypted")
