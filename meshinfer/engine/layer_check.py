"""Compares a device with the CPU on real layers of the user's model, for both engines.

GPUs often compute wrong but finite results for only one kind of layer, weight type or batch size. A self-test with a
tiny model (`engine.trial`) misses those. Two processes run in turn, so that only one holds weights at a time, and a
crash of the CPU reference is not attributed to the GPU:

    reference   chooses the *parts* to check: a few layer ranges that cover all kinds and weight types, and the LM head.
                It prefills one sequence of random inputs on each part, in small pieces.
    device      runs the same sequence as decode steps, as a batch and as one chunk, and compares each token's output.

Attention and recurrences are causal, so one sequence is the reference for all these steps. The CPU computes its first
`_SHORT_TOKENS` tokens, and more only if it is fast enough. For the remaining tokens, the device is compared with
itself: one large prefill chunk against several small ones.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from meshinfer.base.errors import BadInput, MeshinferError, OutOfMemory
from meshinfer.base.units import GIB, MIB, format_bytes
from meshinfer.wire.layer_check import LM_HEAD, RESULTS_FILE, CheckedPart, CheckOrder, StepError

Floats = NDArray[np.float32]
_Rows = dict[int, Floats]
"""The outputs of a sequence's tokens, by position."""

TOLERANCE = 0.2
"""The largest accepted relative error of a part.

`python -m scripts.bench.layer_check` prints the errors of correct and of faulty computations, for comparison.
"""
_DEEP_LAYERS, _DEEP_TOLERANCE = 3, 0.7
"""A part with more than `_DEEP_LAYERS` layers has this larger tolerance.

Rounding errors and near ties in an expert router accumulate over its layers.

A fault accumulates too, towards the error of 1.4 between unrelated outputs.
"""
_INPUT_NOISE, _SENSITIVITY_FACTOR = 0.01, 4.0
"""Relative noise added to the CPU's inputs when a failed check is repeated. It is about the error of 8-bit rounding.

If the noise alone changes the outputs greatly, the tolerance rises to `_SENSITIVITY_FACTOR` times that change.
"""
_INPUT_SCALE = 0.05
"""Root mean square of the hidden states that enter a part.

They are small, because a large residual stream would mask the errors in what a layer adds to it.
"""
_LEAST_CHANGE = 0.1
"""An error is divided by the norm of the change that a layer makes, or by this fraction of its output's norm if larger.

Otherwise the output's rounding to 16 bits would dominate the error of a layer that changes little.
"""
NOT_FINITE = 10.0
"""The error that is reported for NaN or infinity."""
_SHORT_TOKENS, _PIECE_TOKENS, _STEPS = 16, 64, 8
_PROMPTS = (2, 4, 6, 8)
"""Prompt lengths of the batch's rows. With `_STEPS` decode steps, they stay within `_SHORT_TOKENS`."""
_REFERENCE_SECONDS = 1.0
"""Time limit for the CPU to prefill the pieces of a part's sequence.

The first piece always runs. On a Mac, MLX's CPU code is usually too slow for a second one.
"""
_MOST_PART_BYTES = 8 * GIB
"""Larger parts are not checked, because reading them twice would take as long as the load."""
_SPARE_BYTES = 256 * MIB
_WORKING_FLOATS = 64
"""Temporary arrays and kept outputs for each token, in multiples of the model's width."""
_PARTS_FILE = "parts.json"


@dataclass(frozen=True, slots=True)
class LayerTraits:
    """The properties of a layer that determine which kernels compute it."""

    structure: Hashable
    """Equal for layers that differ only in their weights and weight types."""
    name: str
    """For display: `sliding-window attention, experts`."""
    weight_types: frozenset[tuple[str, bool]]
    """The types of its matrices, each with whether the matrix holds experts, which have their own kernels."""
    size_bytes: int
    passes: int = 1
    """How often a token runs through the layer."""

    @property
    def features(self) -> set[Hashable]:
        return {self.structure, *self.weight_types}


class LoadedPart(Protocol):
    """Some layers on one device, with KV caches for a few sequences."""

    input_width: int
    """The number of input floats for each token. 0 if the part starts with the embedding."""
    vocab_size: int
    can_batch: bool

    def run(
        self,
        sequences: Sequence[int],
        positions: Sequence[int],
        tokens: NDArray[np.int32],
        hidden: Floats | None,
        *,
        is_read: bool,
    ) -> Floats | None:
        """Append a row of `tokens` to each sequence. With `is_read`, return hidden states or logits [rows, length, n]."""
        ...

    def clear(self) -> None:
        """Drop all sequences."""
        ...


