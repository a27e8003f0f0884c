"""A real GGUF file above 4 GiB makes the round trip through a folder with FAT32's limit. It needs 21 GB of disk."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshinfer.base.units import GIB, MIB
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from scripts.bench.gguf_shapes import whole_depth_gguf

pytestmark = [pytest.mark.slow, pytest.mark.posix("resource limits"), pytest.mark.timeout(1800)]


def peak_bytes(*arguments: str | Path, file_bytes: int = -1) -> int:
    """Run a command, and return its peak memory."""
    import resource

    limit = lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes, file_bytes))  # noqa: E731
    with subprocess.Popen([sys.executable, "-m", "meshinfer", *arguments], preexec_fn=limit) as process:  # noqa: PLW1509
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    assert process.returncode == 0
    return usage.ru_maxrss * 1024


def test_a_file_above_4_gib_arrives_with_its_checksum_in_constant_memory(tmp_path: Path):
    source, target = (ModelStore(tmp_path / name / "models") for name in ("source", "target"))
    info = pull(str(whole_depth_gguf("moe")), source, lambda _: None, "large")
    assert max(file.size_bytes for file in info.files) > 4 * GIB

    peaks = (
        peak_bytes("export", "large", tmp_path / "stick", "--home", tmp_path / "source", file_bytes=4 * GIB - 1),
        peak_bytes("pull", tmp_path / "stick", "--home", tmp_path / "target"),
    )

    assert target.info(info.card.model_id) == info
    target.verify(info.card.model_id, deep=True)
    assert max(peaks) < 400 * MIB
