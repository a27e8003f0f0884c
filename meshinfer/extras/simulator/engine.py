"""Simulated runners and their channels, in one process and in virtual time.

A runner serves its seat with the product's own `pipeline.seat_loop.SeatLoop`: scheduler, batching, prefix cache,
resume, sampling and counters are real. Its engine is exact (`extras.simulator.exact_engine`), so all tokens are known in
advance. Its engine thread and its channels are virtual (`extras.simulator.virtual_seat`). `FakeRunner` stands for the process
around them, `runner/seat_process.py`.

`FakeFabric` connects the runners. It kills, stops and resumes the runners of a node, as `SimNetwork` does with agents.
The simulated network's latency and partitions also apply to channels. Every step is reported to `witness` with its
epoch, so that a test can check which runner ran what.

Not modelled: real memory use and grammars. By default, a decode step takes the same time for any number of sessions.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import trio

from meshinfer.base.errors import OutOfMemory, PeerLost
from meshinfer.base.ids import InstanceId, NodeId, SessionId
from meshinfer.engine.interface.caches import CacheSize
from meshinfer.engine.interface.sampling import Sampler
from meshinfer.extras.simulator.clocks import shared_time, sleep_until_shared
from meshinfer.extras.simulator.exact_embedder import ExactEmbedder
from meshinfer.extras.simulator.exact_images import ExactEncoder
from meshinfer.extras.simulator.fake_channel import FakeChannel, certificate_of
from meshinfer.extras.simulator.network import SimNetwork
from meshinfer.extras.simulator.virtual_seat import (
    TimedStage,
    VirtualChannel,
    VirtualExchange,
    VirtualMailbox,
    VirtualWire,
)
from meshinfer.extras.simulator.virtual_thread import VirtualThread
from meshinfer.pipeline.caching.disk_cache import DiskCache
from meshinfer.pipeline.connections.agent_connection import HEARTBEAT_SECONDS, SLOW_HEARTBEAT_SECONDS
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.connections.mailbox import Broken, Opened
from meshinfer.pipeline.embedder_loop import EmbedderLoop
from meshinfer.pipeline.seat_loop import SeatLoop
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.system.processes import ProcessActivity
from meshinfer.transport.certificates import fingerprint
from meshinfer.transport.dialling import Unanswered
from meshinfer.wire.embeddings import EmbedderInput
from meshinfer.wire.frames import Frame, FrameKind
from meshinfer.wire.images import Image
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.records import (
    MAX_RECORD_BYTES,
    ORIGIN_RECORDS,
    RUNNER_RECORDS,
    GrammarReady,
    OpenSession,
    OriginRecord,
    UseGrammar,
)
from meshinfer.wire.runner_control import (
    AgentMessage,
    BePatient,
    ClearCache,
    DialChannel,
    ExpectChannel,
    FilesStored,
    GiveWay,
    LinkSample,
    Listening,
    Loaded,
    Loading,
    LoadSeat,
    OriginGone,
    PrepareEngine,
    Rebind,
    RunnerFailed,
    RunnerMessage,
    SlowHeartbeats,
    StopRunner,
    TakeConnection,
)
from meshinfer.wire.steps import StepControl

DIAL_SECONDS = 2.0
"""Time limit for dialling. Real runners wait longer for a runner that is loading."""


@dataclass(frozen=True, slots=True)
class FakeSpeed:
    """The speed of a fake runner."""

    start_seconds: float = 0.5
    load_seconds: float = 1.0
    step_seconds: float = 0.01
    """Duration of a decode step on one stage."""
    prefill_seconds_per_token: float = 0.0
    """Prefill time per prompt token on one stage."""
    embed_seconds_per_token: float = 0.0005
    slice_seconds: float = 0.2
    """Duration of one slice (unit of work) of an image's encoding."""


@dataclass(frozen=True, slots=True)
class Step:
    """One stage's part of a step."""

    node_id: NodeId
    instance_id: InstanceId
    epoch: int
    """The epoch of the step, which is also the runner's. A runner refuses steps of other epochs."""
    seat_index: int
    session_id: SessionId
    start: int
    """Position of the first token."""
    tokens: int


