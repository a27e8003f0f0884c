"""Starts, rebinds and stops the runner processes of this node's seats, as the ledger decides.

    ledger ── StartRunner, RebindRunner, EndRunner ───▶ SeatRunners ── LoadSeat, Rebind, … ───▶ runner process
           ◀── messages of runners, stalled runners ───             ◀── Loaded, Heartbeat, … ──

A runner starts when its seat is committed and ends with the seat. If the next epoch gives this node the same layers,
the runner is rebound to it instead. `seats.channels` opens the channels between runners.

If layers have to be fetched from other nodes, the runner starts meanwhile, and loads each one when it has arrived.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import trio

from meshinfer.base.errors import ERRORS_BY_CODE, EngineFault, MeshinferError, OutOfMemory
from meshinfer.base.ids import InstanceId, ModelId
from meshinfer.base.ticks import sleep_to_tick, tick_seconds
from meshinfer.node.reachability import report_unanswered_dial
from meshinfer.node.runner import Runner
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.model_card import ModelCard
from meshinfer.seats.channels import SeatChannels
from meshinfer.seats.device_faults import RunnerFault
from meshinfer.seats.failed_loads import FailedLoads, LoadAttempt, files_state
from meshinfer.seats.held_runner import HeldRunner
from meshinfer.seats.held_seat import SeatKey, failure_text, is_of_another_epoch
from meshinfer.seats.ledger import SeatLedger
from meshinfer.seats.load_progress import LoadStep
from meshinfer.seats.probe_gate import ProbeGate
from meshinfer.seats.runner_faults import DeviceHistory, memory_to_expect
from meshinfer.seats.runner_orders import load_order, rebind_order
from meshinfer.seats.runner_progress import LOOK_SECONDS, OFFLOAD_SECONDS
from meshinfer.seats.seat_effects import EndRunner, RebindRunner, SeatEffect, StartRunner
from meshinfer.seats.seat_states import ROLES
from meshinfer.seats.spare_runner import REFILL_SECONDS, SpareRunner
from meshinfer.topology.cache_rules import ALL_MODELS
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import Placement, Seat
from meshinfer.topology.seat_channels import dialled_by
from meshinfer.wire.runner_control import (
    ILLEGAL_INSTRUCTION_REASON,
    AgentMessage,
    BePatient,
    ChannelLost,
    ClearCache,
    FilesStored,
    GiveWay,
    Heartbeat,
    Linked,
    LinkSample,
    Listening,
    Loaded,
    LoadSeat,
    OriginGone,
    RunnerFailed,
    RunnerMessage,
    SlowHeartbeats,
)

log = logging.getLogger(__name__)

LISTEN_SECONDS = 5.0
"""Time limit from `LoadSeat` until the runner reports its port.

A pre-started spare runner needs only 0.15 s, with four other runners on two cores.
"""
PROCESS_SECONDS = 45.0
"""Time limit from the start of a new runner process until it reports its port.

That takes 1.3 s with four other runners on two cores, and over 20 s under Wine on busy cores.
"""
DRAFT_WAIT_SECONDS = 15.0
"""How long a seat waits for an automatic draft model once its own layers are on disk.

This covers `auto_draft.COPY_SECONDS`, plus the time to verify the copy and build its model card on busy cores.
"""
DRAFT_STALL_SECONDS = 5.0
"""How long a seat waits for a draft model whose copy makes no progress.

This allows time for the sending and the receiving node to start their transfer processes.
"""
CHAT_LINGER_SECONDS = 1.0
"""Embedding models yield to language models for this long after a session, because the next turn of a tool-calling
client follows at once.
"""

_BeforeLoad = Callable[[Placement, Seat, Callable[[], Awaitable[Path]]], Awaitable[None]]


@dataclass(eq=False, slots=True)
class _Starting:
    """Lets other tasks cancel or await the start of a seat's runner."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    done: trio.Event = field(default_factory=trio.Event)
    """Set when the runner has started, and when the start failed or was cancelled."""


