"""Loads the tokenizer of a model as soon as the mesh loads the model, so that the first response need not wait.

That takes 0.2 to 2 s, and a process of 60 to 290 MB, which ends after an hour without requests (`prompt_process`). So
only one model is loaded ahead, and only where somebody is likely to ask for it: on the nodes that run it, and on all
nodes of a small mesh.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.node.this_node import ThisNode
from meshinfer.system.hardware.memory import available_bytes

log = logging.getLogger(__name__)

SMALL_MESH_NODES = 16
"""The largest mesh in which nodes without a seat also preload the tokenizer.

In a larger mesh, too many nodes would fetch the tokenizer from the few that store it.
"""
LEAST_FREE_BYTES = GIB
"""A tokenizer is preloaded only if this much RAM stays free once this node's seats use all their promised memory."""


async def load_tokenizers_ahead(
    this_node: ThisNode,
    text_directory: Callable[[ModelId], Awaitable[Path]],
    load: Callable[[Path], Awaitable[None]],
) -> None:
    """Load the tokenizer of each model that the mesh begins to serve, until cancelled.

    Args:
        this_node: the agent.
        text_directory: fetches the files of a tokenizer, if they are not here.
        load: `TextLibrary.load_ahead`.
    """
    watch = this_node.mesh.changes()
    served: frozenset[ModelId] = frozenset()
    while True:
        before, served = served, _served_nearby(this_node)
        for model_id in sorted(served - before)[:1]:
            if await this_node.in_thread(available_bytes) < _promised_unused_bytes(this_node) + LEAST_FREE_BYTES:
                continue
            try:
                await load(await text_directory(model_id))
            except MeshinferError as error:  # the first request loads the tokenizer again, and reports any error
                log.debug("the tokenizer of %s is not loaded ahead: %s", model_id, error)
        await watch.changed()


async def served_directories(this_node: ThisNode, text_directory: Callable[[ModelId], Awaitable[Path]]) -> set[Path]:
    """The tokenizer directories of the models that the mesh serves."""
    directories: set[Path] = set()
    for model_id in _served_nearby(this_node):
        with suppress(MeshinferError):
            directories.add(await text_directory(model_id))
    return directories


def _served_nearby(this_node: ThisNode) -> frozenset[ModelId]:
    """The models that are loading or ready, and that clients of this node are likely to ask for."""
    is_small = len(this_node.mesh.topology().nodes) <= SMALL_MESH_NODES
    return frozenset(
        instance.placement.model_id
        for instance in this_node.instances()
        if instance.state != "broken" and (is_small or this_node.node_id in instance.placement.node_ids)
    )


def _promised_unused_bytes(this_node: ThisNode) -> int:
    """The RAM that is reserved for this node's seats but not yet resident."""
    card = this_node.own_card()
    if card.main_device.is_discrete:
        return 0  # the seats use GPU memory, not RAM
    return sum(max(0, seat.promised_bytes - seat.resident_bytes) for seat in card.seats)
