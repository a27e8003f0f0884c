"""Which version of a model the mesh uses: the one that a pull has found at its source last.

Each node announces the newest version of each model that it stores, whole or in part. A node that copies a model takes
over the time of its pull, so a copy of an old version never counts as new. Times come from a hybrid logical clock
(`ModelStore.pull_time_ms`), so a wrong wall clock does not change their order among nodes that see each other.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.manifest import files_digest
from meshinfer.models.parts import PartStore
from meshinfer.models.store import ModelStore
from meshinfer.topology.card import ModelVersion, NodeCard
from meshinfer.wire.messages import ModelInfo

_VERSIONS_ON_CARD = 64
"""The limit of `NodeCard.versions`."""


def version_of(info: ModelInfo) -> ModelVersion:
    return ModelVersion(info.card.model_id, info.card.digest[:16], files_digest(info.files), info.pulled_at_ms)


def announced_versions(store: ModelStore, parts: PartStore) -> tuple[ModelVersion, ...]:
    """The versions for this node's card. Blocks."""
    manifests = store.manifests()
    followed = {each.info.card.model_id for each in manifests if each.provenance.follows}
    stored = [
        *(part.info for part in parts.all() if part.layers() or part.of_ranks()),
        *(manifest.info for manifest in manifests),
    ]
    newest = {info.card.model_id: info for info in sorted(stored, key=lambda info: info.pulled_at_ms)}
    versions = (version_of(info) for _, info in sorted(newest.items()) if info.pulled_at_ms)
    return tuple(replace(each, is_followed=each.model_id in followed) for each in versions)[:_VERSIONS_ON_CARD]


def observe_versions(store: ModelStore, nodes: Iterable[NodeCard]) -> None:
    """Make the next pull into `store` later than all that `nodes` announce. Blocks."""
    store.observe_pull_time(max((each.pulled_at_ms for node in nodes for each in node.versions), default=0))


def versions_in(nodes: Iterable[NodeCard], model_id: ModelId) -> dict[NodeId, ModelVersion]:
    """The version of each node that announces one, the newest first."""
    found = [(node.node_id, each) for node in nodes for each in node.versions if each.model_id == model_id]
    return dict(sorted(found, key=lambda pair: (-pair[1].pulled_at_ms, pair[1].files)))


def is_superseded(nodes: Iterable[NodeCard], model_id: ModelId, digest: str) -> bool:
    """Whether the newest version on `nodes` has other weights than `digest`."""
    newest = next(iter(versions_in(nodes, model_id).values()), None)
    return newest is not None and not digest.startswith(newest.digest)
