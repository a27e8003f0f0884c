"""A runner that is alive but makes no progress is detected; one that was suspended or has a long step is not."""

from dataclasses import replace

import pytest

from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import card_with, node_card
from meshinfer.node.instances import Instance
from meshinfer.pipeline.connections.agent_connection import HEARTBEAT_SECONDS
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.scheduling.step_timeout import COLD_STEPS, FLOOR_SECONDS
from meshinfer.seats.held_seat import SeatKey
from meshinfer.seats.ledger import EndRunner, RebindRunner, SeatLedger, StartRunner
from meshinfer.seats.runner_progress import (
    LOOK_SECONDS,
    OVERDUE_FACTOR,
    SILENT_FACTOR,
    SILENT_LOOKS,
    SILENT_SECONDS,
    STUCK_BEATS,
    WAITING_SECONDS,
)
from meshinfer.system.processes import ProcessActivity
from meshinfer.topology.compile_times import step_compile_seconds
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.messages import SeatRef
from meshinfer.wire.runner_control import ChannelLost, Heartbeat, Linked, Listening, Loaded, Loading

PLACEMENT = Placement(
    ModelId("org/model"),
    "d" * 64,
    layer_count=4,
    strategy="pipeline",
    channel="libp2p",
    context_tokens=256,
    concurrency=1,
    seats=(Seat(NodeId("a"), 0, 4),),
)
KEY = SeatKey(InstanceId("0" * 16), 1, 0)


@pytest.fixture
def book() -> SeatLedger:
    """A ledger with one seat, which is ready."""
    ledger = SeatLedger(NodeId("a"), 100 * MIB, 15.0, 60.0)
    ledger.lease(KEY, PLACEMENT, 50 * MIB, 0.0)
    ledger.commit(SeatRef(KEY.instance_id, 1, PLACEMENT.placement_id), 0.0)
    ledger.runner_said(KEY, Loaded(40 * MIB, 50 * MIB, 1.0), 0.0)
    ledger.runner_said(KEY, Linked(1), 0.0)
    return ledger


def beat(
    busy_seconds: float, *, step_seconds: float = 0.01, busy_tokens: int = 0, prompt: tuple[float, int] = (0.0, 0)
) -> Heartbeat:
    """A heartbeat. `prompt`: seconds and tokens of the longest prompt step so far."""
    heartbeat = Heartbeat(9, busy_seconds, 1, 0, 1000, 0, 1000, step_seconds, 9, busy_tokens)
    return replace(heartbeat, prompt_seconds=prompt[0], prompt_tokens=prompt[1])


@pytest.fixture
def loading() -> SeatLedger:
    """A ledger with one seat whose runner began at 0 s to load the first of four layers."""
    ledger = SeatLedger(NodeId("a"), 100 * MIB, 15.0, 60.0)
    ledger.lease(KEY, PLACEMENT, 50 * MIB, 0.0)
    ledger.commit(SeatRef(KEY.instance_id, 1, PLACEMENT.placement_id), 0.0)
    ledger.runner_said(KEY, Listening(7, b"certificate"), 0.0)
    ledger.runner_said(KEY, Loading(0, 40 * MIB, 10 * MIB), 0.0)
    return ledger


def states(book: SeatLedger) -> list[str]:
    return [report.state for report in book.reports()]


def beats(book: SeatLedger, start: float, apart: float = HEARTBEAT_SECONDS, count: int = 10) -> float:
    """Send heartbeats; returns the time of the last one."""
    for number in range(count):
        book.runner_said(KEY, beat(0.0), start + apart * number)
    return start + apart * (count - 1)


def looks(book: SeatLedger, start: float, seconds: float) -> float | None:
    """Check the runner at the regular interval from `start` on. Returns when it fails, or None."""
    for number in range(1, int(seconds / LOOK_SECONDS) + 1):
        if book.look_at_runners(start + LOOK_SECONDS * number):
            return start + LOOK_SECONDS * number
    return None


def test_silent_runner_fails_before_the_first_stage_gives_its_step_up(book: SeatLedger) -> None:
    last = beats(book, start=1.0)
    failed_at = looks(book, last - 0.2, 10.0)
    assert failed_at is not None
    assert SILENT_SECONDS <= failed_at - last <= FLOOR_SECONDS
    assert states(book) == ["failed"]


