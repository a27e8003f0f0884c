"""A runner's side of a shared prefill (`sessions.shared_prefill`), in which several nodes prefill one prompt.

The runner computes the prompt's chunks on some of its layers, and writes the resulting KV cache blocks to disk. It
accepts one prompt at a time, and only while it has no session. An error aborts only that prompt, unless it is a device
fault.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from meshinfer.base.errors import EngineFault, MeshinferError, NoRoom, ProtocolError, Refused
from meshinfer.base.ids import SessionId
from meshinfer.pipeline.caching.block_queue import BlockQueue
from meshinfer.pipeline.caching.snapshots import choose_snapshots
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.planning.costs.chunks import reserved_scores
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockName, BlockNames, KvBlock
from meshinfer.wire.images import check_ids
from meshinfer.wire.prefill import ChunkComputed, ChunkStored, PackedTensor, PrefillChunk, PrefillOpened
from meshinfer.wire.records import OpenPrefill, PromptOutline, SessionFailed

if TYPE_CHECKING:
    from meshinfer.engine.interface.caches import LayerPrefill
    from meshinfer.pipeline.caching.disk_cache import DiskCache
    from meshinfer.pipeline.connections.counters import RunnerCounters
    from meshinfer.pipeline.nan_watch import NanWatch
    from meshinfer.pipeline.scheduling.scheduler import Scheduler
    from meshinfer.pipeline.stage import PipelineStage
    from meshinfer.wire.frames import Tensor
    from meshinfer.wire.runner_control import LoadSeat

log = logging.getLogger(__name__)

DISK_SECONDS = 5.0
"""Longest wait for queued KV cache blocks to be written. A higher value lets a slow disk delay sessions longer."""
MOST_CHUNKS = 32
"""Maximum number of queued prefill chunks. An origin normally has only about one in flight for each stage."""


@dataclass(slots=True)
class _Prompt:
    channel: Channel
    session_id: SessionId
    names: BlockNames
    outline: PromptOutline
    disk: DiskCache
    """The node's disk cache, restricted to the layers that this runner computes for the prompt."""
    queue: BlockQueue
    cleared_at: float
    chunks: deque[PrefillChunk]
    is_looked_up: bool = False
    sequence: LayerPrefill | None = None
    position: int = 0


