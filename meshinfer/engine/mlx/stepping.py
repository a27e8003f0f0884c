"""Runs the steps of one seat: checks the input, updates the caches, runs the layers.

This is the last check before MLX, which has none: a token id outside the vocabulary or a row that does not exist would
make it read memory out of bounds. So input from another seat is compared with what this stage expects: shapes, token
ids, and for each session the number of tokens in its caches.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import mlx.core as mx
from mlx_lm.models.cache import (
    ArraysCache,
    BatchKVCache,
    BatchRotatingKVCache,
    CacheList,
    KVCache,
    RotatingKVCache,
)

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.engine.interface import MemoryReading
from meshinfer.engine.mlx.activations import decode_activations, encode_activations
from meshinfer.engine.mlx.all_reduce import MlxSums, open_mlx_sums
from meshinfer.engine.mlx.buffers import from_bytes, spec_of, to_bytes
from meshinfer.engine.mlx.captured_steps import CapturedSteps
from meshinfer.engine.mlx.draft_model import DraftModel
from meshinfer.engine.mlx.gpu_steps import GpuSteps
from meshinfer.engine.mlx.kv_cache import CacheTable, Entry, cut_entry
from meshinfer.engine.mlx.loader import LoadedSeat
from meshinfer.engine.mlx.memory import read_memory
from meshinfer.engine.mlx.next_step import NextStep
from meshinfer.engine.mlx.platform import uses_gpu_path
from meshinfer.engine.mlx.replay_log import ReplayLog, StepOutputs
from meshinfer.engine.mlx.sampling import MlxSampler
from meshinfer.engine.mlx.structure import ArraySpec
from meshinfer.engine.mlx.tensor_group import Exchange
from meshinfer.pipeline.all_reduce import RankExchange
from meshinfer.pipeline.channel import Channel
from meshinfer.pipeline.counters import RunnerCounters
from meshinfer.pipeline.prefix_cache import LEAST_SHARED_TOKENS, SessionTable, Trace
from meshinfer.planning.memory import PROMPTS_AT_ONCE
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.placement import ChannelKind
from meshinfer.wire.frames import Tensor, TensorSpec
from meshinfer.wire.steps import Kept, Part, StepControl

_STEPS_PER_CLEARING = 512
"""Decode steps between two releases of MLX's freed buffers, as in mlx-lm. Each release costs new allocations afterwards."""


