"""Stores whether each GPU computes each model's layers correctly, as found by comparing it with the CPU.

A result holds until the engine's build or a GPU driver changes. Each has its own file in the agent's home, because
commands and several GPUs' agents write concurrently.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.machine.device_trials import TriedDevice, drivers_digest
from meshinfer.system.files import read_state, write_atomically
from meshinfer.system.hardware.gpu_drivers import driver_versions

log = logging.getLogger(__name__)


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


class ModelVerdicts:
    """Stores the check result for each pair of a GPU and a model in an agent's home. All methods block briefly."""

    def __init__(self, home: Path, drivers: Callable[[], str] = driver_versions) -> None:
        self._directory, self._read_drivers = home / "layer-checks", drivers
        self._unsaved: dict[Path, ModelVerdict] = {}

    def of(self, device: TriedDevice, model_id: ModelId, model_digest: str) -> ModelVerdict:
        """The stored result of checking `device` with this model, or an empty result if a check is needed."""
        empty = ModelVerdict(device, self._drivers, model_id, model_digest)
        found = self._read(self._path(empty))
        return found if found and found.device == device else empty

    def all(self) -> list[ModelVerdict]:
        """All GPU check results that were recorded with the current GPU drivers, for any build of the engines."""
        return list(filter(None, map(self._read, sorted({*self._directory.glob("*.json"), *self._unsaved}))))

    def record(self, verdict: ModelVerdict) -> None:
        """Write a GPU check's result to disk. If that fails, keep it in memory until the agent exits."""
        try:
            self.save(verdict)
        except OSError as error:
            log.info("cannot write to %s (%s); the next start will check the GPU again", self._directory, error)
            self._unsaved[self._path(verdict)] = verdict

    def save(self, verdict: ModelVerdict) -> None:
        """Write a GPU check's result to disk. Raises OSError."""
        write_atomically(self._path(verdict), msgspec.json.encode(verdict))
        self._unsaved.pop(self._path(verdict), None)

    def forget(self, verdict: ModelVerdict) -> None:
        """Delete a GPU check's result, so that the model's next load checks that GPU again. Raises OSError."""
        self._path(verdict).unlink(missing_ok=True)

    @cached_property
    def _drivers(self) -> str:
        return drivers_digest(self._read_drivers())

    def _path(self, verdict: ModelVerdict) -> Path:
        device = verdict.device
        key = f"{device.engine} {device.device_id} {device.name} {verdict.model_digest}"
        return self._directory / f"{digest_hex(key.encode())}.json"

    def _read(self, path: Path) -> ModelVerdict | None:
        found = self._unsaved.get(path) or read_state(path, ModelVerdict)
        return found if found and found.drivers == self._drivers else None