class PrefillWorker:
    """Computes this runner's layers of a prompt that several nodes prefill together. It runs on the engine thread."""

    def __init__(self, load: LoadSeat, stage: PipelineStage, counters: RunnerCounters, watch: NanWatch | None) -> None:
        self._load, self._stage, self._counters, self._watch = load, stage, counters, watch
        self._prompt: _Prompt | None = None
        self._most_scores = reserved_scores(load.placement, load.chunk_tokens) if load.holds_scores else 0

    @property
    def has_work(self) -> bool:
        return self._prompt is not None and (bool(self._prompt.chunks) or not self._prompt.is_looked_up)

    @property
    def is_for_own_instance(self) -> bool:
        """Whether this runner will also decode the shared prompt. If so, heartbeats report the prompt as a session."""
        return self._prompt is not None and self._prompt.disk.layers.stop == self._load.placement.layer_count

    def receive(self, record: OpenPrefill | PrefillChunk, channel: Channel) -> None:
        """Accept a new shared prefill, or queue one of its chunks. Raises ProtocolError if too many are queued."""
        prompt, disk = self._prompt, self._stage.disk
        if isinstance(record, PrefillChunk):
            if prompt and (prompt.channel, prompt.session_id) == (channel, record.session_id):
                if len(prompt.chunks) == MOST_CHUNKS:
                    raise ProtocolError(f"more than {MOST_CHUNKS} chunks in flight")
                prompt.chunks.append(record)
            return
        layers = range(record.first_layer, record.end_layer)
        if prompt:
            _fail(channel, record.session_id, Refused("it prefills another prompt"))
        elif disk is None or self._stage.is_rank or not (layers and {*layers} <= {*disk.layers}):
            _fail(channel, record.session_id, NoRoom("it cannot store blocks of these layers"))
        else:
            names, disk = BlockNames(record.token_ids, record.cache_salt), replace(disk, layers=layers)
            cleared_at = disk.store.cleared_at(disk.kind.model_id)
            self._prompt = _Prompt(
                channel, record.session_id, names, record.outline, disk, BlockQueue(disk), cleared_at, deque()
            )

    def cancel(self, channel: Channel, session_id: SessionId | None = None) -> None:
        """Cancel this origin's shared prefill. A `session_id` of None means that the origin's channel was lost."""
        if (prompt := self._prompt) and prompt.channel is channel and session_id in {None, prompt.session_id}:
            self.close()

    def close(self, error: MeshinferError | None = None) -> None:
        """End the current shared prefill and free its sequence. If there is an `error`, send it to the origin."""
        prompt, self._prompt = self._prompt, None
        if prompt is None:
            return
        if error:
            log.info("a shared prefill ends at %d tokens: %s", prompt.position, error)
            _fail(prompt.channel, prompt.session_id, error)
        if prompt.sequence:
            prompt.sequence.close()
            self._stage.release_buffers()
        # Wait for the blocks to reach the disk, because the decoding session will look them up next.
        prompt.queue.wait(DISK_SECONDS)

    def work(self, scheduler: Scheduler | None) -> bool:
        """Do the shared prefill's next job: a cache lookup, a restore or a chunk. False if the scheduler should run."""
        if (prompt := self._prompt) is None:
            return False
        session_tokens = sum(each.claim().tokens + 1 for each in scheduler.sessions) if scheduler else 0
        is_crowded = session_tokens + len(prompt.names.tokens) + BLOCK_TOKENS > self._load.placement.pool_tokens
        if session_tokens and (prompt.sequence is None or is_crowded):
            self.close(Refused("it has sessions"))
        if not self.has_work or (prompt.sequence is None and scheduler and scheduler.has_work):
            return False  # Let the scheduler run first, so that it can move ended sessions into the prefix cache.
        try:
            if not prompt.is_looked_up:
                self._look_up(prompt)
            elif prompt.sequence is None:
                self._restore(prompt, prompt.chunks.popleft().start)
            else:
                self._compute(prompt, prompt.sequence, prompt.chunks.popleft(), has_sessions=session_tokens > 0)
        except EngineFault:
            raise  # Let a device fault end the runner, so that the agent stops using this device.
        except (MeshinferError, MemoryError) as error:
            self._counters.be_idle()
            self.close(error if isinstance(error, MeshinferError) else NoRoom("it ran out of memory"))
        return True

    def _look_up(self, prompt: _Prompt) -> None:
        stage, disk, names = self._stage, prompt.disk, prompt.names
        assert stage.disk is not None
        check_ids(names.tokens, stage.vocab_size, (), 0, 0)
        if stage.writer:
            stage.writer.flush(DISK_SECONDS)
        ends = partial(disk.store.ends, disk.kind, stage.disk.layers, names, with_state=stage.needs_snapshots)
        # Unencrypted blocks from an earlier release count as a cache hit, but cannot be copied to helpers.
        restorable, on_disk = max(ends(), default=0), max(ends(with_plain=True), default=0)
        stored = max(disk.store.ends(disk.kind, disk.layers, names, with_state=False), default=0)
        prompt.is_looked_up, shared = True, stage.sessions.shared_length(names.tokens, names.salt)
        opened = PrefillOpened(
            prompt.session_id,
            disk.kind,
            stage.needs_snapshots,
            cached_tokens=max(on_disk, stage.sessions.usable_length(names.tokens, names.salt)),
            restorable_tokens=restorable,
            stored_tokens=stored - stored % BLOCK_TOKENS,
            chunk_tokens=self._most_chunk_tokens(self._most_tokens(prompt)),
            pool_tokens=self._load.placement.pool_tokens,
            snapshots=choose_snapshots(len(names.tokens) + 1, prompt.outline, (), restorable, shared),
            largest_chunk_tokens=self._load.chunk_tokens,
            most_scores=self._most_scores,
        )
        send_record(prompt.channel, opened)

    def _most_tokens(self, prompt: _Prompt) -> int:
        return min(len(prompt.names.tokens), self._load.placement.pool_tokens)

    def _most_chunk_tokens(self, end: int) -> int:
        """The maximum number of tokens in a chunk that ends at position `end`."""
        tokens = self._load.chunk_tokens
        return min(tokens, max(1, self._most_scores // max(1, end))) if self._most_scores else tokens

    def _restore(self, prompt: _Prompt, position: int) -> None:
        counters, disk, most_tokens = self._counters, prompt.disk, self._most_tokens(prompt)
        if position >= most_tokens:
            raise ProtocolError(f"a prefix of {position} tokens", expected=f"fewer than {most_tokens}")
        chain = prompt.names.chain(position, with_state=self._stage.needs_snapshots) if position else []

        def blocks() -> Iterator[KvBlock]:
            for name in chain:
                counters.begin_step(0)
                if (block := disk.read(prompt.names.secret(name))) is None:
                    raise NoRoom(f"the block that ends at {name.end} is damaged or gone")
                yield block

        counters.begin_step(0)
        counters.restoring_bytes = max(1, self._stage.sessions.cache_bytes(position))
        prompt.sequence, prompt.position = self._stage.prefill_layers(disk.layers, most_tokens), position
        if chain:
            prompt.sequence.restore(blocks())
            prompt.queue.touch(chain)
        counters.be_idle()

    def _compute(self, prompt: _Prompt, sequence: LayerPrefill, chunk: PrefillChunk, *, has_sessions: bool) -> None:
        counters, most_tokens = self._counters, self._most_tokens(prompt)
        most_end = min(chunk.start + self._most_chunk_tokens(chunk.end), most_tokens)
        if not prompt.position == chunk.start < chunk.end <= most_end:
            raise ProtocolError(f"a chunk from {chunk.start} to {chunk.end}", expected=f"one from {prompt.position}")
        inputs: list[Tensor] = [each.unpacked() for each in chunk.activations]
        counters.begin_step(chunk.tokens, chunk.end)
        outputs = sequence.prefill(prompt.names.tokens[chunk.start : chunk.end], inputs)
        seconds, prompt.position = counters.busy_seconds, chunk.end
        # Do not call `end_step`: this chunk ran only some layers, so its time would distort the step statistics.
        counters.be_idle()
        counters.steps += 1
        if self._watch:
            self._watch.check(outputs, lambda: inputs)
        activations = tuple(map(PackedTensor.of, outputs))
        send_record(prompt.channel, ChunkComputed(prompt.session_id, chunk.tokens, seconds, has_sessions, activations))
        for name, series in chunk.blocks(prompt.names):
            _store(prompt, sequence, name, series)
        prompt.queue.then(lambda: send_record(prompt.channel, ChunkStored(prompt.session_id)))


def _store(prompt: _Prompt, sequence: LayerPrefill, name: BlockName, series: str) -> None:
    if not (prompt.queue.has_room(with_state=name.with_state) or prompt.queue.wait(DISK_SECONDS)):
        raise NoRoom("its disk is too slow")
    if (payloads := sequence.export_block(name.end, with_state=name.with_state)) is None:
        raise NoRoom(f"it cannot export the block that ends at {name.end}")
    refusal = NoRoom("its prefix cache is full, switched off or was cleared")
    refuse = partial(_fail, prompt.channel, prompt.session_id, refusal)
    prompt.queue.put(prompt.names.secret(name), payloads, series, prompt.cleared_at, refuse)


def _fail(channel: Channel, session_id: SessionId, error: MeshinferError) -> None:
    send_record(channel, SessionFailed(session_id, error.code, error.what[:2048]))
