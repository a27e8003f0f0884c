"""The measurement of a disk reads from that disk, and leaves nothing behind."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from meshinfer.system.hardware import disk_speed
from meshinfer.system.hardware.disk_speed import EXTENT_BYTES, mapped_read_rate, parallel_read_rate

Measure = Callable[[Path], float]
pytestmark = pytest.mark.parametrize("measure", [mapped_read_rate, parallel_read_rate])


@pytest.mark.ci
def test_the_disk_is_read_and_no_file_is_left(tmp_path: Path, measure: Measure) -> None:
    before = read_bytes()
    assert measure(tmp_path) > 0
    assert list(tmp_path.iterdir()) == []
    if sys.platform == "linux" and is_on_block_device(tmp_path):
        assert read_bytes() >= before + EXTENT_BYTES


def test_a_missing_directory_has_no_rate(tmp_path: Path, measure: Measure) -> None:
    assert measure(tmp_path / "missing") == 0


def test_a_nearly_full_disk_is_not_filled(tmp_path: Path, measure: Measure, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_speed, "LEAST_FREE_BYTES", shutil.disk_usage(tmp_path).total + 1)
    assert measure(tmp_path) == 0


def read_bytes() -> int:
    return psutil.Process().io_counters().read_bytes if sys.platform == "linux" else 0


def is_on_block_device(path: Path) -> bool:
    return any(Path(each.mountpoint).stat().st_dev == path.stat().st_dev for each in psutil.disk_partitions())
