"""An engine without a model: each token is `exact_token` of the seed and the tokens in the last stage's KV cache.

A stage's activation for a token is a digest of the cached tokens up to that token, plus the index of the next layer.
Each stage asserts that the activations it receives match its own cache. So a wrong entry in any cache or replay log is
found at once.

With `is_recurrent`, caches refuse to be truncated, as recurrent states do. They go back only to a snapshot.

With `is_asynchronous`, the seat treats it like a GPU, and submits steps before it collects the earlier ones.

Each session has a cache of its own, so the scheduler's layout of batches (`StepControl.operations`) is ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

import numpy as np

from meshinfer.base.errors import ProtocolError
from meshinfer.base.sequences import shared_length
from meshinfer.engine.interface.arrays import Activations, Array, MemoryReading
from meshinfer.engine.interface.caches import CacheSize, LayerPrefill
from meshinfer.engine.interface.drafting import DraftRequest, SerialHead
from meshinfer.engine.interface.sampling import Sample, SampleInput
from meshinfer.extras.simulator.exact_answers import exact_token
from meshinfer.extras.simulator.exact_images import ExactEncoder, with_features
from meshinfer.pipeline.scheduling.scheduler import max_step_tokens
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.pipeline.vision.image_positions import indivisible
from meshinfer.prefix_cache.blocks import KvBlock, block_start
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import Tensor, TensorSpec
from meshinfer.wire.images import FIRST_IMAGE_ID
from meshinfer.wire.records import Sampling
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl

_PRIME = 2**31 - 1
_LAYER_BYTES = 4
"""The KV cache size of one token in one layer."""
_STATE_BYTES = 64
"""The size of one layer's recurrent state."""
_DIGESTS = (Activations(("batch", "length")),)


@dataclass(slots=True)
class _Cache:
    layers: range
    tokens: list[int] = field(default_factory=list[int])
    digests: list[int] = field(default_factory=list[int])
    is_recurrent: bool = False

    @property
    def lowest(self) -> int:
        return self.length if self.is_recurrent else 0

    @property
    def length(self) -> int:
        return len(self.tokens)

    @property
    def size_bytes(self) -> int:
        return len(self.layers) * (_LAYER_BYTES * len(self.tokens) + _STATE_BYTES * self.is_recurrent)

    def copy(self) -> _Cache:
        return _Cache(self.layers, list(self.tokens), list(self.digests), self.is_recurrent)

    def shorten(self, length: int) -> None:
        assert length == 0 or length >= self.lowest, "a recurrent state is truncated"
        del self.tokens[length:], self.digests[length:]

    def append(self, tokens: Sequence[int]) -> None:
        self.tokens += tokens
        for token in tokens:
            self.digests.append((48271 * (self.digests[-1] if self.digests else 0) + token + 1) % _PRIME)

    def activations(self, layer: int, count: int) -> list[int]:
        """The inputs of `layer` for the last `count` tokens."""
        return [(digest + layer) % _PRIME for digest in self.digests[-count:]]

    def export_block(self, end: int, *, with_state: bool) -> list[bytes]:
        assert end == self.length if with_state else end <= self.length
        tokens, state = self.tokens[block_start(end) : end], self.digests[end - 1] if with_state else None
        return [encode(_Payload(layer, tokens, state)) for layer in self.layers]

    def restore(self, blocks: Iterable[KvBlock]) -> None:
        state = None
        for block in blocks:
            given = [decode(_Payload, bytes(data), len(data)) for data in block.payloads]
            spans = [(each.layer, block.name.start, block.name.start + len(each.tokens)) for each in given]
            if spans != [(layer, self.length, block.name.end) for layer in self.layers]:
                raise ProtocolError(f"layers and positions {spans}", expected=f"{self.layers} from {self.length}")
            assert all(each.tokens == given[0].tokens for each in given), "the layers of a block disagree"
            self.append(given[0].tokens)
            state = given[0].state
            assert all(each.state in (None, self.digests[-1]) for each in given), "a state belongs to other tokens"
        if self.is_recurrent and state is None:
            raise ProtocolError("a chain without a recurrent state", expected="one in its last block")


