"""The devices on which llama.cpp computes, and the pools of memory that they take from.

A node's *main pool* is the memory of the device on which MLX computes (`NodeCard.memory_usable_bytes`). Any other
memory is a further pool. Devices that share memory have the same pool id, so that memory is never reserved twice.

    machine                            main pool        further pools
    no GPU, an integrated one, a Mac   RAM
    a discrete GPU, MLX on the CPU     RAM              one for each GPU
    MLX on CUDA                        its GPU          RAM, and one for each discrete GPU of another vendor
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from meshinfer.base.bounds import between, sized
from meshinfer.topology.speed import KindSpeed

Bytes = Annotated[int, between(0, 2**63 - 1)]
PoolId = Annotated[str, sized(0, 64)]
MAIN_POOL: Final = ""
RAM_POOL: Final = "RAM"
"""The id of the RAM pool on a node whose main pool is GPU memory."""
CPU_DEVICE: Final = "CPU"
MAX_DEVICES: Final = 9
"""Maximum devices per node: the CPU and eight GPUs. With their measured speeds, they add 30 KB to the node's card."""

PoolBytes = Annotated[tuple[tuple[PoolId, Bytes], ...], sized(0, MAX_DEVICES)]
"""Pairs of pool id and size in bytes for the memory pools other than the main one, sorted by id."""


@dataclass(frozen=True, slots=True)
class EngineDevice:
    """A compute device that llama.cpp has detected: the CPU or a GPU."""

    device_id: Annotated[str, sized(1, 64)]
    """llama.cpp's name for the device: `CPU`, `Vulkan0`, `CUDA1`, `ROCm0`, `MTL0`."""
    name: Annotated[str, sized(0, 128)]
    """The device's product name, as shown to users, such as `AMD Radeon RX 7800 XT`."""
    backend: Annotated[str, sized(0, 32)]
    """The llama.cpp backend that drives the device, such as `CPU`, `Vulkan`, `CUDA`, `ROCm` or `Metal`."""
    memory_bytes: Bytes
    """The most memory that the device can address. An integrated GPU may be limited to a part of the RAM."""
    shares_ram: bool
    """Whether the device uses the system RAM rather than its own memory, as the CPU, integrated GPUs and Macs do."""
    pool: PoolId = MAIN_POOL
    speeds: Annotated[tuple[KindSpeed, ...], sized(0, 16)] = ()
    """The device's measured speed with llama.cpp, for each weight format. Empty until measured."""

    @property
    def is_cpu(self) -> bool:
        return self.device_id == CPU_DEVICE


@dataclass(frozen=True, slots=True)
class MemoryPool:
    """The memory of a discrete GPU, or the RAM."""

    pool: PoolId
    total_bytes: Bytes
    usable_bytes: Bytes
    """The memory in this pool that all runners together may use."""
