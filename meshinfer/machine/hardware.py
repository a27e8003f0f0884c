"""Runs the tasks that publish this machine's devices on the node's card, and replaces devices that fail.

A failed device is removed from the card before its seat's failure is announced, so the normal repair chooses another
device. If MLX's GPU fails, the node becomes a CPU node with the RAM as its main memory pool. An additional GPU's node
leaves the mesh instead.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.config import Settings
from meshinfer.machine.device_choice import DeviceRules
from meshinfer.machine.devices import LOOK_SECONDS, DevicePorts, NodeDevices, device_rules
from meshinfer.machine.disk_probe import DiskProbe
from meshinfer.machine.facts import MachineFacts, assumed_cpu, gpu_free_bytes, measure_with, settings_on
from meshinfer.machine.gpu_nodes import FurtherNode, main_gpu_key
from meshinfer.machine.installed_engines import installed
from meshinfer.machine.layer_checks import CheckPorts, LayerChecks
from meshinfer.machine.node_probes import device_probe, node_probe
from meshinfer.machine.usable_memory import UsableMemory
from meshinfer.machine.verdicts import TriedDevice, Verdicts
from meshinfer.models.engine_crashes import is_interruption
from meshinfer.models.parts import PartStore
from meshinfer.models.store import ModelStore
from meshinfer.node.this_node import ThisNode
from meshinfer.seats.device_faults import DeviceBlame, RunnerFault, uses_device
from meshinfer.seats.service import SeatService
from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.gpu_drivers import driver_versions
from meshinfer.topology.devices import CPU_DEVICE, MAIN_GPU, EngineDevice
from meshinfer.topology.engines import DEFAULT_ENGINE, profile_of
from meshinfer.wire.runner_control import NAN_REASON

log = logging.getLogger(__name__)

INTERRUPTION_SECONDS = 6 * 3600.0
"""How long new epochs use smaller prefill chunks after macOS interrupted the GPU.

The period is long because every interruption forces the runner to reload its weights.
"""


@dataclass(frozen=True, slots=True)
class HardwarePorts:
    """What `NodeHardware` needs from the agent."""

    this_node: ThisNode
    seats: SeatService
    store: ModelStore
    parts: PartStore
    clear_cache: Callable[[ModelId], Awaitable[object]]
    """Deletes a model's prefix cache on all nodes."""
    leave: Callable[[], None]
    layer_checks: LayerChecks | None = None


