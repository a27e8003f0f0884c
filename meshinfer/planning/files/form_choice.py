"""Chooses the form of a model that a mesh runs fastest, before any of it is downloaded. Pure.

The planner places an estimated card of each form, as if no model were loaded. The first row that applies decides:

| | form |
|---|---|
| llama.cpp, once installed, would make a slow node many times faster, and GGUF runs until then | GGUF |
| only one form can be placed | that one |
| GGUF is faster by more than `cost.HYSTERESIS` | GGUF |
| otherwise | MLX |

If no form fits, each is planned with what it needs installed on every node. If that fails too, the choice says so, and
they are compared as if memory were no limit: further nodes may join.

A first pull comes seconds after a node's first start, and a download is not taken back. So what is not measured gets a
typical speed here, not the slow one that the planner assumes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from math import inf

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB
from meshinfer.planning.capacity.llama_memory import llama_devices
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.costs.measured import UNMEASURED_WITHOUT_KERNELS, has_device_speeds, has_speeds
from meshinfer.planning.devices.engines import BOTH, engines_on
from meshinfer.planning.files.model_form import ModelForm
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan
from meshinfer.planning.reports.preview_texts import names
from meshinfer.planning.reports.slow_nodes import MANY_TIMES, lacks_llama
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.devices import CPU_DEVICE, MAIN_POOL, RAM_POOL, Device, MemoryPool
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DEFAULT_ENGINE, LLAMA_ENGINE
from meshinfer.topology.speed import KindSpeed, NodeSpeed

TYPICAL_CPU = NodeSpeed(2e10, 1.5e11, 3e-4, 2e-4, 3e-5)
"""A laptop's processor with llama.cpp or the CPU kernels."""
TYPICAL_INTEGRATED_GPU = replace(TYPICAL_CPU, stream_bytes_per_second=3e10, flops_per_second=6e11)
TYPICAL_GPU = replace(TYPICAL_CPU, stream_bytes_per_second=1e11, flops_per_second=3e12)
"""That of a Mac, or a small discrete one."""
_AMPLE = 1.6
"""Memory for each byte of a form in which it surely fits, also if MLX converts its weights."""
_WORKLOAD = Workload(concurrency=1)
_ONLY_MLX = "all nodes compute with MLX"
_FOUR_BITS = ("q4g64", "q4_k", "q4g32", "q4_0", "q4_1")


@dataclass(frozen=True, slots=True)
class FormChoice:
    """The form to pull."""

    form: ModelForm
    why: str
    """A clause that can follow "because"."""
    needs_llama: tuple[NodeId, ...] = ()
    """Nodes on which the installation of llama.cpp would make the model many times faster, or make it fit."""
    fits: bool = True
    other_fits: bool = True
    """False if the other form is known to be too large."""


def choose_form(topology: Topology, mlx: ModelForm, gguf: ModelForm, at_hand: Collection[ModelId] = ()) -> FormChoice:
    """The form that `topology` runs fastest.

    A form `at_hand`, whose files are on this machine at least in part, is taken unless the other is many times faster.
    """
    nodes = [_unloaded(node) for node in topology.nodes if not node.takes_nothing]
    if choice := _fastest(nodes, topology, mlx, gguf, at_hand):
        return choice
    if _best_plan((replace(node, extras=(*node.extras, mlx.extra)) for node in nodes), topology, _loaded(mlx, gguf)):
        has_llama = any(LLAMA_ENGINE in node.engines for node in nodes)
        return FormChoice(mlx, _too_large(gguf) if has_llama else _ONLY_MLX, other_fits=not has_llama)
    lacking = {node.node_id for node in nodes if node.reads_gguf and LLAMA_ENGINE not in node.extras}
    if later := _plan_with_llama(nodes, lacking, topology, gguf):
        needs_llama = tuple(node for node in later.placement.node_ids if node in lacking)
        return FormChoice(gguf, "the model fits only with llama.cpp", needs_llama, other_fits=False)
    roomy = [_with_room(node, 4 * gguf.size_bytes) for node in nodes]
    return replace(_fastest(roomy, topology, mlx, gguf, at_hand) or FormChoice(mlx, _ONLY_MLX), fits=False)


