"""The main loop of a runner that serves an embedding model or a reranker. It is the only seat of its instance.

    origins ──EmbedBatch, CancelSession──► queue (`embedder_queue`) ──steps──► engine ──BatchVectors, SessionFailed──► origins

The agent manages it like any other seat (`seat_loop`). Heartbeats report each batch as a session, and each step as a
prefill.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from meshinfer.base.errors import BadInput, EngineFault, MeshinferError, OutOfMemory, ProtocolError, QueueFull
from meshinfer.base.ids import SessionId
from meshinfer.engine.interface.encoders import Embedder
from meshinfer.models.engine_crashes import unexpected_error
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import ORIGINS_LANE_RECORDS, Arrived, Broken, Mail, Mailbox, Opened
from meshinfer.pipeline.embedder_queue import EmbedderQueue, QueuedBatch, StepPart
from meshinfer.pipeline.nan_watch import NanWatch
from meshinfer.pipeline.seat_loop import IDLE_SECONDS, WARM_UP_TOKENS
from meshinfer.transport.certificates import fingerprint
from meshinfer.wire.embeddings import EmbedderInput
from meshinfer.wire.frames import Frame, Tensor, TensorSpec
from meshinfer.wire.records import (
    MAX_OPEN_BATCHES,
    MAX_RECORD_BYTES,
    MAX_VECTOR_BYTES,
    ORIGIN_RECORDS,
    BatchVectors,
    CancelSession,
    EmbedBatch,
    SessionFailed,
)
from meshinfer.wire.runner_control import GiveWay, Linked, LoadSeat, OriginGone, Rebind, RunnerMessage

log = logging.getLogger(__name__)


class EmbedderLoop:
    """Serves an embedding model or a reranker. `run` is called once per epoch.

    Args:
        embedder: the loaded model.
        mailbox: messages from the other threads.
        progress: the counters that heartbeats report, and the clock.
        tell: sends a message to the agent, without waiting.
        reporting_out_of_memory: a context that converts the engine's allocation failures to OutOfMemory.
    """

    def __init__(
        self,
        embedder: Embedder,
        mailbox: Mailbox,
        progress: RunnerCounters,
        tell: Callable[[RunnerMessage], None],
        reporting_out_of_memory: Callable[[], AbstractContextManager[None]] = nullcontext,
        watch: NanWatch | None = None,
    ) -> None:
        self._watch = watch
        self._embedder = embedder
        self._mailbox = mailbox
        self._progress = progress
        self._send_to_agent = tell
        self._reporting_out_of_memory = reporting_out_of_memory
        self._queue = EmbedderQueue()
        self._origins: dict[str, Channel] = {}
        """The channels to origins, by certificate fingerprint."""

    def run(self, load: LoadSeat) -> Rebind:
        """Serve embedding batches until the agent assigns this runner to a new epoch, and return that `Rebind`.

        Raises:
            OutOfMemory: the model has to be placed again.
        """
        self._send_to_agent(Linked(load.epoch))
        self._count()
        if not self._progress.steps:
            self._embed([EmbedderInput((0,) * min(WARM_UP_TOKENS, self._embedder.max_tokens))])
        while True:
            wait_seconds = min(IDLE_SECONDS, max(0.0, self._queue.due_at() - self._progress.clock()))
            for handled in range(ORIGINS_LANE_RECORDS):
                if (mail := self._mailbox.take(0 if handled else wait_seconds)) is None:
                    break
                if isinstance(mail, Rebind):
                    for channel in list(self._origins.values()):
                        channel.finish("its epoch is over")
                        self._forget(channel)
                    return mail
                self._handle(mail)
            self._count()
            if parts := self._queue.next_step(self._progress.clock()):
                self._step(parts)
                self._count()

    # --- incoming messages ----------------------------------------------------------------------

    def _handle(self, mail: Mail) -> None:
        match mail:
            case Opened(channel):
                self._start(channel)
            case Broken(channel=channel) if channel is not None:
                self._forget(channel)
            case Arrived(channel, frame) if self._origins.get(channel.peer) is channel:
                try:
                    self._receive(channel, frame)
                except ProtocolError as error:
                    channel.end(f"the peer sent an invalid frame: {error}")
            case OriginGone(certificate_der) if origin := self._origins.get(fingerprint(certificate_der)):
                origin.end("its node has vanished")
            case GiveWay(is_on):
                self._queue.gives_way = is_on
            case _:
                pass

    def _start(self, channel: Channel) -> None:
        if channel.role != "origin":
            channel.end("an embedder has no other seats")
            return
        if (before := self._origins.get(channel.peer)) is not None:
            before.end("the same origin has opened another")
        self._origins[channel.peer] = channel
        channel.start(
            0,
            lambda frame: self._mailbox.put(Arrived(channel, frame)),
            lambda reason: self._mailbox.put(Broken("origin", channel.seat, reason, channel)),
        )

    def _forget(self, channel: Channel) -> None:
        if self._origins.get(channel.peer) is channel:
            del self._origins[channel.peer]
        self._queue.remove_if(lambda batch: batch.channel is channel)

    def _receive(self, channel: Channel, frame: Frame) -> None:
        record = ORIGIN_RECORDS.decode(frame.control, MAX_RECORD_BYTES)
        if isinstance(record, CancelSession):
            self._queue.remove_if(lambda each: each.channel is channel and each.record.session_id == record.session_id)
        elif not isinstance(record, EmbedBatch):
            _fail(channel, record.session_id, BadInput("this model computes embeddings, and generates no text"))
        else:
            try:
                self._check(record, channel)
            except MeshinferError as error:
                _fail(channel, record.session_id, error)
            else:
                self._queue.add(QueuedBatch(record, channel))

    def _check(self, record: EmbedBatch, channel: Channel) -> None:
        embedder = self._embedder
        if sum(batch.channel is channel for batch in self._queue.batches) >= MAX_OPEN_BATCHES:
            raise QueueFull(f"{MAX_OPEN_BATCHES} batches of this origin are waiting")
        if 4 * embedder.dimensions * len(record.inputs) > MAX_VECTOR_BYTES:
            raise BadInput(f"a batch of {len(record.inputs)} inputs", expected=f"{MAX_VECTOR_BYTES} bytes of vectors")
        for each in record.inputs:
            if (count := len(each.token_ids)) > embedder.max_tokens:
                raise BadInput(f"an input has {count} tokens", expected=f"at most {embedder.max_tokens}")
            if (largest := max(each.token_ids)) >= embedder.vocab_size:
                raise BadInput(f"token id {largest}", expected=f"ids below {embedder.vocab_size}")
            if each.second_start > count:
                raise BadInput(f"a second text at token {each.second_start}", expected=f"at most at {count}")

    # --- steps ----------------------------------------------------------------------------------

    def _step(self, parts: Sequence[StepPart]) -> None:
        began = self._progress.clock()
        try:
            vectors = self._embed([each for part in parts for each in part.inputs])
        except OutOfMemory:
            raise
        except Exception as error:  # one bad input must not end the runner, and with it every other request
            failure = error if isinstance(error, MeshinferError) else unexpected_error(error)
            if isinstance(failure, EngineFault):
                raise
            if len(parts) > 1:  # rerun each batch alone to find the one that fails
                for part in parts:
                    self._step([part])
                return
            log.exception("a batch failed")
            batch = parts[0].batch
            self._queue.remove(batch)
            _fail(batch.channel, batch.record.session_id, failure)
            return
        now, start = self._progress.clock(), 0
        self._queue.charge(parts, now - began, now)
        for batch, inputs, tokens in parts:
            end = start + 4 * self._embedder.dimensions * len(inputs)
            batch.vectors.append(vectors[start:end])
            batch.computed += len(inputs)
            self._progress.tokens += tokens
            start = end
            if batch.computed == len(batch.record.inputs):
                self._queue.remove(batch)
                send_record(batch.channel, BatchVectors(batch.record.session_id, b"".join(batch.vectors)))

    def _embed(self, inputs: Sequence[EmbedderInput]) -> bytes:
        lengths = [len(each.token_ids) for each in inputs]
        self._progress.begin_step(sum(lengths), max(lengths))
        try:
            with self._reporting_out_of_memory():
                vectors = self._embedder.embed(inputs)
            if self._watch:
                self._watch.check([Tensor(TensorSpec("float32", (len(vectors) // 4,)), memoryview(vectors))])
            self._progress.end_step(decode=False)
        finally:
            self._progress.be_idle()
        return vectors

    def _count(self) -> None:
        memory, progress = self._embedder.read_memory(), self._progress
        progress.sessions = len(self._queue.batches)
        progress.active_bytes, progress.peak_engine_bytes = memory.active, memory.peak
        progress.weight_bytes = memory.active


def _fail(channel: Channel, session_id: SessionId, error: MeshinferError) -> None:
    send_record(channel, SessionFailed(session_id, error.code, str(error)[:2048]))