class CheckedModel(Protocol):
    """An engine's access to a stored model, in either the reference process or the device process."""

    layers: Sequence[LayerTraits]
    cut_points: Sequence[int]
    width: int

    def size_bytes(self, start: int, end: int) -> int:
        """The size of the weights of these layers, with the embedding and the LM head where they belong."""
        ...

    def spare_bytes(self, start: int, end: int) -> int:
        """The memory that would stay free with these layers loaded. It may be negative."""
        ...

    def load(self, start: int, end: int, tokens: int) -> AbstractContextManager[LoadedPart]:
        """Load layers `[start, end)` for steps of up to `tokens`. Raises MeshinferError if that is impossible."""
        ...


@dataclass(frozen=True, slots=True)
class _Part:
    start: int
    end: int
    kind: str
    chunk_tokens: int
    has_head: bool
    is_deep: bool


def layer_name(*, has_state: bool, has_window: bool, has_experts: bool) -> str:
    mixer = "recurrence" if has_state else "sliding-window attention" if has_window else "attention"
    return f"{mixer} with experts" if has_experts else mixer


# --- the reference --------------------------------------------------------------------------------


def write_reference(model: CheckedModel, order: CheckOrder, directory: Path) -> None:
    """Choose the parts, and write the CPU's outputs for each, or the reason why there are none."""
    parts = _choose_parts(model, order)
    (directory / _PARTS_FILE).write_bytes(msgspec.json.encode(parts))
    for part in parts:
        try:
            _require_room(model, part, _PIECE_TOKENS)
            with model.load(part.start, part.end, part.chunk_tokens) as loaded:
                sequence = _Sequence(loaded, part, order)
                rows = sequence.in_pieces(_REFERENCE_SECONDS)
                sensitivity = sequence.sensitivity(rows, order.slots) if order.repeated else 0.0
            if not all(np.isfinite(row).all() for row in rows.values()):
                raise BadInput("the CPU computes NaN or infinity for these inputs")
        except MeshinferError as error:
            report(directory, _skipped(part, error))
        else:
            values = np.stack(list(rows.values()))
            save_reference(_reference_file(directory, part), positions=[*rows], values=values, sensitivity=sensitivity)


def save_reference(path: Path, **arrays: Any) -> None:
    """Write the file whole or not at all, because the process is killed at its time limit."""
    with (unfinished := path.with_name("unfinished")).open("wb") as file:
        np.savez(file, **arrays)
    unfinished.replace(path)


def _choose_parts(model: CheckedModel, order: CheckOrder) -> list[_Part]:
    """Choose the parts to check: a few layer ranges that cover every layer kind and weight type, then the LM head."""
    layers, count = model.layers, len(model.layers)
    cuts = (cut for cut in model.cut_points if order.start < cut < order.end)
    blocks = list(pairwise((order.start, *cuts, order.end)))
    missing = _features(layers[order.start : order.end]) - _features([layers[at] for at in order.passed if at >= 0])
    parts: list[_Part] = []

    def part_of(start: int, end: int, kind: str, chunk_tokens: int) -> _Part:
        is_deep = sum(layer.passes for layer in layers[start:end]) > _DEEP_LAYERS
        return _Part(start, end, kind, chunk_tokens, end == count, is_deep)

    while missing:
        # Prefer inner blocks: the first block also loads the whole embedding, and the last one outputs only logits.
        useful = [(start, end) for start, end in blocks if missing & _features(layers[start:end])]
        inner = [(start, end) for start, end in useful if start > 0 and end < count] or useful
        start, end = max(inner, key=lambda block: len(missing & _features(layers[slice(*block)])))
        missing -= _features(layers[start:end])
        kind = _kind(layers[start:end], start) + " or the LM head" * (end == count)
        parts.append(part_of(start, end, kind, max(order.chunk_tokens, _SHORT_TOKENS)))
    if order.end == count and LM_HEAD not in order.passed and not any(part.has_head for part in parts):
        parts.append(part_of(*blocks[-1], "the LM head", _SHORT_TOKENS))
    return [part for part in parts if order.repeated in {None, (part.start, part.end)}]


def _features(layers: Sequence[LayerTraits]) -> set[Hashable]:
    return {feature for layer in layers for feature in layer.features}


