"""Measures what this machine offers: memory, cores, and the accelerator that its engine finds.

The agent never loads MLX, so a child process queries the engine. That takes 1 to 2 s; the result is therefore
cached in the home directory, keyed by the versions and the machine.
"""

from __future__ import annotations

import importlib.metadata
import json
import logging
import math
import os
import platform
import shutil
import sys
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import trio

from meshinfer.base.errors import DeadlineExceeded, EngineFault, MeshinferError
from meshinfer.base.ids import digest_hex
from meshinfer.base.nurseries import alongside
from meshinfer.base.units import MIB, format_bytes
from meshinfer.config import CUDA_RUNNER_OVERHEAD_BYTES, RUNNER_OVERHEAD_BYTES, Settings
from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.machine.speed_process import ENGINE_VARIABLES
from meshinfer.machine.usable_memory import children_bytes, offered_bytes
from meshinfer.models.engine_crashes import job_error
from meshinfer.models.engine_jobs import engine_command, run_engine
from meshinfer.models.formats.extras import installed_extras
from meshinfer.planning.devices.engines import extra_of
from meshinfer.system.files import read_state, write_atomically
from meshinfer.system.hardware.cpu import usable_cores
from meshinfer.system.hardware.gpu_drivers import largest_gpu_bytes
from meshinfer.system.hardware.memory import available_bytes, total_bytes, wired_limit_bytes
from meshinfer.system.hardware.nvidia import own_gpu
from meshinfer.system.host import has_symbol_interposition, has_unified_memory, platform_name
from meshinfer.system.native.c_runtime import runtime_advice
from meshinfer.system.native.kernel_compiler import ARITHMETIC
from meshinfer.system.native.kernel_progress import StartLimit, build_progress
from meshinfer.system.processes import last_line
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.devices import EngineDevice, main_device
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES

log = logging.getLogger(__name__)

ENGINE_ANSWER_SECONDS = 600.0
"""Timeout for the child process that imports MLX and reports on the machine.

The import takes 2 s, or longer from a cold disk or on a busy machine. The time in which the CPU kernels compile does
not count.
"""
KERNEL_SOURCES = INSTALLED[DEFAULT_ENGINE].kernel_sources
_PROGRESS_SECONDS = 1.0
_KERNEL_RETRY_SECONDS = 600.0
"""How long a failed build of the CPU kernels stays cached.

The build may only have lacked memory or disk space, but each retry can take minutes.
"""
_TRY_AGAIN = f"run it again; see {' '.join(engine_command('accelerator'))}"


@dataclass(frozen=True, slots=True)
class EngineFacts:
    """What MLX reports about this machine from a child process: its accelerator, GPU memory and CPU kernels."""

    accelerator: str
    computes_float32: bool
    device_memory_bytes: int | None
    """Available GPU memory: Metal's memory limit, or the free memory of a discrete GPU. None on a CPU."""
    keeps_weights: bool = False
    kernels: str = ""
    """Path of the CPU kernel library that the engine uses; empty if it uses none."""
    slow_because: str = ""
    """Why the engine computes more slowly than it could, with the remedy; empty if it is not slowed."""

    @property
    def is_discrete(self) -> bool:
        """Whether MLX computes on a discrete GPU, whose memory is separate from the RAM."""
        return self.device_memory_bytes is not None and not has_unified_memory()


@dataclass(frozen=True, slots=True)
class MachineFacts:
    """The properties of this machine that are published on the node's card."""

    platform: str
    accelerator: str
    computes_float32: bool
    keeps_weights: bool
    cpu_cores: int
    memory_total_bytes: int
    """Size of the RAM or, if the engine runs on a discrete GPU, of that GPU's memory."""
    memory_usable_bytes: int
    """Memory offered for models at start-up; `usable_memory` tracks it afterwards."""
    device_memory_bytes: int | None = None
    kernels: str = ""
    is_discrete: bool = False
    """Whether MLX computes on a discrete GPU, whose memory is separate from the RAM."""
    compute_capability: float = 0.0
    idle_gpu_bytes: int | None = None
    """Memory of the largest GPU while no installed engine can use it. See `NodeCard.idle_gpu_bytes`."""

    @property
    def main_device(self) -> EngineDevice:
        arithmetic = Arithmetic.of(self.computes_float32, self.keeps_weights)
        return main_device(self.accelerator, arithmetic, self.platform, self.compute_capability)


