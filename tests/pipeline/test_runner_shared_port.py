"""A runner whose own port is blocked serves a request whose connection arrives at its agent's port."""

from __future__ import annotations

import secrets
import socket
from functools import partial
from pathlib import Path

import pytest
import trio

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.seats.runner_process import RunnerProcess
from meshinfer.topology.placement import Placement, Seat
from meshinfer.transport.certificates import make_certificate
from meshinfer.transport.origin_channel import open_origin_channel
from meshinfer.transport.shared_port import SharedPort
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.records import Token
from meshinfer.wire.runner_control import ExpectChannel, Linked, LoadSeat, RunnerMessage
from tests.pipeline.pipeline_kit import EPOCH, INSTANCE, LAYERS, PATIENCE, plain_greedy, session, write_tiny_llama


@pytest.mark.slow
async def test_answer_arrives_through_the_agents_port(tmp_path: Path) -> None:
    model = write_tiny_llama(tmp_path / "tiny")
    seats = (Seat(NodeId("node"), 0, LAYERS),)
    placement = Placement(ModelId("tiny"), "digest", LAYERS, "pipeline", "libp2p", 256, 1, seats)
    shared, own, linked = SharedPort(), make_certificate(), trio.Event()

    async def heard(message: RunnerMessage) -> None:
        if isinstance(message, Linked):
            linked.set()

    async def accept(stream: trio.SocketStream) -> None:
        assert await shared.pass_on(stream.socket)
        await trio.aclose_forcefully(stream)

    runner = await RunnerProcess.start()
    with trio.fail_after(PATIENCE):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(runner.listen, heard)
            await runner.send(LoadSeat(str(model), INSTANCE, EPOCH, placement, 0, "127.0.0.1", 16, 0))
            await linked.wait()
            assert runner.listening is not None
            certificate_der, token = runner.listening.certificate_der, secrets.token_bytes(32)
            shared.open(certificate_der, runner.take_over)
            (listener,) = await nursery.start(partial(trio.serve_tcp, accept, 0, host="127.0.0.1"))
            with socket.create_server(("127.0.0.1", 0)) as closed:
                blocked_port = closed.getsockname()[1]
            await runner.send(ExpectChannel("origin", -1, own.der, token, 60.0))
            port = listener.socket.getsockname()[1]
            offer = ChannelOffer(("127.0.0.1",), blocked_port, certificate_der, token, shared_port=port)
            origin = await open_origin_channel(offer, own, timeout_seconds=10.0)
            await origin.send(session([5, 17, 3], 8))
            answer: list[int] = []
            while len(answer) < 8:
                if isinstance(record := await origin.receive(), Token):
                    answer.append(record.token_id)
            await origin.aclose()
            await runner.stop()
            nursery.cancel_scope.cancel()
    assert answer == plain_greedy(model, [5, 17, 3], 8)
