"""Speeds of nodes and links as the planner uses them: measured, or a default if there is no measurement.

The defaults are so slow that measured nodes and links are preferred, and previews say which speeds are assumed. Speeds
are never inferred from a chip's name. All speeds are rounded to two significant digits, as in the topology's digest:
noise in the third digit changes no plan, and every node plans with the same numbers.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from meshinfer.base.ids import NodeId
from meshinfer.planning.costs.work import layer_work, recurrence_of
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE, DeviceUse, EngineDevice, cpu_device
from meshinfer.topology.engines import engine_title, profile_of
from meshinfer.topology.graph import Topology, quantise
from meshinfer.topology.link import Link
from meshinfer.topology.speed import (
    LEAST_RATE,
    RECURRENCES,
    LinkSpeed,
    NodeSpeed,
    RecurrenceSpeed,
    engine_kind,
    is_plausible,
)

UNMEASURED_NODE = NodeSpeed(
    stream_bytes_per_second=2e9,
    flops_per_second=2e10,
    step_overhead_seconds=5e-3,
    sampling_seconds=1e-3,
    layer_overhead_seconds=2e-4,
)
"""Assumed speed of an unmeasured node, modelled on one core of an old laptop.

The memory rate is that of one thread reading 4-bit weights. The FLOP rate is a tenth of that thread's.
"""
UNMEASURED_WITHOUT_KERNELS = UNMEASURED_NODE.slower(10)
"""Assumed speed of an unmeasured CPU node that lacks meshinfer's CPU kernels."""
SPEED_UNMEASURED = "speed not measured yet"
"""What a prediction says about a stage that was priced with `UNMEASURED_NODE`."""
UNMEASURED_GPU_GAIN = 2.0
"""Assumed speed-up of an unmeasured offloading GPU over its node's CPU. At 1, plans would never use the GPU."""
FUSED_RECURRENCE = (8.0, 20.0)
"""Assumed cost per state element of an unmeasured recurrent layer with a fused kernel.

The pair is (equivalent weight bytes read per decode step, FLOPs per prefill token). The figures come from the CPU
kernels, and are also used for Metal's fused kernels.
"""
UNFUSED_RECURRENCE = (100.0, 600.0)
"""Assumed cost of an unmeasured recurrence without a fused kernel, as on a CPU without our kernels.

Per state element: (equivalent weight bytes per decode step, FLOPs per prefill token).
"""
_AFFINE_KIND = re.compile(r"q\d+g\d+")
UNMEASURED_RTT_SECONDS = 0.15
"""Assumed round-trip time of an unmeasured link, such as to a node that has just joined.

The value is typical of an internet link, and Petals uses it too. Plans can use such a link, but prefer any measured LAN
or Wi-Fi link.
"""
UNMEASURED_BANDWIDTH = 5e6
"""Assumed bandwidth of an unmeasured link in bytes per second, typical of crowded Wi-Fi."""
UNMEASURED_DISK = 3e8
"""Assumed read and write rate of a disk in bytes per second, typical of a SATA SSD or a busy NVMe.

Estimates for file copies always use this value. A measurement would have to write gigabytes to get past the page cache.
"""
RETRANSMIT_SECONDS = 0.2
"""Minimum delay by a lost packet: TCP's shortest retransmission timeout on Linux."""
WITHIN_A_NODE = LinkSpeed(25e-6, 1e9, 25e-6)
"""The link speed between two seats of one node. A 4 KB frame and its acknowledgement take a measured 0.05 ms on
loopback, counted half as latency and half as software overhead.
"""


@dataclass(frozen=True, slots=True)
class NodeRates:
    """A node's speeds for one model's layers, LM head and experts."""

    layers: NodeSpeed
    head: NodeSpeed
    """Speed with the LM head, whose weights may have another format than the layers."""
    assumed: str = ""
    """Text that says which of the node's speeds are assumed. Empty if all were measured."""
    experts: NodeSpeed | None = None
    """Speed on experts that are resident in memory, if that differs from `layers`."""


def has_speeds(node: NodeCard, device: DeviceUse | None = None) -> bool:
    """Whether a device, by default the main one, has measured speeds and all of them are plausible.

    One implausible speed discredits the others, because the same clock measured them.
    """
    device = device or node.main_device
    arithmetic = device.arithmetic if device.is_cpu else Arithmetic.AS_STORED
    checks = [is_plausible(each.kind, each.speed, arithmetic, node.cpu_cores) for each in device.speeds]
    return bool(checks) and all(checks)


def is_comparable(node: NodeCard, card: ModelCard, devices: Collection[EngineDevice | None]) -> bool:
    """Whether predictions may decide between the default engine and another one on these devices.

    That needs measured speeds, unless the gain is certain: the main device is a CPU that lacks the CPU kernels, or the
    other engine has a discrete GPU that the default one wastes (`wastes_gpu`).
    """
    main = node.main_device
    gains_gpu = wastes_gpu(node, card) and any(each and each.is_discrete for each in devices)
    are_measured = all(each and has_speeds(node, each) for each in (main, *devices))
    return are_measured or gains_gpu or main.arithmetic.converts_weights


