"""Resolves the name of a laptop in a request."""

from __future__ import annotations

from meshinfer.api.backend import Backend
from meshinfer.api.http.validation import as_parameter
from meshinfer.base.ids import NodeId, the_node_named


def node_named(backend: Backend, text: str, param: str, *, may_be_away: bool = False) -> NodeId:
    """The node with this id, name or end of an id. Raises BadParameter, for the reasons of `the_node_named`."""
    live = {card.node_id: card.name for card in backend.topology().nodes}
    with as_parameter(param):
        return the_node_named(text, live, backend.away(), may_be_away=may_be_away)
