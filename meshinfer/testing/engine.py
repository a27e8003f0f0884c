"""A simulated engine with exactly known answers: runners and their channels in one process, on trio's clock.

Fake runners handle the same control messages and records as real ones, so whole agents can run in a simulation. Their
tokens are known in advance (`testing.exact_answers`).

`FakeFabric` connects the runners. It knows their ports, and kills, stops and resumes the runners of a node as `SimNetwork`
does with agents. Latency and cuts are those of the network. Every step is reported to `witness` with its epoch, so that a
test can check which runner ran what.

Like real runners:
- The first stage gives up a step that gets no answer in time.
- It ends the sessions of an origin that has disconnected or vanished.
- Sessions beyond the placement's concurrency wait, those that have begun before new ones. A full queue refuses sessions.
- Sessions share the KV pool. One that does not fit waits, and the youngest is preempted when they outgrow it.
- While steps are answered, waiting sessions hear that the instance makes progress.
- All ranks of a tensor group run each step, and it ends with the slowest of them.
- A process can be in only one of MLX's rings in its life. The next epoch has to do without.

Not modelled: bandwidth, real memory use (the engine counts the tokens of sessions instead), capacity that is reserved or
given up for answers that have begun, the prefix cache, and batching (sessions run concurrently, each at its own speed).
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

import trio

from meshinfer.base.errors import OutOfMemory, PeerLost
from meshinfer.base.ids import InstanceId, NodeId, SessionId
from meshinfer.testing.clocks import shared_time, sleep_until_shared
from meshinfer.testing.exact_answers import exact_token
from meshinfer.testing.fake_admission import MAX_RETURNING, MAX_WAITING, FakeAdmission, FakeShare
from meshinfer.testing.fake_channel import FakeChannel, certificate_of
from meshinfer.testing.network import SimNetwork
from meshinfer.topology.placement import RING
from meshinfer.topology.seat_channels import dialled_by
from meshinfer.transport.dialling import Unanswered
from meshinfer.wire.messages import ChannelOffer, ChannelRole
from meshinfer.wire.records import (
    CancelSession,
    GrammarReady,
    OpenSession,
    OriginRecord,
    Prefilled,
    SessionFailed,
    Token,
    UseGrammar,
)
from meshinfer.wire.runner_control import (
    AgentMessage,
    ChannelLost,
    DialChannel,
    ExpectChannel,
    FilesStored,
    Heartbeat,
    Linked,
    LinkSample,
    Listening,
    Loaded,
    Loading,
    LoadSeat,
    OriginGone,
    Rebind,
    RunnerFailed,
    RunnerMessage,
    StopRunner,
    TakeConnection,
)

HEARTBEAT_SECONDS = 0.25
"""The same as in real runners."""
PATIENCE_SECONDS = 2.0
"""Minimum time that the first stage waits for a step, as in real runners."""
FIRST_PATIENCE_SECONDS, FIRST_STEPS = 5.0, 3
"""Minimum time for the first steps, and their number, as in real runners."""
UNKNOWN_PATIENCE_SECONDS = 30.0
"""Minimum time for the very first step."""
WARM_UP_TOKENS = 16
"""Tokens of the warm-up step, as in real runners."""
REPORT_SECONDS = 1.0
"""Between two reports to a waiting session, as in real runners."""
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
    """Duration of a prompt token on one stage."""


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
        self.max_waiting, self.max_returning = MAX_WAITING, MAX_RETURNING
        self.slowdowns: dict[NodeId, float] = {}
        """Factors on the duration of steps on throttled nodes."""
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
            return FakeChannel(await self.dial(origin, offer), origin)

        return dial

    async def dial(self, source: NodeId, offer: ChannelOffer) -> FakeRunner:
        """Connect from `source` to the offered runner, which takes one round trip.

        Raises:
            Unanswered: no answer in time.
            PeerLost: no runner listens there, or it does not expect the token.
        """
        runner = self._listeners.get(offer.port)
        if runner is not None:
            with trio.move_on_after(DIAL_SECONDS) as scope:
                await self.network.carry(source, runner.node_id, channel=True)
                await self.moves(runner.node_id)
                await self.network.carry(runner.node_id, source, channel=True)
            if scope.cancelled_caught:
                raise Unanswered(f"port {offer.port} did not answer in {DIAL_SECONDS:.0f} s")
        return self.listener(offer)

    def listener(self, offer: ChannelOffer) -> FakeRunner:
        """Redeem the offer's token. Raises PeerLost if no runner listens there, or it does not expect the token."""
        runner = self._listeners.get(offer.port)
        if runner is None or runner.dead or offer.token not in runner.expected:
            raise PeerLost(f"nobody who expects us listens on port {offer.port}")
        runner.expected.discard(offer.token)
        return runner

    @property
    def runners(self) -> list[FakeRunner]:
        """All live runners with a seat."""
        return [runner for runner in self._listeners.values() if runner.is_seated and not runner.dead]

    def runners_of(self, node_id: NodeId) -> list[FakeRunner]:
        """The node's live runners with a seat, without spare ones."""
        return [runner for runner in self.processes_of(node_id) if runner.is_seated]

    def processes_of(self, node_id: NodeId) -> list[FakeRunner]:
        """The node's live runners, including spare ones."""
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
    """A fake runner. Implements `serving.seats.runner_process.Runner`."""

    def __init__(self, fabric: FakeFabric, node_id: NodeId, port: int) -> None:
        self.node_id = node_id
        self.port = port
        self.dead = ""
        """Why the runner died; empty while it lives."""
        self.expected: set[bytes] = set()
        self.channels: list[FakeChannel] = []
        self.network = fabric.network
        self.sessions: dict[SessionId, tuple[FakeChannel, trio.CancelScope]] = {}
        """On the first stage: running and waiting sessions, each with its origin's channel and its cancel scope."""
        self.held: dict[SessionId, int] = {}
        """Tokens in the KV cache of each session that has not ended."""
        self._kept: dict[SessionId, int] = {}
        """The same for interrupted sessions, until they are reopened."""
        self.is_seated = False
        self._fabric = fabric
        self._seat: LoadSeat | None = None
        self._neighbours: dict[tuple[ChannelRole, int], FakeRunner] = {}
        """The runners that this one has dialled, by role and seat."""
        self._diallers: list[FakeRunner] = []
        """The runners that have dialled this one."""
        self._was_in_ring = False
        self._listening: Listening | None = None
        self._heard = trio.Event()
        self._send_lock = trio.Lock()
        self._inbox_send, self._inbox = trio.open_memory_channel[AgentMessage](64)
        self._outbox_send, self._outbox = trio.open_memory_channel[RunnerMessage](1024)
        self._nursery: trio.Nursery | None = None
        self._places = FakeAdmission()
        """On the first stage: limits the running sessions."""
        self._shares: dict[FakeShare, tuple[SessionId, FakeChannel]] = {}
        """On the first stage: those of running and waiting sessions."""
        self._reported_at = 0.0
        self._tokens = 0
        self._steps = 0
        self._steps_led = 0
        """Steps in this epoch as the first stage."""
        self._usual_seconds = 0.0
        """Duration of a decode step; 0 before the first one."""
        self._broken = False
        self._hangs_since: float | None = None
        self._is_frozen = False
        self._started_at = shared_time()
        self._started_here_at = trio.current_time()

    # --- the agent's interface ------------------------------------------------------------------

    @property
    def seat(self) -> LoadSeat | None:
        """The runner's seat; None until its layers are loaded."""
        return self._seat

    @property
    def kept(self) -> int:
        """Tokens of interrupted sessions that may be reopened."""
        return sum(self._kept.values())

    @property
    def preemptions(self) -> int:
        """How often this first stage has preempted a session."""
        return self._places.preemptions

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
        """Simulated networks have no sockets."""
        connection.close()

    def _take(self, message: AgentMessage) -> None:
        if self.dead:
            raise trio.BrokenResourceError
        match message:
            case ExpectChannel(token=token):
                self.expected.add(token)
            case OriginGone(certificate_der):
                for channel in [one for one in self.channels if certificate_of(one.origin) == certificate_der]:
                    channel.hang_up()
                    self.origin_lost(channel)
            case StopRunner():
                self.die("stopped")
            case TakeConnection():
                pass  # see `take_over`
            case FilesStored():
                pass  # its layers need no files
            case LoadSeat() | DialChannel() | Rebind():
                self.is_seated = True
                self._inbox_send.send_nowait(message)

    async def listen(self, heard: Callable[[RunnerMessage], Awaitable[None]]) -> str:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if not self.dead:
                nursery.start_soon(self._live)
                nursery.start_soon(self._beat)
                nursery.start_soon(self._watch)
                async for message in self._outbox:
                    if isinstance(message, Listening):
                        self._listening = message
                        self._heard.set()
                    await heard(message)
            nursery.cancel_scope.cancel()
        return f"its runner was {self.dead}"

    async def stop(self, *, at_once: bool = False) -> None:
        del at_once
        with trio.CancelScope(shield=True):  # as in a real runner
            await trio.lowlevel.checkpoint()
        self.die("stopped")

    def die(self, why: str) -> None:
        """End the process. Its channels break, and its neighbours notice."""
        if self.dead:
            return
        self.dead = why
        self._outbox_send.close()
        for channel in self.channels:
            channel.hang_up()

    def run_out_of_memory(self, peak_bytes: int) -> None:
        """End the process as after a failed allocation."""
        self._say(RunnerFailed(OutOfMemory.code, "the device ran out of memory", peak_engine_bytes=peak_bytes))
        self.die("out of memory")

    def large_frame_came(self, seat: int, byte_count: int, seconds: float) -> None:
        """Simulate the arrival of a large frame from that seat, which the runner reports to its agent."""
        self._outbox_send.send_nowait(LinkSample(seat, byte_count, seconds))

    def hang(self, *, frozen: bool = False) -> None:
        """Stop the thread that computes. Heartbeats continue unless the whole process is `frozen`."""
        self._hangs_since, self._is_frozen = shared_time(), frozen

    # --- the runner's tasks ---------------------------------------------------------------------

    async def _live(self) -> None:
        speed = self._fabric.speed
        await sleep_until_shared(self._started_at + speed.start_seconds)  # immediate for a spare runner
        await self.moves()
        async for message in self._inbox:
            match message:
                case LoadSeat():
                    self._say(Listening(self.port, b"fake"))
                    for tenth in range(10):
                        self._say(Loading(tenth, 10, 1))
                        await self._pause(speed.load_seconds / 10)
                    self._say(Loaded(1000, 1000, speed.load_seconds))
                    self._be(message)
                case Rebind(epoch, placement, seat_index):
                    assert self._seat is not None
                    self._drop_sessions("its seat goes on in another epoch")
                    for channel in self.channels:
                        channel.hang_up()
                    self.channels.clear()
                    self._be(replace(self._seat, epoch=epoch, placement=placement, seat_index=seat_index))
                case DialChannel():
                    assert self._nursery is not None
                    self._nursery.start_soon(self._dial, message, self._seat)
                case _:
                    pass

    async def _dial(self, message: DialChannel, seat: LoadSeat | None) -> None:
        try:
            neighbour = await self._fabric.dial(self.node_id, message.offer)
            await self.moves()
        except PeerLost as error:
            if self._seat is seat:
                self._break(message.role, str(error), message.to_seat, unanswered=isinstance(error, Unanswered))
            return
        if seat is not None and self._seat is seat:
            self._neighbours[message.role, message.to_seat] = neighbour
            neighbour._diallers.append(self)  # noqa: SLF001 - one of us
            if len(self._neighbours) == len(dialled_by(seat.placement, seat.seat_index)):
                self._link(seat)

    def _link(self, seat: LoadSeat) -> None:
        """All channels that this seat dials are open."""
        if seat.placement.channel == RING:
            if self._was_in_ring:
                self._break("sums", "a process was in a ring of MLX before")
                return
            self._was_in_ring = True
        self._say(Linked(seat.epoch))

    def _be(self, seat: LoadSeat) -> None:
        self._keep()
        self._seat, self._broken, self._steps_led = seat, False, 0
        self._neighbours.clear()
        self._diallers.clear()
        if not dialled_by(seat.placement, seat.seat_index):
            self._link(seat)

    async def _watch(self) -> None:
        """Detect the death of neighbouring runners."""
        while not self.dead:
            for (role, _), neighbour in list(self._neighbours.items()):
                if neighbour.dead and self.network.passes(neighbour.node_id, self.node_id, channel=True):
                    self._break(role, neighbour.dead)
            if any(one.dead and self.network.passes(one.node_id, self.node_id, channel=True) for one in self._diallers):
                self._diallers.clear()
                self._keep()
            await self._pause(0.02)

    def _break(self, role: ChannelRole, why: str, seat: int = 0, *, unanswered: bool = False) -> None:
        if not self._broken:
            self._broken = True
            self._keep()
            self._neighbours.clear()
            self._drop_sessions(f"the {role} channel broke: {why}")
            assert self._seat is not None
            self._say(ChannelLost(self._seat.epoch, role, seat, why, unanswered))

    async def _beat(self) -> None:
        while not self.dead:
            await trio.sleep(HEARTBEAT_SECONDS)
            await self._fabric.moves(self.node_id)
            # A runner that is not loaded yet cannot hang in a step.
            hangs = self._hangs_since if self._seat is not None else None
            busy = shared_time() - hangs if hangs is not None else 0.0
            if not self._is_frozen:
                cached = sum(self.held.values())
                counts = (
                    self._steps,
                    busy,
                    self._places.taken or len(self.held),  # only the first stage limits sessions
                    self._places.waiting,
                    1000,
                    cached,
                    1000,
                    self._usual_seconds,
                    self._tokens,
                )
                warm_up_tokens = WARM_UP_TOKENS if self._seat is not None else 0
                self._say(Heartbeat(*counts, kept_bytes=self.kept, prompt_seconds=0.01, prompt_tokens=warm_up_tokens))

    def take_channel(self, channel: FakeChannel) -> None:
        """Accept the channel of an origin."""
        self.channels.append(channel)
        if self._nursery is not None and not self.dead:
            self._nursery.start_soon(channel.carry)

    def take(self, record: OriginRecord, channel: FakeChannel) -> None:
        """On the first stage: handle an origin's record."""
        match record:
            case UseGrammar(session_id):  # known answers follow no grammar
                channel.deliver(GrammarReady(session_id))
            case OpenSession() if self._broken:
                channel.deliver(SessionFailed(record.session_id, "peer_lost", "the instance is broken"))
            case OpenSession():
                if self._nursery is not None and not self.dead:
                    self._nursery.start_soon(self._run_session, record, channel)
            case CancelSession(session_id):
                if session_id in self.sessions and self.sessions[session_id][0] is channel:
                    self.sessions[session_id][1].cancel()

    def origin_lost(self, channel: FakeChannel) -> None:
        """End the sessions of this channel, because its origin has disconnected."""
        if channel in self.channels:
            self.channels.remove(channel)
        for owner, scope in list(self.sessions.values()):
            if owner is channel:
                scope.cancel()

    async def _run_session(self, session: OpenSession, head_channel: FakeChannel) -> None:
        seat = self._seat
        if seat is None or session.epoch != seat.epoch:
            head_channel.deliver(SessionFailed(session.session_id, "refused", f"epoch {session.epoch} is stale"))
            return
        if (tokens := len(session.token_ids) + session.max_new_tokens) > seat.placement.pool_tokens:
            what = (
                f"{tokens} tokens; expected at most {seat.placement.pool_tokens}, the size of this instance's KV cache"
            )
            head_channel.deliver(SessionFailed(session.session_id, "bad_input", what))
            return
        places = self._places
        if places.waiting >= (self._fabric.max_returning if session.resumed else self._fabric.max_waiting):
            what = f"{places.taken} sessions run and {places.waiting} wait"
            head_channel.deliver(SessionFailed(session.session_id, "queue_full", what))
            return
        scope = trio.CancelScope()
        self.sessions[session.session_id] = (head_channel, scope)
        token_ids, rank = list(session.token_ids), self._rank(session)
        share = places.share_of(seat.placement.pool_tokens, rank, len(token_ids), session.max_new_tokens)
        self._shares[share] = session.session_id, head_channel
        try:
            with scope:
                while True:
                    async with places.one_of(seat.placement.concurrency, rank, share):
                        await self._compute(seat, session, head_channel, token_ids, share)
                        return
                    self._forget(session.session_id)  # it was preempted
                    share.claim = replace(share.claim, held_tokens=0, was_preempted=True)
                    rank = 0 if len(token_ids) > len(session.token_ids) else rank
        finally:
            del self._shares[share]
            if self.sessions.get(session.session_id, (None, None))[1] is scope:
                del self.sessions[session.session_id]
                self._forget(session.session_id)

    def _rank(self, session: OpenSession) -> int:
        """Priority in the queue, lowest first: sessions that have begun, then other reopened ones, then new ones."""
        has_begun = session.emitted > 0 or (session.resumed and session.session_id in self._kept)
        return 0 if has_begun else 1 if session.resumed else 2

    async def _compute(
        self, seat: LoadSeat, session: OpenSession, head_channel: FakeChannel, token_ids: list[int], share: FakeShare
    ) -> None:
        """Compute the session's further tokens, and append them to `token_ids`."""
        index = session.emitted + len(token_ids) - len(session.token_ids)
        while True:
            start = share.claim.held_tokens
            end = min(start + seat.prefill_chunk_tokens, len(token_ids))
            await self._places.hold(share, end)
            last = await self._step(seat, session.session_id, start, end - start)
            if last is None:
                head_channel.deliver(SessionFailed(session.session_id, "peer_lost", "a stage is gone"))
                return
            self._report_to_waiting()
            if end < len(token_ids):
                head_channel.deliver(Prefilled(session.session_id, end, len(token_ids)))
                continue
            token = exact_token(token_ids, session.sampling.seed)
            token_ids.append(token)
            done = index + 1 - session.emitted
            finish = "stop" if token in session.stop_token_ids else ""
            finish = finish or ("length" if done >= session.max_new_tokens else "")
            record = Token(session.session_id, index, token, finish)  # type: ignore[arg-type]
            for channel in last.channels:
                if channel.origin == head_channel.origin:
                    channel.deliver(record)
            self._tokens += 1
            index += 1
            if finish:
                return
            share.claim = replace(share.claim, tokens=len(token_ids), left_tokens=session.max_new_tokens - done)

    def _report_to_waiting(self) -> None:
        if shared_time() - self._reported_at >= REPORT_SECONDS:
            self._reported_at = shared_time()
            for share, (session_id, channel) in self._shares.items():
                if self._places.is_waiting(share):
                    channel.deliver(Prefilled(session_id, 0, share.claim.tokens, waiting=True))

    def _forget(self, session_id: SessionId) -> None:
        """On the first stage: free an ended session. Each stage tells the next one, unless that is dead or cut off."""
        told: list[FakeRunner] = [self]
        for runner in told:
            if not runner.dead:
                runner.held.pop(session_id, None)
                told += [
                    following
                    for (role, _), following in runner._neighbours.items()  # noqa: SLF001 - one of us
                    if role == "activations" and self.network.passes(runner.node_id, following.node_id, channel=True)
                ]

    def _keep(self) -> None:
        """Keep the caches of all sessions after the pipeline broke, because they may be reopened."""
        self._kept |= self.held
        self.held.clear()

    async def _step(self, seat: LoadSeat, session_id: SessionId, start: int, tokens: int) -> FakeRunner | None:
        """Run `tokens` tokens through all stages. Returns the last stage, or None if a stage is gone."""
        speed = self._fabric.speed
        seconds = speed.step_seconds if tokens == 1 else speed.prefill_seconds_per_token * tokens
        stages = seat.placement.stages
        patience = PATIENCE_SECONDS if self._steps_led >= FIRST_STEPS else FIRST_PATIENCE_SECONDS
        patience = patience if self._steps_led else UNKNOWN_PATIENCE_SECONDS
        with trio.move_on_after(patience + 5 * seconds * len(stages)):
            source = runner = self
            for index, stage in enumerate(stages):
                others = [source._neighbours.get(("activations", rank)) for rank in stage[1:]]
                steps = [
                    (rank, Step(rank.node_id, seat.instance_id, seat.epoch, each, session_id, start, tokens))
                    for rank, each in zip((runner, *others), stage, strict=True)
                    if rank is not None
                ]
                if len(steps) < len(stage) or not await _run_ranks(steps, seconds) or self.dead:
                    return None
                if index + 1 < len(stages):
                    following = runner._neighbours.get(("activations", stages[index + 1][0]))
                    if following is None:
                        return None
                    await self.network.carry(runner.node_id, following.node_id, channel=True)
                    source, runner = runner, following
            await self.network.clear(runner.node_id, self.node_id, channel=True)
            self._steps_led += 1
            return runner
        await self.moves()
        if self._seat is seat:
            self._break("activations", f"a step had no answer for {patience:.0f} s")
        return None

    async def run_stage(self, step: Step, seconds: float) -> bool:
        """Run this seat's part of a step. Returns whether it can."""
        slowdown = self._fabric.slowdowns.get(self.node_id, 1.0)
        await self._pause(seconds * slowdown)
        seat = self._seat
        if self.dead or self._broken or seat is None or seat.epoch != step.epoch:
            return False
        self._kept.pop(step.session_id, None)
        self.held[step.session_id] = step.start + step.tokens
        self._steps += 1
        self._usual_seconds = 0.01 * slowdown if step.tokens == 1 else self._usual_seconds
        self._fabric.witness(step)
        return True

    def _drop_sessions(self, why: str) -> None:
        for session_id, (channel, scope) in list(self.sessions.items()):
            scope.cancel()
            channel.deliver(SessionFailed(session_id, "peer_lost", why))

    async def moves(self) -> None:
        """Wait while the node is stopped. Never returns if the runner hangs."""
        await self._fabric.moves(self.node_id)
        if self._hangs_since is not None:
            await trio.sleep_forever()

    async def _pause(self, seconds: float) -> None:
        await trio.sleep(seconds)
        await self.moves()

    def _say(self, message: RunnerMessage) -> None:
        if not self.dead:
            self._outbox_send.send_nowait(message)


async def _run_ranks(steps: Sequence[tuple[FakeRunner, Step]], seconds: float) -> bool:
    """Run a step on all ranks of a stage at once. Returns whether all can."""
    if len(steps) == 1:
        ((runner, step),) = steps
        return await runner.run_stage(step, seconds)
    ran: list[bool] = []

    async def run(runner: FakeRunner, step: Step) -> None:
        ran.append(await runner.run_stage(step, seconds))

    async with trio.open_nursery() as nursery:
        for each in steps:
            nursery.start_soon(run, *each)
    return all(ran)
