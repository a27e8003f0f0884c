"""Keeps this node's prefix cache on disk within its limits, and deletes the blocks of weights that a newer download has
replaced.
"""

from __future__ import annotations

from functools import partial

import trio

from meshinfer.base.ticks import next_tick, sleep_to_tick
from meshinfer.models.versions import is_superseded
from meshinfer.node.this_node import ThisNode

TRIM_SECONDS = 10.0
"""How often the cache is trimmed.

The cache leaves at least 1 GiB of the disk free, and a gigabit download takes about this long to fill that.
"""
TRIMS_PER_EXPIRY = 30
"""Expired blocks are deleted only once in this many `TRIM_SECONDS`, because that requires listing all files.

Raising the value keeps expired blocks for longer.
"""


async def keep_cache_bounded(this_node: ThisNode) -> None:
    """Periodically trim the disk cache and delete the blocks of superseded weights, until cancelled."""
    store = this_node.block_store
    expiry_seconds = TRIMS_PER_EXPIRY * TRIM_SECONDS
    expire_at = next_tick(expiry_seconds)
    while True:
        await sleep_to_tick(TRIM_SECONDS, deadline=expire_at)
        if is_due := trio.current_time() >= expire_at:
            expire_at = next_tick(expiry_seconds)
        await this_node.in_thread(store.expire if is_due else store.trim)
        for model_id, digest in await this_node.in_thread(store.models):
            nodes = this_node.mesh.topology().nodes
            is_placed = any(placement.model_digest == digest for card in nodes for placement in card.placements)
            if not is_placed and is_superseded(nodes, model_id, digest):
                await this_node.in_thread(partial(store.clear, model_id, digest))
