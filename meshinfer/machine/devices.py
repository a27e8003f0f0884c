"""Publishes an offloading engine's devices and their memory pools on this node's card.

A short-lived process lists the devices, because the agent loads no engine, and because a GPU's driver may crash or
hang. In that case a second process lists only the CPU. Devices are listed at start-up, and whenever the engine is
installed or replaced by another build. A GPU is offered once it has passed its trial, and until it fails
(`verdicts`).

A GPU's usable memory is its free memory minus the reserve. It is read only while this node has no seat on that GPU. The
operator's memory limit bounds each pool.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import msgspec
import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import DeadlineExceeded, MeshinferError
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import own_dormancy, sleep_to_tick
from meshinfer.base.units import format_bytes, format_wait
from meshinfer.config import Settings
from meshinfer.machine.device_choice import DeviceRules, KnownGpu, choose_devices, with_reserved_memory
from meshinfer.machine.device_trials import run_trial
from meshinfer.machine.usable_memory import NEWS_SHARE, OUT_OF_MEMORY_SECONDS, children_bytes, offered_bytes
from meshinfer.machine.verdicts import TriedDevice, Verdicts
from meshinfer.models.engine_crashes import job_error
from meshinfer.models.engine_jobs import run_engine
from meshinfer.models.formats.extras import installed_build
from meshinfer.planning.devices.engines import extra_of
from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.memory import available_bytes, total_bytes
from meshinfer.system.native.gpu_backends import VULKAN_VARIABLE
from meshinfer.system.processes import last_line
from meshinfer.topology.card import NodeCard
from meshinfer.topology.card_changes import CardChanges, CardUpdate
from meshinfer.topology.devices import CPU_DEVICE, MAIN_POOL, MAX_DEVICES, RAM_POOL, EngineDevice, MemoryPool, listed
from meshinfer.topology.engines import PROFILES, engine_title, profile_of
from meshinfer.wire.found_devices import FoundDevice

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
ANSWER_SECONDS = 60.0
"""Time limit for listing the devices. It takes about a second, and a few more for each GPU that sleeps."""
START_SECONDS = 20.0
"""How long the agent waits for the device list before it serves requests.

Raising it delays start-up if a driver hangs.
"""
_RETRIES = Backoff(30.0)
"""Delay before retrying a failed device listing, which can time out on a busy laptop.

The delay doubles, because a broken driver stays broken.
"""
_TRIALS_SECONDS = 15.0
"""How long to wait for the GPUs' self-tests before announcing any of the engine's devices.

A model that is loaded before a GPU's test ends does not use that GPU.
"""
RAM_SECONDS = 20.0
"""Interval for reading the free RAM on nodes whose main memory pool is a GPU's."""
GPU_SECONDS = 300.0
"""Interval for reading the free memory of idle GPUs. Each reading starts a process, and wakes a laptop's GPU."""
FREED_SECONDS = 10.0
"""Delay between the removal of a seat and the next reading of its GPU's free memory.

The runner exits after its seat is removed. An earlier reading would count its memory as used until the following
reading.
"""


async def ask_devices(engine: str, only_cpu: bool) -> tuple[FoundDevice, ...]:
    """The devices that the engine finds.

    Raises:
        MeshinferError: its process has failed, crashed or hung.
    """
    try:
        done = await run_engine(["devices", "--engine", engine, *(["--only-cpu"] if only_cpu else [])], ANSWER_SECONDS)
    except OSError as error:
        raise MeshinferError(f"its process cannot be started: {error}") from error
    if done is None:
        raise DeadlineExceeded(f"it did not respond within {ANSWER_SECONDS:.0f} s")
    line = last_line(done.stdout)
    if done.returncode == 0:
        with suppress(ValueError, msgspec.DecodeError):
            return msgspec.json.decode(line, type=tuple[FoundDevice, ...])
    raise job_error(done)


async def find_devices(
    engine: str,
    ask: Callable[[str, bool], Awaitable[tuple[FoundDevice, ...]]] = ask_devices,
) -> tuple[tuple[FoundDevice, ...], MeshinferError | None]:
    """Return the engine's working devices, with a warning if it failed to start the GPUs or does not work at all."""
    title = engine_title(engine)
    try:
        return await ask(engine, False), None
    except MeshinferError as error:
        why = error.what
    try:
        what = f"{title} uses only the CPU, because it failed to start the GPUs ({why})"
        return await ask(engine, True), MeshinferError(what, do="update the GPU's driver, then restart meshinfer")
    except MeshinferError as error:
        return (), MeshinferError(f"{title} does not work here ({error.what})", do="run `meshinfer engine install`")