class FakeFabric:
    """All fake runners, and the connections between them."""

    def __init__(self, network: SimNetwork, speed: FakeSpeed | None = None) -> None:
        self.network = network
        self.speed = speed or FakeSpeed()
        self.witness: Callable[[Step], None] = lambda _: None
        """Called after each stage's part of a step."""
        self.encoded: list[tuple[NodeId, Image]] = []
        """A log of (node, image), with an entry for each time that a vision encoder starts on an image."""
        self.embedded: Callable[[NodeId, Sequence[EmbedderInput]], None] = lambda _node, _inputs: None
        """Called after each step of an embedder."""
        self.slowdowns: dict[NodeId, float] = {}
        """For each throttled node, the factor by which its steps take longer."""
        self.step_seconds: Callable[[NodeId, range, StepControl], float] | None = None
        """If set, returns the duration of a step on a node's layers, and overrides `speed`."""
        self.seat_seconds: Callable[[LoadSeat, range, StepControl], float] | None = None
        """If set, returns the duration of a step from its seat and placement, and overrides `step_seconds` and `speed`."""
        self.cache_sizes: Callable[[range], Sequence[CacheSize]] | None = None
        """If set, returns the KV cache sizes that a stage with the given layers reports, in place of the exact engine's."""
        self.recurrent_models: set[str] = set()
        """Ids of the models whose caches cannot be truncated."""
        self.overlaps_steps: Callable[[NodeId], bool] = lambda _node: False
        """Whether a node's runners submit steps ahead, as they do on a GPU."""
        self.parallel_drafts = 0
        """See `EngineStage.parallel_drafts`."""
        self.sampler: Sampler | None = None
        """Chooses the tokens instead of the exact engine."""
        self.block_stores: dict[NodeId, BlockStore] = {}
        """Each node's prefix cache on disk. It outlives the node's agent."""
        self.load_failure: Callable[[NodeId], RunnerFailed | str | None] = lambda _node: None
        """A hook that injects load failures, called at the end of each load.

        It returns an error for the runner to report, a string with the reason for a silent crash, or None for success.
        """
        self._listeners: dict[int, FakeRunner] = {}
        self._stopped: dict[NodeId, trio.Event] = {}
        """Stopped nodes, each with the event that is set when it resumes."""
        self._next_port = 20000

    def start_runner(self, node_id: NodeId) -> Callable[[], Awaitable[FakeRunner]]:
        """The node's implementation of `ThisNode.start_runner`."""

        async def start() -> FakeRunner:
            runner = FakeRunner(self, node_id, self._next_port)
            self._next_port += 1
            self._listeners[runner.port] = runner
            return runner

        return start

    def open_channel(self, origin: NodeId) -> Callable[[ChannelOffer], Awaitable[FakeChannel]]:
        """The node's implementation of `ThisNode.open_channel`."""

        async def dial(offer: ChannelOffer) -> FakeChannel:
            runner, relay = await self.dial_by_any_route(origin, offer)
            return FakeChannel(runner, origin, relay)

        return dial

    async def dial(self, source: NodeId, offer: ChannelOffer) -> FakeRunner:
        """Connect from `source` to the offered runner, which takes one round trip.

        Raises:
            Unanswered: no answer in time.
            PeerLost: no runner listens there, or it does not expect the token.
        """
        return (await self.dial_by_any_route(source, offer))[0]

    async def dial_by_any_route(self, source: NodeId, offer: ChannelOffer) -> tuple[FakeRunner, NodeId | None]:
        """Connect from `source` to the offered runner; return it and the node that relays the channel, if any."""
        runner, relay = self._listeners.get(offer.port), None
        if runner is not None:
            with trio.move_on_after(DIAL_SECONDS) as scope:
                if offer.ticket:
                    relay = await self.network.routers[source].find(runner.node_id)
                elif source != runner.node_id and not self.network.accepts(runner.node_id):
                    await trio.sleep_forever()
                await self.network.carry(source, runner.node_id, channel=True, relay=relay)
                await self.moves(runner.node_id)
                await self.network.carry(runner.node_id, source, channel=True, relay=relay)
            if scope.cancelled_caught:
                raise Unanswered(f"port {offer.port} did not answer in {DIAL_SECONDS:.0f} s")
        return self.listener(offer), relay

    def listener(self, offer: ChannelOffer) -> FakeRunner:
        """Return the offered runner and consume the offer's single-use token.

        Raises PeerLost if no runner listens on the port, or if the runner does not expect the token.
        """
        runner = self._listeners.get(offer.port)
        if runner is None or runner.dead or offer.token not in runner.expected:
            raise PeerLost(f"nobody who expects us listens on port {offer.port}")
        runner.expected.discard(offer.token)
        return runner

    @property
    def runners(self) -> list[FakeRunner]:
        """All live runners that serve a seat, which excludes standbys."""
        return [runner for runner in self._listeners.values() if runner.is_seated and not runner.dead]

    def runners_of(self, node_id: NodeId) -> list[FakeRunner]:
        """The node's live runners with a seat, without spare ones and standbys."""
        return [runner for runner in self.processes_of(node_id) if runner.is_seated]

    def standbys_of(self, node_id: NodeId) -> list[FakeRunner]:
        return [runner for runner in self.processes_of(node_id) if runner.is_standby]

    def processes_of(self, node_id: NodeId) -> list[FakeRunner]:
        """The node's live runners, including spare ones and standbys."""
        return [runner for runner in self._listeners.values() if runner.node_id == node_id and not runner.dead]

    def kill(self, node_id: NodeId) -> None:
        """Kill all runners of a node."""
        self.resume(node_id)
        for runner in self.processes_of(node_id):
            runner.die("killed")
        for runner in self.runners:
            for channel in [channel for channel in runner.channels if channel.origin == node_id]:
                channel.hang_up()

    def stop(self, node_id: NodeId) -> None:
        """Stop all runners of a node as with SIGSTOP. Their channels stay open."""
        self._stopped.setdefault(node_id, trio.Event())

    def resume(self, node_id: NodeId) -> None:
        event = self._stopped.pop(node_id, None)
        if event is not None:
            event.set()

    async def moves(self, node_id: NodeId) -> None:
        """Wait while the node is stopped."""
        while node_id in self._stopped:
            await self._stopped[node_id].wait()