async def measure_machine(
    home: Path, memory_limit_bytes: int, memory_reserve: float, *, limit_follows: bool = False, limit_share: float = 0.0
) -> MachineFacts:
    """Measure this machine's memory, cores and accelerator. `usable_memory.offered_bytes` sets the usable memory.

    If `limit_share` is set, it replaces `memory_limit_bytes`: the node offers at most that fraction of its total
    memory.

    Raises:
        MeshinferError: the engine cannot be loaded; the text has the engine's own error.
    """
    engine = await engine_facts(home)
    if engine.slow_because:
        log.warning("%s", engine.slow_because)
    room, total, metal = available_bytes(), total_bytes(), engine.device_memory_bytes
    gpu = None
    if engine.is_discrete:
        gpu, room, metal = await trio.to_thread.run_sync(own_gpu), engine.device_memory_bytes or 0, None
        total = max(room, gpu.total_bytes if gpu else 0)
    limit, follows = (int(limit_share * total), True) if limit_share else (memory_limit_bytes, limit_follows)
    usable = offered_bytes(room, total, limit, memory_reserve, follows=follows, device_bytes=metal)
    if engine.device_memory_bytes is not None and not follows and usable < limit:
        can_raise = not engine.is_discrete and limit < total
        do = f". `sudo sysctl iogpu.wired_limit_mb={-(-limit // MIB)}` raises that until the next restart"
        log.warning(
            "this node offers %s instead of %s, because its GPU cannot use more%s",
            format_bytes(usable),
            format_bytes(limit),
            do if can_raise else "",
        )
    uses_no_gpu = engine.computes_float32 and extra_of(PROFILES) not in installed_extras()
    return MachineFacts(
        platform=platform_name(),
        accelerator=engine.accelerator,
        computes_float32=engine.computes_float32,
        keeps_weights=engine.keeps_weights,
        cpu_cores=usable_cores(),
        memory_total_bytes=total,
        memory_usable_bytes=usable,
        device_memory_bytes=engine.device_memory_bytes,
        kernels=engine.kernels,
        is_discrete=engine.is_discrete,
        compute_capability=gpu.capability if gpu else 0.0,
        idle_gpu_bytes=await trio.to_thread.run_sync(largest_gpu_bytes) if uses_no_gpu else None,
    )


async def measure_with(settings: Settings) -> MachineFacts:
    """Measure this machine's memory, cores and accelerator, applying the memory limits in `settings`."""
    return await measure_machine(
        settings.home,
        settings.memory_limit_bytes,
        settings.memory_reserve,
        limit_follows=settings.memory_limit_follows,
        limit_share=settings.memory_limit_share,
    )


def assumed_cpu(machine: MachineFacts, settings: Settings) -> MachineFacts:
    """Estimate this machine's properties after MLX falls back to the CPU. A failover cannot wait for a measurement."""
    has_kernels = has_symbol_interposition() and bool(shutil.which("g++") or any(KERNEL_SOURCES.glob("*.so")))
    cpu = MachineFacts(machine.platform, "CPU", True, has_kernels, machine.cpu_cores, total_bytes(), 0)
    own, room = settings_on(cpu, settings), available_bytes() + children_bytes()
    usable = offered_bytes(
        room, total_bytes(), own.memory_limit_bytes, own.memory_reserve, follows=own.memory_limit_follows
    )
    return replace(cpu, memory_usable_bytes=usable)


def settings_on(machine: MachineFacts, settings: Settings) -> Settings:
    """Return `settings` with the memory limit and runner overhead adjusted for this machine's device. Pure."""
    if settings.memory_limit_share:
        limit = int(settings.memory_limit_share * machine.memory_total_bytes)
        settings = replace(settings, memory_limit_bytes=limit, memory_limit_follows=True)
    if machine.is_discrete and settings.runner_overhead_bytes == RUNNER_OVERHEAD_BYTES:
        settings = replace(settings, runner_overhead_bytes=CUDA_RUNNER_OVERHEAD_BYTES)
    return settings


def gpu_free_bytes() -> int | None:
    """Free memory of this agent's discrete GPU; None if the driver does not report it. Blocks."""
    gpu = own_gpu()
    return gpu.free_bytes if gpu and gpu.total_bytes else None


async def engine_facts(home: Path) -> EngineFacts:
    """Return the engine's report on this machine, cached in `home`.

    Raises:
        MeshinferError: the engine cannot be loaded; the text has the engine's own error.
    """
    key = await trio.to_thread.run_sync(_key)
    cache_file = home / "engine.json"
    facts = await trio.to_thread.run_sync(_read_cached, cache_file, key)
    if facts is None:
        facts = await _ask_engine()
        if facts.is_discrete:
            return facts  # do not cache: CUDA reports the memory that is free at this moment
        text = json.dumps({"key": key, "facts": asdict(facts)})
        try:
            await trio.to_thread.run_sync(write_atomically, cache_file, text.encode())
        except OSError as error:
            log.warning("cannot write %s (%s); the next start will ask the engine again", cache_file, error)
    return facts


