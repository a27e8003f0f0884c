"""Stores the verdicts on this machine's devices: from their trials, from faults in use, and for single models.

A verdict holds until the engine's build or a GPU driver changes. Bans are temporary if they follow a fault during real
work or a crash during CUDA initialisation. Each verdict has its own file in the agent's home directory, because
commands and several GPUs' agents write concurrently.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.machine.installed_engines import INSTALLED
from meshinfer.models.engine_crashes import is_interruption, is_start_crash
from meshinfer.system.files import read_state, write_atomically
from meshinfer.system.hardware.gpu_drivers import driver_versions
from meshinfer.topology.devices import CPU_DEVICE, DeviceUse
from meshinfer.topology.engines import engine_title, profile_of

log = logging.getLogger(__name__)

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
    def of(cls, device: DeviceUse, build: str) -> TriedDevice:
        return cls(device.engine, device.device_id, device.name, device.backend, digest_hex(build.encode()))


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
        elif profile_of(device.engine).offloads and device.backend != "Metal":
            do += "; `meshinfer engine install` tries other builds"
        engine = engine_title(device.engine)
        return MeshinferError(f"{engine} does not use {device.name} with {device.backend}: {self.failure}", do=do)


@dataclass(frozen=True, slots=True)
class ModelVerdict:
    """Whether a device computes a model correctly. Layer indices include `wire.layer_check.LM_HEAD`."""

    device: TriedDevice
    drivers: str
    model_id: ModelId
    model_digest: str
    passed: tuple[int, ...] = ()
    tried: tuple[int, ...] = ()
    """The layers on which the device was checked, even inconclusively. No later load waits to check them again."""
    sizes: tuple[str, ...] = ()
    """The chunk sizes, KV formats and batch sizes with which layers have passed."""
    fault: str = ""
    is_overruled: bool = False
    """Whether the user trusts the device with this model, so that it is neither checked nor avoided."""
    may_have_spoilt: bool = False
    """Whether the faulty device may have computed some of what is now in the model's prefix cache."""
    skipped: str = ""
    """Why the latest check left some layers without a verdict."""

    @property
    def notice(self) -> str:
        """The user's notice that some layers have no verdict, or an empty string."""
        if self.fault or self.is_overruled or {*self.tried} <= {*self.passed}:
            return ""
        what = f"{self.device.name} is not known to compute {self.model_id} rightly, because its check did not finish"
        do = f"try `meshinfer doctor --self-test --model {self.model_id}` when memory is free"
        return str(MeshinferError(f"{what} ({self.skipped[:200]})" if self.skipped else what, do=do))[:640]

    @property
    def is_faulty(self) -> bool:
        return bool(self.fault) and not self.is_overruled

    @property
    def warning(self) -> MeshinferError:
        """The user's warning that the GPU computes the model wrongly, with a remedy. The caller names the laptop."""
        return MeshinferError(
            f"{self.model_id} does not use {self.device.name} ({self.device.backend}), which computes it wrongly: "
            f"{self.fault}",
            do="update that laptop's GPU driver and meshinfer; if this is a false alarm, run "
            f"`meshinfer engine trust {self.model_id}` there",
        )


_TRIALS, _CHECKS = "device-trials", "layer-checks"


