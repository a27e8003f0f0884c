"""The planner's messages to users about engines, devices and experts on disk. See also `preview_texts`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from meshinfer.base.ids import NodeId
from meshinfer.base.units import format_bytes, format_rate
from meshinfer.planning.capacity.offload_memory import OffloadNeeds, known_devices
from meshinfer.planning.costs.stage_speeds import layer_runs
from meshinfer.planning.devices.engines import Engines, cut_points, engines_of, lacking_extra, offloading
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan, Refusal
from meshinfer.planning.reports.plan_texts import takes
from meshinfer.planning.reports.preview_texts import names, refusal, verb, with_summary
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import DEFAULT_ENGINE, engine_title, profile_of
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DIRECT, Placement, Seat


def titles(engines: Sequence[str]) -> str:
    """Join the engines' display names, as in `MLX and llama.cpp`."""
    return " and ".join(map(engine_title, sorted(engines, key=lambda engine: engine != DEFAULT_ENGINE)))


def runs_on(topology: Topology, placement: Placement, seat: Seat) -> str:
    """A seat's engine and devices: `llama.cpp on RTX 3060, experts of 30 layers in RAM`."""
    node, engine = topology.by_id.get(seat.node_id), placement.engine_of(seat)
    if not profile_of(engine).offloads:
        apart = ", experts on the disk" if seat.offload.expert_slots else ""
        return (f"{engine_title(engine)} on {node.main_device.name}" if node else engine_title(engine)) + apart
    devices, experts = Counter[str](), Counter[str]()
    for run in layer_runs(seat.start, seat.end, seat.offload):
        devices[run.device_id] += run.end - run.start
        experts[run.experts] += run.end - run.start
    named = {
        each.device_id: each.name for each in (node.devices_of(engine) if node else ()) if each.name and not each.is_cpu
    }
    used = (
        named.get(device_id, device_id) + (f" ({_layers(count)})" if len(devices) > 1 else "")
        for device_id, count in reversed(devices.items())
    )
    places = (("ram", "in RAM"), ("disk", "on the disk"))
    apart = "".join(f", experts of {_layers(experts[place])} {where}" for place, where in places if experts[place])
    if cache_bytes := seat.offload.expert_cache_bytes:
        apart += f", expert cache of {format_bytes(cache_bytes)}"
    return f"{engine_title(engine)} on {' and '.join(used)}{apart}"


def _layers(count: int) -> str:
    return f"{count} layer{'s' if count != 1 else ''}"


def no_engine(card: ModelCard, forced: str, do: str = "Leave out --engine.") -> str:
    """Explain that the chosen engine cannot run the model, or that no engine also runs its draft model."""
    if forced and forced not in card.engine_names:
        why = "it is not stored as a GGUF file" if not card.engines else f"only {titles(card.engine_names)} does"
        return f"{engine_title(forced)} cannot run {card.model_id}: {why}. {do}"
    assert card.draft is not None
    used = titles([forced] if forced else card.engine_names)
    return (
        f"{card.model_id} runs on {used}, and its draft model {card.draft.model_id} only on "
        f"{titles(card.draft.engine_names)}. Choose a draft model for the same engine, or none."
    )


def beyond_engines(card: ModelCard, engines: Engines, concurrency: int, strategy: str, channel: str) -> str:
    """Why one of the engines cannot run with this concurrency, strategy and channel. Empty if all can."""
    either = " or --engine" if engines_of(card)[1:] else ""
    for each in map(profile_of, offloading(engines)):
        if strategy not in {"", "pipeline"}:
            return f"{each.title} has no tensor groups, so it runs {card.model_id} only as a pipeline. Leave out --strategy{either}."
        if channel not in {"", DIRECT}:
            return f"{each.title} cannot use the channels of MLX. Leave out --channel{either}."
        if concurrency > each.max_slots:
            return f"{each.title} runs at most {each.max_slots} sessions at once. Lower --concurrency."
    return ""


def without_engines(topology: Topology, card: ModelCard, engines: Engines, nodes: Sequence[NodeCard]) -> str:
    engine, lacking = next(iter(offloading(engines)), DEFAULT_ENGINE), lacking_extra(nodes, engines)
    others = [node.node_id for node in nodes if node.node_id not in lacking]
    sentences: list[str] = []
    if lacking:
        needs = f"--engine {engine}" if engines_of(card)[1:] else card.model_id
        sentences.append(
            f"{needs} needs {engine_title(engine)}, which {names(topology, lacking)} {verb(lacking, 'lacks', 'lack')}. "
            f"Run `meshinfer engine install` there."
        )
    if others:
        sentences.append(
            f"The engine {engine} is not available on {names(topology, others)}. Restart meshinfer there with --engine auto."
        )
    return " ".join(sentences)


