"""Remembers which devices have computed a correct result in a trial, and which have failed.

A trial's verdict holds until the engine's build or a GPU driver changes. Bans are temporary if they follow a fault
during real work or a crash during CUDA initialisation. Each verdict has its own file in the agent's home directory,
because CLI commands and several GPUs' agents write concurrently.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from importlib import metadata
from pathlib import Path

import msgspec

from meshinfer.base.errors import EngineFault, MeshinferError
from meshinfer.base.ids import digest_hex
from meshinfer.models.engine_crashes import is_interruption, is_start_crash, job_error
from meshinfer.models.engine_jobs import run_engine
from meshinfer.models.formats.extras import LLAMA_VERSION
from meshinfer.system.files import read_state, write_atomically
from meshinfer.system.hardware.gpu_drivers import driver_versions
from meshinfer.topology.devices import CPU_DEVICE, EngineDevice
from meshinfer.topology.engines import DEFAULT_ENGINE, LLAMA_ENGINE

log = logging.getLogger(__name__)

TRIAL_SECONDS = 300.0
"""Timeout of a device's self-test (its *trial*), which runs tiny models and checks the results.

It is long because a driver may have to compile all its kernels first, possibly on a busy machine. The node serves with
its other devices meanwhile.
"""
HANGS = f"it computed nothing within {TRIAL_SECONDS:.0f} s"
BAN_SECONDS = (600.0, 3600.0, 6 * 3600.0, 24 * 3600.0)
"""Ban durations after a GPU's first, second and later faults in use.

They grow, because each retry of a faulty GPU costs a failover.
"""


@dataclass(frozen=True, slots=True)
class TriedDevice:
    """Identifies the subject of a GPU self-test: one device with one build of an engine."""

    engine: str
    device_id: str
    name: str
    backend: str
    build: str = ""

    @classmethod
    def of_llama(cls, device: EngineDevice, build: str) -> TriedDevice:
        return cls(LLAMA_ENGINE, device.device_id, device.name, device.backend, digest_hex(build.encode()))


@dataclass(frozen=True, slots=True)
class TrialVerdict:
    """The stored result of a device's self-test, or its ban after a fault in use."""

    device: TriedDevice
    drivers: str
    failure: str = ""
    """The error of the device's failed self-test or fault in use, or empty if the device works."""
    expires_at: float = 0.0
    """Unix time at which the verdict expires, or 0 for never."""

    @property
    def warning(self) -> MeshinferError:
        device, do = self.device, "update its driver, or run `meshinfer engine retry`"
        if device.device_id == CPU_DEVICE:
            do = "run `meshinfer engine install --compile`"
        elif device.engine == LLAMA_ENGINE and device.backend != "Metal":
            do += "; `meshinfer engine install` tries other builds"
        engine = "MLX" if device.engine == DEFAULT_ENGINE else "llama.cpp"
        return MeshinferError(f"{engine} does not use {device.name} with {device.backend}: {self.failure}", do=do)


class DeviceTrials:
    """Stores the devices' self-test results and bans in an agent's home directory. All methods block briefly."""

    def __init__(
        self, home: Path, drivers: Callable[[], str] = driver_versions, clock: Callable[[], float] = time.time
    ) -> None:
        self._now, self._bans = clock, Counter[TriedDevice]()
        self._directory, self._read_drivers = home / "device-trials", drivers
        self._unsaved: dict[TriedDevice, TrialVerdict] = {}

    def verdict(self, device: TriedDevice) -> TrialVerdict | None:
        """Return the device's stored test result or ban, or None if the device must be tested."""
        found = self._unsaved.get(device) or self._read(self._path(device))
        if found and self._has_ended(found):
            with suppress(OSError):
                self.forget(device)
            return None
        return found if found and found.device == device else None

    def failure(self, device: TriedDevice) -> TrialVerdict | None:
        return found if (found := self.verdict(device)) and found.failure else None

    def all(self) -> list[TrialVerdict]:
        """All unexpired test results and bans that were recorded with the current GPU drivers, for any engine build."""
        found = [*map(self._read, sorted(self._directory.glob("*.json"))), *self._unsaved.values()]
        return [each for each in found if each and not self._has_ended(each)]

    def _has_ended(self, verdict: TrialVerdict) -> bool:
        is_from_earlier_release = _may_be_transient(verdict.failure) and not verdict.expires_at
        return 0 < verdict.expires_at <= self._now() or is_interruption(verdict.failure) or is_from_earlier_release

    def ban(self, device: TriedDevice, failure: str) -> TrialVerdict:
        """Ban a device after a fault in use. A CPU's ban never expires, because its fault is a missing instruction."""
        seconds = BAN_SECONDS[min(self._bans[device], len(BAN_SECONDS) - 1)]
        self._bans[device] += 1
        return self.record(device, failure, 0.0 if device.device_id == CPU_DEVICE else self._now() + seconds)

    def record(self, device: TriedDevice, failure: str = "", expires_at: float = 0.0) -> TrialVerdict:
        failure = " ".join(failure.split())[:240]
        if _may_be_transient(failure) and not expires_at and device.device_id != CPU_DEVICE:
            return self.ban(device, failure)
        verdict = TrialVerdict(device, self._drivers, failure, expires_at)
        try:
            write_atomically(self._path(device), msgspec.json.encode(verdict))
            self._unsaved.pop(device, None)
        except OSError as error:
            log.info("cannot write to %s (%s); the next start will try %s again", self._directory, error, device.name)
            self._unsaved[device] = verdict
        return verdict

    def forget(self, device: TriedDevice) -> None:
        """Delete a device's test result or ban, so that a running agent tests the device again. Raises OSError."""
        self._unsaved.pop(device, None)
        self._path(device).unlink(missing_ok=True)

    @cached_property
    def _drivers(self) -> str:
        return drivers_digest(self._read_drivers())

    def _path(self, device: TriedDevice) -> Path:
        return self._directory / f"{digest_hex(f'{device.engine} {device.device_id} {device.name}'.encode())}.json"

    def _read(self, path: Path) -> TrialVerdict | None:
        found = read_state(path, TrialVerdict)
        return found if found and found.drivers == self._drivers else None


def drivers_digest(drivers: str) -> str:
    """A digest of the GPU drivers' and engines' versions. Stored GPU test results are void once it changes."""
    return digest_hex(f"{drivers} {metadata.version('mlx')} {LLAMA_VERSION}".encode())


def _may_be_transient(failure: str) -> bool:
    """Whether a failure may be transient, like a crash during CUDA initialisation.

    A bare "CUDA error" counts too: earlier releases stored only ggml's last line, which is the same for all CUDA
    errors.
    """
    return is_start_crash(failure) or failure.endswith("CUDA error")


async def run_trial(device_id: str) -> str:
    """Test a GPU by running tiny models in llama.cpp. Returns the failure message, or "" if it works.

    Raises:
        MeshinferError: the trial is inconclusive, for example because a game holds all of the GPU's memory.
    """
    # Retry once, because a suspend can make a trial fail.
    return await _try_once(device_id) and await _try_once(device_id)


async def _try_once(device_id: str) -> str:
    try:
        done = await run_engine(["trial", device_id], TRIAL_SECONDS)
    except OSError as error:
        raise MeshinferError(f"its process cannot be started: {error}") from error
    if done is None:
        return HANGS
    if done.returncode == 0:
        return ""
    if isinstance(failure := job_error(done), EngineFault) and not is_interruption(failure.what):
        return failure.what
    raise failure
