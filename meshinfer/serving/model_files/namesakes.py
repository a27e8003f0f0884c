"""Keeps this node's models reachable if another laptop has a different model with the same id (`models.lineage`).

A stored model that loses its id is renamed, which copies nothing. One that only Ollama holds is noted, and gets its
distinct id when a request takes it. In both cases the old id remains its name on this node (`versions.namesake_records`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

import trio

from meshinfer.base.errors import FileInUse, MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.base.ticks import sleep_to_tick
from meshinfer.models.lineage import PUBLIC, distinct_id
from meshinfer.models.sources.local_files import blob_digest
from meshinfer.models.sources.other_stores import ollama_namesakes
from meshinfer.models.store import ModelStore
from meshinfer.models.versions import displaced_versions
from meshinfer.serving.model_files.deletions import ModelDeletions
from meshinfer.serving.service import Serving
from meshinfer.topology.card import ModelVersion
from meshinfer.wire.model_records import OWN

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
OLLAMA_SECONDS = 10.0
"""Interval for reading Ollama's manifests. For this long, a new model there may not have its name here yet."""


class Namesakes:
    """Resolves this node's conflicts of ids. `announce` updates the models on its card."""

    def __init__(
        self, serving: Serving, store: ModelStore, deletions: ModelDeletions, announce: Callable[[], Awaitable[None]]
    ) -> None:
        assert serving.registry is not None
        self._node, self._registry = serving.this_node, serving.registry
        self._store, self._deletions, self._announce = store, deletions, announce
        self._failed: set[ModelVersion] = set()
        self._compared: tuple[set[ModelId], float] = set(), 0.0
        """The ids that were looked up in Ollama last, and until when the result holds."""

    async def run(self) -> None:
        """Poll the mesh's models until cancelled. Further GPUs share their main node's store."""
        while not self._node.own_card().main_node_id:
            nodes = self._node.mesh.topology().nodes
            for version in displaced_versions(nodes, self._node.node_id, self._registry.deletions):
                try:
                    await self._rename(version)
                except (MeshinferError, OSError) as error:
                    if version not in self._failed:
                        log.warning("%s cannot be renamed yet: %s", version.model_id, error)
                    self._failed.add(version)
            with suppress(MeshinferError, OSError):  # the last result stays
                self._registry.found_namesakes = await self._in_ollama()
            await sleep_to_tick(LOOK_SECONDS)

    async def _rename(self, version: ModelVersion) -> None:
        old, new = version.model_id, distinct_id(version.model_id, version.lineage)
        try:
            await trio.to_thread.run_sync(self._store.make_distinct, old)
        except FileInUse:  # on Windows, a runner has its files open
            await self._deletions.free(old)
            raise
        log.warning("another laptop has a different %s, so other laptops know this one as %s", old, new)
        await self._announce()
        own = (each for each in self._registry.records if (each.kind, each.model_id) == (OWN, old))
        await self._registry.put([replace(each, model_id=new) for each in own if each.label == version.lineage])

    async def _in_ollama(self) -> dict[ModelId, ModelId]:
        """The distinct ids of Ollama's models here whose weights differ from the mesh's, by the id that they share."""
        versions = (each for node in self._node.mesh.topology().nodes for each in node.versions)
        model_ids = {each.model_id for each in versions if each.lineage not in ("", PUBLIC)}
        model_ids -= {each.model_id for each in self._node.own_card().models}
        if model_ids == self._compared[0] and trio.current_time() < self._compared[1]:
            return dict(self._registry.found_namesakes)
        self._compared = model_ids, trio.current_time() + OLLAMA_SECONDS
        found: dict[ModelId, ModelId] = {}
        for model, weights in await trio.to_thread.run_sync(ollama_namesakes, model_ids) if model_ids else ():
            files = (await self._node.model_cards.get(model.model_id)).files
            if all(file.sha256 != blob_digest(weights) for file in files):
                found[model.model_id] = model.distinct_id
        return found
