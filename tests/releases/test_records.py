"""The records that release 0.11.0 stored as a model's parameters are read with their types."""

from __future__ import annotations

from pathlib import Path

from meshinfer.node.records.files import read_records, write_records
from meshinfer.wire.model_records import KEY_EXPIRY, LAPTOP, SIGN_OUTS, USAGE, ModelRecord, ModelSettings
from meshinfer.wire.record_facts import KeyExpiry, KeyUsage, LaptopFacts, SignedOut
from tests.releases.conftest import DATA


def test_the_releases_records_have_their_facts() -> None:
    records = read_records(DATA / "0.11.0" / "home")
    types = {(each.kind, type(each.facts)) for each in records if each.kind in (KEY_EXPIRY, USAGE, LAPTOP)}
    assert types == {(KEY_EXPIRY, KeyExpiry), (USAGE, KeyUsage), (LAPTOP, LaptopFacts)}


def test_a_browser_stays_signed_out(tmp_path: Path) -> None:
    settings = ModelSettings(parameters={"sign_ins": {"digest": [1, 2]}, "up_to": 7})
    write_records(tmp_path, [ModelRecord(SIGN_OUTS, "key", settings=settings)])
    assert read_records(tmp_path) == [ModelRecord(SIGN_OUTS, "key", facts=SignedOut({"digest": (1, 2)}, 7))]
