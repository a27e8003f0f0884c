"""Nodes by the names that clients use."""

from __future__ import annotations

from meshinfer.api.errors import BadParameter
from meshinfer.base.ids import NodeId
from meshinfer.topology.graph import Topology


def node_named(topology: Topology, text: str, param: str) -> NodeId:
    """The live node with this id or name.

    Raises:
        BadParameter: there is none, or several have this name.
    """
    matches = [card.node_id for card in topology.nodes if text in (card.node_id, card.name)]
    if len(matches) != 1:
        what = f"no live node is called {text[:128]!r}" if not matches else f"{len(matches)} nodes are called {text!r}"
        raise BadParameter(param, what, expected="a node id, or a name that only one node has", do="GET /topology")
    return matches[0]
