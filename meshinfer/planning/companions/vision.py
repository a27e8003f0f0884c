"""Where a model's vision encoder can run, what it costs, and whether a placement has it. Pure.

The encoder shares a runner with the first stage. An image is then sent once, as a file: its features would be ten to a hundred
times as large. The searches count the encoder's memory and time for whichever node comes first, so they choose its node too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.workload import Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import engine_title
from meshinfer.topology.graph import Topology
from meshinfer.topology.speed import NodeSpeed

if TYPE_CHECKING:
    from meshinfer.planning.plan import Plan, Preview

IMAGES_PER_REQUEST = 0.25
"""Mean number of images per request that the planner assumes. Most turns of a conversation add no image."""
PLACED_ON_DEMAND = (
    "The vision encoder would slow down text or take a further node, so it is placed when an image arrives."
)
NO_ROOM = "The vision encoder does not fit as well."


def can_encode(node: NodeCard, card: ModelCard) -> bool:
    """Whether the node has the optional package that the vision encoder needs. True if the model has no encoder."""
    return card.vision is None or not card.vision.extra or card.vision.extra in node.extras


def image_seconds(card: ModelCard, speed: NodeSpeed) -> float:
    """Time to encode a typical image, assuming that the encoder reaches the node's prefill FLOP rate."""
    return card.vision.image_flops / speed.flops_per_second if card.vision else 0.0


def images_per_objective(workload: Workload) -> float:
    """The number of images whose encoding time is included in a plan's `objective_seconds`."""
    return IMAGES_PER_REQUEST * (workload.concurrency if workload.objective == "throughput" else 1)


def is_worth_it(with_encoder: Plan, without: Plan, workload: Workload) -> bool:
    """Whether to load the vision encoder before any image has arrived.

    True if the encoder needs no additional node and leaves text requests about as fast.
    """
    assert with_encoder.prediction is not None
    images = images_per_objective(workload) * with_encoder.prediction.image_seconds
    has_more_nodes = len(with_encoder.placement.node_ids) > len(without.placement.node_ids)
    return not (has_more_nodes or worth_moving(with_encoder.objective_seconds - images, without.objective_seconds))


def missing_extra(card: ModelCard, first: Sequence[NodeCard], engines: Sequence[str]) -> str:
    """The optional package whose absence alone prevents image input, or "". Arguments as in `why_impossible`."""
    if card.vision is None or {*engines} - {card.vision.engine}:
        return ""
    return card.vision.extra if first and not any(can_encode(node, card) for node in first) else ""


def why_impossible(topology: Topology, card: ModelCard, first: Sequence[NodeCard], engines: Sequence[str]) -> str:
    """Explain why `engines` cannot process the model's images. Empty if they can, given enough memory.

    `first` holds the candidates for the first stage, which runs the vision encoder.
    """
    if card.vision is None:
        return f"{card.model_id} takes no images."
    if {*engines} - {card.vision.engine}:
        return f"{card.model_id} reads images only with {engine_title(card.vision.engine)}. Load it without --engine."
    if extra := missing_extra(card, first, engines):
        node = topology.called(max(first, key=lambda each: each.memory_usable_bytes).node_id)
        return f"Images need the extra {extra} on the first node. Run `meshinfer extras install {extra}` on {node}."
    return ""


def for_text_only(preview: Preview, why: str) -> Preview:
    """Return `preview` with `why` appended to its best plan's reason, if that plan has no vision encoder."""
    if not preview.plans or preview.plans[0].placement.vision:
        return preview
    best, *others = preview.plans
    return replace(preview, plans=(replace(best, reason=f"{best.reason}. {why.rstrip('.')}"[:512]), *others))
