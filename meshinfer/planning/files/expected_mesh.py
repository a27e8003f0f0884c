"""Predicts the mesh after a model's download: idle, measured, and perhaps with another engine. Pure.

The first pull may come seconds after a node's first start, before any speeds are measured, and its choice of files is
final. Unmeasured devices and links therefore get typical speeds here, instead of the planner's slow defaults.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import permutations

from meshinfer.planning.capacity.offload_memory import known_devices
from meshinfer.planning.costs.measured import UNMEASURED_WITHOUT_KERNELS, has_speeds
from meshinfer.planning.devices.engines import offloading
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.devices import (
    RAM_POOL,
    Device,
    DeviceUse,
    EngineDevice,
    MemoryPool,
    cpu_device,
)
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.speed import KindSpeed, NodeSpeed, engine_kind

TYPICAL_CPU = NodeSpeed(2e10, 1.5e11, 3e-4, 2e-4, 3e-5, attention_flops_per_second=1.5e11)
"""Typical speed of four laptop cores, with llama.cpp or the CPU kernels."""
TYPICAL_INTEGRATED_GPU = replace(TYPICAL_CPU, flops_per_second=6e11, attention_flops_per_second=6e11)
"""Typical speed of an integrated GPU. It shares the memory of `TYPICAL_CPU`, so only prefill is faster."""
TYPICAL_GPU = NodeSpeed(1e11, 3e12, 3e-4, 2e-4, 3e-5, attention_flops_per_second=3e12)
"""Typical speed of a MacBook Air's GPU."""
_TYPICAL_DISCRETE_GPU = NodeSpeed(2.5e11, 1.5e13, 3e-4, 2e-4, 3e-5, attention_flops_per_second=1.5e13)
_TYPICAL_CORES, _MOST_CORES = 4, 10
"""The core count of `TYPICAL_CPU`, and the most cores that add speed. Beyond ten, memory bandwidth limits decode."""
_GAMING_CPU_GAIN = 1.15
"""Assumed speedup of a CPU beside a discrete GPU, which usually has a higher power limit and faster memory."""
WIFI_RTT_SECONDS, WIFI_BYTES_PER_SECOND = 5e-3, 2.5e7
_MAPPED_BYTES_PER_SECOND, _READ_BYTES_PER_SECOND = 7e8, 1.5e9
"""Typical read rates of a laptop's SSD: through a memory map, and with parallel reads."""
_FOUR_BITS = ("q4g64", "q4_k", "q4g32", "q4_0", "q4_1")
_GPU = "GPU"


def idle(node: NodeCard) -> NodeCard:
    """Return the node's card without its seats, stored models, counters and the load of other programs."""
    unloaded = replace(node, seats=(), placements=(), memory_promised_bytes=0)
    return replace(unloaded, models=(), parts=(), rank_parts=(), versions=()).substance


def can_install(node: NodeCard, extra: str) -> bool:
    """Whether the node lacks this optional package."""
    return bool(extra) and extra not in node.extras


