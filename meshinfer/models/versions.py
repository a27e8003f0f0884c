"""Decides which version of a model the mesh uses: the one most recently pulled from its source.

Each node announces the newest version of each model that it stores, whole or in part. A copy from a peer inherits the
original's pull time, so a copy of an old version never counts as new. Times come from a hybrid logical clock
(`ModelStore.pull_time_ms`), so a wrong wall clock does not change their order among nodes that see each other.

Only a version from the same source (its *lineage*) replaces a model. Among namesakes (different models with one id),
the hub's model keeps the id, or else the one that was pulled first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.lineage import PUBLIC, distinct_id, shared_id
from meshinfer.models.manifest import files_digest
from meshinfer.models.parts import PartStore
from meshinfer.models.store import ModelStore
from meshinfer.topology.card import ModelVersion, NodeCard
from meshinfer.wire.messages import ModelInfo
from meshinfer.wire.model_records import NAMESAKE, ModelRecord


def version_of(info: ModelInfo) -> ModelVersion:
    card, files = info.card, files_digest(info.files)
    return ModelVersion(card.model_id, card.digest[:16], files, info.pulled_at_ms, lineage=info.lineage)


def announced_versions(store: ModelStore, parts: PartStore) -> tuple[ModelVersion, ...]:
    """The model versions that this node announces in its card. Does blocking I/O."""
    manifests = store.manifests()
    followed = {each.info.card.model_id for each in manifests if each.provenance.follows}
    renamed = {each.info.card.model_id for each in manifests if each.keeps_name}
    stored = [
        *(part.info for part in parts.all() if part.layers() or part.of_ranks()),
        *(manifest.info for manifest in manifests),
    ]
    newest = {info.card.model_id: info for info in sorted(stored, key=lambda info: info.pulled_at_ms)}
    versions = (version_of(info) for _, info in sorted(newest.items()) if info.pulled_at_ms)
    marked = (replace(it, is_followed=it.model_id in followed, keeps_name=it.model_id in renamed) for it in versions)
    return tuple(marked)


def observe_versions(store: ModelStore, nodes: Iterable[NodeCard]) -> None:
    """Advance the store's pull clock past every pull time that `nodes` announce. Does blocking I/O."""
    store.observe_pull_time(max((each.pulled_at_ms for node in nodes for each in node.versions), default=0))


def versions_in(nodes: Iterable[NodeCard], model_id: ModelId) -> dict[NodeId, ModelVersion]:
    """Each node's announced version of a model, newest first.

    If unrelated models share the id, only versions of the model that is entitled to the id are included.
    """
    found = [(node.node_id, each) for node, each in _announced(nodes) if each.model_id == model_id]
    if keeper := _keeper(each for _, each in found):
        found = [(node, each) for node, each in found if not are_namesakes(each, keeper)]
    return dict(sorted(found, key=lambda pair: (-pair[1].pulled_at_ms, pair[1].files)))


def is_superseded(nodes: Iterable[NodeCard], model_id: ModelId, digest: str) -> bool:
    """Whether the newest version on `nodes` has other weights than `digest`."""
    newest = next(iter(versions_in(nodes, model_id).values()), None)
    return newest is not None and not digest.startswith(newest.digest)


def lineage_in(nodes: Iterable[NodeCard], model_id: ModelId) -> str:
    """The lineage (source identifier) of the model that is entitled to this id. Empty if no node announces one."""
    return keeper.lineage if (keeper := _keeper(versions_in(nodes, model_id).values())) else ""


def kept_models(node: NodeCard, deletions: Mapping[ModelId, int]) -> set[ModelId]:
    """The models of which a node keeps files after it has applied `deletions`, as far as its card tells."""
    pulled_at = {each.model_id: each.pulled_at_ms for each in node.versions}
    whole = {each.model_id for each in node.models} - {each.model_id for each in node.versions if each.is_followed}
    stored = {each.model_id for each in (*node.models, *node.parts, *node.rank_parts)}
    return whole | {each for each in stored if pulled_at.get(each, 0) > deletions.get(each, -1)}


def displaced_versions(
    nodes: Sequence[NodeCard], node_id: NodeId, deletions: Mapping[ModelId, int]
) -> list[ModelVersion]:
    """The complete models on a node that must be renamed, because a different model is entitled to their id.

    Partial copies of a model that is listed in `deletions` have no claim to the id.
    """
    by_id: dict[ModelId, list[ModelVersion]] = {}
    own: list[ModelVersion] = []
    for node, each in _announced(nodes):
        if each.pulled_at_ms > deletions.get(each.model_id, 0) or _is_whole(node, each):
            by_id.setdefault(each.model_id, []).append(each)
        if node.node_id == node_id and _is_whole(node, each):
            own.append(each)
    return [each for each in own if (keeper := _keeper(by_id[each.model_id])) and are_namesakes(each, keeper)]


def namesake_records(nodes: Sequence[NodeCard], node_id: NodeId, found: Mapping[ModelId, ModelId]) -> list[ModelRecord]:
    """The name records with which node `node_id` resolves ids that several different models share.

    If the node's own model was renamed after a clash, the original id still resolves to that model on this node. The
    other model, which kept the id, is then reachable under its suffixed id (`distinct_id`). `found` maps shared ids to
    the suffixed ids of models that are only in another program's store on this node.
    """
    renamed = [(node.node_id, each.model_id) for node in nodes for each in node.versions if each.keeps_name]
    meanings = {**found, **{shared_id(model_id): model_id for node, model_id in renamed if node == node_id}}
    for shared in {*found, *(ModelId(shared_id(model_id)) for _, model_id in renamed)}:
        if lineage := lineage_in(nodes, shared):
            meanings[distinct_id(shared, lineage)] = shared
    # Never redirect a renamed model's id to the shared id, although another node may still have a copy under the shared
    # id.
    taken = {model_id for _, model_id in renamed}
    return [ModelRecord(NAMESAKE, key, model_id) for key, model_id in meanings.items() if key and key not in taken]


def _keeper(versions: Iterable[ModelVersion]) -> ModelVersion | None:
    """Among versions that share an id, the newest version of the model that is entitled to the id.

    That is the hub's model, or else the model that was pulled first.
    """
    known = [each for each in versions if each.lineage]
    first = min(known, key=lambda each: (each.lineage != PUBLIC, each.pulled_at_ms, each.lineage), default=None)
    return first and max((each for each in known if each.lineage == first.lineage), key=lambda each: each.pulled_at_ms)


def _announced(nodes: Iterable[NodeCard]) -> list[tuple[NodeCard, ModelVersion]]:
    """All announced (node, version) pairs, except partial copies left under the old id of a renamed model."""
    found = [(node, each) for node in nodes for each in node.versions]
    moved = {(shared_id(each.model_id), each.lineage) for _, each in found if each.keeps_name}
    return [(node, it) for node, it in found if (it.model_id, it.lineage) not in moved or _is_whole(node, it)]


def _is_whole(node: NodeCard, version: ModelVersion) -> bool:
    return any(each.model_id == version.model_id and each.digest.startswith(version.digest) for each in node.models)


def are_namesakes(one: ModelVersion, keeper: ModelVersion) -> bool:
    """Whether two versions with the same id are different models.

    If `keeper` is from the hub, only the weights are compared, because other programs skip some text files.
    """
    is_equal = one.digest == keeper.digest if keeper.lineage == PUBLIC else one.files == keeper.files
    return bool(keeper.lineage) and one.lineage not in ("", keeper.lineage) and not is_equal
