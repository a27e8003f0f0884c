"""Every node measures the disk of its model store, a few times in its life."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from meshinfer.base.errors import DeadlineExceeded, MeshinferError
from meshinfer.machine.disk_probe import FILE_NAME, REPEAT_SECONDS, DiskProbe
from meshinfer.machine.speed_book import FAILED_AGAIN_SECONDS
from meshinfer.machine.speed_process import ProbeQuestion, ask_process
from meshinfer.seats.probe_gate import ProbeGate
from meshinfer.wire.speed_probe import SpeedReport

PROBE_SECONDS = 1.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> MockClock:
    """The virtual clock does not wait for threads."""

    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    return MockClock(autojump_threshold=0)


class Node:
    """Its probes give these outcomes in turn: an error, or a mapped rate, with twice that for parallel reads."""

    def __init__(self, home: Path, *outcomes: float | MeshinferError) -> None:
        self.outcomes = list(outcomes)
        self.measured: list[Path | None] = []
        self.published: list[tuple[float, float, float]] = []
        self.probe = DiskProbe(home, home / "models", self.announce, ProbeGate(), self.ask)
        self.began = trio.current_time()

    def announce(self, disk_bytes_per_second: float, disk_read_bytes_per_second: float) -> None:
        self.published.append((trio.current_time() - self.began, disk_bytes_per_second, disk_read_bytes_per_second))

    async def ask(self, question: ProbeQuestion) -> SpeedReport:
        await trio.sleep(PROBE_SECONDS)
        self.measured.append(question.disk)
        if isinstance(outcome := self.outcomes.pop(0), MeshinferError):
            raise outcome
        return SpeedReport((), None, PROBE_SECONDS, outcome, 2 * outcome)


@pytest.mark.ci
async def test_a_real_probe_needs_no_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for library in ("mlx", "llama_cpp"):
        (tmp_path / f"{library}.py").write_text("raise SystemExit('an engine was imported')", encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    report = await ask_process(ProbeQuestion((), 0, disk=tmp_path))
    assert report.disk_bytes_per_second > 0
    assert report.disk_read_bytes_per_second > 0


async def test_the_best_rate_is_published_and_outlasts_a_restart(tmp_path: Path, clock: MockClock) -> None:
    node = Node(tmp_path, 1e8, 9e8, 3e8)
    await node.probe.run()
    assert node.published[0] == (PROBE_SECONDS, 1e8, 2e8)
    assert [mapped for _, mapped, _ in node.published] == [1e8, 9e8, 9e8]
    restarted = Node(tmp_path)
    await restarted.probe.run()
    assert restarted.published == [(0, 9e8, 18e8)]


async def test_an_early_restart_measures_nothing_at_its_start(tmp_path: Path, clock: MockClock) -> None:
    for node in (Node(tmp_path, 1e8), Node(tmp_path)):
        with trio.move_on_after(REPEAT_SECONDS[0] - 1):
            await node.probe.run()
        assert [mapped for _, mapped, _ in node.published] == [1e8]


async def test_a_full_or_failing_disk_is_tried_again(tmp_path: Path, clock: MockClock) -> None:
    node = Node(tmp_path, 0.0, DeadlineExceeded("no result"), 5e8, 5e8, 5e8)
    await node.probe.run()
    assert node.published[0] == (sum(FAILED_AGAIN_SECONDS[:2]) + 3 * PROBE_SECONDS, 5e8, 1e9)


async def test_a_starting_runner_only_delays_the_measurement(tmp_path: Path, clock: MockClock) -> None:
    node = Node(tmp_path, 5e8, 5e8, 5e8)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.probe.run)
        await trio.sleep(PROBE_SECONDS / 2)
        await node.probe.probe_gate.start(partial(trio.sleep, 2))
    assert 2 + PROBE_SECONDS < node.published[0][0] < 5


async def test_a_moved_store_is_measured_again(tmp_path: Path, clock: MockClock) -> None:
    first = Node(tmp_path, 9e8, 9e8, 9e8)
    await first.probe.run()
    (tmp_path / "external").mkdir()
    moved = Node(tmp_path, 1e8, 1e8, 1e8)
    await replace(moved.probe, store_root=tmp_path / "external").run()
    assert (first.measured[0], moved.measured[0]) == (tmp_path, tmp_path / "external")
    assert {mapped for _, mapped, _ in moved.published} == {1e8}


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"place": "", "read_bytes_per_second": -1}'])
async def test_a_damaged_file_is_replaced(tmp_path: Path, clock: MockClock, content: bytes) -> None:
    (tmp_path / FILE_NAME).write_bytes(content)
    node = Node(tmp_path, 5e8, 5e8, 5e8)
    await node.probe.run()
    assert node.published[0] == (PROBE_SECONDS, 5e8, 1e9)
