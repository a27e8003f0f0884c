"""Computes the speed of a stage whose weights are divided between GPUs, RAM and disk. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from typing import Literal

from meshinfer.planning.capacity.offload_memory import ARITHMETIC, offload_kv_format
from meshinfer.planning.costs.cost import DeviceRun, UploadedSpeed
from meshinfer.planning.costs.measured import UNMEASURED_DISK, NodeRates, device_rates, node_rates
from meshinfer.planning.costs.work import layer_work, model_work
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.planning.prediction import StageAt
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.graph import quantise
from meshinfer.topology.placement import Offload, Placement, Seat
from meshinfer.topology.speed import BLOCK_KINDS, LEAST_RATE, NodeSpeed

ExpertPlace = Literal["", "ram", "disk"]
"""Where a layer's experts are stored. The empty string means on the layer's own device."""
_UPLOAD_BYTES_PER_SECOND, _UPLOADED_EFFICIENCY = 37e9, 0.5
"""The rate of expert uploads to a GPU, and the share of its FLOP rate reached with them.

Both are fitted to one published `llama-bench` run of gpt-oss-120b on an RTX 3090: 380, 1,113 and 1,682 tokens/s with
chunks of 512, 2,048 and 4,096. The rate exceeds that of PCIe, because real routers use fewer experts than the cost
model assumes.
"""
_ROUTER_WAIT_SECONDS = 0.9e-3
"""Time per layer that a GPU idles while the router's choice of experts is read back: 35 ms in 40 layers on an M4
(ml-explore/mlx-lm#1438).
"""
_STACK_WAIT_SECONDS, _STACK_EXPERTS = 0.3e-3, 6
"""A GPU's wait for each stack of experts that it loads from disk, and the number of Q4_K experts in a full stack.

A stack is a batch of experts that missed the cache and are converted or uploaded together. The wait is 0.2 to 0.35 ms
on an M4.
"""
_CONVERSION_SECONDS, _CONVERSION_PASSES = 1e-3, 20
"""Estimated cost of converting a batch of experts from GGUF blocks on a GPU.

The first value is the time to launch the 300 operations. The second is the memory traffic, as a multiple of the
result's size.
"""
_CPU_CONVERSION_BYTES_PER_SECOND = 1.5e8
"""Rate at which a CPU converts GGUF blocks, measured with Q4_K and without the CPU kernels."""
_SLOT_UPLOAD_BYTES_PER_SECOND = 6e9
"""Rate at which MLX uploads experts into a discrete GPU's expert cache.

It is half the rate of a laptop's PCIe 4.0 x8, because the bytes are first copied within the RAM.
"""


@dataclass(frozen=True, slots=True)
class LayerRun:
    """Consecutive layers on one device, with their experts in one place."""

    start: int
    end: int
    device_id: str
    experts: ExpertPlace


def layer_runs(start: int, end: int, offload: Offload) -> list[LayerRun]:
    """Split layers `[start, end)` into runs that have the same device and the same location of experts."""
    begins, position = {start: CPU_DEVICE}, end - offload.gpu_layers
    for each in offload.gpus:
        begins[position] = each.device_id
        position += each.layers
    on_disk, in_ram = start + offload.disk_expert_layers, start + offload.cpu_expert_layers
    runs: list[LayerRun] = []
    device_id = CPU_DEVICE
    for first, last in pairwise(sorted({*begins, on_disk, in_ram, end})):
        device_id = begins.get(first, device_id)
        experts = "disk" if first < on_disk else "ram" if first < in_ram and device_id != CPU_DEVICE else ""
        runs.append(LayerRun(first, last, device_id, experts))
    return runs


def expert_speed(node: NodeCard, cpu: NodeRates, place: ExpertPlace, gpu: NodeRates | None = None) -> NodeSpeed | None:
    """The speed of experts in RAM or on disk. None if they are on their layer's device.

    Experts on disk are assumed to be read on every use, although the page cache may hold some. The CPU computes them
    during decode. For a prefill chunk, llama.cpp uploads them to the `gpu` of their layer.
    """
    if not place:
        return None
    speed = cpu.layers
    if place == "disk":
        disk = _disk_rate(node.disk_bytes_per_second)
        speed = replace(speed, stream_bytes_per_second=1 / (1 / disk + 1 / speed.stream_bytes_per_second))
    if not gpu:
        return speed
    flops = _UPLOADED_EFFICIENCY * gpu.layers.flops_per_second
    uploaded = replace(speed, flops_per_second=flops, pass_bytes_per_second=_UPLOAD_BYTES_PER_SECOND)
    return UploadedSpeed(*(getattr(uploaded, each.name) for each in fields(NodeSpeed)), decoding=speed)


def cached_expert_speed(node: NodeCard, card: ModelCard, expert_slots: int) -> NodeSpeed | None:
    """The speed of MLX experts with `expert_slots` of them cached per layer. None without slots.

    Assumes uniform routing: miss rate = 1 − slots / experts. Real routers repeat their choices, so this is
    conservative.
    """
    if not expert_slots:
        return None
    rates, layer = node_rates(node, card), max(card.layers, key=lambda each: each.experts)
    speed, work = rates.experts or rates.layers, layer_work(layer, node.main_device.arithmetic, 2)
    missed = 1 - expert_slots / max(expert_slots, layer.experts)
    byte_seconds, stack_seconds = _filling_seconds(node, card, speed)
    reading = missed * (1 / _disk_rate(node.disk_read_bytes_per_second) + byte_seconds)
    unpacking = reading + (1 / speed.pass_bytes_per_second if speed.pass_bytes_per_second else 0.0)
    unpacking += missed * stack_seconds / (_STACK_EXPERTS * max(1.0, work.expert_bytes))
    all_hit = math.prod([1 - missed] * work.experts_per_token)
    waiting = 0.0 if node.main_device.is_cpu else _ROUTER_WAIT_SECONDS + (1 - all_hit) * stack_seconds
    return replace(
        speed,
        stream_bytes_per_second=1 / (reading + 1 / speed.stream_bytes_per_second),
        pass_bytes_per_second=unpacking and 1 / unpacking,
        layer_overhead_seconds=speed.layer_overhead_seconds + waiting,
    )


def _filling_seconds(node: NodeCard, card: ModelCard, speed: NodeSpeed) -> tuple[float, float]:
    """Time to convert and upload experts after a cache miss, as (seconds per byte, seconds per batch of experts).

    Both are 0 if the experts are read from disk directly into the cache.
    """
    converts = card.weight_kind in BLOCK_KINDS and not node.main_device.arithmetic.has_kernels
    if node.main_device.is_cpu:
        return converts / _CPU_CONVERSION_BYTES_PER_SECOND, 0.0
    if not (converts or node.main_device.is_discrete):
        return 0.0, 0.0
    uploading = node.main_device.is_discrete / _SLOT_UPLOAD_BYTES_PER_SECOND
    converting = converts * _CONVERSION_PASSES / speed.stream_bytes_per_second
    return uploading + converting, _STACK_WAIT_SECONDS + converts * _CONVERSION_SECONDS


def cached_expert_runs(node: NodeCard, card: ModelCard, seat: Seat) -> tuple[DeviceRun, ...]:
    """The speeds of an MLX seat's layers and on-disk experts (`StageSpeed.runs`). Empty if none are on disk."""
    experts = cached_expert_speed(node, card, seat.offload.expert_slots)
    return (DeviceRun(seat.start, seat.end, node_rates(node, card).layers, experts),) if experts else ()


def _disk_rate(measured: float) -> float:
    return quantise(measured) if measured >= LEAST_RATE else UNMEASURED_DISK


def offload_stage(node: NodeCard, card: ModelCard, placement: Placement, seat: Seat) -> StageAt:
    """Describe an offloaded seat's speeds and work for the cost model."""
    runs = layer_runs(seat.start, seat.end, seat.offload)
    used = [CPU_DEVICE] * any(run.experts for run in runs) + [run.device_id for run in runs]
    rates = {
        device_id: device_rates(node, placement.engine_of(seat), device_id, card) for device_id in dict.fromkeys(used)
    }
    last = rates[runs[-1].device_id]
    assumed = next((each.assumed for each in rates.values() if each.assumed), "")
    if seat.offload.disk_expert_layers and not node.disk_bytes_per_second:
        assumed = assumed or "speed of the disk not measured"
    # Each device that takes part in a step has to be started and waited for.
    overhead = sum(each.layers.step_overhead_seconds for each in rates.values())
    cpu = rates.get(CPU_DEVICE, last)
    gpus = {device_id: each for device_id, each in rates.items() if device_id != CPU_DEVICE}
    return StageAt(
        start=seat.start,
        end=seat.end,
        nodes=(seat.node_id,),
        rates=(NodeRates(replace(last.layers, step_overhead_seconds=overhead), last.head, assumed),),
        inner=None,
        inner_assumed="",
        sum_seconds=0.0,
        work=model_work(
            with_kv_format(card, offload_kv_format(card, placement.kv_format)), ARITHMETIC, placement.activations
        ),
        runs=tuple(
            DeviceRun(
                run.start,
                run.end,
                rates[run.device_id].layers,
                expert_speed(node, cpu, run.experts, gpus.get(run.device_id)),
            )
            for run in runs
        ),
        max_decode_rows=seat.offload.max_decode_rows(seat.layers),
    )
