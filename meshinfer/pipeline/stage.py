"""The engine-independent half of a stage: it checks each step, and tracks sessions, the prefix cache and replay logs.

A step is one of three kinds (`wire.steps`):

    run       a prefill chunk or a decode step       every stage computes
    recall    a prefix cache lookup for a session    nothing is computed
    restore   a step that resumes a session          each stage computes, replays or skips

An engine subclasses `PipelineStage` and adds the methods of `engine.interface.EngineStage`.

This is the last check before the engine, which may have none: a token id outside the vocabulary would make it read memory out
of bounds. So input from another seat is compared with what this stage expects: shapes, token ids, and each session's position.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface import Array, EngineStage
from meshinfer.pipeline.block_writer import BlockWriter
from meshinfer.pipeline.disk_cache import DiskCache
from meshinfer.pipeline.prefix_cache import KeptCaches, SessionTable, Trace
from meshinfer.pipeline.replay_log import ReplayLog, StepTensors
from meshinfer.pipeline.snapshots import LEAST_SHARED_TOKENS
from meshinfer.planning.memory import PROMPTS_AT_ONCE
from meshinfer.wire.frames import Tensor
from meshinfer.wire.steps import Kept, Part, StepControl


class PipelineStage(EngineStage):
    """Runs the steps of one seat. A subclass sets the attributes of `EngineStage` before it calls this constructor.

    Args:
        max_rows: maximum number of sessions in a step.
        max_tokens: maximum size of a step, rows × length.
        context_tokens: the KV pool has this many tokens for each of `max_rows`. One session may take all of it.
    """

    def __init__(self, *, max_rows: int, max_tokens: int, context_tokens: int) -> None:
        self.recomputed_tokens = 0
        """Tokens that were computed again for resumed sessions, since the start."""
        self.disk: DiskCache | None = None
        """None if the node has no store, or if the engine cannot export this model's KV cache."""
        self.writer: BlockWriter | None = None
        """Writes to `disk`."""
        self._max_tokens, self._context_tokens = max_tokens, context_tokens
        self._stage_index, self._stage_count = 0, 1
        self._sessions = SessionTable[Any](max_rows, context_tokens)
        self._sessions.keeps_log_ends = self.needs_snapshots
        self._reserved_snapshots = 0
        self._can_log = self.leads and ReplayLog.can_log(self.outputs)
        self._knows_cache_sizes = False
        self._unrecorded: tuple[StepControl, Array, Any] | None = None
        """The latest step, if it is not in the traces yet: control, token ids, outputs."""

    @property
    def sessions(self) -> SessionTable[Any]:
        """The running sessions and the prefix cache, after the latest step."""
        self.record()
        return self._sessions

    @property
    def max_rows(self) -> int:
        """Sessions that can run at once: 1 if the model cannot batch."""
        return self._sessions.max_sessions if self.can_batch else 1

    @property
    def max_payload_bytes(self) -> int:
        """Upper bound for the tensors of one step. The previous stage sends its own float type: at most 4 bytes."""
        step = 4 * self._max_tokens + sum(4 * math.prod(each.shape(1, self._max_tokens)) for each in self.inputs)
        return max(step, 4 * self._sessions.pool_tokens)  # a recall step contains all token ids of its session

    def use_disk(self, disk: DiskCache) -> None:
        """Keep the prefix cache on disk too, from the next step on."""
        self.disk, self.writer = disk, BlockWriter(self, disk)

    def set_stage(self, index: int, count: int) -> None:
        """Set the index of this seat's stage and the number of stages. Applies from the next step on."""
        self._stage_index, self._stage_count = index, count

    def set_limits(self, *, max_rows: int, max_tokens: int, context_tokens: int, snapshots: int = 0) -> None:
        """Take the limits of an epoch, while no session runs. The prefix cache stays as far as it fits."""
        self._reserved_snapshots = snapshots
        self._max_tokens, self._context_tokens = max_tokens, context_tokens
        self.sessions.resize(max_rows, context_tokens)
        self.resize(max_rows, context_tokens)
        self._count_cache_sizes()
        self.sessions.evict_to_fit()

    def keep_sessions(self) -> None:
        """The epoch is over: move the KV caches of running sessions to the prefix cache."""
        caches = self.detach_all(self.sessions.positions())
        traces = {number: trace for number in caches if (trace := self.sessions.running(number))}
        for number, trace in traces.items():
            trace.cut(caches[number].length)
        if self.writer:
            self.writer.ended(traces, caches)
        self.sessions.keep(caches)
        self.release_buffers()

    def clear(self) -> None:
        """Free all KV caches, including the prefix cache."""
        self._unrecorded = None
        self.detach_all({})
        self._sessions.clear()
        self.release_buffers()

    # --- steps ----------------------------------------------------------------------------------

    def step(
        self, control: StepControl, tokens: Array | None, carried: Sequence[Array] = ()
    ) -> tuple[StepControl, Any]:
        """Run this seat's part of a step of any kind.

        Returns:
            The control part for the next stage, and the outputs (see `run`).

        Raises:
            ProtocolError: the step does not match this stage's state.
        """
        if control.recalls:
            return replace(control, kept=(*control.kept, self.recall(control, tokens))), ()
        if control.parts:
            outputs = self.restore(control, control.parts[self._stage_index], tokens, carried)
            next_part = control.parts[self._stage_index + 1] if self._stage_index + 1 < self._stage_count else "compute"
            return control, outputs if next_part == "compute" else ()  # only a stage that computes needs them
        return control, self.run(control, tokens, carried)

    def run(self, control: StepControl, tokens: Array | None, carried: Sequence[Array] = ()) -> Any:
        """Start and end the step's sessions, then run the layers.

        Returns:
            The results of `forward`. Without rows: None on the last stage, otherwise ().

        Raises:
            ProtocolError: the step does not match this stage's state; the rest of it was not executed.
        """
        self._apply(control, 0 if tokens is None else tokens.shape[1])
        if tokens is None:
            self.release_buffers()  # sessions have ended
            return () if self.outputs else None
        return self._compute(control, tokens, carried)

    def recall(self, control: StepControl, tokens: Array) -> Kept:
        """Give the step's session its longest prefix cache hit, or an empty KV cache.

        Args:
            control: the recall step.
            tokens: all tokens of the session. The prefix cache is usable up to the first token that differs.

        Raises:
            ProtocolError: the step does not match this stage's state.
        """
        self._apply(control)
        number, trace = self._one_session(control)
        ids = tokens.tolist()[0]
        kept = self.sessions.recall(ids)
        length = self._usable_length(kept, ids)
        cache = kept.caches if kept and length else self.new_cache()
        if kept and length:
            trace.tokens, trace.log = kept.tokens, kept.log
            trace.add_snapshots(kept.snapshots)
            if length in kept.snapshots:
                kept.snapshots[length].restore(cache)
        del kept  # evictions must free its other snapshots
        self.attach(number, cache, length, control.cache)
        trace.cut(length)
        self._take_snapshot(number, trace)
        self.sessions.evict_to_fit()  # before `promised` is set: a log that is promised must fit
        trace.promised = bool(trace.tokens) and trace.log is not None
        start = trace.log.start if trace.log else 0
        # Each rank evicts by itself, so the others may lack this one's snapshots.
        earlier = () if self.is_rank else tuple(position for position in trace.snapshots if position < cache.lowest)
        trace.promises_snapshots = bool(earlier)
        return Kept(len(trace.tokens), cache.lowest, trace.promised and not start, start, earlier)

    def restore(self, control: StepControl, part: Part, tokens: Array, carried: Sequence[Array] = ()) -> Any:
        """Run this stage's part of a step that resumes a session.

        Returns:
            The activations for the next stage if this one computes or replays; on the last stage, logits [1, vocabulary] if
            it computes and the step samples. Otherwise ().

        Raises:
            ProtocolError: the stage's KV cache or log does not match the part.
        """
        self._apply(control, tokens.shape[1] if part == "compute" else 0)
        number, trace = self._one_session(control)
        if self.batches().get(number, control.cache) != control.cache:
            raise ProtocolError(f"session {number} on cache {control.cache}", expected="the cache that it has here")
        ((_, position, count),) = control.rows
        if part == "compute":
            outputs = self._compute(control if control.parts else replace(control, parts=(part,)), tokens, carried)
            self.record()
            self.release_buffers()
            return () if outputs is None else outputs
        if trace.tokens[position : position + count] != tokens.tolist()[0]:
            raise ProtocolError(
                f"session {number} has other tokens at {position} to {position + count}", expected="those it has here"
            )
        if part == "skip" or not self.leads:
            return ()
        if trace.log is None or trace.log.start > position or trace.log.length < position + count:
            raise ProtocolError(f"session {number} replays {position + count} tokens", expected="as many as were kept")
        return self.from_tensors(trace.log.tensors(position, position + count))

    def record(self) -> None:
        """Update the traces after a step. This can wait until its results are sent."""
        if self._unrecorded:
            latest, self._unrecorded = self._unrecorded, None
            self._update_traces(*latest)

    def _compute(self, control: StepControl, tokens: Array, carried: Sequence[Array]) -> Any:
        """Run the layers. A row's position says where its KV cache is truncated first."""
        for number, position, _ in control.rows:
            trace = self._sessions.running(number)
            if trace is None or position == len(trace.tokens):
                continue
            if position > len(trace.tokens):
                raise ProtocolError(f"session {number} at {position} tokens", expected=f"at most {len(trace.tokens)}")
            if position in trace.snapshots:
                self.restore_snapshot(number, trace.snapshots[position])
            else:
                self.truncate(number, position)
            trace.cut(position)
        if self.writer:
            self.writer.before_forward(control)
        outputs = self.forward(control, tokens, carried)
        self._unrecorded = control, tokens, outputs
        return outputs

    def _usable_length(self, kept: KeptCaches[Any] | None, tokens: list[int]) -> int:
        """How many of `tokens` the prefix cache can provide: the same on all tensor ranks."""
        common = self.least_of_ranks(kept.usable_length(tokens) if kept else 0)
        # A rank that has more may be unable to go back.
        return self.least_of_ranks(common if kept and kept.reachable(common) == common else 0)

    def _take_snapshot(self, number: int, trace: Trace) -> None:
        """Take a snapshot of a session that is alone in its batch, if it wants one at its position."""
        length = len(trace.tokens)
        if self.needs_snapshots and length and length in trace.wanted_snapshots and length not in trace.snapshots:
            trace.add_snapshots({length: self.take_snapshot(number, length)})

    def _one_session(self, control: StepControl) -> tuple[int, Trace]:
        numbers = [number for number, _, _ in control.rows]
        trace = self.sessions.running(numbers[0]) if len(numbers) == 1 else None
        if trace is None:
            raise ProtocolError(
                f"a step that resumes a session names sessions {numbers}", expected="one that has started"
            )
        return numbers[0], trace

    # --- sessions -------------------------------------------------------------------------------

    def _apply(self, control: StepControl, length: int = 0) -> None:
        """Start and end sessions, and make room for a step in which each row has `length` tokens."""
        sessions = self.sessions
        ended = sessions.end(control.ended)
        sessions.begin(control.started)
        for number, _, _ in control.rows:
            if trace := sessions.running(number):
                trace.batch = control.cache
        sessions.evict_to_fit(control.cache, length)
        if not (control.operations or ended):  # most steps
            return
        lengths = sessions.positions() | {number: len(trace.tokens) for number, trace in ended.items()}
        worth_keeping = {number for number in ended if lengths[number] >= LEAST_SHARED_TOKENS} - {*control.forgotten}
        kept = self.detach(control, lengths, worth_keeping)
        for number, held in lengths.items():
            trace = ended.get(number) or sessions.running(number)
            if trace is not None and held < len(trace.tokens):
                trace.cut(held)
        if self.writer and ended:
            self.writer.ended(ended, kept, control.forgotten)
        for number, cache in kept.items():
            sessions.keep_one(ended[number], cache)
        for number, batch in self.batches().items():
            if trace := sessions.running(number):
                trace.batch = batch
        sessions.evict_to_fit(control.cache, length)

    def _update_traces(self, control: StepControl, tokens: Array, outputs: Any) -> None:
        ids = tokens.tolist()
        taken: StepTensors | None = None
        for row, (number, position, count) in enumerate(control.rows):
            trace = self._sessions.running(number)
            if trace is None:
                continue
            if not control.parts:
                trace.promised = False  # the session has joined a micro-batch, so its log will not be replayed
            if not control.samples and (control.parts or trace.computed_before):
                self.recomputed_tokens += count
            if self._can_log and (position == 0 or (trace.log is None and self._sessions.keeps_log_ends)):
                trace.log = ReplayLog(self.outputs, position)
            trace.tokens += ids[row][:count]
            trace.promises_snapshots = False
            if not control.samples and len(control.rows) == 1:
                self._take_snapshot(number, trace)
            if trace.log is not None:
                taken = taken or StepTensors(self.outputs, self.to_tensors(outputs), tokens.shape[1])
                trace.log.append(taken, row, count)
        if not self._knows_cache_sizes:
            self._count_cache_sizes()
        self._sessions.evict_to_fit()

    def _count_cache_sizes(self) -> None:
        """Set the bytes per token and per session in the session table."""
        sessions = self._sessions
        chunk_tokens = self._max_tokens // min(PROMPTS_AT_ONCE, sessions.max_sessions)
        sessions.token_bytes = sessions.fixed_bytes = sessions.snapshot_bytes = 0
        self._knows_cache_sizes = bool(self.cache_sizes)
        for size in self.cache_sizes:
            sessions.fixed_bytes += size.state_bytes
            window_bytes = size.token_bytes * min(size.window_tokens, self._context_tokens)
            sessions.snapshot_bytes += self._reserved_snapshots * (size.state_bytes + window_bytes)
            # A sliding window also holds the latest chunk. One that exceeds a session's share of the pool counts per token.
            if size.window_tokens and size.window_tokens + chunk_tokens <= self._context_tokens:
                sessions.fixed_bytes += size.token_bytes * (size.window_tokens + chunk_tokens)
            else:
                sessions.token_bytes += size.token_bytes

    # --- input from another seat ----------------------------------------------------------------

    def accept(self, control: StepControl, tensors: Sequence[Tensor]) -> tuple[Array | None, Sequence[Array]]:
        """Convert the tensors of a step from the previous stage to token ids and carried arrays.

        Raises:
            ProtocolError: they do not match the step, the vocabulary or this stage.
        """
        has_other_parts = control.parts and len(control.parts) != self._stage_count
        if has_other_parts or len(control.kept) != control.recalls * self._stage_index:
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
        arrays = self.from_tensors(tensors)
        computes = control.parts[self._stage_index] == "compute" if control.parts else not control.recalls
        expected = [each.shape(*ids.spec.shape) for each in self.inputs] if computes else []
        if [array.shape for array in arrays[1:]] != expected:
            raise ProtocolError(f"carried arrays {[t.spec.shape for t in carried]}", expected=str(expected))
        return arrays[0], arrays[1:]

    def _check_ids(self, control: StepControl, ids: Tensor) -> None:
        if ids.spec.dtype != "int32" or len(ids.spec.shape) != 2:
            raise ProtocolError(f"token ids as {ids.spec}", expected="int32 [rows, length]")
        rows, length = ids.spec.shape
        most = self._sessions.pool_tokens if control.recalls else self._max_tokens
        if rows != len(control.rows) or not 1 <= rows <= self.max_rows or not 1 <= rows * length <= most:
            raise ProtocolError(
                f"a step of {rows} × {length} tokens for {len(control.rows)} sessions",
                expected=f"at most {self.max_rows} rows and {most} tokens",
            )
        has_drafts = control.samples and length > 1
        if any(count > length for _, _, count in control.rows) or (has_drafts and (rows > 1 or not self.can_speculate)):
            raise ProtocolError(f"rows {control.rows} in a step of {length} tokens, sampling: {control.samples}")
        alone = control.recalls or control.parts
        if alone and (control.recalls * control.samples or [count for _, _, count in control.rows] != [length]):
            raise ProtocolError(f"rows {control.rows} in a step of {length} tokens", expected="one session, whole")
        view = ids.data.cast("i")
        if min(view) < 0 or max(view) >= self.vocab_size:
            raise ProtocolError(
                f"token ids from {min(view)} to {max(view)}", expected=f"ids of the vocabulary: below {self.vocab_size}"
            )
