"""The engine's stored answer is used only while it holds."""

from __future__ import annotations

import importlib.metadata
import logging
import os
import sys
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from meshinfer.base.nurseries import alongside
from meshinfer.engine.kernels.build import build_lock
from meshinfer.machine import facts
from meshinfer.machine.facts import EngineFacts, engine_facts
from meshinfer.system.native import kernel_progress

CPU = EngineFacts("CPU", True, None)


def answer_with(monkeypatch: pytest.MonkeyPatch, answer: EngineFacts) -> None:
    async def ask() -> EngineFacts:
        return answer

    monkeypatch.setattr(facts, "_ask_engine", ask)


@pytest.mark.skipif(sys.platform == "darwin", reason="Metal's limit does not change")
async def test_a_new_backend_and_a_gpus_free_memory_are_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed = SimpleNamespace(version="1", locate_file=lambda _: tmp_path)
    monkeypatch.setattr(importlib.metadata, "distribution", lambda _: installed)
    answer_with(monkeypatch, CPU)
    await engine_facts(tmp_path)
    answer_with(monkeypatch, EngineFacts("GPU", False, 1000))
    assert await engine_facts(tmp_path) == CPU
    (tmp_path / "mlx_cuda_13-0.32.4.dist-info").mkdir()
    assert (await engine_facts(tmp_path)).device_memory_bytes == 1000
    answer_with(monkeypatch, EngineFacts("GPU", False, 8000))
    assert (await engine_facts(tmp_path)).device_memory_bytes == 8000


async def test_failed_kernels_are_tried_again_at_a_later_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(facts, "has_symbol_interposition", lambda: True)
    answer_with(monkeypatch, EngineFacts("CPU", True, None, slow_because="g++ failed: No space left on device"))
    failed = await engine_facts(tmp_path)
    answer_with(monkeypatch, CPU)
    assert await engine_facts(tmp_path) == failed
    os.utime(tmp_path / "engine.json", (0, 0))
    assert await engine_facts(tmp_path) == CPU


@pytest.mark.parametrize("compiles", [False, True])
async def test_the_time_in_which_the_kernels_compile_does_not_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, compiles: bool
) -> None:
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path))
    monkeypatch.setattr(facts, "_PROGRESS_SECONDS", 0)
    monkeypatch.setattr(kernel_progress, "time", SimpleNamespace(monotonic=count(0, 100).__next__))
    caplog.set_level(logging.INFO)
    with build_lock(tmp_path / "kernels"), trio.CancelScope() as query:
        if compiles:
            kernel_progress.note_progress("building CPU kernels: 3 of 16 files")
        async with alongside(lambda _: facts._follow_build(query)):
            for _ in range(100):
                await trio.lowlevel.checkpoint()
    assert (query.cancelled_caught, "starting: building CPU kernels: 3 of 16" in caplog.text) == (
        not compiles,
        compiles,
    )
    assert kernel_progress.build_progress() == ""
