"""A minimal engine in plain Python: it shows that the interface and the scheduler need nothing of MLX.

A layer's output is a hash of its input and of its output for the previous token. So any wrong entry in a KV cache changes all
later tokens. Each session has a cache of its own, and steps name sessions and positions, so `StepControl.operations` is ignored.
"""

from __future__ import annotations

import array
import json
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface import Activations, CacheSize, MemoryReading, Sample, SampleInput
from meshinfer.pipeline.prefix_cache import shared_length
from meshinfer.pipeline.scheduler import max_step_tokens
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.wire.frames import Tensor, TensorSpec
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl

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

    @property
    def shape(self) -> tuple[int, int]:
        return len(self), len(self[0]) if self else 0


def _packed(rows: Sequence[Sequence[int]]) -> bytes:
    return array.array("i", [value for row in rows for value in row]).tobytes()


def _unpacked(data: bytes | memoryview, width: int) -> _Rows:
    values = memoryview(data).cast("i").tolist()
    return _Rows(values[start : start + width] for start in range(0, len(values), width or 1))


@dataclass
class _Cache:
    states: list[list[int]] = field(default_factory=list[list[int]])
    """For each token, the output of each layer."""
    lowest = 0

    @property
    def length(self) -> int:
        return len(self.states)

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


class ExactStage(PipelineStage):
    can_speculate, sampler = True, _Sampler()

    def __init__(self, load: LoadSeat) -> None:
        config, placement = json.loads(Path(load.model_path, "config.json").read_text()), load.placement
        seat, hidden = placement.seats[load.seat_index], [Activations(("batch", "length"))]
        self.vocab_size = config["vocab_size"]
        self.draft = _Drafter(Path(load.draft_path)) if load.draft_path else None
        self.inputs, self.outputs = hidden if seat.start else [], hidden if seat.end < config["layers"] else []
        self._layers = range(seat.start, seat.end)
        self.cache_sizes = [CacheSize(token_bytes=4)] * len(self._layers)
        self._caches = defaultdict[int, _Cache](_Cache)
        super().__init__(
            max_rows=placement.concurrency, max_tokens=max_step_tokens(load), context_tokens=placement.context_tokens
        )

    @property
    def cache_bytes(self) -> int:
        return sum(cache.size_bytes for cache in self._caches.values())

    @property
    def batched_rows(self) -> int:
        return len(self._caches)

    def read_memory(self) -> MemoryReading:
        return MemoryReading(self.cache_bytes + self.sessions.size_bytes, 0, 0, 0)

    def warm_up(self, tokens: int) -> None:
        _Cache().run(self._layers, [0] * tokens)

    def forward(self, control: StepControl, tokens: _Rows, carried: Sequence[_Rows]) -> Any:
        rows = zip(control.rows, (carried or [tokens])[0], strict=True)
        outputs = _Rows(self._caches[session].run(self._layers, inputs) for (session, _, _), inputs in rows)
        if self.outputs:
            return (outputs,)
        return outputs[0] if control.has_draft_tokens and not control.parts else [row[-1] for row in outputs]

    def token_array(self, rows: Sequence[Sequence[int]]) -> _Rows:
        return _Rows(map(list, rows))

    def to_tensors(self, arrays: Sequence[_Rows], encoding: str = "exact") -> tuple[Tensor, ...]:
        del encoding  # integers stay as they are
        return tuple(Tensor(TensorSpec("int32", rows.shape), memoryview(_packed(rows))) for rows in arrays)

    def from_tensors(self, tensors: Sequence[Tensor]) -> list[_Rows]:
        if any(tensor.spec.dtype != "int32" or len(tensor.spec.shape) != 2 for tensor in tensors):
            raise ProtocolError(f"tensors {[tensor.spec for tensor in tensors]}", expected="int32 [rows, length]")
        return [_unpacked(tensor.data, tensor.spec.shape[1]) for tensor in tensors]

    def new_cache(self) -> _Cache:
        return _Cache()

    def attach(self, session: int, cache: _Cache, length: int, batch: int) -> None:
        del batch
        cache.shorten(length)
        self._caches[session] = cache

    def truncate(self, session: int, length: int) -> None:
        self._caches[session].shorten(length)

    def detach(self, control: StepControl, lengths: dict[int, int], keep: Collection[int]) -> dict[int, _Cache]:
        del lengths
        ended = {session: self._caches.pop(session, _Cache()) for session in control.ended}
        return {session: ended[session] for session in keep}

    def detach_all(self, lengths: Mapping[int, int]) -> dict[int, _Cache]:
        caches = {session: cache for session, cache in self._caches.items() if cache.length == lengths.get(session)}
        self._caches.clear()
        return caches


class ExactEngine:
    """Only what a seat needs of an engine: it neither describes models nor measures speeds."""

    reporting_out_of_memory = nullcontext

    def load(self, load: LoadSeat, progress: Callable[[int, int, int], None], _files_pending: Any) -> ExactStage:
        progress(0, 0, 0)
        return ExactStage(load)

    def rebind(self, _load: LoadSeat) -> None: ...
