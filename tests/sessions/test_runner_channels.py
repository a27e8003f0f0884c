"""Channels that do not work are closed, and the error names the node that caused it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from meshinfer.base.errors import BadInput, MeshinferError, PeerLost
from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId
from meshinfer.base.timeouts import Timeouts
from meshinfer.placement.instance_choice import WarmInstances
from meshinfer.sessions.answering import Answering
from meshinfer.sessions.events import EventStream
from meshinfer.sessions.runner_channels import InstanceChannels, RunnerChannels
from meshinfer.topology.cache_rules import CacheRules
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.transport.origin_channel import PIECE_BYTES, STALL_SECONDS, OriginChannel
from meshinfer.wire.records import (
    CancelSession,
    GrammarReady,
    OpenSession,
    OriginRecord,
    RunnerRecord,
    Sampling,
    SessionFailed,
    UseGrammar,
)

FIRST, LAST, RANK = NodeId("a-first"), NodeId("b-last"), NodeId("c-rank")
INSTANCE: Any = SimpleNamespace(
    instance_id=InstanceId("i"),
    epoch=1,
    placement=Placement(
        ModelId("tiny"), "d" * 64, 4, "pipeline", DIRECT, 256, 1, (Seat(FIRST, 0, 2), Seat(LAST, 2, 4))
    ),
)


def session(number: int, tokens: int = 3) -> OpenSession:
    return OpenSession(SessionId(f"{number:032x}"), INSTANCE.instance_id, 1, (1,) * tokens, 0, 5, (), Sampling(seed=0))


class Channel:
    """Like `transport.origin_channel.OriginChannel`: it sends whole records, one after the other."""

    def __init__(self) -> None:
        self.sent: list[OriginRecord] = []
        self.reads = trio.Event()
        self.reads.set()
        self.closed = trio.Event()
        self.records_out, self._records = trio.open_memory_channel[RunnerRecord](9)

    async def send(self, record: OriginRecord) -> None:
        with trio.move_on_after(STALL_SECONDS) as stalled:
            await self.reads.wait()
        if stalled.cancelled_caught:
            raise PeerLost("the runner took nothing")
        self.sent.append(record)

    async def receive(self) -> RunnerRecord:
        try:
            return await self._records.receive()
        except trio.EndOfChannel:
            raise PeerLost("the runner closed the channel") from None

    async def aclose(self) -> None:
        self.closed.set()
        await trio.lowlevel.checkpoint()


class Mesh:
    """This node and the seat channels of a node with one instance."""

    def __init__(self) -> None:
        self.channels: dict[int, Channel] = {}
        self.refused: set[int] = set()
        self.blamed: list[NodeId] = []
        self.silent: set[NodeId] = set()
        self.seen = (INSTANCE.epoch, "ready")
        """Epoch and state of the instance in this node's view."""
        self.view_changed = trio.Event()
        self.node_id = NodeId("origin")
        self.mesh = self
        self.origin_certificate_der = b""
        self.settings = SimpleNamespace(call_timeout_seconds=1.0, node_wait_seconds=0.0)
        self.blame: Callable[[NodeId], None] = self.blamed.append

    def topology(self) -> Any:
        return SimpleNamespace(by_id={FIRST: 0, LAST: 0, RANK: 0})

    def own_card(self) -> Any:
        return SimpleNamespace(cache_rules=CacheRules())

    def called(self, node: NodeId) -> str:
        return {FIRST: "anna", LAST: "ben", RANK: "cara"}[node]

    def changes(self) -> Any:
        return SimpleNamespace(changed=self._changed)

    async def _changed(self) -> None:
        await self.view_changed.wait()
        self.view_changed = trio.Event()

    async def see(self, epoch: int, state: str) -> None:
        self.seen = epoch, state
        self.view_changed.set()
        await trio.testing.wait_all_tasks_blocked()

    def instances(self) -> list[Any]:
        epoch, state = self.seen
        same = {"instance_id": INSTANCE.instance_id, "placement": INSTANCE.placement}
        return [SimpleNamespace(**same, epoch=epoch, state=state, error="a channel broke")]

    def doubtful(self) -> frozenset[NodeId]:
        return frozenset(self.silent)

    @property
    def timeouts(self) -> Timeouts:
        return Timeouts()

    def out_of_reach(self) -> frozenset[NodeId]:
        return frozenset()

    async def dial(self, _instance: Any, seat: int) -> Channel:
        await trio.lowlevel.checkpoint()
        if INSTANCE.placement.node_ids[seat] in self.silent:
            await trio.sleep_forever()
        if seat in self.refused:
            raise PeerLost(f"seat {seat} is not there")
        self.channels[seat] = Channel()
        return self.channels[seat]