def _fastest(
    nodes: Collection[NodeCard], topology: Topology, mlx: ModelForm, gguf: ModelForm, at_hand: Collection[ModelId]
) -> FormChoice | None:
    """The choice by the module's table. None if no form can be placed, or if llama.cpp is neither present nor faster."""
    lacking = {node.node_id for node in nodes if lacks_llama(node)}
    if not (lacking or any(LLAMA_ENGINE in node.engines for node in nodes)):
        return None
    plans = {form: _best_plan(nodes, topology, _loaded(form, gguf)) for form in (mlx, gguf)}
    later = _plan_with_llama(nodes, lacking, topology, gguf)
    if not (later or any(plans.values())):
        return None
    seconds = {form: each.objective_seconds if each else inf for form, each in plans.items()}
    needs_llama: tuple[NodeId, ...] = ()
    if later and min(seconds.values()) >= MANY_TIMES * later.objective_seconds:
        needs_llama = tuple(node for node in later.placement.node_ids if node in lacking)
    if needs_llama and (plans[gguf] or not plans[mlx]):
        return FormChoice(gguf, "llama.cpp runs it many times faster", needs_llama)
    is_gguf_better = plans[mlx] is None or worth_moving(seconds[mlx], seconds[gguf])
    best, other = (gguf, mlx) if is_gguf_better else (mlx, gguf)
    if other.model_id in at_hand and best.model_id not in at_hand and seconds[other] < MANY_TIMES * seconds[best]:
        return FormChoice(other, "this machine has files of it already", needs_llama)
    chosen = plans[best]
    assert chosen is not None
    why = _why(topology, chosen, other, seconds[other] / seconds[best])
    return FormChoice(best, why, needs_llama, other_fits=why != _too_large(other))


def _loaded(form: ModelForm, gguf: ModelForm) -> ModelForm:
    """Where the MLX form is the larger one, it includes a vision encoder, which is not loaded."""
    return replace(form, size_bytes=min(form.size_bytes, gguf.size_bytes))


def _plan_with_llama(
    nodes: Iterable[NodeCard], lacking: Collection[NodeId], topology: Topology, gguf: ModelForm
) -> Plan | None:
    installed = (_with_llama(node) if node.node_id in lacking else node for node in nodes)
    return _best_plan(installed, topology, gguf) if lacking else None


def _too_large(form: ModelForm) -> str:
    return f"the {form.title} form does not fit into the memory"


def _why(topology: Topology, chosen: Plan, other: ModelForm, gain: float) -> str:
    if gain < inf:
        where = names(topology, chosen.placement.node_ids)
        if gain >= MANY_TIMES:
            return f"it runs many times faster on {where}"
        return (
            f"it runs faster on {where}"
            if worth_moving(gain, 1)
            else f"the {other.title} form would be no faster on {where}"
        )
    card = other.estimated_card()
    if not any(card.runs_with(node.extras) and set(other.engines) & set(node.engines) for node in topology.nodes):
        needed = {"": "MLX", LLAMA_ENGINE: "llama.cpp"}.get(other.extra, f"the extra {other.extra}")
        return f"the {other.title} form needs {needed}, which no node offers"
    return _too_large(other)


def _best_plan(nodes: Iterable[NodeCard], topology: Topology, form: ModelForm) -> Plan | None:
    """The plan for a form that each of `nodes` has already, over the links of `topology`."""
    card = form.estimated_card()
    held = (HeldModel(card.model_id, card.digest, form.size_bytes),)
    useful = _useful([_with_typical_speeds(node) for node in nodes], card, form.size_bytes)
    mesh = Topology.of((replace(node, models=held) for node in useful), topology.links)
    return next(iter(plan(mesh, card, _WORKLOAD, Constraints()).plans), None) if useful else None


def _useful(nodes: Iterable[NodeCard], card: ModelCard, size_bytes: int) -> list[NodeCard]:
    """The nodes with the fastest memory, as many as hold the model with room to spare, and the fastest that holds it alone.

    Planning the whole catalogue on all nodes would take seconds. Empty if all together are too small.
    """
    pools: list[tuple[float, int, NodeCard]] = []
    for node in nodes:
        engines, rates = engines_on(node, card), dict[str, float]()
        if DEFAULT_ENGINE in engines:
            rates[MAIN_POOL] = node.speeds[0].speed.stream_bytes_per_second
        for device in node.devices if LLAMA_ENGINE in engines else ():
            rates[device.pool] = max(rates.get(device.pool, 0), device.speeds[0].speed.stream_bytes_per_second)
        pools += ((rate, node.usable_bytes(pool), node) for pool, rate in rates.items())
    pools.sort(key=lambda pool: (-pool[0], -pool[1], pool[2].node_id))
    ample, room, useful = _AMPLE * size_bytes + GIB, 0, list[NodeCard]()
    for _, usable, node in pools:
        if room < ample:
            useful.append(node)
        room += max(0, usable - node.runner_overhead_bytes)
    useful += [node for _, usable, node in pools if usable >= ample][:1]
    return useful if room >= size_bytes else []


