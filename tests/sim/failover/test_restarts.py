"""Stored work outlives restarts and node ids, and only its laptop reads it from a disk. The real API in virtual time."""

from __future__ import annotations

import hashlib
import json
import os
import random
import shutil
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import NoRoom
from meshinfer.jobs.database import BATCHES, DIRECTORIES
from meshinfer.jobs.journal import ValuePart
from meshinfer.jobs.local_inputs import KEPT_SECONDS, RECORD_NAME, inputs_directory
from meshinfer.system.network.peer_account import UNKNOWN_ACCOUNT, PeerAccount
from meshinfer.transport.secret_files import OWNER_FILE
from tests.sim.membership.test_removal import without_scrypt  # noqa: F401 - a fixture
from tests.tools.product.laptops import MODELS, OTHER_CODE, HouseholdLaptop, SimHousehold
from tests.tools.product.promises import found_in, response_text
from tests.tools.stored_copies import has_rows, stored_text, unused_parts

pytestmark = [pytest.mark.ci, pytest.mark.posix("simulated homes need POSIX permissions")]

MODEL, SENTENCE = MODELS[2].model_id, "The director earns 91,300"
ASK = {"model": MODEL, "input": SENTENCE, "seed": 1, "max_output_tokens": 3}
SECOND_ACCOUNT = PeerAccount("1001")


@asynccontextmanager
async def laptops(count: int) -> AsyncGenerator[SimHousehold]:
    async with (household := SimHousehold(random.Random(1))).running(count):
        await trio.sleep(1)
        yield household
    assert household.network.failures == []


async def upload(laptop: HouseholdLaptop, content: str = SENTENCE, key: str = "", **options: Any) -> str:
    head = '--edge\r\nContent-Disposition: form-data; name="{}\r\n\r\n'.format
    form = head('purpose"') + "batch\r\n" + head(f'file"; filename="{SENTENCE}"') + content + "\r\n--edge--\r\n"
    headers = {"content-type": "multipart/form-data; boundary=edge"}
    return (await laptop.call("POST", "/v1/files", form.encode(), key, headers=headers, **options)).json["id"]


def rows(count: int) -> str:
    body = {"model": MODEL, "prompt": SENTENCE, "echo": True, "max_tokens": 20}
    return "\n".join(json.dumps({"custom_id": str(each), "body": body}) for each in range(count))


async def submit(laptop: HouseholdLaptop, count: int, key: str = "") -> tuple[str, str]:
    order = {"input_file_id": await upload(laptop, rows(count), key), "endpoint": "/v1/completions"}
    batch = await laptop.call("POST", "/v1/batches", order | {"metadata": {"name": SENTENCE}}, key)
    return order["input_file_id"], batch.json["id"]


async def ended(laptop: HouseholdLaptop, path: str, key: str = "") -> Any:
    with trio.fail_after(300):
        while True:
            found = (await laptop.call("GET", path, key=key)).json
            if found["status"] not in ("queued", "validating", "in_progress"):
                return found
            await trio.sleep(1)


async def listed(laptop: HouseholdLaptop, key: str = "", **options: Any) -> list[str]:
    return [each["id"] for each in (await laptop.call("GET", "/v1/files", key=key, **options)).json["data"]]


async def restart(household: SimHousehold, *returning: HouseholdLaptop) -> None:
    """Kill all agents, and start some."""
    for laptop in household.laptops:
        if laptop.is_up:
            household.crash(laptop)
    for laptop in returning:
        await household.boot(laptop)
    await trio.sleep(8)


async def test_a_conversation_goes_on_after_a_crash_of_every_laptop(autojump_clock: MockClock):
    async with laptops(2) as household:
        first, second = household.laptops
        reply = (await first.call("POST", "/v1/responses", ASK)).json
        following = ASK | {"previous_response_id": reply["id"]}
        expected = response_text((await first.call("POST", "/v1/responses", following | {"store": False})).json)
        for laptop in (first, second):
            await restart(household, laptop)
            assert (await laptop.call("GET", f"/v1/responses/{reply['id']}")).json == reply
            assert response_text((await laptop.call("POST", "/v1/responses", following)).json) == expected


