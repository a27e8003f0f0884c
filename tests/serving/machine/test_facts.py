"""The engine's stored answer is used only while it holds."""

from __future__ import annotations

import importlib.metadata
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshinfer.serving.machine import facts
from meshinfer.serving.machine.facts import EngineFacts, engine_facts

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
