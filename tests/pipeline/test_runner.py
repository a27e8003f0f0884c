"""Runner processes: access to their channels, lost neighbours, messages of the agent, and short jobs."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import PeerLost, Refused
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.topology.placement import Placement, Seat
from meshinfer.transport.certificates import make_certificate
from meshinfer.transport.origin_channel import open_origin_channel
from meshinfer.transport.secure_socket import SecureSocket
from meshinfer.transport.tls import Listener, dial
from meshinfer.wire.codec import encode
from meshinfer.wire.frames import Frame, FrameKind, Tensor, TensorSpec, encode_frame
from meshinfer.wire.records import Prefilled, Token
from meshinfer.wire.runner_control import (
    ChannelLost,
    DialChannel,
    Heartbeat,
    Linked,
    Listening,
    Loaded,
    Loading,
    LoadSeat,
    Rebind,
    RunnerFailed,
    StopRunner,
)
from meshinfer.wire.steps import CacheOperation, StepControl
from tests import slow_except
from tests.pipeline.pipeline_kit import (
    EPOCH,
    INSTANCE,
    LAYERS,
    PATIENCE,
    PipelineUnderTest,
    RunnerUnderTest,
    plain_greedy,
    session,
    write_tiny_llama,
)
from tests.tools.real_agents.machine_faults import hang, why_not_hang

pytestmark = pytest.mark.ci

REFUSAL_SECONDS = 0.5

StartPipeline = Callable[..., PipelineUnderTest]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_llama(tmp_path_factory.mktemp("models") / "tiny")


@pytest.fixture
def runner() -> Iterator[RunnerUnderTest]:
    runner = RunnerUnderTest()
    yield runner
    runner.close()


@pytest.fixture
def start_pipeline() -> Iterator[StartPipeline]:
    """Starts pipelines whose processes end with the test, also one that fails."""
    with contextlib.ExitStack() as ends:

        def start(model: Path, cuts: Sequence[int] = (), context: int = 512, ranks: int = 1) -> PipelineUnderTest:
            pipeline = PipelineUnderTest(model, cuts, context=context, ranks=ranks)
            ends.callback(pipeline.close)
            return pipeline

        yield start


def load_message(model: Path, seats: int = 1, index: int = 0) -> LoadSeat:
    cuts = [0, LAYERS] if seats == 1 else [0, 3, LAYERS]
    placement = Placement(
        ModelId("tiny"), "digest", LAYERS, "pipeline", "libp2p", 256, 4,
        tuple(Seat(NodeId(f"node{i}"), cuts[i], cuts[i + 1]) for i in range(seats)),
    )  # fmt: skip
    return LoadSeat(str(model), INSTANCE, EPOCH, placement, index, "127.0.0.1", 16, 0)


def test_runner_reports_its_speed_before_the_first_session(start_pipeline: StartPipeline, model: Path):
    """The agent and the first stage need this to limit the time of a first step. The warm-up leaves nothing behind."""
    pipeline = start_pipeline(model, (2, 4))
    for runner in pipeline.runners:
        beat: Heartbeat = runner.wait_for(Heartbeat, lambda beat: beat.prompt_tokens > 0)
        assert beat.prompt_seconds > 0
        assert (beat.step_seconds, beat.sessions, beat.cache_bytes, beat.busy_seconds) == (0.0, 0, 0, 0.0)
    origin = pipeline.origin()
    assert origin.ids(origin.open(session([1, 2], 8))) == plain_greedy(model, [1, 2], 8)


# --- invalid connections --------------------------------------------------------------------------


def test_refused_connections_do_not_affect_sessions(start_pipeline: StartPipeline, model: Path):
    pipeline = start_pipeline(model)
    origin = pipeline.origin()
    expected = make_certificate()
    offer = pipeline.expect(0, "origin", -1, expected.der)
    for stranger in (
        lambda: dial(offer, make_certificate(), REFUSAL_SECONDS),  # another certificate
        lambda: dial(replace(offer, token=os.urandom(32)), expected, REFUSAL_SECONDS),  # another token
    ):
        with pytest.raises((PeerLost, Refused)):
            stranger()
    dial(offer, expected, PATIENCE).close()
    with pytest.raises((PeerLost, Refused)):
        dial(offer, expected, REFUSAL_SECONDS)  # the same token again
    pipeline.expect(0, "origin", -1, make_certificate().der)
    for garbage in (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", os.urandom(5000), b"\x16\x03\x01\xff\xff" + bytes(300), b""):
        with socket.create_connection(("127.0.0.1", offer.port), PATIENCE) as plain:
            plain.sendall(garbage)
    assert origin.ids(origin.open(session([1, 2], 8))) == plain_greedy(model, [1, 2], 8)


def test_origin_with_invalid_frames_is_disconnected(start_pipeline: StartPipeline, model: Path):
    pipeline = start_pipeline(model)
    origin = pipeline.origin()
    record = origin.open(session([1, 2], 200))
    origin.next_token(record)
    for nonsense in (
        os.urandom(100),
        b"MF\x02" + bytes(50),
        encode_frame(Frame(FrameKind.RECORD, 0, 0, b"\xc1"))[0],
        encode_frame(Frame(FrameKind.STEP, EPOCH, 1, encode(StepControl())))[0],
    ):
        liar = pipeline.dial(0, "origin", -1, make_certificate())
        liar.send_all(nonsense)
        assert liar.recv_into(memoryview(bytearray(1)), PATIENCE) == 0
        liar.close()
    assert len(origin.tokens(record)) == 199


async def test_agent_receives_tokens_from_the_last_stage(start_pipeline: StartPipeline, model: Path):
    pipeline = await trio.to_thread.run_sync(start_pipeline, model, (3,))
    me = make_certificate()
    record = session([4, 4, 2], 9)
    with trio.fail_after(PATIENCE):
        last = await open_origin_channel(pipeline.expect(1, "origin", -1, me.der), me, timeout_seconds=PATIENCE)
        head = await open_origin_channel(pipeline.expect(0, "origin", -1, me.der), me, timeout_seconds=PATIENCE)
        await head.send(record)
        tokens = [await last.receive() for _ in range(9)]
        assert [t.token_id for t in tokens if isinstance(t, Token)] == plain_greedy(model, [4, 4, 2], 9)
        assert await head.receive() == Prefilled(record.session_id, 2, 3)
        await head.aclose()
        await last.aclose()


# --- neighbours -----------------------------------------------------------------------------------


class Neighbours:
    """Seat 0 of a pipeline, whose seat 1 is a real runner."""

    def __init__(self, model: Path, runner: RunnerUnderTest) -> None:
        self.runner = runner
        self.certificate = make_certificate()
        self.listener = Listener("127.0.0.1", self.certificate, self._admit)
        runner.send(load_message(model, seats=2, index=1))
        listening: Listening = runner.wait_for(Listening)
        offer = PipelineUnderTest.expect_of(runner, "activations", 0, self.certificate.der)
        self.steps = dial(offer, self.certificate, PATIENCE)
        back = PipelineUnderTest.offer_of(self.listener, self.certificate, "samples", 1, listening.certificate_der)
        runner.send(DialChannel("samples", 0, back))
        runner.wait_for(Linked)

    def _admit(self, _expected: object, secure: SecureSocket) -> None:
        secure.send_all(b"\x01")
        self.answers = secure

    def send(self, frame: Frame) -> None:
        for piece in encode_frame(frame):
            self.steps.send_all(piece)


def step(
    control: StepControl | None = None, number: int = 1, epoch: int = EPOCH, ids: bytes | None = None, **shape: object
) -> Frame:
    """A prefill step with one row of two tokens. Valid unless an argument changes it."""
    new = (CacheOperation("new", 1), CacheOperation("merge", 2, (1,)))
    control = control or StepControl(new, 2, ((1, 0, 2),))
    ids_shape = shape.get("ids_shape", (1, 2))
    carried_shape = shape.get("carried_shape", (1, 2, 32))
    ids_spec = TensorSpec("int32", ids_shape)  # type: ignore[arg-type]
    carried_spec = TensorSpec(str(shape.get("dtype", "float32")), carried_shape)  # type: ignore[arg-type]
    tensors = (
        Tensor(ids_spec, memoryview(ids if ids is not None else bytes(ids_spec.size_bytes))),
        Tensor(carried_spec, memoryview(bytes(carried_spec.size_bytes))),
    )
    return Frame(FrameKind.STEP, epoch, number, encode(control), tensors)


MALFORMED: dict[str, Callable[[], Frame]] = {
    "stale epoch": lambda: step(epoch=EPOCH - 1),
    "a step left out": lambda: step(number=2),
    "an id beyond the vocabulary": lambda: step(ids=(10**6).to_bytes(4, "little") * 2),
    "another kind of frame": lambda: Frame(FrameKind.ANSWER, EPOCH, 1, b""),
}


@pytest.mark.parametrize("name", slow_except(MALFORMED, ["stale epoch"]))
def test_invalid_frame_closes_only_the_channel(model: Path, runner: RunnerUnderTest, name: str):
    neighbours = Neighbours(model, runner)
    neighbours.send(MALFORMED[name]())
    lost: ChannelLost = runner.wait_for(ChannelLost)
    assert (lost.role, lost.seat) == ("activations", 0)
    assert neighbours.steps.recv_into(memoryview(bytearray(1)), PATIENCE) == 0
    runner.wait_for(Heartbeat, lambda beat: beat.cache_bytes == 0 and beat.busy_seconds == 0)
    assert runner.process.poll() is None


# --- loss -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", slow_except([0, 1, 2], [1]), ids=["head", "middle", "last"])
def test_killed_seat_is_reported_at_once(start_pipeline: StartPipeline, model: Path, victim: int):
    pipeline = start_pipeline(model, (2, 4))
    origin = pipeline.origin()
    records = [origin.open(session([n], 400)) for n in range(3)]
    for record in records:
        origin.next_token(record)
    pipeline.runners[victim].kill()
    for record in records:
        assert origin.failure(record).code == "peer_lost"
    for index, survivor in enumerate(pipeline.runners):
        if index != victim:
            survivor.wait_for(ChannelLost)
            survivor.wait_for(Heartbeat, lambda beat: beat.cache_bytes == 0 and beat.sessions == 0)
    if victim == 1:
        lost: ChannelLost = pipeline.runners[0].wait_for(ChannelLost)
        # It notices this on its channel to the lost seat, or because the last seat has lost the same neighbour and
        # closed its channel.
        assert (lost.role, lost.seat) in (("activations", 1), ("samples", 2))
        late = origin.open(session([5], 5))
        assert origin.failure(late).code == "peer_lost"


def test_stopped_seat_is_detected_by_timeout(start_pipeline: StartPipeline, model: Path):
    pipeline = start_pipeline(model, (2, 4))
    origin = pipeline.origin()
    record = origin.open(session([1], 400))
    for _ in range(8):
        origin.next_token(record)
    pipeline.runners[1].freeze()
    lost: ChannelLost = pipeline.runners[0].wait_for(ChannelLost)
    assert (lost.role, lost.seat) == ("samples", 2)
    assert "was not answered within" in lost.reason
    assert (
        origin.failure(record).code == "peer_lost"
    )  # reported by the first stage, or by the last one, which lost the first


# --- its agent ------------------------------------------------------------------------------------


def test_runner_ends_with_its_agent(model: Path, runner: RunnerUnderTest):
    runner.send(load_message(model))
    runner.wait_for(Linked)
    runner.socket.shutdown(socket.SHUT_RDWR)
    assert runner.wait_exit() == 0


def test_spare_runner_stops_on_request(runner: RunnerUnderTest):
    runner.send(StopRunner())
    assert runner.wait_exit() == 0


def test_loaded_layers_are_reused_in_the_next_epoch(start_pipeline: StartPipeline, model: Path):
    pipeline = start_pipeline(model, (3,))
    origin = pipeline.origin()
    left_behind = origin.open(session([1], 400))
    origin.next_token(left_behind)
    pipeline.runners[1].kill()
    assert origin.failure(left_behind).code == "peer_lost"
    pipeline.replace(1, model)
    origin = pipeline.origin()
    assert origin.failure(origin.open(session([1], 4))).code == "refused"  # of the old epoch
    again = session([1, 2, 3], 8, epoch=pipeline.epoch)
    assert origin.ids(origin.open(again)) == plain_greedy(model, [1, 2, 3], 8)
    assert sum(isinstance(message, Loaded) for message in pipeline.runners[0].messages) == 1


@pytest.mark.parametrize("victim", slow_except([0, 1, 2], [0]), ids=["head", "middle", "last"])
def test_reopened_session_is_recomputed_only_by_the_new_seat(start_pipeline: StartPipeline, model: Path, victim: int):
    pipeline = start_pipeline(model, (2, 4))
    origin = pipeline.origin()
    prompt = [(5 * n) % 90 for n in range(70)]
    # Draft tokens in flight would leave a cache entry, which idle stages complete and count.
    record = origin.open(session(prompt, 60, guesses=False))
    got = [origin.next_token(record).token_id for _ in range(8)]
    pipeline.runners[victim].kill()
    while isinstance(more := origin.next_record(record), Token):
        got.append(more.token_id)
    for index, survivor in enumerate(pipeline.runners):
        if index != victim:
            survivor.wait_for(Heartbeat, lambda beat: beat.kept_bytes > 0)
    pipeline.replace(victim, model)
    origin = pipeline.origin()
    again = session(
        [*prompt, *got], 60 - len(got), emitted=len(got), epoch=pipeline.epoch,
        session_id=record.session_id, resumed=True,
    )  # fmt: skip
    assert got + origin.ids(origin.open(again)) == plain_greedy(model, prompt, 60)
    for index, runner in enumerate(pipeline.runners):
        beat: Heartbeat = runner.wait_for(Heartbeat, lambda beat: beat.cache_bytes == 0)
        # A surviving stage may be one token behind the origin, if the lost stage was ahead of it.
        assert beat.recomputed_tokens <= 1 or (index == victim and beat.recomputed_tokens >= 70)


def test_new_epoch_ends_running_sessions(start_pipeline: StartPipeline, model: Path):
    pipeline = start_pipeline(model)
    origin = pipeline.origin()
    record = origin.open(session([1], 400))
    origin.next_token(record)
    pipeline.runners[0].send(Rebind(EPOCH + 1, pipeline.placement, 0))
    assert "epoch 8" in origin.failure(record).what
    pipeline.runners[0].wait_for(Heartbeat, lambda beat: beat.cache_bytes == 0)
    origin = pipeline.origin()
    again = session([9], 6, epoch=EPOCH + 1)
    assert origin.ids(origin.open(again)) == plain_greedy(model, [9], 6)


def test_new_epoch_with_a_larger_pool_keeps_the_prefix_cache(start_pipeline: StartPipeline, model: Path):
    pipeline, prompt = start_pipeline(model, [3], context=16), list(range(1, 61))
    origin = pipeline.origin()
    longer = [*prompt, *origin.ids(origin.open(session(prompt, 4))), *prompt]
    pipeline.epoch, pipeline.placement = EPOCH + 1, replace(pipeline.placement, context_tokens=64, concurrency=2)
    for index, runner in enumerate(pipeline.runners):
        runner.send(Rebind(pipeline.epoch, pipeline.placement, index))
    pipeline.link_all()
    origin = pipeline.origin()
    tokens = origin.tokens(origin.open(session(longer, 4, epoch=pipeline.epoch)))
    assert [token.token_id for token in tokens] == plain_greedy(model, longer, 4)
    assert tokens[0].cached_tokens == 63


@pytest.mark.slow
@pytest.mark.parametrize(("cuts", "ranks"), [((), 1), ((2, 4), 1), ((), 2)], ids=["whole", "pipeline", "tensor"])
def test_sessions_that_outgrow_the_pool_are_answered_in_full(
    start_pipeline: StartPipeline, model: Path, cuts: Sequence[int], ranks: int
):
    origin = start_pipeline(model, cuts, context=48, ranks=ranks).origin()
    prompts = [list(range(first, first + length)) for first, length in ((1, 60), (5, 40), (9, 3), (20, 35), (7, 70))]
    records = [origin.open(session(prompt, 80)) for prompt in prompts]
    assert [origin.ids(record) for record in records] == [plain_greedy(model, prompt, 80) for prompt in prompts]


def test_runner_stops_on_request(model: Path, runner: RunnerUnderTest):
    runner.send(load_message(model))
    runner.wait_for(Loading)
    loaded: Loaded = runner.wait_for(Loaded)
    assert 0 < loaded.active_bytes < loaded.resident_bytes
    runner.send(StopRunner())
    assert runner.wait_exit() == 0


def test_runner_reports_why_loading_failed(tmp_path: Path, runner: RunnerUnderTest):
    runner.send(load_message(tmp_path / "nowhere"))
    failed: RunnerFailed = runner.wait_for(RunnerFailed)
    assert failed.code == "corrupt_model"
    assert "nowhere" in failed.what
    assert runner.wait_exit() == 1


# --- short jobs -----------------------------------------------------------------------------------


def job(*arguments: str) -> tuple[int, dict[str, object]]:
    command = [sys.executable, "-m", "meshinfer.runner", *arguments]
    done = subprocess.run(command, capture_output=True, check=False, timeout=PATIENCE)
    return done.returncode, json.loads(done.stdout.splitlines()[-1])


def test_short_jobs_print_one_line_of_json(model: Path, tmp_path: Path):
    code, card = job("describe", str(model), "tiny")
    assert (code, card["model_id"], len(card["layers"])) == (0, "tiny", LAYERS)  # type: ignore[arg-type]
    code, answer = job("derive", str(tmp_path / "out"), str(tmp_path / "none.gguf"))
    assert code == 1
    assert answer["error"]["what"]  # type: ignore[index]
    code, answer = job("accelerator")
    assert code == 0
    assert {"computes_float32", "accelerator", "device_memory_bytes", "blas"} <= set(answer)


def test_a_short_job_starts_without_the_pipeline():
    code = "import sys, meshinfer.runner.main; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"meshinfer.pipeline", "numpy"} & {*modules}


@pytest.mark.skipif(bool(why_not_hang()), reason=why_not_hang() or "it can")
def test_heartbeats_show_a_hanging_step(start_pipeline: StartPipeline, model: Path, monkeypatch: pytest.MonkeyPatch):
    # With the CPU kernels, a tiny model could be stopped while it builds a graph, and so holds the GIL.
    monkeypatch.setenv("MESHINFER_KERNELS", "off")
    pipeline = start_pipeline(model)
    origin, (runner,) = pipeline.origin(), pipeline.runners
    record = origin.open(session([1, 2], 500))
    origin.next_token(record)
    let_go = hang(runner.process.pid)
    first: Heartbeat = runner.wait_for(Heartbeat, lambda beat: beat.busy_seconds > 1)
    later: Heartbeat = runner.wait_for(Heartbeat, lambda beat: beat.busy_seconds > first.busy_seconds)
    assert later.steps == first.steps
    let_go()
    assert len(origin.tokens(record)) == 499