@pytest.mark.parametrize("is_orderly", [True, False])
async def test_a_lone_laptop_continues_its_background_response(is_orderly: bool, autojump_clock: MockClock):
    async with laptops(1) as household:
        (laptop,), body = household.laptops, ASK | {"max_output_tokens": 120}
        expected = response_text((await laptop.call("POST", "/v1/responses", body)).json)
        request_id = (await laptop.call("POST", "/v1/responses", body | {"background": True})).json["id"]
        await trio.sleep(3)
        if is_orderly:
            await household.quit(laptop)
        await restart(household, laptop)
        assert not laptop.node.services.detached.store.get(request_id[-32:]).journal.is_ended
        assert response_text(await ended(laptop, f"/v1/responses/{request_id}")) == expected


@pytest.mark.parametrize("count", [1, 2])
async def test_a_stream_goes_on_after_each_crash_of_all_laptops(count: int, autojump_clock: MockClock):
    async with laptops(count) as household:
        laptop, body, events = household.laptops[0], ASK | {"max_output_tokens": 30}, list[Any]()
        expected = response_text((await laptop.call("POST", "/v1/responses", body)).json)

        def on_data(data: bytes) -> None:
            events.extend(json.loads(line[6:]) for line in data.splitlines() if line.startswith(b"data: {"))
            if crashes and len(events) >= crashes[0]:
                del crashes[0]
                for each in household.laptops:
                    household.crash(each)

        crashes = [8, 15]
        await laptop.call("POST", "/v1/responses", body | {"background": True, "stream": True}, on_data=on_data)
        while not laptop.is_up:
            for each in household.laptops:
                await household.boot(each)
            path = f"/v1/responses/{events[0]['response']['id']}?stream=true&starting_after={len(events) - 1}"
            assert (await laptop.call("GET", path, on_data=on_data)).status in (0, 200)
        assert (crashes, [each["sequence_number"] for each in events]) == ([], [*range(len(events))])
        assert "".join(each.get("delta", "") for each in events) == response_text(events[-1]["response"]) == expected


async def test_no_disk_gets_a_response_that_refuses_it(autojump_clock: MockClock):
    async with laptops(2) as household:
        first, second = household.laptops
        stored = (await first.call("POST", "/v1/responses", ASK)).json["id"]
        replies = [
            await first.call("POST", "/v1/responses", ASK | {"store": False, "background": True}),
            await first.call("POST", "/v1/responses", ASK, headers={"cache-control": "no-store"}),
        ]
        await first.call("PUT", "/cache", {"enabled": False, "scope": "node"})
        replies += [await first.call("POST", "/v1/responses", ASK | {"background": each}) for each in (False, True)]
        for reply in replies:
            assert response_text(await ended(first, f"/v1/responses/{reply.json['id']}"))
            assert not any(has_rows(each.node.home, reply.json["id"][-32:]) for each in household.laptops)
        others = (await second.call("POST", "/v1/responses", ASK)).json["id"]
        assert response_text(await ended(first, f"/v1/responses/{others}"))
        assert [has_rows(first.node.home, each[-32:]) for each in (stored, others)] == [True, False]


async def test_a_full_disk_is_reported_until_its_responses_are_saved(autojump_clock: MockClock):
    async with laptops(1) as household:
        (laptop,) = household.laptops
        database, card = laptop.node.services.detached.store._disk.database, laptop.node.services.this_node.own_card
        database.write = Mock(side_effect=NoRoom("the disk is full", reason="disk"))
        response_id = (await laptop.call("POST", "/v1/responses", ASK)).json["id"]
        assert "a restart may lose them" in card().warning
        del database.write
        await household.until(lambda: not card().warning)
        assert has_rows(laptop.node.home, response_id[-32:])


async def test_responses_evict_only_older_responses(autojump_clock: MockClock):
    async with laptops(1) as household:
        (laptop,) = household.laptops
        file_id, laptop.node.services.detached.store.budgets.owners_bytes = await upload(laptop), 10**6
        ids = [(await laptop.call("POST", "/v1/responses", ASK)).json["id"] for _ in range(8)]
        await restart(household, laptop)
        assert [(await laptop.call("GET", f"/v1/responses/{ids[at]}")).status for at in (0, -1)] == [404, 200]
        assert await listed(laptop) == [file_id]


