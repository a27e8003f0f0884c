"""The results of a step that a GPU may still be computing, and the sampler that reads them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from meshinfer.engine.cpu_sampling import RowSampler, checked_size, sample_with
from meshinfer.engine.interface import Array, Sample, SampleInput

Floats = NDArray[np.float32]
Results = tuple[Sequence[Floats] | Floats, Floats | None]
"""An array or its rows, and for logits the maximum of each block of each row, if the GPU has computed those."""


class PendingArray:
    """A float32 array that is computed when it is first read. Its slices are lazy too.

    `fetch` waits for the GPU. It may return views of llama.cpp's output buffer, which the next step overwrites. So the
    context calls `keep` before that step, if anything still refers to the array.
    """

    def __init__(self, shape: tuple[int, ...], fetch: Callable[[], Results], *, is_slice: bool = False) -> None:
        self.shape, self._fetch, self._is_slice = shape, fetch, is_slice
        self._results: Results | None = None

    def read(self) -> Results:
        """The results without a copy. They are valid until the next step is submitted."""
        results = self._results or self._fetch()
        self._results = None if self._is_slice else results
        return results

    def keep(self) -> None:
        values, maxima = self.read()
        self._results = np.asarray(values), maxima

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Floats:
        return np.asarray(self.read()[0], dtype, copy=copy)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, key: Any) -> PendingArray:
        def fetch() -> Results:
            values, maxima = self.read()
            return values[key], None if maxima is None else maxima[key]

        return PendingArray(np.broadcast_to(0, self.shape)[key].shape, fetch, is_slice=True)


class LlamaSampler:
    """An `engine.interface.Sampler` that does all it can before it waits for the logits."""

    waits_for_device = False

    def sample(
        self,
        logits: Array,
        inputs: Sequence[SampleInput],
        vocab_size: int,
        go_on: Callable[[Array], None] | None = None,
    ) -> list[Sample]:
        size = checked_size(logits.shape, inputs, vocab_size)
        samplers = [RowSampler(each, size) for each in inputs]
        rows, maxima = logits.read() if isinstance(logits, PendingArray) else (logits, None)
        return sample_with(samplers, rows, maxima, go_on)
