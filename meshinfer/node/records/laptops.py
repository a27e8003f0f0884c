"""Keeps each node's release and hardware in the replicated records, so that they are known while it is away."""

from __future__ import annotations

from typing import Any

import msgspec

from meshinfer.node.records.files import stamped
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.this_node import ThisNode
from meshinfer.topology.graph import card_to_json
from meshinfer.wire.model_records import LAPTOP, ModelRecord
from meshinfer.wire.record_facts import LaptopFacts


def last_known(registry: ModelRegistry, node_id: str) -> dict[str, Any]:
    """The lasting fields of a node's entry in `GET /topology`. Empty if it was last seen with release 0.10.0 or earlier."""
    facts = registry.facts(LAPTOP, node_id, LaptopFacts)
    return msgspec.to_builtins(msgspec.structs.asdict(facts)) if facts else {}


async def keep_described(this_node: ThisNode, registry: ModelRegistry) -> None:
    """Write this node's record whenever it differs from its card, until cancelled."""
    watch = this_node.mesh.changes()
    while True:
        facts = msgspec.convert(card_to_json(this_node.own_card()), LaptopFacts)
        if facts != registry.facts(LAPTOP, this_node.node_id, LaptopFacts):
            await registry.note(stamped([ModelRecord(LAPTOP, this_node.node_id, facts=facts)], registry.records))
        await watch.changed()
