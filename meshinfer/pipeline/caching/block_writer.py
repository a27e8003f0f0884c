"""Write-behind: copies a stage's KV caches to its node's store, block by block, after the steps that computed them.

A *state* is a snapshot of the recurrent states and sliding windows.

    engine thread:   step ── send results ── copy blocks ── next step
    other thread:                                  └──queue──▶ encrypt, write       (`pipeline.caching.block_queue`)

| when | what |
|---|---|
| a step completes a block | that block |
| a step ends at a planned snapshot (`pipeline.caching.snapshots`) | a block with the state |
| the first stage asks for it (`pipeline.caching.rolling_snapshots`) | a block with the state, as a rolling snapshot |
| a session ends, is preempted or interrupted | its last block, with the state if the model has one |

The first stage may skip writing a state that would save too little time for its size. The latest session's most
valuable skipped states are still written after `REST_SECONDS` without requests, or when the epoch ends.

No step waits for the disk. If the queue is full or the store refuses a block, the block is copied from memory later.
Each step catches up by one block, and an idle runner copies the rest. Only a rolling snapshot cannot be copied later.

The writer records the tokens of each session that allows storing, and copies only blocks for those tokens. It can
therefore copy from any matching prefix cache entry, whichever session computed it, without writing the data of a
request that forbids storing.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import OutOfMemory
from meshinfer.base.ids import digest_hex
from meshinfer.base.sequences import shared_length
from meshinfer.pipeline.caching.rolling_snapshots import saved_position
from meshinfer.pipeline.caching.snapshots import LASTING_SNAPSHOTS
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockName, BlockNames, Payload, block_start

if TYPE_CHECKING:
    from meshinfer.engine.interface.caches import SequenceCache
    from meshinfer.pipeline.caching.block_queue import BlockQueue
    from meshinfer.pipeline.caching.disk_cache import DiskCache
    from meshinfer.pipeline.caching.prefix_cache import KeptCaches, Trace
    from meshinfer.pipeline.stage import PipelineStage
    from meshinfer.wire.steps import StepControl

RETRY_TOKENS = 2 * BLOCK_TOKENS
"""Number of tokens after which a running session retries a write that the store refused."""
RETRY_SECONDS = (10.0, 60.0, 600.0)
"""Pauses before retrying an ended session's writes after the store has refused them.

There are only a few retries, because a KV cache that is larger than the store will never fit.
"""
REST_SECONDS = 120.0
"""Idle time after which the state snapshots that were skipped for the latest session are written to disk.

The delay outlasts most of a coding agent's tool calls, because the agent's next turn would make these snapshots
obsolete.
"""
_MOST_ENDED = 64
"""Maximum number of ended sessions whose KV cache still waits to be written. Each holds its token list in memory."""
_TEMPLATE_TAIL_TOKENS = 8
"""An extra partial KV block is written to disk, which ends this many tokens before the end of the prompt.

It still matches if the next turn's chat template renders the end of the prompt differently, for example without an
empty `<think>` block.
"""

_LONG_PREFIX_TOKENS = 4096
"""Above this prefix length, one index transaction finds all KV blocks already on disk, instead of one per block."""

_Export = Callable[[BlockName], Sequence[Payload] | None]


@dataclass(slots=True, eq=False)
class _Progress:
    """How much of one session's KV cache has been written to the store."""

    session_id: str
    names: BlockNames
    cleared_at: float
    """When the disk cache was last cleared, as of the session's start. A later clear stops the session's writes."""
    written: int = 0
    """The token position up to which all full blocks are stored or queued."""
    prompt_tokens: int = 0
    drafts: range = range(0)
    """The positions of the draft tokens in the session's latest step."""
    states: list[BlockName] = field(default_factory=list[BlockName])
    """The blocks with a state snapshot that have been queued for this session."""
    planned: set[int] = field(default_factory=set[int])
    """The token positions of the session's planned state snapshots that the first stage allowed to be written."""
    is_refused: bool = False
    """Whether the store has refused one of the session's blocks. The queue's thread may set this."""
    retry_at: float = 0.0
    """When to retry refused writes: a token position while the session runs, a time afterwards. 0 if unscheduled."""
    retries: int = 0
    ends: Sequence[int] = ()
    """The token positions at which the ended session should be restorable. A final block is written for each."""
    missing_ends: list[int] = field(default_factory=list[int])

    @property
    def is_queued(self) -> bool:
        """Whether all blocks of an ended session are stored or queued."""
        return not self.missing_ends and self.written + BLOCK_TOKENS > len(self.names.tokens)

    def refuse(self) -> None:
        self.is_refused = True

    def start_again(self) -> None:
        self.written, self.missing_ends, self.is_refused, self.retry_at = 0, list(self.ends), False, 0.0


