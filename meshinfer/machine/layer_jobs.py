"""Runs the two processes of a layer check (`engine.layer_check`), and confirms an error by a second run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec
import trio

from meshinfer.base.errors import OutOfMemory
from meshinfer.models.engine_crashes import job_error
from meshinfer.models.engine_jobs import run_engine
from meshinfer.system.files import temporary_directory
from meshinfer.wire.layer_check import ORDER_FILE, RESULTS_FILE, START_FILE, CheckedPart, CheckOrder

_REFERENCE_SHARE = 1 / 3
"""The CPU reference's share of a GPU check's time limit. The GPU gets more, because it may have to compile kernels."""


@dataclass(frozen=True, slots=True)
class DeviceCheck:
    """The result of comparing one device's outputs for a model's layers with the CPU's."""

    parts: tuple[CheckedPart, ...]
    fault: str = ""
    """What the device computes wrongly, as two runs have shown. Empty if nothing."""

    @property
    def passed(self) -> set[int]:
        return {layer for part in self.parts for layer in part.passed}

    @property
    def is_final(self) -> bool:
        """Whether a repeat of the check would give the same result: no layers were skipped for a transient reason."""
        return bool(self.fault) or not any(part.may_succeed_later for part in self.parts)


async def check_device(order: CheckOrder, seconds: float) -> DeviceCheck:
    """Compare a device with the CPU, in `seconds` per run. A crash, timeout or lack of memory only skips layers."""
    return await confirmed_check(order, partial(_run, seconds=seconds))


async def confirmed_check(order: CheckOrder, run: Callable[[CheckOrder], Awaitable[list[CheckedPart]]]) -> DeviceCheck:
    """Compare a device with the CPU, and repeat the comparison for each range of layers (*part*) that failed.

    A fault is confirmed when a part fails twice in the same kind of step.
    """
    parts = await run(order)
    for index, part in enumerate(parts):
        if not part.wrong:
            continue
        again = (await run(replace(order, repeated=(part.start, part.end))))[0]
        if confirmed := [each for each in again.wrong if each.step in {first.step for first in part.wrong}]:
            worst = max(confirmed, key=lambda each: each.error)
            steps = "every kind of step" if len(confirmed) == len(again.errors) else worst.step
            fault = f"{part.kind} differs from the CPU by {min(worst.error, 1):.0%} in {steps}"
            return DeviceCheck((*parts[:index], again), fault)
        parts[index] = replace(again, skipped="two runs disagree") if again.wrong else again
    return DeviceCheck(tuple(parts))


async def _run(order: CheckOrder, seconds: float) -> list[CheckedPart]:
    """Run the reference process and the device process once.

    If one of them does not finish, the last part of the result gives the reason.
    """
    try:
        with temporary_directory("meshinfer-check-") as directory:
            await trio.Path(directory / ORDER_FILE).write_bytes(msgspec.json.encode(order))
            failures = await _run_sides(order, directory, seconds)
            parts = await trio.to_thread.run_sync(_read_results, directory)
    except OSError as error:
        return [_unfinished(order, f"its files cannot be written: {error}", may_succeed_later=True)]
    return [*parts, *failures] or [_unfinished(order, "nothing is left to check")]


async def _run_sides(order: CheckOrder, directory: Path, seconds: float) -> list[CheckedPart]:
    """Run the CPU reference while the device's process imports its engine, then the device. Returns the failures."""
    failures: dict[str, CheckedPart | None] = {}

    async def run(side: str, seconds: float) -> None:
        failures[side] = await _run_side(side, order, directory, seconds)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, "device", seconds)
        await run("reference", _REFERENCE_SHARE * seconds)
        # Start the device's run even if the reference timed out, because it may have finished some parts.
        if not await trio.to_thread.run_sync(_start_device, directory):
            nursery.cancel_scope.cancel()
    return [failure for side in ("reference", "device") if (failure := failures.get(side))]


def _start_device(directory: Path) -> bool:
    with suppress(OSError):
        if any(directory.glob("*.npz")):
            (directory / START_FILE).touch()
            return True
    return False


async def _run_side(side: str, order: CheckOrder, directory: Path, seconds: float) -> CheckedPart | None:
    who = "the CPU" if side == "reference" else "the device"
    try:
        done = await run_engine(["layers", side, str(directory)], seconds)
    except OSError as error:
        return _unfinished(order, f"no process can be started: {error}", may_succeed_later=True)
    if done is None:
        return _unfinished(order, f"{who} did not finish within {seconds:.0f} s", may_succeed_later=True)
    if done.returncode:
        error = job_error(done)
        return _unfinished(order, f"{who} failed: {error.what}", may_succeed_later=isinstance(error, OutOfMemory))
    return None


def _unfinished(order: CheckOrder, why: str, *, may_succeed_later: bool = False) -> CheckedPart:
    return CheckedPart(
        order.start, order.end, "the remaining layers", skipped=why[:500], may_succeed_later=may_succeed_later
    )


def _read_results(directory: Path) -> list[CheckedPart]:
    parts: list[CheckedPart] = []
    with suppress(FileNotFoundError, msgspec.DecodeError):  # a killed job may have written half a line
        for line in (directory / RESULTS_FILE).read_bytes().splitlines():
            parts.append(msgspec.json.decode(line, type=CheckedPart))  # noqa: PERF401 - keeps the lines before an error
    return parts
