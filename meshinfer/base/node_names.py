"""The last known name of each node, for messages.

A message is often made where only a node's id is known, as in the transport, or after the node has left the view. So
the names are kept for the whole process. Errors and the log pass through `with_names`. No decision depends on them.
The ids of models are kept too, so that a report can leave out those that a user made up.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

_MOST_NAMES = 4096
"""Twice the size of the largest view. The oldest names are dropped."""
NODE_ID = re.compile(r"12D3KooW[1-9A-HJ-NP-Za-km-z]{44}")

_names: dict[str, str] = {}
_models: dict[str, None] = {}


def note_name(node_id: str, name: str) -> None:
    if name:
        _names[node_id] = name
        if len(_names) > _MOST_NAMES:
            del _names[next(iter(_names))]


def note_models(model_ids: Iterable[str]) -> None:
    _models.update(dict.fromkeys(model_ids))
    while len(_models) > _MOST_NAMES:
        del _models[next(iter(_models))]


def known_models() -> Iterable[str]:
    return _models.copy()


def known_names() -> Mapping[str, str]:
    """A copy of the names, by node id."""
    return _names.copy()


def called(node_id: str) -> str:
    """A node's name. For one that has never sent a name, the end of its id, because all ids begin alike."""
    return _names.get(node_id) or f"laptop …{node_id[-8:]}"


def with_names(text: str) -> str:
    """Replace the ids of known nodes by their names. Another id may be a user's input, so it stays."""
    return NODE_ID.sub(lambda found: _names.get(found[0], found[0]), text)
