"""An idle node measures unknown speeds, publishes them on its card, and corrects them by real runs."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.extras.simulator.cards import MODEL_DIGEST, MODEL_ID, model_card, node_card
from meshinfer.machine.calibration import LEAST_STEPS
from meshinfer.machine.speed_book import FAILED_AGAIN_SECONDS, SLOW_MODEL_SECONDS
from meshinfer.machine.speed_probe import (
    FINGERPRINT_SECONDS,
    LOOK_SECONDS,
    ProbePorts,
    SpeedProbe,
    step_seconds,
)
from meshinfer.machine.speed_process import ProbeQuestion, _report, machine_fingerprint
from meshinfer.machine.throttling import KEPT_SECONDS
from meshinfer.planning.costs.cost import StageSpeed, decode_time, prefill_time
from meshinfer.planning.costs.measured import UNMEASURED_NODE, node_rates
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.model_card import LayerCard, ModelCard, TensorBytes
from meshinfer.seats.held_seat import SeatKey
from meshinfer.seats.probe_gate import ProbeGate
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import Placement, Seat
from meshinfer.topology.speed import KindSpeed, NodeSpeed
from meshinfer.wire.runner_control import Heartbeat, MeanChunk
from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, MemoryTrial, SpeedReport

SPEED = NodeSpeed(1e9, 1e11, 1e-4, sampling_seconds=1e-4, layer_overhead_seconds=1e-4)
MEASURING_SECONDS = 5.0


async def at_once(work: Callable[[], object]) -> object:
    await trio.lowlevel.checkpoint()
    return work()


class Node:
    """A node whose values the test sets, and whose probes take five seconds."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.wanted = {"q4g64": LayerShape()}
        self.busy = self.is_slowed = False
        self.fingerprint = "m1"
        self.running: dict[SeatKey, tuple[Heartbeat, Placement, ModelCard | None]] = {}
        self.asked: list[ProbeQuestion] = []
        self.ended: list[str] = []
        self.error: MeshinferError | None = None
        self.memory: MemoryTrial | None = None
        self.card: tuple[KindSpeed, ...] = ()
        self.usable: list[int] = []
        self.probe_gate = ProbeGate()
        self.own_card: Callable[[], NodeCard] | None = None
        self.speed = SPEED
        self.load = 0.0
        self.wall_time = 1e9

    async def ask(self, question: ProbeQuestion) -> SpeedReport:
        self.asked.append(question)
        end = "killed"
        try:
            await trio.sleep(MEASURING_SECONDS)
            end = "answered"
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.1)  # a killed process takes a moment to end
            self.ended.append(end)
        if self.error:
            raise self.error
        kinds = tuple(MeasuredKind(kind, self.speed, 0.01, 5, self.load, self.load) for kind, _ in question.kinds)
        return SpeedReport(kinds, self.memory if question.memory_bytes else None, MEASURING_SECONDS)

    async def wants(self) -> dict[str, LayerShape]:
        return self.wanted

    def probe(self) -> SpeedProbe:
        ports = ProbePorts(
            home=self.home,
            wanted=self.wants,
            at_work=lambda: self.busy,
            memory_to_try=lambda: 1000,
            publish_speeds=lambda speeds: setattr(self, "card", speeds),
            publish_memory=self.usable.append,
            running=lambda: self.running,
            fingerprint=lambda: self.fingerprint,
            ask=self.ask,
            arithmetic=Arithmetic.AS_STORED,
            in_thread=at_once,
            is_slowed=lambda: self.is_slowed,
            own_card=self.own_card,
            load=lambda: self.load,
            wall_time=lambda: self.wall_time,
        )
        return SpeedProbe(ports, self.probe_gate)

    @property
    def kinds(self) -> list[str]:
        return [published.kind for published in self.card]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