class Stepper:
    """The `engine.interface.EngineStage` of MLX. It runs steps on the thread that loaded it.

    Args:
        seat: the loaded layers.
        max_rows: maximum number of sessions in a step.
        max_tokens: maximum size of a step, rows × length.
        context_tokens: the KV pool has this many tokens for each of `max_rows`. One session may take all of it.
    """

    def __init__(self, seat: LoadedSeat, *, max_rows: int, max_tokens: int, context_tokens: int) -> None:
        self.stage = seat.stage
        self.vocab_size = seat.vocab_size
        self.sampler = MlxSampler()
        self.caches = CacheTable(seat.stage, max_rows)
        self._max_rows = max_rows if seat.stage.structure.batches else 1
        self._max_tokens = max_tokens
        self._context_tokens = context_tokens
        self._cache_sizes: list[_CacheSize] = []
        """Of each cache of this stage's layers; empty until a step has run."""
        self._steps = 0
        stage = seat.stage
        self._produced = () if stage.is_last else stage.structure.carried_arrays[stage.end]
        self._stage_index, self._stage_count = 0, 1
        self.group = seat.group
        """The tensor group of this stage, or None. Every rank runs the same steps on its own part of the caches."""
        self._leads = seat.leads
        """Whether outputs are needed here."""
        self._is_in_step = False
        """The layers are running, or another rank was lost while they did."""
        self._can_log = self._leads and ReplayLog.can_log(self._produced)
        self._sessions = SessionTable[Entry, ReplayLog](max_rows, context_tokens)
        self._unrecorded: tuple[StepControl, mx.array, Any, Any] | None = None
        """The latest step, if it is not in the traces yet: control, token ids, outputs, caches."""
        self.can_speculate = all(type(cache) is KVCache for cache in seat.stage.make_cache())
        """Whether all KV caches of the model can drop rejected draft tokens."""
        self._sessions.keeps_log_ends = not self.can_speculate
        self.draft: DraftModel | None = None
        """The draft model, on the first stage."""
        self.recomputed_tokens = 0
        """Tokens that were computed again for resumed sessions, since the start."""
        self._decodes: dict[int, list[int]] = {}
        """The sessions on each cache that decode steps ran on since caches changed, the latest step last. Micro-batches
        take turns, so the first of them is expected next."""
        self._next: NextStep | None = None
        """The expected step. While it is set, its caches hold lazy results."""
        self._gpu = (
            GpuSteps(stage, has_results=self._leads, is_rank=seat.group is not None) if uses_gpu_path() else None
        )
        """None on the CPU path."""
        # In a tensor group, all-reduces run while the graph is built.
        self._builds_ahead = self._gpu is None and seat.group is None
        self._captured = CapturedSteps(stage, has_results=self._leads)

    @property
    def sessions(self) -> SessionTable[Entry, ReplayLog]:
        """The sessions after the latest step."""
        self.record()
        return self._sessions

    @property
    def max_rows(self) -> int:
        """Sessions that can run at once: 1 if the model cannot batch."""
        return self._max_rows

    @property
    def tolerates_padding(self) -> bool:
        """Whether prompts of different length can share a step, the shorter ones padded on the right.

        Only tests and programs for earlier releases read this: a first stage prefills one prompt in each step.

        Keys and values of padding are masked and rolled away. A recurrent state also includes the padding, and the
        model must undo that. In mlx-lm 0.32.2, nemotron_h does not: of two prompts of 11 and 2 tokens, the second gets
        wrong tokens without an error (see test_pipeline_batching).
        """
        return all(isinstance(cache, KVCache | RotatingKVCache) for cache in self.stage.make_cache())

    @property
    def max_payload_bytes(self) -> int:
        """Upper bound for the tensors of one step. The previous stage sends its own float type: at most 4 bytes."""
        carried = self.stage.carried_shapes(1, self._max_tokens)
        step = 4 * self._max_tokens + sum(4 * math.prod(spec.shape) for spec in carried)
        return max(step, 4 * self._sessions.pool_tokens)  # a recall step contains all token ids of its session

    @property
    def cache_bytes(self) -> int:
        return self.caches.size_bytes

    @property
    def batched_rows(self) -> int:
        return self.caches.rows

    def read_memory(self) -> MemoryReading:
        return read_memory()

    def token_array(self, rows: Sequence[Sequence[int]]) -> mx.array:
        return mx.array([list(row) for row in rows], mx.int32)

    def to_tensors(self, arrays: Sequence[mx.array], encoding: ActivationEncoding = "exact") -> tuple[Tensor, ...]:
        return as_tensors(encode_activations(arrays, encoding))

    def set_exchange(self, exchange: Exchange | None) -> None:
        if self.group is not None:
            self.group.exchange, self.group.mlx_group = exchange, None

    def open_channel(
        self,
        kind: ChannelKind,
        rank: int,
        others: Sequence[Channel],
        exchange: RankExchange,
        progress: RunnerCounters,
        check: Callable[[], None],
    ) -> MlxSums:
        opened = open_mlx_sums(kind, rank, others, exchange, progress, check)
        if self.group is not None:
            self.group.mlx_group = opened.group
        return opened

    def set_stage(self, index: int, count: int) -> None:
        """Set the index of this seat's stage and the number of stages. Applies from the next step on."""
        self._stage_index, self._stage_count = index, count

    def set_limits(self, *, max_rows: int, max_tokens: int, context_tokens: int) -> None:
        """Take the limits of another epoch, while no session runs. The prefix cache stays as far as it fits."""
        self._max_rows = max_rows if self.stage.structure.batches else 1
        self._max_tokens, self._context_tokens = max_tokens, context_tokens
        self.caches = CacheTable(self.stage, max_rows)
        self.sessions.resize(max_rows, context_tokens)
        self._count_cache_sizes()
        self.sessions.evict_to_fit()
        if self.draft is not None:
            self.draft.set_limit(context_tokens)

    def warm_up(self, tokens: int) -> None:
        """Warm up: run one forward pass on dummy tokens and discard the result."""
        self.stage.warm_up(tokens, self.stage.make_cache())
        mx.clear_cache()

    def step(
        self, control: StepControl, tokens: mx.array | None, carried: Sequence[mx.array] = ()
    ) -> tuple[StepControl, Any]:
        """Run this seat's part of a step of any kind.

        Returns:
            The control part for the next stage, and the outputs (see `run`).

        Raises:
            ProtocolError: the step does not match this stage's state.
        """
        if control.recalls:
            assert tokens is not None
            return replace(control, kept=(*control.kept, self.recall(control, tokens))), ()
        if control.parts:
            assert tokens is not None
            outputs = self.restore(control, control.parts[self._stage_index], tokens, carried)
            next_part = control.parts[self._stage_index + 1] if self._stage_index + 1 < self._stage_count else "compute"
            return control, outputs if next_part == "compute" else ()  # only a stage that computes needs them
        return control, self.run(control, tokens, carried)

    def run(self, control: StepControl, tokens: mx.array | None, carried: Sequence[mx.array] = ()) -> Any:
        """Apply the step's cache operations, then run the layers.

        On the CPU path, it returns when the result is computed. On the GPU path, reading the result waits for it.

        Returns:
            On the last stage: logits [rows, vocabulary] if the step samples, else None. If its single row has draft tokens,
            there are logits for each of its tokens. On other stages: the arrays for
            the next stage (activations); () if the step has no rows.

        Raises:
            ProtocolError: the step does not match this stage's state; the rest of it was not executed.
        """
        prepared = self._take_next(control)
        length = 0 if tokens is None else tokens.shape[1]
        self._apply(control, length)
        if tokens is None:
            mx.clear_cache()  # sessions have ended: release their memory
            return None if self.stage.is_last else ()
        numbers = [number for number, _, _ in control.rows]
        cache = self.caches.cache_for(control.cache, numbers, length)
        for number, position, _ in control.rows:
            trace = self.sessions.running(number)
            if trace is not None and position != len(trace.tokens):
                raise ProtocolError(f"session {number} at {position} tokens", expected=f"{len(trace.tokens)}")
        self._is_in_step = True
        try:
            if self._gpu is None:
                outputs = self._run_layers(control, tokens, carried, cache, prepared)
            else:
                outputs = self._submit(self._gpu, control, tokens, carried)
        except BadInput as error:
            self._is_in_step = False
            raise ProtocolError(str(error)) from error
        self._is_in_step = False
        self.caches.ran(control.cache, numbers, length)
        self._decodes.pop(control.cache, None)
        if control.samples:
            self._decodes[control.cache] = numbers
        self._unrecorded = control, tokens, outputs, cache
        self._steps += 1
        if not control.samples or self._steps % _STEPS_PER_CLEARING == 0:
            mx.clear_cache()
        return outputs

    def _submit(self, gpu: GpuSteps, control: StepControl, tokens: mx.array, carried: Sequence[mx.array]) -> Any:
        """Submit a step, unless it is the one that is ahead."""
        entry = self.caches.batch(control.cache)
        if not control.samples:
            entry.rewind()
        logits = entry.take_ahead(tokens)
        return gpu.submit(control, tokens, carried, entry.full()) if logits is None else logits

    def run_ahead(self, control: StepControl, tokens: mx.array) -> bool:
        """Submit the decode step after `control`, which has just run, with the `tokens` [rows] that are being sampled.

        Returns:
            Whether it did. This needs the GPU path and the whole model, and memory for a second copy of recurrent states.
        """
        if self._gpu is None or self.group is not None or not (self.stage.is_first and self.stage.is_last):
            return False
        entry = self.caches.batch(control.cache)
        if not entry.can_run_ahead or (entry.state_bytes and not self.sessions.make_room(self.caches.state_bytes)):
            return False
        self._is_in_step = True
        self._gpu.submit_ahead(control, tokens, entry)
        self._is_in_step = False
        return True

    def _run_layers(
        self, control: StepControl, tokens: mx.array, carried: Sequence[mx.array], cache: Any, prepared: NextStep | None
    ) -> Any:
        """Compute a step: by a captured graph, by one that was built ahead, or by a new one."""
        decodes = control.samples and tokens.shape[1] == 1
        if not decodes:
            self._captured.drop(control.cache)
        elif (results := self._captured.run(control.cache, tokens, carried, cache)) is not None:
            return results if self._leads else None
        if prepared:
            if prepared.fill(tokens, carried):
                mx.eval(prepared.outputs, prepared.state)
                return prepared.outputs
            prepared.undo()
            self._builds_ahead = False
        outputs: Any = self.stage(tokens, carried, cache)
        # Logits of a prompt chunk are not needed; leaving them lazy saves the LM head, the largest matrix.
        if not self._leads or (self.stage.is_last and not control.samples):
            outputs = None
        elif self.stage.is_last:
            outputs = outputs[:, -1, :] if decodes else outputs[0]
        mx.eval(outputs, self.stage.state_arrays(cache))
        return outputs

    def record(self) -> None:
        """Update the traces after a step. This can wait until its results are sent."""
        if self._unrecorded:
            latest, self._unrecorded = self._unrecorded, None
            self._update_traces(*latest)

    def build_ahead(self) -> None:
        """Prepare for the expected decode step, when there is nothing else to do."""
        if self._builds_ahead and self._decodes and not self._next:
            number, sessions = next(iter(self._decodes.items()))
            if not self._captured.can_capture(len(sessions)):
                self._next = NextStep(self.stage, self.caches.cache_for(number, sessions, 1), len(sessions))

    def _take_next(self, control: StepControl | None = None) -> NextStep | None:
        """The prepared step if it is the one of `control`. Else restore the caches."""
        following, self._next = self._next, None
        matches = False
        if following and control and control.samples and not (control.operations or control.parts):
            decoded = control.cache, [number for number, _, _ in control.rows]
            matches = not control.has_draft_tokens and next(iter(self._decodes.items())) == decoded
        if following and not matches:
            following.undo()
        return following if matches else None

    def recall(self, control: StepControl, tokens: mx.array) -> Kept:
        """Put what was kept for a session's tokens under the step's cache number; an empty cache if nothing is usable.

        Args:
            control: the recall step.
            tokens: all tokens of the session. The prefix cache is usable up to the first token that differs.

        Raises:
            ProtocolError: the step does not match this stage's state.
        """
        self._take_next()
        self._apply(control)
        number, trace = self._one_session(control)
        ids, entry = self._ids(tokens), None
        if kept := self.sessions.recall(ids):
            entry, trace.tokens, trace.log = kept.caches, kept.tokens, kept.log
        length = self._usable_length(entry, kept.usable_length(ids) if kept else 0)
        if entry is None or length == 0:
            entry = self.caches.fresh()
        cut_entry(entry, length, self.caches.fresh)
        trace.cut(length)
        self.caches.adopt(control.cache, entry, number)
        self.sessions.evict_to_fit()  # before `promised` is set: a log that is promised must fit
        trace.promised = bool(trace.tokens) and trace.log is not None
        start = trace.log.start if trace.log else 0
        return Kept(len(trace.tokens), entry.lowest, replays=trace.promised and not start, replays_from=start)

    def _usable_length(self, entry: Entry | None, shared: int) -> int:
        """How many of the first `shared` tokens the prefix cache can provide: the same on all tensor ranks."""

        def usable(length: int) -> int:
            return length if entry and (length == entry.length or entry.lowest <= length) else 0

        if self.group is None:
            return usable(shared)
        (common,) = self.group.least([usable(shared)])
        return self.group.least([usable(common)])[0]  # a rank that has more may be unable to go back

    def restore(self, control: StepControl, part: Part, tokens: mx.array, carried: Sequence[mx.array] = ()) -> Any:
        """Run this stage's part of a step that resumes a session.

        Returns:
            The arrays for the next stage if this one computes or replays; on the last stage, logits [1, vocabulary] if
            it computes and the step samples. Otherwise ().

        Raises:
            ProtocolError: the stage's caches or log do not match the part.
        """
        self._take_next()
        self._apply(control, tokens.shape[1] if part == "compute" else 0)
        number, trace = self._one_session(control)
        ((_, position, count),) = control.rows
        ids, held = self._ids(tokens), len(trace.tokens)
        entry = self.caches.single(control.cache, number)
        if part == "compute":
            if held < position or (entry.length != held):
                raise ProtocolError(f"session {number} computes from {position}", expected=f"from {held} at most")
            self.caches.cut(control.cache, position)
            trace.cut(position)
            cache = entry.full()
            self._is_in_step = True
            outputs: Any = self.stage(tokens, carried, cache)
            if not self._leads:
                outputs = ()
            elif self.stage.is_last:
                outputs = outputs[:, -1, :] if control.samples else ()
            mx.eval(outputs, self.stage.state_arrays(cache))
            self._is_in_step = False
            entry.length += count
            self._update_traces(control, tokens, outputs, cache)
            mx.clear_cache()
            return outputs
        if trace.tokens[position : position + count] != ids:
            raise ProtocolError(
                f"session {number} has other tokens at {position} to {position + count}", expected="those it has here"
            )
        if part == "skip" or not self._leads:
            return ()
        if trace.log is None or trace.log.start > position or trace.log.length < position + count:
            raise ProtocolError(f"session {number} replays {position + count} tokens", expected="as many as were kept")
        return tuple(trace.log.read(position, position + count))

    def keep_sessions(self) -> None:
        """The pipeline is broken: free all caches except those that a reopened session can use."""
        self._take_next()
        self._decodes.clear()
        self._captured.clear()
        if self._is_in_step:  # some layers' caches have the tokens of the step, and others do not
            self._is_in_step = False
            self.caches.clear()
        self.sessions.keep(self.caches.take_apart(self.sessions.positions()))
        mx.clear_cache()

    def clear(self) -> None:
        """Free every cache."""
        self._is_in_step = False
        self._next = None
        self._decodes.clear()
        self._captured.clear()
        self.caches.clear()
        self._unrecorded = None
        self._sessions.clear()
        mx.clear_cache()

    def _apply(self, control: StepControl, length: int = 0) -> None:
        """Apply the step's changes to sessions and caches. Each row of the step has `length` tokens."""
        if control.operations:
            self._decodes.clear()
            self._captured.clear()
        ended = self.sessions.end(control.ended)
        self.sessions.begin(control.started)
        for number, _, _ in control.rows:
            if trace := self.sessions.running(number):
                trace.batch = control.cache
        self.sessions.evict_to_fit(control.cache, length)
        if not (control.operations or ended):  # most steps
            return
        lengths = self.sessions.positions() | {number: len(trace.tokens) for number, trace in ended.items()}
        worth_keeping = {number for number in ended if lengths[number] >= LEAST_SHARED_TOKENS} - {*control.forgotten}
        kept = self.caches.apply(control.operations, lengths, worth_keeping)
        for number, held in lengths.items():
            trace = ended.get(number) or self.sessions.running(number)
            if trace is not None and held < len(trace.tokens):
                trace.cut(held)
        for number, caches in kept.items():
            self.sessions.keep_one(ended[number], caches)
        for number, cache in self.caches.caches_by_session().items():
            if trace := self.sessions.running(number):
                trace.batch = cache
        self.sessions.evict_to_fit(control.cache, length)

    def _update_traces(self, control: StepControl, tokens: mx.array, outputs: Any, cache: Any) -> None:
        """Update the traces of the step's sessions."""
        ids: Any = tokens.tolist()
        taken: StepOutputs | None = None
        for row, (number, position, count) in enumerate(control.rows):
            trace = self.sessions.running(number)
            if trace is None:
                continue
            if not control.parts:
                trace.promised = False  # the session has joined a micro-batch, so its log will not be replayed
            if not control.samples and (control.parts or trace.computed_before):
                self.recomputed_tokens += count
            if self._can_log and (position == 0 or (trace.log is None and self._sessions.keeps_log_ends)):
                trace.log = ReplayLog(self._produced, position)
            trace.tokens += ids[row][:count]
            if trace.log is not None:
                taken = taken or StepOutputs(self._produced, outputs, tokens.shape[1])
                trace.log.append(taken, row, count)
        if not self._cache_sizes:
            distinct = {id(own): own for own in cache}.values()  # with shadows, as in the size of the prefix cache
            self._cache_sizes = [size for own in distinct for size in _sizes(own)]
            self._count_cache_sizes()
        self.sessions.evict_to_fit()

    def _count_cache_sizes(self) -> None:
        """Set the bytes per token and per session in the session table."""
        sessions = self._sessions
        chunk_tokens = self._max_tokens // min(PROMPTS_AT_ONCE, sessions.max_sessions)
        sessions.token_bytes = sessions.fixed_bytes = 0
        for size in self._cache_sizes:
            sessions.fixed_bytes += size.state_bytes
            # A sliding window also holds the latest chunk. One that exceeds a session's share of the pool counts per token.
            if size.window_tokens and size.window_tokens + chunk_tokens <= self._context_tokens:
                sessions.fixed_bytes += size.token_bytes * (size.window_tokens + chunk_tokens)
            else:
                sessions.token_bytes += size.token_bytes

    def _one_session(self, control: StepControl) -> tuple[int, Trace[ReplayLog]]:
        numbers = [number for number, _, _ in control.rows]
        trace = self.sessions.running(numbers[0]) if len(numbers) == 1 else None
        if trace is None:
            raise ProtocolError(
                f"a step that resumes a session names sessions {numbers}", expected="one that has started"
            )
        return numbers[0], trace

    @staticmethod
    def _ids(tokens: mx.array) -> list[int]:
        rows: Any = tokens.tolist()
        return rows[0]

    def accept(self, control: StepControl, tensors: Sequence[Tensor]) -> tuple[mx.array | None, tuple[mx.array, ...]]:
        """Convert the tensors of a step from the previous stage to token ids and carried arrays.

        Raises:
            ProtocolError: they do not match the step, the vocabulary or this stage.
        """
        if (control.parts and len(control.parts) != self._stage_count) or len(
            control.kept
        ) != control.recalls * self._stage_index:
            raise ProtocolError(
                f"{len(control.parts)} parts and {len(control.kept)} reports of kept tokens, at stage {self._stage_index}",
                expected=f"one part for each of {self._stage_count} stages, or one report from each previous stage",
            )
        if control.cache == 0:
            if tensors or control.rows or control.recalls or control.parts:
                raise ProtocolError("tensors in a step that runs nothing", expected="operations only")
            return None, ()
        if not tensors:
            raise ProtocolError("a step without token ids", expected="int32 [rows, length] first")
        ids, *carried = tensors
        self._check_ids(control, ids)
        received = [from_bytes(ArraySpec(t.spec.dtype, t.spec.shape), t.data) for t in (ids, *carried)]
        arrays = decode_activations(received)
        computes = control.parts[self._stage_index] == "compute" if control.parts else not control.recalls
        expected = self.stage.carried_shapes(*ids.spec.shape) if computes else ()
        if [array.shape for array in arrays[1:]] != [spec.shape for spec in expected]:
            raise ProtocolError(
                f"carried arrays {[t.spec.shape for t in carried]}", expected=str([spec.shape for spec in expected])
            )
        return arrays[0], arrays[1:]

    def _check_ids(self, control: StepControl, ids: Tensor) -> None:
        if ids.spec.dtype != "int32" or len(ids.spec.shape) != 2:
            raise ProtocolError(f"token ids as {ids.spec}", expected="int32 [rows, length]")
        rows, length = ids.spec.shape
        most = self._sessions.pool_tokens if control.recalls else self._max_tokens
        if rows != len(control.rows) or not 1 <= rows <= self._max_rows or not 1 <= rows * length <= most:
            raise ProtocolError(
                f"a step of {rows} × {length} tokens for {len(control.rows)} sessions",
                expected=f"at most {self._max_rows} rows and {most} tokens",
            )
        guesses = control.samples and length > 1
        if any(count > length for _, _, count in control.rows) or (guesses and (rows > 1 or not self.can_speculate)):
            raise ProtocolError(f"rows {control.rows} in a step of {length} tokens, sampling: {control.samples}")
        alone = control.recalls or control.parts
        if alone and (control.recalls * control.samples or [count for _, _, count in control.rows] != [length]):
            raise ProtocolError(f"rows {control.rows} in a step of {length} tokens", expected="one session, whole")
        view = ids.data.cast("i")
        if min(view) < 0 or max(view) >= self.vocab_size:
            raise ProtocolError(
                f"token ids from {min(view)} to {max(view)}", expected=f"ids of the vocabulary: below {self.vocab_size}"
            )