@asynccontextmanager
async def connected(mesh: Mesh) -> AsyncIterator[RunnerChannels]:
    runner_channels = RunnerChannels(cast("Any", mesh), cast("Any", mesh))
    runner_channels._dial = mesh.dial  # type: ignore[method-assign, assignment]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(runner_channels.run)
        await trio.testing.wait_all_tasks_blocked()
        yield runner_channels
        nursery.cancel_scope.cancel()


async def relay(mesh: Mesh, channels: InstanceChannels, records: Any) -> MeshinferError:
    node = cast("Any", mesh)
    answering = Answering(
        cast("Any", SimpleNamespace(emitted_ids=(), scores_prompt=False, takeover=None)),
        EventStream(9),
        node,
        node,
        node,
        WarmInstances(),
    )
    with pytest.raises(MeshinferError) as caught:
        await answering._relay(records, channels)
    return caught.value


async def test_a_cancel_does_not_interrupt_a_prompt_that_is_being_sent(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The cancel is sent next, and a session that the first stage does not know yet needs none."""
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        first_stage = mesh.channels[0]
        channels.open(session(1))
        await trio.testing.wait_all_tasks_blocked()
        first_stage.reads = trio.Event()
        for number in (2, 3, 4):
            channels.open(session(number, tokens=1000))
        await trio.sleep(0.9 * STALL_SECONDS)  # sending the second session reads long
        for number in (1, 3):
            channels.end(session(number).session_id, cancel=True)
        first_stage.reads.set()
        await trio.testing.wait_all_tasks_blocked()
        first, second, fourth = session(1), session(2, tokens=1000), session(4, tokens=1000)
        assert first_stage.sent == [first, second, CancelSession(first.session_id), fourth]
        assert (channels.lost, channels.sessions) == ("", 2)


async def test_a_session_with_a_grammar_is_opened_when_the_last_stage_has_it() -> None:
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        first_stage, last_stage = mesh.channels[0], mesh.channels[1]
        wanted = replace(session(1), token_ids=(1, 2, 3), emitted=2, has_grammar=True)
        records = channels.open(wanted, "start: X")
        await trio.testing.wait_all_tasks_blocked()
        assert (first_stage.sent, last_stage.sent) == ([], [UseGrammar(wanted.session_id, "start: X", (2, 3))])
        await last_stage.records_out.send(GrammarReady(wanted.session_id))
        await trio.testing.wait_all_tasks_blocked()
        assert first_stage.sent == [wanted]
        with pytest.raises(trio.WouldBlock):
            records.receive_nowait()
        channels.end(wanted.session_id, cancel=True)
        await trio.testing.wait_all_tasks_blocked()
        assert first_stage.sent[1:] == last_stage.sent[1:] == [CancelSession(wanted.session_id)]


async def test_many_slow_prompts_all_arrive(autojump_clock: trio.testing.MockClock) -> None:
    """The time limit is for each record, not for all that wait."""
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        here, there = trio.testing.lockstep_stream_pair()
        mesh.channels[0].send = OriginChannel(here).send  # type: ignore[method-assign]
        for number in range(8):
            channels.open(session(number, tokens=PIECE_BYTES))
        read = 0
        with trio.move_on_after(8 * STALL_SECONDS):
            while True:
                read += len(await there.receive_some(PIECE_BYTES))
                await trio.sleep(STALL_SECONDS / 5)
        assert read > 8 * PIECE_BYTES
        assert channels.lost == ""


async def test_a_first_stage_that_stops_reading_loses_the_channels(autojump_clock: trio.testing.MockClock) -> None:
    """Otherwise the runner would keep computing, and would reject the session as open when it is opened again."""
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        mesh.channels[0].reads = trio.Event()
        records = channels.open(session(1))
        with pytest.raises(trio.EndOfChannel):
            await records.receive()
        assert "took nothing" in channels.lost
        await mesh.channels[0].closed.wait()
        await mesh.channels[1].closed.wait()
        # The next session gets new ones.
        again = await runner_channels.get(INSTANCE)
        assert again is not channels
        again.open(session(1))
        await trio.testing.wait_all_tasks_blocked()
        assert mesh.channels[0].sent == [session(1)]


async def test_a_reopened_session_is_cancelled_first() -> None:
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        channels.open(session(1))
        await trio.testing.wait_all_tasks_blocked()
        channels.end(session(1).session_id, cancel=True)
        channels.open(session(1))
        await trio.testing.wait_all_tasks_blocked()
        assert mesh.channels[0].sent == [session(1), CancelSession(session(1).session_id), session(1)]
        assert (channels.lost, await runner_channels.get(INSTANCE) is channels) == ("", True)


async def test_channels_end_when_the_view_reports_its_instance_broken() -> None:
    """When two seats lose each other, no channel of the origin breaks."""
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        records = channels.open(session(1))
        await mesh.see(INSTANCE.epoch, "broken")
        assert "a channel broke" in channels.lost
        with pytest.raises(trio.EndOfChannel):
            await records.receive()


@pytest.mark.parametrize(("epoch", "state"), [(0, "broken"), (2, "placing"), (2, "broken"), (1, "loading")])
async def test_news_of_another_epoch_does_not_end_the_channels(epoch: int, state: str) -> None:
    """News of an older epoch is late, and a newer epoch may never become ready."""
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        await mesh.see(epoch, state)
        assert channels.lost == ""


@pytest.mark.parametrize(("seat", "node", "name"), [(0, FIRST, "anna"), (1, LAST, "ben")])
async def test_connecting_to_a_silent_node_fails_at_once(
    seat: int, node: NodeId, name: str, autojump_clock: trio.testing.MockClock
) -> None:
    mesh = Mesh()
    mesh.silent.add(node)
    async with connected(mesh) as runner_channels:
        with pytest.raises(PeerLost, match=f"node {name} does not answer any more"):
            await runner_channels.get(INSTANCE)
        assert 1 not in mesh.channels or mesh.channels[1].closed.is_set()


async def test_the_last_stage_s_channel_closes_if_the_first_stage_is_missing() -> None:
    mesh = Mesh()
    mesh.refused.add(0)
    async with connected(mesh) as runner_channels:
        with pytest.raises(PeerLost, match="seat 0"):
            await runner_channels.get(INSTANCE)
        assert mesh.channels[1].closed.is_set()


@pytest.mark.parametrize(("seat", "node", "name"), [(0, FIRST, "anna"), (1, LAST, "ben")])
async def test_the_node_whose_channel_broke_is_reported_and_named(
    seat: int, node: NodeId, name: str, autojump_clock: trio.testing.MockClock
) -> None:
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        records = channels.open(session(1))
        mesh.channels[seat].records_out.close()
        error = await relay(mesh, channels, records)
    assert mesh.blamed == [node]
    assert f"node {name}: " in error.what
    assert error.do


async def test_of_a_tensor_group_the_node_that_sends_the_tokens_is_reported() -> None:
    seats = (Seat(FIRST, 0, 2), Seat(LAST, 2, 4, 0, 2), Seat(RANK, 2, 4, 1, 2))
    placement = replace(INSTANCE.placement, strategy="hybrid", seats=seats)
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        instance: Any = SimpleNamespace(**{**vars(INSTANCE), "placement": placement})
        channels = await runner_channels.get(instance)
        mesh.channels[1].records_out.close()
        await trio.testing.wait_all_tasks_blocked()
        assert channels.lost_node == LAST


@pytest.mark.parametrize("code", ["peer_lost", "refused"])
async def test_the_error_names_the_node_that_ended_a_session_and_says_what_to_do(
    code: str, autojump_clock: trio.testing.MockClock
) -> None:
    mesh = Mesh()
    async with connected(mesh) as runner_channels:
        channels = await runner_channels.get(INSTANCE)
        records = channels.open(session(1))
        await mesh.channels[1].records_out.send(SessionFailed(session(1).session_id, code, "killed by SIGKILL"))
        error = await relay(mesh, channels, records)
        assert isinstance(error, PeerLost)
        assert "node ben ended" in error.what
        assert "SIGKILL" in error.what
        assert error.do
        await mesh.channels[0].records_out.send(SessionFailed(session(1).session_id, "bad_input", "513; expected 512"))
        error = await relay(mesh, channels, records)
        assert (type(error), error.what) == (BadInput, "513; expected 512")
