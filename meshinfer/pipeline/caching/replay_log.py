"""Logs a stage's output activations for one session, to resend them if the next stage is replaced in a failover.

The log needs hidden size × bytes per element for each token. That is about as much as two layers' KV cache in a model
with grouped-query attention.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from meshinfer.engine.interface.arrays import Activations
from meshinfer.wire.frames import DTYPE_BYTES, Tensor, TensorSpec


class ReplayLog:
    """A stage's output activations for positions `[start, length)` of one session.

    `arrays` describes the stage's output tensors, and must pass `can_log`.
    """

    def __init__(self, arrays: Sequence[Activations], start: int = 0) -> None:
        self._arrays = tuple(arrays)
        self._specs: list[TensorSpec] = []
        """Type and shape of one token in each array, without batch and length. Empty until the first outputs."""
        self._data = [bytearray() for _ in arrays]
        self.start = self.length = start

    @staticmethod
    def can_log(arrays: Sequence[Activations]) -> bool:
        """Whether these outputs can be split by session and token: each needs one batch axis and one length axis."""
        return bool(arrays) and all(a.axes.count("batch") == a.axes.count("length") == 1 for a in arrays)

    @property
    def size_bytes(self) -> int:
        return sum(len(data) for data in self._data)

    def cut(self, length: int) -> None:
        """Drop the logged activations from token position `length` on."""
        self.length = min(self.length, length)
        self.start = min(self.start, length)
        for data, spec in zip(self._data, self._specs, strict=False):
            del data[(self.length - self.start) * spec.size_bytes :]

    def keep_end(self, most_bytes: int) -> None:
        """Drop the oldest logged activations, so that at most `most_bytes` are left."""
        token_bytes = sum(spec.size_bytes for spec in self._specs)
        dropped = self.length - self.start - max(0, most_bytes) // max(1, token_bytes)
        if dropped <= 0:
            return
        for index, spec in enumerate(self._specs):
            self._data[index] = self._data[index][dropped * spec.size_bytes :]
        self.start += dropped

    def copy(self) -> ReplayLog:
        other = ReplayLog(self._arrays, self.start)
        other._specs, other._data, other.length = self._specs, [bytearray(data) for data in self._data], self.length
        return other

    def append(self, rows: StepTensors, row: int, count: int) -> None:
        """Log the activations of the first `count` tokens in batch row `row` of a step's output."""
        self._specs = rows.token_specs
        for log, data, spec in zip(self._data, rows.data, rows.token_specs, strict=True):
            size = spec.size_bytes
            begin = row * rows.length * size
            log.extend(data[begin : begin + count * size])
        self.length += count

    def tensors(self, start: int, end: int) -> list[Tensor]:
        """The logged outputs for tokens `[start, end)`, shaped as a batch of one session."""
        assert self.start <= start < end <= self.length
        tensors: list[Tensor] = []
        for array, data, spec in zip(self._arrays, self._data, self._specs, strict=True):
            piece = data[(start - self.start) * spec.size_bytes : (end - self.start) * spec.size_bytes]
            row = Tensor(TensorSpec(spec.dtype, (1, end - start, *spec.shape)), memoryview(piece))
            tensors.append(_move_axes(row, (0, 1), _token_axes(array)))
        return tensors


class StepTensors:
    """One step's output tensors with the batch and length axes first, so that each session's data is contiguous."""

    def __init__(self, arrays: Sequence[Activations], outputs: Sequence[Tensor], length: int) -> None:
        moved = [_move_axes(output, _token_axes(array), (0, 1)) for array, output in zip(arrays, outputs, strict=True)]
        self.length = length
        self.token_specs = [TensorSpec(each.spec.dtype, each.spec.shape[2:]) for each in moved]
        self.data = [each.data for each in moved]


def _token_axes(array: Activations) -> tuple[int, int]:
    return array.axes.index("batch"), array.axes.index("length")


def _move_axes(tensor: Tensor, source: tuple[int, int], destination: tuple[int, int]) -> Tensor:
    """Move a tensor's axes in NumPy. Doing so in the engine would mean waiting for the GPU again."""
    if source == destination:
        return tensor
    numbers = np.frombuffer(tensor.data, f"u{DTYPE_BYTES[tensor.spec.dtype]}").reshape(tensor.spec.shape)
    moved = np.moveaxis(numbers, source, destination)
    return Tensor(TensorSpec(tensor.spec.dtype, moved.shape), memoryview(moved.tobytes()))
