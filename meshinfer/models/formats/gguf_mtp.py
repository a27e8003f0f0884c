"""The multi-token prediction (MTP) head of a GGUF file, if the pinned llama.cpp can run it. Needs no llama.cpp.

The head is one more block after the layers. llama.cpp aborts the process on a head that it cannot run, so the header decides.
"""

from __future__ import annotations

from typing import Any

from meshinfer.models.formats.gguf import GgufHeader, GgufTensor
from meshinfer.planning.model_card import MtpCard, TensorBytes

_IN_EVERY_HEAD = ("nextn.eh_proj", "nextn.enorm", "nextn.hnorm")
_ROUTER = "ffn_gate_inp"
HEAD_TENSORS: dict[str, tuple[str, ...]] = {
    "deepseek2": (_ROUTER, "attn_q_a", "attn_k_b", "ffn_up_shexp"),
    "deepseek32": (_ROUTER, "attn_k_b"),
    "glm-dsa": (_ROUTER, "attn_k_b"),
    "glm4moe": (_ROUTER,),
    "nemotron_h_moe": (_ROUTER, "nextn.shared_head_norm"),
    "qwen35": (),
    "qwen35moe": (_ROUTER,),
    "qwen3next": (_ROUTER,),
}
"""The architectures whose heads are used, with the further tensors that a head must have. A test compares each one's slices with
the whole model."""


def head_tensors(header: GgufHeader) -> tuple[GgufTensor, ...]:
    """The tensors of the head's block. Empty if there is no head that can be used."""
    required, blocks = HEAD_TENSORS.get(header.architecture), header.get("block_count")
    if required is None or header.get("nextn_predict_layers") != 1 or not isinstance(blocks, int):
        return ()
    prefix = f"blk.{blocks - 1}."
    is_complete = all(f"{prefix}{name}.weight" in header.shapes for name in (*_IN_EVERY_HEAD, *required))
    if not is_complete or header.get("attention.temperature_scale"):
        return ()
    return tuple(tensor for name, tensor in header.tensors.items() if name.startswith(prefix))


def gguf_head_card(header: GgufHeader) -> MtpCard | None:
    """The card of the head. None if there is none that can be used."""
    if not (tensors := head_tensors(header)):
        return None
    weights = TensorBytes(sum(tensor.size_bytes for tensor in tensors))
    spans = tuple((tensor.file.name, tensor.offset, tensor.end) for tensor in tensors)
    return MtpCard(weights, _kv_elements_per_token(header), spans)


def _kv_elements_per_token(header: GgufHeader) -> int:
    def of_head(key: str, default: int = 0) -> int:
        value: Any = header.get(key)
        last: Any = value[-1] if isinstance(value, list) and value else value
        return last if isinstance(last, int) and last else default

    if rank := of_head("attention.kv_lora_rank"):
        return rank + of_head("rope.dimension_count")
    heads = of_head("attention.head_count", 1)
    width = of_head("embedding_length") // heads
    both = of_head("attention.key_length", width) + of_head("attention.value_length", width)
    return of_head("attention.head_count_kv", heads) * both