async def live(node: Node, seconds: float, during: Callable[[trio.Nursery], object] = lambda _nursery: None) -> None:
    """Run the node's probe for that many seconds."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.probe().run)
        during(nursery)
        await trio.sleep(seconds)
        nursery.cancel_scope.cancel()


async def test_speeds_are_published_after_the_start(node: Node, autojump_clock) -> None:
    published: list[tuple[KindSpeed, ...]] = []

    async def watch() -> None:
        await trio.sleep(1)
        published.append(node.card)

    await live(node, 10, lambda nursery: nursery.start_soon(watch))
    assert published == [()], "the card is published before the first probe"
    assert node.kinds == ["q4g64"]
    assert node.ended == ["answered"]


async def test_saved_speeds_are_not_measured_again(node: Node, autojump_clock) -> None:
    await live(node, 10)
    node.asked.clear()
    node.card = ()
    await live(node, 1000)
    assert node.asked == []
    assert node.kinds == ["q4g64"]


async def test_a_new_kind_is_measured_alone(node: Node, autojump_clock) -> None:
    await live(node, 10)
    node.wanted = {"q8g64": LayerShape(), "q4g64": LayerShape()}
    await live(node, 10)
    assert [[kind for kind, _ in question.kinds] for question in node.asked] == [["q4g64"], ["q8g64"]]
    assert node.kinds == ["q4g64", "q8g64"]


async def test_a_changed_machine_is_measured_again(node: Node, autojump_clock) -> None:
    def unplug(nursery: trio.Nursery) -> None:
        async def later() -> None:
            await trio.sleep(20)
            node.fingerprint = "m2"

        nursery.start_soon(later)

    await live(node, 20 + FINGERPRINT_SECONDS + 20, unplug)
    assert len(node.asked) == 2
    assert node.kinds == ["q4g64"]


async def test_nothing_is_measured_while_a_runner_works(node: Node, autojump_clock) -> None:
    node.busy = True

    def rest(nursery: trio.Nursery) -> None:
        async def later() -> None:
            await trio.sleep(100)
            assert node.asked == []
            node.busy = False

        nursery.start_soon(later)

    await live(node, 120, rest)
    assert node.ended == ["answered"]


async def test_a_starting_runner_cancels_the_probe_and_waits_for_its_end(node: Node, autojump_clock) -> None:
    async def start_runner() -> str:
        assert node.ended == ["killed"]
        await trio.sleep(3)  # its process takes a while; no probe begins meanwhile
        assert len(node.asked) == 1
        node.busy = True
        return "runner"

    def work(nursery: trio.Nursery) -> None:
        async def serve() -> None:
            await trio.sleep(2)
            began = trio.current_time()
            assert await node.probe_gate.start(start_runner) == "runner"
            assert trio.current_time() - began < 4
            await trio.sleep(60)
            assert len(node.asked) == 1
            assert node.card == ()
            node.busy = False

        nursery.start_soon(serve)

    await live(node, 100, work)
    assert node.ended == ["killed", "answered"]
    assert node.kinds == ["q4g64"]


async def test_a_runner_that_fails_to_start_does_not_block_the_probe(node: Node, autojump_clock) -> None:
    async def start_runner() -> None:
        raise OSError

    async def fail() -> None:
        with pytest.raises(OSError):
            await node.probe_gate.start(start_runner)

    await live(node, 20, lambda nursery: nursery.start_soon(fail))
    assert node.kinds == ["q4g64"]


async def test_an_agent_that_ends_kills_its_probe(node: Node, autojump_clock) -> None:
    await live(node, 2)
    assert node.ended == ["killed"]


async def test_a_failed_probe_is_repeated_later(node: Node, autojump_clock) -> None:
    node.error = MeshinferError("no engine")
    await live(node, FAILED_AGAIN_SECONDS[0])
    assert len(node.asked) == 1
    await live(node, 2 * FAILED_AGAIN_SECONDS[0])
    assert len(node.asked) == 3
    assert node.card == ()


async def test_memory_is_tried_once_and_its_limit_survives_a_restart(node: Node, autojump_clock) -> None:
    node.memory = MemoryTrial(1000, 600, "refused")
    await live(node, 10)
    node.wanted = {"q4g64": LayerShape(), "float32": LayerShape()}
    await live(node, 10)
    assert [question.memory_bytes for question in node.asked] == [1000, 0]
    assert node.usable == [600, 600]


async def test_the_probe_works_without_a_writable_home(node: Node, autojump_clock) -> None:
    node.home = node.home / "not there"
    await live(node, 10)
    assert node.kinds == ["q4g64"]


# --- real runs ------------------------------------------------------------------------------------

CARD = model_card((10**7,) * 8, weight_kind="q4g64", head_kind="q4g64", head_bytes=10**7)
KEY = SeatKey(InstanceId("0" * 16), 1, 0)


def heartbeat(steps: int, seconds: float, sessions: int = 1, cache_bytes: int = 0) -> Heartbeat:
    """A heartbeat with steps of `seconds` on the engine's clock, and of twice that on the wall clock."""
    return Heartbeat(steps, 0.0, sessions, 0, 0, cache_bytes, 0, 2 * seconds, steps, computing_seconds=seconds)


