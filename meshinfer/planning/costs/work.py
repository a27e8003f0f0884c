"""Converts a model card to the terms of the cost model: bytes to read, FLOPs to compute, bytes to send.

The result depends on the engine's arithmetic: one that computes in float32 sends four bytes per activation element,
whatever the file says, and may read four bytes per float weight. Values missing from a card are estimated high
rather than low.
"""

from __future__ import annotations

from meshinfer.planning.costs.cost import LayerWork, ModelWork
from meshinfer.planning.model_card import STATE_ELEMENT_BYTES, LayerCard, ModelCard, TensorBytes
from meshinfer.topology.activation_encoding import ActivationEncoding, encoded_bytes_per_element
from meshinfer.topology.arithmetic import Arithmetic

ASSUMED_WEIGHTS_PER_PACKED_BYTE = 2
"""Weights per quantised byte, for estimating FLOPs if a model card lacks them. This assumes the usual 4 bits."""
_LARGEST_CONVOLUTION_STATE = 2**15
"""A recurrent state of up to this many elements is taken to be a convolution's.

The threshold lies between LFM2's convolution state (4,096) and the delta-rule state of the smallest Qwen 3.5 (280,000).
"""


def model_work(card: ModelCard, arithmetic: Arithmetic, activations: ActivationEncoding = "exact") -> ModelWork:
    """Convert a model card to the cost model's bytes and FLOPs for one engine type. Equal layers share one object."""
    element = card.element_bytes(arithmetic)
    kv_element = card.kv_element_bytes(arithmetic)
    distinct = dict.fromkeys(card.layers)
    # Assume that a CPU can capture and replay every layer's compute graph. Model cards do not show the rare exceptions,
    # such as latent attention, but calibration with real steps corrects for them.
    layers = {layer: layer_work(layer, arithmetic, element, True, kv_element) for layer in distinct}
    lm_head = card.embedding if card.tied_embeddings else card.head
    row = card.embedding_row.resident(arithmetic)
    carried = card.activation_elements_per_token or card.hidden_size
    return ModelWork(
        layers=tuple(layers[layer] for layer in card.layers),
        embedding_row_bytes=float(row or card.hidden_size * element),
        head_bytes=float(lm_head.resident(arithmetic)),
        head_flops_per_token=float(card.head_flops_per_token or _estimated_flops(lm_head)),
        activation_bytes_per_token=float(carried * element),
        encoded_bytes_per_token=carried * encoded_bytes_per_element(activations, element),
    )


def layer_work(
    layer: LayerCard,
    arithmetic: Arithmetic,
    element_bytes: int,
    is_captured: bool = False,
    kv_element_bytes: float = 0,
) -> LayerWork:
    """Convert a layer's card to the bytes and FLOPs of the cost model.

    A KV cache element takes `kv_element_bytes`, or `element_bytes` if that is 0.
    """
    weights, expert = layer.weights.resident(arithmetic), layer.expert.resident(arithmetic)
    # Another node may send an invalid model card. Treat the layer as dense if its experts exceed its total size.
    experts = layer.experts if expert and layer.experts * expert <= weights else 0
    attended = layer.kv_elements_per_token + layer.shared_kv_elements_per_token
    return LayerWork(
        dense_bytes=float(weights - experts * expert),
        flops_per_token=float(layer.flops_per_token or _estimated_flops(layer.weights)),
        cache_bytes_per_token=float(attended * (kv_element_bytes or element_bytes)),
        cache_tokens_limit=layer.kv_tokens_limit,
        state_bytes=float(layer.state_elements * STATE_ELEMENT_BYTES),
        attention_flops_per_pair=float(layer.attention_flops_per_pair),
        experts=experts,
        experts_per_token=min(layer.experts_per_token, experts),
        expert_bytes=float(expert),
        is_captured=is_captured,
        recurrence=recurrence_of(layer),
        state_elements=float(layer.state_elements),
        shares_cache=bool(layer.shared_kv_elements_per_token and not layer.kv_elements_per_token),
        cache_read_factor=_cache_read_factor(arithmetic, element_bytes, kv_element_bytes or element_bytes),
    )


def _cache_read_factor(arithmetic: Arithmetic, element_bytes: int, stored_bytes: float) -> float:
    """Time to read a byte of this KV cache, relative to the 16-bit cache with which nodes measure attention."""
    if stored_bytes >= min(2, element_bytes):
        return 1.0
    if arithmetic == Arithmetic.AS_STORED:  # A GPU reads the 8-bit cache, writes a float copy and then reads that copy.
        return 1 + 2 * element_bytes / stored_bytes
    # Assume the same time per element as with 16 bits. With the CPU kernels, the actual ratio is 0.7 to 1.2.
    return 2 / stored_bytes


def recurrence_of(layer: LayerCard) -> str:
    """The layer's kind of recurrence, inferred from its state size if an older model card omits it."""
    if layer.recurrence or not layer.state_elements:
        return layer.recurrence
    return "conv" if layer.state_elements <= _LARGEST_CONVOLUTION_STATE else "delta"


def _estimated_flops(weights: TensorBytes) -> int:
    return 2 * (ASSUMED_WEIGHTS_PER_PACKED_BYTE * weights.packed_bytes + weights.float_elements)