def test_runner_may_be_silent_for_longer_on_a_slow_machine(book: SeatLedger) -> None:
    last = beats(book, start=1.0, apart=1.5)
    failed_at = looks(book, last, 20.0)
    assert failed_at is not None
    assert SILENT_FACTOR * 1.5 <= failed_at - last <= SILENT_FACTOR * 1.5 + 2 * LOOK_SECONDS


def test_late_checks_do_not_count(book: SeatLedger) -> None:
    last = beats(book, start=1.0)
    for number in range(20):  # the node was suspended, or its cores are busy
        assert book.look_at_runners(last + 1 + 3.0 * number) == []
    assert states(book) == ["ready"]


def test_message_between_two_checks_is_enough(book: SeatLedger) -> None:
    for hour in range(3 * SILENT_LOOKS):
        assert book.look_at_runners(3600.0 * hour) == []
        book.runner_said(KEY, beat(0.0), 3600.0 * hour)
    assert states(book) == ["ready"]


def test_frozen_runner_loses_its_seat_and_memory(book: SeatLedger) -> None:
    assert looks(book, beats(book, start=1.0), 10.0) is not None
    assert book.running() == frozenset()
    assert book.promised_bytes == 0


def test_runner_frozen_while_loading_fails_within_six_seconds(loading: SeatLedger) -> None:
    last = beats(loading, start=0.25)
    failed_at = looks(loading, last - 0.2, 20.0)
    assert failed_at is not None
    assert 5.0 <= failed_at - last <= 6.0
    assert states(loading) == ["failed"]


def loads(book: SeatLedger, start: float, seconds: float, core_share: float = 0.0) -> float | None:
    """Send heartbeats and check the runner on time from `start` on. Returns when it fails, or None."""
    for number in range(1, int(seconds / LOOK_SECONDS) + 1):
        now = start + LOOK_SECONDS * number
        book.runner_said(KEY, beat(0.0, step_seconds=0.0), now)
        if book.look_at_runners(now, {KEY: ProcessActivity(core_share * now)}):
            return now
    return None


@pytest.mark.parametrize(
    ("core_share", "failed_at"), [(0.0, 7.25), (0.001, 7.25), (0.1, None), (0.5, 14.25), (1.0, 7.25), (2.0, 7.25)]
)
def test_a_wait_for_a_core_is_no_stall(loading: SeatLedger, core_share: float, failed_at: float | None) -> None:
    assert loads(loading, 0.0, 55.0, core_share) == failed_at


def test_stalled_load_fails_after_a_time_that_depends_on_the_layer_size(loading: SeatLedger) -> None:
    assert loads(loading, 0.0, 4.0) is None
    loading.runner_said(KEY, Loading(10 * MIB, 40 * MIB, 10 * MIB), 4.0)  # each layer has its own deadline
    failed_at = loads(loading, 4.0, 30.0)
    assert failed_at is not None
    assert 5.0 <= failed_at - 4.0 <= 8.0
    assert states(loading) == ["failed"]


def test_slow_disk_may_load_a_model_of_twenty_gigabytes(loading: SeatLedger) -> None:
    layer = 290 * MIB
    for number in range(4):
        loading.runner_said(KEY, Loading(number * layer, 4 * layer, layer), 50.0 * number)
        assert loads(loading, 50.0 * number, 50.0) is None, "6 MB/s"
    assert states(loading) == ["loading"]


@pytest.mark.parametrize(
    ("bytes_per_second", "waits", "beats", "fails"),
    [(200_000, False, True, False), (20_000, True, False, False), (0, True, True, True)],
    ids=["slow", "so slow that heartbeats wait", "dead"],
)
def test_a_load_fails_only_on_a_disk_that_delivers_nothing(
    loading: SeatLedger, bytes_per_second: int, waits: bool, beats: bool, fails: bool
) -> None:
    for now in (LOOK_SECONDS * number for number in range(1, 800)):
        if beats:
            loading.runner_said(KEY, beat(0.0, step_seconds=0.0), now)
        loading.look_at_runners(now, {KEY: ProcessActivity(0.0, int(bytes_per_second * now), waits)})
        if loading.tick(now) or states(loading) != ["loading"]:
            assert fails
            assert now >= 60
            return
    assert not fails


