"""Real seat loops in one process, each on the CPU path or the GPU path, and a record of their waits for the device."""

from __future__ import annotations

import io
import itertools
import os
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import mlx.core as mx
import numpy as np
import pytest

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.engine.mlx.distributed import buffers
from meshinfer.engine.mlx.drafting.draft_model import DraftModel
from meshinfer.engine.mlx.loading.loader import LoadedSeat
from meshinfer.engine.mlx.loading.structure import Structure, arrays_in
from meshinfer.engine.mlx.machine.platform import uses_gpu_path
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.runner_control import LoadSeat, StepsInFlight
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.resume_kit import CHUNK, INSTANCE, sharp_model
from tests.pipeline.seat_loops import SeatLoops

on_a_cpu = pytest.mark.skipif(mx.default_device().type != mx.DeviceType.cpu, reason="only a CPU has both paths")


def path(*, gpu: bool) -> Any:
    """A context in which this path is selected. A GPU always takes its own."""
    return patch.dict(os.environ, MESHINFER_GPU_PATH="on" if gpu else "off")


@contextmanager
def compilation(*, on: bool) -> Generator[None]:
    """A context with or without `mx.compile`."""
    (mx.enable_compile if on else mx.disable_compile)()
    try:
        yield
    finally:
        (mx.enable_compile if uses_gpu_path() else mx.disable_compile)()


class Instance(SeatLoops):
    """A tiny model with one stage for each of `gpu`, which tells its path."""

    def __init__(
        self,
        name: str,
        gpu: Sequence[bool],
        *,
        dtype: mx.Dtype = mx.float32,
        activations: ActivationEncoding = "exact",
        context: int = 256,
        concurrency: int = 4,
        micro_batches: int = 1,
        grammars: Any = None,
    ) -> None:
        self._name, self._dtype = name, dtype
        self.gpu = list(gpu)
        self.seat = 0
        """The one that is running."""
        structure = Structure.probe(sharp_model(name))
        edges = [0, *structure.cut_points[: len(gpu) - 1], structure.layer_count]
        seats = tuple(Seat(NodeId(f"node{i}"), a, b) for i, (a, b) in enumerate(itertools.pairwise(edges)))
        placement = Placement(
            ModelId("tiny"),
            "digest",
            edges[-1],
            "pipeline",
            DIRECT,
            context,
            concurrency,
            seats,
            activations=activations,
        )
        in_flight = StepsInFlight(micro_batches, len(gpu))
        super().__init__(LoadSeat("", INSTANCE, 1, placement, 0, "127.0.0.1", CHUNK, 0, in_flight=in_flight), grammars)

    def use_draft(self, model: Any) -> None:
        with path(gpu=self.gpu[0]):
            seat = LoadedSeat(Stage(model, 0, len(model.layers)), "draft", VOCABULARY, 0)
            self.steppers[0].draft = DraftModel(seat, 256, VOCABULARY)
        self._link()

    def next_epoch(self, lost: int | None = None, *, gpu: bool = True, **changes: Any) -> None:
        """The seat `lost` is replaced by one on that path."""
        if lost is not None:
            self.gpu[lost] = gpu
        super().next_epoch(lost, **changes)

    @contextmanager
    def _at(self, seat: int) -> Generator[None]:
        before, self.seat = self.seat, seat
        with path(gpu=self.gpu[seat]):
            yield
        self.seat = before

    def _stepper(self, seat: int) -> MlxStage:
        model, own = sharp_model(self._name), self._load.placement.seats[seat]
        model.set_dtype(self._dtype)
        mx.eval(model.parameters())
        with self._at(seat):
            loaded = LoadedSeat(Stage(model, own.start, own.end), self._name, VOCABULARY, 0)
            return MlxStage(loaded, max_rows=1, max_tokens=1, context_tokens=1)


class DeviceLog:
    """Records what the seats of an instance ask of a device that computes submissions in order, and as late as possible.

    A seat *waits* when it evaluates or reads an array that is lazy, or belongs to a submission that has not been waited for.
    """

    def __init__(self, instance: Instance, monkeypatch: pytest.MonkeyPatch) -> None:
        self.waits = [0] * len(instance.gpu)
        self.idle_waits = 0
        """Waits after which the device had nothing to do."""
        self.passes = 0
        """Forward passes, of any stage."""
        self._instance = instance
        self._queued: list[list[mx.array]] = []
        submit, forward = mx.async_eval, Stage.__call__

        def async_eval(*trees: Any) -> None:
            self._queue([array for array in arrays_in(trees) if _is_lazy(array)])
            submit(*trees)

        def call(*arguments: Any, **options: Any) -> Any:
            self.passes += 1
            return forward(*arguments, **options)

        monkeypatch.setattr(mx, "async_eval", async_eval)
        monkeypatch.setattr(Stage, "__call__", call)
        monkeypatch.setattr(buffers, "memoryview", self._reading(memoryview), raising=False)
        for owner, name in ((mx, "eval"), (np, "asarray")):
            monkeypatch.setattr(owner, name, self._reading(getattr(owner, name)))
        monkeypatch.setattr(_ArrayReads(), "listener", self._reading(lambda _: None))

    def _queue(self, arrays: list[mx.array]) -> None:
        if arrays:
            self._queued.append(arrays)

    def _reading(self, read: Callable[..., Any]) -> Callable[..., Any]:
        def reading(*arguments: Any) -> Any:
            arrays = list(arrays_in(arguments))
            self._queue([array for array in arrays if _is_lazy(array)])
            ids = {id(array) for array in arrays}
            if needed := [at for at, queued in enumerate(self._queued) if ids & {id(array) for array in queued}]:
                del self._queued[: needed[-1] + 1]
                self.waits[self._instance.seat] += 1
                self.idle_waits += not self._queued
            return read(*arguments)

        return reading


class _ArrayReads:
    """Reports calls of an array's `tolist` and `item`. They cannot be replaced, because the type is immutable in Python 3.15."""

    _TOOL = 3  # an id of `sys.monitoring` that Python reserves for no kind of tool

    def _listen(self, listener: Callable[[mx.array], None] | None) -> None:
        def called(_code: object, _offset: int, function: object, array: Any) -> None:
            if listener and (function is mx.array.tolist or function is mx.array.item):
                listener(array)

        sys.monitoring.free_tool_id(self._TOOL)
        if listener:
            sys.monitoring.use_tool_id(self._TOOL, "reads of arrays")
            sys.monitoring.register_callback(self._TOOL, sys.monitoring.events.CALL, called)
            sys.monitoring.set_events(self._TOOL, sys.monitoring.events.CALL)

    listener = property(lambda _: None, _listen)


def _is_lazy(array: mx.array) -> bool:
    text = io.StringIO()
    mx.export_to_dot(text, array)
    return "->" in text.getvalue()