class FakeRunner:
    """A fake runner. Implements `node.runner.Runner`."""

    def __init__(self, fabric: FakeFabric, node_id: NodeId, port: int) -> None:
        self.node_id = node_id
        self.port = port
        self.dead = ""
        """Why the runner died; empty while it lives."""
        self.expected: set[bytes] = set()
        self.channels: dict[FakeChannel, VirtualChannel] = {}
        """The channels from origins. Maps the origin's end of each channel to the runner's end."""
        self.network = fabric.network
        self.is_seated = self.is_standby = False
        self._fabric = fabric
        self._seat: LoadSeat | None = None
        """The latest seat that the agent has assigned. The engine thread may still be in an earlier epoch."""
        self._stage: TimedStage | None = None
        self._loop: SeatLoop | None = None
        self._thread = VirtualThread(self.moves)
        self._mailbox = VirtualMailbox(self._thread)
        # A timer that stays at zero keeps agents from treating simulated steps as speed measurements.
        self._counters = RunnerCounters(clock=shared_time, timer=lambda: 0.0)
        self._seat_channels: list[VirtualChannel] = []
        self._listening: Listening | None = None
        self._heard = trio.Event()
        self._send_lock = trio.Lock()
        self._inbox_send, self._inbox = trio.open_memory_channel[LoadSeat | DialChannel | Rebind](64)
        self._outbox_send, self._outbox = trio.open_memory_channel[RunnerMessage](1024)
        self._nursery: trio.Nursery | None = None
        self._hangs = self._is_frozen = self._has_slow_heartbeats = False
        self._pause = trio.CancelScope()
        self._started_at = shared_time()
        self._started_here_at = trio.current_time()

    # --- state, for tests -----------------------------------------------------------------------

    @property
    def seat(self) -> LoadSeat | None:
        """The runner's seat; None until its layers are loaded."""
        return self._seat if self._stage else None

    @property
    def sessions(self) -> dict[SessionId, str]:
        """On the first stage: running and waiting sessions, each with the fingerprint of its origin."""
        scheduler = self._loop.scheduler if self._loop else None
        return {each.record.session_id: each.channel.peer for each in scheduler.sessions} if scheduler else {}

    @property
    def held(self) -> dict[int, int]:
        """The number of tokens in each running session's KV cache, by session number."""
        return self._stage.sessions.positions() if self._stage else {}

    @property
    def kept(self) -> int:
        """The number of tokens that stay cached for interrupted sessions, which may be reopened."""
        return self._stage.sessions.tokens_held(-math.inf) if self._stage else 0

    # --- the agent's interface ------------------------------------------------------------------

    @property
    def pid(self) -> int:
        return self.port

    @property
    def is_alive(self) -> bool:
        return not self.dead

    @property
    def started_at(self) -> float:
        return self._started_here_at

    @property
    def activity(self) -> ProcessActivity:
        """The simulated CPU time, which rises to one second during the runner's start, however long that lasts."""
        seconds = self._fabric.speed.start_seconds
        runs = seconds and not self._is_frozen
        return ProcessActivity(min(1.0, (shared_time() - self._started_at) / seconds) if runs else 0.0)

    @property
    def listening(self) -> Listening | None:
        return self._listening

    @property
    def heard(self) -> trio.Event:
        return self._heard

    async def send(self, message: AgentMessage) -> None:
        async with self._send_lock:  # keeps the order, as in a real runner
            await trio.lowlevel.checkpoint()
            self._take(message)

    async def take_over(self, connection: socket.socket) -> None:
        """Close the passed connection, because simulated networks have no sockets."""
        connection.close()

    def _take(self, message: AgentMessage) -> None:
        if self.dead:
            raise trio.BrokenResourceError
        match message:
            case ExpectChannel(token=token):
                self.expected.add(token)
            case OriginGone() | ClearCache() | GiveWay() | BePatient():
                self._mailbox.put(message)
            case SlowHeartbeats():
                self._has_slow_heartbeats = message.is_on
                self._pause.cancel()
            case StopRunner():
                self.die("stopped")
            case TakeConnection():
                pass  # simulated networks have no sockets to pass
            case FilesStored() | PrepareEngine():
                pass  # simulated layers need neither files nor an engine library
            case LoadSeat() | DialChannel() | Rebind():
                self.is_standby = not isinstance(message, DialChannel) and message.is_standby
                self.is_seated = not self.is_standby
                if isinstance(message, Rebind):
                    self.expected.clear()
                self._inbox_send.send_nowait(message)

    async def listen(self, heard: Callable[[RunnerMessage], Awaitable[None]]) -> str:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if not self.dead:
                nursery.start_soon(self._live)
                nursery.start_soon(self._beat)
                async for message in self._outbox:
                    if isinstance(message, Listening):
                        self._listening = message
                        self._heard.set()
                    await heard(message)
            nursery.cancel_scope.cancel()
        return f"its runner was {self.dead}"

    async def stop(self, *, at_once: bool = False) -> None:
        del at_once
        with trio.CancelScope(shield=True):  # a real runner's stop cannot be cancelled either
            await trio.lowlevel.checkpoint()
        self.die("stopped")

    def die(self, why: str) -> None:
        """End the process. Its channels break, and its neighbours notice."""
        if self.dead:
            return
        self.dead = why
        self._outbox_send.close()
        for channel in (*self.channels.values(), *self._seat_channels):
            channel.end(why)

    def run_out_of_memory(self, peak_bytes: int) -> None:
        """End the process as after a failed allocation."""
        self._say(RunnerFailed(OutOfMemory.code, "the device ran out of memory", peak_engine_bytes=peak_bytes))
        self.die("out of memory")

    def large_frame_came(self, seat: int, byte_count: int, seconds: float) -> None:
        """Simulate the arrival of a large frame from that seat, which the runner reports to its agent."""
        self._outbox_send.send_nowait(LinkSample(seat, byte_count, seconds))

    def hang(self, *, frozen: bool = False) -> None:
        """Stop the thread that computes. Heartbeats continue unless the whole process is `frozen`."""
        self._hangs, self._is_frozen = True, frozen
        if self._stage and self._counters.busy_since is None:
            self._counters.begin_step(0)

    async def moves(self) -> None:
        """Wait while the node is stopped. Never returns if the runner hangs."""
        await self._fabric.moves(self.node_id)
        if self._hangs:
            await trio.sleep_forever()

    # --- the runner's tasks ---------------------------------------------------------------------

    async def _live(self) -> None:
        assert self._nursery is not None
        await sleep_until_shared(self._started_at + self._fabric.speed.start_seconds)  # immediate for a spare runner
        await self.moves()
        async for message in self._inbox:
            match message:
                case LoadSeat():
                    self._seat = message
                    self._say(Listening(self.port, b"fake"))
                    self._nursery.start_soon(self._thread.run, partial(self._work, message))
                case Rebind():
                    assert self._seat is not None
                    self._seat = self._seat.rebound(message)
                    self._mailbox.put(message)
                case DialChannel():
                    assert self._seat is not None
                    self._nursery.start_soon(self._dial, message, self._seat)

    async def _beat(self) -> None:
        while not self.dead:
            with trio.CancelScope() as self._pause:
                await trio.sleep(SLOW_HEARTBEAT_SECONDS if self._has_slow_heartbeats else HEARTBEAT_SECONDS)
            await self._fabric.moves(self.node_id)
            if not self._is_frozen:
                self._say(self._counters.heartbeat_with(resident_bytes=1000, peak_process_bytes=0))

    def _say(self, message: RunnerMessage) -> None:
        if not self.dead:
            self._outbox_send.send_nowait(message)

    # --- the engine thread ----------------------------------------------------------------------

    def _work(self, load: LoadSeat) -> None:
        thread, seconds = self._thread, self._fabric.speed.load_seconds
        for tenth in range(10):
            self._say(Loading(tenth, 10, 1))
            thread.sleep(seconds / 10)
        if failure := self._fabric.load_failure(self.node_id):
            if isinstance(failure, RunnerFailed):
                self._say(failure)
            self.die(failure if isinstance(failure, str) else "ended")
            return
        if load.placement.embedder:
            self._say(Loaded(1000, 1000, seconds))
            loop = EmbedderLoop(ExactEmbedder(self._embed), self._mailbox, self._counters, self._say)
            while True:
                load = load.rebound(loop.run(load))
        self._say(Loaded(1000, 1000, seconds, TimedStage.block_format))
        is_recurrent = load.placement.model_id in self._fabric.recurrent_models
        # Use a lambda rather than `partial`, so that it sees the new `load` of each epoch.
        self._stage = TimedStage(
            load, lambda control, tokens: self._compute(load, control, tokens), is_recurrent=is_recurrent
        )
        self._stage.sampler = self._fabric.sampler or self._stage.sampler
        self._stage.is_asynchronous = self._fabric.overlaps_steps(self.node_id) and not self._stage.is_rank
        self._stage.parallel_drafts = self._fabric.parallel_drafts * (load.placement.strategy == "pipeline")
        if self._fabric.cache_sizes:
            seat = load.placement.seats[load.seat_index]
            self._stage.cache_sizes = self._fabric.cache_sizes(range(seat.start, seat.end))
        self._stage.spend_on_layers = lambda layers, position, tokens: self._spend(
            load, layers, StepControl(rows=((0, position, tokens),)), tokens
        )
        if self._stage.vision:
            self._stage.vision = ExactEncoder(self._encode)
        if store := self._fabric.block_stores.get(self.node_id):
            self._stage.use_disk(DiskCache.of_seat(store, load, TimedStage.block_format))
        exchange: Any = partial(VirtualExchange, thread)
        while True:
            parts = self._stage, self._mailbox, self._counters, self._say
            self._loop = SeatLoop(load, *parts, sleep=thread.sleep, exchange=exchange)
            load = load.rebound(self._loop.run())

    def _encode(self, image: Image, index: int) -> None:
        if index == 0:
            self._fabric.encoded.append((self.node_id, image))
        self._thread.sleep(self._fabric.speed.slice_seconds)

    def _embed(self, inputs: Sequence[EmbedderInput]) -> None:
        seconds = self._fabric.speed.embed_seconds_per_token * sum(len(each.token_ids) for each in inputs)
        self._thread.sleep(self._fabric.slowdowns.get(self.node_id, 1.0) * seconds)
        if self._counters.steps and not self.dead:  # do not report the warm-up step
            self._fabric.embedded(self.node_id, inputs)

    def _spend(self, load: LoadSeat, layers: range, control: StepControl, prompt_tokens: int) -> None:
        fabric, share = self._fabric, len(layers) / load.placement.seats[load.seat_index].layers
        seconds = (
            fabric.speed.prefill_seconds_per_token * prompt_tokens * share
            if prompt_tokens
            else fabric.speed.step_seconds
        )
        control = control if control.rows else replace(control, rows=((0, 0, prompt_tokens),))
        if fabric.seat_seconds:
            seconds = fabric.seat_seconds(load, layers, control)
        elif fabric.step_seconds:
            seconds = fabric.step_seconds(self.node_id, layers, control)
        self._thread.sleep(fabric.slowdowns.get(self.node_id, 1.0) * seconds)

    def _compute(self, load: LoadSeat, control: StepControl, prompt_tokens: int) -> None:
        """Simulate the duration of a forward pass, and report the step to the fabric's `witness`."""
        seat = load.placement.seats[load.seat_index]
        self._spend(load, range(seat.start, seat.end), control, prompt_tokens)
        for number, start, tokens in control.rows:
            assert self._stage is not None
            trace = self._stage.sessions.running(number)
            if trace and load == self._seat and not self.dead:  # a step may be under way when its epoch ends
                step = Step(
                    self.node_id, load.instance_id, load.epoch, load.seat_index, trace.session_id, start, tokens
                )
                self._fabric.witness(step)

    # --- channels -------------------------------------------------------------------------------

    async def _dial(self, message: DialChannel, seat: LoadSeat) -> None:
        role = message.role
        try:
            other, relay = await self._fabric.dial_by_any_route(self.node_id, message.offer)
        except PeerLost as error:
            if self._seat is seat:
                self._mailbox.put(Broken(role, message.to_seat, str(error), unanswered=isinstance(error, Unanswered)))
            return
        if self._seat is seat:
            there = VirtualWire(self.network, self.node_id, other.node_id, relay)
            back = VirtualWire(self.network, other.node_id, self.node_id, relay)
            other.connect(VirtualChannel(role, seat.seat_index, "", back.transmit, dialled=False), there)
            self.connect(VirtualChannel(role, message.to_seat, "", there.transmit, dialled=True), back)

    def connect(self, channel: VirtualChannel, incoming: VirtualWire) -> None:
        """Attach this runner's end of a channel between seats, which receives its frames from `incoming`."""
        assert self._nursery is not None
        self._seat_channels = [*(each for each in self._seat_channels if each.is_open), channel]
        self._nursery.start_soon(incoming.carry, channel)
        self._mailbox.put(Opened(channel))
        if self.dead:
            channel.end(self.dead)

    def take_channel(self, channel: FakeChannel) -> None:
        """Accept the channel of an origin."""

        def transmit(frame: Frame | None) -> None:
            if frame is None:
                channel.hang_up()
            else:
                channel.deliver(RUNNER_RECORDS.decode(frame.control, MAX_RECORD_BYTES))

        peer = fingerprint(certificate_of(channel.origin))
        self.channels[channel] = VirtualChannel("origin", -1, peer, transmit, dialled=False)
        self._mailbox.put(Opened(self.channels[channel]))
        if self._nursery is not None and not self.dead:
            self._nursery.start_soon(channel.carry)

    def take(self, record: OriginRecord, channel: FakeChannel) -> None:
        """Handle a record from an origin.

        Grammars are acknowledged but ignored, because the exact engine's tokens are fixed.
        """
        if isinstance(record, UseGrammar):
            channel.deliver(GrammarReady(record.session_id))
        elif end := self.channels.get(channel):
            record = replace(record, has_grammar=False) if isinstance(record, OpenSession) else record
            end.arrive(Frame(FrameKind.RECORD, 0, 0, ORIGIN_RECORDS.encode(record)))

    def origin_lost(self, channel: FakeChannel) -> None:
        """End the sessions of this channel, because its origin has disconnected."""
        if end := self.channels.pop(channel, None):
            end.arrive(None)
