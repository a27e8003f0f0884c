"""The results of a step that a GPU may still be computing, and the sampler that reads them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from meshinfer.engine.cpu_sampling import LikelyTokens, RowSampler, checked_size, prepare_noise, sample_with
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.engine.llama.graphs.device_logits import CANDIDATES, DeviceLogits
from meshinfer.wire.records import Sampling

Floats = NDArray[np.float32]


class PendingArray:
    """Hidden states that are fetched when they are first read. Slices are lazy too.

    `fetch` waits for the GPU, and must be called before the next step overwrites its source. So the context calls `keep`
    then, if anything still refers to the array.
    """

    def __init__(self, shape: tuple[int, ...], fetch: Callable[[], Floats]) -> None:
        self.shape, self._fetch = shape, fetch
        self._values: Floats | None = None

    def keep(self) -> Floats:
        if self._values is None:
            self._values = self._fetch()
        return self._values

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Floats:
        return np.asarray(self.keep(), dtype, copy=copy)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, key: Any) -> PendingArray:
        def fetch() -> Floats:
            return cast("Floats", self.keep()[key])

        return PendingArray(np.empty(self.shape, "V0")[key].shape, fetch)


class BatchLogits:
    """The `rows` of logits of a context's latest batch. `wait` waits for it, and raises if another has replaced it."""

    def __init__(self, source: DeviceLogits, context: Any, rows: int, wait: Callable[[], None]) -> None:
        self._source, self._context, self._rows, self._wait = source, context, rows, wait

    @cached_property
    def candidates(self) -> Floats | None:
        self._wait()
        return self._source.candidates(self._rows)

    def row(self, index: int) -> Floats:
        self._wait()
        return self._source.download(self._context, self._rows, range(index, index + 1))[0]


class PendingLogits:
    """Some rows of a batch's logits. Unlike a `PendingArray`, they can be read only until the next step is submitted."""

    def __init__(self, batch: BatchLogits, rows: Sequence[int], vocab_size: int) -> None:
        self._batch, self._rows, self.shape = batch, rows, (len(rows), vocab_size)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rows: slice) -> PendingLogits:
        return PendingLogits(self._batch, self._rows[rows], self.shape[1])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Floats:
        return np.array([self.row(index) for index in range(len(self))], dtype or np.float32).reshape(self.shape)

    def candidates(self, index: int) -> LikelyTokens | None:
        if (table := self._batch.candidates) is None:
            return None
        own = table[self._rows[index]]
        ids, logits, probabilities = own[: 3 * CANDIDATES].reshape(3, -1)
        return LikelyTokens(ids, logits, probabilities, own[3 * CANDIDATES :])

    def row(self, index: int) -> Floats:
        return self._batch.row(self._rows[index])[: self.shape[1]]


class LlamaSampler:
    """An `engine.interface.sampling.Sampler` that does all it can before it waits for the logits."""

    waits_for_device = False

    def expect(self, sampling: Sampling, indices: range, vocab_size: int) -> None:
        prepare_noise(sampling, indices, vocab_size)

    def sample(
        self,
        logits: Array,
        inputs: Sequence[SampleInput],
        vocab_size: int,
        go_on: Callable[[Array], None] | None = None,
    ) -> list[Sample]:
        size = checked_size(logits.shape, inputs, vocab_size)
        samplers = [RowSampler(each, size) for each in inputs]
        if isinstance(logits, PendingLogits):
            return sample_with(samplers, logits.row, logits.candidates, go_on)
        return sample_with(samplers, logits.__getitem__, go_on=go_on)