def with_extra(node: NodeCard, extra: str) -> NodeCard:
    """The node's card as if the optional package `extra` were installed. A new engine's devices are guessed."""
    if not can_install(node, extra):
        return node
    node = replace(node, extras=(*node.extras, extra))
    if not (engine := next((each.name for each in PROFILES.values() if each.extra == extra), "")):
        return node
    main, pools = node.main_device, node.pools
    devices = () if main.is_discrete else known_devices(node, engine)
    if main.is_discrete and not node.main_node_id and (ram := node.idle_ram_bytes):
        devices, pools = (cpu_device(engine, ram, RAM_POOL),), (MemoryPool(RAM_POOL, ram, ram),)
    if not main.is_cpu or node.idle_gpu_bytes == 0:
        backend = "" if main.is_cpu else "CUDA" if main.is_discrete else "Metal"
        devices += (EngineDevice(_GPU, "", backend, node.memory_total_bytes, main.shares_ram, engine=engine),)
    elif vram := node.idle_gpu_bytes:
        devices += (EngineDevice(_GPU, "", "", vram, False, _GPU, engine=engine),)
        pools = (MemoryPool(_GPU, vram, vram * 9 // 10),)
    engines = tuple(dict.fromkeys((DEFAULT_ENGINE, *node.engines, engine)))
    return replace(node.with_devices(engine, devices), engines=engines, pools=pools)


def prepared_for(node: NodeCard, card: ModelCard) -> NodeCard:
    """Return the node's card as if it had the model's files and had measured their formats on every device.

    If only one engine has measured a device, the others borrow that speed. An engine without the CPU kernels is
    excluded, because it is much slower.
    """
    for engine in offloading(node.engines) if node.main_device.is_cpu else ():
        node = node.with_devices(engine, known_devices(node, engine))
    typical_cpu = TYPICAL_CPU.slower(_TYPICAL_CORES / min(node.cpu_cores or _TYPICAL_CORES, _MOST_CORES))
    typical_cpu = typical_cpu.slower(1 / _GAMING_CPU_GAIN) if node.main_device.is_discrete else typical_cpu

    def measured(entry: Device) -> tuple[KindSpeed, ...]:
        return next((it.speeds for it in entry.uses if has_speeds(node, it) and not it.arithmetic.converts_weights), ())

    def speeds_of(entry: Device, use: DeviceUse) -> tuple[KindSpeed, ...]:
        if has_speeds(node, use):
            return use.speeds
        if use.arithmetic.converts_weights:
            return _only(UNMEASURED_WITHOUT_KERNELS)
        if borrowed := measured(entry):
            return borrowed
        if use.is_cpu:
            return _only(typical_cpu)
        if any(each.engine == DEFAULT_ENGINE for each in entry.uses):
            return _only(TYPICAL_GPU if entry.shares_ram else _TYPICAL_DISCRETE_GPU)
        cpus = (
            speeds_of(each, it) for each in node.devices for it in each.uses if it.is_cpu and it.engine == use.engine
        )
        return _only(_typical_gpu(entry, _four_bits(next(cpus, _only(typical_cpu)))))

    def prepared(entry: Device) -> Device:
        uses = (replace(it, speeds=_with_formats(speeds_of(entry, it), card, it.arithmetic)) for it in entry.uses)
        return replace(entry, uses=tuple(uses))

    return replace(
        node,
        models=(HeldModel(card.model_id, card.digest, 0),),
        disk_bytes_per_second=node.disk_bytes_per_second or _MAPPED_BYTES_PER_SECOND,
        disk_read_bytes_per_second=node.disk_read_bytes_per_second or _READ_BYTES_PER_SECOND,
        devices=tuple(map(prepared, node.devices)),
    )


def linked(nodes: Sequence[NodeCard], topology: Topology) -> Topology:
    """`nodes` with their links in `topology`. Links that are not measured count as Wi-Fi."""
    links: list[Link] = []
    for source, target in permutations((node.node_id for node in nodes), 2):
        link = topology.link_or_estimate(source, target) or topology.link_between.get((target, source))
        link = link or Link(source, target, WIFI_RTT_SECONDS)
        rate = link.bandwidth_bytes_per_second or WIFI_BYTES_PER_SECOND
        links.append(replace(link, source=source, target=target, bandwidth_bytes_per_second=rate, age_seconds=0.0))
    return Topology.of(nodes, links)


def _only(speed: NodeSpeed) -> tuple[KindSpeed, ...]:
    return (KindSpeed(_FOUR_BITS[0], speed),)


def _with_formats(speeds: Collection[KindSpeed], card: ModelCard, arithmetic: Arithmetic) -> tuple[KindSpeed, ...]:
    """Give unmeasured weight formats the 4-bit speed, so that a missing measurement does not count against them."""
    kinds = {engine_kind(kind, arithmetic) for kind in (card.weight_kind, card.head_kind or card.weight_kind)}
    missing = sorted(kinds - {each.kind for each in speeds})
    return (*speeds, *(KindSpeed(kind, _four_bits(speeds)) for kind in missing))


def _four_bits(speeds: Collection[KindSpeed]) -> NodeSpeed:
    """The speed for 4-bit weights if it was measured, otherwise for any other format."""
    by_kind = {each.kind: each.speed for each in speeds}
    return by_kind[next(kind for kind in (*_FOUR_BITS, *by_kind) if kind in by_kind)]


def _typical_gpu(device: Device, cpu: NodeSpeed) -> NodeSpeed:
    """The speed of an unmeasured GPU beside this CPU. A discrete one is at least twice as fast."""
    if device.shares_ram:
        flops = cpu.flops_per_second * TYPICAL_INTEGRATED_GPU.flops_per_second / TYPICAL_CPU.flops_per_second
        return replace(cpu, flops_per_second=flops, attention_flops_per_second=flops)
    return max(_TYPICAL_DISCRETE_GPU, cpu.slower(0.5), key=lambda speed: speed.stream_bytes_per_second)