async def test_another_disk_reveals_nothing_even_after_a_takeover(autojump_clock: MockClock):
    async with laptops(2) as household:
        sender, other = household.laptops
        key = (await sender.call("POST", "/keys", {"name": "app"})).json["key"]
        ids = [await upload(sender, key=key), (await sender.call("POST", "/v1/responses", ASK, key)).json["id"]]
        ids += await submit(sender, 6, key)
        secrets = [each.encode() for each in (SENTENCE, key, *(each[-32:] for each in ids))]
        secrets += (bytes.fromhex(each[-32:]) for each in ids)
        secrets.append((sender.node.home / OWNER_FILE).read_bytes().split()[1])
        for text in (SENTENCE.encode(), rows(6).encode()):
            secrets += ValuePart.of(text).digest, hashlib.sha256(text).digest()
        secrets += (digest for each in other.node.services.detached.store for digest in each.journal.parts)
        assert found_in(other.node.home, secrets) == []

        household.crash(sender)
        assert (await ended(other, f"/v1/batches/{ids[-1]}", key))["request_counts"]["completed"] == 6
        assert all(SENTENCE.encode() in stored_text(other.node.home, each[-32:]) for each in ids)
        assert found_in(other.node.home, secrets) == []

        await restart(household, other)
        assert len(other.node.services.batches.store) == len(other.node.services.detached.store) == 0
        assert (await other.call("DELETE", "/keys/app")).code == "refused"
        await other.call("DELETE", "/keys/app?delete_data=true")
        await trio.sleep(1)
        assert not any(has_rows(other.node.home, each[-32:]) for each in ids)
        assert not unused_parts(other.node.home)


@pytest.mark.parametrize("opener", ["id", "key", "member", "backup"])
async def test_a_sealed_batch_waits_and_says_why_until_it_is_opened(opener: str, autojump_clock: MockClock):
    async with laptops(2) as household:
        sender, other = household.laptops
        key = (await sender.call("POST", "/keys", {"name": "app"})).json["key"] if opener == "key" else ""
        file_id, batch_id = await submit(sender, 6, key)
        await restart(household, other)
        assert "unfinished batches (1) wait" in other.node.services.this_node.own_card().warning
        assert not household.fabric.runners_of(other.node.node_id)

        if opener == "backup":
            shutil.rmtree(sender.node.home / BATCHES)
        if opener in ("member", "backup"):
            await household.boot(sender)
            assert file_id in await listed(sender)
        elif opener == "key":
            assert await listed(other, key) == [file_id]
        else:
            await other.call("GET", f"/v1/batches/{batch_id}")
        await household.until(lambda: not other.node.services.this_node.own_card().warning)
        assert (await ended(other, f"/v1/batches/{batch_id}", key))["request_counts"]["completed"] == 6


@pytest.mark.parametrize("keeps_copies", [True, False])
async def test_each_owner_keeps_its_data_after_a_removal_and_a_new_join(keeps_copies: bool, autojump_clock: MockClock):
    async with laptops(2) as household:
        stays, removed = household.laptops
        accounts = [{}, {"account": SECOND_ACCOUNT}]
        files = [await upload(removed, **each) for each in accounts]
        responses = [(await removed.call("POST", "/v1/responses", ASK, **each)).json["id"] for each in accounts]
        assert (await removed.call("GET", f"/v1/files/{files[1]}")).status == 404

        await stays.call("DELETE", f"/members/{removed.name}")
        await household.quit(removed)
        for account in accounts:
            assert (await stays.call("GET", f"/v1/files/{files[1]}/content", **account)).body == SENTENCE.encode()
            assert (await stays.call("GET", f"/v1/responses/{responses[1]}", **account)).status == 200
            assert await listed(stays, **account) == []
        for each in () if keeps_copies else DIRECTORIES:
            shutil.rmtree(removed.node.home / each)
        await restart(household, stays)
        await household.join(removed, stays.node.roster.roster.code, "returned")

        for account, file_id, response_id in zip(accounts, files, responses, strict=True):
            assert await listed(removed, **account) == [file_id]
            assert (await removed.call("DELETE", "/stored", **account)).json[
                "summary"
            ] == "1 file and 1 stored response"
            assert not any(
                has_rows(it.node.home, each[-32:]) for it in household.laptops for each in (file_id, response_id)
            )


