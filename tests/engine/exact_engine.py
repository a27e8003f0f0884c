"""A minimal engine in plain Python: it shows that the interface and the scheduler need nothing of MLX.

A layer's output is a hash of its input and of its output for the previous token. So any wrong entry in a KV cache changes all
later tokens. Each session has a cache of its own, and steps name sessions and positions, so `StepControl.operations` is ignored.
"""

from __future__ import annotations

import array
import json
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface import MemoryReading, Sample, SampleInput
from meshinfer.pipeline.prefix_cache import SessionTable, shared_length
from meshinfer.wire.frames import Tensor, TensorSpec
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import Kept, StepControl

_PRIME = 2**31 - 1


def write_model(directory: Path, layers: int, vocab_size: int) -> Path:
    directory.mkdir()
    (directory / "config.json").write_text(json.dumps({"layers": layers, "vocab_size": vocab_size}))
    return directory


def greedy(directory: Path, prompt: Sequence[int], count: int) -> list[int]:
    """The model's tokens, each computed from scratch."""
    config, tokens = json.loads((directory / "config.json").read_text()), list(prompt)
    for _ in range(count):
        tokens.append(_Cache().run(range(config["layers"]), tokens)[-1] % config["vocab_size"])
    return tokens[len(prompt) :]


class _Rows(list[list[int]]):
    def tolist(self) -> list[list[int]]:
        return self


@dataclass
class _Cache:
    states: list[list[int]] = field(default_factory=list[list[int]])
    """For each token, the output of each layer."""
    lowest = 0

    @property
    def size_bytes(self) -> int:
        return 4 * sum(map(len, self.states))

    def copy(self) -> _Cache:
        return _Cache(list(self.states))

    def shorten(self, length: int) -> None:
        del self.states[length:]

    def run(self, layers: range, inputs: Sequence[int]) -> list[int]:
        for given in inputs:
            outputs = [given]
            for layer, before in zip(layers, self.states[-1] if self.states else layers, strict=True):
                outputs.append((48271 * before + 69621 * outputs[-1] + layer + 1) % _PRIME)
            self.states.append(outputs[1:])
        return [state[-1] for state in self.states[-len(inputs) :]]


class _Sampler:
    waits_for_device = False

    def sample(
        self, logits: Any, inputs: Sequence[SampleInput], vocab_size: int, _meanwhile: Any = None
    ) -> list[Sample]:
        noises = [0 if each.is_greedy else hash((each.sampling.seed, each.index)) for each in inputs]
        return [Sample((value + noise) % vocab_size) for value, noise in zip(logits, noises, strict=True)]


class _Drafter:
    def __init__(self, directory: Path) -> None:
        self._directory, self._read = directory, list[int]()

    def forget(self) -> None:
        self._read = []

    def uncached(self, tokens: Sequence[int]) -> int:
        del self._read[shared_length(self._read, list(tokens)) :]
        return len(tokens) - len(self._read)

    def can_follow(self, _tokens: Sequence[int], _further: int) -> bool:
        return True

    def prefill(self, tokens: Sequence[int], most: int) -> None:
        self._read = list(tokens[: len(self._read) + most])

    def propose(self, tokens: Sequence[int], most: int, _sampling: Any, _stops: Collection[int] = ()) -> list[int]:
        drafted = greedy(self._directory, tokens, most)
        self._read = [*tokens, *drafted[:-1]]
        return drafted


