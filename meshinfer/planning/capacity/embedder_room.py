"""Where an embedding model or a reranker can run: whole, on one device, and without a KV cache. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, seat_memory
from meshinfer.planning.devices.engines import usable_devices
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import profile_of
from meshinfer.topology.placement import DIRECT, DeviceLayers, Offload, Placement, Seat


def embedder_placements(node: NodeCard, card: ModelCard, forced: str) -> Iterator[Placement]:
    """Yield a whole-model placement for each engine and device of the node, the preferred first."""
    whole, seats = Seat(node.node_id, 0, card.layer_count), list[Seat]()
    for device in usable_devices(node, card, (forced,) if forced else None):
        gpus = () if device.is_cpu else (DeviceLayers(device.device_id, card.layer_count),)
        seats.append(
            replace(whole, engine=device.engine, offload=Offload(gpus)) if profile_of(device.engine).offloads else whole
        )
    model = card.model_id, card.digest, card.layer_count
    for seat in seats:
        tokens = card.max_context_tokens or 1
        yield Placement(*model, "pipeline", DIRECT, tokens, 1, (seat,), forced_engine=forced, embedder=True)


def holds_embedder(node: NodeCard, card: ModelCard, forced: str) -> bool:
    """Whether the free memory of one of the node's devices holds the model."""
    placements = embedder_placements(node, card, forced)
    return any(not seat_memory(card, each, 0, node, PREFILL_CHUNK_TOKENS).shortfall_bytes for each in placements)
