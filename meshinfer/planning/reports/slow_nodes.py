"""Nodes that would only slow a model down: how much, and what would make them faster. Pure.

Such a node gets layers only if its memory is needed. It takes requests and stores files like any other.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial

from meshinfer.base.ids import NodeId
from meshinfer.planning.costs.cost import StageSpeed, decode_time
from meshinfer.planning.costs.measured import has_speeds, node_rates
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.devices.engines import (
    DEFAULT_ALONE,
    engines_of,
    engines_on,
    extra_of,
    offloading,
    usable_devices,
)
from meshinfer.planning.files.expected_mesh import can_install, prepared_for, with_extra
from meshinfer.planning.files.form_choice import MANY_TIMES, WORTH_REMINDING
from meshinfer.planning.files.form_prices import fastest_device
from meshinfer.planning.model_card import EngineCard, ModelCard
from meshinfer.planning.search.placement_check import predict_placement, unable_nodes
from meshinfer.planning.shared_prefill import possible_helpers
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES, EngineProfile, profile_of
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement

_CONTEXT_TOKENS = 384
"""The mean context of a typical request's decode steps."""
_CHUNK_TOKENS = 512


@dataclass(frozen=True, slots=True)
class NodeRemark:
    """Why a node has no layers of a placement, or why it runs its layers slowly, and what would help."""

    node_id: NodeId
    has_layers: bool
    is_slow: bool
    """Whether the node is too slow for the model. If False, it cannot run the model or is not needed."""
    explanation: str
    needs_llama: bool = False
    """Whether the installation of llama.cpp is all that the node needs to be clearly faster."""


def slow_nodes(topology: Topology, card: ModelCard, placement: Placement) -> dict[NodeId, float]:
    """Find the unused nodes that decode at least `MANY_TIMES` slower than the placement.

    The result maps each such node to its slowdown factor.
    """
    if not topology.by_id.keys() >= set(placement.node_ids):
        return {}
    workload = Workload(placement.context_tokens, placement.concurrency)
    usual = predict_placement(placement, topology, card, workload, _CHUNK_TOKENS).tpot_seconds
    others = (node for node in topology.nodes if node.node_id not in placement.node_ids)
    factors = {node.node_id: _token_seconds(node, card) / usual for node in others if usual}
    return {node_id: factor for node_id, factor in factors.items() if factor >= MANY_TIMES}


def _token_seconds(node: NodeCard, card: ModelCard) -> float:
    """The whole model's decode step time on the node's fastest device, ignoring memory. 0 if unknown."""

    def seconds(device: EngineDevice) -> float:
        if not (has_speeds(node, device) or device.arithmetic.converts_weights):
            return 0.0
        rates = node_rates(node, card, device)
        stage = StageSpeed(0, card.layer_count, (rates.layers,), heads=(rates.head,))
        return decode_time(model_work(card, device.arithmetic), stage, 1, _CONTEXT_TOKENS).seconds

    return min(map(seconds, usable_devices(node, card)), default=0.0)


def remarks(topology: Topology, card: ModelCard, placement: Placement, gguf_name: str = "") -> list[NodeRemark]:
    """A remark for each node that has no layers of the placement, or that runs its layers far slower than it could.

    `gguf_name` is the name of the model's GGUF version, if one is known.
    """
    if placement.embedder:
        return []
    slow, found = slow_nodes(topology, card, placement), list[NodeRemark]()
    helpers = {each.node_id for each in possible_helpers(placement, topology)}
    on_default = {seat.node_id for seat in placement.seats if placement.engine_of(seat) == DEFAULT_ENGINE}
    for node in topology.nodes:
        engine = max(offloading(PROFILES), key=partial(_gain, node, card))
        remedy = _remedy(node, card, profile_of(engine), gguf_name)
        needs_llama = bool(remedy) and can_install(node, extra_of((engine,))) and engine in engines_of(card)
        if node.node_id in placement.node_ids:
            if remedy and node.node_id in on_default:
                why = f"{node.name} computes its layers slowly.{remedy}"
                found.append(NodeRemark(node.node_id, True, True, why, needs_llama))
        elif not (node.takes_nothing or any(each.model_id == card.model_id for each in node.placements)):
            if unable := unable_nodes(topology, card, engines_of(card) or (*PROFILES,), [node]):
                why = f"{node.name} has no layers. {unable[0].explanation}"
            elif factor := slow.get(node.node_id):
                pace = f"{factor:.0f} times" if has_speeds(node) else "many times"
                why = f"{node.name} has no layers: it would compute them {pace} slower. {_STILL_USEFUL}{remedy}"
            else:
                why = f"{node.name} has no layers{_why_unused(topology, placement)}. {_STILL_USEFUL}"
                why += " It may help with long prompts and parallel requests." * (node.node_id in helpers)
            found.append(NodeRemark(node.node_id, False, node.node_id in slow, why, needs_llama))
    return found


_STILL_USEFUL = "It still takes requests and stores files."


def _why_unused(topology: Topology, placement: Placement) -> str:
    if not topology.by_id.keys() >= {*placement.node_ids}:
        return ""  # give no reason: the placement has lost a node, and its repair may use the unused nodes
    return " in the placement that you chose" if placement.is_fixed else ": the model does not need it"


def _gain(node: NodeCard, card: ModelCard, engine: str) -> float:
    """The predicted speedup of an engine over the default one for this model on the node. 0 if not comparable."""
    # Compare only nodes whose main device is the CPU. On a GPU that both support, the engines perform alike.
    if not (node.main_device.is_cpu and engines_on(node, card, DEFAULT_ALONE)):
        return 0.0
    both = DEFAULT_ENGINE, engine
    equipped = prepared_for(replace(with_extra(node, profile_of(engine).extra), engines=both), card)
    usual, other = (fastest_device(equipped, replace(card, engines=(EngineCard(each),), draft=None)) for each in both)
    return usual.seconds / other.seconds


def _remedy(node: NodeCard, card: ModelCard, engine: EngineProfile, gguf_name: str) -> str:
    """Advice, with a leading space, for a node on which `engine` would be clearly faster. Otherwise empty."""
    gain = _gain(node, card, engine.name)
    has_gpu = node.idle_gpu_bytes is not None or not all(each.is_cpu for each in node.devices_of(engine.name))
    # Require a larger gain without a GPU, because two speed measurements of a busy CPU can differ twofold.
    if gain < (WORTH_REMINDING if has_gpu else MANY_TIMES):
        return ""
    install = " Run `meshinfer engine install` there." if can_install(node, engine.extra) else ""
    if not install and engine.name not in node.engines:
        install = " Restart meshinfer there with --engine auto."
    faster = f"{engine.title} would be {'many times' if gain >= MANY_TIMES else 'clearly'} faster than MLX on its CPU."
    if engine.name in engines_of(card):
        return install and f" {faster}{install}"
    form = f"the GGUF form (`meshinfer run {gguf_name}`)" if gguf_name else "a GGUF file of the model"
    return f" With {form}, {faster}{install}"