def wastes_gpu(node: NodeCard, card: ModelCard) -> bool:
    """Whether the default engine leaves a discrete GPU unused, or is known to be slow on it (`_unbatched_experts`)."""
    return node.main_device.is_cpu or node_rates(node, card).experts is not None


def node_rates(node: NodeCard, card: ModelCard, device: EngineDevice | None = None) -> NodeRates:
    """The speeds of a device, by default the main one, for the weight formats and recurrent layers of a model."""
    main = node.main_device
    device = device or main
    offloads = profile_of(device.engine).offloads
    if has_speeds(node, device):
        rates = _measured_rates(node, device, card)
    elif not offloads:
        rates = _assumed_rates(node, device, card)
    elif device.is_cpu:
        # Borrow the default engine's speeds if it computes alike on the same cores.
        is_alike = main.is_cpu and main.arithmetic is device.arithmetic
        like = node_rates(node, card) if is_alike else _assumed_rates(node, device, card)
        rates = replace(like, assumed=f"speed with {engine_title(device.engine)} not measured yet")
    else:
        cpu = device_rates(node, device.engine, CPU_DEVICE, card)
        layers, head = (speed.slower(1 / UNMEASURED_GPU_GAIN) for speed in (cpu.layers, cpu.head))
        rates = NodeRates(layers, head, f"speed of {device.device_id} not measured yet")
    return rates if offloads or device.shares_ram else replace(rates, experts=_unbatched_experts(rates.layers, card))


def device_rates(node: NodeCard, engine: str, device_id: str, card: ModelCard) -> NodeRates:
    """`node_rates` for a device that an offload names. One that the node does not list counts as unmeasured."""
    return node_rates(node, card, node.device(engine, device_id) or replace(cpu_device(engine, 0), device_id=device_id))


def _assumed_rates(node: NodeCard, device: DeviceUse, card: ModelCard) -> NodeRates:
    speed = UNMEASURED_WITHOUT_KERNELS if device.arithmetic.converts_weights else UNMEASURED_NODE
    why = "its measured speed is implausible" if device.speeds else SPEED_UNMEASURED
    return NodeRates(with_recurrences(speed, (), node, device.arithmetic, card)[0], speed, why)


def _unbatched_experts(speed: NodeSpeed, card: ModelCard) -> NodeSpeed | None:
    """The speed of affine-quantised experts on CUDA, or None for other weights.

    MLX 0.32.4 re-reads an expert for each token routed to it, so memory bandwidth limits the FLOP rate. A GB10 reaches
    0.85 TFLOP/s instead of 20 (ml-explore/mlx#4339).

    Measured speeds miss this effect: probes cover only dense layers, and calibration only single-session decode steps.
    The correction does not change the time of those steps, so nothing is counted twice.
    """
    if not _AFFINE_KIND.fullmatch(engine_kind(card.weight_kind, Arithmetic.AS_STORED)):
        return None
    layers = (layer_work(each, Arithmetic.AS_STORED, 2) for each in set(card.layers))
    per_byte = [each.flops_per_token / each.active_bytes(1) for each in layers if each.experts_per_token]
    if not per_byte:
        return None
    flops = max(LEAST_RATE, min(speed.flops_per_second, max(per_byte) * speed.stream_bytes_per_second))
    return replace(speed, flops_per_second=flops, layer_overhead_seconds=0.0, graph_seconds=0.0)


def _measured_rates(node: NodeCard, device: DeviceUse, card: ModelCard) -> NodeRates:
    measured = {each.kind: each.speed for each in device.speeds}
    kinds = [engine_kind(kind, device.arithmetic) for kind in (card.weight_kind, card.head_kind or card.weight_kind)]
    missing = [kind or "unknown weights" for kind in dict.fromkeys(kinds) if kind not in measured]
    layers, head = (measured.get(kind) or _slowest(measured.values()) for kind in kinds)
    layers, has_all = with_recurrences(layers, measured.values(), node, device.arithmetic, card)
    assumed = "" if has_all else "speed of recurrent layers not measured"
    assumed = f"speed with {' and '.join(missing)} not measured, taken from its slowest format" if missing else assumed
    # Measured speeds exclude the effect of other programs, which `slowdown` adds.
    of_model = (slow.factor for each in device.speeds for slow in each.slow_models if slow.digest == card.digest)
    slowdown = node.slowdown_of(device) * max(of_model, default=1.0)
    return NodeRates(_rounded(layers, slowdown), _rounded(head, slowdown), assumed)


