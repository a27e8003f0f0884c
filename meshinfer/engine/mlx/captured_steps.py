"""Runs decode steps on a CPU without building their graphs.

Building and scheduling the graph takes a third of a small model's step, on one thread. Consecutive decode steps of a batch
differ only in their inputs and their position, so one is captured with these as arrays, and runs again for the next ones:

    step on a batch:   1st     2nd        3rd …        caches are full or change
    how it runs:       usual   captured   run again    as the 1st

A captured step writes into the memory of the caches. The usual step before it makes that safe: MLX copies caches that
share their memory with others.

The results have the same bits as those of usual steps. Models with other caches than plain keys and values, or with their
own attention, always take usual steps. Captured and usual steps run the same all-reduces, so each tensor rank chooses for itself.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import mlx.core as mx
import numpy as np
from mlx_lm.models.cache import BatchKVCache

from meshinfer.engine.mlx.cpu.captured_graph import CannotCapture, CapturedGraph, has_captures
from meshinfer.engine.mlx.stage import Cache, Stage

log = logging.getLogger(__name__)


class CapturedSteps:
    """The captured decode steps of a stage, by the number of their batch.

    Without `has_results`, steps compute only KV caches and all-reduces, as further ranks of a tensor group do, and return ().
    """

    def __init__(self, stage: Stage, *, has_results: bool = True) -> None:
        self._stage, self._has_results = stage, has_results
        self._steps: dict[int, _CapturedStep | None] = {}
        """None: the latest step of this batch was a usual one."""
        # A repository's own code may take the capacity of a cache for its length. mlx-lm's models are tested.
        self._is_enabled = has_captures() and type(stage.model).__module__.startswith("mlx_lm.models.")
        self._refused: set[int] = set()
        """Numbers of rows whose steps cannot be captured. A model may use other operations for larger batches."""

    def can_capture(self, rows: int) -> bool:
        """False once it is known that steps of this many rows always run as usual."""
        return self._is_enabled and rows not in self._refused

    def disable(self) -> None:
        self._is_enabled = False
        self.clear()

    def run(self, batch: int, tokens: mx.array, carried: Sequence[mx.array], cache: Cache) -> Any:
        """Run a decode step, one token for each row.

        Returns:
            The evaluated carried arrays, or logits [rows, vocabulary] on the last stage. None: the caller must run the step.
        """
        rows = tokens.shape[0]
        if not self.can_capture(rows):
            return None
        step = self._steps.get(batch)
        if batch not in self._steps or (step and step.is_full):
            self._steps[batch] = None
            return None
        if step:
            step.run(tokens, carried)
        else:
            try:
                caches = _plain_caches(cache)
                if not _free_tokens(caches):
                    return None
                step = self._steps[batch] = _CapturedStep(self._stage, tokens, carried, cache, self._has_results)
            except CannotCapture as reason:
                log.debug("decode steps of %d rows are not captured: %s", rows, reason)
                self._refused.add(rows)
                return None
        return step.results()

    def drop(self, batch: int) -> None:
        """Call this before another kind of step runs on a batch."""
        self._steps.pop(batch, None)

    def clear(self) -> None:
        """Call this before caches are changed, copied or freed."""
        self._steps.clear()


class _CapturedStep:
    """Runs a decode step and captures it."""

    def __init__(
        self, stage: Stage, tokens: mx.array, carried: Sequence[mx.array], cache: Cache, has_results: bool
    ) -> None:
        self._has_logits = stage.is_last and has_results
        self._caches = _plain_caches(cache)
        self._free = _free_tokens(self._caches)
        first = self._caches[0]
        given = [mx.array(_numbers(array)) for array in (mx.array([first.size()]), first.offset, tokens, *carried)]
        self._index, self._offset, *self._inputs = (np.asarray(array) for array in given)

        def build() -> list[mx.array]:
            # Lazy copies, so that the capture notices a model that decides by their content.
            index, offset, ids, *activations = (array * 1 for array in given)
            stand_ins = {id(own): _CacheStandIn(own, index, offset) for own in self._caches}
            outputs: Any = stage(ids, activations, [stand_ins[id(own)] for own in cache])
            if any(len(stand_in.written) != 2 for stand_in in stand_ins.values()):
                raise CannotCapture("it does not write each cache once")
            written = [array for stand_in in stand_ins.values() for array in stand_in.written]
            if not has_results:
                return written
            results = [outputs[:, -1, :]] if stage.is_last else outputs
            if any(result.dtype == mx.bfloat16 for result in results):
                raise CannotCapture("it computes in bfloat16")
            return [*results, *written]

        try:
            self._graph = CapturedGraph(build)
        except AttributeError as error:
            raise CannotCapture(f"it needs more of a cache: {error}") from error
        self._results = [np.asarray(array) for array in self._graph.outputs[: -2 * len(self._caches)]]
        self._advance()

    @property
    def is_full(self) -> bool:
        return not self._free

    def run(self, tokens: mx.array, carried: Sequence[mx.array]) -> None:
        for memory, array in zip(self._inputs, (tokens, *carried), strict=True):
            memory[...] = _numbers(array)
        self._graph.run()
        self._advance()

    def results(self) -> Any:
        """Copies, because a channel may still be sending them during the next step."""
        copies = tuple(mx.array(result) for result in self._results)
        return copies[0] if self._has_logits else copies

    def _advance(self) -> None:
        self._free -= 1
        self._index += 1
        self._offset += 1
        offset = mx.array(self._offset)
        for own in self._caches:
            own.offset = offset
            own._idx += 1  # noqa: SLF001 - mlx-lm has no method that only advances


class _CacheStandIn:
    """A `BatchKVCache` as a model sees it in a captured step: its arrays keep their shapes, and its length is an array."""

    def __init__(self, cache: Any, index: mx.array, offset: mx.array) -> None:
        self._cache, self._index = cache, index
        self.offset = offset
        self.written: list[mx.array] = []

    def make_mask(self, _length: int, return_array: bool = False, window_size: int | None = None) -> mx.array:  # noqa: ARG002
        if window_size is not None:
            raise CannotCapture("it has a sliding window")
        positions = mx.arange(self._cache.keys.shape[2])
        return (positions <= self._index) & (positions >= self._cache.left_padding[:, None, None, None])

    def update_and_fetch(self, keys: mx.array, values: mx.array) -> tuple[mx.array, mx.array]:
        keys = mx.slice_update(self._cache.keys, keys, self._index, axes=(2,))
        values = mx.slice_update(self._cache.values, values, self._index, axes=(2,))
        self.written += keys, values
        self.offset = self.offset + 1
        return keys, values


def _plain_caches(cache: Cache) -> list[Any]:
    """The distinct caches of a stage, which must all have the same length and capacity."""
    caches = list({id(own): own for own in cache}.values())
    if any(type(own) is not BatchKVCache or own.empty() for own in caches):
        raise CannotCapture("its caches are not plain keys and values")
    if len({(own.size(), own.keys.shape[2]) for own in caches}) != 1:
        raise CannotCapture("its caches differ in length")
    return caches


def _free_tokens(caches: Sequence[Any]) -> int:
    return caches[0].keys.shape[2] - caches[0].size()


def _numbers(array: mx.array) -> Any:
    """The array for NumPy. The previous stage may send any float type."""
    return np.asarray(array.astype(mx.float32) if array.dtype in (mx.bfloat16, mx.float16) else array)
