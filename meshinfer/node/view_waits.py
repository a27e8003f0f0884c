"""Waits until gossip has brought an expected state into this node's view."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from meshinfer.node.this_node import Mesh


async def wait_for_view(
    mesh: Mesh, is_so: Callable[[], bool], seconds: float, recheck_seconds: float = math.inf
) -> None:
    """Return once `is_so()`, or after `seconds`. It is checked at once, and after each change of the view.

    Set `recheck_seconds` if `is_so` depends on counters, unresponsive nodes or time, which trigger no view change.
    """
    watch = mesh.changes()
    with trio.move_on_after(seconds):
        while not is_so():
            with trio.move_on_after(recheck_seconds):
                await watch.changed()
