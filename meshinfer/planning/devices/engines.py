"""Which engines can run a model on which nodes, and which of them one placement may combine. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import NodeCard
from meshinfer.topology.placement import DEFAULT_ENGINE, LLAMA_ENGINE

Engines = tuple[str, ...]
DEFAULT_ALONE: Engines = (DEFAULT_ENGINE,)
LLAMA_ALONE: Engines = (LLAMA_ENGINE,)
BOTH: Engines = (DEFAULT_ENGINE, LLAMA_ENGINE)
IDEFICS_TYPES = ("idefics3", "smolvlm")
"""Model types that mlx-lm lacks, but whose language model runs with its Llama code (`engine.mlx.loading.idefics`)."""


def engines_of(card: ModelCard) -> Engines:
    """The engines that run the model, and its draft model if it has one."""
    cards = (card, card.draft) if card.draft else (card,)
    return tuple(engine for engine in BOTH if all(engine in each.engine_names for each in cards))


def offers(node: NodeCard, engine: str) -> bool:
    """Whether the node can run seats with this engine.

    A node with a discrete GPU must list its devices before it can run llama.cpp, because its main memory pool is not
    the RAM.
    """
    return engine in node.engines and (engine != LLAMA_ENGINE or bool(node.devices) or not node.has_discrete_gpu)


def lacking_llama(nodes: Sequence[NodeCard], engines: Engines) -> list[NodeId]:
    """The nodes that have not installed llama.cpp. Empty if `engines` is only MLX."""
    return [node.node_id for node in nodes if engines != DEFAULT_ALONE and LLAMA_ENGINE not in node.extras]


def engines_on(node: NodeCard, card: ModelCard, engines: Engines = BOTH) -> Engines:
    """The subset of `engines` with which the node can run the model."""
    if not card.runs_with(node.extras):
        return ()
    offered = (engine for engine in engines_of(card) if engine in engines and offers(node, engine))
    return tuple(engine for engine in offered if not is_faulty(node, card.digest, engine))


def is_faulty(node: NodeCard, model_digest: str, engine: str) -> bool:
    """Whether every device of `engine` on this node is known to compute the model wrongly."""
    devices = [each.device_id for each in node.devices] if engine == LLAMA_ENGINE else [""]
    return bool(node.model_faults and devices) and all(node.avoids(model_digest, each) for each in devices)


def has_faults(node: NodeCard, card: ModelCard) -> bool:
    """Whether any GPU of the node is known to compute the model wrongly."""
    return any(each.model_digest == card.digest for each in node.model_faults)


def free_for(node: NodeCard, card: ModelCard, forced: str = "") -> int:
    """The node's free memory that its engines can use for the model. If `forced` is set, only that engine counts."""
    engines = engines_on(node, card, (forced,) if forced else BOTH)
    avoided = {each.pool for each in node.devices if node.avoids(card.digest, each.device_id)}
    pools = (each.pool for each in node.pools if each.pool not in avoided)
    further = sum(map(node.free_bytes, pools)) if LLAMA_ENGINE in engines else 0
    return node.memory_free_bytes + further if engines else 0


def combinations(card: ModelCard, nodes: Iterable[NodeCard], forced: str = "") -> list[Engines]:
    """The sets of engines with which to search for placements, MLX alone first. Empty if no engine runs the model.

    Each set has its own cut points. A search with both engines also finds plans that use only llama.cpp. A separate
    llama.cpp search is then needed only for additional cut points or an MTP head.
    """
    able = tuple(engine for engine in engines_of(card) if forced in {"", engine})
    if able != BOTH:
        return [able] if able else []
    if not any(engines_on(node, card, LLAMA_ALONE) for node in nodes):
        return [DEFAULT_ALONE]
    if not card.mixes_engines:
        return [DEFAULT_ALONE, LLAMA_ALONE]
    is_covered = cut_points(card, BOTH) == cut_points(card, LLAMA_ALONE) and not card.any_head
    return [DEFAULT_ALONE, BOTH] if is_covered else [DEFAULT_ALONE, LLAMA_ALONE, BOTH]


def cut_points(card: ModelCard, engines: Iterable[str]) -> tuple[int, ...]:
    """The layers before which all of these engines can split the model."""
    allowed = (set(each.cut_points if (each := card.on_engine(engine)) else ()) for engine in engines)
    return tuple(sorted(set(range(1, card.layer_count)).intersection(*allowed)))


def on_engines(card: ModelCard, engines: Engines) -> ModelCard:
    """Restrict `card` to what all `engines` support. Tensor parallelism and `ModelCard.mtp` need MLX on every seat."""
    if engines != DEFAULT_ALONE:
        return replace(card, cut_points=cut_points(card, engines), tensor_degrees=(), mtp=None)
    return replace(card, cut_points=cut_points(card, engines)) if card.engines else card
