"""A container's share of the cores counts, at every level and in both versions of control groups."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from meshinfer.system.hardware import cpu
from meshinfer.system.hardware.cpu import (
    compute_cores,
    cpu_flags,
    group_share,
    processor_name,
    thread_count,
    usable_cores,
)
from meshinfer.system.host import platform_name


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


@pytest.mark.parametrize(
    ("classes", "cores"),
    [([0] * 8, 8), ([1] * 6 + [0] * 8, 6), ([1] * 2 + [0] * 8, 10), ([2] * 4 + [1] * 8 + [0] * 2, 12), ([], 0)],
)
def test_efficiency_cores_compute_only_beside_few_others(classes: list[int], cores: int) -> None:
    assert compute_cores(classes) == cores


@pytest.mark.parametrize("processor", ["Intel", "Arm", "Apple"])
def test_six_fast_cores_beside_eight_slow_ones_get_six_threads(
    processor: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {"cpu_atom/cpus": "12-19"} if processor == "Intel" else {}
    for number in range(20):
        first = number - number % 2
        files[f"system/cpu/cpu{number}/topology/thread_siblings_list"] = (
            f"{first}-{first + 1}" if number < 12 else f"{number}"
        )
        if processor == "Arm":
            files[f"system/cpu/cpu{number}/cpu_capacity"] = f"{1024 - 10 * first if number < 12 else 485}"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(cpu, "_DEVICES", tmp_path)
    monkeypatch.setattr(cpu, "sys", SimpleNamespace(platform="darwin" if processor == "Apple" else "linux"))
    monkeypatch.setattr(cpu, "sysctl_number", {"hw.perflevel0.physicalcpu": 6, "hw.physicalcpu": 14}.get)
    monkeypatch.setattr(cpu, "usable_cores", lambda: 20)
    monkeypatch.delenv("MESHINFER_THREADS", raising=False)
    assert thread_count() == 6


@pytest.mark.posix("it reads sysfs")
@pytest.mark.parametrize(("cache_mib", "read_mib"), [(0, 64), (16, 64), (96, 192), (260, 256)])
def test_a_probe_reads_more_than_the_largest_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cache_mib: int, read_mib: int
) -> None:
    for index, size in enumerate(("48K", f"{cache_mib * 1024}K") if cache_mib else ()):
        (directory := tmp_path / f"system/cpu/cpu0/cache/index{index}").mkdir(parents=True)
        (directory / "size").write_text(f"{size}\n")
    monkeypatch.setattr(cpu, "_DEVICES", tmp_path)
    assert cpu.beyond_caches(64 * 2**20) == read_mib * 2**20


@pytest.mark.windows
def test_windows_describes_its_processor(monkeypatch: pytest.MonkeyPatch) -> None:
    from meshinfer.system.windows.cpu import cache_sizes, efficiency_classes

    monkeypatch.delenv("MESHINFER_THREADS", raising=False)
    assert len(efficiency_classes()) == psutil.cpu_count(logical=False)
    assert 2**14 <= max(cache_sizes()) <= 2**31
    assert 1 <= thread_count() <= usable_cores()
    assert processor_name()
    assert platform_name() in {"Windows x86_64", "Windows arm64"}
    assert ("sse4_2" if platform_name().endswith("x86_64") else "neon") in cpu_flags()