def _kind(layers: Sequence[LayerTraits], start: int) -> str:
    names = ", ".join(dict.fromkeys(layer.name for layer in layers))
    types = ", ".join(sorted({name for layer in layers for name, _ in layer.weight_types}))
    place = f"layers {start} to {start + len(layers) - 1}" if layers[1:] else f"layer {start}"
    return f"{place} ({names}; {types})"[:400]


# --- the device -----------------------------------------------------------------------------------


def compare_with_reference(model: CheckedModel, order: CheckOrder, directory: Path) -> None:
    """Run each part that has a reference on the device, and report it."""
    layers, passed = model.layers, set(order.passed)
    for part in msgspec.json.decode((directory / _PARTS_FILE).read_bytes(), type=list[_Part]):
        if not (file := _reference_file(directory, part)).exists():
            continue
        with np.load(file) as stored:
            expected: _Rows = dict(zip(stored["positions"].tolist(), stored["values"], strict=True))
            sensitivity = float(stored["sensitivity"])
        try:
            _require_room(model, part, part.chunk_tokens)
            with model.load(part.start, part.end, part.chunk_tokens) as loaded:
                errors = _Sequence(loaded, part, order).errors(expected, order.slots)
        except MeshinferError as error:
            report(directory, _skipped(part, error))
            continue
        usual = _DEEP_TOLERANCE if part.is_deep else TOLERANCE
        result = CheckedPart(part.start, part.end, part.kind, errors, max(usual, _SENSITIVITY_FACTOR * sensitivity))
        if result.wrong:
            report(directory, result)
            continue
        passed |= {*range(part.start, part.end), *[LM_HEAD] * part.has_head}
        known = _features([layers[at] for at in passed if at >= 0])
        passed |= {at for at, layer in enumerate(layers) if layer.features <= known}
        report(directory, replace(result, passed=tuple(sorted(passed))))


def _require_room(model: CheckedModel, part: _Part, tokens: int) -> None:
    if (size_bytes := model.size_bytes(part.start, part.end)) > _MOST_PART_BYTES:
        raise BadInput(f"these layers cannot be divided, and have {format_bytes(size_bytes)}")
    needed_bytes = _SPARE_BYTES + 4 * _WORKING_FLOATS * model.width * tokens
    if (missing_bytes := needed_bytes - model.spare_bytes(part.start, part.end)) > 0:
        raise OutOfMemory(f"it needs {format_bytes(missing_bytes)} more free memory")


def _skipped(part: _Part, error: MeshinferError) -> CheckedPart:
    lacks_memory = isinstance(error, OutOfMemory)
    return CheckedPart(part.start, part.end, part.kind, skipped=error.what[:500], may_succeed_later=lacks_memory)


def report(directory: Path, result: CheckedPart) -> None:
    with (directory / RESULTS_FILE).open("ab") as file:
        file.write(msgspec.json.encode(result) + b"\n")


def _reference_file(directory: Path, part: _Part) -> Path:
    return directory / f"{part.start}-{part.end}.npz"


# --- the steps ------------------------------------------------------------------------------------


