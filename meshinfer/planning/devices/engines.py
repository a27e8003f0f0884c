"""Which engines can run a model on which nodes, and which of them one placement may combine. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import replace

from meshinfer.base.ids import NodeId
from meshinfer.planning.capacity.offload_memory import devices_for
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES, profile_of

Engines = tuple[str, ...]
DEFAULT_ALONE: Engines = (DEFAULT_ENGINE,)
IDEFICS_TYPES = ("idefics3", "smolvlm")
"""Model types that mlx-lm lacks, but whose language model runs with its Llama code (`engine.mlx.loading.idefics`)."""


def engines_of(card: ModelCard) -> Engines:
    """The engines that run the model, and its draft model if it has one."""
    cards = (card, card.draft) if card.draft else (card,)
    return tuple(engine for engine in PROFILES if all(engine in each.engine_names for each in cards))


def offers(node: NodeCard, engine: str) -> bool:
    """Whether the node can run seats with this engine.

    A node with a discrete GPU must list its devices before it can run an offloading engine, because its main memory
    pool is not the RAM.
    """
    return engine in node.engines and (node.main_device.shares_ram or bool(node.devices_of(engine)))


def extra_of(engines: Iterable[str]) -> str:
    """The optional package that installs one of these engines. Empty if none needs one."""
    return next(filter(None, (profile_of(each).extra for each in engines)), "")


def lacking_extra(nodes: Sequence[NodeCard], engines: Engines) -> list[NodeId]:
    """The nodes that have not installed `extra_of(engines)`."""
    return [node.node_id for node in nodes if extra_of(engines) not in {"", *node.extras}]


def offloading(engines: Iterable[str]) -> Engines:
    """The subset of `engines` that divide a seat among devices."""
    return tuple(each for each in engines if profile_of(each).offloads)


def engines_on(node: NodeCard, card: ModelCard, engines: Engines | None = None) -> Engines:
    """The engines with which the node can run the model, of `engines` if that is given."""
    if not card.runs_with(node.extras):
        return ()
    offered = (each for each in engines_of(card) if (engines is None or each in engines) and offers(node, each))
    return tuple(engine for engine in offered if not is_faulty(node, card.digest, engine))


def usable_devices(node: NodeCard, card: ModelCard, engines: Engines | None = None) -> list[EngineDevice]:
    """The devices on which the node can run the model with `engines_on`, the preferred engine's first."""
    return [each for engine in engines_on(node, card, engines) for each in devices_for(node, card, engine)]


def is_faulty(node: NodeCard, model_digest: str, engine: str) -> bool:
    """Whether every device of `engine` on this node is known to compute the model wrongly."""
    return bool(devices := node.devices_of(engine)) and all(each.avoids(model_digest) for each in devices)


def has_faults(node: NodeCard, card: ModelCard) -> bool:
    """Whether any GPU of the node is known to compute the model wrongly."""
    return any(each.avoids(card.digest) for each in node.engine_devices)


def free_for(node: NodeCard, card: ModelCard, forced: str = "") -> int:
    """The node's free memory that its engines can use for the model. If `forced` is set, only that engine counts."""
    engines = engines_on(node, card, (forced,) if forced else None)
    avoided = {each.pool for each in node.engine_devices if each.avoids(card.digest)}
    pools = (each.pool for each in node.pools if each.pool not in avoided)
    further = sum(map(node.free_bytes, pools)) if offloading(engines) else 0
    return node.memory_free_bytes + further if engines else 0


def combinations(
    card: ModelCard, nodes: Sequence[NodeCard], forced: str = "", barred: Container[str] = ()
) -> list[Engines]:
    """The sets of engines with which to search for placements, the preferred one first. Empty if no engine runs the model.

    Each set has its own cut points. A search with all engines also finds plans that use only one. A separate search
    is then needed only for an engine's additional cut points or MTP head.
    """
    able = [(engine,) for engine in engines_of(card) if forced in {"", engine} and engine not in barred]
    alone = [each for each in able[1:] if any(engines_on(node, card, each) for node in nodes)]
    if not (alone and card.mixes_engines):
        return able[:1] + alone
    together = tuple(engine for (engine,) in able[:1] + alone)
    uncovered = (each for each in alone if card.any_head or cut_points(card, each) != cut_points(card, together))
    return [able[0], *uncovered, together]


def cut_points(card: ModelCard, engines: Iterable[str]) -> tuple[int, ...]:
    """The layers before which all of these engines can split the model."""
    allowed = (set(each.cut_points if (each := card.on_engine(engine)) else ()) for engine in engines)
    return tuple(sorted(set(range(1, card.layer_count)).intersection(*allowed)))


def on_engines(card: ModelCard, engines: Engines) -> ModelCard:
    """Restrict `card` to what all `engines` support. Tensor parallelism needs the default engine alone."""
    if engines != DEFAULT_ALONE:
        return replace(
            card,
            cut_points=cut_points(card, engines),
            tensor_degrees=(),
            mtp=card.mtp if DEFAULT_ENGINE in engines else None,
        )
    return replace(card, cut_points=cut_points(card, engines)) if card.engines else card
