"""Decides which of llama.cpp's devices this node offers, and which memory pool each uses. Pure.

| device | |
|---|---|
| a GPU that several backends report | listed once, with the backend that is usually fastest |
| the GPU on which MLX computes | the main pool, so both engines share one memory budget |
| another NVIDIA GPU on such a node | left out: it has a node of its own (`gpu_nodes`) |
| the CPU, an integrated GPU, Metal | the RAM; left out on the node of an additional GPU, which offers no RAM |
| an integrated GPU for which the firmware reserves much memory | a pool of that memory, like a discrete GPU |
| a software renderer | left out unless it is asked for; it takes RAM |
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from meshinfer.topology.devices import MAIN_POOL, MAX_DEVICES, RAM_POOL, EngineDevice
from meshinfer.wire.found_devices import FoundDevice

_SOFTWARE = re.compile(r"llvmpipe|lavapipe|swiftshader|basic render", re.IGNORECASE)
_PORTABLE_BACKENDS = ("Vulkan", "OpenCL")
_LEAST_RESERVED_SHARE = 0.5
"""An integrated GPU counts as discrete if the firmware reserves at least this much for it, relative to the RAM.

With a smaller reservation, the GPU fits more layers by sharing the RAM.
"""


@dataclass(frozen=True, slots=True)
class KnownGpu:
    """An NVIDIA GPU, as its driver lists it."""

    name: str
    bus_id: str = ""

    def may_be(self, found: FoundDevice) -> bool:
        if self.bus_id and found.bus_id:
            return self.bus_id == found.bus_id
        return self.name.removeprefix("NVIDIA ") == found.name.removeprefix("NVIDIA ")


@dataclass(frozen=True, slots=True)
class DeviceRules:
    """This node's GPU assignment and settings, which determine the devices that it offers."""

    own_gpu: KnownGpu | None = None
    """The discrete GPU on which MLX computes."""
    other_gpus: tuple[KnownGpu, ...] = ()
    """GPUs that belong to other nodes, or that the operator has excluded."""
    is_further: bool = False
    uses_gpus: bool = True
    uses_software: bool = False


def choose_devices(found: Sequence[FoundDevice], rules: DeviceRules) -> tuple[EngineDevice, ...]:
    """Return the devices for the node's card, the CPU first. A discrete GPU's own memory pool is named by its id."""
    devices: list[EngineDevice] = []
    for each in (*(device for device in found if device.is_cpu), *_distinct_gpus(with_reserved_memory(found))):
        pool = _pool(each, rules)
        if pool is not None and (pool == MAIN_POOL or not rules.is_further):
            use = each.device_id, each.name, each.backend, each.total_bytes
            devices.append(EngineDevice(*use, _shares_ram(each), pool, engine=each.engine))
    return tuple(devices[:MAX_DEVICES])


def with_reserved_memory(found: Sequence[FoundDevice]) -> list[FoundDevice]:
    """Reclassify integrated GPUs as discrete if they have large reserved memory, which the system cannot see."""
    ram_bytes = next((each.total_bytes for each in found if each.is_cpu), 0)

    def adjusted(device: FoundDevice) -> FoundDevice:
        # If the reserved size is not reported, use the GPU's total minus the RAM as a lower bound. ggml's total is the
        # sum of reserved and shared memory.
        size = min(device.reserved_bytes or device.total_bytes - ram_bytes, device.total_bytes)
        if not (device.is_integrated and 0 < _LEAST_RESERVED_SHARE * ram_bytes <= size):
            return device
        free = max(0, size - (device.total_bytes - device.free_bytes))
        return replace(device, total_bytes=size, free_bytes=free, is_integrated=False)

    return list(map(adjusted, found))


def _distinct_gpus(found: Sequence[FoundDevice]) -> list[FoundDevice]:
    """List each GPU once, even if several backends report it.

    Without PCI addresses, equal names mean the same GPU across backends, but different GPUs within one backend.
    """
    gpus = sorted((each for each in found if not each.is_cpu), key=lambda each: each.backend in _PORTABLE_BACKENDS)
    distinct: list[FoundDevice] = []
    matched = Counter[tuple[str, str]]()
    for gpu in gpus:
        twins = (each for each in distinct if each.backend != gpu.backend and not matched[each.device_id, gpu.backend])
        if twin := next((each for each in twins if _is_same(each, gpu)), None):
            matched[twin.device_id, gpu.backend] += 1
        else:
            distinct.append(gpu)
    return distinct


def _is_same(one: FoundDevice, other: FoundDevice) -> bool:
    if one.bus_id and other.bus_id:
        return one.bus_id == other.bus_id
    return one.name in other.name or other.name in one.name  # match substrings, because Mesa adds its driver's name


def _shares_ram(device: FoundDevice) -> bool:
    return device.is_cpu or device.is_integrated or bool(_SOFTWARE.search(device.name))


def _pool(device: FoundDevice, rules: DeviceRules) -> str | None:
    """Return the memory pool that a device allocates from, or None if the device is not offered."""
    ram = RAM_POOL if rules.own_gpu else MAIN_POOL
    if device.is_cpu:
        return ram
    if not rules.uses_gpus or not device.total_bytes or (_SOFTWARE.search(device.name) and not rules.uses_software):
        return None
    if rules.own_gpu and device.backend == "CUDA":  # this node's processes see only their own CUDA GPU
        return MAIN_POOL
    if any(gpu.may_be(device) for gpu in rules.other_gpus):
        return None
    if rules.own_gpu and rules.own_gpu.may_be(device):
        return MAIN_POOL
    return ram if _shares_ram(device) else device.device_id