def _unloaded(node: NodeCard) -> NodeCard:
    """The node without what passes: its seats, and the load of other programs."""
    return replace(node, seats=(), placements=(), memory_promised_bytes=0, load=0.0)


def _with_room(node: NodeCard, more_bytes: int) -> NodeCard:
    """The node with that much more memory in its main pool."""
    devices = tuple(
        replace(each, memory_bytes=each.memory_bytes + more_bytes) if each.pool == MAIN_POOL else each
        for each in node.devices
    )
    total, usable = node.memory_total_bytes + more_bytes, node.memory_usable_bytes + more_bytes
    return replace(node, devices=devices, memory_total_bytes=total, memory_usable_bytes=usable)


def _with_llama(node: NodeCard) -> NodeCard:
    """The node with llama.cpp on the device that MLX uses, and on its CPU. Other GPUs are unknown before the installation."""
    devices = () if node.has_discrete_gpu else llama_devices(node)
    if node.has_discrete_gpu and not node.main_node_id and (ram := node.idle_ram_bytes):
        devices = (Device(CPU_DEVICE, "", CPU_DEVICE, ram, shares_ram=True, pool=RAM_POOL),)
        node = replace(node, pools=(MemoryPool(RAM_POOL, ram, ram),))
    if not node.is_cpu:
        devices += (Device("GPU", "", "", node.memory_total_bytes, shares_ram=not node.has_discrete_gpu),)
    return replace(node, engines=BOTH, extras=(*node.extras, LLAMA_ENGINE), devices=devices)


def _with_typical_speeds(node: NodeCard) -> NodeCard:
    """The node with one speed for MLX and for each device, so that no form wins by which kinds of weights were measured.

    On the device that MLX uses well, the engines share a measurement that only one of them has. On a Mac they always do:
    there, a difference is too small to give up tensor groups and MTP heads for it.
    """
    devices = llama_devices(node) if LLAMA_ENGINE in node.engines and (node.devices or node.is_cpu) else ()
    measured = {each.device_id: _four_bits(each.speeds) for each in devices if has_device_speeds(node, each)}
    mlx = _four_bits(node.speeds) if has_speeds(node) else None
    if node.arithmetic.converts_weights:
        mlx = mlx or UNMEASURED_WITHOUT_KERNELS
    else:
        shared = next((each for each in devices if each.pool == MAIN_POOL and each.is_cpu == node.is_cpu), None)
        mlx = mlx or (shared and measured.get(shared.device_id)) or (TYPICAL_CPU if node.is_cpu else TYPICAL_GPU)
        if shared and (shared.device_id not in measured or (shared.shares_ram and not shared.is_cpu)):
            measured[shared.device_id] = mlx
    cpu = next((measured.get(each.device_id) for each in devices if each.is_cpu), None) or TYPICAL_CPU
    speeds = {each.device_id: measured.get(each.device_id) or _typical(each, cpu) for each in devices}
    return replace(
        node,
        speeds=(KindSpeed(_FOUR_BITS[0], mlx),),
        devices=tuple(replace(each, speeds=(KindSpeed(_FOUR_BITS[0], speeds[each.device_id]),)) for each in devices),
    )


def _four_bits(speeds: Collection[KindSpeed]) -> NodeSpeed:
    """The speed for 4-bit weights if it was measured, otherwise for any other kind."""
    by_kind = {each.kind: each.speed for each in speeds}
    return by_kind[next(kind for kind in (*_FOUR_BITS, *by_kind) if kind in by_kind)]


def _typical(device: Device, cpu: NodeSpeed) -> NodeSpeed:
    """The speed of a device that is not measured, beside this CPU. A discrete GPU is at least twice as fast."""
    if device.is_cpu:
        return cpu
    if device.shares_ram:
        return TYPICAL_INTEGRATED_GPU
    return max(TYPICAL_GPU, cpu.slower(0.5), key=lambda speed: speed.stream_bytes_per_second)