class NodeHardware:
    """Manages both engines' devices, memory and speed probes.

    `settings` must be the unadjusted settings, because this class applies `settings_on` whenever the device changes.
    """

    def __init__(
        self, settings: Settings, machine: MachineFacts, ports: HardwarePorts, further: FurtherNode | None = None
    ) -> None:
        self._settings, self._ports, self._further = settings, ports, further
        self._machine = self._first_machine = machine
        self._first_device = os.environ.get(nvidia.DEVICE_VARIABLE, "")
        self._verdicts, self._blame = Verdicts(further.main_home if further else settings.home), DeviceBlame()
        self._failed_gpu: TriedDevice | None = None
        """MLX's banned GPU, while MLX computes on the CPU instead. Otherwise None."""
        self._gpu: nvidia.Gpu | None = None
        self._on_this_device = trio.CancelScope()
        node, self._runners = ports.this_node, ports.seats.runners
        self.devices = NodeDevices(
            node.settings, DevicePorts(node.own_card, node.announce, self._rules, self._measure, trials=self._verdicts)
        )
        self._runners.pool_ran_out = self.devices.ran_out
        if ports.layer_checks:
            ports.layer_checks.ports = CheckPorts(self._verdicts, self._identify, versions=_versions)

    async def run(self) -> None:
        """Probe the disk and the devices, and handle runner faults, until cancelled."""
        self._gpu = await trio.to_thread.run_sync(nvidia.own_gpu)
        if self._first_device.startswith("MIG-"):
            self._gpu = nvidia.Gpu(0, self._first_device, nvidia.MIG_NAME)
        node = self._ports.this_node
        disk = DiskProbe(node.settings.home, self._ports.store.root, node.announce, self._runners.probe_gate)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disk.run, name="disk probe")
            self._runners.on_fault = partial(self._on_fault, nursery)
            while True:
                with trio.CancelScope() as self._on_this_device:
                    await self._serve()

    async def _serve(self) -> None:
        """Run the tasks that depend on MLX's device. They are restarted when that device changes."""
        ports, node, runners = self._ports, self._ports.this_node, self._runners
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.devices.run, name="devices")
            if self._failed_gpu:
                await self._prepare_cpu()
                nursery.start_soon(self._return_to, self._failed_gpu)
            runners.may_start.set()
            machine = self._machine
            memory = UsableMemory(
                settings_on(machine, self._settings),
                node.own_card,
                node.announce,
                lambda: runners.heartbeats().values(),
                machine.device_memory_bytes,
                gpu_free=gpu_free_bytes if machine.is_discrete else None,
            )
            runners.ran_out_of_memory = memory.ran_out
            probe = node_probe(
                node, ports.seats, ports.store, ports.parts, kernels=machine.kernels, limit_memory=memory.limit
            )
            nursery.start_soon(memory.run, name="usable memory")
            nursery.start_soon(probe.run, name="speed probe")

    def _identify(self, engine: str, device_id: str) -> TriedDevice | None:
        if profile_of(engine).offloads:
            return self.devices.tried(device_id)
        main = self._ports.this_node.own_card().main_device
        if main.device_id != device_id:
            return None
        return TriedDevice(engine, CPU_DEVICE, main.name, CPU_DEVICE) if main.is_cpu else main_gpu_key(self._gpu)

    def _rules(self) -> DeviceRules:
        # Use only this node's GPU: the machine's other GPUs keep their own nodes when MLX falls back to the CPU.
        settings = replace(self._settings, gpus=(self._gpu.uuid,)) if self._gpu else self._settings
        return device_rules(settings, is_further=self._further is not None)

    async def _measure(self, device: EngineDevice, build: str) -> None:
        ports, on_crash = self._ports, partial(self._give_up, device.device_id)
        if device.is_cpu:
            await installed(device.engine).build_kernels()
        await device_probe(ports.this_node, ports.seats, ports.store, ports.parts, device, build, on_crash).run()

    def _on_fault(self, nursery: trio.Nursery, fault: RunnerFault) -> None:
        model_id, card = fault.placement.model_id, self._ports.this_node.own_card()
        guilty, innocent = self._blame.judge(fault, card)
        if guilty is not None:
            self._give_up(guilty, f"{fault.what} (with {model_id})")
        for device_id in innocent:
            log.warning("%s also fails on the CPU, so the GPU is used again", model_id)
            if device := self._failed_gpu if device_id == MAIN_GPU else self.devices.tried(device_id):
                with suppress(OSError):
                    self._verdicts.forget(device)
        if is_interruption(fault.what):
            log.warning("macOS has interrupted the GPU, so %s continues with smaller prefill chunks", model_id)
            self._ports.this_node.announce(gpu_interruptions=card.gpu_interruptions + 1)
            nursery.start_soon(self._forget_interruption)
        if fault.reason == NAN_REASON:
            # Clear the model's prefix cache, which may already contain NaN: padded steps and the last stage's prefill
            # have no NaN check.
            nursery.start_soon(self._clear_cache, model_id)

    async def _forget_interruption(self) -> None:
        await trio.sleep(INTERRUPTION_SECONDS)
        node = self._ports.this_node
        node.announce(gpu_interruptions=node.own_card().gpu_interruptions - 1)

    async def _clear_cache(self, model_id: ModelId) -> None:
        try:
            await self._ports.clear_cache(model_id)
        except (MeshinferError, OSError) as error:
            log.warning("the prefix cache of %s may contain NaN, and cannot be cleared: %s", model_id, error)

    def _give_up(self, device_id: str, why: str) -> None:
        if device_id != MAIN_GPU:
            self.devices.give_up(device_id, why)
        else:
            verdict = self._verdicts.ban(main_gpu_key(self._gpu), why)
            log.warning("%s", verdict.warning)
            if self._further:
                self._ports.this_node.start_draining()
                self._ports.leave()
            else:
                self._failed_gpu = verdict.device
                self._change_main_device(nvidia.CPU, assumed_cpu(self._machine, self._settings))
        self._runners.fail_seats(partial(uses_device, device_id), why)

    async def _prepare_cpu(self) -> None:
        """Measure the CPU and publish the result, which may compile the CPU kernels. No runner starts until then."""
        try:
            self._announce(await measure_with(self._settings))
        except MeshinferError as error:
            log.warning("MLX does not work on the CPU either: %s", error)

    async def _return_to(self, gpu: TriedDevice) -> None:
        """Move MLX back to the GPU once its ban ends. The GPU is not retested, because it passed at start-up."""
        while await trio.to_thread.run_sync(self._verdicts.failure, gpu):
            await sleep_to_tick(LOOK_SECONDS)
        self._failed_gpu = None
        self._change_main_device(self._first_device, self._first_machine)
        self._runners.fail_seats(partial(uses_device, MAIN_GPU), "its node returns to its GPU")

    def _change_main_device(self, device: str, machine: MachineFacts) -> None:
        os.environ[nvidia.DEVICE_VARIABLE] = device
        self._on_this_device.cancel()
        self._runners.hold_starts()
        # Withdraw llama.cpp's devices, because the names of their memory pools depend on MLX's device.
        self.devices.withdraw()
        self._announce(machine)

    def _announce(self, machine: MachineFacts) -> None:
        self._machine, node = machine, self._ports.this_node
        node.announce(
            devices=node.own_card().with_devices(DEFAULT_ENGINE, [machine.main_device]).devices,
            memory_total_bytes=machine.memory_total_bytes,
            memory_usable_bytes=machine.memory_usable_bytes,
            runner_overhead_bytes=settings_on(machine, self._settings).runner_overhead_bytes,
        )


def _versions(device: TriedDevice) -> tuple[str, str]:
    """Describe the engine's build and the drivers for a bug report. It blocks."""
    engine = installed(device.engine).describe(device.build)
    return f"{engine}, on {device.backend}", " ".join(driver_versions().split())
