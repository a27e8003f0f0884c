"""A node's devices, and the pools of memory that they take from.

A card lists each CPU and GPU once, as a `Device` with a `DeviceUse` for each engine that computes on it. Code reads and
writes them engine by engine, as `EngineDevice`.

The *main device* is the default engine's, and its memory is the *main pool* (`NodeCard.memory_usable_bytes`). Any other
memory is a further pool. Devices that share memory have the same pool id, so that memory is never reserved twice.

    machine                            main pool        further pools
    no GPU, an integrated one, a Mac   RAM
    a discrete GPU, MLX on the CPU     RAM              one for each GPU
    MLX on CUDA                        its GPU          RAM, and one for each discrete GPU of another vendor
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, field
from typing import Annotated, Any, Final

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.wire_ids import EngineName
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.topology.speed import KindSpeed

Bytes = Annotated[int, between(0, 2**63 - 1)]
PoolId = Annotated[str, sized(0, 64)]
MAIN_POOL: Final = ""
RAM_POOL: Final = "RAM"
"""The id of the RAM pool on a node whose main pool is GPU memory."""
CPU_DEVICE: Final = "CPU"
MAIN_GPU: Final = "GPU"
"""The default engine's id for the main device, if that is a GPU."""
MAX_MODEL_FAULTS: Final = 32
MAX_DEVICES: Final = 9
"""Maximum devices per engine: the CPU and eight GPUs. With their measured speeds, they add 30 KB to the node's card."""

PoolBytes = Annotated[tuple[tuple[PoolId, Bytes], ...], sized(0, MAX_DEVICES)]
"""Pairs of pool id and size in bytes for the memory pools other than the main one, sorted by id."""


@dataclass(frozen=True, slots=True)
class ModelFault:
    """The verdict that a GPU gives wrong results for one model (`machine.layer_checks`)."""

    model_digest: Annotated[str, sized(0, 128)]
    what: Annotated[str, sized(0, 640)] = field(default="", compare=False)
    """A description of the fault for the user. To keep the card small, only its first few faults have one."""
    do: Annotated[str, sized(0, 320)] = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class DeviceUse:
    """One engine's names, speeds and verdicts for a device."""

    device_id: Annotated[str, sized(1, 64)]
    """The engine's name for the device: `CPU`, `GPU`, `Vulkan0`, `CUDA1`, `MTL0`."""
    name: Annotated[str, sized(0, 128)]
    """The device's product name, as shown to users, such as `AMD Radeon RX 7800 XT`."""
    backend: Annotated[str, sized(0, 32)]
    """The API through which the engine drives the device, such as `CPU`, `Vulkan`, `CUDA`, `ROCm` or `Metal`."""
    memory_bytes: Bytes
    """The most memory that an offloading engine can address. An integrated GPU may be limited to a part of the RAM."""
    _: KW_ONLY
    engine: EngineName
    arithmetic: Arithmetic = Arithmetic.FLOAT32_OVER_STORED
    speeds: Annotated[tuple[KindSpeed, ...], sized(0, 16)] = ()
    """The measured speed for each weight format. Empty until measured."""
    faults: Annotated[tuple[ModelFault, ...], sized(0, MAX_MODEL_FAULTS)] = ()

    @property
    def is_cpu(self) -> bool:
        return self.device_id == CPU_DEVICE

    def avoids(self, model_digest: str) -> bool:
        """Whether the engine computes this model wrongly on the device."""
        return any(each.model_digest == model_digest for each in self.faults)


@dataclass(frozen=True, slots=True)
class Device:
    """A CPU or a GPU."""

    shares_ram: bool
    """Whether the device uses the system RAM rather than its own memory, as the CPU, integrated GPUs and Macs do."""
    pool: PoolId
    compute_capability: Annotated[float, finite(0)]
    """An NVIDIA GPU's compute capability. 0 for other devices, or if unknown."""
    uses: Annotated[tuple[DeviceUse, ...], sized(1, 8)]

    def as_seen(self, use: DeviceUse) -> EngineDevice:
        return EngineDevice(
            **_values(use), shares_ram=self.shares_ram, pool=self.pool, capability=self.compute_capability
        )


@dataclass(frozen=True, slots=True)
class EngineDevice(DeviceUse):
    """A device as one engine sees it: the engine's `DeviceUse`, with the facts of its `Device`."""

    shares_ram: bool
    pool: PoolId = MAIN_POOL
    capability: float = 0.0

    @property
    def is_discrete(self) -> bool:
        return not self.shares_ram

    @property
    def lacks_fused_prefill(self) -> bool:
        """Whether MLX lacks fused prefill attention on this GPU: cuDNN needs Ampere, so not on GTX 16 or RTX 20."""
        return self.is_discrete and 0 < self.capability < 8


def cpu_device(engine: str, memory_bytes: int, pool: str = MAIN_POOL) -> EngineDevice:
    """Assume the CPU for an offloading engine that has not listed its devices."""
    return EngineDevice(CPU_DEVICE, "", CPU_DEVICE, memory_bytes, True, pool, engine=engine)


def main_device(name: str, arithmetic: Arithmetic, platform: str, capability: float = 0.0) -> EngineDevice:
    """Describe the default engine's device. Only on a CPU does that engine compute in float32."""
    has_cuda = platform.startswith(("Linux", "Windows"))
    gpu = MAIN_GPU, name, "CUDA" if has_cuda else "Metal" if platform.startswith("Darwin") else "", 0, not has_cuda
    facts = gpu if arithmetic is Arithmetic.AS_STORED else (CPU_DEVICE, name, CPU_DEVICE, 0, True)
    return EngineDevice(*facts, capability=capability, engine=DEFAULT_ENGINE, arithmetic=arithmetic)


def listed(seen: Iterable[EngineDevice]) -> tuple[Device, ...]:
    """Merge the engines' views into one entry for each device.

    Engines name a device differently, so it is recognised by its kind, its pool and its place among its equals.
    """
    seen, found = tuple(seen), dict[object, list[EngineDevice]]()
    sizes, places = Counter(each.engine for each in seen), Counter[object]()
    # The longest list sets the order, because plans depend on the order of an engine's GPUs.
    for each in sorted(seen, key=lambda each: (-sizes[each.engine], each.engine)):
        kind = each.is_cpu, each.shares_ram, each.pool
        places[each.engine, kind] += 1
        found.setdefault((kind, places[each.engine, kind]), []).append(each)
    return tuple(
        Device(
            views[0].shares_ram,
            views[0].pool,
            max(each.capability for each in views),
            tuple(DeviceUse(**_values(each)) for each in views),
        )
        for views in found.values()
    )


def _values(use: DeviceUse) -> dict[str, Any]:
    return {name: getattr(use, name) for name in DeviceUse.__dataclass_fields__}


@dataclass(frozen=True, slots=True)
class MemoryPool:
    """The memory of a discrete GPU, or the RAM."""

    pool: PoolId
    total_bytes: Bytes
    usable_bytes: Bytes
    """The memory in this pool that all runners together may use."""
