"""The usage and the expiry of keys, at one node. `tests/sim/membership/test_usage.py` covers the mesh."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput, NoRoom
from meshinfer.cli.commands.keys import _lifetime
from meshinfer.node.records.files import stamped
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

        listed = (await node.ask(OWNER, "GET", "/keys")).json()
        (ann, bob), (owners,) = listed["keys"], listed["others"]
        assert (ann["requests"], list(ann["models"]), bob["requests"], bob["last_used"]) == (2, [MODEL], 0, None)
        assert ann["last_used"] >= ann["created"]
        found = owners["name"], owners["prompt_tokens"], owners["generated_tokens"]
        assert found == ("(owners)", usages[1]["prompt_tokens"], usages[1]["completion_tokens"])
        for key, entry in ((node.ann, ann), (node.bob, bob)):
            assert (await node.ask(key, "GET", "/usage")).json().items() <= entry.items()
        line = f'usage_tokens_total{{key="ann",kind="generated",model="{MODEL}"}} {ann["generated_tokens"]}.0'
        assert line in (await node.ask(OWNER, "GET", "/metrics")).text
        assert {each["key"] for each in (await node.first_event(node.bob))["changed"]["requests"].values()} == {"bob"}
        assert node.backend.registry.records == before, "no request writes or gossips"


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
