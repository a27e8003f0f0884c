"""Ids of nodes, models, instances, placements and sessions.

Each has its own type, so that a type checker rejects a model id in place of a node id. A model id that was typed or
received must pass `parse_model_id`, which has a strict grammar, before it reaches a file path or the network.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import NewType

from meshinfer.base.errors import BadInput

NodeId = NewType("NodeId", str)
"""A node's libp2p peer id in base58, `12D3KooW…`. A hash of its public key, so no other node can claim it."""
ModelId = NewType("ModelId", str)
"""`name` or `owner/name`, as on the model hub."""
InstanceId = NewType("InstanceId", str)
"""An instance's id: 16 hex digits derived from the model id and replica number, so all planners agree on it."""
PlacementId = NewType("PlacementId", str)
"""32 hex digits: digest of the placement's content."""
SessionId = NewType("SessionId", str)
"""32 hex digits: a request's random id, or a session's, which begins with the request's handle."""

# No part starts with a dot or dash, which excludes hidden files, `..` and command-line options.
_MODEL_PART = r"[A-Za-z0-9][A-Za-z0-9._-]{0,95}"
_MODEL_ID = re.compile(rf"{_MODEL_PART}(/{_MODEL_PART})?")


def parse_model_id(text: str) -> ModelId:
    """Validate `text` as a model id.

    Raises:
        BadInput: `text` is not `name` or `owner/name` of letters, digits, `.`, `_`, `-`.
    """
    if not _MODEL_ID.fullmatch(text) or ".." in text or "--" in text:
        raise BadInput(
            f"{text[:120]!r} is not a model id",
            expected="`name` or `owner/name` of letters, digits, '.', '_' and single '-'",
            do="`meshinfer models list` shows the ids that this node knows",
        )
    return ModelId(text)


def digest_hex(*parts: bytes, length_bytes: int = 16) -> str:
    """Hex digest (BLAKE2b) of `parts`. Each is prefixed with its length, so (b"ab", b"c") and (b"a", b"bc") differ."""
    state = hashlib.blake2b(digest_size=length_bytes)
    for part in parts:
        state.update(len(part).to_bytes(8, "big"))
        state.update(part)
    return state.hexdigest()


def handle_of(request_id: str) -> str:
    """Return the public name of a request: 16 hex digits. Its id is a secret, because that gives access to its text."""
    return digest_hex(b"handle", request_id.encode(), length_bytes=8)


def session_id_for(handle: str, answer: int = 0) -> SessionId:
    """Return the session id of one completion of a request. Other laptops log it, so it reveals only the handle."""
    return SessionId(f"{handle}{answer:016x}")


def instance_id_for(model_id: ModelId, replica: int = 0) -> InstanceId:
    """Return the id of the `replica`-th instance of a model. The id is the same on every node."""
    return InstanceId(digest_hex(model_id.encode(), replica.to_bytes(4, "big"), length_bytes=8))


def distinct_name(name: str, node_id: str) -> str:
    """Append the end of the node id to `name`, to distinguish a node from another member with the same name."""
    return f"{name[:123]}-{node_id[-4:]}"  # a card's name has at most 128 characters


def is_called(name: str, node_id: str, announced: str) -> bool:
    """Whether `announced` is `name`, ignoring case and the suffix that `distinct_name` adds to duplicates."""
    return announced.casefold() in {name.casefold(), distinct_name(name, node_id).casefold()}


def nodes_named(text: str, names: Mapping[NodeId, str], *, least_of_id: int = 6) -> list[NodeId]:
    """Find the nodes that match `text`, trying in turn: id, exact name, configured name, id suffix."""
    return (
        [node for node in names if node == text]
        or [node for node, name in names.items() if name == text]
        or [node for node, name in names.items() if is_called(text, node, name)]
        or [node for node in names if len(text) >= least_of_id and node.endswith(text)]
    )


def the_node_named(
    text: str,
    live: Mapping[NodeId, str],
    away: Mapping[NodeId, str],
    *,
    may_be_away: bool = False,
    least_of_id: int = 6,
) -> NodeId:
    """The one node that a user means by `text`. A live node takes precedence over one of the same name that is away.

    Raises:
        BadInput: there is none, there are several, or it is away and may not be.
    """
    names = {**away, **live}
    found = nodes_named(text, names, least_of_id=least_of_id)
    found = [node for node in found if node in live] or found
    if not found:
        known = ", ".join(sorted({*names.values()})[:16])
        raise BadInput(f"no laptop is called {text[:128]!r}", do=f"name one of {known}")
    if found[0] not in live and not may_be_away:
        raise BadInput(f"{names[found[0]]} is away", do="bring it back, or name a laptop that is here")
    if found[1:] and found[0] in live:
        known = ", ".join(f"{names[node]} ({node[-8:]})" for node in found[:8])
        raise BadInput(f"{len(found)} laptops match {text[:128]!r}", do=f"name the end of one's id: {known}")
    return found[0]