class Verdicts:
    """The verdicts in an agent's home directory. All methods block briefly."""

    def __init__(
        self, home: Path, drivers: Callable[[], str] = driver_versions, clock: Callable[[], float] = time.time
    ) -> None:
        self._home, self._read_drivers, self._now, self._bans = home, drivers, clock, Counter[TriedDevice]()
        self._unsaved: dict[Path, TrialVerdict | ModelVerdict] = {}

    def verdict(self, device: TriedDevice) -> TrialVerdict | None:
        """Return the device's stored test result or ban, or None if the device must be tested."""
        found = self._read(self._path(device), TrialVerdict)
        if found and self._has_ended(found):
            with suppress(OSError):
                self.forget(device)
            return None
        return found if found and found.device == device else None

    def failure(self, device: TriedDevice) -> TrialVerdict | None:
        return found if (found := self.verdict(device)) and found.failure else None

    def of(self, device: TriedDevice, model_id: ModelId, model_digest: str) -> ModelVerdict:
        """The stored result of checking `device` with this model, or an empty result if a check is needed."""
        found = self._read(self._path(device, model_digest), ModelVerdict)
        return (
            found if found and found.device == device else ModelVerdict(device, self._drivers, model_id, model_digest)
        )

    def trials(self) -> list[TrialVerdict]:
        """All unexpired test results and bans that were recorded with the current GPU drivers, for any engine build."""
        return [each for each in self._all(_TRIALS, TrialVerdict) if not self._has_ended(each)]

    def checks(self) -> list[ModelVerdict]:
        """All verdicts for single models that were recorded with the current GPU drivers, for any engine build."""
        return self._all(_CHECKS, ModelVerdict)

    def ban(self, device: TriedDevice, failure: str) -> TrialVerdict:
        """Ban a device after a fault in use. A CPU's ban never expires, because its fault is a missing instruction."""
        seconds = BAN_SECONDS[min(self._bans[device], len(BAN_SECONDS) - 1)]
        self._bans[device] += 1
        return self.record(device, failure, 0.0 if device.device_id == CPU_DEVICE else self._now() + seconds)

    def record(self, device: TriedDevice, failure: str = "", expires_at: float = 0.0) -> TrialVerdict:
        failure = " ".join(failure.split())[:240]
        if _may_be_transient(failure) and not expires_at and device.device_id != CPU_DEVICE:
            return self.ban(device, failure)
        self.keep(verdict := TrialVerdict(device, self._drivers, failure, expires_at))
        return verdict

    def keep(self, verdict: TrialVerdict | ModelVerdict) -> None:
        """Write a verdict to disk. If that fails, keep it in memory until the agent exits."""
        try:
            self.save(verdict)
        except OSError as error:
            log.info(
                "cannot write to %s (%s); the next start will try %s again", self._home, error, verdict.device.name
            )
            self._unsaved[self._path_of(verdict)] = verdict

    def save(self, verdict: TrialVerdict | ModelVerdict) -> None:
        """Write a verdict to disk. Raises OSError."""
        write_atomically(self._path_of(verdict), msgspec.json.encode(verdict))
        self._unsaved.pop(self._path_of(verdict), None)

    def forget(self, device: TriedDevice, model_digest: str = "") -> None:
        """Delete the verdict on a device, or the one for a model on it, so that it is tested again. Raises OSError."""
        self._unsaved.pop(path := self._path(device, model_digest), None)
        path.unlink(missing_ok=True)

    def _has_ended(self, verdict: TrialVerdict) -> bool:
        is_from_earlier_release = _may_be_transient(verdict.failure) and not verdict.expires_at
        return 0 < verdict.expires_at <= self._now() or is_interruption(verdict.failure) or is_from_earlier_release

    @cached_property
    def _drivers(self) -> str:
        return digest_hex(" ".join([self._read_drivers(), *(each.version() for each in INSTALLED.values())]).encode())

    def _path(self, device: TriedDevice, model_digest: str = "") -> Path:
        key = f"{device.engine} {device.device_id} {device.name}"
        folder, key = (_CHECKS, f"{key} {model_digest}") if model_digest else (_TRIALS, key)
        return self._home / folder / f"{digest_hex(key.encode())}.json"

    def _path_of(self, verdict: TrialVerdict | ModelVerdict) -> Path:
        return self._path(verdict.device, verdict.model_digest if isinstance(verdict, ModelVerdict) else "")

    def _read[T: (TrialVerdict, ModelVerdict)](self, path: Path, kind: type[T]) -> T | None:
        found = self._unsaved.get(path) or read_state(path, kind)
        return found if isinstance(found, kind) and found.drivers == self._drivers else None

    def _all[T: (TrialVerdict, ModelVerdict)](self, folder: str, kind: type[T]) -> list[T]:
        paths = sorted({*(self._home / folder).glob("*.json"), *self._unsaved})
        return [found for path in paths if (found := self._read(path, kind))]


def _may_be_transient(failure: str) -> bool:
    """Whether a failure may be transient, like a crash during CUDA initialisation.

    A bare "CUDA error" counts too: earlier releases stored only ggml's last line, which is the same for all CUDA
    errors.
    """
    return is_start_crash(failure) or failure.endswith("CUDA error")
