"""A response gives way only to its own sender's, and the oldest goes first."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.base.ids import NodeId
from meshinfer.jobs.budgets import MEMORY_WEIGHT, RESPONSE_BYTES, SenderBudgets
from meshinfer.jobs.database import CopyDatabase, SavedRows
from meshinfer.jobs.disk import EncryptedTable
from meshinfer.jobs.journal import value_of
from meshinfer.jobs.ledger import CopyLedger
from meshinfer.jobs.privacy import CopyPrivacy
from meshinfer.jobs.quotas import ResponseTable
from meshinfer.jobs.store import RequestCopy
from meshinfer.wire.detached import JournalUpdate, JournalVersion
from tests.jobs.test_ledger import VIEW, header_of, keep, ledger_of
from tests.tools.stored_copies import responses_in_memory

UNIT = RESPONSE_BYTES + 1000
"""The charge of a short response. The owner has room for eight, another sender for four, and all others for twelve."""


@pytest.fixture
def ledger(tmp_path: Path) -> CopyLedger:
    return ledger_of(responses_in_memory(tmp_path, 8 * UNIT))


def fill(ledger: CopyLedger, key_id: str, count: int) -> list[RequestCopy]:
    return [keep(ledger, f"{key_id} {len(ledger.store)} {each}", 20, key_id) for each in range(count)]


def kept(copies: list[RequestCopy]) -> list[int]:
    return [index for index, each in enumerate(copies) if not each.is_dropped]


def test_a_sender_loses_only_its_own_oldest(ledger: CopyLedger) -> None:
    owners, others, flood = fill(ledger, "", 8), fill(ledger, "other", 4), fill(ledger, "guest", 40)
    assert (len(kept(owners)), len(kept(others)), kept(flood)) == (8, 4, [36, 37, 38, 39])
    owners[5].touched_at -= 1  # after a restart, the copies arrive in any order
    fill(ledger, "", 1)
    assert (kept(owners), len(kept(others))) == ([0, 1, 2, 3, 4, 6, 7], 4)


def test_old_copies_that_arrive_late_stay_within_their_senders_budget(ledger: CopyLedger) -> None:
    old = JournalUpdate(header_of("old", "guest"), JournalVersion(1, NodeId("one")), (), 900, 9, 0, b"", is_ended=True)
    assert ledger.store.takes(old, is_new=True)
    fill(ledger, "guest", 4)
    assert not ledger.store.takes(old, is_new=True)
    assert ledger.store.takes(replace(old, age_seconds=1), is_new=True)


async def test_a_thread_may_ask_for_room(tmp_path: Path) -> None:
    disk = EncryptedTable(CopyDatabase(tmp_path), SavedRows())
    # As an agent's does, this `may_write` works only on the event loop.
    table = ResponseTable(disk, lambda: trio.current_time() >= 0, SenderBudgets("own", 8 * UNIT))
    assert await trio.to_thread.run_sync(table.refusal, header_of("new"), UNIT) is None


def test_another_laptops_owner_is_another_sender(ledger: CopyLedger) -> None:
    owners = fill(ledger, "", 8)
    for each in range(20):
        copy = ledger.open(replace(header_of(f"backup {each}"), laptop_id="other laptop"), VIEW, is_copied=True)
        copy.journal.end("complete")
        ledger.make_room(copy)
    assert (len(kept(owners)), len(ledger.store)) == (8, 12)


def test_memory_is_charged_to_the_same_budget_and_shared_data_once(ledger: CopyLedger) -> None:
    small, history = fill(ledger, "", 8), value_of(bytes(range(250)) * (2 * UNIT // MEMORY_WEIGHT // 250))
    for name, left in (("turn", 5), ("next turn", 4)):
        copy = ledger.open(header_of(name), VIEW, is_copied=True)
        copy.journal.put("items", [history], is_kept=True)
        ledger.make_room(copy)
        assert len(kept(small)) > left, "a running response displaces nothing"
        copy.journal.end("complete")
        ledger.make_room(copy)
        assert len(kept(small)) == left


def test_a_full_laptop_refuses_only_those_who_would_take_more(ledger: CopyLedger) -> None:
    first, *_ = [fill(ledger, key_id, 4) for key_id in ("ann", "bob", "cy")]
    refused = [bool(ledger.store.refusal(header_of("new", key_id), 20)) for key_id in ("", "ann", "dan")]
    assert refused == [False, False, True]
    assert not ledger.store.refusal(replace(header_of("page's chat", "dan"), is_durable=False), 0)
    assert "alone" in str(ledger.store.refusal(header_of("huge"), 8 * UNIT))

    update = JournalUpdate(header_of("copy", "dan"), JournalVersion(1, NodeId("one")), (), 0, 9, 0, b"", is_ended=True)
    acks = [ledger.receive(NodeId("one"), update, VIEW, CopyPrivacy(), is_awaited=each) for each in (False, True)]
    assert [each.status for each in acks] == ["full", "held"]
    ledger.drop(first[0])
    assert not ledger.store.refusal(header_of("new", "dan"), 20)


@pytest.mark.parametrize(
    ("age_seconds", "is_awaited", "left"), [(0, False, [1, 2, 3]), (60, False, [0, 1, 2, 3]), (0, True, [0, 1, 2, 3])]
)
def test_only_a_newer_backup_displaces_a_response(
    ledger: CopyLedger, age_seconds: float, is_awaited: bool, left: list[int]
) -> None:
    stored = fill(ledger, "ann", 4)
    data, version = bytes(keep(ledger, "", 0).journal.data), JournalVersion(1, NodeId("one"))
    update = JournalUpdate(header_of("copy", "ann"), version, (), age_seconds, len(data), 0, data, is_ended=True)
    assert ledger.receive(NodeId("one"), update, VIEW, CopyPrivacy(), is_awaited=is_awaited).usable == len(data)
    assert kept(stored) == left


def test_a_sender_above_its_budget_gives_up_only_what_a_new_response_takes(ledger: CopyLedger) -> None:
    earlier = [ledger.open(header_of(f"earlier {each}", "app"), VIEW, is_copied=True) for each in range(20)]
    for copy in earlier:
        copy.journal.end("complete", b"x" * 80)
        ledger.restored(copy)
    assert len(kept(earlier)) == 20
    fill(ledger, "app", 1)
    assert kept(earlier) == [*range(1, 20)]
