"""The engine-independent half of a stage: it checks each step, and tracks sessions, the prefix cache and replay logs.

A step is one of four kinds (`wire.steps`):

    run               a prefill chunk or a decode step       every stage computes
    recall            a prefix cache lookup for a session    nothing is computed
    read_from_disk    a session gets stored blocks           some stages read
    restore           a step that resumes a session          each stage computes, replays or skips

An engine subclasses `PipelineStage` and adds the methods of `engine.interface.stage.EngineStage`.

The engine may not validate its input, so this is the last check: a token id outside the vocabulary would make the
engine read memory out of bounds. So input from another seat is compared with what this stage expects: shapes, token
ids, and each session's position.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.engine.interface.arrays import Array, Features
from meshinfer.engine.interface.caches import SequenceCache
from meshinfer.engine.interface.channels import EngineChannel
from meshinfer.engine.interface.stage import EngineStage
from meshinfer.pipeline.caching.block_queue import BlockQueue
from meshinfer.pipeline.caching.block_reader import BlockReader, DiskLookup
from meshinfer.pipeline.caching.block_writer import BlockWriter
from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.pipeline.caching.prefix_cache import SessionTable, Trace
from meshinfer.pipeline.caching.replay_log import ReplayLog, StepTensors
from meshinfer.pipeline.caching.snapshots import LEAST_SHARED_TOKENS
from meshinfer.pipeline.connections.all_reduce import RankExchange
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.vision.feature_cache import FeatureCache
from meshinfer.pipeline.vision.image_positions import hit_end, indivisible, step_tokens
from meshinfer.planning.capacity.memory import PROMPTS_AT_ONCE
from meshinfer.topology.placement import ChannelKind
from meshinfer.wire.frames import Tensor
from meshinfer.wire.images import MAX_BIDIRECTIONAL_TOKENS, PromptImage, check_ids
from meshinfer.wire.steps import MAX_STORED, CacheOperation, DiskRestore, Kept, Part, StepControl, Stored


class PipelineStage(EngineStage):
    """Runs the steps of one seat. A subclass sets the attributes of `EngineStage` before it calls this constructor.

    Args:
        max_rows: maximum number of sessions in a step.
        max_tokens: maximum size of a step, rows × length.
        context_tokens: the KV pool holds `max_rows` times this many tokens. One session may use the whole pool.
    """

    def __init__(self, *, max_rows: int, max_tokens: int, context_tokens: int) -> None:
        self.recomputed_tokens = 0
        """Total number of tokens that this stage has recomputed to resume sessions."""
        self.disk: DiskCache | None = None
        """The prefix cache on disk. None if the node has none, or if the engine cannot export this model's KV cache."""
        self.writer: BlockWriter | None = None
        """Writes KV cache blocks to the disk cache. None without a disk cache."""
        self.reader: BlockReader | None = None
        """Reads KV cache blocks from the disk cache. None without a disk cache."""
        self.image_features: dict[bytes, Features] = {}
        """The vision encoder's outputs, by image digest. On the first stage, `forward` reads its step's images here."""
        self.feature_cache = FeatureCache(self.image_features)
        self.token_seconds = 0.0
        """This stage's measured prefill time per token, or 0 if unknown."""
        self.delays_record = False
        """Whether `sessions` leaves out the latest step until `record` is called, because recording may wait for a GPU."""
        self._max_tokens, self._context_tokens = max_tokens, context_tokens
        self._stage_index, self._stage_count = 0, 1
        self._sessions = SessionTable[Any](max_rows, context_tokens)
        self._sessions.has_large_logs = self.needs_snapshots
        self._reserved_snapshots = self._draft_tokens = 0
        self._can_log = self.leads and ReplayLog.can_log(self.outputs)
        self._knows_cache_sizes = False
        self._unrecorded: tuple[StepControl, Array, Any] | None = None
        """The latest step as (control, token ids, outputs), until `record` adds it to the sessions' tokens and logs."""

    @property
    def sessions(self) -> SessionTable[Any]:
        """The table of running sessions and prefix cache entries, first updated with the latest step."""
        if not self.delays_record:
            self.record()
        return self._sessions

    @property
    def max_rows(self) -> int:
        """Sessions that can run at once: 1 if the model cannot batch."""
        return self._sessions.max_sessions if self.can_batch else 1

    @property
    def max_payload_bytes(self) -> int:
        """Upper bound on the size of one step's tensors.

        It allows 4 bytes per value, because the previous stage may use a wider float type than this one.
        """
        tokens = max(self._max_tokens, MAX_BIDIRECTIONAL_TOKENS)
        step = 4 * tokens + sum(4 * math.prod(each.shape(1, tokens)) for each in self.inputs)
        return max(step, 4 * self._sessions.pool_tokens)  # a cache lookup carries all token ids, 4 bytes each

    def images_of(self, session: int) -> Sequence[PromptImage]:
        """The images in the prompt of a running session."""
        trace = self._sessions.running(session)
        return trace.images if trace else ()

    def use_disk(self, disk: DiskCache) -> None:
        """Enable the prefix cache on disk: from the next step on, KV blocks are written to `disk` and read from it."""
        queue = BlockQueue(disk)
        self.disk, self.writer, self.reader = disk, BlockWriter(self, disk, queue), BlockReader(self, disk, queue)

    def set_stage(self, index: int, count: int) -> None:
        """Set the index of this seat's stage and the number of stages. Applies from the next step on."""
        self._stage_index, self._stage_count = index, count

    def set_limits(
        self, *, max_rows: int, max_tokens: int, context_tokens: int, snapshots: int = 0, draft_tokens: int = 0
    ) -> None:
        """Apply an epoch's limits while no session runs. The prefix cache is retained as far as it fits.

        `draft_tokens` limits the draft model's context. 0 means `context_tokens`.
        """
        self._reserved_snapshots, self._draft_tokens = snapshots, draft_tokens
        self._max_tokens, self._context_tokens = max_tokens, context_tokens
        self.sessions.resize(max_rows, context_tokens)
        self.resize(max_rows, context_tokens)
        self._count_cache_sizes()
        self.sessions.evict_to_fit()

    def open_channel(
        self,
        kind: ChannelKind,
        rank: int,
        others: Sequence[Channel],
        exchange: RankExchange,
        progress: RunnerCounters,
        check: Callable[[], None],
    ) -> EngineChannel:
        """Connect to `others` over the engine's own transport. All seats involved call this at the same time.

        Args:
            kind: the transport.
            rank: this seat's index among the connected seats.
            others: the TLS channels to the other seats, in their order.
            exchange: the same channels, to agree on addresses.
            progress: records when this seat waits for others.
            check: called while a step is late. Raises PipelineBroken if waiting is useless.

        Raises:
            PipelineBroken: one of the seats cannot connect.
        """
        del rank, others, exchange, progress, check
        raise BadInput(f"this engine has no channel {kind!r}", do="load the model without --channel")

    def keep_sessions(self) -> None:
        """Move the running sessions' KV caches to the prefix cache, so that they can resume in the next epoch."""
        self.record()
        caches = self.detach_all(self.sessions.positions())
        traces = {number: trace for number in caches if (trace := self.sessions.running(number))}
        for number, trace in traces.items():
            trace.cut(caches[number].length)
        if self.writer:
            self.writer.queue_postponed()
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
        if restore := control.restore:
            self.run(control, None)
            if restore.collects and self._restored_position(restore):
                control = replace(control, restore=replace(restore, reports=(*restore.reports, self._collect(restore))))
            return control, ()
        if control.parts:
            outputs = self.restore(control, control.parts[self._stage_index], tokens, carried)
            next_part = control.parts[self._stage_index + 1] if self._stage_index + 1 < self._stage_count else "compute"
            # The next stage needs the activations only if it computes.
            return control, outputs if next_part == "compute" else ()
        return control, self.run(control, tokens, carried)

    def computes(self, control: StepControl) -> bool:
        """Whether this stage runs its layers on the step's rows."""
        own_part = control.parts[self._stage_index : self._stage_index + 1]
        return own_part == ("compute",) if control.parts else not control.recalls

    def needs_state_after(self, control: StepControl) -> bool:
        """Whether a snapshot is due at the end of this step, which the next step would overwrite."""
        ends = ((self._sessions.running(number), position + count) for number, position, count in control.rows)
        return bool(control.saves_states) or any(trace and end in trace.wanted_snapshots for trace, end in ends)

    def run(self, control: StepControl, tokens: Array | None, carried: Sequence[Array] = ()) -> Any:
        """Start and end the step's sessions, then run the layers.

        Returns:
            The results of `forward`. Without rows: None on the last stage, otherwise ().

        Raises:
            ProtocolError: the step does not match this stage's state; the rest of it was not executed.
        """
        self._apply(control, 0 if tokens is None else tokens.shape[1])
        if tokens is None:
            self.release_buffers()  # a step without tokens may have ended sessions, so free their memory
            return () if self.outputs else None
        return self._compute(control, tokens, carried)

    def recall(self, control: StepControl, tokens: Array) -> Kept:
        """Look a session up in the prefix cache: attach its longest hit in memory, and report what is on disk.

        Args:
            control: the cache lookup step.
            tokens: all tokens of the session. The prefix cache is usable up to the first token that differs.

        Raises:
            ProtocolError: the step does not match this stage's state.
        """
        self._apply(control)
        number, trace = self._one_session(control)
        ids = tokens.tolist()[0]
        self._attach_from_memory(number, trace, ids)
        if control.looks_on_disk:
            trace.lookup = DiskLookup(ids, len(ids) - 1, salt=trace.salt)
        return self._report(number, trace)

    def read_from_disk(
        self,
        restore: DiskRestore,
        goes_on: Callable[[], bool] = lambda: True,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Load a session's KV cache from disk, if `restore` has a position for this stage. See `BlockReader.read`.

        Raises:
            ProtocolError: this stage's cache lookup did not report the requested position.
        """
        if not (position := self._restored_position(restore)):
            return
        number, (trace, lookup) = restore.session, self._lookup_of(restore)
        if lookup.is_read:
            return
        if self.reader is None or position > lookup.most:
            raise ProtocolError(f"session {number} restores {position} tokens", expected="what this stage has offered")
        lookup.is_read = True
        self._set_aside(number, trace)
        trace.tokens += lookup.tokens[:position]
        self.sessions.evict_to_fit()  # make room for the tokens that are about to be read
        self.release_buffers()
        cache = self.reader.read(lookup, position, goes_on, clock, marks_used=trace.stores_cache) or self.new_cache()
        self._attach(number, trace, cache, min(cache.length, position))

    def restore(self, control: StepControl, part: Part, tokens: Array, carried: Sequence[Array] = ()) -> Any:
        """Run this stage's part of a step that resumes a session.

        Returns the activations for the next stage if this stage computes or replays. The last stage returns logits [1,
        vocabulary] if it computes and the step samples. In all other cases the result is ().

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
            if not self.queues_chunks:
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
        """Add the latest step's tokens and activations to each session's `Trace`. Call it after sending the results."""
        self.delays_record = False
        if self._unrecorded:
            latest, self._unrecorded = self._unrecorded, None
            self._update_traces(*latest)

    def _compute(self, control: StepControl, tokens: Array, carried: Sequence[Array]) -> Any:
        """Run the layers, after truncating each row's KV cache to the row's position."""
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

    # --- the lookup -----------------------------------------------------------------------------

    def _attach_from_memory(self, number: int, trace: Trace, tokens: list[int]) -> None:
        """Give the session the longest prefix cache hit in memory that all tensor ranks have, or an empty KV cache."""
        kept = self.sessions.recall(tokens, trace.salt)
        usable = kept.usable_length(tokens) if kept else 0
        while kept and (allowed := hit_end(trace.images, usable)) < usable:
            usable = kept.reachable(allowed)
        common = self.least_of_ranks(usable)
        can_go_back = not common or (kept is not None and kept.reachable(common) == common)
        length = self.least_of_ranks(common if can_go_back else 0)
        cache = kept.caches if kept and length else self.new_cache()
        if kept and length:
            trace.tokens, trace.log = kept.tokens, kept.log
            trace.add_snapshots(kept.snapshots)
            if length in kept.snapshots:
                kept.snapshots[length].restore(cache)
        del kept  # Drop this reference, so that evictions can free the cache entry's other snapshots.
        self._attach(number, trace, cache, length)

    def _attach(self, number: int, trace: Trace, cache: SequenceCache, length: int) -> None:
        self.attach(number, cache, length, trace.batch)
        trace.cut(length)
        trace.lowest = cache.lowest

    def _set_aside(self, number: int, trace: Trace) -> None:
        """Undo a session's cache hit by returning its KV cache to the prefix cache. The session keeps its snapshots."""
        control = StepControl((CacheOperation("free", trace.batch),), ended=(number,))
        for cache in self.detach(control, self.sessions.positions(), [number] if trace.tokens else []).values():
            self.sessions.keep_one(replace(trace, tokens=list(trace.tokens), snapshots=dict(trace.snapshots)), cache)
        trace.tokens.clear()
        trace.log, trace.written = None, 0

    def _restored_position(self, restore: DiskRestore) -> int:
        if len(restore.positions) != self._stage_count:
            raise ProtocolError(
                f"positions {restore.positions}", expected=f"one for each of {self._stage_count} stages"
            )
        return restore.positions[self._stage_index]

    def _lookup_of(self, restore: DiskRestore) -> tuple[Trace, DiskLookup]:
        trace = self.sessions.running(restore.session)
        if trace is None or trace.lookup is None:
            raise ProtocolError(f"session {restore.session} is restored", expected="one that was just recalled")
        return trace, trace.lookup

    def _collect(self, restore: DiskRestore) -> Kept:
        """Finish a session's read from disk and report its cached prefix.

        If some tensor rank could not read all of it, all ranks fall back to their longest common prefix.
        """
        self.read_from_disk(restore)
        number, (trace, lookup) = restore.session, self._lookup_of(restore)
        lookup.is_read = False
        if self.least_of_ranks(len(trace.tokens)) < self._restored_position(restore):
            self._set_aside(number, trace)
            self._attach_from_memory(number, trace, lookup.tokens)
        return self._report(number, trace)

    def _report(self, number: int, trace: Trace) -> Kept:
        """Report a session's cache hit, and protect the reported replay log and snapshots from eviction."""
        if not self._knows_cache_sizes:
            self._count_cache_sizes()
        self._take_snapshot(number, trace)
        trace.promised = trace.promises_snapshots = False
        # Evict now, before `promised` protects the replay log from eviction, so that the protected log fits in memory.
        self.sessions.evict_to_fit()
        trace.promised = bool(trace.tokens) and trace.log is not None
        start = trace.log.start if trace.log else 0
        # In a tensor group, report no snapshots before the cache hit's end: each rank evicts on its own, so other ranks
        # may lack them.
        earlier = () if self.is_rank else tuple(position for position in trace.snapshots if position < trace.lowest)
        trace.promises_snapshots = bool(earlier)
        stored = self._stored(trace.lookup, trace.images) if trace.lookup else None
        replays = trace.promised and not start
        return Kept(len(trace.tokens), trace.lowest, replays, start, earlier, stored, self.token_seconds)

    def _stored(self, lookup: DiskLookup, images: Sequence[PromptImage]) -> Stored | None:
        """The prefix lengths that all tensor ranks can restore from disk, with the expected read time."""
        own = self.reader.positions(lookup.tokens, lookup.most, lookup.salt) if self.reader else []
        ends = [hit_end(images, position) for position in own]
        own = [end for end in ends if end in own] if self.needs_snapshots else ends
        common: list[int] = []
        while len(common) < MAX_STORED and (latest := self.least_of_ranks(max(own, default=0))):
            if self.least_of_ranks(int(latest in own or not self.needs_snapshots)):
                common.insert(0, latest)
            own = [position for position in own if position < latest]
        if not (common and self.reader):
            return None
        seconds = self.reader.expected_seconds(self._sessions.cache_bytes(common[-1]))
        return Stored(tuple(common), not self.needs_snapshots, seconds)

    def _take_snapshot(self, number: int, trace: Trace) -> None:
        """Take a snapshot of a session, if its position is in `wanted_snapshots`."""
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
        self.record()
        sessions = self._sessions
        ended = sessions.end(control.ended)
        sessions.begin(control.started)
        for number, _, _ in control.rows:
            if trace := sessions.running(number):
                trace.batch = control.cache
        sessions.evict_to_fit(control.cache, length)
        if not (control.operations or ended):  # the fast path, which most steps take
            return
        lengths = sessions.positions() | {number: len(trace.tokens) for number, trace in ended.items()}
        worth_keeping = {number for number in ended if lengths[number] >= LEAST_SHARED_TOKENS} - {*control.forgotten}
        kept = self.detach(control, lengths, worth_keeping)
        for number, held in lengths.items():
            trace = ended.get(number) or sessions.running(number)
            if trace is not None and held < len(trace.tokens):
                trace.cut(held)
        if self.writer and ended:
            self.writer.ended(ended, kept, control.forgotten, control.skips_states)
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
                trace.promised = False  # the session has finished resuming, so its replay log may be evicted
            if not control.samples and (control.parts or trace.computed_before):
                self.recomputed_tokens += count
            if self._can_log and (position == 0 or trace.log is None):
                trace.log = ReplayLog(self.outputs, position)
            trace.tokens += ids[row][:count]
            trace.promises_snapshots, trace.lookup = False, None
            if not control.samples:
                self._take_snapshot(number, trace)
            if trace.log is not None:
                taken = taken or StepTensors(self.outputs, self.to_tensors(outputs), tokens.shape[1])
                trace.log.append(taken, row, count)
        if not self._knows_cache_sizes:
            self._count_cache_sizes()
        self._sessions.evict_to_fit()

    def _count_cache_sizes(self) -> None:
        """Compute the KV cache size per token, per session and for snapshots, which eviction depends on."""
        sessions = self._sessions
        chunk_tokens = self._max_tokens // min(PROMPTS_AT_ONCE, sessions.max_sessions)
        sessions.token_bytes = sessions.fixed_bytes = sessions.snapshot_bytes = 0
        self._knows_cache_sizes = bool(self.cache_sizes)
        for size in self.cache_sizes:
            sessions.fixed_bytes += size.state_bytes
            window_bytes = size.token_bytes * min(size.window_tokens, self._context_tokens)
            sessions.snapshot_bytes += self._reserved_snapshots * (size.state_bytes + window_bytes)
            # A sliding window has a fixed size per session: the window plus the latest chunk. If that exceeds a
            # session's share of the pool, the layer's memory is counted per token instead.
            if size.window_tokens and size.window_tokens + chunk_tokens <= self._context_tokens:
                sessions.fixed_bytes += size.token_bytes * (size.window_tokens + chunk_tokens)
            else:
                sessions.token_bytes += size.token_bytes

    # --- input from another seat ----------------------------------------------------------------

    def accept(self, control: StepControl, tensors: Sequence[Tensor]) -> tuple[Array | None, Sequence[Array]]:
        """Validate the tensors that the previous stage sent, and convert them to token ids and input activations.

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
            if tensors or control.rows or control.recalls or control.parts or control.scored_ids:
                raise ProtocolError("tensors in a step that runs nothing", expected="operations only")
            return None, ()
        if control.restore:
            raise ProtocolError("rows in a step that restores from disk", expected="operations only")
        if not tensors:
            raise ProtocolError("a step without token ids", expected="int32 [rows, length] first")
        ids, *carried = tensors
        self._check_ids(control, ids)
        arrays = self.from_tensors(tensors)
        expected = [each.shape(*ids.spec.shape) for each in self.inputs] if self.computes(control) else []
        if [array.shape for array in arrays[1:]] != expected:
            raise ProtocolError(f"carried arrays {[t.spec.shape for t in carried]}", expected=str(expected))
        return arrays[0], arrays[1:]

    def _check_ids(self, control: StepControl, ids: Tensor) -> None:
        if ids.spec.dtype != "int32" or len(ids.spec.shape) != 2:
            raise ProtocolError(f"token ids as {ids.spec}", expected="int32 [rows, length]")
        rows, length = ids.spec.shape
        started = {start.number: start.images for start in control.started}
        images = [started[number] if number in started else self.images_of(number) for number, _, _ in control.rows]
        most = self._sessions.pool_tokens if control.recalls else self._max_tokens
        if len(images) == 1 and images[0]:
            most = max(most, min(step_tokens(images[0], control.rows[0][1], 1), MAX_BIDIRECTIONAL_TOKENS))
        if rows != len(control.rows) or not 1 <= rows <= self.max_rows or not 1 <= rows * length <= most:
            raise ProtocolError(
                f"a step of {rows} × {length} tokens for {len(control.rows)} sessions",
                expected=f"at most {self.max_rows} rows and {most} tokens",
            )
        counts = {count for _, _, count in control.rows}
        may_draft = self.can_speculate and (rows == 1 or (counts == {length} and length <= 1 + self.parallel_drafts))
        if max(counts) > length or (control.samples and length > 1 and not may_draft):
            raise ProtocolError(f"rows {control.rows} in a step of {length} tokens, sampling: {control.samples}")
        alone = control.recalls or control.parts
        if alone and (control.recalls * control.samples or [count for _, _, count in control.rows] != [length]):
            raise ProtocolError(f"rows {control.rows} in a step of {length} tokens", expected="one session, whole")
        if scored := control.scored_ids:
            is_chunk = rows == 1 and not (alone or control.samples or any(images))
            if not (is_chunk and len(scored) == control.rows[0][2] == length and max(scored) < self.vocab_size):
                raise ProtocolError(f"scores of {scored}", expected="a token id for each token of one chunk of text")
        view = ids.data.cast("i")
        if not any(images):
            check_ids(view, self.vocab_size, (), 0, 0)
            return
        for row, (own, (_, position, count)) in enumerate(zip(images, control.rows, strict=True)):
            if run := indivisible(own, position) or indivisible(own, position + count):
                raise ProtocolError(f"a step with a part of the image at position {run.start}", expected="all of it")
            check_ids(view[row * length : (row + 1) * length], self.vocab_size, own, position, count)
