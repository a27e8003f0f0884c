"""The results of a step that a GPU may still be computing, and the sampler that reads them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.engine.cpu_sampling import BLOCK, RowSampler, checked_size, sample_with
from meshinfer.engine.interface import Array, Sample, SampleInput

Floats = NDArray[np.float32]
Results = tuple[Sequence[Floats] | Floats, Floats | None]
"""An array or its rows, and for logits the maximum of each block of each row, if the GPU has computed those."""
_REHEARSAL_SECONDS = 5e-4
"""If the GPU leaves this much time, a pick is rehearsed on random logits.

Submitting a step evicts NumPy's code from the processor's caches, and a cold pick takes 0.45 ms instead of 0.2.
"""


class PendingArray:
    """A float32 array that is computed when it is first read. Its slices are lazy too.

    `fetch` waits for the GPU, and must be called before the next step overwrites its source. So the context calls `keep`
    then, if anything still refers to the array. With `is_view`, `fetch` returns views of llama.cpp's output buffer.
    """

    def __init__(self, shape: tuple[int, ...], fetch: Callable[[], Results], *, is_view: bool = False) -> None:
        self.shape, self._fetch, self._is_view = shape, fetch, is_view
        self._results: Results | None = None

    @property
    def is_read(self) -> bool:
        return self._results is not None

    def read(self) -> Results:
        """The results without a copy. They are valid until the next step is submitted."""
        self._results = self._results or self._fetch()
        return self._results

    def keep(self) -> Floats:
        values, maxima = self.read()
        kept = np.array(values, copy=self._is_view or None)
        self._results, self._is_view = (kept, maxima), False
        return kept

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Floats:
        return np.asarray(self.keep(), dtype, copy=copy)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, key: Any) -> PendingArray:
        return _Slice(self, key)


class _Slice(PendingArray):
    def __init__(self, whole: PendingArray, key: Any) -> None:
        self._whole, self._key, self.shape = whole, key, np.broadcast_to(0, whole.shape)[key].shape

    @property
    def is_read(self) -> bool:
        return self._whole.is_read

    def read(self) -> Results:
        values, maxima = self._whole.read()
        return values[self._key], None if maxima is None else maxima[self._key]

    def keep(self) -> Floats:
        return self._whole.keep()[self._key]


class LlamaSampler:
    """An `engine.interface.Sampler` that does all it can before it waits for the logits."""

    waits_for_device = False
    _waited_seconds = 0.0

    def sample(
        self,
        logits: Array,
        inputs: Sequence[SampleInput],
        vocab_size: int,
        go_on: Callable[[Array], None] | None = None,
    ) -> list[Sample]:
        size = checked_size(logits.shape, inputs, vocab_size)
        samplers = [RowSampler(each, size) for each in inputs]
        if not isinstance(logits, PendingArray):
            return sample_with(samplers, logits, None, go_on)
        if logits.is_read:  # a later position of a speculative step
            return sample_with(samplers, *logits.read(), go_on)
        if self._waited_seconds > _REHEARSAL_SECONDS and not inputs[0].reads_all_logits:
            samplers[0].pick(*_random_logits(size))
        began = time.perf_counter()
        rows, maxima = logits.read()
        self._waited_seconds = time.perf_counter() - began
        return sample_with(samplers, rows, maxima, go_on)


@cache
def _random_logits(size: int) -> tuple[Floats, Floats]:
    row = np.random.default_rng(0).normal(0, 2, size).astype(np.float32)
    return row, np.maximum.reduceat(row, np.arange(0, size, BLOCK))
