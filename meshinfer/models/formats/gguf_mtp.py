"""Finds a GGUF model's multi-token prediction (MTP) head, without loading llama.cpp.

The head is one more block after the layers. llama.cpp aborts the process on a head that it cannot run, so this module
checks the header first.

A *separate head* is a file that holds this block but none of the model's layers. It is stored with its model and merged
into the model's header, so other modules treat it as a built-in head. Its copies of the embedding and the LM head are
unused.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from meshinfer.models.formats.filenames import MTP_HEAD
from meshinfer.models.formats.gguf import GGML_TYPES, GgufHeader, GgufTensor, read_header
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES
from meshinfer.planning.model_card import ModelCard, MtpCard, TensorBytes
from meshinfer.topology.engines import DEFAULT_ENGINE

_IN_EVERY_HEAD = ("nextn.eh_proj", "nextn.enorm", "nextn.hnorm")
_ROUTER = "ffn_gate_inp"
HEAD_TENSORS: dict[str, tuple[str, ...]] = {
    "deepseek2": (_ROUTER, "attn_q_a", "attn_k_b", "ffn_up_shexp"),
    "deepseek32": (_ROUTER, "attn_k_b"),
    "deepseek4": (_ROUTER,),
    "glm-dsa": (_ROUTER, "attn_k_b"),
    "glm4moe": (_ROUTER,),
    "glm5-next": (_ROUTER, "attn_k_b", "indexer.attn_k"),
    "nemotron_h_moe": (_ROUTER, "nextn.shared_head_norm"),
    "qwen35": (),
    "qwen35moe": (_ROUTER,),
    "qwen3next": (_ROUTER,),
    "qwen4exp": (_ROUTER, "indexer.k_proj", "nextn.hc_head_norm", "nextn.hc_head_down", "nextn.hc_head_up"),
}
"""The architectures whose MTP heads are used, with the additional tensors that each head must have.

For each architecture, a test compares the model split into stages with the unsplit model.
"""
_READING_ALL_STREAMS = frozenset({"deepseek4", "qwen4exp"})
_INDEXER_ROWS = {"glm5-next": 3, "qwen4exp": 2}
"""Rows that the attention indexer caches per token, for MTP heads with sparse attention."""
_MAY_DIFFER = ("block_count", "nextn_predict_layers", "context_length")
"""Integer metadata keys whose values may differ between a separate MTP head and its model."""


def head_tensors(header: GgufHeader) -> tuple[GgufTensor, ...]:
    """The tensors of the MTP head's block. Empty if there is no head that can be used."""
    required, blocks = HEAD_TENSORS.get(header.architecture), header.get("block_count")
    if required is None or header.get("nextn_predict_layers") != 1 or not isinstance(blocks, int):
        return ()
    prefix = f"blk.{blocks - 1}."
    is_complete = all(f"{prefix}{name}.weight" in header.shapes for name in (*_IN_EVERY_HEAD, *required))
    if not is_complete or header.get("attention.temperature_scale"):
        return ()
    return tuple(tensor for name, tensor in header.tensors.items() if name.startswith(prefix))


def own_mixer(header: GgufHeader) -> tuple[GgufTensor, ...]:
    """The tensors with which DeepSeek V4's separate MTP head merges its residual streams.

    They are read from the head's own file, because the main model has tensors with the same names.
    """
    if header.architecture != "deepseek4" or not (file := _separate_file(header)):
        return ()
    tensors = read_header(file, vocabulary=False).tensors.values()
    return tuple(tensor for tensor in tensors if tensor.name.startswith("output_hc_"))


def _separate_file(header: GgufHeader) -> Path | None:
    return next((tensor.file for tensor in head_tensors(header) if tensor.file.name == MTP_HEAD), None)


def lacks_head(header: GgufHeader) -> bool:
    """Whether the model's architecture supports an MTP head but its files have none, so a separate one could be added."""
    return header.architecture in HEAD_TENSORS and not any(".nextn." in name for name in header.shapes)


def with_stored_head(header: GgufHeader, directory: Path) -> GgufHeader:
    """Merge the separate MTP head stored in `directory`, if there is one, into the model's header."""
    file = directory / MTP_HEAD
    return (file.exists() and with_separate_head(header, read_header(file, vocabulary=False))) or header


