"""Messages of the layer check, which compares a device with the CPU on the user's model (`engine.layer_check`).

An agent passes a `CheckOrder` to two processes, the CPU reference and the device under test, and reads back
`CheckedPart`s. A node that is asked for a self-test replies with `DeviceReport`s.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import at_least, between, finite, sized
from meshinfer.base.wire_ids import WireInstanceId
from meshinfer.topology.kv_format import KvFormat

CHECK_LAYERS = "check-layers"
"""The RPC method that asks a node to compare its GPUs' results with the CPU's, for its layers of an instance."""
LM_HEAD = -1
"""Stands for the LM head in a list of layer indices."""
ORDER_FILE, RESULTS_FILE = "order.json", "results.jsonl"
"""The files through which an agent talks to the layer check's two processes: the CPU reference and the device.

Results are appended one by one, so those written before a job is killed are kept.
"""
START_FILE = "start"
"""A marker file that starts the device's process once the CPU reference process has exited and freed its memory."""

_Text = Annotated[str, sized(0, 512)]
_Layers = Annotated[tuple[Annotated[int, between(LM_HEAD, 4096)], ...], sized(0, 4096)]


@dataclass(frozen=True, slots=True)
class CheckOrder:
    """What to check: layers `[start, end)` of a stored model on one device, at the sizes of a placement."""

    model_path: str
    engine: str
    device_id: str
    """The engine's id of the device to check. `CPU_DEVICE` means our CPU kernels."""
    start: int
    end: int
    chunk_tokens: int
    slots: int
    kv_format: KvFormat
    passed: _Layers = ()
    """The layers to skip, because they have passed an earlier check."""
    repeated: tuple[int, int] | None = None
    """If this is a second run, to confirm a wrong result: the only layer range (start, end) to check.

    The second run uses other random inputs than the first.
    """
    embedder: str = ""
    """The model's id, if it is an embedding model or a reranker, which is checked whole (`engine.embedder_check`)."""


@dataclass(frozen=True, slots=True)
class StepError:
    """The relative error of a device's output against the reference, for one kind of step, such as decode."""

    step: _Text
    error: Annotated[float, finite(0)]


@dataclass(frozen=True, slots=True)
class CheckedPart:
    """The check's result for layers `[start, end)`: usually one layer, or the last layer with the LM head."""

    start: Annotated[int, at_least(0)]
    end: Annotated[int, at_least(0)]
    kind: _Text
    """A description of the checked layers for users, such as `layer 3 (linear attention, experts; Q4_K)`."""
    errors: Annotated[tuple[StepError, ...], sized(0, 8)] = ()
    tolerance: Annotated[float, finite(0)] = 0.0
    passed: _Layers = ()
    """All layers that count as verified so far, because a layer of the same kind and weight types has passed."""
    skipped: _Text = ""
    """Why these layers could not be checked. Empty if they were checked."""
    may_succeed_later: bool = False
    """Whether the check of these layers was skipped only for lack of memory or time, so that a retry may work."""

    @property
    def wrong(self) -> list[StepError]:
        return [each for each in self.errors if each.error > self.tolerance]


@dataclass(frozen=True, slots=True)
class CheckRequest:
    """Asks a node to compare each device that runs its layers of an instance with the CPU, even if it passed before."""

    instance_id: WireInstanceId


@dataclass(frozen=True, slots=True)
class DeviceReport:
    """The result of comparing one device with the CPU, with the engine and driver versions for a bug report."""

    device: _Text
    engine: _Text
    """The engine with its version and backend."""
    drivers: Annotated[str, sized(0, 2048)]
    start: Annotated[int, at_least(0)]
    end: Annotated[int, at_least(0)]
    parts: Annotated[tuple[CheckedPart, ...], sized(0, 64)]
    fault: _Text = ""
    """A description of the device's wrong result, if a second run has confirmed it. Otherwise empty."""
    earlier_fault: _Text = ""
    passed_earlier: bool = False
    """Whether earlier checks had passed for all these layers."""


@dataclass(frozen=True, slots=True)
class CheckReply:
    reports: Annotated[tuple[DeviceReport, ...], sized(0, 64)]