@dataclass(eq=False, slots=True)
class _Files:
    """The files of a seat, which may still be fetched while its runner loads."""

    key: SeatKey
    placement: Placement
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    stored: trio.Event = field(default_factory=trio.Event)
    held: HeldRunner | None = None
    """The runner that loads these files, or None until it starts. The next epoch's seat may take it over."""


class SeatRunners:
    """The runners of this node.

    Args:
        this_node: the agent that this service belongs to.
        ledger: receives what runners report, and decides what to do.
        changed: called whenever the state of the ledger may have changed.
    """

    def __init__(self, this_node: ThisNode, ledger: SeatLedger, changed: Callable[[], None]) -> None:
        self._this_node = this_node
        self._ledger = ledger
        self._changed = changed
        self._held: dict[SeatKey, HeldRunner] = {}
        """The running runner processes, by the seat that each currently serves."""
        self._starting: dict[SeatKey, _Starting] = {}
        """Seats whose files are being fetched or whose process is being started."""
        self._spare = SpareRunner(this_node.start_runner, self._may_start_spare, self._may_keep_spare)
        self._nursery: trio.Nursery | None = None
        self._chat_at = -math.inf
        """When a language model on this node last had work."""
        self.channels = SeatChannels(this_node, self._find)
        self.probe_gate = ProbeGate()
        """Prevents a speed probe from running while a runner starts."""
        self.ran_out_of_memory: Callable[[int], None] = lambda _usable_bytes: None
        """Called when a runner fails to allocate main memory.

        The argument estimates the bytes usable by all runners.
        """
        self.pool_ran_out: Callable[[str, int], None] = lambda _pool, _usable_bytes: None
        """Called when a runner exhausts a memory pool other than the main one, with the pool's name and its usable bytes."""
        self.on_fault: Callable[[RunnerFault], None] = lambda _fault: None
        """Called when a runner has a device fault, before the seat's failure is announced."""
        self.on_conversation: Callable[[ModelId, int], None] = lambda _model_id, _tokens: None
        """Called at each heartbeat of a runner that has sessions, with the model and the KV cache's token count."""
        self.before_load: _BeforeLoad = _nothing
        """Hook that is awaited before a runner starts, and may fail the seat. Its last argument awaits the files."""
        self.after_load: Callable[[HeldRunner], Awaitable[None]] = _nothing
        """Runs when a runner has loaded its layers, and is cancelled when the runner ends."""
        self.may_start = trio.Event()
        """New runners wait for this event. It is unset (`hold_starts`) while MLX switches between GPU and CPU."""
        self.may_start.set()
        self._history = DeviceHistory()
        self._failed_loads = FailedLoads()

    @contextlib.asynccontextmanager
    async def at_work(self) -> AsyncGenerator[trio.Nursery]:
        """Supervise runners within this context: seats can start inside it, and all runners have ended on exit.

        It yields its nursery, for tasks that should have the same lifetime.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._check_runners)
            nursery.start_soon(self._spare.run)
            yield nursery

    # --- effects of the ledger ------------------------------------------------------------------

    async def perform(self, effects: list[SeatEffect]) -> None:
        """Carry out `effects`. Stopped runners have ended when this returns; new ones start in the background.

        Runners are rebound first, before any waiting. The ledger may issue further effects during a wait, and those
        already identify each runner by its new seat.
        """
        for effect in effects:
            if isinstance(effect, RebindRunner):
                await self._rebind(effect)
        async with trio.open_nursery() as stopping:
            for effect in effects:
                if isinstance(effect, EndRunner) and (starting := self._starting.get(effect.key)):
                    starting.scope.cancel()  # the starting seat may be fetching gigabytes
                if isinstance(effect, EndRunner) and (held := self._held.get(effect.key)):
                    log.info("seat %s: stopping its runner: %s", effect.key, effect.reason)
                    if effect.at_once and held.hangs(OFFLOAD_SECONDS):
                        self._report_fault(held, f"a step took more than {OFFLOAD_SECONDS:.0f} s")
                    held.is_settled |= not effect.at_once
                    stopping.start_soon(partial(held.runner.stop, at_once=effect.at_once))
        for effect in effects:
            if isinstance(effect, StartRunner) and self._nursery is not None:
                # Register the start before its task runs, so that an immediate release of the seat can cancel it.
                starting = self._starting[effect.key] = _Starting()
                self._nursery.start_soon(self._run_seat, effect.key, effect.placement, starting)
        self._changed()

    async def _run_seat(self, key: SeatKey, placement: Placement, starting: _Starting) -> None:
        """Start a runner for the seat, handle its messages until it exits, and then mark the seat as failed."""
        files = _Files(key, placement)
        try:
            if started := await self._start(key, placement, starting, files):
                await self._load_and_listen(*started, files)
        finally:
            files.scope.cancel()

    async def _fetch(self, files: _Files, task_status: trio.TaskStatus[Path]) -> None:
        """Fetch the seat's files. `task_status` gets their directory as soon as a runner can begin to load."""
        can_load = False

        def fetched(done_bytes: int, total_bytes: int) -> None:
            key = files.held.key if files.held else files.key
            self._count_files(key, "fetch" if can_load else "prepare", done_bytes, total_bytes)

        def begin(path: Path) -> None:
            nonlocal can_load
            can_load = True
            task_status.started(path)

        try:
            with files.scope:
                path = await self._this_node.seat_path(files.placement, files.key.seat_index, fetched, begin)
                files.stored.set()
                if not can_load:
                    begin(path)
        except (MeshinferError, OSError) as error:
            if not can_load:
                raise
            code = error.code if isinstance(error, MeshinferError) else ""
            key = files.held.key if files.held else files.key
            await self.perform(self._ledger.fail(key, str(error), trio.current_time(), code))

    def _count_files(self, key: SeatKey, step: LoadStep, done_bytes: int, total_bytes: int) -> None:
        self._ledger.files_progressed(key, step, done_bytes, total_bytes, trio.current_time())
        self._changed()

    async def _start(
        self, key: SeatKey, placement: Placement, starting: _Starting, files: _Files
    ) -> tuple[HeldRunner, LoadSeat] | None:
        """Return a runner for the seat and its `LoadSeat` message; None if the start failed or the seat was released."""
        assert self._nursery is not None, "a seat without tasks"
        runner: Runner | None = None
        path: Path | None = None
        draft_path: Path | None = None
        card: ModelCard | None = None
        attempt: LoadAttempt | None = None
        try:
            with starting.scope:
                path = await self._nursery.start(self._fetch, files)
                assert path is not None
                card = (await self._this_node.model_cards.get(placement.model_id)).card
                draft_path = await (
                    self._auto_draft_path(files) if placement.auto_draft else self._draft_path(key, placement)
                )
                engine = placement.engine_of(placement.seats[key.seat_index])
                self._this_node.dormancy.note_activity()
                await self.may_start.wait()
                attempt = await self._new_attempt(key, placement, [each for each in (path, draft_path) if each])
                await self._check_before_load(files, path)
                runner = await self.probe_gate.start(partial(self._spare.take, engine))
        except (MeshinferError, OSError) as error:
            code = error.code if isinstance(error, MeshinferError) else ""
            if self._starting.get(key) is starting:
                await self.perform(self._ledger.fail(key, str(error), trio.current_time(), code))
            return None
        finally:
            # Remove only this start's own entry. Preloaded seats share a pseudo-epoch, so another seat with the same
            # key may have started meanwhile.
            if self._starting.get(key) is starting:
                del self._starting[key]
            starting.done.set()
        if starting.scope.cancel_called or runner is None or path is None:  # the seat was released meanwhile
            if runner is not None:
                await runner.stop()
            return None
        log.info("seat %s: process %d is to be its runner", key, runner.pid)
        held = files.held = self._held[key] = HeldRunner(
            key, placement, runner, card=card, slept_seconds=self._history.slept_seconds(trio.current_time())
        )
        held.attempt, held.path = attempt, path
        return held, load_order(self._this_node, held, path, draft_path)

    async def _check_before_load(self, files: _Files, path: Path) -> None:
        """Await the `before_load` hook, which checks that the seat's GPUs compute the model correctly.

        The hook has its own time limits. So once the files are stored, this method keeps reporting progress, and the
        load does not count as stalled.
        """

        async def stored_path() -> Path:
            await files.stored.wait()
            return path

        async def report_progress() -> None:
            await files.stored.wait()
            while True:
                await trio.sleep(1.0)
                self._ledger.runner_starts(files.key, trio.current_time())

        assert self._nursery is not None, "a seat without tasks"
        reporting = trio.CancelScope()
        self._nursery.start_soon(_run_in, reporting, report_progress)
        try:
            seat = files.placement.seats[files.key.seat_index]
            await self.before_load(files.placement, seat, stored_path)
        finally:
            reporting.cancel()

    async def _check_after_load(self, held: HeldRunner) -> None:
        await held.has_loaded.wait()
        # Repeat the GPU check whenever a new epoch reuses the runner, because its prefill chunks may be larger.
        while True:
            held.is_rebound = trio.Event()
            await self.after_load(held)
            await held.is_rebound.wait()

    async def _new_attempt(self, key: SeatKey, placement: Placement, directories: list[Path]) -> LoadAttempt:
        """Return the record of a new load attempt, or raise the error of a failed load that it would repeat."""
        seat = placement.seats[key.seat_index]
        read = partial(files_state, directories, placement.profile_of(seat).extra)
        files = await self._this_node.in_thread(read)
        attempt = LoadAttempt(placement, seat, (files, self._this_node.own_card().main_device.name))
        if known := self._failed_loads.known_failure(attempt, trio.current_time()):
            log.info("seat %s: its load is not repeated: %s", key, known.error)
            raise ERRORS_BY_CODE[known.code](known.error)
        return attempt

    async def _load_and_listen(self, held: HeldRunner, seat: LoadSeat, files: _Files) -> None:
        """Have the runner load the seat, and handle its messages until it exits."""
        key, runner, why = held.key, held.runner, ""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._connect, held.connecting, key, held.placement, runner)
                nursery.start_soon(self._await_listening, held)
                if key not in self._ledger.running():  # the seat was released while the process started
                    await runner.stop()
                try:
                    await runner.send(seat)
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    log.debug("seat %s: its runner ended before it received the seat", key)
                nursery.start_soon(self._report_stored, files, runner)
                nursery.start_soon(self._check_after_load, held)
                why = await runner.listen(partial(self._heard, held))
                nursery.cancel_scope.cancel()
        finally:
            if runner.listening is not None:
                self._this_node.shared_port.close(runner.listening.certificate_der)
            held.connecting.cancel()
            if not why:  # this service is being cancelled; the runner still lives
                with trio.CancelScope(shield=True):
                    await runner.stop()
            if is_last := self._held.get(held.key) is held:
                del self._held[held.key]
        if is_last and held.key not in self._starting:  # otherwise a newer runner has taken the seat
            await self.perform(self._ledger.fail(held.key, why, trio.current_time()))

    async def _report_stored(self, files: _Files, runner: Runner) -> None:
        await files.stored.wait()
        await _send_to_runner(runner, FilesStored())

    async def _draft_path(self, key: SeatKey, placement: Placement) -> Path | None:
        """The directory of the seat's draft model or separate MTP head. None if there is none, or it is unavailable."""
        if not placement.draft or key.seat_index != placement.stages[-1 if placement.mtp else 0][0]:
            return None
        if not self._this_node.speculates(placement):
            return None
        try:
            draft = (await self._this_node.model_cards.get(ModelId(placement.draft))).card
            if draft.is_separate_head and not placement.mtp:
                return None  # the planner found no memory for the separate MTP head
            if self._this_node.own_card().avoids_seat(draft.digest, placement, placement.seats[key.seat_index]):
                log.warning("%s continues without its draft model, which this GPU computes wrongly", placement.model_id)
                return None
            return await self._this_node.model_path(
                ModelId(placement.draft), partial(self._count_files, key, "prepare")
            )
        except (MeshinferError, OSError) as error:
            log.warning("%s continues without its draft model: %s", placement.model_id, error)
            return None

    async def _auto_draft_path(self, files: _Files) -> Path | None:
        """Return the directory of the automatic draft model; None if the seat has none, or the copy fails or is late.

        A stalled or late copy continues in the background, for the next load.
        """
        auto, seat = files.placement.auto_draft, files.placement.seats[files.key.seat_index]
        if auto is None or auto.seat_in(files.placement) != seat or self._nursery is None:
            return None
        path: Path | None = None
        waiting = trio.CancelScope(deadline=trio.current_time() + DRAFT_STALL_SECONDS)

        def progressed(done_bytes: int, total_bytes: int) -> None:
            waiting.deadline = trio.current_time() + DRAFT_STALL_SECONDS if done_bytes < total_bytes else math.inf

        async def copy() -> None:
            nonlocal path
            try:
                path = await self._this_node.model_path(auto.model_id, progressed)
            except (MeshinferError, OSError) as error:
                log.info("%s cannot be copied: %s", auto.model_id, error)
            waiting.cancel()

        self._nursery.start_soon(copy)
        with waiting:
            await files.stored.wait()
            await trio.sleep(DRAFT_WAIT_SECONDS)
        if path is None:
            log.info("%s loads without its draft model, whose files are not here", files.placement.model_id)
        return path

    async def _connect(self, connecting: trio.CancelScope, key: SeatKey, placement: Placement, runner: Runner) -> None:
        with connecting:  # passed in, since a rebinding may replace `held.connecting` before this task runs
            await self.channels.connect(key, placement, runner)

    async def _rebind(self, effect: RebindRunner) -> None:
        """Reassign a running runner from the old epoch's seat to the new epoch's seat, with its layers loaded.

        The runner is stored in `_held` under its new key at once. That is safe because messages arrive in order, so any
        message for the new seat arrives after `Rebind`.
        """
        held = self._held.pop(effect.old, None)
        self.probe_gate.cancel_probe()  # a speed probe may be running if the runner was an idle standby
        try:
            if held is None:
                raise trio.ClosedResourceError  # noqa: TRY301 - treat a missing runner like one that has just exited
            self._held[effect.key] = held
            held.key, held.placement = effect.key, effect.placement
            held.is_rebound.set()
            held.connecting.cancel()
            connecting = held.connecting = trio.CancelScope()
            await held.runner.send(rebind_order(self._this_node, held))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            why = "the runner that held its layers has ended"
            await self.perform(self._ledger.fail(effect.key, why, trio.current_time()))
            return
        log.info("seat %s: takes over the runner and the layers of epoch %d", effect.key, effect.old.epoch)
        if self._nursery is not None:
            self._nursery.start_soon(self._connect, connecting, effect.key, effect.placement, held.runner)

    # --- messages and checks of runners ----------------------------------------------------------

    async def _heard(self, held: HeldRunner, message: RunnerMessage) -> None:
        if isinstance(message, Heartbeat):
            self._history.count_steps(held, message)
            held.heartbeat = message
            if message.sessions:
                self.on_conversation(held.placement.model_id, message.cached_tokens)
            if message.has_computed_nan:
                self._report_fault(held, "the CPU computed NaN or infinity")
            if not held.placement.embedder and (message.sessions or message.waiting or message.busy_seconds):
                self._chat_at = trio.current_time()
        if isinstance(message, Listening):
            self._this_node.shared_port.open(message.certificate_der, held.runner.take_over)
        if isinstance(message, LinkSample):
            if message.seat < len(held.placement.seats):
                peer = held.placement.seats[message.seat].node_id
                self._this_node.mesh.frame_arrived(peer, message.byte_count, message.seconds)
            return
        if isinstance(message, Loaded):
            held.loads, held.weight_bytes, held.block_format = False, message.active_bytes, message.block_format
            held.has_loaded.set()
            # A standby opens no channels, so its load has succeeded at this point.
            if not ROLES[held.key.first_role].has_channels:
                held.attempt = None
            log.info("seat %s: its layers are loaded, in %.2f s", held.key, message.seconds)
        if isinstance(message, RunnerFailed) and held.attempt and not held.is_settled:
            self._failed_loads.record(held.attempt, message.code, failure_text(message), trio.current_time())
        if isinstance(message, RunnerFailed) and message.code == OutOfMemory.code:
            # Publish less usable memory before the seat fails, so that the failover is planned with the lower figure.
            self._lower_offer(held, message.peak_engine_bytes)
        if isinstance(message, RunnerFailed) and (
            message.code == EngineFault.code or message.reason == ILLEGAL_INSTRUCTION_REASON
        ):
            self._report_fault(held, message.what, message.reason)
        if is_of_another_epoch(message, held.key):
            log.debug("seat %s: ignored %r, which is about another epoch", held.key, message)
        elif isinstance(message, Linked):
            held.block_format, held.attempt = message.block_format, None
            log.info("seat %s: its channels are open", held.key)
            for channel in dialled_by(held.placement, held.key.seat_index):
                self._this_node.blocked_paths.opened(held.placement.seats[channel.target].node_id)
        elif isinstance(message, ChannelLost) and 0 <= message.seat < len(held.placement.seats):
            node = held.placement.seats[message.seat].node_id
            self._this_node.mesh.blame(node)
            if message.unanswered:
                report_unanswered_dial(self._this_node, node)
        effects = self._ledger.runner_said(held.key, message, trio.current_time())
        if effects:
            self._perform_soon(effects)
        else:
            self._changed()

    def _report_fault(self, held: HeldRunner, what: str, reason: str = "") -> None:
        if not held.is_settled:
            held.is_settled = True
            self.on_fault(self._history.fault(held, what, trio.current_time(), reason))

    def fail_seats(self, is_affected: Callable[[Placement, Seat], bool], why: str) -> None:
        """Fail the seats that `is_affected` selects, and kill their runners, as when their GPU is found faulty."""
        for held in self._held.values():
            if is_affected(held.placement, held.seat):
                held.is_settled = True
                self._perform_soon(self._ledger.fail(held.key, why, trio.current_time(), at_once=True))

    def hold_starts(self) -> None:
        """Block runner starts until `may_start` is set, because MLX is switching between the GPU and the CPU.

        The pre-started spare runner is discarded, because it was prepared for the old device.
        """
        if self.may_start.is_set():
            self.may_start = trio.Event()
        self._spare.discard()

    def _lower_offer(self, failed: HeldRunner, peak_engine_bytes: int) -> None:
        overhead_bytes = self._this_node.own_card().runner_overhead_bytes
        for pool, size in memory_to_expect(self._ledger.reports(), failed, peak_engine_bytes, overhead_bytes).items():
            if pool == MAIN_POOL:
                self.ran_out_of_memory(size)
            else:
                self.pool_ran_out(pool, size)

    def _perform_soon(self, effects: list[SeatEffect]) -> None:
        """Carry out effects in the background: a runner's own task must not wait for that runner to stop."""
        assert self._nursery is not None, "a runner without tasks"
        self._nursery.start_soon(self.perform, effects)

    async def _await_listening(self, held: HeldRunner) -> None:
        """Fail the seat if its runner does not report its port in time.

        The time is counted in one-second polls, so a system suspend uses up at most one second. The limit is extended
        while the process is using CPU time, because a replacement would start no faster on an overloaded machine.
        """
        runner, used_seconds = held.runner, 0.0
        left_seconds = max(LISTEN_SECONDS, PROCESS_SECONDS - (trio.current_time() - runner.started_at))
        while left_seconds > 0:
            with trio.move_on_after(1.0):
                await runner.heard.wait()
                return
            if (left_seconds := left_seconds - 1) < LISTEN_SECONDS:
                before, used_seconds = used_seconds, runner.activity.cpu_seconds
                if 0 < before < used_seconds < PROCESS_SECONDS:
                    left_seconds = LISTEN_SECONDS
                    self._ledger.runner_starts(held.key, trio.current_time())
        why = "its runner is alive but did not start to listen in time"
        self._perform_soon(self._ledger.fail(held.key, why, trio.current_time(), at_once=True))

    async def _check_runners(self) -> None:
        was_dormant = False
        async with trio.open_nursery() as notifying:
            while True:
                self._history.period_seconds = tick_seconds(LOOK_SECONDS)
                await sleep_to_tick(LOOK_SECONDS)
                now = trio.current_time()
                self._history.checked(now)
                if (is_dormant := self._this_node.dormancy.is_dormant) != was_dormant:
                    was_dormant = is_dormant
                    self._ledger.woke(now)
                    for held in self._held.values():
                        notifying.start_soon(_send_to_runner, held.runner, SlowHeartbeats(is_dormant))
                activities = {key: held.runner.activity for key, held in self._held.items() if held.loads}
                if effects := self._ledger.look_at_runners(now, activities):
                    await self.perform(effects)
                out_of_reach = self._this_node.mesh.out_of_reach()
                for key, lost in self._ledger.unreachable_channels(out_of_reach, now):
                    if held := self._held.get(key):
                        await self._heard(held, lost)  # handled as if its runner had reported it
                reached = self._this_node.mesh.topology().by_id.keys() - out_of_reach
                patience_seconds = self._this_node.mesh.timeouts.patience_seconds
                for held in list(self._held.values()):
                    for certificate_der in held.origins.vanished(reached, now):
                        # Send in the background: a frozen runner's full socket would block this loop, which has to
                        # detect the freeze.
                        notifying.start_soon(self._end_sessions_of, held, certificate_der)
                    has_chat = now < self._chat_at + CHAT_LINGER_SECONDS
                    if held.placement.embedder and not held.loads and held.gives_way != has_chat:
                        held.gives_way = has_chat
                        notifying.start_soon(_send_to_runner, held.runner, GiveWay(has_chat))
                    if not (held.placement.embedder or held.loads) and held.patience_seconds != patience_seconds:
                        held.patience_seconds = patience_seconds
                        notifying.start_soon(_send_to_runner, held.runner, BePatient(patience_seconds))

    async def _end_sessions_of(self, held: HeldRunner, certificate_der: bytes) -> None:
        log.info("seat %s: ending the sessions of an origin that has vanished", held.key)
        await _send_to_runner(held.runner, OriginGone(certificate_der))

    def clear_caches(self, model_id: str) -> None:
        """Have the runners of a model, or of `ALL_MODELS`, empty their prefix caches in memory."""
        for held in self._held.values():
            # Skip runners that are still loading. They have no cache, and `LoadSeat` must reach them before other
            # messages.
            if self._nursery and not held.loads and model_id in {ALL_MODELS, held.placement.model_id}:
                # Not awaited: the socket of a frozen runner may be full.
                self._nursery.start_soon(_send_to_runner, held.runner, ClearCache())

    # --- the spare runner -----------------------------------------------------------------------

    def _may_start_spare(self) -> bool:
        """Whether to pre-start a spare runner: it fits in free memory, and would slow no running or imminent load."""
        is_idle = all(report.state in {"ready", "cut"} and not report.loads for report in self._ledger.reports())
        may_start = self._wants_spare() and self._has_memory_for_runner() and is_idle and self.may_start.is_set()
        return may_start and self._is_spare_useful()

    def _is_spare_useful(self) -> bool:
        """Whether a load is likely: this agent has just started, or a response runs that a failover might move here.

        When an idle node wakes, the spare runner waits `REFILL_SECONDS`, as its start would delay the first token.
        """
        node, woke_at = self._this_node, self._this_node.dormancy.woke_at
        if woke_at == -math.inf:
            return True
        cards = node.mesh.topology().nodes
        has_response = any(seat.sessions for card in cards for seat in card.seats)
        return has_response and len(cards) > 1 and trio.current_time() >= woke_at + REFILL_SECONDS

    def _may_keep_spare(self) -> bool:
        """Whether to keep the spare runner: there is free memory for it, or a leased seat is about to use it.

        A leased seat's reservation includes the memory of a runner. After a failure the seat is usually leased again at
        once, and stopping the spare then would delay the repair by a second.
        """
        is_leased = any(report.state == "leased" for report in self._ledger.reports())
        return self._wants_spare() and (self._has_memory_for_runner() or is_leased)

    def _wants_spare(self) -> bool:
        node = self._this_node
        return node.settings.spare_runner and not node.own_card().paused and not node.dormancy.is_dormant

    def _has_memory_for_runner(self) -> bool:
        card = self._this_node.own_card()
        return card.memory_usable_bytes - self._ledger.held_bytes >= card.runner_overhead_bytes

    # --- queries --------------------------------------------------------------------------------

    def heartbeats(self) -> dict[SeatKey, Heartbeat]:
        """The last heartbeat of each runner, for metrics."""
        return {key: held.heartbeat for key, held in self._held.items() if held.heartbeat is not None}

    def block_format(self, placement: Placement, seat_index: int) -> str | None:
        """The format of the KV cache blocks that a seat can use. None until a runner here has loaded its layers."""
        wanted = placement.placement_id, seat_index
        loaded = (held for held in self._held.values() if not held.loads)
        found = (held for held in loaded if (held.placement.placement_id, held.key.seat_index) == wanted)
        return next((held.block_format for held in found), None)

    def loaded(self, instance_id: InstanceId) -> list[HeldRunner]:
        """The runners that have loaded a seat of the instance, without standbys."""
        own = (held for key, held in self._held.items() if not ROLES[key.first_role].is_expendable)
        return [held for held in own if held.key.instance_id == instance_id and not held.loads]

    def has_loaded(self, model_digest: str) -> bool:
        """Whether a runner holds layers of the model."""
        return any(held.placement.model_digest == model_digest and not held.loads for held in self._held.values())

    def pids(self) -> dict[SeatKey, int]:
        """The process ids of the seats' runners, for operators and for tests that kill runners."""
        return {key: held.runner.pid for key, held in self._held.items() if not ROLES[key.first_role].is_expendable}

    async def _find(self, key: SeatKey) -> HeldRunner | None:
        # In messages, standbys and prefill helpers share the pseudo-epoch `AHEAD` with seats preloaded for the next
        # epoch. Preloaded seats accept no channels, so this request must be for a shared prefill's runner.
        if key.first_role == "ahead":
            loaded = [
                each
                for each in self._ledger.standbys().values()
                if each.is_warm and each.key.instance_id == key.instance_id
            ]
            key = min(loaded, key=lambda each: each.role == "helping").key if loaded else key
        if key in self._starting:
            await self._starting[key].done.wait()
        return self._held.get(key) if key in self._ledger.running() else None


async def _nothing(*_arguments: object) -> None: ...


async def _run_in(scope: trio.CancelScope, task: Callable[[], Awaitable[None]]) -> None:
    with scope:
        await task()


async def _send_to_runner(runner: Runner, message: AgentMessage) -> None:
    """Send a message to a runner that may have ended."""
    with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        await runner.send(message)
