"""Keeps this node's prefix cache on disk within its limits, and deletes the blocks of weights that a pull has replaced."""

from __future__ import annotations

import itertools
from functools import partial

from meshinfer.base.ticks import sleep_to_tick
from meshinfer.models.versions import is_superseded
from meshinfer.serving.this_node import ThisNode

TRIM_SECONDS = 10.0
"""A download over a gigabit link takes 1 GiB in this time, which is the least that the cache leaves free."""
TRIMS_PER_EXPIRY = 30
"""Expiry lists all files. Raising this keeps blocks for longer beyond their age."""


async def keep_cache_bounded(this_node: ThisNode) -> None:
    """Run until cancelled."""
    store = this_node.block_store
    for count in itertools.count(1):
        await sleep_to_tick(TRIM_SECONDS)
        await this_node.in_thread(store.trim if count % TRIMS_PER_EXPIRY else store.expire)
        for model_id, digest in await this_node.in_thread(store.models):
            nodes = this_node.mesh.topology().nodes
            is_placed = any(placement.model_digest == digest for card in nodes for placement in card.placements)
            if not is_placed and is_superseded(nodes, model_id, digest):
                await this_node.in_thread(partial(store.clear, model_id, digest))
