"""The engine's stored answer is used only while it holds."""

from __future__ import annotations

import importlib.metadata
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshinfer.machine import facts
from meshinfer.machine.facts import EngineFacts, engine_facts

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
