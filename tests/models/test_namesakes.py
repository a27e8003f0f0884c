"""Different models with one id: which one keeps it, and what names mean on each node."""

from __future__ import annotations

from dataclasses import replace

from meshinfer.api.naming.model_names import ModelNames
from meshinfer.base.ids import ModelId
from meshinfer.extras.simulator.cards import node_card
from meshinfer.models.lineage import PUBLIC, lineage_at
from meshinfer.models.versions import displaced_versions, namesake_records, versions_in
from meshinfer.topology.card import HeldModel, ModelVersion, NodeCard
from meshinfer.wire.model_records import PULLED, ModelRecord

TUNED, A, B = ModelId("tuned"), "aaaaaa", "bbbbbb"


def holder(number: int, lineage: str, files: str, model_id: str = TUNED, *, is_whole: bool = True) -> NodeCard:
    """Higher numbers have pulled later."""
    version = ModelVersion(ModelId(model_id), files, files, number, lineage=lineage, keeps_name=model_id != TUNED)
    return replace(
        node_card(str(number)), versions=(version,), models=(HeldModel(version.model_id, files, 1),) * is_whole
    )


def outcome(*nodes: NodeCard, deleted_at_ms: int = 0) -> tuple[str, list[str]]:
    """The files that the id means, and those that are renamed."""
    renamed = [each.files for node in nodes for each in displaced_versions(nodes, node.node_id, {TUNED: deleted_at_ms})]
    return next(iter(versions_in(nodes, TUNED).values())).files, renamed


def test_only_the_same_source_replaces_a_model():
    assert outcome(holder(1, A, "old"), holder(2, A, "new")) == ("new", [])
    assert outcome(holder(1, A, "mine"), holder(2, B, "theirs")) == ("mine", ["theirs"])
    assert outcome(holder(1, A, "same"), holder(2, B, "same")) == ("same", [])
    assert outcome(holder(1, A, "mine"), holder(2, PUBLIC, "hub")) == ("hub", ["mine"])
    assert outcome(holder(1, "", "old"), holder(2, A, "new")) == ("new", [])


def test_leftover_parts_displace_nothing():
    parts, mine = holder(1, B, "theirs", is_whole=False), holder(3, A, "mine")
    assert outcome(parts, mine, holder(2, B, "theirs", f"tuned-{B}")) == ("mine", [])
    assert outcome(parts, mine, deleted_at_ms=2)[1] == []


def test_the_hubs_cache_is_the_hub():
    model_id = ModelId("ana/tiny")
    assert lineage_at("/hub/models--ana--tiny/snapshots/1", model_id) == lineage_at("ana/tiny", model_id) == PUBLIC
    assert lineage_at("bob/tiny", model_id) != PUBLIC


def test_a_pulled_name_means_each_nodes_own_model():
    nodes, held = (holder(1, A, "mine"), holder(2, B, "theirs", f"tuned-{B}")), [TUNED, ModelId(f"tuned-{B}")]
    for node, listed in zip(nodes, (["clerk:7b", f"tuned-{B}"], [f"tuned-{A}", "clerk:7b"]), strict=True):
        names = ModelNames(held, [ModelRecord(PULLED, "clerk:7b", TUNED), *namesake_records(nodes, node.node_id, {})])
        assert [name for model_id in held for name in names.listed(model_id)] == listed
        for given in (listed, [f"tuned-{A}", f"tuned-{B}"]):
            assert [meant and meant.model_id for meant in map(names.exact, given)] == held
        assert names.after_pull("clerk:7b", held[1]) == []
