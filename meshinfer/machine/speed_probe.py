"""Decides when this node measures its own speed: the driver around `speed_book`, `calibration`, `throttling` and
`slow_models`.

    every 2 s ─► is a kind due, and are all runners idle? ─► probe process ─► speed book ─► speed.json, node card
                                                                 ╳ killed when a runner starts or gets work
    heartbeats of runners ─► calibration, throttling, slow models ────────────────────────► node card

The node's card is first published without speeds, so that the agent's start waits for nothing. Until a probe has run,
it gets the speeds of real steps (`observed_speed`). A probe never runs next to a working runner: each would slow the
other down. The probe is killed before a runner starts (`probe_gate`), and
within half a second of a runner receiving work (`must_give_way`). A probe does run next to idle runners, because a
model can stay loaded for days.

MLX has one probe, and each device of llama.cpp has another, with a speed book of its own. Only one probe runs at a
time.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import MeshinferError
from meshinfer.base.nurseries import alongside
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.machine.calibration import Calibration
from meshinfer.machine.observed_speed import observed_speed, with_prefill_of
from meshinfer.machine.slow_models import SlowModels
from meshinfer.machine.speed_book import KINDS_LIMIT, SpeedBook, is_disturbed, without_load
from meshinfer.machine.speed_process import ProbeQuestion
from meshinfer.machine.throttling import Throttling
from meshinfer.planning.costs.cost import LayerWork, StageSpeed, decode_time
from meshinfer.planning.costs.measured import UNMEASURED_NODE, node_rates, with_recurrences
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.model_card import ModelCard
from meshinfer.seats.held_seat import SeatKey
from meshinfer.seats.probe_gate import ProbeGate
from meshinfer.system.files import write_atomically
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.placement import Placement, Seat
from meshinfer.topology.speed import KindSpeed, NodeSpeed, engine_kind, is_plausible
from meshinfer.wire.runner_control import Heartbeat
from meshinfer.wire.speed_probe import LayerShape, SpeedReport

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
FINGERPRINT_SECONDS = 60.0
NEWS_SHARE = 0.05
"""Smallest relative change of a speed that is published. Smaller changes are within the measurement noise."""
SESSION_LOOK_SECONDS = 0.25
"""How often a running probe checks whether an idle runner has received a session."""
GAVE_WAY_SECONDS = 60.0
"""Delay before retrying a speed probe that was cancelled because a runner got work.

Without it, a probe would start between every two turns of a conversation.
"""
LONGEST_GAVE_WAY_SECONDS = 960.0
"""Upper limit of a speed probe's retry delay, which doubles each time a runner's work cancels the probe.

Lowering it wastes more probes on a rarely idle node.
"""
QUIET_SECONDS = 20.0
"""How long runners must have been idle before a speed probe starts.

Most of a coding agent's tool calls take less time, so probes do not start between its requests.
"""


@dataclass(frozen=True, slots=True)
class ProbePorts:
    """The callbacks and settings through which `SpeedProbe` reads this node's state and publishes its results."""

    home: Path
    wanted: Callable[[], Awaitable[Mapping[str, LayerShape]]]
    """Returns the weight formats that this node should measure, each with a layer shape."""
    at_work: Callable[[], bool]
    """Returns whether a speed probe must wait: a runner has work, or memory is short."""
    memory_to_try: Callable[[], int]
    """Returns the bytes that the probe should try to allocate.

    That is 0 if the operator has set a limit, or a GPU reports its own.
    """
    publish_speeds: Callable[[tuple[KindSpeed, ...]], None]
    publish_memory: Callable[[int], None]
    """Called after a failed allocation test, with the bytes that the engine could allocate."""
    running: Callable[[], Mapping[SeatKey, tuple[Heartbeat, Placement, ModelCard | None]]]
    """Runners that have sent a heartbeat, each with its placement and model card."""
    fingerprint: Callable[[], str]
    """Returns a digest of the hardware, engine versions and power source. It blocks, so it runs in a thread."""
    ask: Callable[[ProbeQuestion], Awaitable[SpeedReport]]
    """Runs a probe process; when cancelled, it returns only after the process has ended. Raises MeshinferError."""
    arithmetic: Arithmetic
    in_thread: Callable[[Callable[[], Any]], Awaitable[Any]] = trio.to_thread.run_sync
    """Runs a blocking function. Simulations call it directly, because their virtual clock does not wait for threads."""
    is_slowed: Callable[[], bool] = lambda: False
    """Whether the node's card says that other programs slow down the engine."""
    own_card: Callable[[], NodeCard] | None = None
    """This node's card. Without it, speeds are not checked for plausibility, and throttling is not noticed."""
    device: EngineDevice | None = None
    """The device that is measured, if it is not the main device."""
    file_name: str = "speed.json"
    must_give_way: Callable[[], bool] | None = None
    """Returns whether a running probe must stop for the runners. Set only for probes that may start beside runners."""
    load: Callable[[], float] = lambda: 0.0
    """Other programs' recent share of all cores."""
    wall_time: Callable[[], float] = lambda: time.time()  # noqa: PLW0108 - simulations replace that function