def device_rules(settings: Settings, *, is_further: bool = False) -> DeviceRules:
    """Build this node's rules for choosing devices, from its settings and its NVIDIA GPUs. This call blocks."""
    own, addresses = nvidia.own_gpu(), nvidia.bus_ids()
    others = nvidia.other_gpus(settings.gpus, own)
    return DeviceRules(
        own_gpu=own and KnownGpu(own.name, addresses.get(own.uuid, "")),
        other_gpus=tuple(KnownGpu(gpu.name, addresses.get(gpu.uuid, "")) for gpu in others),
        is_further=is_further,
        uses_gpus=nvidia.CPU not in settings.gpus,
        uses_software=VULKAN_VARIABLE in os.environ,
    )


@dataclass(frozen=True, slots=True)
class DevicePorts:
    """What `NodeDevices` needs from the agent and the machine."""

    card: Callable[[], NodeCard]
    announce: CardUpdate
    rules: Callable[[], DeviceRules]
    measure: Callable[[EngineDevice, str], Awaitable[None]]
    """Measures a device with the given build of its engine and publishes its speeds on the card, until cancelled."""
    ask: Callable[[str, bool], Awaitable[tuple[FoundDevice, ...]]] = ask_devices
    build: Callable[[str], str] = installed_build
    ram: Callable[[], tuple[int, int]] = lambda: (total_bytes(), available_bytes() + children_bytes())
    """Returns the total RAM and the part available to runners. Like `rules` and `build`, it blocks."""
    trials: Verdicts | None = None
    """The stored results of the devices' self-tests. With None, all devices count as working."""
    run_trial: Callable[[str, str], Awaitable[str]] = run_trial


