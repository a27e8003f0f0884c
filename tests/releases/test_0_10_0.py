"""A home directory made by release 0.10.0 opens unchanged.

It is release 0.5.0's home after more commands. The owner and a client's key each uploaded a file, and a third file was
deleted. Two chats were saved, and one of them was shared. A table's batch skipped a row, and is not collected. Then the
cache was cleared, and the key's next request left encrypted blocks, which MLX computed.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import httpx
import pytest
from typer.testing import CliRunner

from meshinfer.api.prompting.conversation_dates import ConversationDates
from meshinfer.cli.app import app
from meshinfer.jobs.tombstones import Tombstones
from meshinfer.node.logs.log_file import read_log
from meshinfer.system.agent_process import RunningAgent, agent
from meshinfer.wire.logs import LogQuery
from tests.e2e.mesh import IS_EXACT
from tests.releases.conftest import DATA, home_with_batches
from tests.releases.test_0_5_0 import post

ADDED = DATA / "0.10.0" / "home"
EXPECTED = json.loads((DATA / "0.10.0" / "expected.json").read_text(encoding="utf-8"))
AS_CLIENT = {"authorization": f"Bearer {EXPECTED['key']}"}


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    home = home_with_batches("0.10.0", tmp_path_factory.mktemp("release"))
    with agent(
        home, "--loopback", "--no-discovery", "--context", "256", "--concurrency", "1", "--engine", "mlx"
    ) as running:
        yield running


def listed(opened: RunningAgent, path: str, headers: dict[str, str] | None = None) -> set[str]:
    return {each["id"] for each in httpx.get(f"{opened.url}{path}", headers=headers, timeout=60).json()["data"]}


@pytest.mark.ci
@pytest.mark.every_commit
def test_files_and_batches_keep_their_owners(opened: RunningAgent) -> None:
    own, clients = EXPECTED["own_file_id"], EXPECTED["key_file_id"]
    assert listed(opened, "/v1/files") & {own, clients} == {own}
    assert listed(opened, "/v1/files", AS_CLIENT) == {clients}
    assert (listed(opened, "/v1/batches"), listed(opened, "/v1/batches", AS_CLIENT)) == ({EXPECTED["batch_id"]}, set())
    content = httpx.get(f"{opened.url}/v1/files/{clients}/content", headers=AS_CLIENT, timeout=60)
    assert content.json() == {"custom_id": "b"}


@pytest.mark.ci
@pytest.mark.every_commit
def test_a_collected_batch_leaves_its_skipped_row_empty(opened: RunningAgent, tmp_path: Path) -> None:
    options = ["--output", str(output := tmp_path / "results.csv"), "--home", str(opened.home), "--api", opened.url]
    result = CliRunner().invoke(app, ["batch", "collect", EXPECTED["batch_id"], *options])
    assert result.exit_code == 0, result.output
    with output.open(encoding="utf-8-sig", newline="") as file:
        assert {row["word"]: row["response"] for row in csv.DictReader(file)} == EXPECTED["responses"]


@pytest.mark.ci
@pytest.mark.every_commit
def test_a_private_chat_stays_private_and_a_shared_one_shared(opened: RunningAgent) -> None:
    chats = {"private-chat", "shared-chat"}
    assert listed(opened, "/v1/models") >= chats
    assert listed(opened, "/v1/models", AS_CLIENT) & chats == {"shared-chat"}
    saved = json.loads((ADDED / "chats" / "private-chat.json").read_text(encoding="utf-8"))
    assert post(opened, "/api/show", {"model": "private-chat"})["messages"] == saved["messages"]


@pytest.mark.ci
@pytest.mark.every_commit
@pytest.mark.skipif(
    not IS_EXACT, reason="the cache was written on Linux, and other devices may have another block format"
)
def test_a_key_decrypts_its_prefix_cache(opened: RunningAgent) -> None:
    response = httpx.post(
        f"{opened.url}/v1/completions", json=EXPECTED["request"], headers=AS_CLIENT, timeout=200
    ).json()
    assert response["usage"]["prompt_tokens_details"]["cached_tokens"] >= 128
    assert response["choices"][0]["text"] == EXPECTED["completion"]


def test_a_deletion_is_remembered() -> None:
    assert Tombstones(ADDED / "deleted-batches.json").has_deleted(EXPECTED["deleted_file_id"][-32:])


def test_a_conversation_keeps_its_date() -> None:
    began = datetime.fromisoformat(EXPECTED["conversation_began"])
    dates = ConversationDates(ADDED / "prefix-cache" / "dates.json", lambda: began + timedelta(days=1))
    messages = [{"role": role, "content": "hello"} for role in ("user", "assistant", "user")]
    assert dates.start_of(messages, "", stores=False) == began


def test_the_log_is_readable_and_only_its_owner_sees_ids() -> None:
    query = LogQuery(details=True)
    shared, whole = (read_log(ADDED, query, is_for_owner=each).entries for each in (False, True))
    assert len(whole) == len((ADDED / "log.jsonl").read_bytes().splitlines())
    assert any("<id>" in each.text for each in shared)
    assert not any("<id>" in each.text for each in whole)
