"""Gives the errors of requests with a batch's priority a `reason` that says whether waiting can help."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from meshinfer.api.backend import Backend
from meshinfer.api.errors import ContextExceeded
from meshinfer.base.errors import MeshinferError, NoRoom
from meshinfer.base.ids import ModelId
from meshinfer.wire.records import BATCH_PRIORITY

MESH_TOO_SMALL = "mesh_too_small"
"""The `reason` of a `no_room` error if the model would not fit even with all laptops present and idle."""
CONTEXT_CUT = "context_cut"
"""The `reason` of a `no_room` error if an absent laptop or a pinned model has shortened the context or response."""


@dataclass(frozen=True, slots=True)
class BatchObstacles:
    """Decides whether a batch's request failed for a temporary reason, or because it can never fit into the mesh."""

    find: Callable[[int], Awaitable[NoRoom | None]]
    """`Backend.context_obstacle` for the request's model."""

    @classmethod
    def of(cls, backend: Backend, model_id: ModelId, priority: int) -> BatchObstacles | None:
        """Return None unless the request belongs to a batch."""
        return cls(partial(backend.context_obstacle, model_id)) if priority >= BATCH_PRIORITY else None

    async def explained(self, error: MeshinferError) -> MeshinferError:
        """Return `error`, or a replacement whose `reason` tells the batch whether waiting can help."""
        # The lookup fails if all nodes that have the model's metadata are absent. Return the original error then.
        with suppress(MeshinferError):
            if isinstance(error, ContextExceeded) and error.prompt_tokens:
                return await self.find(error.prompt_tokens[0] + 1) or error
            if error.code == NoRoom.code and error.reason == "memory":
                obstacle = await self.find(1) or NoRoom(error.what, do=error.do, reason=MESH_TOO_SMALL)
                return error if obstacle.reason == "busy" else obstacle
        return error

    async def require_whole_context(self, tokens: int) -> None:
        """Raise NoRoom if the context would reach `tokens` but for an absent laptop or a pinned model."""
        obstacle = await self.find(tokens)
        # Other programs always use some memory, and a load's options last. Waiting for either would retry an endless
        # response forever.
        if obstacle and obstacle.reason not in ("other_programs", "load_options", "busy"):
            raise NoRoom(obstacle.what, do=obstacle.do, reason=CONTEXT_CUT)