async def test_a_rejoined_laptop_counts_what_it_hides_until_it_meets_a_member(autojump_clock: MockClock):
    async with laptops(2) as household:
        stays, removed = household.laptops
        await upload(removed)
        await stays.call("DELETE", f"/members/{removed.name}")
        code = stays.node.roster.roster.code
        await household.quit(removed)
        await household.quit(stays)
        await household.join(removed, code, "returned")

        async def counts(**account: Any) -> list[int]:
            found = (await removed.call("GET", "/stored", **account)).json
            return [found[each]["files"] for each in ("own", "hidden")]

        assert [await counts(), await counts(account=SECOND_ACCOUNT)] == [[0, 1], [0, 0]]
        await restart(household, stays, removed)
        assert await counts() == [1, 0]


async def test_hidden_copies_are_deleted_only_when_they_are_named(autojump_clock: MockClock):
    async with laptops(1) as household:
        file_id = await upload(laptop := household.laptops[0])
        await household.quit(laptop)
        await household.join(laptop, OTHER_CODE)
        assert (await laptop.call("GET", "/stored")).json["kinds"]["hidden"]["size_bytes"] > len(SENTENCE)
        for query, status, is_kept in (("", 200, True), ("?kinds=hiden", 400, True), ("?kinds=hidden", 200, False)):
            assert (await laptop.call("DELETE", f"/stored{query}")).status == status
            assert has_rows(laptop.node.home, file_id[-32:]) == is_kept


async def test_a_list_counts_a_chain_once_and_names_a_silent_laptop(autojump_clock: MockClock):
    async with laptops(2) as household:
        (laptop, other), previous = household.laptops, None
        for _ in range(3):
            body = ASK | {"previous_response_id": previous}
            previous = (await laptop.call("POST", "/v1/responses", body)).json["id"]
        key = (await laptop.call("POST", "/keys", {"name": "app"})).json["key"]
        assert (await laptop.call("DELETE", "/stored?kinds=cache", key=key)).status == 403
        household.stop(other.node)
        found = (await laptop.call("GET", "/stored")).json
        responses, store = found["kinds"]["responses"], laptop.node.services.detached.store
        assert (responses["count"], found["away"]) == (3, [other.name])
        assert responses["size_bytes"] == pytest.approx(store._disk.pool.size_bytes, abs=3)
        assert responses["last_expiry"] == pytest.approx(max(each.expires_at for each in store), abs=5)
        household.resume(other.node)


async def test_the_agent_deletes_a_local_input_with_its_batch_or_when_it_expires(autojump_clock: MockClock):
    async with laptops(2) as household:
        laptop, other = household.laptops
        (_, batch_id), directory = await submit(laptop, 1), inputs_directory(laptop.node.home)
        for name, ids in (("deleted", [batch_id]), ("expired", []), ("waiting", [batch_id, "batch_other"])):
            (directory / name).mkdir(parents=True)
            (directory / name / RECORD_NAME).write_text(json.dumps({"batch_ids": ids}), encoding="utf-8")
            os.utime(directory / name, (time.time(), time.time() - (KEPT_SECONDS - 300) * (name == "expired")))

        await other.call("DELETE", f"/v1/batches/{batch_id}")
        await trio.sleep(1)
        assert sorted(each.name for each in directory.iterdir()) == ["expired", "waiting"]
        await trio.sleep(610)
        assert [each.name for each in directory.iterdir()] == ["waiting"]
        await laptop.call("DELETE", "/stored?kinds=inputs")
        assert not directory.exists()


async def test_callers_of_an_unknown_account_have_only_their_ids(autojump_clock: MockClock):
    async with laptops(2) as household:
        laptop, other = household.laptops
        path = f"/v1/files/{await upload(laptop, account=UNKNOWN_ACCOUNT)}"
        assert await listed(laptop, account=UNKNOWN_ACCOUNT) == []
        statuses = [
            (await laptop.call(*each, account=UNKNOWN_ACCOUNT)).status
            for each in (("GET", "/stored"), ("DELETE", "/stored"), ("GET", path), ("DELETE", path))
        ]
        assert statuses == [403, 403, 200, 200]
        await household.quit(other)
        assert (await laptop.call("GET", "/stored")).json["away"] == [other.name]