def test_late_checks_do_not_count_while_loading(loading: SeatLedger) -> None:
    for number in range(50):  # the node was suspended, or its cores are busy
        assert loading.look_at_runners(1.0 * number) == []
    assert states(loading) == ["loading"]


def test_next_epoch_takes_over_a_load_that_was_silent_for_two_seconds(loading: SeatLedger) -> None:
    """A runner that loads may be silent for longer than one that runs steps, also after a failure of the instance."""
    last = beats(loading, start=0.25)
    assert looks(loading, last - 0.2, 2.5) is None
    following = SeatKey(KEY.instance_id, 2, 0)
    now = last + 2.3
    loading.lease(following, PLACEMENT, 50 * MIB, now)
    assert loading.commit(SeatRef(KEY.instance_id, 2, PLACEMENT.placement_id), now) == [
        RebindRunner(KEY, following, PLACEMENT)
    ]


def test_step_that_hangs_fails_the_runner_after_some_heartbeats(book: SeatLedger) -> None:
    now = beats(book, start=1.0)
    for number in range(STUCK_BEATS - 1):
        assert book.runner_said(KEY, beat(6.0 + number / 4), now := now + HEARTBEAT_SECONDS) == []
    assert book.runner_said(KEY, beat(0.0), now := now + HEARTBEAT_SECONDS) == []  # the step ended: counting restarts
    for number in range(STUCK_BEATS - 1):
        assert book.runner_said(KEY, beat(6.0 + number / 4), now := now + HEARTBEAT_SECONDS) == []
    assert book.runner_said(KEY, beat(8.0), now + HEARTBEAT_SECONDS) == [
        EndRunner(KEY, "its runner has been in one step for 8 s", at_once=True)
    ]


def test_late_heartbeat_neither_counts_nor_restarts_the_count(book: SeatLedger) -> None:
    now = beats(book, start=1.0)
    for number in range(2 * STUCK_BEATS - 1):  # every other heartbeat is late
        now += HEARTBEAT_SECONDS if number % 2 else 3 * HEARTBEAT_SECONDS
        assert book.runner_said(KEY, beat(6.0), now) == []
    assert book.runner_said(KEY, beat(6.0), now + HEARTBEAT_SECONDS) != []


def test_limit_for_prompt_steps_follows_the_longest_one(book: SeatLedger) -> None:
    now = beats(book, start=1.0)
    hung = beat(11.0, busy_tokens=512, prompt=(2.0, 512), step_seconds=0.1)
    for _ in range(STUCK_BEATS - 1):
        assert book.runner_said(KEY, hung, now := now + HEARTBEAT_SECONDS) == []
    assert book.runner_said(KEY, hung, now + HEARTBEAT_SECONDS) != []


def test_hang_is_detected_before_the_first_stage_gives_the_step_up(book: SeatLedger) -> None:
    now = beats(book, start=1.0)
    hung_at = now + 0.1
    while not book.runner_said(KEY, beat(max(0.0, now - hung_at)), now):
        now += HEARTBEAT_SECONDS
    assert now - hung_at <= FLOOR_SECONDS


@pytest.mark.parametrize("busy_tokens", [0, 512], ids=["first token", "first chunk"])
def test_hang_of_the_first_step_is_detected_after_five_seconds(book: SeatLedger, busy_tokens: int) -> None:
    """Only the warm-up step ran before: sixteen tokens in 20 ms."""
    now = beats(book, start=1.0)
    hung_at = now + 0.1
    while not book.runner_said(
        KEY, beat(max(0.0, now - hung_at), step_seconds=0.0, busy_tokens=busy_tokens, prompt=(0.02, 16)), now
    ):
        now += HEARTBEAT_SECONDS
    assert now - hung_at <= 5.25


@pytest.mark.parametrize(("held_bytes", "seconds"), [(180 * 10**6, 10.5), (300 * 10**6, 17.0)])
def test_limit_for_the_warm_up_step_depends_on_the_size_of_the_layers(
    book: SeatLedger, held_bytes: int, seconds: float
) -> None:
    now = beats(book, start=1.0)
    hangs = replace(beat(seconds, step_seconds=0.0, busy_tokens=16), active_bytes=held_bytes)
    for _ in range(STUCK_BEATS):
        book.runner_said(KEY, hangs, now := now + HEARTBEAT_SECONDS)
    assert states(book) == ["failed"]


