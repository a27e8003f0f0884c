"""Node cards and model cards with defaults, for tests that need only a few of the fields."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.planning.model_card import LayerCard, ModelCard, TensorBytes
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.devices import listed, main_device
from meshinfer.topology.engines import DEFAULT_ENGINE

MODEL_ID = ModelId("phantom/model")
MODEL_DIGEST = "c0ffee" * 8


def node_card(
    name: str,
    free_bytes: int = 8 * GIB,
    *,
    holds: Iterable[tuple[ModelId, str]] = ((MODEL_ID, MODEL_DIGEST),),
    **more: Any,
) -> NodeCard:
    """A card of a node whose name and id are `name`. `more` sets further fields, as in `card_with`."""
    card = NodeCard(
        node_id=NodeId(name),
        incarnation=1,
        version=1,
        name=name,
        agent_version="0",
        addresses=("192.0.2.1:4001",),
        api_url="",
        platform="phantom",
        devices=listed([main_device("phantom", Arithmetic.AS_STORED, "phantom")]),
        cpu_cores=8,
        memory_total_bytes=free_bytes * 2,
        memory_usable_bytes=free_bytes,
        memory_promised_bytes=0,
        runner_overhead_bytes=0,
        load=0.0,
        models=tuple(HeldModel(model_id, digest, 1) for model_id, digest in holds),
    )
    return card_with(card, **more)


def card_with(card: NodeCard, /, **changes: Any) -> NodeCard:
    """A copy of `card` with other fields, or with another main device.

    `accelerator`, `computes_float32`, `keeps_weights`, `compute_capability` and `speeds` describe the main device.
    """
    old = card.main_device
    computes_float32 = changes.pop("computes_float32", old.is_cpu)
    arithmetic = Arithmetic.of(computes_float32, changes.pop("keeps_weights", old.arithmetic.has_kernels))
    name, capability = changes.pop("accelerator", old.name), changes.pop("compute_capability", old.capability)
    main = main_device(name, arithmetic, changes.get("platform", card.platform), capability)
    main = replace(main, speeds=changes.pop("speeds", old.speeds), faults=old.faults)
    return replace(card.with_devices(DEFAULT_ENGINE, [main]), **changes)


def model_card(
    layer_bytes: Sequence[int] = (MIB,) * 8,
    *,
    kv_elements_per_token: int = 0,
    cut_points: Sequence[int] | None = None,
    embedding_bytes: int = 0,
    head_bytes: int = 0,
    **more: Any,
) -> ModelCard:
    """Build a test model card with quantised layers, which can by default be split at any layer.

    `more` overrides further fields.
    """
    card = ModelCard(
        model_id=MODEL_ID,
        digest=MODEL_DIGEST,
        model_type="phantom",
        hidden_size=64,
        vocab_size=1000,
        max_context_tokens=131_072,
        layers=tuple(LayerCard(TensorBytes(size), kv_elements_per_token) for size in layer_bytes),
        cut_points=tuple(range(1, len(layer_bytes)) if cut_points is None else cut_points),
        embedding=TensorBytes(embedding_bytes),
        head=TensorBytes(head_bytes),
        tied_embeddings=False,
        activation_elements_per_token=64,
        float_bytes_per_element=2,
        intermediate_size=256,
        attention_heads=4,
    )
    return replace(card, **more)


def with_experts(card: ModelCard, experts: int = 64, per_token: int = 4) -> ModelCard:
    """Return `card` as a mixture-of-experts model, whose experts hold seven eighths of each layer's weights."""

    def mixture(layer: LayerCard) -> LayerCard:
        expert = TensorBytes(layer.weights.packed_bytes * 7 // 8 // experts)
        return replace(layer, experts=experts, experts_per_token=per_token, expert=expert)

    return replace(card, layers=tuple(map(mixture, card.layers)))
