"""The devices on which llama.cpp computes, and the pools of memory that they take from.

A node's *main pool* is the memory of `NodeCard.memory_usable_bytes`: that of the device on which MLX computes. Any other memory
is a further pool. Devices that share memory name the same pool, so it is promised once.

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
"""The RAM of a node whose main pool is the memory of a GPU."""
CPU_DEVICE: Final = "CPU"
MAX_DEVICES: Final = 9
"""The CPU and eight GPUs. With all their speeds they take 30 KB of a card."""

PoolBytes = Annotated[tuple[tuple[PoolId, Bytes], ...], sized(0, MAX_DEVICES)]
"""Bytes in each further pool, sorted by pool."""


@dataclass(frozen=True, slots=True)
class Device:
    """The CPU or a GPU, as llama.cpp finds it."""

    device_id: Annotated[str, sized(1, 64)]
    """llama.cpp's name for it: `CPU`, `Vulkan0`, `CUDA1`, `ROCm0`, `MTL0`."""
    name: Annotated[str, sized(0, 128)]
    """For display: `AMD Radeon RX 7800 XT`."""
    backend: Annotated[str, sized(0, 32)]
    """`CPU`, `Vulkan`, `CUDA`, `ROCm`, `Metal`, …"""
    memory_bytes: Bytes
    """The most that it can address. An integrated GPU may be limited to a part of the RAM."""
    shares_ram: bool
    """True for the CPU, integrated GPUs and Metal."""
    pool: PoolId = MAIN_POOL
    speeds: Annotated[tuple[KindSpeed, ...], sized(0, 16)] = ()
    """Measured with llama.cpp, for the kinds of weights as model cards name them. Empty until the first measurement."""

    @property
    def is_cpu(self) -> bool:
        return self.device_id == CPU_DEVICE


@dataclass(frozen=True, slots=True)
class MemoryPool:
    """The memory of a discrete GPU, or the RAM."""

    pool: PoolId
    total_bytes: Bytes
    usable_bytes: Bytes
    """What all runners together may use."""