def test_suspended_time_does_not_count_for_a_step(book: SeatLedger) -> None:
    now = beats(book, start=1.0) + 3600.0
    for number in range(STUCK_BEATS):  # it reads its memory pages back and finishes the step
        assert book.runner_said(KEY, beat(3600.0 + number / 4), now + number * HEARTBEAT_SECONDS) == []
    assert book.runner_said(KEY, beat(0.0), now + STUCK_BEATS * HEARTBEAT_SECONDS) == []
    assert states(book) == ["ready"]


def test_late_heartbeats_alone_fail_no_runner(book: SeatLedger) -> None:
    now = beats(book, start=1.0)
    for number in range(3 * STUCK_BEATS):
        assert book.runner_said(KEY, beat(6.0 + 1.2 * number), now := now + 1.2) == []
    assert states(book) == ["ready"]


BROKEN = Instance(KEY.instance_id, 1, PLACEMENT, "broken", 1.0, (None,), "seat 0: a step was late")
"""The instance after its first stage has given a step up."""
LIVE = frozenset((NodeId("a"),))


def hang(book: SeatLedger, start: float, beats: int) -> float:
    """Send heartbeats that report a step as too long; returns the time of the last one."""
    for number in range(beats):
        assert book.runner_said(KEY, beat(1.0 + number / 4), start + (number + 1) * HEARTBEAT_SECONDS) == []
    return start + beats * HEARTBEAT_SECONDS


def test_silent_runner_fails_early_if_its_instance_broke(book: SeatLedger) -> None:
    last = beats(book, start=1.0)
    assert looks(book, last, SILENT_SECONDS - LOOK_SECONDS) is None
    effects = book.view_changed([BROKEN], LIVE, last + SILENT_SECONDS - LOOK_SECONDS)
    assert [type(effect) for effect in effects] == [EndRunner]
    assert states(book) == ["failed"]


def test_hanging_runner_fails_early_if_its_instance_broke(book: SeatLedger) -> None:
    now = hang(book, beats(book, start=1.0), STUCK_BEATS - 1)
    book.look_at_runners(now)
    assert [type(effect) for effect in book.view_changed([BROKEN], LIVE, now)] == [EndRunner]
    assert states(book) == ["failed"]


def test_runner_that_missed_one_heartbeat_stays_warm(book: SeatLedger) -> None:
    last = beats(book, start=1.0)
    silence = OVERDUE_FACTOR * SILENT_SECONDS - LOOK_SECONDS
    assert looks(book, last, silence) is None
    assert book.view_changed([BROKEN], LIVE, last + silence) == []
    assert states(book) == ["cut"]


def test_suspended_node_fails_no_runner_when_its_instance_broke(book: SeatLedger) -> None:
    last = beats(book, start=1.0)
    assert looks(book, last, SILENT_SECONDS - LOOK_SECONDS) is None
    assert book.view_changed([BROKEN], LIVE, last + 3600.0) == []
    assert states(book) == ["cut"]


def test_next_epoch_does_not_take_over_an_overdue_runner(book: SeatLedger) -> None:
    """The lease may arrive before this node learns that the instance broke."""
    now = hang(book, beats(book, start=1.0), STUCK_BEATS - 1)
    book.look_at_runners(now)
    following = SeatKey(KEY.instance_id, 2, 0)
    book.lease(following, PLACEMENT, 50 * MIB, now)
    assert book.commit(SeatRef(KEY.instance_id, 2, PLACEMENT.placement_id), now) == [
        EndRunner(KEY, "epoch 2 took its place", at_once=True),
        StartRunner(following, PLACEMENT),
    ]


def test_observations_of_a_hanging_runner_carry_over_to_the_next_epoch(book: SeatLedger) -> None:
    """A repair may take over the very runner that caused the failure: it is the same process."""
    seen = 1
    now = hang(book, beats(book, start=1.0), seen)
    book.runner_said(KEY, ChannelLost(1, "samples", 0, "a step was late"), now)
    following = SeatKey(KEY.instance_id, 2, 0)
    book.lease(following, PLACEMENT, 50 * MIB, now)
    assert book.commit(SeatRef(KEY.instance_id, 2, PLACEMENT.placement_id), now) == [
        RebindRunner(KEY, following, PLACEMENT)
    ]
    for _ in range(STUCK_BEATS - seen - 1):
        now += HEARTBEAT_SECONDS
        assert book.runner_said(following, beat(2.0), now) == []
    assert book.runner_said(following, beat(2.0), now + HEARTBEAT_SECONDS) == [
        EndRunner(following, "its runner has been in one step for 2 s", at_once=True)
    ]


