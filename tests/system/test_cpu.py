"""A container's share of the cores counts, at every level and in both versions of control groups."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.system.cpu import group_share, usable_cores


@pytest.mark.parametrize(
    ("own", "files", "share"),
    [
        ("0::/app/inner\n", {"app/cpu.max": "150000 100000", "app/inner/cpu.max": "max 100000"}, 1.5),
        ("0::/../docker/abc\n", {"cpu.max": "200000 100000"}, 2.0),
        ("3:cpu,cpuacct:/\n0::/\n", {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 0.5),
        ("3:cpu,cpuacct:/\n", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None),
        ("0::/\n", {"cpu.max": "max 100000"}, None),
        ("", {}, None),
    ],
)
def test_the_smallest_share_counts(tmp_path: Path, own: str, files: dict[str, str], share: float | None) -> None:
    (tmp_path / "own").write_text(own)
    for name, text in files.items():
        path = tmp_path / "mounts" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    assert group_share(tmp_path / "own", tmp_path / "mounts") == share


def test_this_machine_has_a_core() -> None:
    assert usable_cores() >= 1
