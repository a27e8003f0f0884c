"""Remembers what the user has loaded through this node, and loads it again after a restart.

    event                               the entry in `loads.json`
    ──────────────────────────────────  ────────────────────────────────────────────────────────────────
    `meshinfer load`                    is written: the model with its options
    evicted, or idle for `keep_alive`   stays, for the model's next request and the next start
    `meshinfer load`, on another node   takes the options of that load
    `meshinfer unload`, on any node     is deleted

Events on other nodes also apply if this node was away at the time (`load_records`).

At start-up, the *wanted* models are the pinned ones, followed by the remembered ones, newest first. A wanted model
without an instance is retried whenever the mesh changes, because its nodes may start in any order. After repeated load
failures, it is retried only if the nodes, their engines or the model's files change. An evicted model is no longer
wanted.
"""

from __future__ import annotations

import logging
import math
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
from meshinfer.base.ids import ModelId, instance_id_for
from meshinfer.base.units import MIB
from meshinfer.failover.absences import NodeAway
from meshinfer.failover.failed_runners import MOST_FAILED_LOADS
from meshinfer.models.catalogue import in_held_form
from meshinfer.models.forms import stored_in
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.eviction import MemoryInUse
from meshinfer.placement.load_records import LoadRecords
from meshinfer.system.files import read_state, write_atomically
from meshinfer.wire.messages import Deletion, Place
from meshinfer.wire.model_records import EXPIRY, LOAD, UNLOAD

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


@dataclass(frozen=True, slots=True)
class _Stamped:
    """The field that an entry of `loads.json` has beside those of `Place`. Files of 0.8.0 and before lack it."""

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
        """The stamp of each remembered load, which orders it among the model's records."""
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
        """Remember the loads that were set aside in `directory`, unless there are later ones."""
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
        """Whether the model stays wanted after the automatic `deletion` of an instance.

        It does if it has another instance, or if the deleted one had outdated weights and is to be loaded anew.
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
        """Apply the loads, unloads and expiries that are later than this node's own."""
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
                records.note_use(model_id, since_ms)  # a pin asks for its model at each start

    async def _keep_loaded(self, load: Callable[[ModelId], Awaitable[object]]) -> None:
        watch = self._this_node.mesh.changes()
        missing_since: dict[ModelId, float] = {}
        tried_with: dict[ModelId, Hashable] = {}
        failed_with: dict[ModelId, list[Hashable]] = {}
        """For each model, the `_files_state` of every load attempt since the model was last ready."""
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
        await self._records.agreed()  # a node that has just appeared may know of an unload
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
        """Read the loads with their stamps. A load of an earlier release dates from the file's last change."""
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
    """Serialise a load for `loads.json`.

    Default engine and KV options are omitted, to keep the file's earlier format.
    """
    entry: dict[str, Any] = msgspec.to_builtins(request)
    entry["placement"] = request.placement and request.placement.to_json()
    for name in ("kv_cache", "engine", "disk_experts"):
        if not entry["constraints"].get(name):
            entry["constraints"].pop(name, None)
    return entry