def with_separate_head(model: GgufHeader, head: GgufHeader) -> GgufHeader | None:
    """Merge a separate MTP head's header into the model's header. Returns None if the head does not fit the model."""
    tensors, prefix = head_tensors(head), f"{model.architecture}."
    if not (tensors and lacks_head(model) and _is_head_of(model, head)):
        return None
    # Take per-layer metadata arrays from the MTP head's file, because they include a value for its own block.
    keys = [key for key, value in head.metadata.items() if key.startswith(prefix) and isinstance(value, list)]
    keys = [*filter(model.metadata.__contains__, keys), f"{prefix}block_count", f"{prefix}nextn_predict_layers"]
    return replace(
        model,
        metadata={**model.metadata, **{key: head.metadata[key] for key in keys}},
        value_types={**model.value_types, **{key: head.value_types[key] for key in keys}},
        tensor_types={**model.tensor_types, **{each.name: each.type for each in tensors}},
        shapes={**model.shapes, **{each.name: each.shape for each in tensors}},
        offsets={**model.offsets, **{each.name: each.offset for each in tensors}},
        files={**model.files, **{each.name: each.file for each in tensors}},
        stored=model.stored or model,
    )


def _is_head_of(model: GgufHeader, head: GgufHeader) -> bool:
    def agrees(key: str) -> bool:
        ours, its = model.get(key), head.get(key)
        if isinstance(ours, list) and isinstance(its, list):
            return ours == its[: len(model.get(key))]
        return its is None or key in _MAY_DIFFER or isinstance(ours, float) or ours == its

    def blocks(header: GgufHeader) -> set[str]:
        return {name.split(".")[1] for name in header.shapes if name.startswith("blk.")}

    prefix = f"{model.architecture}."
    return (
        head.architecture == model.architecture
        and blocks(head) == {str(len(blocks(model)))}
        and GGML_TYPES.keys() >= set(head.tensor_types.values())
        and all(model.shapes.get(name, shape) == shape for name, shape in head.shapes.items())
        and all(agrees(key.removeprefix(prefix)) for key in model.metadata if key.startswith(prefix))
    )


def gguf_head_card(header: GgufHeader) -> MtpCard | None:
    """The card of the model's MTP head, or None if it has no usable head."""
    if not (tensors := head_tensors(header) + own_mixer(header)):
        return None
    weights = TensorBytes(sum(tensor.size_bytes for tensor in tensors))
    spans = tuple((tensor.file.name, tensor.offset, tensor.end) for tensor in tensors)
    streams = header.get("hyper_connection.count", 1) if header.architecture in _READING_ALL_STREAMS else 1
    return MtpCard(weights, _kv_elements_per_token(header), spans, streams=streams)


def with_head_for_mlx(card: ModelCard) -> ModelCard:
    """Give MLX the head of a GGUF model that both engines run. It converts the head's weights like those of a layer."""
    head, architecture = card.any_head, ARCHITECTURES.get(card.model_type)
    if card.mtp or not (head and card.on_engine(DEFAULT_ENGINE) and architecture and architecture.is_hybrid):
        return card
    layer, size = card.layers[-1].weights, head.weights.packed_bytes
    converted = size * layer.converted_bytes // max(1, layer.packed_bytes)
    narrowed = size * layer.narrowed_bytes // max(1, layer.packed_bytes)
    return replace(
        card, mtp=replace(head, weights=TensorBytes(size, converted_bytes=converted, narrowed_bytes=narrowed))
    )


def _kv_elements_per_token(header: GgufHeader) -> int:
    def of_head(key: str, default: int = 0) -> int:
        value: Any = header.get(key)
        last: Any = value[-1] if isinstance(value, list) and value else value
        return last if isinstance(last, int) and last else default

    indexer = _INDEXER_ROWS.get(header.architecture, 0) * of_head("attention.indexer.key_length")
    if rank := of_head("attention.kv_lora_rank"):
        return rank + of_head("rope.dimension_count") + indexer
    heads = of_head("attention.head_count", 1)
    width = of_head("embedding_length") // heads
    both = of_head("attention.key_length", width) + of_head("attention.value_length", width)
    return of_head("attention.head_count_kv", heads) * both + indexer