def placement(end: int = 8) -> Placement:
    seats = (Seat(NodeId("a"), 0, end),)
    return Placement(MODEL_ID, MODEL_DIGEST, 8, "pipeline", "libp2p", 1024, 1, seats)


async def run_for(node: Node, seconds: float, measured: float, sessions: int = 1) -> None:
    """Run the probe next to a runner whose steps take `measured` seconds."""
    probe = node.probe()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(probe.run)
        await trio.sleep(10)
        node.busy = True
        for look in range(int(seconds / LOOK_SECONDS)):
            node.running = {KEY: (heartbeat(10 * (look + 1), measured, sessions), placement(), CARD)}
            await trio.sleep(LOOK_SECONDS)
        nursery.cancel_scope.cancel()


async def test_real_runs_correct_the_published_speeds(node: Node, autojump_clock) -> None:
    predicted = step_seconds(CARD, 0, 8, SPEED, SPEED, False, 0)
    await run_for(node, 60, 2 * predicted)
    (published,) = node.card
    assert published.speed.stream_bytes_per_second == pytest.approx(SPEED.stream_bytes_per_second / 2, rel=0.01)
    assert published.speed.layer_overhead_seconds == pytest.approx(2 * SPEED.layer_overhead_seconds, rel=0.01)


async def test_small_differences_are_not_published(node: Node, autojump_clock) -> None:
    await run_for(node, 60, 1.02 * step_seconds(CARD, 0, 8, SPEED, SPEED, False, 0))
    assert node.card == (KindSpeed("q4g64", SPEED),)


async def test_steps_of_several_sessions_are_ignored(node: Node, autojump_clock) -> None:
    await run_for(node, 60, 1.0, sessions=3)
    assert node.card == (KindSpeed("q4g64", SPEED),)


async def test_the_load_of_other_programs_does_not_count_twice(node: Node, autojump_clock) -> None:
    node.is_slowed = True
    await run_for(node, 60, 1.0)
    assert node.card == (KindSpeed("q4g64", SPEED),)