def compute_wrongly(topology: Topology, card: ModelCard, nodes: Sequence[NodeCard]) -> str:
    who = names(topology, [node.node_id for node in nodes])
    return f"A GPU of {who} computes {card.model_id} wrongly. {_gpu_remedy(card)}"


def needs_faulty_gpus(topology: Topology, card: ModelCard, nodes: Sequence[NodeId]) -> Refusal:
    """Refusal for a model that would fit only with the GPUs of `nodes` that compute it wrongly."""
    summary = f"a GPU of {names(topology, nodes)} computes {card.model_id} wrongly, and the model fits nowhere else"
    remedy = _gpu_remedy(card)
    return with_summary(refusal("gpu", f"A{summary[1:]}. {remedy}", nodes), summary, remedy)


def _gpu_remedy(card: ModelCard) -> str:
    return (
        "Update its driver, or add a laptop; if this is a false alarm, run "
        f"`meshinfer engine trust {card.model_id}` on the laptop with that GPU."
    )


def why_whole(card: ModelCard, engines: Engines) -> str:
    """Why these engines cannot split the model, as a clause. Empty if they can, or if no reason is known."""
    cards = (card.on_engine(engine) for engine in engines)
    return next((each.why_whole for each in cards if each and each.why_whole and not each.cut_points), "")


def illegal_engine_cut(card: ModelCard, placement: Placement) -> str:
    """Why the placement's engines cannot be combined, or cannot split the model at these layers. Empty if valid."""
    if len(placement.engines) > 1 and not card.mixes_engines:
        return (
            f"Stages of {titles(placement.engines)} cannot run {card.model_id} together. Use one engine for all seats."
        )
    for seat in placement.seats:
        engine = placement.engine_of(seat)
        legal = cut_points(card, (engine,))
        if illegal := {seat.start, seat.end} - {0, card.layer_count, *legal}:
            who = f"{engine_title(engine)} cannot cut {card.model_id}"
            if not legal:
                why = why_whole(card, (engine,))
                return f"{who} into stages{f', because {why}' if why else ''}: one node must hold all of it."
            listed = ", ".join(map(str, legal[:32])) + (", …" if len(legal) > 32 else "")
            return f"{who} before layer {min(illegal)}. It can cut it before layers {listed}."
    return ""


def other_engines(choice: Plan, other: Plan, *, is_measured: bool) -> str:
    """Why the best plan with other engines was not chosen."""
    verdict = ""
    if other.objective_seconds < choice.objective_seconds:
        verdict = "; the gain is too small" if is_measured else "; not all speeds are measured yet"
    return f"with {titles(other.placement.engines)} {takes(other.prediction, choice.prediction)}{verdict}"


def experts_on_disk(topology: Topology, plan: Plan, tokens_per_second_in_ram: float) -> str:
    """Describe the size of the plan's on-disk experts and the decode speed that they cost."""
    assert plan.prediction is not None
    seats = [seat for seat in plan.memory if seat.disk_bytes]
    size, nodes = sum(seat.disk_bytes for seat in seats), list(dict.fromkeys(seat.node_id for seat in seats))
    return (
        f"{format_bytes(size)} of experts stay on the disk of {names(topology, nodes)}: "
        f"{format_rate(plan.prediction.tokens_per_second_alone)} tokens/s, instead of {format_rate(tokens_per_second_in_ram)} with enough RAM."
    )[:512]


def disk_would_help(card: ModelCard) -> str:
    return f"It would run with --experts-on-disk: `meshinfer plan {card.model_id} --experts-on-disk` says how fast."


def disk_needs_engine(topology: Topology, lacking: Sequence[NodeId]) -> str:
    """Advice for a model that fits with experts on disk once the `lacking` nodes install an offloading engine."""
    return (
        f"It would run slowly with --experts-on-disk, after `meshinfer engine install` on {names(topology, lacking)}."
    )


def runs_whole(card: ModelCard, why: str) -> str:
    """Explain that the model cannot be split, so that only single-node plans were compared."""
    return f"{card.model_id} runs whole on one node, because {why}."


def unusable_devices(topology: Topology, node: NodeCard, seat: Seat, needs: OffloadNeeds) -> str:
    """Explain that a seat's device is missing or cannot address enough memory. Empty if all are usable."""
    known = [each.device_id for each in known_devices(node, needs.engine)]
    for device, held in needs.by_device(seat.start, seat.end, seat.offload, node):
        who = names(topology, [node.node_id])
        if device.device_id not in known:
            return f"{who} has no device {device.device_id}. Its devices are {', '.join(known)}."
        if device.avoids(needs.card.digest):
            return compute_wrongly(topology, needs.card, [node])
        if not device.is_cpu and device.shares_ram and held.total > device.memory_bytes:
            return (
                f"{device.device_id} on {who} can address {format_bytes(device.memory_bytes)}, and its layers need "
                f"{format_bytes(held.total)}. Give it fewer layers."
            )
    return ""