class SpeedProbe:
    """Measures this node's speeds and keeps them up to date."""

    def __init__(self, ports: ProbePorts, probe_gate: ProbeGate) -> None:
        self._ports = ports
        self._probe_gate = probe_gate
        self._calibration = Calibration()
        self._throttling = Throttling()
        self._slow_models = SlowModels()
        self._observed: dict[str, NodeSpeed] = {}
        """The speeds of real steps by weight format. They stand in for a probe, and correct a GPU's rates of prefill."""
        self._steps: dict[SeatKey, int] = {}
        """Each live runner's count of timed decode steps at the last poll."""
        self._published: dict[str, NodeSpeed] = {}
        self._not_before = -math.inf
        self._times_yielded = 0

    async def run(self) -> None:
        """Poll, measure and calibrate until cancelled; a running probe process is killed then."""
        ports = self._ports
        book = await self._open_book()
        self._drop_implausible(book)
        book.expire_slow_models(ports.wall_time())
        self._publish(book)
        if ceiling := book.present.memory_ceiling_bytes:
            ports.publish_memory(ceiling)
        checked_at = trio.current_time()
        while True:
            if trio.current_time() >= checked_at + FINGERPRINT_SECONDS:
                checked_at = trio.current_time()
                if book.look(await ports.in_thread(ports.fingerprint)):
                    log.info("this machine has changed; its speed is measured again unless it is known already")
                    self._drop_implausible(book)
                    self._calibration, self._throttling, self._slow_models = Calibration(), Throttling(), SlowModels()
                    self._published.clear()
                    self._publish(book)
            slow_models = book.present.slow_models
            self._calibrate(book)
            if book.present.slow_models != slow_models:
                await ports.in_thread(partial(self._write, book.to_bytes()))
            wanted = await ports.wanted()
            due = book.due(wanted, trio.current_time(), ports.load())
            if due and self._may_start():
                await self._probe(book, due)
            await sleep_to_tick(LOOK_SECONDS)

    # --- measuring ------------------------------------------------------------------------------

    def _may_start(self) -> bool:
        ports, now = self._ports, trio.current_time()
        if ports.must_give_way is not None and ports.must_give_way():
            self._not_before = max(self._not_before, now + QUIET_SECONDS)
        return now >= self._not_before and not ports.at_work()

    async def _probe(self, book: SpeedBook, due: Mapping[str, LayerShape]) -> None:
        ports = self._ports
        memory_bytes = 0 if book.present.memory_tried else ports.memory_to_try()
        question = ProbeQuestion(tuple(due.items()), memory_bytes)
        try:
            report = await self._probe_gate.probe(partial(self._ask_unless_in_the_way, question))
        except MeshinferError as error:
            again = book.failed(trio.current_time())
            why = str(error).rstrip(".")
            log.warning("this machine's speed could not be measured (%s); trying again in %.0f s", why, again)
            return
        if report is None:
            log.debug(
                "a probe of %s was cancelled because a runner needs the node or another probe runs", ", ".join(due)
            )
            return
        self._times_yielded = 0
        self._observed.clear()
        if any(is_disturbed(each) for each in report.kinds):
            log.info("other programs disturbed the speed probe of %s", ", ".join(due))
        for kind in book.measured(report, trio.current_time(), due):
            self._calibration.forget(kind)
            self._throttling.forget()
            self._published.pop(kind, None)
        await ports.in_thread(partial(self._write, book.to_bytes()))
        # Cap the usable memory only after a refused allocation, which is a permanent limit. A shortage is temporary.
        if report.memory is not None and report.memory.stopped_by == "refused":
            ports.publish_memory(report.memory.usable_bytes)
        self._publish(book)

    async def _ask_unless_in_the_way(self, question: ProbeQuestion) -> SpeedReport | None:
        if (must_give_way := self._ports.must_give_way) is None:
            return await self._ask(question)

        async def give_way(scope: trio.CancelScope) -> None:
            while not must_give_way():
                await sleep_to_tick(SESSION_LOOK_SECONDS)
            backoff = Backoff(GAVE_WAY_SECONDS, LONGEST_GAVE_WAY_SECONDS)
            self._not_before = trio.current_time() + backoff.seconds(self._times_yielded)
            self._times_yielded += 1
            scope.cancel()

        async with alongside(give_way):
            return await self._ask(question)
        return None

    async def _ask(self, question: ProbeQuestion) -> SpeedReport:
        report = await self._ports.ask(question)
        for each in report.kinds:
            if not self._is_plausible(each.kind, each.speed):
                rates = each.speed.stream_bytes_per_second / 1e9, each.speed.flops_per_second / 1e9
                raise MeshinferError(f"{rates[0]:.0f} GB/s and {rates[1]:.0f} GFLOP/s are implausible here")
        return report

    def _device(self, node: NodeCard) -> EngineDevice:
        return self._ports.device or node.main_device

    def _is_plausible(self, kind: str, speed: NodeSpeed) -> bool:
        own_card = self._ports.own_card
        return own_card is None or is_plausible(kind, speed, self._ports.arithmetic, own_card().cpu_cores)

    def _drop_implausible(self, book: SpeedBook) -> None:
        if book.drop_implausible(self._is_plausible):
            log.info("%s has implausible speeds; they are measured again", self._path)

    # --- calibration ----------------------------------------------------------------------------

    def _calibrate(self, book: SpeedBook) -> None:
        """Compare the step times of the runners with what the probe's numbers predict."""
        running = self._ports.running()
        self._steps = {key: steps for key, steps in self._steps.items() if key in running}
        stepping = {key: each for key, each in running.items() if each[0].timed_steps > self._steps.get(key, 0)}
        book.expire_slow_models(self._ports.wall_time())
        for key, (heartbeat, placement, card) in running.items():
            before = self._steps.get(key, 0)
            self._steps[key] = heartbeat.timed_steps
            # Calibrate only on single-session steps: with several sessions, the batch size is known only roughly. Skip
            # tensor groups, whose steps are interrupted many times.
            is_rank = placement.seats[key.seat_index].ranks > 1
            is_alone = heartbeat.sessions == 1 and heartbeat.step_sessions < 1 + NEWS_SHARE
            if card is None or not is_alone or heartbeat.timed_steps <= before or is_rank:
                continue
            predicted = self._predicted_seconds(book, card, placement, key.seat_index, heartbeat)
            kind = engine_kind(card.weight_kind, self._ports.arithmetic)
            if predicted > 0 and heartbeat.computing_seconds > 0:
                self._notice_slow_model(book, card, kind, heartbeat.computing_seconds / predicted)
            # Do not calibrate while other programs load the CPU: planners apply that load too, so it would count twice.
            if not self._ports.is_slowed() and book.slow_model(card.digest) is None:
                steps = heartbeat.timed_steps - before
                self._calibration.observe(kind, predicted, heartbeat.computing_seconds, steps, trio.current_time())
        self._notice_throttling(book, stepping)
        for key, (heartbeat, placement, card) in running.items():
            if card and (seat := placement.seats[key.seat_index]).ranks == 1:
                self._observe(book, card, seat, heartbeat)
        self._publish(book)

    def _observe(self, book: SpeedBook, card: ModelCard, seat: Seat, heartbeat: Heartbeat) -> None:
        arithmetic, node = self._ports.arithmetic, self._ports.own_card and self._ports.own_card()
        kind, is_gpu = engine_kind(card.weight_kind, arithmetic), node is None or arithmetic is Arithmetic.AS_STORED
        # On a GPU, small experts reach a fraction of the rate of the probe's dense layers.
        if book.by_kind and not (is_gpu and heartbeat.chunks.seconds and kind in book.by_kind):
            return
        start = book.by_kind[kind].speed if book.by_kind else UNMEASURED_NODE
        speed = observed_speed(
            model_work(card, arithmetic),
            seat,
            heartbeat,
            start,
            lambda it: with_recurrences(it, (), node, arithmetic, card)[0],
        )
        if speed and self._is_plausible(kind, speed):  # planners apply other programs' load themselves
            self._observed[kind] = speed.slower(1 / node.slowdown_of(self._device(node))) if node else speed

    def _notice_slow_model(self, book: SpeedBook, card: ModelCard, kind: str, ratio: float) -> None:
        """Record a step's ratio of measured to predicted time, and mark the model as slow if the ratio stays high."""
        own_card, is_known = self._ports.own_card, book.slow_model(card.digest) is not None
        if self._ports.is_slowed():  # divide out other programs' load, which planners apply themselves
            if own_card is None:
                return
            ratio /= own_card().slowdown_of(self._device(own_card()))
        factor = self._slow_models.observe(card.digest, ratio, is_known_slow=is_known)
        if factor is None:
            return
        book.ran(card.digest, kind, factor, self._ports.wall_time())
        if factor > 1 and not is_known:
            log.warning("%s runs %.0f times slower here than predicted; plans now expect that", card.model_id, factor)
            # Calibration and throttling have blamed the machine for this model's slow first steps, so reset both.
            self._calibration.forget(kind)
            self._throttling.forget()

    def _notice_throttling(
        self, book: SpeedBook, stepping: Mapping[SeatKey, tuple[Heartbeat, Placement, ModelCard | None]]
    ) -> None:
        """Detect throttling by comparing wall-clock step times with the longest expected on an unthrottled node."""
        if self._ports.own_card is None:
            return
        now, before = trio.current_time(), self._throttling.factor
        node = self._ports.own_card()
        device = replace(self._device(node), speeds=book.speeds(partial(self._calibrated, book)))
        for key, (heartbeat, placement, card) in stepping.items():
            # A rank's steps include its waits for other nodes, which `placement.moves.group_delays` measures.
            if card is None or placement.seats[key.seat_index].ranks > 1:
                continue
            seat, rates = placement.seats[key.seat_index], node_rates(node, card, device)
            alone = step_seconds(
                card, seat.start, seat.end, rates.layers, rates.head, device.arithmetic, heartbeat.cache_bytes
            )
            # Compare with the slowest time that a healthy node could take: all sessions and runners run in turn.
            sessions = max(heartbeat.sessions, heartbeat.step_sessions)
            self._throttling.observe(alone * sessions * len(stepping), heartbeat.step_seconds, now)
        if before == 1 and self._throttling.factor > 1:
            log.info("this machine computes %.0f times slower than predicted", self._throttling.factor)
        if self._throttling.expire(now):
            book.doubt()

    def _predicted_seconds(
        self, book: SpeedBook, card: ModelCard, placement: Placement, seat_index: int, heartbeat: Heartbeat
    ) -> float:
        """Predict a seat's decode step time from the uncalibrated speed probe. 0 if its weight format is unmeasured."""
        arithmetic, known = self._ports.arithmetic, book.by_kind
        layers, head = (known.get(engine_kind(kind, arithmetic)) for kind in (card.weight_kind, card.head_kind))
        if layers is None:
            return 0.0
        seat, speed = placement.seats[seat_index], layers.speed
        # Fill in missing recurrent layer speeds as a planner does, or the calibration factor would count their cost
        # twice.
        node = self._ports.own_card and self._ports.own_card()
        speed, _ = with_recurrences(speed, [each.speed for each in known.values()], node, arithmetic, card)
        return step_seconds(
            card, seat.start, seat.end, speed, (head or layers).speed, arithmetic, heartbeat.cache_bytes
        )

    # --- publishing -----------------------------------------------------------------------------

    def _publish(self, book: SpeedBook) -> None:
        observed = (KindSpeed(*each) for each in sorted(self._observed.items())[:KINDS_LIMIT])
        speeds = book.speeds(partial(self._corrected, book)) or tuple(observed)
        for new in speeds:
            before = self._published.get(new.kind)
            if before is None or _differ(before, new.speed):
                self._published[new.kind] = new.speed
        self._ports.publish_speeds(tuple(replace(new, speed=self._published[new.kind]) for new in speeds))

    def _calibrated(self, book: SpeedBook, kind: str, measured: NodeSpeed) -> NodeSpeed:
        own_card, known = self._ports.own_card, book.by_kind[kind]
        # Correct for other programs' load during the probe only if there is no calibration factor yet. That factor
        # comes from steps without such load, so it already includes the correction.
        if own_card is not None and known.included_load and self._calibration.factor(kind) == 1:
            return without_load(known, own_card(), self._device(own_card()))
        return self._calibration.applied(kind, measured)

    def _corrected(self, book: SpeedBook, kind: str, measured: NodeSpeed) -> NodeSpeed:
        speed = self._calibrated(book, kind, measured).slower(self._throttling.factor)
        if observed := self._observed.get(kind):
            speed = with_prefill_of(observed, speed)
        return speed if self._is_plausible(kind, speed) else measured

    # --- speed.json -----------------------------------------------------------------------------

    @property
    def _path(self) -> Path:
        return self._ports.home / self._ports.file_name

    async def _open_book(self) -> SpeedBook:
        fingerprint = await self._ports.in_thread(self._ports.fingerprint)
        try:
            data = await self._ports.in_thread(self._path.read_bytes)
        except OSError:
            data = b""  # the file does not exist on the first start
        return SpeedBook.from_bytes(data, fingerprint)

    def _write(self, data: bytes) -> None:
        try:
            write_atomically(self._path, data)
        except OSError as error:
            log.warning("cannot write %s (%s); the next start will measure again", self._path, error)


