"""The usage and the expiry of keys, at one node. `tests/sim/membership/test_usage.py` covers the mesh."""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest
import trio

from meshinfer.base.errors import BadInput, NoRoom
from meshinfer.base.ids import NodeId
from meshinfer.base.polling import wait_until
from meshinfer.cli.commands.keys import _lifetime, _usage
from meshinfer.node.records.files import stamped
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.records.usage import UsageCounts
from meshinfer.wire.model_records import CLIENT_KEY, ModelRecord
from meshinfer.wire.record_facts import Tally
from tests.api.api_server import ASK, MODEL
from tests.api.security.test_client_keys import OWNER, bearer, keyed
from tests.api.security.test_open_api import GUEST, KEY, RECORD, STRANGER, member
from tests.tools.backend import Script

CHAT = "/v1/chat/completions"


async def test_each_key_has_the_sum_of_its_responses_and_sees_no_other(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        before = node.backend.registry.records
        usages = [(await node.ask(key, "POST", CHAT, {**ASK, "n": 2})).json()["usage"] for key in (node.ann, OWNER)]
        background = {"model": MODEL, "input": "Hi", "background": True, "stream": True}
        assert "response.completed" in (await node.ask(node.ann, "POST", "/v1/responses", background)).text
        assert (await node.ask(node.ann, "POST", "/v1/messages/count_tokens", ASK)).is_success
        node.backend.script = Script(fail=NoRoom("no memory"))
        assert (await node.ask(node.bob, "POST", CHAT, ASK)).is_error

        assert node.backend.registry.records == before, "no request writes or gossips"

        listed = (await node.ask(OWNER, "GET", "/keys")).json()
        (ann, bob), (owners,) = listed["keys"], listed["others"]
        assert (ann["requests"], list(ann["models"]), bob["requests"]) == (2, [MODEL], 0)
        assert ann["last_used"] >= ann["created"]
        found = owners["name"], owners["prompt_tokens"], owners["generated_tokens"]
        assert found == ("(owners)", usages[1]["prompt_tokens"], usages[1]["completion_tokens"])
        for key, entry in ((node.ann, ann), (node.bob, bob)):
            assert (await node.ask(key, "GET", "/usage")).json().items() <= (entry | {"last_used": ANY}).items()
        line = f'usage_tokens_total{{key="ann",kind="generated",model="{MODEL}"}} {ann["generated_tokens"]}.0'
        assert line in (await node.ask(OWNER, "GET", "/metrics")).text
        assert {each["key"] for each in (await node.first_event(node.bob))["changed"]["requests"].values()} == {"bob"}


async def test_any_call_is_a_use_and_an_old_key_without_one_is_unknown(tmp_path: Path) -> None:
    async with keyed(tmp_path) as node:
        await node.backend.registry.put([ModelRecord(CLIENT_KEY, "0" * 64, label="old")])
        await node.ask(node.ann, "GET", "/v1/models")
        rows = {each["name"]: _usage(each)[:2] for each in (await node.ask(OWNER, "GET", "/keys")).json()["keys"]}
        assert (rows["bob"], rows["old"]) == (("never", "0"), ("unknown", "0"))
        assert rows["ann"][0].startswith("20")


@pytest.mark.parametrize(("method", "body", "status"), [("PUT", {"expires_in": 0}, 200), ("DELETE", None, 401)])
async def test_only_a_removal_stops_a_running_request(tmp_path: Path, method: str, body: Any, status: int) -> None:
    async with keyed(tmp_path) as node, trio.open_nursery() as nursery:
        node.backend.script = Script("Paris.", pace=(pace := trio.Event()))

        async def ask(key: str, expected: int) -> None:
            assert (await node.ask(key, "POST", CHAT, ASK)).status_code == expected

        nursery.start_soon(ask, node.ann, status)
        nursery.start_soon(ask, node.bob, 200)
        await wait_until(lambda: len(node.backend.running) == 2, 0.01)
        assert (await node.ask(OWNER, method, "/keys/ann", body)).is_success
        await wait_until(lambda: len(node.backend.running) == 1 + (status == 200), 0.01)
        pace.set()


async def test_usage_is_kept_by_month_and_old_months_as_a_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    counts = UsageCounts(ModelRegistry(), NodeId("node"))
    for year, month in product(range(2027, 2031), range(1, 13)):
        monkeypatch.setattr(time, "time", datetime(year, month, 1, tzinfo=UTC).timestamp)
        for model_id in "ab":
            counts.count("phone", model_id, Tally(1, month))
        usage = (await counts.of_mesh())["phone"]
    assert [*usage.by_month][:2] == ["earlier", "2028-01"]
    assert (usage.by_month["earlier"].requests, usage.by_month["2030-07"].prompt_tokens) == (24, 14)
    assert (usage.total.requests, usage.by_model["a"].requests) == (96, 48)


async def test_an_expired_key_is_refused_with_its_cookie_and_token_until_it_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, owner = await member(tmp_path, api_key=OWNER), bearer(OWNER)
    expires = (await node.ask("PUT /keys/Phone", owner, {"expires_in": 3600})).json()["expires"]
    credentials = bearer(KEY), await node.sign_in(), await node.token(bearer(KEY))
    assert [await node.role(each) for each in credentials] == [GUEST] * 3

    monkeypatch.setattr(time, "time", lambda: expires + 1.0)
    refusals = [await node.ask("GET /v1/models", each) for each in credentials]
    refusals.append(await node.ask("POST /page/sign-in", {}, {"key": KEY}))
    assert [(each.status_code, each.json()["error"]["reason"]) for each in refusals] == [(401, "key_expired")] * 4

    assert (await node.ask("PUT /keys/phone", owner, {})).json()["expires"] == expires + 3601
    assert [await node.role(each) for each in credentials] == [GUEST] * 3
    assert (await node.ask("PUT /keys/phone", owner, {"expires_in": None})).json()["expires"] is None
    for wrong in (-1, "soon", 1e30):
        assert (await node.ask("PUT /keys/phone", owner, {"expires_in": wrong})).status_code == 400

    await node.backend.registry.note(stamped([replace(RECORD, label="")], node.backend.registry.records))
    assert (await node.ask("PUT /keys/phone", owner, {})).status_code == 404
    assert [await node.role(each) for each in credentials] == [STRANGER] * 3
    assert "was removed" in (await node.ask("POST /page/sign-in", {}, {"key": KEY})).text


def test_an_expiry_is_a_duration_or_a_date() -> None:
    assert [_lifetime(each)["expires_in"] for each in ("30d", "now", "never")] == [30 * 86400, 0, None]
    assert 0 < (_lifetime(time.strftime("%Y-%m-%d"))["expires_in"] or 0) <= 90000, "today is included"
    for wrong in ("30", "2001-01-01", "soon", ""):
        with pytest.raises(BadInput, match="--expires"):
            _lifetime(wrong)
