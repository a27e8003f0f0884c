"""Checks this node's GPUs with the models that they load, and keeps a model off a GPU that computes it wrongly.

| the seat | its check (`engine.layer_check`) |
|---|---|
| has kinds of layers never checked on its GPU | runs before the load, in the memory that the seat has reserved |
| is another node's, and this node is its backup | runs in advance, so that a failover does not have to wait for it |
| has only a new chunk size or KV format, or the check has lacked time or memory | runs after the load |

A check that leaves layers without a verdict is repeated at once with short steps. If some still have none, the card says so.

A fault is announced on the node's card before the seat fails. So the usual repair chooses other devices, and origins end
the responses that the GPU has computed. Every runner starts through `_before_load`, whatever a planner has seen.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from meshinfer.base.errors import EngineFault, MeshinferError
from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.ticks import tick_seconds
from meshinfer.base.units import GIB
from meshinfer.machine.layer_jobs import DeviceCheck, check_device
from meshinfer.machine.verdicts import ModelVerdict, TriedDevice, Verdicts
from meshinfer.node.cache_control import CacheControl
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.files.stored_layers import has_files
from meshinfer.prefix_cache.privacy import CacheReport
from meshinfer.seats.held_runner import HeldRunner
from meshinfer.seats.runners import SeatRunners
from meshinfer.topology.devices import CPU_DEVICE, MAIN_GPU, MAX_DEVICES, MAX_MODEL_FAULTS, EngineDevice, ModelFault
from meshinfer.topology.engines import profile_of
from meshinfer.topology.placement import Placement, Seat
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.layer_check import CHECK_LAYERS, LM_HEAD, CheckOrder, CheckReply, CheckRequest, DeviceReport

log = logging.getLogger(__name__)

_WAITING_SECONDS, _LATER_SECONDS = 90.0, 450.0
"""Time limits for comparing a GPU with the CPU, before and after a load. Compiling kernels may take minutes."""
_SELF_TEST_SECONDS = 3 * _LATER_SECONDS
"""Timeout for another node's GPU self-test, which may wait for a running check, and reruns to confirm an error."""
_SMALL_TOKENS = 16
"""The chunk of a check's second attempt. It needs the least memory, and the fewest kernels to compile."""
_LOOK_SECONDS = 2.0
_YIELD_SECONDS = 0.25
"""How often a GPU check that uses an idle runner's memory polls for a new session, which cancels the check."""
_CLEAR_SECONDS = 3.0
"""How long a seat on a faulty GPU keeps running while the other nodes clear their prefix caches.

A node that misses this deadline clears its cache when the replicated cache rules reach it.
"""
_EXPLAINED_FAULTS = 6
"""How many GPU faults on this node's card include their cause and remedy. The rest name only the model and GPU."""


class _Fault(NamedTuple):
    engine: str
    device_id: str
    model_digest: str


@dataclass(slots=True)
class CheckPorts:
    """What `LayerChecks` needs from the machine. With the defaults, a node has no GPU."""

    verdicts: Verdicts
    identify: Callable[[str, str], TriedDevice | None] = lambda _engine, _device_id: None
    """Maps an engine and a device id to the key under which that device's check results are stored.

    Returns None if the engine does not currently use the device.
    """
    check: Callable[[CheckOrder, float], Awaitable[DeviceCheck]] = check_device
    versions: Callable[[TriedDevice], tuple[str, str]] = lambda device: (device.engine, "")
    """Describes a device's engine and drivers for a bug report. It blocks."""


