"""The decisions about copies, without a mesh or a clock."""

from __future__ import annotations

import operator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from meshinfer.base.ids import NodeId, SessionId
from meshinfer.jobs import quotas
from meshinfer.jobs.database import CopyDatabase, SavedRows
from meshinfer.jobs.effects import CopyPeer, CopyView
from meshinfer.jobs.journal import value_of
from meshinfer.jobs.ledger import CopyLedger
from meshinfer.jobs.privacy import CopyPrivacy
from meshinfer.jobs.store import CopyTable, RequestCopy
from meshinfer.jobs.tombstones import Tombstones
from meshinfer.wire.detached import HeldCopy, JournalAck, JournalUpdate, JournalVersion, RequestHeader

VIEW = CopyView(0.0, 1000.0, NodeId("own"))
PEERS = {NodeId("one"): CopyPeer(0, True), NodeId("other"): CopyPeer(0, True)}


def ledger_of(store: CopyTable) -> CopyLedger:
    ledger = CopyLedger(store, Tombstones(None), operator.eq)
    ledger.follow_peers(PEERS, VIEW)
    return ledger


def batch_store(directory: Path, limit_bytes: int = quotas.BATCH_BYTES) -> CopyTable:
    return quotas.BatchTable(CopyDatabase(directory), SavedRows(), (), limit_bytes)


def header_of(name: str, key_id: str = "") -> RequestHeader:
    return RequestHeader(SessionId(name), "file", key_id, "", 3600)


def keep(ledger: CopyLedger, name: str, size_bytes: int, key_id: str = "") -> RequestCopy:
    copy = ledger.open(header_of(name, key_id), VIEW, is_copied=True)
    copy.journal.put("", [value_of(name.encode().ljust(size_bytes))], is_kept=True)
    copy.journal.end("complete")
    ledger.make_room(copy)
    return copy


def test_the_number_of_files_is_limited_at_admission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(quotas, "MAX_COPIES", 2)
    ledger = ledger_of(batch_store(tmp_path))
    batch = ledger.open(header_of("batch"), VIEW, is_copied=True)
    keep(ledger, "last", 10)
    assert not ledger.store.admits(10, "")
    keep(ledger, "admitted before", 10)
    assert not batch.journal.is_ended


def test_uploads_and_reserved_results_count_towards_a_keys_share(tmp_path: Path):
    ledger = ledger_of(store := batch_store(tmp_path, 90_000))
    upload = ledger.begin_upload(header_of("upload", "guest"))
    upload.put("", [value_of(bytes(15_000))])
    ledger.open(header_of("batch", "guest"), VIEW, is_copied=True).journal.reserve(14_000)
    assert (store.admits(2000, "guest"), store.usage(2000, "guest").admits_results) == (False, False)
    assert store.admits(30_000, "")
    ledger.follow_privacy(CopyPrivacy(removed_keys=frozenset(["guest"])))
    assert (upload.is_closed, store.pool.size_bytes) == (True, 0)


@pytest.mark.parametrize(("key_id", "status"), [("", "held"), ("guest", "full")])
def test_a_backup_refuses_a_copy_beyond_its_keys_share(tmp_path: Path, key_id: str, status: str):
    update = JournalUpdate(
        header_of("a", key_id), JournalVersion(1, NodeId("one")), (), 0, 9, 0, b"", size_bytes=50_000
    )
    assert (
        ledger_of(batch_store(tmp_path, 100_000)).receive(NodeId("one"), update, VIEW, CopyPrivacy()).status == status
    )


def test_a_backup_that_has_room_does_not_call_itself_full(tmp_path: Path):
    update = JournalUpdate(header_of("a"), JournalVersion(1, NodeId("one")), (), 0, 9, 0, b"", size_bytes=10)
    receive = partial(ledger_of(batch_store(tmp_path, 100_000)).receive, NodeId("one"), update)
    assert receive(replace(VIEW, is_departing=True), CopyPrivacy()).status == "refused"
    assert receive(VIEW, CopyPrivacy(stores_cache=False)).status == "off"


@pytest.mark.parametrize(
    ("size_bytes", "has_ended", "status", "is_origin"),
    [(30_000, False, "held", True), (60_000, False, "full", False), (60_000, True, "outdated", True)],
)
def test_one_of_two_origins_goes_on_without_room_for_both_versions(
    tmp_path: Path, size_bytes: int, has_ended: bool, status: str, is_origin: bool
):
    ledger = ledger_of(batch_store(tmp_path, 100_000))
    own = ledger.open(header_of("batch", "guest"), VIEW, is_copied=True)
    own.journal.put("results", [value_of(bytes(29_000))], is_kept=True)
    if has_ended:
        own.journal.end("cancelled")
    later = JournalUpdate(own.header, JournalVersion(2, NodeId("one")), (), 0, 9, 0, b"", size_bytes=size_bytes)
    assert (ledger.receive(NodeId("one"), later, VIEW, CopyPrivacy()).status, own.is_origin) == (status, is_origin)
    assert (own.version > later.version) == has_ended


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_origin_that_has_yielded_follows_its_successor(has_ended: bool):
    ledger = ledger_of(CopyTable())
    own = ledger.open(header_of("batch"), VIEW, is_copied=True)
    if has_ended:
        own.journal.end("cancelled")
    later = JournalUpdate(own.header, JournalVersion(2, NodeId("one")), (), 0, 9, 0, b"", (b"part",), is_ended=True)
    ledger.receive(NodeId("one"), later, VIEW, CopyPrivacy(), is_writable=False)
    assert (own.is_origin, own.origin, ledger.unconfirmed) == (False, "one", {})

    view = replace(VIEW, has_met_peers=True)
    ledger.settle(own, {}, view, is_origin_silent=True)
    assert not own.is_origin
    ledger.follow_peers({NodeId("other"): PEERS[NodeId("other")]}, view)
    assert list(ledger.unconfirmed) == ["batch"]
    ledger.settle(own, {}, view, is_origin_silent=True)
    assert (own.is_origin, own.origin) == (True, "own")


def test_each_laptop_is_asked_before_a_copy_counts_as_the_only_one():
    ledger = ledger_of(CopyTable())
    copy = keep(ledger, "file", 10)
    for refused in ([], [copy]):
        list(copy.followers.values())[-1].is_refusing = True
        ledger.acknowledged(copy, JournalAck("refused"), VIEW)
        assert ledger.refused_copies() == refused


@pytest.mark.parametrize("origin_stays", [True, False])
def test_a_removed_holder_drops_its_copy_only_if_the_origin_stays(origin_stays: bool):
    ledger = ledger_of(CopyTable())
    copy = keep(ledger, "file", 10, "guest")
    copy.is_origin, copy.version = False, JournalVersion(1, NodeId("one"))
    origin = HeldCopy(copy.header.request_id, copy.version, copy.journal.usable, True, origin_stays)
    view = CopyView(0.0, 1000.0, NodeId("own"), is_departing=True)
    ledger.settle(copy, {NodeId("one"): origin}, view, is_origin_silent=False)
    assert copy.is_dropped == origin_stays
