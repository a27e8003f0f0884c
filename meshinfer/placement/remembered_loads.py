"""Remembers what the user has loaded through this node, and loads it again after a restart.

    event                               the entry in `loads.json`
    ──────────────────────────────────  ────────────────────────────────────────────────────────────────
    `meshinfer load`                    is written: the model with its options
    evicted, or idle for `keep_alive`   stays, for the model's next request and the next start
    `meshinfer load`, on another node   takes the options of that load
    `meshinfer unload`, on any node     is deleted

Events on other nodes also apply if this node was away at the time (`LoadRecords`).

At start-up, the *wanted* models are the pinned ones, followed by the remembered ones, newest first. A wanted model
without an instance is retried whenever the mesh changes, because its nodes may start in any order. After repeated load
failures, it is retried only if the nodes, their engines or the model's files change. An evicted model is no longer
wanted.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec
import trio

from meshinfer.base.bounds import between
from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId, NodeId, instance_id_for
from meshinfer.base.units import MIB
from meshinfer.failover.absences import NodeAway
from meshinfer.failover.failed_runners import MOST_FAILED_LOADS
from meshinfer.models.catalogue import in_held_form
from meshinfer.models.forms import stored_in
from meshinfer.node.instances import Instance
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.eviction import MemoryInUse
from meshinfer.system.files import read_state, write_atomically
from meshinfer.wire.messages import Deletion, Place
from meshinfer.wire.model_records import EXPIRY, KEEP_ALIVE, LOAD, LOAD_KINDS, REUSE, UNLOAD, ModelRecord, ModelSettings

log = logging.getLogger(__name__)

FILE_NAME = "loads.json"
MISSING_SECONDS = 3.0
"""How long a pinned or remembered model must be without an instance before it is loaded.

After this agent starts, it discovers the other nodes within this time, and they may be serving the model already.
"""
MEMORY_STEP_BYTES = 256 * MIB
"""Granularity at which a change of a node's memory triggers another attempt to load a model."""
REPLICAS = 16
"""Number of possible instance ids to check per model when finding the model of a deleted instance.

The search is needed because a deletion contains only the instance id.
"""
_OBJECTION_SECONDS = 5.0
"""Delay before deleting an instance that missed a user's unload, so that a node can report a later request for it.

Raising it keeps the memory of a returning laptop occupied for longer.
"""


@dataclass(frozen=True, slots=True)
class _Stamped:
    """The timestamp stored with each `Place` in `loads.json`. Files of 0.8.0 and before lack it."""

    at_ms: Annotated[int, between(0, 2**53)] = 0


