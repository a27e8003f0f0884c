"""Keeps loads and unloads as replicated records, so that they also reach a node that was away.

    record      written when                                         effect on a node that learns of it
    ──────────  ───────────────────────────────────────────────────  ───────────────────────────────────────────────
    load        a load is remembered                                 its own earlier load takes the new options
    unload      a user unloads the model                             forgets its earlier load; instances are deleted
    reuse       the model is requested after that unload, or has     instances stay
                other instances
    expiry      a remembered model is evicted, or idle for too long  does not load it again until its next start
    keep-alive  a request changes the model's keep-alive             its earlier instances take that time

A record's stamp exceeds those of all the model's records that its author knows. So clocks decide only between commands
whose nodes were apart. Requests leave no stamp. Each node compares its last one with the time of a new unload, converted
from the author's clock.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.node.instances import Instance
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.this_node import ThisNode
from meshinfer.wire.model_records import EXPIRY, KEEP_ALIVE, LOAD, LOAD_KINDS, REUSE, UNLOAD, ModelRecord, ModelSettings

log = logging.getLogger(__name__)

_OBJECTION_SECONDS = 5.0
"""How long an unloaded model's instance stays idle in the view, so that a node can report a later request for it.

Raising it keeps the memory of a returning laptop occupied for longer.
"""


def _clock_ms() -> int:
    return time.time_ns() // 1_000_000


class LoadRecords:
    """Reads and writes the records of loads and unloads. `run` deletes the instances that have missed an unload."""

    def __init__(
        self, this_node: ThisNode, registry: ModelRegistry, is_deleted: Callable[[Instance], bool] = lambda _: False
    ) -> None:
        self._node, self._registry, self._is_deleted = this_node, registry, is_deleted
        self.agreed = registry.agreed
        self._used_at_ms: dict[ModelId, int] = {}
        """When each model was last requested on this node, by its own clock."""
        self._loaded_at_ms: dict[ModelId, int] = {}
        """When each model's load was last remembered on this node, by its own clock."""
        self._stored = {each.identity: each.at_ms for each in registry.records}
        """The stamps of the records from before this start."""
        self._learned_at_ms: dict[tuple[str, str], tuple[int, int]] = {}
        """By kind and model: the record's stamp, and when this node first saw it."""
        self._expired: set[ModelId] = set()
        self._due = ChangeSignal()

    def stamp(self, kind: str, model_id: ModelId) -> int:
        """The stamp of the model's record of this kind, or 0."""
        record = self._registry.find(kind, model_id)
        return record.at_ms if record else 0

    def next_stamp(self, model_id: ModelId) -> int:
        return max(_clock_ms(), *(self.stamp(kind, model_id) + 1 for kind in LOAD_KINDS))

    def is_remembered(self, model_id: ModelId) -> bool:
        """Whether any node will load the model at its next start."""
        return self.stamp(LOAD, model_id) > self.stamp(UNLOAD, model_id)

    def is_unloaded(self, model_id: ModelId) -> bool:
        """Whether a user has unloaded the model, and nobody can have asked for it since."""
        return self._is_last_unloaded(model_id) and not self._is_reused_here(model_id)

    def options(self, model_id: ModelId) -> str:
        """The options of the model's latest load, as they were passed to `note_load`."""
        return str(self._parameter(LOAD, model_id, "options") or "")

    def keep_alive_after(self, at_ms: int, model_id: ModelId) -> float | None:
        """The keep-alive in seconds that a client has set after `at_ms` on this node's clock, and after the last load."""
        seconds = self._parameter(KEEP_ALIVE, model_id, "seconds")
        at_ms = max(at_ms, self._loaded_at_ms.get(model_id, 0))
        if not isinstance(seconds, int | float) or self.stamp(LOAD, model_id) > self.stamp(KEEP_ALIVE, model_id):
            return None
        return seconds if self.is_after(at_ms, KEEP_ALIVE, model_id) else None

    def now_ms(self, model_id: ModelId) -> int:
        """The present time on this node's clock, which counts as later than the model's known records."""
        return max(*(self._learned_ms(kind, model_id) for kind in (UNLOAD, EXPIRY)), _clock_ms())

    def note_use(self, model_id: ModelId, at_ms: int = 0) -> None:
        """Note that the model was wanted at `at_ms`, by default now. That overrides every earlier unload."""
        self._used_at_ms[model_id] = max(at_ms or self.now_ms(model_id), self._used_at_ms.get(model_id, 0))
        if self._is_last_unloaded(model_id):
            self._due.notify()

    def note_expiry(self, model_id: ModelId) -> None:
        if self.is_remembered(model_id):
            self._expired.add(model_id)
            self._due.notify()

    async def note_load(self, model_id: ModelId, at_ms: int, options: str) -> None:
        self._loaded_at_ms[model_id] = _clock_ms()
        await self._registry.note([_record(LOAD, model_id, at_ms, options=options)])

    async def note_keep_alive(self, model_id: ModelId, seconds: float) -> None:
        await self._registry.note([self._timed_record(KEEP_ALIVE, model_id, seconds=seconds)])

    async def note_unload(self, model_id: ModelId, *, keeps_instances: bool) -> None:
        """Record an unload, and wait briefly until the other nodes have it."""
        unload = self._timed_record(UNLOAD, model_id)
        self._used_at_ms.pop(model_id, None)
        await self._registry.note([unload, _record(REUSE, model_id, unload.at_ms)] if keeps_instances else [unload])
        await self.agreed()

    async def run(self, delete: Callable[[Instance], Awaitable[object]]) -> None:
        """Write the records that follow from requests and expiries, and call `delete`, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_view, delete)
            async for _ in self._due.watch(from_start=True):
                await self._write_due()

    async def _follow_view(self, delete: Callable[[Instance], Awaitable[object]]) -> None:
        watch = self._node.mesh.changes()
        due_at: dict[ModelId, float] = {}
        while True:
            await self._write_due()
            stale = [each for each in self._instances() if self.is_unloaded(each.placement.model_id)]
            now, models = trio.current_time(), [each.placement.model_id for each in stale]
            due_at = {each: due_at.get(each, now + _OBJECTION_SECONDS) for each in models}
            due = {each for each, at in due_at.items() if now >= at}
            due_at |= dict.fromkeys(due, now + _OBJECTION_SECONDS)
            for instance in stale:
                if instance.placement.model_id in due and self._may_delete(instance):
                    log.info("%s was unloaded while a node was away: unloading it", instance.placement.model_id)
                    await delete(instance)
            with trio.move_on_at(min(due_at.values(), default=math.inf)):
                await watch.changed()

    def _may_delete(self, instance: Instance) -> bool:
        """Whether this node has a seat of the idle instance, and no other node can know of a later request."""
        return (
            self._node.node_id in instance.placement.node_ids
            and self.is_unloaded(instance.placement.model_id)
            and not (instance.sessions or self._node.mesh.is_resuming())
            and self._registry.is_agreed
        )

    async def _write_due(self) -> None:
        reused = {each for each in self._used_at_ms if self._is_last_unloaded(each) and self._is_reused_here(each)}
        records = [_record(REUSE, each, self.stamp(UNLOAD, each)) for each in sorted(reused)]
        records += [self._timed_record(EXPIRY, each) for each in sorted(self._expired)]
        self._expired.clear()
        if records:
            await self._registry.note(records)

    def _instances(self) -> list[Instance]:
        return [each for each in self._node.instances() if not self._is_deleted(each)]

    def _is_last_unloaded(self, model_id: ModelId) -> bool:
        return self.stamp(UNLOAD, model_id) > max(self.stamp(LOAD, model_id), self.stamp(REUSE, model_id))

    def _is_reused_here(self, model_id: ModelId) -> bool:
        return model_id in self._used_at_ms and not self.is_after(self._used_at_ms[model_id], UNLOAD, model_id)

    def is_after(self, at_ms: int, kind: str, model_id: ModelId) -> bool:
        """Whether the model's record of this kind was written after `at_ms` on this node's clock."""
        record = self._registry.find(kind, model_id)
        if record is None or record.at_ms == self._stored.get(record.identity):
            return False
        author, written_ms = (self._parameter(kind, model_id, name) for name in ("author", "clock_ms"))
        ahead_ms = self._registry.clocks_ahead_ms.get(NodeId(str(author)), 0)
        written_ms = written_ms - ahead_ms if isinstance(written_ms, int) else record.at_ms
        # The author's clock may be unknown, but no record was written after it arrived.
        return min(written_ms, self._learned_ms(kind, model_id)) > at_ms

    def _learned_ms(self, kind: str, model_id: ModelId) -> int:
        identity, stamp = (kind, model_id), self.stamp(kind, model_id)
        if self._learned_at_ms.get(identity, (-1, 0))[0] != stamp:
            self._learned_at_ms[identity] = stamp, _clock_ms()
        return self._learned_at_ms[identity][1]

    def _parameter(self, kind: str, model_id: ModelId, name: str) -> object:
        record = self._registry.find(kind, model_id)
        return record.settings.parameters.get(name) if record else None

    def _timed_record(self, kind: str, model_id: ModelId, **parameters: Any) -> ModelRecord:
        at_ms = self.next_stamp(model_id)
        return _record(kind, model_id, at_ms, author=self._node.node_id, clock_ms=_clock_ms(), **parameters)


def _record(kind: str, model_id: ModelId, at_ms: int, **parameters: Any) -> ModelRecord:
    return ModelRecord(kind, model_id, at_ms=at_ms, settings=ModelSettings(parameters=parameters))
