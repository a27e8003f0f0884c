"""Keeps this node's models reachable if another laptop has a different model with the same id (`models.lineage`).

A stored model that loses its id is renamed, which copies nothing. If a model exists only in Ollama's store, the
conflict is recorded, and a request later imports the model under a distinct id. In both cases the old id remains its
name on this node (`versions.namesake_records`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

import trio

from meshinfer.agent.services import Services
from meshinfer.agent.stored_models.deletions import ModelDeletions
from meshinfer.base.errors import FileInUse, MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.models.deletion import readable_manifest
from meshinfer.models.lineage import PUBLIC, distinct_id
from meshinfer.models.ollama_names import is_of_ollama
from meshinfer.models.sources.ollama import is_same_model
from meshinfer.models.sources.ollama_store import read_ollama_manifest
from meshinfer.models.sources.other_stores import FoundModel, ollama_namesakes
from meshinfer.models.store import ModelStore
from meshinfer.models.versions import displaced_versions
from meshinfer.topology.card import ModelVersion
from meshinfer.wire.messages import ModelInfo
from meshinfer.wire.model_records import OWN_KINDS

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
OLLAMA_SECONDS = 10.0
"""Interval for reading Ollama's manifests.

Model lists may be stale for this long, but a request makes its own comparison.
"""


class Namesakes:
    """Resolves conflicts between this node's models and different models with the same id on other nodes.

    `announce` updates the models on this node's card. The `exclusively` context keeps other tasks from updating them at
    the same time.
    """

    def __init__(
        self,
        services: Services,
        store: ModelStore,
        deletions: ModelDeletions,
        announce: Callable[[], Awaitable[None]],
        exclusively: Callable[[], AbstractAsyncContextManager[None]],
    ) -> None:
        self._node, self._registry = services.this_node, services.registry
        self._store, self._deletions, self._announce = store, deletions, announce
        self._exclusively = exclusively
        self._failed: set[ModelVersion] = set()
        self._compared: tuple[set[ModelId], float] = set(), 0.0
        """The model ids of the latest comparison with Ollama's store, and the time at which it started."""
        self._comparing = trio.Lock()
        self._registry.compare_found = self._compare

    async def run(self) -> None:
        """Rename local models whose id conflicts with a different model on another node, until cancelled.

        Returns at once on an additional GPU's node, which has no store of its own.
        """
        known, displaced = None, list[ModelVersion]()
        while not self._node.own_card().main_node_id:
            nodes = self._node.mesh.topology().nodes
            deletions = dict(self._registry.deletions)
            if known != (state := ([(each.node_id, each.models, each.versions) for each in nodes], deletions)):
                known, displaced = state, displaced_versions(nodes, self._node.node_id, deletions)
            for version in displaced:
                try:
                    await self._rename(version)
                except (MeshinferError, OSError) as error:
                    if version not in self._failed:
                        log.warning("%s cannot be renamed yet: %s", version.model_id, error)
                    self._failed.add(version)
            await self._compare(OLLAMA_SECONDS)
            await sleep_to_tick(LOOK_SECONDS)

    async def _rename(self, version: ModelVersion) -> None:
        old, new = version.model_id, distinct_id(version.model_id, version.lineage)
        try:
            async with self._exclusively():
                await trio.to_thread.run_sync(self._store.make_distinct, old)
                await self._announce()
        except FileInUse:  # on Windows, a runner has its files open
            await self._deletions.free(old)
            raise
        log.warning("another laptop has a different %s, so other laptops know this one as %s", old, new)
        own = (each for each in self._registry.records if each.kind in OWN_KINDS and each.model_id == old)
        await self._registry.put([replace(each, model_id=new) for each in own if each.label == version.lineage])

    async def _compare(self, max_age_seconds: float = 0.0) -> None:
        """Record distinct ids for local Ollama models that differ from the mesh's in weights, template or settings."""
        oldest = trio.current_time() - max_age_seconds
        versions = (each for node in self._node.mesh.topology().nodes for each in node.versions)
        model_ids = {each.model_id for each in versions if each.lineage not in ("", PUBLIC)}
        model_ids -= {each.model_id for each in self._node.own_card().versions if each.is_followed}
        model_ids = set(filter(is_of_ollama, model_ids))
        async with self._comparing:
            if model_ids == self._compared[0] and (self._compared[1] > oldest or not model_ids):
                return
            started = trio.current_time()
            found: dict[ModelId, ModelId] = {}
            for model in await trio.to_thread.run_sync(self._not_taken, model_ids, abandon_on_cancel=True):
                try:
                    info = await self._node.model_cards.get(model.model_id)
                    differs = await trio.to_thread.run_sync(_differs, model, info, abandon_on_cancel=True)
                except MeshinferError, OSError:  # keep the result of the previous comparison
                    differs = model.model_id in self._registry.found_namesakes
                if differs:
                    found[model.model_id] = model.distinct_id
            self._registry.found_namesakes, self._compared = found, (model_ids, started)

    def _not_taken(self, model_ids: set[ModelId]) -> list[FoundModel]:
        """Return the local Ollama models with these ids that this node has not imported into its own store.

        A model that was copied from a peer does not count as imported.
        """
        held = ((model, readable_manifest(self._store, model.model_id)) for model, _ in ollama_namesakes(model_ids))
        return [model for model, manifest in held if manifest is None or manifest.source.startswith("peer ")]


def _differs(found: FoundModel, info: ModelInfo) -> bool:
    return (model := read_ollama_manifest(found.path)) is not None and not is_same_model(model, info)