class LayerChecks:
    """Checks that this node's GPUs compute each model correctly, and publishes failures as `DeviceUse.faults`."""

    def __init__(self, this_node: ThisNode, runners: SeatRunners, cache: CacheControl) -> None:
        self._this_node, self._runners, self._cache = this_node, runners, cache
        self.ports = CheckPorts(Verdicts(this_node.settings.home))
        self._finished: set[tuple[TriedDevice, str, CheckOrder]] = set()
        """The (device, model digest, parameters) of each GPU check that would yield nothing new if repeated."""
        self._checking, self._publishing = trio.Lock(), trio.Lock()
        self._later: set[trio.CancelScope] = set()
        """The cancel scopes of the GPU checks that run in the background after a model has loaded.

        A new load cancels these checks instead of waiting for them, and they start again later.
        """
        self._faults: list[ModelVerdict] = []
        """The failed GPU checks, as last read from the agent's home directory."""
        self._unfinished: list[ModelVerdict] = []
        """The GPU checks that have left layers without a verdict."""
        self._in_force: set[_Fault] = set()
        """All failed GPU checks that concern a current device and a stored or placed model. The card may list fewer."""
        runners.before_load, runners.after_load = self._before_load, self._after_load
        this_node.transport.serve(CHECK_LAYERS, self._on_request)

    async def run(self) -> None:
        """Keep the GPU faults on this node's card current, and check the GPUs for failovers, until cancelled."""
        watch = self._this_node.mesh.changes()
        await self._publish()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._check_as_backup)
            while True:
                # `meshinfer engine retry` and `trust` change only the files, so those are polled while there is a fault.
                with trio.move_on_after(tick_seconds(_LOOK_SECONDS) if self._faults else math.inf):
                    await watch.changed()
                if self._faults:
                    await self._publish()
                self._name_unchecked()

    # --- failovers ------------------------------------------------------------------------------

    async def _check_as_backup(self) -> None:
        """Check this node's GPUs with the layers that a failover would move here, once their files are here."""
        watch, tried = self._this_node.mesh.changes(), set[tuple[str, str, int, int]]()
        while True:
            own, backed_up = self._this_node.own_card(), dict[tuple[str, str, int, int], tuple[Placement, Seat]]()
            for backup in own.backups:
                instance, seat = self._this_node.instance(backup.instance_id), backup.seat
                if instance and instance.state == "ready" and seat in (placement := instance.placement).seats:
                    key = placement.model_digest, placement.engine_of(seat), seat.start, seat.end
                    if key in tried or has_files(own, placement, seat.start, seat.end, seat.rank, seat.ranks):
                        backed_up[key] = placement, seat
            tried &= backed_up.keys()
            due = next((key for key in backed_up if key not in tried), None)
            if due is None or own.on_battery or own.takes_nothing:
                await watch.changed()
                continue
            try:
                if not await self._check_for_failover(*backed_up[due]):
                    continue
            except (MeshinferError, OSError) as error:
                log.info("the GPU check for a failover of %s is left out: %s", backed_up[due][0].model_id, error)
            tried.add(due)

    async def _check_for_failover(self, placement: Placement, seat: Seat) -> bool:
        """Check every GPU of this node with another node's seat. Returns False if a check had to give way."""
        node, engine = self._this_node, placement.engine_of(seat)
        gpus = [each for each in node.own_card().devices_of(engine) if not each.is_cpu]
        for gpu in gpus if node.settings.check_gpus else ():
            device = self.ports.identify(engine, gpu.device_id)
            if device and await self._is_unchecked(device, placement, seat):
                card = (await node.model_cards.get(placement.model_id)).card
                path = await node.seat_path(placement, placement.seats.index(seat), lambda _done, _total: None)
                check = partial(self._check, device, self._order(placement, seat, gpu.device_id, path), placement)
                layer_bytes = _part_bytes(placement, seat, card.weight_bytes(seat.start, seat.end, gpu.arithmetic))
                if not await self._check_if_room(check, [gpu], layer_bytes):
                    return False
        return True

    # --- loads ----------------------------------------------------------------------------------

    async def _before_load(self, placement: Placement, seat: Seat, files: Callable[[], Awaitable[Path]]) -> None:
        """Check the seat's GPUs on untested layers, also in a failover. Raises EngineFault for a faulty GPU."""
        devices = self._gpus_of(placement, seat)
        for device_id, device in devices.items():
            if await self._is_unchecked(device, placement, seat):
                order = self._order(placement, seat, device_id, await files())
                self._cancel_later_checks()
                await self._check(device, order, placement, delays_load=True)
        if devices:  # a check in the background may hold memory that this seat has reserved
            self._cancel_later_checks()
        for device in devices.values():
            if (verdict := await self._verdict(device, placement)).is_faulty:
                await self._publish()
                raise EngineFault(_seat_error(verdict))

    def _cancel_later_checks(self) -> None:
        for scope in self._later:
            scope.cancel()

    async def _is_unchecked(self, device: TriedDevice, placement: Placement, seat: Seat) -> bool:
        verdict = await self._verdict(device, placement)
        return not (verdict.fault or _layers_of(placement, seat) <= {*verdict.tried})

    async def _after_load(self, held: HeldRunner) -> None:
        """Check the runner's GPUs on layers and sizes that have not passed yet. Cancelled when the runner ends."""
        placement, seat = held.placement, held.seat
        for device_id, device in self._gpus_of(placement, seat).items():
            assert held.path is not None
            order, verdict = self._order(placement, seat, device_id, held.path), await self._verdict(device, placement)
            is_covered = _layers_of(placement, seat) <= {*verdict.passed} and _sizes(order) in verdict.sizes
            # Handle a fault that was found while this runner was starting.
            if verdict.is_faulty:
                self._fail_seats(placement.model_digest, device_id, verdict)
            elif not (verdict.fault or is_covered):
                check, gpus = (
                    partial(self._check, device, order, placement),
                    self._this_node.own_card().gpus_of(placement, seat),
                )
                while not await self._check_if_room(check, gpus, _part_bytes(placement, seat, held.weight_bytes)):
                    pass

    async def _check_if_room(
        self, check: Callable[[], Awaitable[None]], gpus: Sequence[EngineDevice], layer_bytes: int
    ) -> bool:
        """Run `check` after a pause that lets waiting responses resume. Returns whether the check ran to its end.

        If responses may need the free memory of the `gpus`, it runs only while this node's runners are idle.
        """
        await trio.sleep(_LOOK_SECONDS)
        own = self._this_node.own_card()
        free_bytes = min((own.free_bytes(each.pool) for each in gpus), default=own.memory_free_bytes)
        has_room = free_bytes >= GIB + 2 * layer_bytes

        def may_run() -> bool:
            return has_room or not any(each.sessions for each in self._runners.heartbeats().values())

        async def watch(scope: trio.CancelScope) -> None:
            while may_run():  # noqa: ASYNC110 - a heartbeat raises no event
                await trio.sleep(_YIELD_SECONDS)
            scope.cancel()

        if not may_run():
            return False
        has_ended = False
        async with trio.open_nursery() as nursery:
            self._later.add(scope := nursery.cancel_scope)
            nursery.start_soon(watch, scope)
            try:
                await check()
                has_ended = True
            finally:
                self._later.discard(scope)
                scope.cancel()
        return has_ended

    def _gpus_of(self, placement: Placement, seat: Seat) -> dict[str, TriedDevice]:
        if not self._this_node.settings.check_gpus:
            return {}
        return {key: device for key, device in self._devices_of(placement, seat).items() if key != CPU_DEVICE}

    def _devices_of(self, placement: Placement, seat: Seat) -> dict[str, TriedDevice]:
        """The seat's GPUs by id, or its CPU if it has none."""
        engine = placement.engine_of(seat)
        ids = [gpu.device_id for gpu in seat.offload.gpus] or [MAIN_GPU, CPU_DEVICE]
        return {device_id: device for device_id in ids if (device := self.ports.identify(engine, device_id))}

    def _order(self, placement: Placement, seat: Seat, device_id: str, path: Path) -> CheckOrder:
        run = placement.as_run
        chunk_tokens = min(run.chunk_tokens or self._this_node.settings.prefill_chunk_tokens, run.pool_tokens)
        # Check batched decode even if the model starts with one sequence slot, because slots are added on demand.
        slots = max(run.slots, run.max_concurrency)
        engine = placement.engine_of(seat)
        order = CheckOrder(str(path), engine, device_id, seat.start, seat.end, chunk_tokens, slots, run.kv_format)
        return replace(order, embedder=placement.model_id) if placement.embedder else order

    async def _verdict(self, device: TriedDevice, placement: Placement) -> ModelVerdict:
        return await self._this_node.in_thread(
            partial(self.ports.verdicts.of, device, placement.model_id, placement.model_digest)
        )

    async def _check(
        self, device: TriedDevice, order: CheckOrder, placement: Placement, *, delays_load: bool = False
    ) -> None:
        """Compare `device` with the CPU on the layers that have not passed `order`, unless a check just did that."""
        async with self._checking:
            verdict = await self._verdict(device, placement)
            if verdict.fault or (verdict.tried and (device, placement.model_digest, order) in self._finished):
                return
            passed = verdict.passed if _sizes(order) in verdict.sizes else ()
            seconds = _WAITING_SECONDS if delays_load else _LATER_SECONDS
            result = await self._compare(device, replace(order, passed=passed), placement, seconds)
            if result.is_final and not result.fault:
                self._finished.add((device, placement.model_digest, order))
            await self._record(device, order, placement, result, has_delayed_load=delays_load)
            verdict = await self._verdict(device, placement)
            if not (verdict.fault or _layers_of(placement, order) <= {*verdict.passed}):
                small = replace(order, chunk_tokens=_SMALL_TOKENS, slots=1, passed=verdict.passed)
                result = await self._compare(device, small, placement, seconds / 2)
                await self._record(device, small, placement, result, has_delayed_load=delays_load)

    async def _compare(
        self, device: TriedDevice, order: CheckOrder, placement: Placement, seconds: float
    ) -> DeviceCheck:
        began = trio.current_time()
        result = await self._runners.probe_gate.start(partial(self.ports.check, order, seconds))
        outcome = result.fault or "; ".join(f"{part.kind}: {part.skipped or 'passed'}" for part in result.parts)
        log.info(
            "checked %s with %s in %.1f s: %s", device.name, placement.model_id, trio.current_time() - began, outcome
        )
        return result

    async def _record(
        self,
        device: TriedDevice,
        order: CheckOrder,
        placement: Placement,
        result: DeviceCheck,
        *,
        has_delayed_load: bool = False,
    ) -> None:
        with trio.CancelScope(shield=True):  # a fault fails the seat, which cancels the task that runs this code
            before = await self._verdict(device, placement)
            tried = {*before.tried, *result.passed}
            # If a GPU check after the load lacked memory, its layers count as untested. The check is then repeated
            # before the next load, when the memory is free.
            if has_delayed_load or result.is_final:
                tried |= _layers_of(placement, order)
            verdict = replace(
                before,
                passed=tuple(sorted({*before.passed, *result.passed})),
                tried=tuple(sorted(tried)),
                sizes=tuple(sorted({*before.sizes, *[_sizes(order)] * bool(result.passed)})),
                fault=result.fault or before.fault,
                may_have_spoilt=before.may_have_spoilt or (bool(result.fault) and await self._may_have_run(placement)),
                skipped=next((part.skipped for part in result.parts if part.skipped), ""),
            )
            await self._this_node.in_thread(partial(self.ports.verdicts.keep, verdict))
            await self._publish()

    async def _may_have_run(self, placement: Placement) -> bool:
        """Whether this node may already have computed some of the model's KV cache.

        That is so if it runs the model, or has stored blocks of it. While other nodes serve the model, the blocks here
        are replicas of theirs and do not count, because clearing the cache would cost those nodes a long prefill.
        """
        node = self._this_node
        if self._runners.has_loaded(placement.model_digest):
            return True
        if any(each.state == "ready" for each in node.instances_of(placement.model_id)):
            return False
        report = (await self._cache.reports((node.node_id,)))[node.node_id]
        return isinstance(report, CacheReport) and any(each.model_id == placement.model_id for each in report.models)

    # --- the card -------------------------------------------------------------------------------

    async def _publish(self) -> None:
        """Publish the failed GPU checks on this node's card, and fail the seats that a new fault affects."""
        async with self._publishing:
            node, stored = self._this_node, await self._this_node.in_thread(self.ports.verdicts.checks)
            self._faults = [each for each in stored if each.is_faulty and node.settings.check_gpus]
            self._unfinished = [each for each in stored if each.notice and node.settings.check_gpus]
            self._name_unchecked()
            cards = node.mesh.topology().nodes
            held = {each.digest for card in cards for each in (*card.models, *card.parts, *card.rank_parts)}
            held |= {each.model_digest for card in cards for each in card.placements}
            current = {
                _Fault(each.device.engine, device_id, each.model_digest): each
                for each in self._faults
                if each.model_digest in held
                for device_id in [each.device.device_id if profile_of(each.device.engine).offloads else MAIN_GPU]
                if self.ports.identify(each.device.engine, device_id) == each.device
            }
            faults = defaultdict[tuple[str, str], list[ModelFault]](list)
            for index, (fault, each) in enumerate([*current.items()][:MAX_MODEL_FAULTS]):
                texts = (each.warning.what[:640], each.warning.do[:320]) if index < _EXPLAINED_FAULTS else ()
                faults[fault.engine, fault.device_id].append(ModelFault(fault.model_digest, *texts))
            marked = node.own_card().with_each_device(
                lambda it: replace(it, faults=(*faults[it.engine, it.device_id],))
            )
            if marked.devices != node.own_card().devices:
                node.announce(devices=marked.devices)
            before, self._in_force = self._in_force, {*current}
            for fault, verdict in current.items():
                if fault not in before:
                    await self._react(fault, verdict)

    def _name_unchecked(self) -> None:
        """List on the card each GPU that has a seat of a model, but no verdict on it."""
        own = self._this_node.own_card()
        running = {
            (placement.model_digest, device)
            for placement in (own.placements if self._unfinished else ())
            for seat in placement.seats
            if seat.node_id == own.node_id
            for device in self._gpus_of(placement, seat).values()
        }
        notices = tuple(each.notice for each in self._unfinished if (each.model_digest, each.device) in running)
        if notices[:MAX_DEVICES] != own.unchecked_gpus:
            self._this_node.announce(unchecked_gpus=notices[:MAX_DEVICES])

    async def _react(self, fault: _Fault, verdict: ModelVerdict) -> None:
        log.warning("%s", verdict.warning)
        if verdict.may_have_spoilt:
            # Clear the prefix cache before failing the seats, or other stages would keep corrupt KV for the failover.
            try:
                with trio.move_on_after(_CLEAR_SECONDS):
                    await self._cache.clear(verdict.model_id, None)
            except (MeshinferError, OSError) as error:
                log.warning("the prefix cache of %s may be wrong, and cannot be cleared: %s", verdict.model_id, error)
            else:
                await self._this_node.in_thread(
                    partial(self.ports.verdicts.keep, replace(verdict, may_have_spoilt=False))
                )
        self._fail_seats(fault.model_digest, fault.device_id, verdict)

    def _fail_seats(self, model_digest: str, device_id: str, verdict: ModelVerdict) -> None:
        def is_affected(placement: Placement, seat: Seat) -> bool:
            return placement.model_digest == model_digest and device_id in self._gpus_of(placement, seat)

        self._runners.fail_seats(is_affected, _seat_error(verdict))

    # --- self-tests -----------------------------------------------------------------------------

    async def self_test(self, instance_id: InstanceId, node_id: NodeId) -> CheckReply:
        """Have a node check all devices of its seats of an instance. Raises MeshinferError if it does not reply."""
        if node_id == self._this_node.node_id:
            return await self._self_test(instance_id)
        request = encode(CheckRequest(instance_id))
        return decode(CheckReply, await self._this_node.mesh.call(node_id, CHECK_LAYERS, request, _SELF_TEST_SECONDS))

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self._self_test(decode(CheckRequest, payload).instance_id))

    async def _self_test(self, instance_id: InstanceId) -> CheckReply:
        self._this_node.dormancy.note_activity()
        reports: list[DeviceReport] = []
        for held in self._runners.loaded(instance_id):
            placement, seat = held.placement, held.seat
            for device_id, device in self._devices_of(placement, seat).items():
                assert held.path is not None
                order = self._order(placement, seat, device_id, held.path)
                async with self._checking:
                    earlier = await self._verdict(device, placement)
                    result = await self._runners.probe_gate.start(partial(self.ports.check, order, _LATER_SECONDS))
                    if device_id != CPU_DEVICE:
                        await self._record(device, order, placement, result)
                engine, drivers = await self._this_node.in_thread(partial(self.ports.versions, device))
                facts = device.name[:512], engine[:512], drivers[:2048], seat.start, seat.end, result.parts[:64]
                has_passed = _layers_of(placement, seat) <= {*earlier.passed}
                reports.append(DeviceReport(*facts, result.fault[:512], earlier.fault[:512], has_passed))
        return CheckReply(tuple(reports[:64]))


def _layers_of(placement: Placement, seat: Seat | CheckOrder) -> set[int]:
    """The layers to check on a seat's GPU: all of them, as llama.cpp uploads even layers in RAM for a prefill."""
    return {*range(seat.start, seat.end), *[LM_HEAD] * (seat.end == placement.layer_count)}


def _part_bytes(placement: Placement, seat: Seat, weight_bytes: int) -> int:
    """The weights that a check loads at once."""
    return weight_bytes if placement.embedder else weight_bytes // seat.layers


def _seat_error(verdict: ModelVerdict) -> str:
    return f"{verdict.device.name} computes this model wrongly: {verdict.fault}"


def _sizes(order: CheckOrder) -> str:
    return f"{order.chunk_tokens} {order.kv_format} {'batch' if order.slots > 1 else 'single'}"