@pytest.mark.parametrize(
    "long_step",
    [
        # Prompt chunks on a slow machine. A short one may take as long as the longest one did.
        beat(50.0, step_seconds=0.1, busy_tokens=512),
        beat(9.0, busy_tokens=20, prompt=(2.0, 512), step_seconds=0.1),
        beat(19.0, busy_tokens=1024, prompt=(2.0, 512), step_seconds=0.1),
        # Warm-up steps, also with large layers.
        beat(9.5, step_seconds=0.0, busy_tokens=16),
        replace(beat(16.0, step_seconds=0.0, busy_tokens=16), active_bytes=300 * 10**6),
        replace(beat(160.0, step_seconds=0.0, busy_tokens=16), active_bytes=3 * 10**9),
        # The first chunk and the first decode step with the slowest BLAS.
        beat(200.0, step_seconds=0.0, busy_tokens=512, prompt=(2.0, 16)),
        beat(9.5, step_seconds=0.0, prompt=(2.0, 16)),
        # The first and a later decode step on a fast machine that swaps.
        beat(3.5, step_seconds=0.0, prompt=(0.01, 16)),
        beat(0.7),
    ],
)
def test_long_step_within_its_limit_fails_no_runner(book: SeatLedger, long_step: Heartbeat) -> None:
    now = beats(book, start=1.0)
    for _ in range(3 * STUCK_BEATS):
        assert book.runner_said(KEY, long_step, now := now + HEARTBEAT_SECONDS) == []
    assert states(book) == ["ready"]


@pytest.mark.parametrize(
    ("index", "lost", "lost_channel"),
    [(0, "b", ("activations", 1)), (1, "a", ("activations", 0)), (0, "c", ("samples", 2))],
)
def test_runner_waiting_for_an_unreachable_neighbour_has_lost_its_channel(
    index: int, lost: str, lost_channel: tuple[str, int]
) -> None:
    placement = replace(
        PLACEMENT, seats=tuple(Seat(NodeId(node), at, at + 1) for at, node in enumerate("abc")), layer_count=3
    )
    key = SeatKey(KEY.instance_id, 1, index)
    ledger = SeatLedger(NodeId("abc"[index]), 100 * MIB, 15.0, 60.0)
    ledger.lease(key, placement, 50 * MIB, 0.0)
    ledger.commit(SeatRef(key.instance_id, 1, placement.placement_id), 0.0)
    ledger.runner_said(key, Loaded(40 * MIB, 50 * MIB, 1.0), 0.0)
    ledger.runner_said(key, Linked(1), 0.0)
    gone = frozenset({NodeId(lost)})
    found: list[tuple[float, str, int]] = []
    for quarter in range(1, 40):
        now = quarter * HEARTBEAT_SECONDS
        works = now <= 3.0
        ledger.runner_said(key, replace(beat(0.0), steps=quarter if works else 12), now)
        ledger.look_at_runners(now)
        assert ledger.unreachable_channels(frozenset({NodeId("d")}), now) == []
        found += [(now, message.role, message.seat) for _, message in ledger.unreachable_channels(gone, now)]
    first, *_ = found
    assert first == (3.0 + HEARTBEAT_SECONDS + WAITING_SECONDS, *lost_channel), "counted from the end of its last step"


def test_runner_without_sessions_is_not_waiting(book: SeatLedger) -> None:
    for quarter in range(1, 40):
        now = quarter * HEARTBEAT_SECONDS
        book.runner_said(KEY, replace(beat(0.0), sessions=0), now)
        book.look_at_runners(now)
        assert book.unreachable_channels(frozenset({NodeId("a")}), now) == []


