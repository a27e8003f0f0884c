"""Helpers for tests of the data plane: a tiny model on disk, real runner processes, and a fake agent.

The fake agent speaks `wire.runner_control` over socket pairs and creates the channel offers that real agents would
exchange. Processes, TLS and MLX are real.
"""

from __future__ import annotations

import itertools
import json
import queue
import secrets
import struct
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import psutil

from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId
from meshinfer.system.processes import SOCKET_ARGUMENT, module_command, start_child
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import DIRECT, ChannelKind, Placement, Seat
from meshinfer.topology.seat_channels import seat_channels
from meshinfer.transport.certificates import Certificate, make_certificate
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import Listener, dial
from meshinfer.wire.frames import Frame, FrameKind, FrameReader, encode_frame
from meshinfer.wire.messages import ChannelOffer, ChannelRole
from meshinfer.wire.records import (
    MAX_RECORD_BYTES,
    ORIGIN_RECORDS,
    RUNNER_RECORDS,
    CancelSession,
    OpenSession,
    OriginRecord,
    Prefilled,
    RunnerRecord,
    Sampling,
    SessionFailed,
    Token,
)
from meshinfer.wire.runner_control import (
    AGENT_MESSAGES,
    RUNNER_MESSAGES,
    AgentMessage,
    DialChannel,
    ExpectChannel,
    Heartbeat,
    Linked,
    Listening,
    Loaded,
    LoadSeat,
    Rebind,
    RunnerMessage,
    StepsInFlight,
)

PATIENCE = 90.0
"""Time limit for waiting. A runner starts in 3 s alone, and in 30 s together with seven others on two cores."""
INSTANCE = InstanceId("0123456789abcdef")
EPOCH = 7
LAYERS = 6
VOCABULARY = 96
GREEDY = Sampling(seed=0, temperature=0)


def write_tiny_llama(directory: Path, seed: int = 3, layers: int = LAYERS, **changed: Any) -> Path:
    """Write a llama with random weights in mlx-lm's format, a few hundred kilobytes."""
    import mlx.core as mx
    from mlx.utils import tree_flatten
    from mlx_lm.models.llama import Model, ModelArgs

    config = {
        "model_type": "llama", "hidden_size": 32, "num_hidden_layers": layers, "intermediate_size": 64,
        "num_attention_heads": 4, "num_key_value_heads": 2, "rms_norm_eps": 1e-5, "vocab_size": VOCABULARY,
        "tie_word_embeddings": False, "rope_theta": 10000.0, "max_position_embeddings": 4096,
    } | changed  # fmt: skip
    mx.random.seed(seed)
    model = Model(ModelArgs.from_dict(config))
    # Larger than mlx-lm's initial weights, so that rounding differences from batching do not change tokens.
    weights = {name: mx.random.normal(w.shape) * 0.3 for name, w in tree_flatten(model.parameters())}
    directory.mkdir(parents=True)
    mx.save_safetensors(str(directory / "model.safetensors"), weights, {"format": "mlx"})
    index = {"metadata": {}, "weight_map": dict.fromkeys(weights, "model.safetensors")}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    (directory / "config.json").write_text(json.dumps(config))
    return directory


def plain_greedy(directory: Path, prompt: Sequence[int], count: int) -> list[int]:
    """The tokens that mlx-lm generates with the whole model."""
    import mlx.core as mx
    from mlx_lm.generate import generate_step
    from mlx_lm.utils import load_model

    model, _ = load_model(directory)
    return [int(token) for token, _ in generate_step(mx.array(list(prompt)), model, max_tokens=count)]


def session(
    prompt: Sequence[int],
    count: int,
    *,
    sampling: Sampling = GREEDY,
    stop: Sequence[int] = (),
    emitted: int = 0,
    **changed: Any,
) -> OpenSession:
    fields: dict[str, Any] = {
        "session_id": SessionId(secrets.token_hex(16)),
        "instance_id": INSTANCE,
        "epoch": EPOCH,
        "token_ids": tuple(prompt),
        "emitted": emitted,
        "max_new_tokens": count,
        "stop_token_ids": tuple(stop),
        "sampling": sampling,
    } | changed
    return OpenSession(**fields)


