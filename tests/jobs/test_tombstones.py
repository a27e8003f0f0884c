"""The file of tombstones keeps every deletion, at a constant cost for each."""

from __future__ import annotations

from pathlib import Path

from meshinfer.jobs.tombstones import Tombstones
from meshinfer.wire.detached import Tombstone


def delete(tombstones: Tombstones, *handles: str, seconds: float = 3600) -> None:
    for handle in handles:
        tombstones.add(Tombstone(handle, seconds, None))
    assert tombstones.saving()()


def test_a_deletion_appends_to_the_file_and_outlives_a_cut_line(tmp_path: Path) -> None:
    tombstones = Tombstones(path := tmp_path / "deleted.json")
    delete(tombstones, *map(str, range(100)))
    path.write_bytes(before := path.read_bytes() + b'\n{"cut": 17')
    delete(tombstones, "last")
    assert path.read_bytes().startswith(before)
    assert Tombstones(path).names() == [*map(str, range(100)), "last"]


def test_expired_tombstones_leave_the_file(tmp_path: Path) -> None:
    tombstones = Tombstones(path := tmp_path / "deleted.json")
    delete(tombstones, *map(str, range(8)))
    delete(tombstones, "expired", seconds=0)
    delete(tombstones, "last")
    assert Tombstones(path).names() == [*map(str, range(8)), "last"]
