"""The runner process that serves a seat: it loads the layers, handles the agent's messages and runs the seat's loop."""

from __future__ import annotations

import logging
import queue
import socket
import sys
import threading
import time
import traceback
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from meshinfer.base.errors import MeshinferError, OutOfMemory, ProtocolError
from meshinfer.base.threads import pause
from meshinfer.engine.interface.library import Engine, find_engine
from meshinfer.models.engine_crashes import unexpected_error
from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.pipeline.connections.agent_connection import AgentConnection
from meshinfer.pipeline.connections.channels import Channels
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import Mailbox
from meshinfer.pipeline.embedder_loop import EmbedderLoop
from meshinfer.pipeline.grammars import GrammarProcess, were_used
from meshinfer.pipeline.nan_watch import NanWatch
from meshinfer.pipeline.seat_loop import SeatLoop, SeatStopped
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.system.processes import SOCKET_ARGUMENT, module_command
from meshinfer.topology.placement import Seat
from meshinfer.wire.runner_control import (
    AgentMessage,
    BePatient,
    ClearCache,
    ConnectionTaken,
    DialChannel,
    ExpectChannel,
    FilesStored,
    GiveWay,
    Loaded,
    Loading,
    LoadSeat,
    OriginGone,
    PrepareEngine,
    Rebind,
    RunnerFailed,
    SlowHeartbeats,
    StopRunner,
    TakeConnection,
)

log = logging.getLogger(__name__)

FLUSH_SECONDS = 1.5
"""Time that a stopping runner has to write its last KV blocks. It must exit within the agent's `STOP_GRACE_SECONDS`."""
_SWITCH_SECONDS = 0.0002
"""How long the thread that writes KV blocks may hold the GIL while a step waits for it. Python's default is 5 ms."""


def be_seat(connection: socket.socket) -> NoReturn:
    """Serve the seat that the agent's `LoadSeat` describes, until the agent is gone or sends StopRunner.

    A pre-started spare process first receives `PrepareEngine`, so that it imports its engine early. Only the engines
    that these messages request are imported.
    """
    sys.setswitchinterval(_SWITCH_SECONDS)
    progress, mailbox = RunnerCounters(), Mailbox()
    agent = AgentConnection(connection, progress)
    first: queue.Queue[PrepareEngine | LoadSeat] = queue.Queue()
    messages = _AgentMessages(mailbox, agent, first)
    agent.start(messages.handle)
    try:
        while isinstance(load := first.get(), PrepareEngine):
            find_engine(load.engine).prepare()
        seat = _seat(load)
        engine = find_engine(seat.engine)
        engine.choose_gpus(only_cpu=not seat.offload.gpus)
        device = engine.prepare()
        log.info("seat %d computes on %s, %s", load.seat_index, device.name, device.operations)
        progress.timer = device.timer
        watch = NanWatch(bool(device.memory_bytes or seat.offload.gpus), progress)
        with engine.reporting_out_of_memory():
            if load.placement.embedder:
                _embed(engine, load, mailbox, progress, agent, messages, watch)
            _work(engine, load, mailbox, progress, agent, messages, watch)
    except MeshinferError as error:
        peak_bytes = error.peak_bytes if isinstance(error, OutOfMemory) else 0
        agent.send(
            RunnerFailed(error.code, error.what[:2048], error.expected[:512], error.do[:512], peak_bytes, error.reason)
        )
    except Exception as error:  # noqa: BLE001 - any error ends this process, and the agent must learn which
        traceback.print_exc()
        reported = unexpected_error(error)
        agent.send(RunnerFailed(reported.code, reported.what[:2048]))
    agent.end_process(1)


class _AgentMessages:
    """Handles the agent's messages, on the thread that receives them."""

    def __init__(self, mailbox: Mailbox, agent: AgentConnection, first: queue.Queue[PrepareEngine | LoadSeat]) -> None:
        self._mailbox = mailbox
        self._agent = agent
        self._first = first
        self._files_stored = threading.Event()
        self._channels: Channels | None = None
        """The runner's channels. None until `LoadSeat` arrives with the address to listen on."""
        self.stage: PipelineStage | None = None
        """The seat's pipeline stage. None until its layers are loaded."""

    def files_pending(self) -> bool:
        """Whether the agent has yet to report that the seat's files are stored."""
        return not self._files_stored.is_set()

    def handle(self, message: AgentMessage) -> None:
        if isinstance(message, StopRunner):
            if self.stage and self.stage.writer and self.stage.writer.has_work:
                self._mailbox.put(message)
                # Give the engine thread time to flush its KV blocks. It normally exits the process before this pause
                # ends, unless a step or the disk is slow.
                pause(FLUSH_SECONDS)
            self._agent.end_process(0)
        elif isinstance(message, PrepareEngine):
            self._first.put(message)
        elif isinstance(message, LoadSeat) == (self._channels is not None):
            raise ProtocolError(f"{type(message).__name__} from the agent", expected="one LoadSeat, then the others")
        elif isinstance(message, LoadSeat):
            self._channels = Channels(message.bind_host, self._mailbox)
            self._agent.send(self._channels.listening)
            self._agent.start_heartbeats()
            self._first.put(message)
        elif self._channels is not None:
            match message:
                case SlowHeartbeats():
                    pass  # never arrives here: `AgentConnection` changes the heartbeat interval itself
                case FilesStored():
                    self._files_stored.set()
                case ExpectChannel():
                    self._channels.expect(message)
                case DialChannel():
                    self._channels.dial(message)
                case Rebind():
                    self._channels.rebind(message)
                case OriginGone() | ClearCache() | GiveWay() | BePatient():
                    self._mailbox.put(message)
                case TakeConnection():
                    if connection := self._agent.take_connection():
                        self._channels.take(connection)
                    self._agent.send(ConnectionTaken())


