"""Which nodes may plan for a model, in the order of their `election`.

Nodes of earlier releases cannot read models that are stored as GGUF files, and drop a wish for an engine. So they do not plan
for these, nor for embedders and models that read images. For all other models they are elected as before, and agree with this node on the order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.serving.placement.election import elect
from meshinfer.serving.this_node import ThisNode


async def planners(
    this_node: ThisNode, model_id: ModelId, among: Collection[NodeId], draft: str = "", *, names_engine: bool = False
) -> tuple[NodeId, ...]:
    """Those of `among` that can plan for the model with this draft model, the elected one first."""
    current, encoding = _current(this_node, among), _knowing_encoders(this_node, among)
    if len(encoding) < len(among) and await _has_encoder(this_node, model_id):
        return elect(model_id, encoding)
    if len(current) < len(among) and (names_engine or await _is_any_gguf(this_node, filter(None, (model_id, draft)))):
        return elect(model_id, current)
    return elect(model_id, among)


def possible_planners(this_node: ThisNode, model_id: ModelId) -> set[NodeId]:
    """The few nodes that may be elected for a model, as far as that shows without its card."""
    staying = this_node.staying()
    groups = staying, _current(this_node, staying), _knowing_encoders(this_node, staying)
    return {node for among in {frozenset(each) for each in groups} for node in elect(model_id, among)[:1]}


async def is_elected(this_node: ThisNode, model_id: ModelId, draft: str) -> bool:
    """Whether this node plans for the model."""
    return (await planners(this_node, model_id, this_node.staying(), draft))[:1] == (this_node.node_id,)


def _current(this_node: ThisNode, among: Iterable[NodeId]) -> list[NodeId]:
    cards = this_node.mesh.topology().by_id
    return [node for node in among if node not in cards or cards[node].reads_gguf]


def _knowing_encoders(this_node: ThisNode, among: Iterable[NodeId]) -> list[NodeId]:
    """The same release brought embedders and images."""
    cards = this_node.mesh.topology().by_id
    return [node for node in among if node not in cards or cards[node].runs_embedders]


async def _has_encoder(this_node: ThisNode, model_id: ModelId) -> bool:
    try:
        card = (await this_node.model_cards.get(model_id)).card
        return bool(card.embedder or card.vision)
    except MeshinferError:  # the planner reports it
        return False


async def _is_any_gguf(this_node: ThisNode, model_ids: Iterable[str]) -> bool:
    try:
        return any([(await this_node.model_cards.get(ModelId(each))).card.engines for each in model_ids])
    except MeshinferError:  # the planner reports it
        return False
