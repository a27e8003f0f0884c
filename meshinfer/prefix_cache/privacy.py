"""Enables, disables and clears one node's prefix cache on disk, and persists the mesh-wide cache rules.

A running agent uses this module through `node.cache_control`. If no agent runs, the CLI uses it directly. All
methods block.
"""

from __future__ import annotations

import logging
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from meshinfer.base.bounds import finite, sized
from meshinfer.base.ids import ModelId
from meshinfer.base.wire_ids import WireModelId
from meshinfer.prefix_cache.limits import CacheLimits
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.cache_rules import ALL_MODELS, CacheRules
from meshinfer.topology.card import Count, ReplicaReport

log = logging.getLogger(__name__)

FILE_NAME = "cache-rules.json"
MOST_MODELS = 1024

CacheState = Literal["on", "off_for_node", "off_for_mesh"]


@dataclass(frozen=True, slots=True)
class CachedModel:
    """What a node stores of one model's KV caches."""

    model_id: WireModelId
    size_bytes: Count
    blocks: Count
    snapshots: Count
    used_at: Annotated[float, finite(0)]
    """Unix time of the most recent use."""


@dataclass(frozen=True, slots=True)
class CacheReport:
    """The state, limits and contents of a node's prefix cache on disk."""

    state: CacheState
    max_bytes: Count
    max_age_seconds: Annotated[float, finite(0)]
    models: Annotated[tuple[CachedModel, ...], sized(0, MOST_MODELS)]
    freed_bytes: Count = 0
    """Bytes freed when the cache was last cleared."""
    replicas: Annotated[tuple[ReplicaReport, ...], sized(0, 64)] = ()
    """How up to date this node's replicas of other seats' KV caches are. The same reports on its card lag up to 4 s."""
    hidden_bytes: Count = 0
    """The size of the blocks from other meshes, which `models` omits."""


def report_json(report: CacheReport, *, has_cleared: bool) -> dict[str, Any]:
    """Convert a report to JSON for the API and the CLI."""
    return {
        "state": report.state,
        "size_bytes": sum(model.size_bytes for model in report.models),
        "max_bytes": report.max_bytes,
        "max_age_seconds": report.max_age_seconds,
        "models": [asdict(model) for model in report.models],
        **({"freed_bytes": report.freed_bytes} if has_cleared else {}),
    }


@dataclass(frozen=True, slots=True)
class _Stored:
    mesh_id: str
    rules: CacheRules
    spares_results: bool = False
    """False if release 0.9.0 or earlier saved the rules. Its `cache clear` also deleted uploads and batches."""


class CachePrivacy:
    """Applies the node's and the mesh's on/off switches and clear requests to one block store.

    Args:
        store: the block store. Its limits change only in `enforce` or when a switch changes.
        home: the directory in which the rules are saved.
        limits: the limits from the node's settings. `enabled` is the node's own switch.
        mesh_id: the current mesh, or empty if unknown. Saved rules of another mesh are dropped, so that
            a joining laptop clears nothing in its new mesh.
        earlier_ids: the ids that this mesh had before nodes were removed from it.
    """

    def __init__(
        self, store: BlockStore, home: Path, limits: CacheLimits, mesh_id: str = "", earlier_ids: tuple[str, ...] = ()
    ) -> None:
        self._store, self._path, self._limits = store, home / FILE_NAME, limits
        stored = self._read(self._path)
        self._mesh_id = mesh_id or stored.mesh_id
        self.rules = stored.rules if stored.mesh_id in {"", self._mesh_id, *earlier_ids} else CacheRules()
        """The mesh-wide on/off switch and clear times. They change only after the store has been updated to match."""
        self._freed_bytes = 0

    @property
    def state(self) -> CacheState:
        if not self._limits.enabled:
            return "off_for_node"
        return "off_for_mesh" if self.rules.is_off else "on"

    def enforce(self) -> None:
        """Apply the limits to the block store.

        This empties the store if the node or the mesh has disabled the cache.
        """
        self._store.set_limits(replace(self._limits, enabled=self.state == "on"))

    def switch(self, *, on: bool) -> None:
        """Enable or disable the disk cache on this node, independently of the mesh-wide setting."""
        self._freed_bytes = 0 if on else self._store.size_bytes
        self._limits = replace(self._limits, enabled=on)
        self.enforce()

    def clear(self, model_id: str) -> list[str]:
        """Delete this node's blocks of a model, or of `ALL_MODELS`. Returns the list of cleared model ids."""
        self._freed_bytes = self._store.clear(ModelId(model_id) or None)
        return [model_id]

    def adopt(self, other: CacheRules, *, keeps_hidden: bool = False) -> list[str]:
        """Merge `other` into the node's rules and apply the result. Returns the ids of the models that were cleared.

        With `keeps_hidden`, a clear spares the blocks that this node keeps from meshes that it has left.
        """
        rules = self.rules.merged(other)
        if rules == self.rules:
            return []
        if cleared := rules.clears_since(self.rules):
            self._freed_bytes = sum(
                self._store.clear(ModelId(each) or None, keeps_hidden=keeps_hidden) for each in cleared
            )
        if rules.chats != self.rules.chats:
            self._store.clear_chats([tag for tag, _, _ in rules.chats])
        if rules.is_off != self.rules.is_off:
            self._store.set_limits(replace(self._limits, enabled=self._limits.enabled and not rules.is_off))
        try:
            write_atomically(self._path, msgspec.json.encode(_Stored(self._mesh_id, rules, spares_results=True)))
        except OSError as error:
            log.warning("%s cannot be written, so only other nodes remember the cache's switch: %s", self._path, error)
        self.rules = rules
        return cleared

    def restore(self, directory: Path, mesh_ids: tuple[str, ...]) -> list[str]:
        """On rejoining a mesh, restore its cache rules from `directory`, and make its KV blocks usable again.

        The directory is named after one of `mesh_ids`. A model's blocks are deleted instead if its cache was cleared
        after the rules were saved. Returns the same as `adopt`.
        """
        stored = self._read(directory / FILE_NAME)
        before = stored.rules if stored.mesh_id in {"", *mesh_ids} else CacheRules()
        cleared = self.adopt(before, keeps_hidden=True)
        missed = self.rules.clears_since(before)
        self._store.reveal(directory.name, lambda model_id: model_id in missed or ALL_MODELS in missed)
        return cleared

    def report(self) -> CacheReport:
        size_bytes = self._store.size_bytes
        models = tuple(
            CachedModel(each.model_id, each.size_bytes, each.blocks, each.snapshots, each.used_at)
            for each in self._store.usage()[:MOST_MODELS]
        )
        limits, hidden = (
            (self._store.max_bytes, self._limits.max_age_seconds),
            size_bytes - sum(each.size_bytes for each in models),
        )
        return CacheReport(self.state, *limits, models, self._freed_bytes, hidden_bytes=max(0, hidden))

    @staticmethod
    def _read(path: Path) -> _Stored:
        def switched_off(error: Exception) -> _Stored:
            log.warning("%s cannot be read, so the prefix cache on disk counts as off: %s", path, error)
            # `switch=1` means "off" with the oldest possible timestamp, so any setting from the mesh overrides it.
            return _Stored("", CacheRules(switch=1))

        stored = read_state(path, _Stored, on_damage=switched_off) or _Stored("", CacheRules())
        if stored.spares_results:
            return stored
        return replace(stored, rules=replace(stored.rules, erased_at=dict(stored.rules.clears).get(ALL_MODELS, 0)))