class RememberedLoads:
    """Remembers the models that a user has loaded through this node. `run` loads them again after a restart."""

    def __init__(self, this_node: ThisNode, records: LoadRecords) -> None:
        self._this_node = this_node
        self._records = records
        self._path = this_node.settings.home / FILE_NAME
        stored = self._read(self._path)
        self._loads = {request.model_id: request for request, _ in stored}
        """The options of each remembered load, the oldest first."""
        self._stamps = {request.model_id: at_ms for request, at_ms in stored}
        """The timestamp of each remembered load, which orders it against other nodes' loads and unloads."""
        self._pinned = this_node.settings.pinned_models
        self._wanted = dict.fromkeys([*self._pinned, *reversed(self._loads)], 0)
        """The models to keep loaded, in order of priority, each with the time since when it is wanted."""
        self._added = ChangeSignal()
        self._unsaved = ChangeSignal()
        self._writing = trio.Lock()

    def pinned(self) -> list[ModelId]:
        """Return the ids of this node's pinned models, each resolved to the form (MLX or GGUF) that the mesh stores."""
        stored = stored_in(self._this_node.mesh.topology()) if self._pinned else ()
        return [in_held_form(model_id, stored) for model_id in self._pinned]

    def options_for(self, model_id: ModelId) -> Place | None:
        """The options with which the user loaded this model."""
        return self._loads.get(model_id)

    async def remember(self, request: Place) -> None:
        model_id = request.model_id
        self._loads.pop(model_id, None)
        self._loads[model_id] = replace(request, replaces=False)
        self._stamps[model_id] = self._records.next_stamp(model_id)
        self._wanted[model_id] = self._records.now_ms(model_id)
        self._added.notify()
        await self._publish(model_id)
        await self._write()
        await self._records.agreed()

    async def restore_from(self, directory: Path) -> None:
        """On rejoining a mesh, restore the loads that were archived in `directory`, except for models loaded since."""
        for request, at_ms in self._read(directory / FILE_NAME):
            if (model_id := request.model_id) not in self._loads:
                self._loads[model_id], self._stamps[model_id] = request, at_ms
                self._wanted.setdefault(model_id, self._records.now_ms(model_id))
                self._added.notify()
                await self._publish(model_id)
                await self._write()

    async def forget(self, model_id: ModelId) -> bool:
        """Forget a model's remembered load, and return whether there was one."""
        self._wanted.pop(model_id, None)
        if self._loads.pop(model_id, None) is None:
            return False
        await self._write()
        return True

    async def forget_before(self, model_id: ModelId, at_ms: int) -> None:
        if model_id in self._loads and self._stamps[model_id] < at_ms:
            await self.forget(model_id)

    def deleted(self, deletion: Deletion) -> None:
        """Stop reloading the model of a deleted instance, and forget it if a user unloaded it.

        Call it for every deletion.
        """
        if deletion.is_automatic and (instance := self._this_node.instance(deletion.instance_id)):
            model_id, is_first = (
                instance.placement.model_id,
                instance.placement.seats[0].node_id == self._this_node.node_id,
            )
            if is_first and not self._stays_wanted(model_id, deletion):
                self._records.note_expiry(model_id)
        for model_id in {*self._loads, *self._wanted}:
            if deletion.instance_id not in (instance_id_for(model_id, replica) for replica in range(REPLICAS)):
                continue
            if deletion.is_automatic and self._stays_wanted(model_id, deletion):
                continue
            self._wanted.pop(model_id, None)
            if not deletion.is_automatic and self._loads.pop(model_id, None):
                self._unsaved.notify()

    def _stays_wanted(self, model_id: ModelId, deletion: Deletion) -> bool:
        """Whether the model should still be kept loaded after the automatic `deletion` of an instance.

        It should if it has another instance, or if the deleted one had outdated weights and is to be loaded anew.
        """
        return any(
            each.instance_id != deletion.instance_id or self._this_node.is_outdated(each)
            for each in self._this_node.instances_of(model_id)
        )

    async def run(self, load: Callable[[ModelId], Awaitable[object]]) -> None:
        """Call `load` for each pinned or remembered model that has no instance, until cancelled."""
        self._wanted = {each: self._records.now_ms(each) for each in self._wanted}
        for model_id in list(self._loads):
            await self._publish(model_id)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_loaded, load)
            async for _ in self._unsaved.watch(from_start=True):
                with trio.CancelScope(shield=True):  # finish the write even if the agent exits right after an unload
                    await self._write()

    async def _publish(self, model_id: ModelId) -> None:
        if request := self._loads.get(model_id):
            options = msgspec.json.encode(_stored_form(request)).decode()
            await self._records.note_load(model_id, self._stamps[model_id], options)

    def _catch_up(self) -> None:
        """Apply other nodes' loads, unloads and evictions that are newer than this node's remembered loads."""
        records, pinned = self._records, self.pinned()
        for model_id in list(self._loads):
            if records.stamp(UNLOAD, model_id) > self._stamps[model_id]:
                del self._loads[model_id]
                if model_id not in pinned:
                    self._wanted.pop(model_id, None)
                self._unsaved.notify()
            elif (at_ms := records.stamp(LOAD, model_id)) > self._stamps[model_id]:
                with suppress(msgspec.MsgspecError):  # a stored record may be damaged
                    self._loads[model_id] = msgspec.json.decode(records.options(model_id), type=Place)
                self._stamps[model_id] = at_ms
                self._unsaved.notify()
        for model_id, since_ms in list(self._wanted.items()):
            has_expired = model_id not in pinned and records.is_after(since_ms, EXPIRY, model_id)
            if has_expired or records.is_after(since_ms, UNLOAD, model_id):
                del self._wanted[model_id]
            elif model_id in pinned:
                records.note_use(model_id, since_ms)  # a pin overrides unloads from before this agent started

    async def _keep_loaded(self, load: Callable[[ModelId], Awaitable[object]]) -> None:
        watch = self._this_node.mesh.changes()
        missing_since: dict[ModelId, float] = {}
        tried_with: dict[ModelId, Hashable] = {}
        failed_with: dict[ModelId, list[Hashable]] = {}
        """For each model, the nodes, engines and model versions at every load attempt since it was last ready."""
        while True:
            if not (self._wanted or self._loads):
                await self._added.wait()
            now, due_at = trio.current_time(), math.inf
            forms = dict(zip(self._pinned, self.pinned(), strict=True))
            self._wanted = {forms.get(model_id, model_id): since_ms for model_id, since_ms in self._wanted.items()}
            self._catch_up()
            missing_since = {
                each: missing_since.get(each, now) for each in self._wanted if not self._this_node.instances_of(each)
            }
            for model_id in self._wanted:
                if any(each.state == "ready" for each in self._this_node.instances_of(model_id)):
                    tried_with.pop(model_id, None)
                    failed_with.pop(model_id, None)
            for model_id, since in missing_since.items():
                if now < since + MISSING_SECONDS:
                    due_at = min(due_at, since + MISSING_SECONDS)
                elif failed_with.get(model_id, []).count(files := self._files_state(model_id)) >= MOST_FAILED_LOADS:
                    continue
                elif tried_with.get(model_id) != (state := self._mesh_state(model_id)):
                    if await self._restore(model_id, load):
                        tried_with[model_id] = state
                    if self._this_node.instances_of(model_id):
                        failed_with.setdefault(model_id, []).append(files)
                    missing_since[model_id] = due_at = trio.current_time()
                    break  # start over, because the view has changed during the load
            with trio.move_on_at(due_at):
                await watch.changed()

    async def _restore(self, model_id: ModelId, load: Callable[[ModelId], Awaitable[object]]) -> bool:
        """Try to load a pinned or remembered model.

        Returns False after a transient failure that should be retried soon. True means that no retry is useful until
        the mesh changes.
        """
        await self._records.agreed()  # sync with peers first: one that has just appeared may know of an unload
        self._catch_up()
        if self._this_node.is_leaving or model_id not in self._wanted:
            return True
        try:
            await load(model_id)
        except MemoryInUse:
            return False
        except MeshinferError as error:
            if isinstance(error, NodeAway) and error.defers_repair:
                return False
            level = logging.WARNING if model_id in self.pinned() else logging.INFO
            log.log(level, "%s cannot be loaded yet: %s", model_id, error)
        return True

    def _files_state(self, model_id: ModelId) -> Hashable:
        """Summarise the nodes, their engines and their model versions. A failing load is retried when these change."""
        return frozenset(
            (card.node_id, card.engines, *(each for each in card.versions if each.model_id == model_id))
            for card in self._this_node.mesh.topology().nodes
        )

    def _mesh_state(self, model_id: ModelId) -> Hashable:
        """Summarise the nodes' memory, engines and files. A failed placement is retried when these change."""
        holders = self._this_node.model_cards.holders(model_id)
        return frozenset(
            (
                card.node_id,
                card.incarnation,
                card.engines,
                card.paused,
                (card.memory_usable_bytes + sum(each.usable_bytes for each in card.pools)) // MEMORY_STEP_BYTES,
                holders.get(card.node_id),
            )
            for card in self._this_node.mesh.topology().nodes
        )

    def _read(self, path: Path) -> list[tuple[Place, int]]:
        """Read the saved loads with their timestamps. An entry without one gets the file's modification time."""
        warn = partial(log.warning, "%s cannot be read, so no model is loaded again: %s", path)
        loads = read_state(path, list[Place], on_damage=warn)
        if not (loads and (stamped := read_state(path, list[_Stamped], on_damage=warn))):
            return []
        changed_ms = max(1, path.stat().st_mtime_ns // 1_000_000)
        return [(load, each.at_ms or changed_ms) for load, each in zip(loads, stamped, strict=True)]

    async def _write(self) -> None:
        async with self._writing:
            entries = [_stored_form(each) | {"at_ms": self._stamps[key]} for key, each in self._loads.items()]
            content = msgspec.json.format(msgspec.json.encode(entries))
            try:
                await trio.to_thread.run_sync(write_atomically, self._path, content)
            except OSError as error:
                log.warning("%s cannot be written, so a restart forgets the loaded models: %s", self._path, error)


def _stored_form(request: Place) -> dict[str, Any]:
    """Serialise a load for `loads.json`. Default engine and KV options are omitted, to keep the file's format."""
    entry: dict[str, Any] = msgspec.to_builtins(request)
    entry["placement"] = request.placement and request.placement.to_json()
    for name in ("kv_cache", "engine", "disk_experts"):
        if not entry["constraints"].get(name):
            entry["constraints"].pop(name, None)
    return entry


def _clock_ms() -> int:
    return time.time_ns() // 1_000_000


class LoadRecords:
    """Keeps loads and unloads as replicated records, so that they also reach a node that was away.

    record      written when                                         effect on a node that learns of it
    ──────────  ───────────────────────────────────────────────────  ───────────────────────────────────────────────
    load        a load is remembered                                 its own earlier load takes the new options
    unload      a user unloads the model                             forgets its earlier load; instances are deleted
    reuse       the model is requested after that unload, or has     instances stay
                other instances
    expiry      a remembered model is evicted, or idle for too long  does not load it again until its next start
    keep-alive  a request changes the model's keep-alive             its earlier instances take that time

    Stamps are hybrid logical clocks: a new record is stamped later than every record of the model that its author knows.
    So wall clocks order only commands given during a partition. Requests have no stamp. Each node compares the time of
    its last request with that of a new unload, converted from the author's clock.

    `run` deletes the instances that have missed an unload.
    """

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
        """The timestamps of the records that were stored before this agent started."""
        self._learned_at_ms: dict[tuple[str, str], tuple[int, int]] = {}
        """By record kind and model: the replicated record's timestamp, and when this node first saw the record."""
        self._expired: set[ModelId] = set()
        self._due = ChangeSignal()

    def stamp(self, kind: str, model_id: ModelId) -> int:
        """The timestamp of the model's latest replicated record of `kind`, such as a load or an unload; 0 if none."""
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
        """This node's wall clock, but never earlier than when it learned of the model's last unload or eviction."""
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
        """Tell peers of evictions and of requests after an unload, and `delete` instances that missed an unload."""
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
        """Whether the model's replicated record of `kind` was written after `at_ms` on this node's clock."""
        record = self._registry.find(kind, model_id)
        if record is None or record.at_ms == self._stored.get(record.identity):
            return False
        author, written_ms = (self._parameter(kind, model_id, name) for name in ("author", "clock_ms"))
        ahead_ms = self._registry.clocks_ahead_ms.get(NodeId(str(author)), 0)
        written_ms = written_ms - ahead_ms if isinstance(written_ms, int) else record.at_ms
        # The writing node's clock offset may be unknown, so cap the write time at the record's arrival time.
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
