"""Signing out revokes one browser's cookie and tokens on every node, and nobody else's."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.api.security.access import ApiRole
from meshinfer.api.security.sign_outs import KEPT_SECONDS, MOST_SIGN_OUTS, SignIn, SignOuts, is_signed_out
from meshinfer.node.records.files import leave_records, read_records, write_records
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.wire.model_records import SIGN_OUTS
from tests.api.security.test_open_api import GUEST, LAPTOP, NAME, STRANGER, member


@pytest.mark.parametrize("by", ["cookie", "token"])
async def test_a_sign_out_ends_one_browser_everywhere(tmp_path: Path, by: str) -> None:
    first, second = await member(tmp_path / "first"), await member(tmp_path / "second")
    cookie, other = await first.sign_in(NAME), await first.sign_in(NAME)
    token = {
        "authorization": f"Bearer {(await first.ask('POST /page/failover', cookie, host=NAME)).json()['token']}",
    }
    renewed = await second.token(token)
    assert (await first.ask("POST /page/sign-out", cookie if by == "cookie" else token, host=NAME)).status_code == 204
    write_records(tmp_path, first.backend.registry.records)
    await second.backend.registry.note(read_records(tmp_path))
    for node in (first, second):
        found = [await node.role(each, host=NAME) for each in (cookie, token, renewed, other)]
        assert found == [STRANGER, STRANGER, STRANGER, GUEST]


async def test_the_owner_stays_signed_out_in_another_mesh(tmp_path: Path) -> None:
    node = await member(tmp_path, api_key="owners-key")
    cookie, other = await node.sign_in(key="owners-key"), await node.sign_in(key="owners-key")
    await node.ask("POST /page/sign-out", cookie)
    assert [await node.role(cookie), await node.role(other)] == [STRANGER, ApiRole.OWNER]
    write_records(tmp_path, node.backend.registry.records)
    for path in leave_records(tmp_path, ()):
        path.unlink(missing_ok=True)
    assert [each.kind for each in read_records(tmp_path)] == [SIGN_OUTS]


async def test_only_a_valid_cookie_is_recorded(tmp_path: Path) -> None:
    node = await member(tmp_path)
    cookie, before = await node.sign_in(), node.backend.registry.records
    wrong = cookie | {"cookie": cookie["cookie"].replace("=", "=1")}
    for headers in ({}, wrong, cookie | {"sec-fetch-site": "cross-site"}):
        await node.ask("POST /page/sign-out", headers, host=LAPTOP)
    assert node.backend.registry.records == before
    assert await node.role(cookie) is GUEST


async def test_a_new_sign_in_revokes_the_cookie_that_it_replaces(tmp_path: Path) -> None:
    node = await member(tmp_path, api_key="owners-key")
    cookie = await node.sign_in()
    await node.ask("POST /page/sign-in", cookie, {"key": "owners-key"})
    assert await node.role(cookie) is STRANGER


async def test_many_sign_outs_stay_small_revive_nothing_and_expire() -> None:
    registry, clock = ModelRegistry(), [1000]
    sign_outs = SignOuts(registry, "node", lambda: clock[0])
    ended = [SignIn("busy", began, f"{began:016x}") for began in range(MOST_SIGN_OUTS + 20)]
    for each in ended:
        await sign_outs.add(each)
    assert all(is_signed_out(registry, each) for each in ended)
    assert not any(is_signed_out(registry, each) for each in (SignIn("other", 0, "a"), SignIn("busy", 999, "a")))
    (record,) = registry.records
    assert len(record.facts.sign_ins) == MOST_SIGN_OUTS
    clock[0] += KEPT_SECONDS
    await sign_outs.add(SignIn("busy", clock[0], "b"))
    assert [*registry.records[0].facts.sign_ins] == ["b"]


async def test_sign_outs_at_two_nodes_both_last() -> None:
    registries, ended = (ModelRegistry(), ModelRegistry()), (SignIn("key", 1, "a"), SignIn("key", 1, "b"))
    for registry, each in zip(registries, ended, strict=True):
        await SignOuts(registry, each.digest).add(each)
    await registries[0].note(registries[1].records)
    assert all(is_signed_out(registries[0], each) for each in ended)
