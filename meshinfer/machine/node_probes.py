"""Connects speed probes to this node: one for MLX, and one for each device of llama.cpp."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from urllib.parse import quote

import trio

from meshinfer.base.errors import EngineFault, MeshinferError
from meshinfer.base.ids import ModelId, PlacementId, digest_hex
from meshinfer.machine.installed_engines import installed
from meshinfer.machine.probe_room import ProbeRoom, RunnerWork
from meshinfer.machine.speed_book import wanted_kinds
from meshinfer.machine.speed_probe import ProbePorts, SpeedProbe
from meshinfer.machine.speed_process import MEASURING_SECONDS, ProbeQuestion, ask_process, machine_fingerprint
from meshinfer.models.engine_crashes import is_interruption
from meshinfer.models.parts import PartStore
from meshinfer.models.store import ModelStore
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.seats.held_seat import SeatKey
from meshinfer.seats.service import SeatService
from meshinfer.system.hardware.memory import available_bytes
from meshinfer.system.host import has_unified_memory
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE, MAIN_POOL, DeviceUse, EngineDevice
from meshinfer.topology.engines import DEFAULT_ENGINE, profile_of
from meshinfer.topology.placement import Offload, Placement
from meshinfer.topology.speed import KindSpeed
from meshinfer.wire.runner_control import Heartbeat
from meshinfer.wire.speed_probe import LayerShape, SpeedReport

_KINDS_SECONDS = 600.0
"""How long the list of weight formats to measure is cached.

It must expire, because a stored model's description can change without any change to a node's card.
"""
SHARING_DEVICES = 2
"""A speed probe's measuring time is divided by the number of llama.cpp devices, but by at most this number."""


def node_probe(
    this_node: ThisNode,
    seats: SeatService,
    store: ModelStore,
    parts: PartStore | None = None,
    *,
    kernels: str = "",
    limit_memory: Callable[[int], None] | None = None,
) -> SpeedProbe:
    """Create the MLX speed probe, which measures the weight formats of the models in `store` and `parts`.

    `kernels` is the path of the CPU kernel library. If the allocation test fails, `limit_memory` is called with the
    bytes that could be allocated. The default callback lowers the card's usable memory once.
    """
    settings, card, update_card = this_node.settings, this_node.own_card, this_node.update_card
    main = card().main_device

    # Skip the allocation test on a GPU. It reports its own limit, which varies with other programs on CUDA and with
    # iogpu.wired_limit_mb on a Mac.
    is_gpu = not main.is_cpu
    work = RunnerWork()

    def room() -> ProbeRoom:
        return _room(this_node, seats, work, is_gpu and not has_unified_memory() and _holds_seats(this_node, seats))

    def memory_to_try() -> int:
        if room().has_runners:  # the allocation test would page out the runners' weights
            return 0
        if is_gpu or (settings.memory_limit_bytes and not settings.memory_limit_follows):
            return 0
        return min(card().memory_usable_bytes, int(available_bytes() * (1 - settings.memory_reserve)))

    def publish_memory(usable_bytes: int) -> None:
        if not settings.memory_limit_bytes:
            update_card(memory_usable_bytes=min(usable_bytes, card().memory_usable_bytes))

    return SpeedProbe(
        ProbePorts(
            home=settings.home,
            wanted=_WantedKinds(this_node, store, parts, DEFAULT_ENGINE),
            at_work=lambda: not room().may_start,
            memory_to_try=memory_to_try,
            publish_speeds=partial(publish_speeds, this_node, main),
            publish_memory=(lambda _: None) if is_gpu else limit_memory or publish_memory,
            running=partial(_running, this_node, seats, store, parts, main),
            fingerprint=partial(machine_fingerprint, main.name, kernels),
            ask=ask_process,
            arithmetic=main.arithmetic,
            is_slowed=lambda: card().slowdown > 1,
            own_card=card,
            must_give_way=lambda: room().must_give_way,
            load=lambda: card().load,
        ),
        seats.runners.probe_gate,
    )


def device_probe(
    this_node: ThisNode,
    seats: SeatService,
    store: ModelStore,
    parts: PartStore | None,
    device: EngineDevice,
    build: str,
    on_crash: Callable[[str], None] = lambda _why: None,
) -> SpeedProbe:
    """Create the speed probe for one llama.cpp device. `build` identifies the installed llama.cpp build."""
    card, work = this_node.own_card, RunnerWork()

    def room() -> ProbeRoom:
        if device.is_cpu or device.shares_ram:
            return _room(this_node, seats, work, False)
        if device.pool == MAIN_POOL:  # MLX computes on this GPU, too
            return _room(this_node, seats, work, _holds_seats(this_node, seats))
        # Ignore idle runners: a speed probe's weights on a discrete GPU take no RAM from them.
        return replace(_room(this_node, seats, work, device.device_id in card().gpus_in_use), has_runners=False)

    def fingerprint() -> str:
        kernels = installed(device.engine).built_kernels() if device.is_cpu else None
        return machine_fingerprint(f"{device.name} {digest_hex(build.encode())}", str(kernels or ""))

    async def ask(question: ProbeQuestion) -> SpeedReport:
        seconds = MEASURING_SECONDS / min(max(1, len(card().devices_of(device.engine))), SHARING_DEVICES)
        question = replace(question, device_id=device.device_id, engine=device.engine, seconds=seconds)
        with suppress(EngineFault):  # retry once, because a suspend can cause a fault
            return await ask_process(question)
        try:
            return await ask_process(question)
        except EngineFault as error:
            # Do not ban a GPU that holds layers: it works, and may only lack the memory for a probe.
            if not device.is_cpu and device.device_id not in card().gpus_in_use and not is_interruption(error.what):
                on_crash(error.what)
                await trio.lowlevel.checkpoint()  # `on_crash` may have cancelled this probe
            raise

    return SpeedProbe(
        ProbePorts(
            home=this_node.settings.home,
            wanted=_WantedKinds(this_node, store, parts, device.engine),
            at_work=lambda: not room().may_start,
            memory_to_try=lambda: 0,
            publish_speeds=partial(publish_speeds, this_node, device),
            publish_memory=lambda _: None,
            running=partial(_running, this_node, seats, store, parts, device),
            fingerprint=fingerprint,
            ask=ask,
            arithmetic=device.arithmetic,
            is_slowed=lambda: device.is_cpu and card().slowdown > 1,
            file_name=f"speed-{device.engine}-{quote(device.device_id, safe='')}.json",
            own_card=card if device.is_cpu else None,  # the cores do not limit a GPU's speed
            device=device,
            must_give_way=lambda: room().must_give_way,
            load=lambda: card().load,
        ),
        seats.runners.probe_gate,
    )