class NodeDevices:
    """Writes `engines`, `devices`, `pools` and `device_faults` to this node's card; `run` starts it."""

    def __init__(self, settings: Settings, ports: DevicePorts) -> None:
        self._settings, self._ports = settings, ports
        offloading = [each.name for each in PROFILES.values() if each.offloads]
        self._engine = settings.engine if settings.engine in offloading else offloading[0]
        self._build = ""
        self._chosen: tuple[EngineDevice, ...] = ()
        """The devices that this node would offer to planners if all of them passed their self-tests."""
        self._working: dict[str, trio.CancelScope] = {}
        """For each working device, the cancel scope of the task that offers it and measures its speed."""
        self._warnings: dict[str, MeshinferError] = {}
        """The reason why each failed device does not work, by device id.

        The key "" holds a failure to list the devices.
        """
        self._main_warnings: list[MeshinferError] = []
        self._is_announced = False
        self._room: dict[str, tuple[int, int]] = {}
        """Total bytes and bytes available to runners, for each memory pool besides the main one."""
        self._lowered: dict[str, tuple[int, float]] = {}
        """For each memory pool in which an allocation failed: (cap on the offered bytes, expiry time of the cap)."""
        self._used_at: dict[str, float] = {}
        """When each GPU was last seen with a seat."""
        self._gpus_read_at = self._ram_read_at = -math.inf
        self._retries = 0
        self._listed = trio.Event()

    async def wait_until_listed(self) -> None:
        """Wait for the first device listing, so that the first request is planned with both engines."""
        with trio.move_on_after(START_SECONDS):
            await self._listed.wait()

    def ran_out(self, pool: str, got_bytes: int) -> None:
        """Temporarily cap a secondary memory pool at `got_bytes` after an allocation has failed in it."""
        self._lowered[pool] = got_bytes, trio.current_time() + OUT_OF_MEMORY_SECONDS
        self._announce()
        log.warning(
            "a model ran out of memory, so this node offers at most %s of %s for %s",
            format_bytes(got_bytes),
            pool,
            format_wait(OUT_OF_MEMORY_SECONDS),
        )

    def tried(self, device_id: str) -> TriedDevice | None:
        """The key under which a device's self-test result is stored, or None if the engine lists no such device."""
        return next((TriedDevice.of(each, self._build) for each in self._chosen if each.device_id == device_id), None)

    def give_up(self, device_id: str, why: str) -> None:
        """Stop offering a device at once, and record a ban. If it is the CPU, the engine is not offered at all."""
        if self._ports.trials and (device := self.tried(device_id)) and (probe := self._working.pop(device_id, None)):
            self._warn(device_id, self._ports.trials.ban(device, why).warning)
            probe.cancel()

    def withdraw(self) -> None:
        """Take the devices off the card until `run` is called again."""
        self._is_announced = False
        self._ports.announce(devices=listed([self._ports.card().main_device]), pools=())

    async def run(self) -> None:
        """Keep the card up to date with the engine's installed build and the free memory, until cancelled."""
        while True:
            build = await self._read_build()
            await self._list_devices(build)
            async with trio.open_nursery() as nursery:
                for device in self._chosen:
                    nursery.start_soon(self._offer, device)
                with trio.move_on_after(_TRIALS_SECONDS):
                    await wait_until(self._are_all_tried, 0.05)
                self._is_announced = True
                self._announce()
                self._listed.set()
                await self._follow_memory(build)
                nursery.cancel_scope.cancel()

    def _are_all_tried(self) -> bool:
        return all(each.device_id in {*self._working, *self._warnings} for each in self._chosen)

    async def _offer(self, device: EngineDevice) -> None:
        """Wait until a device passes its self-test, then publish it and measure its speed. A ban restarts this."""
        while True:
            if self._ports.trials:
                await self._wait_until_working(device, self._ports.trials)
            log.info("%s computes on %s", engine_title(self._engine), device.name)
            self._warnings.pop(device.device_id, None)
            with trio.CancelScope() as self._working[device.device_id]:
                self._announce()
                await wait_until(lambda: self._is_announced, 0.05)
                await self._ports.measure(device, self._build)
                await trio.sleep_forever()

    async def _wait_until_working(self, device: EngineDevice, trials: Verdicts) -> None:
        tried = TriedDevice.of(device, self._build)
        while True:
            verdict = await trio.to_thread.run_sync(partial(trials.verdict, tried))
            if verdict is None and not device.is_cpu:  # listing the devices has already tested the CPU
                try:
                    failure = await self._ports.run_trial(self._engine, device.device_id)
                except MeshinferError as error:
                    what = f"{engine_title(self._engine)} cannot use {device.name} now: {error.what[:300]}"
                    self._warn(device.device_id, MeshinferError(what, do="it is tried again every few minutes"))
                    await trio.sleep(GPU_SECONDS)
                    continue
                verdict = await trio.to_thread.run_sync(partial(trials.record, tried, failure))
            if verdict is None or not verdict.failure:
                return
            self._warn(device.device_id, verdict.warning)
            await sleep_to_tick(LOOK_SECONDS)

    def _warn(self, device_id: str, warning: MeshinferError) -> None:
        if str(self._warnings.get(device_id)) != str(warning):
            log.warning("%s", warning)
            self._warnings[device_id] = warning
            self._announce()

    async def _read_main_failures(self) -> None:
        """Load the warnings for this machine's GPUs that failed as main devices, even if their nodes have left."""
        verdicts = await trio.to_thread.run_sync(self._ports.trials.trials) if self._ports.trials else []
        self._main_warnings = [
            it.warning for it in verdicts if it.failure and not profile_of(it.device.engine).offloads
        ]

    async def _read_build(self) -> str:
        extra = extra_of(self._settings.offered_engines(self._ports.card().extras))
        return await trio.to_thread.run_sync(partial(self._ports.build, extra)) if extra else ""

    async def _follow_memory(self, build: str) -> None:
        """Track free memory until another build is installed, or a retried device listing succeeds."""
        retry_at = trio.current_time() + _RETRIES.seconds(self._retries)
        while await self._read_build() == build:
            if "" in self._warnings and trio.current_time() >= retry_at:
                self._retries += 1
                with suppress(MeshinferError):
                    await self._ports.ask(self._engine, not self._chosen)
                    return
                retry_at = trio.current_time() + _RETRIES.seconds(self._retries)
            if self._idle_gpus() and trio.current_time() >= self._gpus_read_at + GPU_SECONDS:
                await self._read_gpus()
            if trio.current_time() >= self._ram_read_at + RAM_SECONDS:
                await self._read_ram()
            await self._read_main_failures()
            self._announce()
            if await own_dormancy().sleep_to_refresh(LOOK_SECONDS):
                await self._read_ram()

    async def _list_devices(self, build: str) -> None:
        found, warning = await find_devices(self._engine, self._ports.ask) if build else ((), None)
        chosen = choose_devices(found, await trio.to_thread.run_sync(self._ports.rules)) if found else ()
        in_use = self._pools() - self._idle_gpus()
        self._build, self._chosen, self._is_announced = build, chosen, False
        self._working.clear()
        self._warnings.clear()
        if warning is not None:
            self._warn("", warning)
        self._note_gpus(found, {device.pool for device in chosen} - in_use)
        await self._read_ram()
        await self._read_main_failures()

    async def _read_gpus(self) -> None:
        idle, self._gpus_read_at = self._idle_gpus(), trio.current_time()
        # On failure, keep the previous reading. If the driver is broken, the next seat on the GPU reports the error.
        with suppress(MeshinferError):
            self._note_gpus(await self._ports.ask(self._engine, False), idle & self._idle_gpus())

    async def _read_ram(self) -> None:
        self._ram_read_at = trio.current_time()
        if any(device.pool == RAM_POOL for device in self._chosen):
            self._note(RAM_POOL, *await trio.to_thread.run_sync(self._ports.ram))

    def _devices(self) -> list[EngineDevice]:
        return [each for each in self._chosen if each.device_id in self._working and CPU_DEVICE not in self._warnings]

    def _pools(self) -> set[str]:
        return {device.pool for device in self._devices()} - {MAIN_POOL}

    def _idle_gpus(self) -> set[str]:
        """The memory pools of discrete GPUs that no runner has used for at least `FREED_SECONDS`."""
        now = trio.current_time()
        self._used_at |= dict.fromkeys(self._ports.card().gpus_in_use, now)
        return self._pools() - {RAM_POOL} - {pool for pool, at in self._used_at.items() if now < at + FREED_SECONDS}

    def _note_gpus(self, found: Sequence[FoundDevice], pools: set[str]) -> None:
        self._gpus_read_at = trio.current_time()
        for each in with_reserved_memory(found):
            if each.device_id in pools:
                self._note(each.device_id, each.total_bytes, each.free_bytes)

    def _note(self, pool: str, size_bytes: int, room_bytes: int) -> None:
        """Record a pool's size and available memory.

        Small changes are ignored: each would invalidate the mesh's plans.
        """
        _, before = self._room.get(pool, (0, 0))
        if abs(room_bytes - before) >= NEWS_SHARE * before:
            self._room[pool] = size_bytes, room_bytes

    def _offered(self) -> tuple[MemoryPool, ...]:
        settings, now = self._settings, trio.current_time()
        pools: list[MemoryPool] = []
        for pool, (size, room) in sorted(self._room.items()):
            if pool not in self._pools():
                continue
            limit = int(settings.memory_limit_share * size) or settings.memory_limit_bytes
            offer = MemoryPool(pool, size, offered_bytes(room, size, limit, settings.memory_reserve, follows=True))
            most, until = self._lowered.get(pool, (0, -math.inf))
            pools.append(replace(offer, usable_bytes=min(most, offer.usable_bytes)) if now < until else offer)
        return tuple(pools)

    def _announce(self) -> None:
        if not self._is_announced:
            return
        card = self._ports.card()
        measured = {replace(each, speeds=(), faults=(), capability=0.0): each for each in card.engine_devices}
        devices = tuple(measured.get(each, each) for each in self._devices())
        warnings = [*([] if card.main_node_id else self._main_warnings), *self._warnings.values()]
        fields: CardChanges = {
            "engines": self._settings.offered_engines({profile_of(each.engine).extra for each in devices}),
            "devices": listed([card.main_device, *devices]),
            "pools": self._offered(),
            "device_faults": tuple(str(each)[:640] for each in warnings[:MAX_DEVICES]),
        }
        if any(getattr(card, name) != value for name, value in fields.items()):
            self._ports.announce(**fields)