class _Sequence:
    """One sequence of random inputs, and the ways to run it on a loaded part. Both processes draw the same inputs."""

    def __init__(self, loaded: LoadedPart, part: _Part, order: CheckOrder) -> None:
        self._loaded, self._chunk_tokens, self._has_head = loaded, part.chunk_tokens, part.has_head
        self._is_deep, length = part.is_deep, part.chunk_tokens + _STEPS * (part.chunk_tokens > _SHORT_TOKENS)
        edges = {0, *range(_SHORT_TOKENS, part.chunk_tokens, _PIECE_TOKENS), part.chunk_tokens, length}
        self._pieces = list(pairwise(sorted(edges)))
        self._rng = np.random.default_rng(int(order.repeated is not None))
        self._tokens = self._rng.integers(0, loaded.vocab_size, length, np.int32)
        self._hidden = _INPUT_SCALE * self._rng.standard_normal((length, loaded.input_width), np.float32)

    def in_pieces(self, seconds: float = float("inf")) -> _Rows:
        """Prefill the sequence in small pieces, as many as are expected to fit into `seconds`, but at least one."""
        self._loaded.clear()
        rows, began = _Rows(), time.monotonic()
        for start, end in self._pieces:
            if start and (time.monotonic() - began) * end / start > seconds:
                break
            rows |= self._prefill(0, start, end, is_read=not (self._has_head and 0 < start < self._chunk_tokens))
        return rows

    def sensitivity(self, expected: _Rows, slots: int) -> float:
        """The error to expect from a correct device, as measured on the CPU.

        It is the effect of input noise, or half of the difference between decode and prefill if that is larger.
        Decode and prefill differ for PLaMo 3 in mlx-lm, whose window has one more token in a prefill. This method adds
        the noise to the stored inputs, so it must be called last.
        """
        batch = self._decode(_PROMPTS[:slots] if self._loaded.can_batch and slots > 1 else [1])
        mismatch = max(self._error(rows, expected) for rows in batch)
        self._hidden *= 1 + _INPUT_NOISE * self._rng.standard_normal(self._hidden.shape, np.float32)
        # In a part with many layers, one near tie in a router changes all later tokens, so use the upper quartile.
        errors = list(self._row_errors(self.in_pieces(0.0), expected))
        return max(mismatch / 2, float(np.quantile(errors, 0.75 if self._is_deep else 0.25)))

    def errors(self, reference: _Rows, slots: int) -> tuple[StepError, ...]:
        """The errors of a decode step, a batch and a prefill chunk."""
        chunk = self._chunk_tokens
        found = {"a decode step": self._error(self._decode([1])[0], reference)}
        if self._loaded.can_batch and slots > 1:
            batch = self._decode(_PROMPTS[:slots])
            found[f"a batch of {len(batch)}"] = max(self._error(rows, reference) for rows in batch)
        expected = reference if len(self._tokens) - 1 in reference else self.in_pieces() | reference
        self._loaded.clear()
        # A long chunk computes no logits. The decode steps after it show what it has written to the KV cache.
        rows = self._prefill(0, 0, chunk, is_read=not self._has_head or chunk == _SHORT_TOKENS)
        for position in range(chunk, len(self._tokens)):
            rows |= self._prefill(0, position, position + 1, is_read=True)
        pieces = ({at: rows[at] for at in range(start, end)} for start, end in self._pieces if start in rows)
        long_enough = (piece for piece in pieces if len(piece) >= _STEPS)
        found[f"a prefill of {chunk} tokens"] = max(self._error(piece, expected) for piece in long_enough)
        return tuple(StepError(step, error) for step, error in found.items())

    def _prefill(self, sequence: int, start: int, end: int, *, is_read: bool) -> _Rows:
        outputs = self._run([sequence], [start], end - start, is_read=is_read)
        return {} if outputs is None else dict(enumerate(outputs[0], start))

    def _decode(self, prompts: Sequence[int]) -> list[_Rows]:
        """Decode sequences in one batch, each after a prompt of its own length."""
        self._loaded.clear()
        for sequence, length in enumerate(prompts):
            self._prefill(sequence, 0, length, is_read=False)
        found = [_Rows() for _ in prompts]
        for step in range(_STEPS):
            positions = [length + step for length in prompts]
            outputs = self._run(range(len(prompts)), positions, 1, is_read=True)
            assert outputs is not None
            for rows, position, output in zip(found, positions, outputs, strict=True):
                rows[position] = output[0]
        return found

    def _run(self, sequences: Sequence[int], positions: Sequence[int], length: int, *, is_read: bool) -> Floats | None:
        places = np.add.outer(positions, np.arange(length))
        hidden = self._hidden[places] if self._loaded.input_width else None
        return self._loaded.run(sequences, positions, self._tokens[places], hidden, is_read=is_read)

    def _error(self, rows: Mapping[int, Floats], expected: _Rows) -> float:
        """The lower quartile of the rows' relative errors.

        A quartile ignores the single tokens that a near tie in an expert router changes greatly.
        """
        return float(np.quantile(list(self._row_errors(rows, expected)), 0.25, method="lower"))

    def _row_errors(self, rows: Mapping[int, Floats], expected: _Rows) -> Iterator[float]:
        for position, row in rows.items():
            wanted: NDArray[Any] = expected[position].astype(np.float64)
            difference, change, given = row - wanted, wanted, self._hidden[position]
            if self._has_head:  # a constant that is added to all logits changes no probability
                difference, change = difference - difference.mean(), wanted - wanted.mean()
            elif given.shape == wanted.shape:
                # Some layers scale the residual stream, so subtract the output's projection onto the input.
                change = wanted - given * (wanted @ given) / (given @ given)
            size = max(np.linalg.norm(change), _LEAST_CHANGE * np.linalg.norm(wanted), 1e-20)
            error = float(np.linalg.norm(difference) / size)
            yield min(error, NOT_FINITE) if np.isfinite(error) else NOT_FINITE
