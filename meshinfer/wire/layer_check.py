"""Messages of the layer check, which compares a device with the CPU on the user's model (`engine.layer_check`).

An agent gives a `CheckOrder` to two jobs, and reads `CheckedPart`s. A node that is asked for a self-test replies with
`DeviceReport`s.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import at_least, between, finite, sized
from meshinfer.base.wire_ids import WireInstanceId
from meshinfer.topology.kv_format import KvFormat

CHECK_LAYERS = "check-layers"
"""The method with which a node is asked to check its seats of an instance: `CheckRequest` → `CheckReply`."""
LM_HEAD = -1
"""Stands for the LM head in a list of layer indices."""
ORDER_FILE, RESULTS_FILE = "order.json", "results.jsonl"
"""Files in the directory that an agent shares with both jobs.

Results are appended one by one, so those written before a job is killed are kept.
"""
START_FILE = "start"
"""Created in the shared directory when the reference job has ended and freed its memory for the device job."""

_Text = Annotated[str, sized(0, 512)]
_Layers = Annotated[tuple[Annotated[int, between(LM_HEAD, 4096)], ...], sized(0, 4096)]


@dataclass(frozen=True, slots=True)
class CheckOrder:
    """What to check: layers `[start, end)` of a stored model on one device, at the sizes of a placement."""

    model_path: str
    engine: str
    device_id: str
    """One of llama.cpp's devices. For MLX, it is empty for the GPU, and `CPU_DEVICE` for our CPU kernels."""
    start: int
    end: int
    chunk_tokens: int
    slots: int
    kv_format: KvFormat
    passed: _Layers = ()
    """Layers that need no check."""
    repeated: tuple[int, int] | None = None
    """In the run that confirms an error: the layer range (start, end) of the only part to check.

    That run uses different random inputs from the first.
    """


@dataclass(frozen=True, slots=True)
class StepError:
    """How far a device's results in one kind of step are from the expected ones, relative to their size."""

    step: _Text
    error: Annotated[float, finite(0)]


@dataclass(frozen=True, slots=True)
class CheckedPart:
    """The result for consecutive layers `[start, end)`. It is usually one layer, or the last one with the LM head."""

    start: Annotated[int, at_least(0)]
    end: Annotated[int, at_least(0)]
    kind: _Text
    """For display: `layer 3 (linear attention, experts; Q4_K)`."""
    errors: Annotated[tuple[StepError, ...], sized(0, 8)] = ()
    tolerance: Annotated[float, finite(0)] = 0.0
    passed: _Layers = ()
    """All layers of the model whose kinds and weight types have passed so far."""
    skipped: _Text = ""
    """Why the part could not be checked."""
    may_succeed_later: bool = False
    """Whether it was skipped for a lack of memory or time."""

    @property
    def wrong(self) -> list[StepError]:
        return [each for each in self.errors if each.error > self.tolerance]


@dataclass(frozen=True, slots=True)
class CheckRequest:
    """Asks a node to check all devices of its seats of an instance, whatever their stored verdicts."""

    instance_id: WireInstanceId


@dataclass(frozen=True, slots=True)
class DeviceReport:
    """The check of one device, with the facts that a bug report needs."""

    device: _Text
    engine: _Text
    """The engine with its version and backend."""
    drivers: Annotated[str, sized(0, 2048)]
    start: Annotated[int, at_least(0)]
    end: Annotated[int, at_least(0)]
    parts: Annotated[tuple[CheckedPart, ...], sized(0, 64)]
    fault: _Text = ""
    """The error that a second run has confirmed, if any."""
    earlier_fault: _Text = ""
    passed_earlier: bool = False
    """Whether earlier checks had passed for all these layers."""


@dataclass(frozen=True, slots=True)
class CheckReply:
    reports: Annotated[tuple[DeviceReport, ...], sized(0, 64)]
