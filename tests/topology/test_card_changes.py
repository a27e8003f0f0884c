from __future__ import annotations

from typing import get_type_hints

from meshinfer.topology.card import NodeCard
from meshinfer.topology.card_changes import CardChanges


def test_each_change_has_the_name_and_type_of_a_field_of_the_card() -> None:
    changes, fields = get_type_hints(CardChanges), get_type_hints(NodeCard)
    assert changes == {name: fields.get(name) for name in changes}
    assert changes.keys().isdisjoint({"node_id", "incarnation", "version"})