@dataclass(frozen=True, slots=True)
class _Prefill:
    stage: ExactStage
    cache: _Cache
    has_outputs: bool

    def restore(self, blocks: Iterable[KvBlock]) -> None:
        self.cache.restore(blocks)

    def prefill(self, token_ids: Sequence[int], activations: Sequence[Tensor]) -> tuple[Tensor, ...]:
        stage, cache, layers, count = self.stage, self.cache, self.cache.layers, len(token_ids)
        stage.spend_on_layers(layers, cache.length, count)
        cache.append(token_ids)
        expected = [[cache.activations(layers.start, count)]] if layers.start else []
        assert [each.tolist() for each in stage.from_tensors(activations)] == expected, "the stages disagree"
        return stage.to_tensors(
            [stage.token_array([cache.activations(layers.stop, count)])] if self.has_outputs else []
        )

    def export_block(self, end: int, *, with_state: bool) -> list[bytes]:
        return self.cache.export_block(end, with_state=with_state)

    def close(self) -> None:
        self.cache.shorten(0)


@dataclass(frozen=True, slots=True)
class _Snapshot:
    length: int
    digest: int
    size_bytes: int

    def restore(self, cache: _Cache) -> None:
        assert cache.digests[self.length - 1] == self.digest, "the snapshot belongs to other tokens"
        del cache.tokens[self.length :], cache.digests[self.length :]


@dataclass(frozen=True, slots=True)
class _Payload:
    layer: int
    tokens: list[int]
    state: int | None


class _Sampler:
    """Samples with `exact_token`.

    Each row of "logits" is the token sequence so far, and only the seed affects the result.
    """

    waits_for_device = False

    def expect(self, sampling: Sampling, indices: range, vocab_size: int) -> None: ...

    def sample(self, logits: Array, inputs: Sequence[SampleInput], vocab_size: int, go_on: Any = None) -> list[Sample]:
        assert all(max(each.seen, default=0) < FIRST_IMAGE_ID for each in inputs), "penalties get image ids"
        rows = zip(logits, inputs, strict=True)
        samples = [self._sample(tokens, each, vocab_size) for tokens, each in rows]
        ids = [sample.token_id for sample in samples]
        if go_on and not any(token in each.stop_token_ids for token, each in zip(ids, inputs, strict=True)):
            go_on(ids)
        return samples

    def _sample(self, tokens: list[int], given: SampleInput, vocab_size: int) -> Sample:
        token = exact_token(tokens, given.sampling.seed) % vocab_size
        if given.wants_logprobs and given.allowed:  # the score of a prompt token depends on all tokens before it
            return Sample(int.from_bytes(given.allowed, "little").bit_length() - 1, -token / vocab_size)
        return Sample(token)


class _Drafter:
    """A draft model that computes the same tokens as the target model, so all its draft tokens are accepted."""

    def __init__(self, vocab_size: int) -> None:
        self._vocab_size = vocab_size
        self._cached: list[int] = []

    def forget(self) -> None:
        self._cached = []

    @property
    def is_truncatable(self) -> bool:
        return True

    def uncached(self, tokens: Sequence[int]) -> int:
        del self._cached[shared_length(self._cached, list(tokens)) :]
        return len(tokens) - len(self._cached)

    def can_follow(self, tokens: Sequence[int], further: int) -> bool:
        del tokens, further
        return True

    def prefill(self, tokens: Sequence[int], most: int) -> None:
        self._cached = list(tokens[: len(self._cached) + most])

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        sequence = list(tokens)
        assert max(sequence) < FIRST_IMAGE_ID, "a drafter gets image ids"
        for _ in range(most):
            self._cached = list(sequence)
            token = exact_token(sequence, sampling(sequence).sampling.seed) % self._vocab_size
            if token in stops:
                break
            sequence.append(token)
            if not goes_on(Sample(token, -(token % 4) / 4)):
                break
        return sequence[len(tokens) :]


class _Head(_Drafter, SerialHead):
    """An exact drafter that acts as an MTP head. It asserts that it has processed the context before drafting."""

    _texts: Mapping[int, list[int]] = MappingProxyType({})

    def follow(self, tokens: Sequence[int], session: int = 0) -> None:
        self._texts = dict([*self._texts.items(), (session, list(tokens))][-8:])

    def draft(self, requests: Sequence[DraftRequest]) -> list[list[Sample]]:
        drafts: list[list[Sample]] = []
        for request in requests:
            self._cached = self._texts[request.session]
            drafts += super().draft([request])
        return drafts

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        assert self.uncached(tokens[:-1]) == 0, "the head lacks hidden states"
        return super().propose(tokens, most, sampling, stops, goes_on)


