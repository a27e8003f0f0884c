"""Waits until gossip has brought an expected state into this node's view."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from meshinfer.node.this_node import Mesh


async def wait_for_view(
    mesh: Mesh, is_so: Callable[[], bool], seconds: float, recheck_seconds: float = math.inf
) -> None:
    """Wait until `is_so()` is true, for at most `seconds`. It is checked at once, and after each topology change.

    Set `recheck_seconds` if `is_so` depends on counters, unresponsive nodes or time, which signal no such change.
    """
    watch = mesh.changes()
    with trio.move_on_after(seconds):
        while not is_so():
            with trio.move_on_after(recheck_seconds):
                await watch.changed()
