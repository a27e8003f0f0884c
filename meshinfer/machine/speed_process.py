"""Runs speed probes, each in a process of its own, and identifies the machine for which their numbers hold."""

from __future__ import annotations

import importlib.metadata
import os
import platform
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import psutil

from meshinfer.base.errors import DeadlineExceeded, EngineFault, MeshinferError
from meshinfer.base.ids import digest_hex
from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.models.engine_crashes import job_error
from meshinfer.models.engine_jobs import run_engine
from meshinfer.system.hardware.cpu import PREFILL_VARIABLE, processor_name, usable_cores
from meshinfer.system.hardware.nvidia import CPU, DEVICE_VARIABLE
from meshinfer.system.hardware.power import battery
from meshinfer.system.processes import ChildOutput, last_line, reported_error
from meshinfer.system.signals import exit_code_text
from meshinfer.topology.compile_times import CUDA_COMPILE_SECONDS
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.wire.speed_probe import LayerShape, SpeedReport

MEASURING_SECONDS = 5.0
"""Total measuring time of one probe, over all weight formats. Raising it reduces noise, but heats the laptop."""
ANSWER_SECONDS = 60.0
"""Timeout for a probe process to start, wait for an idle machine and measure.

That normally takes 7 to 12 s, and several times as long under load.
"""
ENGINE_REVISION = 7
"""A version number that is hashed into the key under which speed measurements are stored.

Raise it when a change makes the engine much faster, or corrects the probe: every node then measures its speed again.
"""
ENGINE_VARIABLES = (
    "MESHINFER_KERNELS",
    "MESHINFER_THREADS",
    "MESHINFER_GPU_PATH",
    DEVICE_VARIABLE,
    PREFILL_VARIABLE,
)
"""Environment variables that select the engine's device, kernels or threads, and so affect its speed."""


@dataclass(frozen=True, slots=True)
class ProbeQuestion:
    """The request to a speed probe's process: which weight formats, device, memory and disk to measure."""

    kinds: tuple[tuple[str, LayerShape], ...]
    memory_bytes: int
    """Bytes that the probe tries to allocate; 0 skips the allocation test."""
    device_id: str = ""
    """The device of `engine` to measure, or empty for the main device."""
    engine: str = DEFAULT_ENGINE
    seconds: float = MEASURING_SECONDS
    disk: Path | None = None
    """A directory whose disk to measure. With no `kinds` and no `memory_bytes`, the probe loads no engine."""


def machine_fingerprint(accelerator: str, kernels: str = "") -> str:
    """Return a digest of the stable factors that determine this machine's speed: hardware, software and power source.

    `kernels` is the path of the CPU kernel library. Its file name includes the instruction set and a digest of the
    sources.
    """
    versions = [f"engine {ENGINE_REVISION}"]
    for name in INSTALLED[DEFAULT_ENGINE].packages:
        try:
            versions.append(f"{name} {importlib.metadata.version(name)}")
        except importlib.metadata.PackageNotFoundError:
            versions.append(f"no {name}")
    settings = [f"{name}={os.environ.get(name, '')}" for name in ENGINE_VARIABLES]
    machine = [platform.machine(), accelerator, str(psutil.cpu_count()), str(psutil.virtual_memory().total)]
    # Check that the file exists: runners compute without the CPU kernels if the cache directory has been emptied.
    library = Path(kernels).name if kernels and Path(kernels).exists() else "no kernels"
    computes_with = [library, processor_name(), f"{usable_cores()} cores"]
    return digest_hex("|".join([*machine, *computes_with, *versions, *settings, _power_source()]).encode())


def _power_source() -> str:
    now = battery()
    return "unknown" if now is None else "plugged in" if now.plugged_in else "on battery"


async def ask_process(question: ProbeQuestion) -> SpeedReport:
    """Run a speed probe in a process of its own; the process is killed on cancellation.

    Raises:
        DeadlineExceeded: no result within `ANSWER_SECONDS`, plus on CUDA and llama.cpp's GPUs the time to compile kernels.
        MeshinferError: the probe failed; the text has its error.
    """
    arguments = ["speed", "--seconds", str(question.seconds)]
    arguments += ["--kinds", ",".join(kind for kind, _ in question.kinds)]
    arguments += ["--shapes", ",".join(str(shape) for _, shape in question.kinds)]
    arguments += ["--memory-bytes", str(question.memory_bytes)]
    arguments += ["--engine", question.engine, "--device", question.device_id] if question.device_id else []
    arguments += ["--disk", str(question.disk)] if question.disk else []
    is_cuda = os.environ.get(DEVICE_VARIABLE, "") not in {"", CPU}
    compiles = question.device_id != CPU_DEVICE if question.device_id else is_cuda
    seconds = ANSWER_SECONDS + (CUDA_COMPILE_SECONDS * len(question.kinds) if compiles else 0.0)
    try:
        done = await run_engine(arguments, seconds)
    except OSError as error:
        raise MeshinferError(f"a speed probe cannot be started: {error}") from error
    if done is None:
        raise DeadlineExceeded(f"a speed probe did not finish within {seconds:.0f} s")
    return _report(done)


def _report(done: ChildOutput[bytes]) -> SpeedReport:
    line = last_line(done.stdout)
    if done.returncode == 0:
        with suppress(ValueError, msgspec.DecodeError):
            return msgspec.json.decode(line, type=SpeedReport)
    elif isinstance(fault := job_error(done), EngineFault):
        raise fault
    elif error := reported_error(line):
        raise MeshinferError(error.what)
    errors = done.stderr.decode(errors="replace").strip()[-300:]
    raise MeshinferError(
        f"a speed probe ended with {exit_code_text(done.returncode)}: {errors or 'it printed nothing'}"
    )
