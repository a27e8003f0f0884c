"""A user's load of a model. It runs as a request without a prompt, so it gets the same retries and failover."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import NodeId
from meshinfer.failover.next_placements import satisfies
from meshinfer.node.instances import Instance
from meshinfer.sessions.answering import Answering, AttemptOutcome
from meshinfer.wire.messages import Place
from meshinfer.wire.requests import Waiting

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Load:
    """A user's request to load a model, and its progress."""

    request: Place
    place: Callable[[Place], Awaitable[Instance]] | None
    """Places the model as the user asked. None if the load only waits for an existing `instance` or its replacement."""
    instance: Instance | None = None
    """The instance that the load is waiting for, in its last known state."""
    sign: Waiting | None = None
    """The load's latest progress report."""


@dataclass(kw_only=True)
class LoadAttempts(Answering):
    """Carries out a user's request to load a model, retrying after failures until the model is ready."""

    load: Load

    async def run(self) -> None:
        try:
            await super().run()
        except MeshinferError as error:
            log.info("%s was not loaded as asked: %s", self.request.model_id, error)
            raise

    async def _choose_instance(self, avoid: frozenset[NodeId]) -> Instance:
        load, request, instance = self.load, self.load.request, None
        if load.instance:
            self.placer.client.check_not_deleted(load.instance)
            instance = self._current()
        # A repair may have moved the model away from the nodes that the user chose.
        has_moved = instance is not None and request.is_fixed and not satisfies(instance.placement, request)
        if instance is None or has_moved:
            if load.place is None:
                return await self._ready_instance(avoid)
            self._waiting(Waiting("planning", 0.0))
            instance = await load.place(replace(request, replaces=True) if has_moved else request)
        load.instance = instance
        return await self.placer.loader.until_ready(instance, self._known, self._waiting)

    def _known(self) -> Instance | None:
        found = self.load.instance and self.this_node.instance(self.load.instance.instance_id)
        self.load.instance = found or self.load.instance
        return found

    def _current(self) -> Instance | None:
        found = self._known()
        return found if found and self.this_node.is_usable(found) and not self.placer.known.is_deleted(found) else None

    async def _with_room(self, instance: Instance, avoid: frozenset[NodeId]) -> Instance:
        del avoid  # unused: a load has no prompt, so the KV cache never has to grow here
        return instance

    async def _run_on(self, instance: Instance) -> AttemptOutcome:
        self.load.instance = instance
        return AttemptOutcome.STOP