def as_tensors(arrays: Sequence[mx.array]) -> tuple[Tensor, ...]:
    """Evaluated arrays as the tensors of a frame. Contiguous arrays are not copied."""
    specs = [spec_of(array) for array in arrays]
    return tuple(
        Tensor(TensorSpec(spec.dtype, spec.shape), to_bytes(array)) for spec, array in zip(specs, arrays, strict=True)
    )


@dataclass(frozen=True, slots=True)
class _CacheSize:
    """What one layer's cache takes for one sequence."""

    token_bytes: int = 0
    window_tokens: int = 0
    """0: it has no sliding window."""
    state_bytes: int = 0


def _sizes(cache: Any) -> list[_CacheSize]:
    if isinstance(cache, CacheList):
        return [size for part in cache.caches for size in _sizes(part)]
    if isinstance(cache, ArraysCache):
        return [_CacheSize(state_bytes=sum(one.nbytes // one.shape[0] for one in cache.cache if one is not None))]
    if not isinstance(cache, KVCache | BatchKVCache | RotatingKVCache | BatchRotatingKVCache) or cache.keys is None:
        return []
    arrays: Any = (cache.keys, cache.values)
    per_token = sum(array.shape[1] * array.shape[3] * array.dtype.size for array in arrays)
    return [_CacheSize(per_token, cache.max_size if isinstance(cache, RotatingKVCache | BatchRotatingKVCache) else 0)]