def test_a_runner_on_cuda_may_compile_kernels_but_not_freeze_or_hang() -> None:
    card = node_card("a", platform="Linux x86_64", computes_float32=False)
    assert (
        step_compile_seconds(card_with(card, computes_float32=True))
        == step_compile_seconds(card_with(card, platform="Darwin"))
        == 0
    )

    def started() -> SeatLedger:
        ledger = SeatLedger(NodeId("a"), 100 * MIB, 15.0, 60.0, step_compile_seconds(card))
        ledger.lease(KEY, PLACEMENT, 50 * MIB, 0.0)
        ledger.commit(SeatRef(KEY.instance_id, 1, PLACEMENT.placement_id), 0.0)
        ledger.runner_said(KEY, Listening(7, b"certificate"), 0.0)
        ledger.runner_said(KEY, Loading(40 * MIB, 40 * MIB, 0), 0.0)
        return ledger

    def work(ledger: SeatLedger, start: float, seconds: float, *, in_step: bool) -> list[str]:
        for number in range(1, int(seconds / LOOK_SECONDS) + 1):
            now = start + number * LOOK_SECONDS
            ledger.runner_said(KEY, beat((now - start) * in_step), now)
            ledger.look_at_runners(now)
            ledger.tick(now)
            if states(ledger) == ["failed"]:
                break
        return states(ledger)

    hanging, frozen = started(), started()
    for ledger in (hanging, frozen):
        assert work(ledger, 0, 70, in_step=False) == ["loading"], "it warms up"
        ledger.runner_said(KEY, Loaded(40 * MIB, 50 * MIB, 1.0), 70)
        ledger.runner_said(KEY, Linked(1), 70)
        assert work(ledger, 70, 12, in_step=True) == ["ready"]
    assert work(hanging, 82, 65, in_step=True) == ["failed"]
    assert looks(frozen, 82, FLOOR_SECONDS) is not None


@pytest.mark.parametrize(("slice_seconds", "state"), [(590.0, "ready"), (610.0, "failed")])
def test_a_slice_of_the_vision_encoder_may_take_minutes(book: SeatLedger, slice_seconds: float, state: str) -> None:
    for number in range(2 * STUCK_BEATS):
        book.runner_said(KEY, replace(beat(slice_seconds), is_encoding=True), HEARTBEAT_SECONDS * number)
        book.look_at_runners(HEARTBEAT_SECONDS * number)
    assert states(book) == [state]


@pytest.mark.parametrize(("silent_seconds", "state"), [(4.0, "ready"), (6.0, "failed")])
def test_a_vision_encoder_that_loads_may_hold_the_gil(book: SeatLedger, silent_seconds: float, state: str) -> None:
    book.runner_said(KEY, replace(beat(0.1), is_encoding=True), 0.0)
    for number in range(int(silent_seconds / LOOK_SECONDS)):
        book.look_at_runners(LOOK_SECONDS * number)
    assert states(book) == [state]


@pytest.mark.parametrize(("block_seconds", "state"), [(12.0, "ready"), (15.0, "failed")])
def test_a_restore_from_disk_may_take_seconds_for_each_block(
    book: SeatLedger, block_seconds: float, state: str
) -> None:
    for number in range(2 * STUCK_BEATS):
        book.runner_said(KEY, replace(beat(block_seconds), restoring_bytes=2000 * MIB), HEARTBEAT_SECONDS * number)
        book.look_at_runners(HEARTBEAT_SECONDS * number)
    assert states(book) == [state]


@pytest.mark.parametrize(
    ("gigabytes", "idle_seconds", "step_seconds", "state"),
    [
        (20, 600, 60, "ready"),
        (150, 600, 1500, "ready"),
        (20, 600, 260, "failed"),
        (20, 1, 1, "failed"),
        (0.2, 600, 1, "failed"),
    ],
)
def test_only_large_idle_weights_get_time_to_page_in(
    book: SeatLedger, gigabytes: float, idle_seconds: float, step_seconds: float, state: str
) -> None:
    now = 0.0
    counters = RunnerCounters(clock=lambda: now, weight_bytes=int(gigabytes * 1e9))
    for _ in range(COLD_STEPS):
        counters.begin_step(0)
        now += 0.02
        counters.end_step(decode=True)
    now += idle_seconds
    counters.begin_step(0)
    now += step_seconds
    for _ in range(STUCK_BEATS + 1):
        now += HEARTBEAT_SECONDS
        book.runner_said(KEY, counters.heartbeat_with(0, 0), now)
    assert states(book) == [state]
