"""Keeps each node's release and hardware in the replicated records, so that they are known while it is away."""

from __future__ import annotations

from typing import Any

from meshinfer.node.records.files import stamped
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.this_node import ThisNode
from meshinfer.topology.graph import card_to_json
from meshinfer.wire.model_records import LAPTOP, ModelRecord, ModelSettings

_LASTING = ("version", "platform", "accelerator", "cpu_cores", "memory_total_bytes", "engines")
_OF_DEVICES = ("name", "backend", "memory_total_bytes")


def last_known(registry: ModelRegistry, node_id: str) -> dict[str, Any]:
    """The lasting fields of a node's entry in `GET /topology`. Empty if it was last seen with release 0.10.0 or earlier."""
    record = registry.find(LAPTOP, node_id)
    return record.settings.parameters if record else {}


async def keep_described(this_node: ThisNode, registry: ModelRegistry) -> None:
    """Write this node's record whenever it differs from its card, until cancelled."""
    watch = this_node.mesh.changes()
    while True:
        entry = card_to_json(this_node.own_card())
        facts = {name: entry[name] for name in _LASTING}
        facts["devices"] = [{name: device[name] for name in _OF_DEVICES} for device in entry["devices"]]
        if facts != last_known(registry, this_node.node_id):
            record = ModelRecord(LAPTOP, this_node.node_id, settings=ModelSettings(parameters=facts))
            await registry.note(stamped([record], registry.records))
        await watch.changed()
