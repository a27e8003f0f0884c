"""The home directories that releases 0.11.0 and 0.12.0 have made open whole.

Each is release 0.5.0's home after more commands. Two keys were added, and one has expired. The owner and the other key
each stored a response, and that key ran a batch. The agent was stopped a few tokens into a background response. In
0.12.0, the owner's response continues an earlier one, and the agent was killed while it streamed.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from meshinfer.system.agent_process import agent
from tests.releases.conftest import DATA, home_with_batches

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module", params=[pytest.param("0.11.0", marks=pytest.mark.every_commit), "0.12.0"])
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def expected(release: str) -> dict[str, Any]:
    return json.loads((DATA / release / "expected.json").read_text(encoding="utf-8"))


@pytest.fixture
def as_client(expected: dict[str, Any]) -> dict[str, str]:
    return {"authorization": f"Bearer {expected['key']}"}


@pytest.fixture(scope="module")
def api(release: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    home = home_with_batches(release, tmp_path_factory.mktemp("release"))
    options = "--loopback", "--no-discovery", "--context", "512", "--concurrency", "1", "--engine", "mlx"
    with agent(home, *options) as running, httpx.Client(base_url=running.url, timeout=200) as client:
        yield client


def _text(response: httpx.Response) -> str:
    return response.raise_for_status().json()["output"][0]["content"][0]["text"]


def test_keys_keep_their_expiry_and_usage(
    api: httpx.Client, release: str, expected: dict[str, Any], as_client: dict[str, str]
) -> None:
    listed = next(each for each in api.get("/keys").json()["keys"] if each["name"] == expected["usage"]["name"])
    own = api.get("/usage", headers=as_client).json()
    ((month, counts),) = own.pop("months").items()
    assert counts == expected["usage"]["models"]["ollama/clerk"]
    assert month == "earlier" or release != "0.11.0"
    assert own == expected["usage"] | {"last_used": own["last_used"]}, "this call is a use"
    assert (listed["requests"], listed["is_fully_counted"]) == (own["requests"], release != "0.11.0")
    refused = api.get("/usage", headers={"authorization": f"Bearer {expected['expired_key']}"})
    assert "has expired" in refused.text


def test_responses_keep_their_owners(api: httpx.Client, expected: dict[str, Any], as_client: dict[str, str]) -> None:
    own, clients = expected["own_response"], expected["key_response"]
    assert _text(api.get(f"/v1/responses/{own['id']}")) == own["text"]
    assert _text(api.get(f"/v1/responses/{clients['id']}", headers=as_client)) == clients["text"]
    assert api.get(f"/v1/responses/{own['id']}", headers=as_client).status_code == 404


def test_a_stored_conversation_goes_on(api: httpx.Client, expected: dict[str, Any]) -> None:
    earlier = api.get(f"/v1/responses/{expected['own_response']['id']}").json()
    body = {"model": earlier["model"], "input": "Go on.", "previous_response_id": earlier["id"], "max_output_tokens": 1}
    following = api.post("/v1/responses", json=body).raise_for_status().json()
    items = api.get(f"/v1/responses/{following['id']}/input_items").json()["data"]
    assert [each["content"][0]["text"] for each in items[:2]] == ["Go on.", expected["own_response"]["text"]]


def test_a_key_lists_its_encrypted_batch(
    api: httpx.Client, expected: dict[str, Any], as_client: dict[str, str]
) -> None:
    (batch,) = api.get("/v1/batches", headers=as_client).json()["data"]
    assert batch["id"] == expected["batch_id"]
    assert api.get(f"/v1/files/{batch['output_file_id']}/content", headers=as_client).json() == expected["batch_output"]


def test_an_unfinished_response_goes_on(api: httpx.Client, expected: dict[str, Any]) -> None:
    while (response := api.get(f"/v1/responses/{expected['unfinished_id']}")).json()["status"] in (
        "queued",
        "in_progress",
    ):
        time.sleep(0.2)
    assert _text(response).startswith(expected["unfinished_text"])
    assert response.json()["usage"]["output_tokens"] > 6
