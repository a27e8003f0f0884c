"""Keeps a stage's outputs for one session, to send them again to a replaced stage after a repair.

A token takes hidden size × bytes per element: about as much as in the caches of two layers of a model with grouped
queries.
"""

from __future__ import annotations

from collections.abc import Sequence

import mlx.core as mx
import numpy as np

from meshinfer.engine.mlx.buffers import byte_count, from_bytes, spec_of, to_bytes
from meshinfer.engine.mlx.structure import ArraySpec, CarriedArray


class ReplayLog:
    """Outputs for positions `[start, length)`. `arrays` describes them and must pass `can_log`."""

    def __init__(self, arrays: Sequence[CarriedArray], start: int = 0) -> None:
        self._arrays = tuple(arrays)
        self._specs: list[ArraySpec] = []
        """Type and shape of one token in each array, without batch and length. Empty until the first outputs."""
        self._data = [bytearray() for _ in arrays]
        self.start = self.length = start

    @staticmethod
    def can_log(arrays: Sequence[CarriedArray]) -> bool:
        """Whether each session's part of these arrays can be separated."""
        return bool(arrays) and all(a.axes.count("batch") == a.axes.count("length") == 1 for a in arrays)

    @property
    def size_bytes(self) -> int:
        return sum(len(data) for data in self._data)

    def cut(self, length: int) -> None:
        """Truncate to `length` tokens."""
        self.length = min(self.length, length)
        self.start = min(self.start, length)
        for data, spec in zip(self._data, self._specs, strict=False):
            del data[(self.length - self.start) * byte_count(spec) :]

    def keep_end(self, most_bytes: int) -> None:
        """Drop the first outputs, so that at most `most_bytes` are left."""
        token_bytes = sum(byte_count(spec) for spec in self._specs)
        dropped = max(0, self.length - self.start - max(0, most_bytes) // max(1, token_bytes))
        for index, spec in enumerate(self._specs):
            self._data[index] = self._data[index][dropped * byte_count(spec) :]
        self.start += dropped

    def copy(self) -> ReplayLog:
        other = ReplayLog(self._arrays, self.start)
        other._specs, other._data, other.length = self._specs, [bytearray(data) for data in self._data], self.length
        return other

    def append(self, rows: StepOutputs, row: int, count: int) -> None:
        """Append the first `count` tokens of `row`."""
        self._specs = rows.token_specs
        for log, data, spec in zip(self._data, rows.data, rows.token_specs, strict=True):
            size = byte_count(spec)
            begin = row * rows.length * size
            log.extend(data[begin : begin + count * size])
        self.length += count

    def read(self, start: int, end: int) -> list[mx.array]:
        """The outputs for tokens `[start, end)`, in the form of a step with one row."""
        assert self.start <= start < end <= self.length
        arrays: list[mx.array] = []
        for carried, data, spec in zip(self._arrays, self._data, self._specs, strict=True):
            size = byte_count(spec)
            piece = memoryview(data)[(start - self.start) * size : (end - self.start) * size]
            flat = from_bytes(ArraySpec(spec.dtype, (1, end - start, *spec.shape)), piece)
            arrays.append(mx.transpose(flat, _inverse(_order(carried))))
        mx.eval(arrays)
        return arrays


class StepOutputs:
    """Outputs of one step, in a layout from which rows can be copied."""

    def __init__(self, arrays: Sequence[CarriedArray], outputs: Sequence[mx.array], length: int) -> None:
        self.length = length
        self.token_specs: list[ArraySpec] = []
        self.data: list[memoryview] = []
        for carried, output in zip(arrays, outputs, strict=True):
            order, spec, data = _order(carried), spec_of(output), to_bytes(output)
            if order != sorted(order):  # in NumPy: a GPU would be waited for again
                numbers = np.frombuffer(data, f"u{output.itemsize}").reshape(spec.shape)
                data = memoryview(numbers.transpose(order).tobytes())
            self.token_specs.append(ArraySpec(spec.dtype, tuple(spec.shape[axis] for axis in order[2:])))
            self.data.append(data)


def _order(carried: CarriedArray) -> list[int]:
    """The order of axes that puts batch and length first."""
    first = [carried.axes.index("batch"), carried.axes.index("length")]
    return [*first, *(axis for axis in range(len(carried.axes)) if axis not in first)]


def _inverse(order: Sequence[int]) -> list[int]:
    return [order.index(axis) for axis in range(len(order))]