def _work(
    engine: Engine,
    load: LoadSeat,
    mailbox: Mailbox,
    progress: RunnerCounters,
    agent: AgentConnection,
    messages: _AgentMessages,
    watch: NanWatch,
) -> NoReturn:
    """Load the seat, then run steps. Only this thread may use the engine."""
    began = time.monotonic()
    load.placement.validate()
    seat = _seat(load)
    stage = engine.load(load, partial(_report_loading, agent), messages.files_pending)
    assert isinstance(stage, PipelineStage), "an engine's stage must derive from PipelineStage"
    messages.stage = stage
    memory = stage.read_memory()
    agent.send(Loaded(memory.active, memory.resident, time.monotonic() - began, stage.block_format))
    size = str(stage.vocab_size)
    arguments = "grammar", "--fd", SOCKET_ARGUMENT, "--vocabulary", size, load.model_path
    grammars = GrammarProcess(module_command("meshinfer.runner", *arguments), mailbox.put)
    if seat.end == load.placement.layer_count and were_used(Path(load.model_path), time.time()):
        grammars.start()
    while True:
        # Do not check activations for NaNs under tensor parallelism: all-reduce hides which rank produced a NaN.
        loop = SeatLoop(load, stage, mailbox, progress, agent.send, grammars, watch=watch if seat.ranks == 1 else None)
        # Attach the disk cache only after constructing the loop, whose limits can change llama.cpp's KV format.
        _use_disk(stage, load)
        try:
            rebind = loop.run()
        except SeatStopped:
            stage.keep_sessions()
            if stage.writer:
                stage.writer.flush(FLUSH_SECONDS)
            agent.end_process(0)
        load = _rebound(load, rebind)
        del loop  # Free the loop's buffers before those of the next epoch are allocated.
        engine.rebind(load)


def _embed(
    engine: Engine,
    load: LoadSeat,
    mailbox: Mailbox,
    progress: RunnerCounters,
    agent: AgentConnection,
    messages: _AgentMessages,
    watch: NanWatch,
) -> NoReturn:
    """Load an embedding model or a reranker, then serve its requests."""
    began = time.monotonic()
    embedder = engine.load_embedder(load, partial(_report_loading, agent), messages.files_pending)
    memory = embedder.read_memory()
    agent.send(Loaded(memory.active, memory.resident, time.monotonic() - began))
    loop = EmbedderLoop(embedder, mailbox, progress, agent.send, engine.reporting_out_of_memory, watch)
    while True:
        load = _rebound(load, loop.run(load))


def _report_loading(agent: AgentConnection, done: int, total: int, following: int) -> None:
    agent.send(Loading(done, total, following))


def _rebound(before: LoadSeat, rebind: Rebind) -> LoadSeat:
    after = before.rebound(rebind)
    after.placement.validate()
    if (_seat(after), after.placement.model_digest) != (_seat(before), before.placement.model_digest):
        raise ProtocolError(
            f"a rebinding of layers and rank {_share(_seat(before))} to {_share(_seat(after))}",
            expected="the same layers, rank, model and engine",
        )
    return after


def _use_disk(stage: PipelineStage, load: LoadSeat) -> None:
    """Connect a stage to the node's block store, or reconnect it if a new epoch changed the KV format."""
    before = stage.disk
    if load.cache_path and stage.block_format and not (before and before.kind.format == stage.block_format):
        store = before.store if before else BlockStore(Path(load.cache_path))
        stage.use_disk(DiskCache.of_seat(store, load, stage.block_format))


def _seat(load: LoadSeat) -> Seat:
    """The seat to load, with its `engine` field set explicitly."""
    if load.seat_index >= len(load.placement.seats):
        raise ProtocolError(f"seat {load.seat_index} of {len(load.placement.seats)}", expected="one of the placement")
    seat = load.placement.seats[load.seat_index]
    return replace(seat, engine=load.placement.engine_of(seat))


def _share(seat: Seat) -> tuple[int, int, int, int]:
    return seat.start, seat.end, seat.rank, seat.ranks