class RunnerUnderTest:
    """A runner process, and the agent's end of its socket pair. `code` runs instead of the runner's module."""

    def __init__(self, code: str = "") -> None:
        arguments = "seat", "--fd", SOCKET_ARGUMENT
        command = [sys.executable, "-c", code, *arguments] if code else module_command("meshinfer.runner", *arguments)
        self.process, (self.socket,) = start_child(command, sockets=1, start_new_session=False)
        self._said = threading.Condition()
        self.messages: list[RunnerMessage] = []
        """All messages except heartbeats, in order."""
        self.heartbeats: list[Heartbeat] = []
        self.gone = False
        threading.Thread(target=self._listen, daemon=True).start()

    def send(self, message: AgentMessage) -> None:
        body = AGENT_MESSAGES.encode(message)
        self.socket.sendall(struct.pack(">I", len(body)) + body)

    def wait_for(self, kind: type[Any], matches: Callable[[Any], bool] = lambda _: True) -> Any:
        """Wait for a matching message. Heartbeats only count if they arrive after this call."""
        beats = len(self.heartbeats)

        def found() -> Any:
            source = self.heartbeats[beats:] if kind is Heartbeat else self.messages
            return next((m for m in source if isinstance(m, kind) and matches(m)), None) or self.gone

        with self._said:
            self._said.wait_for(found, PATIENCE)
            result = found()
        assert isinstance(result, kind), f"no {kind.__name__}; it said {self.messages}, code {self.process.poll()}"
        return result

    def wait_for_nth(self, kind: type[Any], count: int) -> None:
        with self._said:
            self._said.wait_for(lambda: self._count(kind) >= count or self.gone, PATIENCE)
        assert self._count(kind) >= count, f"it said {self.messages}, code {self.process.poll()}"

    def _count(self, kind: type[Any]) -> int:
        return sum(isinstance(message, kind) for message in self.messages)

    def wait_exit(self) -> int:
        return self.process.wait(PATIENCE)

    def kill(self) -> None:
        self.process.kill()

    def freeze(self) -> None:
        psutil.Process(self.process.pid).suspend()

    def close(self) -> None:
        self.socket.close()
        self.process.kill()
        self.process.wait()

    def _listen(self) -> None:
        file = self.socket.makefile("rb")
        try:
            while header := file.read(4):
                message = RUNNER_MESSAGES.decode(file.read(struct.unpack(">I", header)[0]))
                with self._said:
                    (self.heartbeats if isinstance(message, Heartbeat) else self.messages).append(message)
                    self._said.notify_all()
        except OSError, ValueError, struct.error:
            pass
        with self._said:
            self.gone = True
            self._said.notify_all()


class OriginUnderTest:
    """An origin with its channels to the first and the last stage, on plain threads."""

    def __init__(self, certificate: Certificate, head: SecureSocket, last: SecureSocket) -> None:
        self.certificate = certificate
        self._channels = [head] if head is last else [head, last]
        self._records: dict[str, queue.Queue[RunnerRecord]] = {}
        self._lock = threading.Lock()
        for channel in self._channels:
            threading.Thread(target=self._read, args=(channel,), daemon=True).start()

    def send(self, record: OriginRecord, *, to_last: bool = False) -> None:
        (data,) = encode_frame(Frame(FrameKind.RECORD, 0, 0, ORIGIN_RECORDS.encode(record)))
        self._channels[-to_last].send_all(data)

    def open(self, record: OpenSession) -> OpenSession:
        self._queue(record.session_id)
        self.send(record)
        return record

    def next_record(self, record: OpenSession) -> RunnerRecord:
        return self._queue(record.session_id).get(timeout=PATIENCE)

    def next_token(self, record: OpenSession) -> Token:
        while True:
            got = self.next_record(record)
            if not isinstance(got, Prefilled):
                assert isinstance(got, Token), got
                return got

    def tokens(self, record: OpenSession) -> list[Token]:
        """All remaining tokens."""
        got = [self.next_token(record)]
        while not got[-1].finish:
            got.append(self.next_token(record))
        return got

    def ids(self, record: OpenSession) -> list[int]:
        return [token.token_id for token in self.tokens(record)]

    def failure(self, record: OpenSession) -> SessionFailed:
        while not isinstance(got := self.next_record(record), SessionFailed):
            pass
        return got

    def cancel(self, record: OpenSession) -> None:
        self.send(CancelSession(record.session_id))

    def close(self) -> None:
        for channel in self._channels:
            channel.shut_down()

    def _queue(self, session_id: str) -> queue.Queue[RunnerRecord]:
        with self._lock:
            return self._records.setdefault(session_id, queue.Queue())

    def _read(self, channel: SecureSocket) -> None:
        reader = FrameReader((FrameKind.RECORD,))
        try:
            while (count := channel.recv_into(reader.buffer())) > 0:
                if (frame := reader.advance(count)) is not None:
                    record = RUNNER_RECORDS.decode(frame.control, MAX_RECORD_BYTES)
                    self._queue(record.session_id).put(record)
        except OSError:
            pass
        channel.close()