def with_recurrences(
    speed: NodeSpeed, others: Collection[NodeSpeed], node: NodeCard | None, arithmetic: Arithmetic, card: ModelCard
) -> tuple[NodeSpeed, bool]:
    """Add speeds for the model's recurrent layers to `speed`.

    Also return whether all of them were measured. Measurements with other weight formats (`others`) are accepted.
    `node` is None for an offloading engine's GPU.
    """
    if not card.needs_snapshots:
        return speed, True
    names = sorted({recurrence_of(layer) for layer in card.layers}.intersection(RECURRENCES))
    found = {name: next(filter(None, (each.recurrence(name) for each in (speed, *others))), None) for name in names}
    is_fused = node is None or node.platform.startswith("Darwin") or arithmetic.has_kernels
    recurrences = tuple(each or _assumed_recurrence(name, speed, is_fused) for name, each in found.items())
    return replace(speed, recurrences=recurrences), all(found.values())


def _assumed_recurrence(name: str, speed: NodeSpeed, is_fused: bool) -> RecurrenceSpeed:
    """Estimate the speed of an unmeasured recurrence from the node's other speeds."""
    step_bytes, token_flops = FUSED_RECURRENCE if is_fused and name != "scan" else UNFUSED_RECURRENCE
    has_loop = name == "scan" or (name == "delta" and not is_fused)
    return RecurrenceSpeed(
        name,
        speed.layer_overhead_seconds,
        step_bytes / speed.stream_bytes_per_second,
        speed.layer_overhead_seconds / 2 if has_loop else 0.0,
        token_flops / speed.flops_per_second,
    )


def _slowest(speeds: Iterable[NodeSpeed]) -> NodeSpeed:
    columns = list(zip(*(speed.numbers for speed in speeds), strict=True))
    stream, flops, step, sampling, layer, cache, row, unpack, graph, attention = columns
    # For the row and unpack rates, 0 means unlimited, so take the minimum of the non-zero values.
    row, unpack = (min((rate for rate in column if rate), default=0.0) for column in (row, unpack))
    return NodeSpeed(
        min(stream),
        min(flops),
        max(step),
        max(sampling),
        max(layer),
        min(cache),
        row,
        unpack,
        max(graph),
        min(attention),
    )


def _rounded(speed: NodeSpeed, slowdown: float) -> NodeSpeed:
    return NodeSpeed(
        quantise(speed.stream_bytes_per_second) / slowdown,
        quantise(speed.flops_per_second) / slowdown,
        quantise(speed.step_overhead_seconds) * slowdown,
        quantise(speed.sampling_seconds) * slowdown,
        quantise(speed.layer_overhead_seconds) * slowdown,
        _quantised_if_any(speed.cache_bytes_per_second) / slowdown,
        _quantised_if_any(speed.row_bytes_per_second) / slowdown,
        _quantised_if_any(speed.pass_bytes_per_second) / slowdown,
        quantise(speed.graph_seconds) * slowdown,
        _quantised_if_any(speed.attention_flops_per_second) / slowdown,
        tuple(
            RecurrenceSpeed(each.name, *(quantise(seconds) * slowdown for seconds in each.times))
            for each in speed.recurrences
        ),
    )


def _quantised_if_any(rate: float) -> float:
    """Quantise an optional rate (0: none). A rate below LEAST_RATE counts as none: a division by it could overflow."""
    return quantise(rate) if rate >= LEAST_RATE else 0.0


@dataclass(frozen=True, slots=True)
class LinkRates:
    """A link's latency and bandwidth, with a note on which of them are assumed."""

    speed: LinkSpeed
    assumed: str = ""
    """Text that says which of the link's figures are assumed. Empty if all were measured."""


def link_rates(topology: Topology, source: NodeId, target: NodeId) -> LinkRates:
    """Speed of the link `source` → `target`. If `source` has not measured it, the target's measurement is used."""
    if source == target:
        return LinkRates(WITHIN_A_NODE)
    link, assumed = topology.link_between.get((source, target)), ""
    if link is None and (link := topology.link_between.get((target, source))):
        assumed = "measured in the other direction only"
    if link is None and (link := topology.link_or_estimate(source, target)):
        assumed = "estimated from network coordinates, not measured"
    if link is None:
        latency = UNMEASURED_RTT_SECONDS / 2
        return LinkRates(LinkSpeed(latency, UNMEASURED_BANDWIDTH), "not measured yet")
    speed = link.speed
    if speed is None:
        speed = LinkSpeed(link.latency_seconds, UNMEASURED_BANDWIDTH, link.message_seconds)
        assumed = assumed or "bandwidth not measured yet"
    return LinkRates(_with_loss(link, speed), assumed)


def _with_loss(link: Link, speed: LinkSpeed) -> LinkSpeed:
    loss = quantise(link.loss)
    return LinkSpeed(
        quantise(speed.latency_seconds) + loss * RETRANSMIT_SECONDS,
        max(1e-3, quantise(speed.bandwidth_bytes_per_second) * (1 - loss)),
        quantise(speed.message_seconds),
    )