class BlockWriter:
    """Writes the KV caches of one stage's sessions to disk, block by block. Only the engine thread calls it."""

    def __init__(self, stage: PipelineStage, disk: DiskCache, queue: BlockQueue) -> None:
        self._stage, self._disk, self._queue = stage, disk, queue
        self._running: dict[int, _Progress] = {}
        self._ended: deque[_Progress] = deque(maxlen=_MOST_ENDED)
        """The write progress of ended sessions. A session stays here until all its KV blocks are on disk."""
        self._postponed: _Progress | None = None
        """The latest ended session, if writing its state snapshots was postponed. Its `ends` lists their positions."""

    @property
    def is_writing(self) -> bool:
        return not self._queue.is_empty

    @property
    def has_ended(self) -> bool:
        """Whether the KV cache of some ended session may still have to be written to disk."""
        return bool(self._ended or self._postponed)

    @property
    def has_work(self) -> bool:
        """Whether unwritten blocks could be lost if the process exited now. Safe to call from any thread."""
        return bool(self._running) or self.has_ended or self.is_writing

    # --- running sessions -----------------------------------------------------------------------

    def before_forward(self, control: StepControl) -> None:
        """Save a requested state snapshot before a speculative step runs, while the state has no draft tokens yet."""
        for row in control.rows if control.saves_states and control.has_draft_tokens else ():
            self._write_row(control, *row, most_blocks=1)

    def after_step(self, control: StepControl) -> None:
        """Queue the blocks that a step has completed. Called after the step's results have been sent."""
        if control.started:
            self._begin(control)
        has_copied = False
        for number, position, count in control.rows:
            completed = 0 if control.recalls else (position + count) // BLOCK_TOKENS - position // BLOCK_TOKENS
            has_copied |= self._write_row(control, number, position, count, completed + (not has_copied))
        if self._ended and control.rows and not has_copied:
            self._write_ended()

    def _begin(self, control: StepControl) -> None:
        sessions = self._stage.sessions
        self._running = {number: each for number, each in self._running.items() if sessions.running(number)}
        for start in control.started:
            # Drop stale progress, because a session of an earlier epoch may have had the same number.
            self._running.pop(start.number, None)
            if (trace := sessions.running(start.number)) and trace.stores_cache:
                self._progress_of(start.number, trace).prompt_tokens = start.prompt_tokens - start.emitted

    def _progress_of(self, number: int, trace: Trace) -> _Progress:
        """Get or create a session's write progress, and roll it back if the session was truncated."""
        progress = self._running.get(number)
        if progress is None or progress.session_id != trace.session_id:
            cleared_at = self._disk.store.cleared_at(self._disk.kind.model_id)
            names = BlockNames(trace.tokens, trace.salt)
            progress = self._running[number] = _Progress(trace.session_id, names, cleared_at)
        # A prefix cache hit gives the trace a new token list. In that case, no block counts as written yet.
        unchanged = trace.written if progress.names.tokens is trace.tokens else 0
        progress.names.tokens = trace.tokens
        progress.names.cut(unchanged)
        progress.written = min(progress.written, unchanged - unchanged % BLOCK_TOKENS)
        trace.written = len(trace.tokens)
        return progress

    def _write_row(self, control: StepControl, number: int, position: int, count: int, most_blocks: int) -> bool:
        """Queue a session's new full KV blocks, and its state snapshot if due. Returns whether any was copied."""
        trace = self._stage.sessions.running(number)
        if trace is None or not trace.stores_cache:
            return False
        progress, length = self._progress_of(number, trace), len(trace.tokens)
        progress.drafts = range(position + 1, position + count) if control.has_draft_tokens else range(0)
        verified = min(length, position + 1) if progress.drafts else length
        is_skipped = control.recalls or progress.drafts or number in control.skips_states
        if is_planned := length == position + count and length in trace.wanted_snapshots and not is_skipped:
            progress.planned.add(length)
        if progress.is_refused:
            progress.retry_at = progress.retry_at or length + RETRY_TOKENS
            if length < progress.retry_at:
                return False
            progress.start_again()
        is_rolling = number in control.saves_states and length == saved_position(control, position, count)
        saves_state = self._stage.needs_snapshots and length > 0 and (is_planned or is_rolling)
        if not (saves_state or progress.written + BLOCK_TOKENS <= verified) or not self._may_write(progress):
            return False
        export = partial(self._export, number, length)
        copied = self._write_full(progress, export, verified, most_blocks)
        if saves_state:
            # Label a rolling snapshot with a hash of the session id, not the id itself, because the label is stored and
            # sent to peers.
            self._write_end(progress, export, length, "" if is_planned else digest_hex(trace.session_id.encode()))
        return saves_state or copied > 0

    # --- ended sessions -------------------------------------------------------------------------

    def ended(
        self,
        traces: Mapping[int, Trace],
        caches: Mapping[int, SequenceCache],
        forgotten: Collection[int] = (),
        skipped: Collection[int] = (),
    ) -> None:
        """Queue the final blocks of sessions that have stopped running.

        `caches` holds the sessions' usable KV caches, which may be evicted right after this call.
        """
        for number, trace in traces.items():
            if not trace.stores_cache:
                continue
            progress, length = self._progress_of(number, trace), len(trace.tokens)
            del self._running[number]
            if number in forgotten and length:  # drop the session's blocks, because its KV cache may contain NaN
                snapshots = [progress.names.name(position, with_state=True) for position in trace.snapshots]
                self._queue.drop([*progress.states, *snapshots, *reversed(progress.names.chain(length))])
            elif number in caches and length and self._may_write(progress):
                self._finish(progress, trace, caches[number], is_skipped=number in skipped)

    def _finish(self, progress: _Progress, trace: Trace, cache: SequenceCache, *, is_skipped: bool) -> None:
        length = end = len(trace.tokens)
        if self._stage.needs_snapshots:
            named = partial(progress.names.name, with_state=True)
            earlier = [at for at in trace.snapshots if at in progress.planned or self._queue.has(named(at))]
        else:
            end = progress.drafts.start if progress.drafts and length == progress.drafts.stop else length
            earlier = [progress.prompt_tokens - _TEMPLATE_TAIL_TOKENS]
        progress.names.tokens = trace.tokens[:end]  # a copy, because a later cache hit reuses and modifies the list
        last = [] if is_skipped else [end]
        progress.ends = [*last, *(position for position in earlier if 0 < position < end)]
        progress.missing_ends, progress.retry_at = list(progress.ends), 0.0
        if progress.is_refused:
            progress.start_again()
        export = partial(self._export, cache, length)
        self._write_full(progress, export, end, most_blocks=2)
        for position in last if self._stage.needs_snapshots else progress.ends:
            if self._write_end(progress, export, position):
                progress.missing_ends.remove(position)
        self._ended.append(progress)
        later = [at for at in (end, *list(trace.snapshots)[:LASTING_SNAPSHOTS]) if at not in progress.ends]
        names = BlockNames(progress.names.tokens, trace.salt)
        self._postponed = replace(progress, names=names, ends=later) if later else None

    def queue_postponed(self) -> None:
        """Schedule the writing of the state snapshots that were skipped for the latest ended session."""
        if self._postponed:
            self._postponed.start_again()
            self._ended.append(self._postponed)
            self._postponed = None

    def catch_up(self, now: float) -> bool:
        """While the runner is idle, queue one KV block of an ended session that is not on disk yet.

        Returns False if there is none or the queue is full.
        """
        if postponed := self._postponed:
            postponed.retry_at = postponed.retry_at or now + REST_SECONDS
            if now >= postponed.retry_at:
                self.queue_postponed()
        for progress in [progress for progress in self._ended if progress.is_refused]:
            if progress.retries == len(RETRY_SECONDS):
                self._ended.remove(progress)
            elif not progress.retry_at:
                progress.retry_at = now + RETRY_SECONDS[progress.retries]
            elif now >= progress.retry_at:
                progress.retries += 1
                progress.start_again()
        return self._write_ended()

    def flush(self, timeout_seconds: float) -> bool:
        """Write all missing blocks of ended sessions, and wait for the disk. Returns False on timeout."""
        deadline = time.monotonic() + timeout_seconds
        self.queue_postponed()
        while (left := deadline - time.monotonic()) > 0:
            was_writing = self.is_writing
            if not self._write_ended():
                if not was_writing:
                    return True
                self._queue.wait(left)
        return False

    def _write_ended(self) -> bool:
        """Queue the next unwritten KV block of the most recently ended session that still has some.

        Returns False if there is none or the queue is full.
        """
        for progress in reversed(list(self._ended)):
            if progress.is_refused:
                continue
            if not progress.is_queued:
                return self._write_from_prefix_cache(progress)
            # Read `is_refused` last, because the queue's thread may set it until the queue is empty.
            if self._queue.is_empty and not progress.is_refused:
                self._ended.remove(progress)
        return False

    def _write_from_prefix_cache(self, progress: _Progress) -> bool:
        lacks_full = progress.written + BLOCK_TOKENS <= len(progress.names.tokens)
        if not self._queue.has_room(with_state=self._stage.needs_snapshots and not lacks_full):
            return False
        tokens = list(progress.names.tokens)
        sources = [(shared_length(kept.tokens, tokens), kept) for kept in self._stage.sessions.entries]
        export = partial(self._export_kept, sources)
        if not self._may_write(progress):
            self._ended.remove(progress)
        elif not lacks_full:
            self._write_end(progress, export, progress.missing_ends.pop(0))
        elif not self._write_full(progress, export, len(tokens), most_blocks=1):
            # No block was copied, so either all full blocks are stored, or the rest has been evicted from memory. Give
            # up everything from the next full block on.
            progress.names.tokens = tokens[: progress.written + BLOCK_TOKENS - 1]
            progress.ends = [end for end in progress.ends if end <= len(progress.names.tokens)]
            progress.missing_ends = [end for end in progress.missing_ends if end in progress.ends]
        return True

    def _export_kept(self, sources: Sequence[tuple[int, KeptCaches[Any]]], name: BlockName) -> Sequence[Payload] | None:
        """Export a block from any prefix cache entry that contains it.

        `sources` pairs each entry with the number of tokens that it shares with the session.
        """
        for kept in (kept for shared, kept in sources if shared >= name.end):
            if not name.with_state or name.end == len(kept.tokens):
                return self._export(kept.caches, len(kept.tokens), name)
            if name.end in kept.snapshots:
                cache = kept.caches.copy()
                kept.snapshots[name.end].restore(cache)
                return self._export(cache, name.end, name)
        return None

    # --- blocks ---------------------------------------------------------------------------------

    def _may_write(self, progress: _Progress) -> bool:
        store = self._disk.store
        if store.limits.enabled and store.cleared_at(self._disk.kind.model_id) == progress.cleared_at:
            return True
        progress.refuse()
        return False

    def _write_full(self, progress: _Progress, export: _Export, length: int, most_blocks: int) -> int:
        """Queue the next full blocks up to position `length`. Returns the number of blocks copied."""
        copied = 0
        stored: list[BlockName] = []
        disk, known = self._disk, set[int]()
        if not progress.written and length > _LONG_PREFIX_TOKENS:
            known = set(disk.store.ends(disk.kind, disk.layers, progress.names, with_state=False))
        fitting = 1 + self._queue.room_bytes // max(1, BLOCK_TOKENS * self._stage.sessions.token_bytes)
        with self._stage.exporting(BLOCK_TOKENS * min(most_blocks, fitting), length):
            while progress.written + BLOCK_TOKENS <= length and not progress.is_refused:
                name = progress.names.name(progress.written + BLOCK_TOKENS)
                if name.end in known or self._queue.has(name):
                    stored.append(name)
                elif copied < most_blocks and self._copy(progress, export, name):
                    copied += 1
                else:
                    break
                progress.written = name.end
        self._queue.touch(stored)
        return copied

    def _write_end(self, progress: _Progress, export: _Export, end: int, series: str = "") -> bool:
        """Queue the last KV block needed to restore the first `end` tokens. Returns whether it is stored or queued."""
        # Wait until the preceding blocks are written, because a full store refuses a block whose predecessor is
        # missing.
        if progress.written < block_start(end):
            return False
        name = progress.names.name(end, with_state=self._stage.needs_snapshots)
        if self._queue.has(name):
            self._queue.touch([name])
            return True
        return self._copy(progress, export, name, series)

    def _copy(self, progress: _Progress, export: _Export, name: BlockName, series: str = "") -> bool:
        if not self._queue.has_room(with_state=name.with_state) or (payloads := export(name)) is None:
            return False
        self._queue.put(progress.names.secret(name), payloads, series, progress.cleared_at, progress.refuse)
        if name.with_state:
            progress.states.append(name)
        return True

    def _export(self, source: Any, length: int, name: BlockName) -> Sequence[Payload] | None:
        try:
            return self._stage.export_block(source, length, name.end, with_state=name.with_state)
        except MemoryError, OutOfMemory:
            return None
