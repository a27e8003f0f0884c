"""Keeps a second copy of the files of each stage, so that the loss of one node never takes the only copy of some layers.

A node fetches only the layers that it runs. The node from which they came often has all of the model, but nobody else has the
layers that this node runs itself. So when an instance serves, the next seat's node copies the files of each stage that only
one live node has. If that node is lost, the repair loads its layers from the copy.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import format_layers
from meshinfer.planning.stored_layers import spare_copies
from meshinfer.serving.this_node import ThisNode
from meshinfer.topology.placement import Placement

log = logging.getLogger(__name__)

LOOK_SECONDS = 5.0
RETRY_SECONDS = 300.0
"""The same layers are not tried again for this long: a copy most often fails because the disk is too full."""


async def keep_spare_copies(this_node: ThisNode, copy: Callable[[Placement, int, int], Awaitable[None]]) -> None:
    """Run until cancelled. `copy` fetches the files of layers `[start, end)` of a placement's model."""
    retry_at: dict[tuple[str, int, int], float] = {}
    """When to try layers `[start, end)` of a model again, by its digest."""
    while True:
        await trio.sleep(LOOK_SECONDS)
        for instance in this_node.instances():
            placement = instance.placement
            if instance.state != "ready" or this_node.node_id not in placement.node_ids:
                continue
            for start, end in spare_copies(placement, this_node.node_id, this_node.mesh.topology().nodes):
                layers = placement.model_digest, start, end
                if trio.current_time() < retry_at.get(layers, 0.0):
                    continue
                what = f"{format_layers([(start, end)])} of {placement.model_id}"
                log.info("copying %s, which only one node has", what)
                try:
                    await copy(placement, start, end)
                except (MeshinferError, OSError) as error:
                    log.warning("no second copy of %s: %s", what, error)
                    retry_at[layers] = trio.current_time() + RETRY_SECONDS
