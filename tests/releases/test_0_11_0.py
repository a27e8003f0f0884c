"""A home directory made by release 0.11.0 opens unchanged.

It is release 0.5.0's home after more commands. Two keys were added, and one has expired. The owner and the other key
each stored a response, and that key ran a batch. The agent was stopped six tokens into a background response.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import httpx
import pytest

from meshinfer.system.agent_process import agent
from tests.releases.conftest import DATA, home_with_batches

EXPECTED = json.loads((DATA / "0.11.0" / "expected.json").read_text(encoding="utf-8"))
AS_CLIENT = {"authorization": f"Bearer {EXPECTED['key']}"}

pytestmark = [pytest.mark.ci, pytest.mark.every_commit]


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    home = home_with_batches("0.11.0", tmp_path_factory.mktemp("release"))
    options = "--loopback", "--no-discovery", "--context", "512", "--concurrency", "1", "--engine", "mlx"
    with agent(home, *options) as running, httpx.Client(base_url=running.url, timeout=200) as client:
        yield client


def _text(response: httpx.Response) -> str:
    return response.raise_for_status().json()["output"][0]["content"][0]["text"]


def test_keys_keep_their_expiry_and_usage(api: httpx.Client) -> None:
    listed = next(each for each in api.get("/keys").json()["keys"] if each["name"] == EXPECTED["usage"]["name"])
    own = api.get("/usage", headers=AS_CLIENT).json()
    assert own.pop("months") == {"earlier": EXPECTED["usage"]["models"]["ollama/clerk"]}
    assert own == EXPECTED["usage"] | {"last_used": own["last_used"]}, "this call is a use"
    assert (listed["requests"], listed["is_fully_counted"]) == (own["requests"], False)
    refused = api.get("/usage", headers={"authorization": f"Bearer {EXPECTED['expired_key']}"})
    assert "has expired" in refused.text


def test_responses_keep_their_owners(api: httpx.Client) -> None:
    own, clients = EXPECTED["own_response"], EXPECTED["key_response"]
    assert _text(api.get(f"/v1/responses/{own['id']}")) == own["text"]
    assert _text(api.get(f"/v1/responses/{clients['id']}", headers=AS_CLIENT)) == clients["text"]
    assert api.get(f"/v1/responses/{own['id']}", headers=AS_CLIENT).status_code == 404


def test_a_stored_conversation_goes_on(api: httpx.Client) -> None:
    earlier = api.get(f"/v1/responses/{EXPECTED['own_response']['id']}").json()
    body = {"model": earlier["model"], "input": "Go on.", "previous_response_id": earlier["id"], "max_output_tokens": 1}
    following = api.post("/v1/responses", json=body).raise_for_status().json()
    items = api.get(f"/v1/responses/{following['id']}/input_items").json()["data"]
    assert [each["content"][0]["text"] for each in items[:2]] == ["Go on.", EXPECTED["own_response"]["text"]]


def test_a_key_lists_its_encrypted_batch(api: httpx.Client) -> None:
    (batch,) = api.get("/v1/batches", headers=AS_CLIENT).json()["data"]
    assert batch["id"] == EXPECTED["batch_id"]
    assert api.get(f"/v1/files/{batch['output_file_id']}/content", headers=AS_CLIENT).json() == EXPECTED["batch_output"]


def test_an_unfinished_response_goes_on(api: httpx.Client) -> None:
    while (response := api.get(f"/v1/responses/{EXPECTED['unfinished_id']}")).json()["status"] in (
        "queued",
        "in_progress",
    ):
        time.sleep(0.2)
    assert _text(response).startswith(EXPECTED["unfinished_text"])
    assert response.json()["usage"]["output_tokens"] > 6
