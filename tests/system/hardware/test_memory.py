"""Available memory respects the limits of control groups, at every level and in both versions."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest

from meshinfer.system.hardware import memory
from meshinfer.system.hardware.memory import available_bytes, group_headroom_bytes, reclaimable_on_macos

GIB = 2**30


def group(path: Path, limit: str, used: int, inactive: int = 0, *, version: int = 2) -> None:
    path.mkdir(parents=True, exist_ok=True)
    names = ("memory.max", "memory.current", "inactive_file")
    if version == 1:
        names = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
    (path / names[0]).write_text(f"{limit}\n")
    (path / names[1]).write_text(f"{used}\n")
    (path / "memory.stat").write_text(f"anon 5\n{names[2]} {inactive}\n")


def headroom(tmp_path: Path, own: str) -> int | None:
    (tmp_path / "own").write_text(own)
    return group_headroom_bytes(tmp_path / "own", tmp_path / "mounts")


def test_the_lowest_headroom_of_all_levels_counts(tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    group(mounts / "user", str(8 * GIB), 7 * GIB, inactive=GIB)
    group(mounts / "user" / "app", str(4 * GIB), GIB)
    assert headroom(tmp_path, "0::/user/app\n") == 2 * GIB
    group(mounts / "user" / "app", "max", GIB)
    assert headroom(tmp_path, "0::/user/app\n") == 2 * GIB
    group(mounts / "user", "max", GIB)
    assert headroom(tmp_path, "0::/user/app\n") is None


def test_a_limit_that_only_slows_down_counts_too(tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    group(mounts / "app", "max", GIB)
    (mounts / "app" / "memory.high").write_text(f"{3 * GIB}\n")
    assert headroom(tmp_path, "0::/app\n") == 2 * GIB
    (mounts / "app" / "memory.max").write_text(f"{2 * GIB}\n")
    assert headroom(tmp_path, "0::/app\n") == GIB


def test_a_container_finds_its_group_at_the_root(tmp_path: Path) -> None:
    """Docker reports the group's path on the host, but mounts the group itself as the root."""
    group(tmp_path / "mounts", str(2 * GIB), GIB)
    assert headroom(tmp_path, "0::/../../docker/abc\n") == GIB


def test_version_1_groups_are_read(tmp_path: Path) -> None:
    group(tmp_path / "mounts" / "memory" / "app", str(3 * GIB), GIB, version=1)
    group(tmp_path / "mounts" / "memory", str(2**63 - 4096), GIB, version=1)
    assert headroom(tmp_path, "5:devices:/\n4:memory:/app\n0::/\n") == 2 * GIB


def test_a_group_over_its_limit_has_no_headroom(tmp_path: Path) -> None:
    group(tmp_path / "mounts", str(GIB), 2 * GIB)
    assert headroom(tmp_path, "0::/\n") == 0


def test_without_groups_there_is_no_limit(tmp_path: Path) -> None:
    assert headroom(tmp_path, "") is None
    assert headroom(tmp_path, "nonsense\n0::\n") is None
    assert group_headroom_bytes(tmp_path / "missing") is None


def test_this_machine_has_memory_available() -> None:
    assert available_bytes() > 0


def test_reading_a_model_twice_takes_no_headroom(tmp_path: Path) -> None:
    """Its pages are then active, but the kernel still frees them. Mapped files are in use."""
    group(tmp_path / "mounts", str(8 * GIB), 6 * GIB)
    (tmp_path / "mounts" / "memory.stat").write_text(f"inactive_file {GIB}\nactive_file {4 * GIB}\nfile_mapped {GIB}\n")
    assert headroom(tmp_path, "0::/\n") == 6 * GIB


def test_a_macs_whole_file_cache_is_available() -> None:
    """The layout is that of `vm_statistics64`: free, active, inactive and wired pages first."""
    free, purgeable, speculative, file_backed = 100, 20, 30, 4000
    packed = struct.pack(
        "=4I9Q2I4Q4IQ", free, 5000, 3000, 900, *[7] * 9, purgeable, speculative, *[7] * 4, 50, 0, file_backed, 4000, 7
    )
    assert reclaimable_on_macos(struct.unpack("=38I", packed), 16384) == 4090 * 16384


def test_the_peak_is_at_least_what_the_process_holds() -> None:
    assert 0 < memory.resident_bytes() <= memory.peak_resident_bytes()
    assert memory.swap_used_bytes() >= 0


@pytest.mark.windows
def test_the_commit_limit_bounds_what_is_available(monkeypatch: pytest.MonkeyPatch) -> None:
    assert memory.commit_headroom_bytes()
    monkeypatch.setattr("win32api.GlobalMemoryStatusEx", lambda: {"AvailPageFile": 4096})
    assert available_bytes() == 4096
