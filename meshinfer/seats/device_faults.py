"""Decides whether a device is to blame when its runner crashes, hangs or computes NaN. Pure.

| the runner | consequence |
|---|---|
| was on a GPU | that GPU is not used for a while |
| was interrupted by macOS | it starts again on the same GPU, with smaller chunks |
| was on a GPU with many good steps, or has lived through a suspend | it starts again on the same GPU |
| crashed at CUDA's start | it starts again on the same GPU, unless that happens `START_TRIES` times in a row |
| was on the CPU | the model is at fault, so the GPUs that failed with it are used again |
| ran an illegal instruction in llama.cpp | that build is no longer used |
"""

from __future__ import annotations

from dataclasses import dataclass, field

from meshinfer.models.engine_crashes import START_TRIES, is_interruption, is_start_crash
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE, MAIN_GPU
from meshinfer.topology.placement import Placement, Seat

PROVEN_STEPS = 1000
"""A GPU is not banned for a fault after this many good steps: rare failovers cost less than running on the CPU.

Raising it bans GPUs more readily.
"""


@dataclass(frozen=True, slots=True)
class RunnerFault:
    """A crash, a hang or a NaN in a runner's engine."""

    placement: Placement
    seat: Seat
    what: str
    steps: int = 0
    """Steps that the runner's devices have computed since their previous fault."""
    has_slept: bool = False
    """Whether the machine was suspended while the runner ran. Many drivers then lose the process's GPU context."""
    is_illegal_instruction: bool = False
    reason: str = ""
    """The runner's `RunnerFailed.reason`. Empty for a hang."""


@dataclass(slots=True)
class DeviceBlame:
    """Attributes runner faults to a device or a model, based on the faults since the agent started."""

    _blamed: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """For each model digest, the devices that were banned after a fault with that model."""
    _faulty_models: set[str] = field(default_factory=set[str])
    _start_crashes: int = 0
    """Number of crashes during CUDA initialisation since the last successful step."""

    def judge(self, fault: RunnerFault, node: NodeCard) -> tuple[str | None, list[str]]:
        """Return the device to ban for this fault, if any, and the devices whose bans to lift."""
        model, offloads = fault.placement.model_digest, fault.placement.profile_of(fault.seat).offloads
        if fault.is_illegal_instruction:
            return CPU_DEVICE if offloads else None, []
        if not fault.seat.offload.gpus if offloads else node.main_device.is_cpu:
            self._faulty_models.add(model)
            return None, self._blamed.pop(model, [])
        if is_start_crash(fault.what):
            self._start_crashes = 1 if fault.steps else self._start_crashes + 1
            if self._start_crashes < START_TRIES:
                return None, []
            self._start_crashes = 0
        if (
            fault.has_slept
            or fault.steps >= PROVEN_STEPS
            or model in self._faulty_models
            or is_interruption(fault.what)
        ):
            return None, []
        # Blame the GPU that the error message mentions. Most messages mention none, so fall back to the GPU with the
        # fewest layers, whose ban costs least.
        gpus = sorted(fault.seat.offload.gpus, key=lambda gpu: (gpu.device_id not in fault.what, gpu.layers))
        device_id = gpus[0].device_id if offloads else MAIN_GPU
        self._blamed.setdefault(model, []).append(device_id)
        return device_id, []


def uses_device(device_id: str, placement: Placement, seat: Seat) -> bool:
    """Whether a seat must stop if this device is banned.

    A ban of the main GPU stops every seat, because that GPU provides the node's main memory pool.
    """
    offloads = placement.profile_of(seat).offloads
    return device_id == MAIN_GPU or (
        offloads and device_id in {CPU_DEVICE, *(gpu.device_id for gpu in seat.offload.gpus)}
    )