class ExactStage:
    can_speculate, sampler, recomputed_tokens = True, _Sampler(), 0

    def __init__(self, load: LoadSeat) -> None:
        config, placement = json.loads(Path(load.model_path, "config.json").read_text()), load.placement
        seat = placement.seats[load.seat_index]
        self.vocab_size, self.max_rows = config["vocab_size"], placement.concurrency
        self.draft = _Drafter(Path(load.draft_path)) if load.draft_path else None
        self.sessions = SessionTable[_Cache, Any](placement.concurrency, placement.context_tokens)
        self.sessions.token_bytes = 4 * (seat.end - seat.start)
        self._layers, self._is_last = range(seat.start, seat.end), seat.end == config["layers"]
        self._index = 0
        self._caches: dict[int, _Cache] = {}

    @property
    def max_payload_bytes(self) -> int:
        return 8 * self.sessions.pool_tokens

    @property
    def cache_bytes(self) -> int:
        return sum(cache.size_bytes for cache in self._caches.values())

    @property
    def batched_rows(self) -> int:
        return len(self._caches)

    def read_memory(self) -> MemoryReading:
        return MemoryReading(self.cache_bytes + self.sessions.size_bytes, 0, 0, 0)

    def set_stage(self, index: int, _count: int) -> None:
        self._index = index

    def set_limits(self, *, max_rows: int, max_tokens: int, context_tokens: int) -> None:
        del max_tokens
        self.max_rows = max_rows
        self.sessions.resize(max_rows, context_tokens)
        self.sessions.evict_to_fit()

    def token_array(self, rows: Sequence[Sequence[int]]) -> _Rows:
        return _Rows(map(list, rows))

    def to_tensors(self, arrays: Sequence[_Rows], _encoding: str = "exact") -> tuple[Tensor, ...]:
        return tuple(
            Tensor(
                TensorSpec("int32", (len(rows), len(rows[0]))),
                memoryview(array.array("i", [value for row in rows for value in row])).cast("B"),
            )
            for rows in arrays
        )

    def accept(self, control: StepControl, tensors: Sequence[Tensor]) -> tuple[_Rows | None, Sequence[_Rows]]:
        if not control.rows:
            return None, ()
        specs = [TensorSpec("int32", (len(control.rows), control.rows[0][2]))]
        computes = self._part(control) == "compute" and not control.recalls
        if [tensor.spec for tensor in tensors[: 1 + computes]] != specs * (1 + computes):
            raise ProtocolError("other tensors than the step needs")
        tokens, *carried = (_Rows(tensor.data.cast("i", tensor.spec.shape).tolist()) for tensor in tensors)
        if not all(0 <= token < self.vocab_size for row in tokens for token in row):
            raise ProtocolError("token ids outside the vocabulary")
        return tokens, carried

    def step(
        self, control: StepControl, tokens: _Rows | None, carried: Sequence[_Rows] = ()
    ) -> tuple[StepControl, Any]:
        for number, trace in self.sessions.end(control.ended).items():
            cache = self._caches.pop(number)
            if number not in control.forgotten:
                self.sessions.keep_one(trace, cache)
        self.sessions.begin(control.started)
        self._caches |= {start.number: _Cache() for start in control.started}
        if tokens is None or self._part(control) != "compute":
            return control, ()
        if control.recalls:
            return replace(control, kept=(*control.kept, self._recall(control.rows[0][0], tokens[0]))), ()
        outputs = _Rows()
        for (number, position, _), ids, inputs in zip(control.rows, tokens, (carried or [tokens])[0], strict=True):
            trace = self.sessions.running(number)
            if trace is None or position > len(trace.tokens):
                raise ProtocolError(f"session {number} at {position} tokens")
            trace.tokens[position:] = ids
            self._caches[number].shorten(position)
            outputs.append(self._caches[number].run(self._layers, inputs))
        self.sessions.evict_to_fit()
        if not self._is_last:
            return control, (outputs,)
        return control, outputs[0] if control.has_draft_tokens and not control.parts else [row[-1] for row in outputs]

    def _part(self, control: StepControl) -> str:
        return control.parts[self._index] if control.parts else "compute"

    def _recall(self, number: int, tokens: list[int]) -> Kept:
        trace = self.sessions.running(number)
        assert trace is not None
        if kept := self.sessions.recall(tokens):
            trace.tokens, self._caches[number] = kept.tokens[: kept.usable_length(tokens)], kept.caches
            kept.caches.shorten(len(trace.tokens))
        return Kept(len(trace.tokens))

    def keep_sessions(self) -> None:
        self.sessions.keep(self._caches)
        self._caches = {}

    def clear(self) -> None:
        self.sessions.clear()
        self._caches = {}

    def warm_up(self, _tokens: int) -> None: ...

    def record(self) -> None: ...

    def build_ahead(self) -> None: ...

    def set_exchange(self, _exchange: None) -> None: ...

    def run_ahead(self, _control: StepControl, _tokens: Any) -> bool:
        return False


class ExactEngine:
    """Only what a seat needs of an engine: it neither describes models nor measures speeds."""

    reporting_out_of_memory = nullcontext

    def load(self, load: LoadSeat, progress: Callable[[int, int, int], None], _files_pending: Any) -> ExactStage:
        progress(0, 0, 0)
        return ExactStage(load)

    def rebind(self, _load: LoadSeat) -> None: ...