def publish_speeds(this_node: ThisNode, device: DeviceUse, speeds: tuple[KindSpeed, ...]) -> None:
    """Put a device's speeds on this node's card, if the device is listed there."""
    card, key = this_node.own_card(), (device.engine, device.device_id)
    measured = card.with_each_device(lambda it: replace(it, speeds=speeds) if (it.engine, it.device_id) == key else it)
    if measured.devices != card.devices:
        this_node.announce(devices=measured.devices)


class _WantedKinds:
    """Returns the weight formats to measure.

    Deriving them reads every stored model, so the result is cached until node cards change or `_KINDS_SECONDS` pass.
    """

    def __init__(self, this_node: ThisNode, store: ModelStore, parts: PartStore | None, engine: str) -> None:
        self._node, self._store, self._parts, self._engine = this_node, store, parts, engine
        self._inputs: object = None
        self._expires_at = 0.0
        self._kinds: Mapping[str, LayerShape] = {}

    async def __call__(self) -> Mapping[str, LayerShape]:
        own, now = self._node.own_card(), trio.current_time()
        if self._engine not in own.engines:
            return {}
        others = [other for other in self._node.mesh.topology().nodes if other.node_id != own.node_id]
        speeds = [source.speeds for other in others for source in other.devices_of(self._engine)]
        inputs = own.models, own.parts, own.rank_parts, own.placements, own.main_device.arithmetic, speeds
        if inputs != self._inputs or now >= self._expires_at:
            self._kinds = await trio.to_thread.run_sync(self._derive, others, own.main_device.arithmetic)
            self._inputs, self._expires_at = inputs, now + _KINDS_SECONDS
        return self._kinds

    def _derive(self, others: list[NodeCard], arithmetic: Arithmetic) -> Mapping[str, LayerShape]:
        stored = (*self._store.manifests(), *(self._parts.all() if self._parts else ()))
        return wanted_kinds((each.info.card for each in stored), others, arithmetic=arithmetic, engine=self._engine)


def _holds_seats(this_node: ThisNode, seats: SeatService) -> bool:
    return bool(this_node.own_card().memory_promised_bytes or seats.runners.pids())


def _room(this_node: ThisNode, seats: SeatService, work: RunnerWork, is_device_taken: bool) -> ProbeRoom:
    # Count runners by their heartbeats, because standbys and prefill helpers do not appear among the card's seats.
    heartbeats = seats.runners.heartbeats().values()
    loads = seats.loads_standby or any(seat.state != "ready" for seat in this_node.own_card().seats)
    return ProbeRoom(
        available_bytes(),
        has_runners=bool(heartbeats) or _holds_seats(this_node, seats),
        has_work=work.observe(heartbeats) or loads or this_node.own_card().paused,
        is_device_taken=is_device_taken,
    )


def _running(
    this_node: ThisNode, seats: SeatService, store: ModelStore, parts: PartStore | None, device: DeviceUse
) -> Mapping[SeatKey, tuple[Heartbeat, Placement, ModelCard | None]]:
    """Return the runners whose step times measure one engine's speed on one device."""
    card, device_id = this_node.own_card(), device.device_id if profile_of(device.engine).offloads else ""
    placements = {placement.placement_id: placement for placement in card.placements}
    held = {SeatKey(seat.instance_id, seat.epoch, seat.seat_index): seat.placement_id for seat in card.seats}
    found: dict[SeatKey, tuple[Heartbeat, Placement, ModelCard | None]] = {}
    for key, heartbeat in seats.runners.heartbeats().items():
        placement = placements.get(held.get(key, PlacementId("")))
        if placement is not None and only_device(placement, key.seat_index) == device_id:
            model = _card_of(store, parts, placement.model_id)
            found[key] = heartbeat, placement, model and with_kv_format(model, placement.kv_format)
    return found


def only_device(placement: Placement, seat_index: int) -> str | None:
    """Return the llama.cpp device that alone determines a seat's speed, or "" for MLX.

    The result is None if the speed depends on several devices or on the disk.
    """
    seat = placement.seats[seat_index]
    if not placement.profile_of(seat).offloads:
        return None if seat.offload.expert_slots else ""
    match seat.offload:
        case Offload((), _, 0):
            return CPU_DEVICE
        case Offload((gpu,), 0, 0) if gpu.layers == seat.layers:
            return gpu.device_id
        case _:
            return None


def _card_of(store: ModelStore, parts: PartStore | None, model_id: ModelId) -> ModelCard | None:
    try:
        info = store.info(model_id)
    except MeshinferError, OSError:
        return None  # the model was just removed or is damaged; loading it will report that
    if info is None and parts is not None and (part := parts.find(model_id)):
        info = part.info
    return info.card if info else None