async def test_a_few_steps_are_ignored(node: Node, autojump_clock) -> None:
    await run_for(node, LOOK_SECONDS * (LEAST_STEPS // 10), 3 * step_seconds(CARD, 0, 8, SPEED, SPEED, False, 0))
    assert node.card == (KindSpeed("q4g64", SPEED),)


def test_step_seconds_add_up_bytes_and_overheads() -> None:
    speed = NodeSpeed(1e9, 1e11, 0.001, 0.002, 0.003, 2e9)
    card = model_card((10**7,) * 8, head_bytes=10**7, kv_elements_per_token=500)
    middle = step_seconds(card, 2, 4, speed, speed, False, cache_bytes=10**7)
    assert middle == pytest.approx(0.02 + 0.005 + 0.001 + 2 * 0.003, rel=1e-3)
    last = step_seconds(card, 6, 8, speed, NodeSpeed(5e8, 1e11, 0.0), False, cache_bytes=0)
    assert last == pytest.approx(0.02 + 0.001 + 2 * 0.003 + 0.02 + 0.002, rel=1e-3)


def test_a_mixture_of_experts_reads_only_the_experts_in_use() -> None:
    speed = NodeSpeed(1e9, 1e12, 0.0)
    mixture = LayerCard(TensorBytes(10**7), 0, experts=8, experts_per_token=2, expert=TensorBytes(10**6))
    card = replace(model_card((10**7,) * 4), layers=(mixture,) * 4)
    assert step_seconds(card, 1, 3, speed, speed, False, 0) == pytest.approx(2 * 4e-3)


@pytest.mark.parametrize("context", [100.0, 1000.0, 5000.0])
def test_step_seconds_equal_the_planner_s_prediction(context: float) -> None:
    speed = NodeSpeed(1e9, 1e11, 0.001, 0.002, 0.003, 2e9)
    layers = (LayerCard(TensorBytes(10**7), 512, kv_tokens_limit=1024), LayerCard(TensorBytes(10**7), 512, 0, 4096))
    card = replace(model_card((10**7,) * 8), layers=layers * 4)
    work = model_work(card, arithmetic=Arithmetic.AS_STORED)
    held = sum(
        layer.cached_tokens(context) * layer.cache_bytes_per_token + layer.state_bytes for layer in work.layers[2:6]
    )
    predicted = decode_time(work, StageSpeed(2, 6, (speed,)), 1, context).seconds
    assert step_seconds(card, 2, 6, speed, speed, False, int(held)) == pytest.approx(predicted, rel=1e-3)


# --- the process ----------------------------------------------------------------------------------


def test_the_same_machine_has_the_same_fingerprint() -> None:
    assert machine_fingerprint("CPU") == machine_fingerprint("CPU") != machine_fingerprint("GPU")


def test_engine_settings_change_the_fingerprint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHINFER_THREADS", "1")
    one = machine_fingerprint("CPU")
    monkeypatch.setenv("MESHINFER_THREADS", "2")
    assert machine_fingerprint("CPU") != one


@pytest.mark.parametrize(
    ("code", "output", "reason"),
    [
        (1, b'{"error": {"what": "no kind"}}', "no kind"),
        (1, b"", "text on stderr"),
        (-9, b"half a li", "text on stderr"),
        (0, b"not json", "text on stderr"),
        (0, b'{"kinds": [{"kind": "q", "speed": {}}], "memory": null, "seconds": 1}', "text on stderr"),
    ],
)
def test_a_probe_without_an_answer_reports_the_reason(code: int, output: bytes, reason: str) -> None:
    with pytest.raises(MeshinferError, match=reason):
        _report(subprocess.CompletedProcess([], code, output, b"text on stderr"))


def test_kernels_and_cores_change_the_fingerprint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = tmp_path / "x86-64-v3-1.so", tmp_path / "x86-64-v3-2.so"
    old.touch()
    new.touch()
    seen = {machine_fingerprint("CPU", str(old)), machine_fingerprint("CPU", str(new)), machine_fingerprint("CPU")}
    assert len(seen) == 3
    old.unlink()
    assert machine_fingerprint("CPU", str(old)) == machine_fingerprint("CPU")
    monkeypatch.setattr("meshinfer.machine.speed_process.usable_cores", lambda: 999)
    assert machine_fingerprint("CPU") not in seen


async def test_a_shortage_during_the_memory_trial_sets_no_limit(node: Node, autojump_clock) -> None:
    node.memory = MemoryTrial(1000, 0, "pressure")
    await live(node, 10)
    assert node.kinds == ["q4g64"]
    assert node.usable == []


# --- implausible speeds ---------------------------------------------------------------------------

IMPOSSIBLE = replace(SPEED, flops_per_second=1e18)


async def test_an_implausible_measurement_is_repeated_and_never_published(node: Node, autojump_clock) -> None:
    node.own_card, node.speed = lambda: node_card("a"), IMPOSSIBLE
    await live(node, FAILED_AGAIN_SECONDS[0] + 20)
    assert len(node.asked) == 2
    assert node.card == ()
    assert not (node.home / "speed.json").exists()


async def test_an_implausible_stored_speed_is_measured_again(node: Node, autojump_clock) -> None:
    node.speed = IMPOSSIBLE
    await live(node, 10)
    node.own_card, node.speed = lambda: node_card("a"), SPEED
    await live(node, 1)
    assert node.card == ()
    await live(node, 10)
    assert node.card == (KindSpeed("q4g64", SPEED),)


def test_planners_distrust_the_card_of_an_earlier_release_without_kernels() -> None:
    claimed, true = NodeSpeed(8.8e9, 2.4e12, 0.0), NodeSpeed(9.9e9, 8.8e10, 1e-3)  # both from the same machine
    slow = node_card("slow", computes_float32=True, speeds=(KindSpeed("q4g64", claimed),))
    fast = node_card("fast", computes_float32=True, keeps_weights=True, speeds=(KindSpeed("q4g64", true),))
    assert "implausible" in node_rates(slow, CARD).assumed
    assert not node_rates(fast, CARD).assumed
    assert node_rates(slow, CARD).layers.stream_bytes_per_second < true.stream_bytes_per_second / 10


# --- throttling -----------------------------------------------------------------------------------


async def step_for(node: Node, seconds: float, slower: float, sessions: int = 1, base: NodeSpeed = SPEED) -> None:
    """Report steps that take their predicted CPU time, and `slower` times as long on the wall clock."""
    predicted = step_seconds(CARD, 0, 8, base, base, False, 0)
    for _ in range(int(seconds / LOOK_SECONDS)):
        steps = node.running[KEY][0].steps + 1 if node.running else 1
        beat = replace(heartbeat(steps, predicted, sessions), step_seconds=slower * predicted)
        node.busy, node.running = True, {KEY: (beat, placement(), CARD)}
        await trio.sleep(LOOK_SECONDS)


def published_slowness(node: Node, base: NodeSpeed = SPEED) -> float:
    return base.stream_bytes_per_second / node.card[0].speed.stream_bytes_per_second


@pytest.fixture
async def measured(node: Node, nursery: trio.Nursery) -> Node:
    node.own_card = lambda: node_card("a")
    nursery.start_soon(node.probe().run)
    await trio.sleep(11)
    return node


async def test_the_card_follows_throttling_both_ways_within_seconds(measured: Node, autojump_clock) -> None:
    await step_for(measured, 600, 1)
    await step_for(measured, 6, 30)
    assert published_slowness(measured) == pytest.approx(30, rel=0.05)
    await step_for(measured, 6, 1)
    assert published_slowness(measured) == pytest.approx(1)


async def test_one_stall_is_no_throttling(measured: Node, autojump_clock) -> None:
    await step_for(measured, 10, 1)
    await step_for(measured, LOOK_SECONDS, 100)
    assert published_slowness(measured) == pytest.approx(1)


async def test_several_sessions_explain_only_their_share(measured: Node, autojump_clock) -> None:
    await step_for(measured, 10, 4, sessions=4)
    assert published_slowness(measured) == pytest.approx(1)
    await step_for(measured, 10, 40, sessions=4)
    assert published_slowness(measured) == pytest.approx(10, rel=0.05)


async def test_a_prefill_after_a_batch_is_no_throttling(measured: Node, autojump_clock) -> None:
    await step_for(measured, 10, 4, sessions=4)
    ((key, (heartbeat, *rest)),) = measured.running.items()
    for steps in range(heartbeat.steps + 1, heartbeat.steps + 60):
        measured.running = {key: (replace(heartbeat, steps=steps, sessions=1, step_sessions=4.0), *rest)}
        await trio.sleep(1)
    assert published_slowness(measured) == pytest.approx(1)


async def test_one_slow_decode_step_before_a_long_prompt_is_no_throttling(measured: Node, autojump_clock) -> None:
    await step_for(measured, LOOK_SECONDS, 3)
    ((key, (heartbeat, *rest)),) = measured.running.items()
    for chunks in range(1, 60):
        beat = replace(heartbeat, steps=heartbeat.steps + chunks, untimed_steps=chunks, computing_seconds=1.0)
        measured.running = {key: (beat, *rest)}
        await trio.sleep(1)
    assert published_slowness(measured) == pytest.approx(1)


async def test_announced_load_is_no_throttling(node: Node, nursery: trio.Nursery, autojump_clock) -> None:
    card = node_card("a", computes_float32=True, keeps_weights=True, load=0.75)
    node.own_card = lambda: card
    nursery.start_soon(node.probe().run)
    await trio.sleep(11)
    await step_for(node, 10, card.slowdown)
    assert published_slowness(node) == pytest.approx(1)


async def test_a_throttled_node_without_layers_is_measured_again(measured: Node, autojump_clock) -> None:
    await step_for(measured, 10, 10)
    measured.busy, measured.running, measured.speed = False, {}, SPEED.slower(1.5)
    await trio.sleep(KEPT_SECONDS[0] - 10)
    assert published_slowness(measured) == pytest.approx(10, rel=0.05)
    await trio.sleep(30)
    assert published_slowness(measured) == pytest.approx(1.5)


async def test_a_node_that_never_had_time_to_measure_publishes_its_real_runs(
    node: Node, nursery: trio.Nursery, autojump_clock
) -> None:
    node.own_card, node.busy = lambda: node_card("a"), True
    nursery.start_soon(node.probe().run)
    await step_for(node, 10, 8, base=UNMEASURED_NODE)
    assert node.asked == []
    assert published_slowness(node, UNMEASURED_NODE) == pytest.approx(8)


async def test_a_gpu_that_never_had_time_to_measure_publishes_the_rates_of_both_kinds_of_step(
    node: Node, nursery: trio.Nursery, autojump_clock
) -> None:
    node.own_card, node.busy = lambda: node_card("a"), True
    nursery.start_soon(node.probe().run)

    async def predicted_after(beat: Heartbeat) -> tuple[float, float]:
        node.running = {KEY: (beat, placement(), CARD)}
        await trio.sleep(2 * LOOK_SECONDS)
        work, stage = model_work(CARD, Arithmetic.AS_STORED), StageSpeed(0, 8, (node.card[0].speed,))
        return prefill_time(work, stage, 2048, 8000).seconds, decode_time(work, stage, 1, 16_000).seconds

    prefilling = replace(heartbeat(8, 0.0), untimed_steps=8, chunks=MeanChunk(2048, 8000, 0.25))
    assert (await predicted_after(prefilling))[0] == pytest.approx(0.25, rel=0.05)
    decoding = replace(prefilling, steps=100, step_seconds=0.004, step_context_tokens=16_000)
    assert await predicted_after(decoding) == pytest.approx((0.25, 0.004), rel=0.05)
    node.busy, node.running = False, {}
    await trio.sleep(2 * MEASURING_SECONDS)
    assert node.card[0].speed == SPEED


@pytest.mark.ci
async def test_a_start_beside_a_busy_program_counts_its_load_once_and_is_corrected_when_it_ends(
    node: Node, nursery: trio.Nursery, autojump_clock
) -> None:
    def card() -> NodeCard:
        return node_card("a", computes_float32=True, keeps_weights=True, cpu_cores=2, load=node.load)

    node.own_card, node.load, node.speed = card, 0.5, SPEED.slower(2)
    nursery.start_soon(node.probe().run)
    await trio.sleep(3600)
    assert len(node.asked) == 1
    assert published_slowness(node) * card().slowdown == pytest.approx(2)
    node.load, node.speed = 0.0, SPEED
    await trio.sleep(10)
    assert node.card == (KindSpeed("q4g64", SPEED),)


# --- slow models ----------------------------------------------------------------------------------


async def compute_for(node: Node, seconds: float, slower: float) -> None:
    """Report steps that take `slower` times as long as predicted, on both clocks."""
    await step_for(node, seconds, 1, base=SPEED.slower(slower))


def planned_slowness(node: Node, card: ModelCard = CARD) -> float:
    rates = node_rates(node_card("a", speeds=node.card), card)
    return SPEED.stream_bytes_per_second / rates.layers.stream_bytes_per_second


@pytest.mark.ci
async def test_a_slow_model_corrects_its_own_plans_only(measured: Node, autojump_clock, caplog) -> None:
    await compute_for(measured, 200, 35)
    measured.busy, measured.running = False, {}
    await trio.sleep(KEPT_SECONDS[-1] + 60)
    assert planned_slowness(measured) == pytest.approx(35, rel=0.1)
    assert planned_slowness(measured, replace(CARD, digest="another")) == pytest.approx(1)
    assert caplog.text.count("35 times slower here than predicted") == 1


async def test_a_slow_model_stays_known_after_a_restart_for_a_day(node: Node, autojump_clock) -> None:
    await live(node, 10)
    await live(node, 10, lambda nursery: nursery.start_soon(compute_for, node, 8, 35))
    node.running, node.card = {}, ()
    await live(node, 1)
    assert planned_slowness(node) == pytest.approx(35, rel=0.1)
    node.wall_time += SLOW_MODEL_SECONDS
    await live(node, 1)
    assert planned_slowness(node) == pytest.approx(1)


async def test_fast_steps_clear_a_slow_model(measured: Node, autojump_clock) -> None:
    await compute_for(measured, 10, 35)
    await compute_for(measured, 10, 1)
    assert measured.card == (KindSpeed("q4g64", SPEED),)


async def test_a_model_that_was_fast_is_not_blamed_for_a_hot_machine(measured: Node, autojump_clock) -> None:
    await compute_for(measured, 10, 1)
    await compute_for(measured, 10, 8)
    assert measured.card[0].slow_models == ()
    assert published_slowness(measured) == pytest.approx(8, rel=0.1)