def _key() -> str:
    """The cache key of MLX's report on this machine: a digest of the versions, settings and kernel sources."""
    engine = INSTALLED[DEFAULT_ENGINE]
    versions = [*map(importlib.metadata.version, ("meshinfer", *engine.packages)), *engine.backend()]
    settings = [os.environ.get(name, "") for name in ENGINE_VARIABLES]
    settings.append(str(wired_limit_bytes() or ""))  # Metal's memory limit depends on the wired limit
    settings += installed_extras()  # the advice for a slow node depends on the installed extras
    compiler = shutil.which("g++") or ""
    # Hash the kernel sources: updating a git clone keeps the version, but may fix kernels that did not compile.
    kernels = [path.read_bytes() for folder in (KERNEL_SOURCES, ARITHMETIC) for path in sorted(folder.glob("*.[hc]*"))]
    # Hash the source of the GPU self-test too, so that a changed test is run again.
    kernels.append((KERNEL_SOURCES.parent / "machine" / "trial.py").read_bytes())
    # Include the precompiled kernels' names, because a wheel with them may replace a wheel without them.
    compiled = [path.name for path in sorted(KERNEL_SOURCES.glob("*.so"))]
    named = "|".join([*versions, platform.platform(), sys.executable, *settings, compiler, *compiled])
    return digest_hex(named.encode(), *kernels)


def _read_cached(cache_file: Path, key: str) -> EngineFacts | None:
    kept = read_state(cache_file, dict[str, Any]) or {}
    try:
        facts = _facts_from(kept["facts"])
        is_same = kept["key"] == key
        age_seconds = abs(time.time() - cache_file.stat().st_mtime)
    except OSError, ValueError, KeyError, TypeError:
        return None  # the cache file is missing, or of another version
    if facts.slow_because and has_symbol_interposition() and age_seconds > _KERNEL_RETRY_SECONDS:
        return None
    # If the cache directory was emptied, the kernels are gone; querying the engine rebuilds them.
    return facts if is_same and (not facts.kernels or Path(facts.kernels).exists()) else None


async def _ask_engine() -> EngineFacts:
    done = None
    try:
        async with alongside(_follow_build):
            done = await run_engine(["accelerator"], math.inf)
    except OSError as error:
        raise MeshinferError(f"the engine cannot be started: {error}", do=_TRY_AGAIN) from error
    if done is None:
        raise DeadlineExceeded(f"the engine did not respond within {ENGINE_ANSWER_SECONDS:.0f} s", do=_TRY_AGAIN)
    output, errors = (text.decode(errors="replace").strip() for text in (done.stdout, done.stderr))
    if done.returncode != 0:
        if isinstance(fault := job_error(done), EngineFault):
            raise EngineFault(fault.what, do=runtime_advice() or _TRY_AGAIN)
        raise MeshinferError(
            f"the engine cannot be loaded: {(errors or output)[-500:] or 'it printed nothing'}",
            do=runtime_advice() or "reinstall meshinfer in a fresh environment",
        )
    try:
        return _facts_from(json.loads(last_line(done.stdout)))
    except (ValueError, KeyError, TypeError) as error:
        raise MeshinferError(f"the report of the engine is invalid ({error})", do=_TRY_AGAIN) from error


async def _follow_build(query: trio.CancelScope) -> None:
    """Log the progress of the CPU kernels, and cancel the engine's `query` at its time limit."""
    limit, shown = StartLimit(ENGINE_ANSWER_SECONDS), ""
    while not limit.is_over():
        if (progress := build_progress()) not in ("", shown):
            # The CLI command that started this agent shows lines that begin with "starting:" to the user.
            log.info("starting: %s …", shown := progress)
        await trio.sleep(_PROGRESS_SECONDS)
    query.cancel()


def _facts_from(answer: dict[str, Any]) -> EngineFacts:
    memory = answer["device_memory_bytes"]
    return EngineFacts(
        accelerator=str(answer["accelerator"])[:128],
        computes_float32=bool(answer["computes_float32"]),
        device_memory_bytes=None if memory is None else int(memory),
        keeps_weights=bool(answer.get("keeps_weights", False)),
        kernels=str(answer.get("kernels", "")),
        slow_because=str(answer.get("slow_because", "")),
    )