class ExactStage(PipelineStage):
    """The exact engine's stage, with the layers of one seat. It uses NumPy arrays of int32."""

    block_format, queues_chunks = "tokens", True

    def __init__(self, load: LoadSeat, vocab_size: int = _PRIME, *, is_recurrent: bool = False) -> None:
        placement = load.placement
        seat = placement.seats[load.seat_index]
        self._layers, self._ranks = range(seat.start, seat.end), seat.ranks
        self._caches: dict[int, _Cache] = {}
        self._exchange: Callable[[memoryview], Sequence[memoryview]] | None = None
        self.vocab_size, self.sampler = vocab_size, _Sampler()
        self.draft = _Drafter(vocab_size) if load.draft_path else None
        self.mtp = _Head(vocab_size) if placement.mtp and seat.end == placement.layer_count else None
        self.vision = ExactEncoder() if placement.vision and load.seat_index == 0 else None
        self.inputs = _DIGESTS if seat.start else ()
        self.outputs = _DIGESTS if seat.end < placement.layer_count else ()
        self.cache_sizes = [CacheSize(_LAYER_BYTES, state_bytes=_STATE_BYTES * is_recurrent) for _ in self._layers]
        self.needs_snapshots, self.is_rank = is_recurrent, seat.ranks > 1
        self.can_speculate, self.is_truncatable, self.leads = True, not is_recurrent, seat.rank == 0
        self.spend_on_layers: Callable[[range, int, int], None] = lambda _layers, _position, _tokens: None
        """Called for each chunk of `prefill_layers`, so that a simulation can let time pass."""
        self._ahead: tuple[Sequence[tuple[int, int, int]], list[int], Any] | None = None
        """The rows, tokens and results of the decode step that has run ahead."""
        self._drafts: dict[int, int] = {}
        """The number of draft tokens in each session's latest step, while its recurrent state can be rolled back."""
        self._verified_cache: int | None = None
        """The batch of those sessions, if any other operation on it ends that, as with MLX."""
        super().__init__(
            max_rows=placement.slots, max_tokens=max_step_tokens(load), context_tokens=placement.slot_tokens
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
        del tokens

    def prepare_ahead(self, control: StepControl) -> Callable[[Array], None]:
        rows = tuple((number, position + 1, 1) for number, position, _ in control.rows)

        def submit(tokens: list[int]) -> None:
            step = StepControl(cache=control.cache, rows=rows, samples=True)
            self._ahead = rows, tokens, self.forward(step, self.token_array([[each] for each in tokens]), ())

        return submit

    def forward(self, control: StepControl, tokens: Array, carried: Sequence[Array]) -> Any:
        if self._ahead:
            (*ahead, results), self._ahead = self._ahead, None
            assert ahead == [control.rows, tokens.ravel().tolist()], "another step ran ahead"
            return results
        size = tokens.size
        if control.has_draft_tokens and not (control.feeds_head and self.parallel_drafts):
            self._drafts, self._verified_cache = {}, control.cache  # like an engine that keeps one earlier state
        elif control.has_draft_tokens or control.cache == self._verified_cache:
            self._verified_cache = None
        for number, _, count in () if self.is_truncatable else control.rows:
            self._drafts[number] = (count - 1) * control.samples
        assert self.least_of_ranks(size) == size, "the ranks of a tensor group compute different steps"
        rows: list[list[int]] = []
        for row, ((number, _, count), ids) in enumerate(zip(control.rows, tokens.tolist(), strict=True)):
            cache = self._caches.get(number) or self._caches.setdefault(number, self.new_cache())
            cache.append(self._input_of(number, cache.length, ids[:count]))
            if carried:
                expected = cache.activations(self._layers.start, count)
                assert carried[0][row, :count].tolist() == expected, f"the stages disagree about session {number}"
            if self.outputs:
                rows.append(cache.activations(self._layers.stop, count) + [0] * (len(ids) - count))
            elif control.needs_logits:
                rows += [cache.tokens[: cache.length - later] for later in reversed(range(count))]
        return (self.token_array(rows),) if self.outputs else rows or None

    def _input_of(self, session: int, position: int, ids: Sequence[int]) -> Sequence[int]:
        if not (images := self.images_of(session)):
            return ids
        assert not indivisible(images, position), "a step begins within a bidirectional run"
        assert not indivisible(images, position + len(ids)), "a step ends within a bidirectional run"
        return with_features(ids, images, position, self.image_features) if self.leads and not self.inputs else ids

    def token_array(self, rows: Sequence[Sequence[int]]) -> Array:
        return np.array(rows, np.int32)

    def to_tensors(self, arrays: Sequence[Array], encoding: ActivationEncoding = "exact") -> tuple[Tensor, ...]:
        del encoding
        return tuple(Tensor(TensorSpec("int32", array.shape), memoryview(array.tobytes())) for array in arrays)

    def from_tensors(self, tensors: Sequence[Tensor]) -> Sequence[Array]:
        return [np.ndarray(tensor.spec.shape, np.int32, tensor.data) for tensor in tensors]

    def new_cache(self) -> _Cache:
        return _Cache(self._layers, is_recurrent=self.needs_snapshots)

    def attach(self, session: int, cache: _Cache, length: int, batch: int) -> None:
        del batch
        cache.shorten(length)
        self._caches[session] = cache

    def truncate(self, session: int, length: int) -> None:
        self._caches[session].shorten(length)

    def detach(self, control: StepControl, lengths: dict[int, int], keep: Collection[int]) -> Mapping[int, _Cache]:
        for operation in () if self.is_truncatable else control.operations:
            if operation.kind == "trim":
                self._roll_back(operation.session or 0, operation.rows[0], lengths)
            elif self._verified_cache in (operation.cache, *operation.sources):
                self._drafts, self._verified_cache = {}, None
        self._drafts = {number: count for number, count in self._drafts.items() if number not in control.ended}
        ended = {number: self._caches.pop(number) for number in control.ended if number in self._caches}
        return {number: cache for number, cache in ended.items() if number in keep}

    def detach_all(self, lengths: Mapping[int, int]) -> Mapping[int, _Cache]:
        assert not self._ahead, "a step ran ahead, but was not issued"
        lengths = dict(lengths)
        for session, count in list(self._drafts.items()):
            if count:
                self._roll_back(session, count, lengths)
        self._drafts.clear()
        caches, self._caches = self._caches, {}
        return {number: cache for number, cache in caches.items() if lengths.get(number) == cache.length > 0}

    def _roll_back(self, session: int, count: int, lengths: dict[int, int]) -> None:
        assert 0 < count <= self._drafts.pop(session, 0), "a rollback does not follow its step"
        cache = self._caches[session]
        del cache.tokens[-count:], cache.digests[-count:]
        if session in lengths:
            lengths[session] -= count

    def take_snapshot(self, session: int, length: int) -> _Snapshot:
        cache = self._caches[session]
        assert cache.length == length
        return _Snapshot(length, cache.digests[-1], _STATE_BYTES * len(self._layers))

    def restore_snapshot(self, session: int, snapshot: _Snapshot) -> None:
        snapshot.restore(self._caches[session])

    def export_block(self, source: _Cache | int, length: int, end: int, *, with_state: bool) -> list[bytes] | None:
        cache = self._caches.get(source) if isinstance(source, int) else source
        if cache is None or cache.length < length or (with_state and cache.length > length):
            return None
        return cache.export_block(end, with_state=with_state)

    def import_blocks(self, blocks: Iterable[KvBlock]) -> _Cache:
        cache = self.new_cache()
        cache.restore(blocks)
        return cache

    def prefill_layers(self, layers: range, tokens: int) -> LayerPrefill:
        assert tokens <= self.sessions.pool_tokens
        has_outputs = bool(self.outputs) or layers.stop < self._layers.stop
        return _Prefill(self, _Cache(layers, is_recurrent=self.needs_snapshots), has_outputs)

    def least_of_ranks(self, value: int) -> int:
        if self._ranks == 1:
            return value
        assert self._exchange is not None
        return min(value, *(int.from_bytes(other) for other in self._exchange(memoryview(value.to_bytes(8)))))

    def set_exchange(self, exchange: Callable[[memoryview], Sequence[memoryview]] | None) -> None:
        self._exchange = exchange


@dataclass(frozen=True, slots=True)
class ExactEngine:
    """A minimal engine that loads an `ExactStage` for a seat. It neither describes models nor measures speeds."""

    vocab_size: int = _PRIME
    is_recurrent: bool = False
    reporting_out_of_memory = nullcontext

    def load(self, load: LoadSeat, progress: Callable[[int, int, int], None], _files_pending: Any) -> ExactStage:
        progress(0, 0, 0)
        return ExactStage(load, self.vocab_size, is_recurrent=self.is_recurrent)

    def rebind(self, _load: LoadSeat) -> None: ...