class PipelineUnderTest:
    """An instance whose seats are processes on this machine."""

    origin_type: type[OriginUnderTest] = OriginUnderTest

    def __init__(
        self,
        model: Path,
        cuts: Sequence[int] = (),
        *,
        layers: int = LAYERS,
        context: int = 512,
        concurrency: int = 4,
        chunk: int = 16,
        ranks: int = 1,
        channel: ChannelKind = DIRECT,
        in_flight: StepsInFlight | None = None,
        draft: str = "",
        activations: ActivationEncoding = "exact",
        mtp: bool = False,
        engines: Sequence[str] = (),
        kv_cache: Literal["", KvFormat] = "",
    ) -> None:
        bounds = [(*edge, rank) for edge in itertools.pairwise([0, *cuts, layers]) for rank in range(ranks)]
        seats = tuple(Seat(NodeId(f"node{i}"), a, b, rank, ranks) for i, (a, b, rank) in enumerate(bounds))
        if engines:
            seats = tuple(replace(seat, engine=engine) for seat, engine in zip(seats, engines, strict=True))
        strategy = "pipeline" if ranks == 1 else "hybrid" if cuts else "tensor"
        self.placement = Placement(
            ModelId("tiny"), "digest", layers, strategy, channel, context, concurrency, seats, activations=activations
        )
        self.placement = replace(self.placement, mtp=mtp, kv_cache=kv_cache)
        self.epoch = EPOCH
        self.chunk = chunk
        self.in_flight, self.draft = in_flight, draft
        self.runners = [RunnerUnderTest() for _ in seats]
        for index in range(len(seats)):
            self.load(index, model)
        self.link_all()

    def load(self, index: int, model: Path) -> None:
        message = LoadSeat(str(model), INSTANCE, self.epoch, self.placement, index, "127.0.0.1", self.chunk, 0)
        self.runners[index].send(replace(message, in_flight=self.in_flight, draft_path="" if index else self.draft))

    def link_all(self) -> None:
        linked = [sum(isinstance(message, Linked) for message in runner.messages) for runner in self.runners]
        for channel in seat_channels(self.placement):
            self.link(channel.source, channel.target, channel.role)
        for runner, before in zip(self.runners, linked, strict=True):
            runner.wait_for(Loaded)
            runner.wait_for_nth(Linked, before + 1)

    def replace(self, seat: int, model: Path, engine: str = "") -> None:
        """Replace the process of `seat`. The others continue in the next epoch with their loaded layers, as
        `planning.failover.repair` proposes it.
        """
        self.epoch += 1
        seats = list(self.placement.seats)
        seats[seat] = replace(seats[seat], engine=engine or seats[seat].engine)
        self.placement = replace(self.placement, channel=DIRECT, seats=tuple(seats))
        self.runners[seat].close()
        for index, runner in enumerate(self.runners):
            if index != seat:
                runner.send(Rebind(self.epoch, self.placement, index))
        self.runners[seat] = RunnerUnderTest()
        self.load(seat, model)
        self.link_all()

    def expect(self, seat: int, role: ChannelRole, from_seat: int, certificate_der: bytes) -> ChannelOffer:
        return self.expect_of(self.runners[seat], role, from_seat, certificate_der)

    @staticmethod
    def expect_of(runner: RunnerUnderTest, role: ChannelRole, from_seat: int, certificate_der: bytes) -> ChannelOffer:
        listening: Listening = runner.wait_for(Listening)
        token = secrets.token_bytes(32)
        runner.send(ExpectChannel(role, from_seat, certificate_der, token, 60.0))
        return ChannelOffer(("127.0.0.1",), listening.port, listening.certificate_der, token)

    @staticmethod
    def offer_of(
        listener: Listener, own: Certificate, role: ChannelRole, from_seat: int, certificate_der: bytes
    ) -> ChannelOffer:
        """Make the test's own listener expect a channel from this seat."""
        token = secrets.token_bytes(32)
        listener.expect(ExpectChannel(role, from_seat, certificate_der, token, 60.0))
        return ChannelOffer(("127.0.0.1",), listener.port, own.der, token)

    def link(self, one: int, other: int, role: ChannelRole) -> None:
        own: Listening = self.runners[one].wait_for(Listening)
        offer = self.expect(other, role, one, own.certificate_der)
        self.runners[one].send(DialChannel(role, other, offer))

    def dial(self, seat: int, role: ChannelRole, from_seat: int, certificate: Certificate) -> SecureSocket:
        return dial(self.expect(seat, role, from_seat, certificate.der), certificate, PATIENCE)

    def origin(self, certificate: Certificate | None = None) -> OriginUnderTest:
        certificate = certificate or make_certificate()
        last_seat = self.placement.stages[-1][0]
        last = self.dial(last_seat, "origin", -1, certificate)
        head = last if last_seat == 0 else self.dial(0, "origin", -1, certificate)
        return self.origin_type(certificate, head, last)

    def close(self) -> None:
        for runner in self.runners:
            runner.close()