def step_seconds(
    card: ModelCard,
    start: int,
    end: int,
    layers: NodeSpeed,
    head: NodeSpeed,
    arithmetic: Arithmetic,
    cache_bytes: int,
) -> float:
    """Predicted duration of one session's decode step in layers `[start, end)`, whose KV cache holds `cache_bytes`."""
    work = model_work(card, arithmetic)
    context = context_held(work.layers[start:end], cache_bytes)
    return decode_time(work, StageSpeed(start, end, (layers,), heads=(head,)), 1, context).seconds


def context_held(layers: Sequence[LayerWork], cache_bytes: int) -> float:
    """Infer a session's context length from the size of its KV cache in `layers`, allowing for sliding windows."""
    layers = [layer for layer in layers if not layer.shares_cache]
    least = min((layer.cache_bytes_per_token for layer in layers if layer.cache_bytes_per_token), default=0.0)
    if not least:
        return 0.0
    low, high = 0.0, cache_bytes / least
    while high - low > 1:
        middle = (low + high) / 2
        held = sum(layer.cached_tokens(middle) * layer.cache_bytes_per_token + layer.state_bytes for layer in layers)
        low, high = (middle, high) if held < cache_bytes else (low, middle)
    return high


def _differ(before: NodeSpeed, now: NodeSpeed) -> bool:
    ratios = (
        now.stream_bytes_per_second / before.stream_bytes_per_second,
        now.flops_per_second / before.flops_per_second,
    )
    return any(abs(math.log(each)) > NEWS_SHARE for each in ratios)
