"""The architectures of GGUF files: what mlx-lm calls their tensors, and the settings that only some of them have.

`tests/engine/mlx/gguf/test_architectures.py` compares the answers of each one with llama.cpp's.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from meshinfer.base.errors import BadInput, CorruptModel

Metadata = Mapping[str, Any]
Names = tuple[tuple[str, str], ...]
"""Patterns of GGUF's names, and mlx-lm's name for each."""

_LAYER = r"model.layers.\1."
_COMMON: Names = (
    (r"token_embd\.(.+)", r"model.embed_tokens.\1"),
    (r"output_norm\.(.+)", r"model.norm.\1"),
    (r"output\.(.+)", r"lm_head.\1"),
    (r"blk\.(\d+)\.attn_norm\.(.+)", rf"{_LAYER}input_layernorm.\2"),
    (r"blk\.(\d+)\.ffn_norm\.(.+)", rf"{_LAYER}post_attention_layernorm.\2"),
    (r"blk\.(\d+)\.attn_([qkv])\.(.+)", rf"{_LAYER}self_attn.\2_proj.\3"),
    (r"blk\.(\d+)\.attn_([qk])_norm\.(.+)", rf"{_LAYER}self_attn.\2_norm.\3"),
    (r"blk\.(\d+)\.attn_output\.(.+)", rf"{_LAYER}self_attn.o_proj.\2"),
    (r"blk\.(\d+)\.ffn_(gate|up|down)\.(.+)", rf"{_LAYER}mlp.\2_proj.\3"),
)
_FOUR_NORMS: Names = (
    (r"blk\.(\d+)\.post_attention_norm\.(.+)", rf"{_LAYER}post_attention_layernorm.\2"),
    (r"blk\.(\d+)\.ffn_norm\.(.+)", rf"{_LAYER}pre_feedforward_layernorm.\2"),
    (r"blk\.(\d+)\.post_ffw_norm\.(.+)", rf"{_LAYER}post_feedforward_layernorm.\2"),
)


def _experts(block: str) -> Names:
    return (
        (r"blk\.(\d+)\.ffn_gate_inp\.(.+)", rf"{_LAYER}{block}.gate.\2"),
        (r"blk\.(\d+)\.ffn_(gate|up|down)_exps\.(.+)", rf"{_LAYER}{block}.switch_mlp.\2_proj.\3"),
    )


def _no_settings(_: Metadata) -> dict[str, Any]:
    return {}


@dataclass(frozen=True, slots=True)
class Architecture:
    """One architecture."""

    model_type: str
    """mlx-lm's name of it."""
    class_name: str
    """In the config's `architectures`, for programs that read it."""
    names: Names = ()
    """Tensors whose names are not the common ones, or mean something else."""
    settings: Callable[[Metadata], dict[str, Any]] = _no_settings
    """Settings for mlx-lm, from the file's metadata."""
    has_shifted_norms: bool = False
    """mlx-lm adds 1 to the weights of norms. In GGUF this is done already."""
    rope_scalings: tuple[str, ...] = ()
    """Ways to stretch the rotary embedding that mlx-lm has for this architecture, too."""

    def tensor_name(self, gguf_name: str) -> str:
        """mlx-lm's name of a tensor.

        Raises:
            BadInput: models of this architecture have no such tensor.
        """
        for pattern, replacement in (*self.names, *_COMMON):
            if match := re.fullmatch(pattern, gguf_name):
                return match.expand(replacement)
        raise BadInput(f"a tensor {gguf_name[:80]!r}", expected=f"the tensors of a {self.model_type} model")


def integer(metadata: Metadata, key: str, default: int | None = None) -> int:
    """A positive number of the metadata.

    Raises:
        CorruptModel: it is missing, or something else.
    """
    value = metadata.get(key, default)
    if type(value) is not int or not 0 < value < 2**31:
        raise CorruptModel(f"the metadata has {key} = {str(value)[:40]!r}", expected="a positive number")
    return value


def _mixtral(metadata: Metadata) -> dict[str, Any]:
    return {
        "num_local_experts": integer(metadata, "llama.expert_count"),
        "num_experts_per_tok": integer(metadata, "llama.expert_used_count"),
    }


def _qwen3_moe(metadata: Metadata) -> dict[str, Any]:
    return {
        "num_experts": integer(metadata, "qwen3moe.expert_count"),
        "num_experts_per_tok": integer(metadata, "qwen3moe.expert_used_count"),
        "moe_intermediate_size": integer(metadata, "qwen3moe.expert_feed_forward_length"),
        "decoder_sparse_step": 1,
        "mlp_only_layers": [],
        "norm_topk_prob": True,
    }


def _gemma(metadata: Metadata, kind: str, largest: int) -> dict[str, Any]:
    """`largest`: the number of layers of the 27B model, which scales attention in its own way."""
    width = integer(metadata, f"{kind}.embedding_length") // integer(metadata, f"{kind}.attention.head_count")
    is_largest = integer(metadata, f"{kind}.block_count") == largest
    return {
        "query_pre_attn_scalar": width if is_largest else integer(metadata, f"{kind}.attention.key_length"),
        "hidden_act": "gelu_pytorch_tanh",
        "sliding_window": integer(metadata, f"{kind}.attention.sliding_window", 4096),
    }


def _gemma2(metadata: Metadata) -> dict[str, Any]:
    return _gemma(metadata, "gemma2", largest=46) | {
        "attn_logit_softcapping": float(metadata.get("gemma2.attn_logit_softcapping", 50.0)),
        "final_logit_softcapping": float(metadata.get("gemma2.final_logit_softcapping", 30.0)),
    }


def _gemma3(metadata: Metadata) -> dict[str, Any]:
    return _gemma(metadata, "gemma3", largest=62) | {
        "sliding_window_pattern": 6,
        "rope_local_base_freq": float(metadata.get("gemma3.rope.freq_base_swa", 10_000.0)),
    }


def _gpt_oss(metadata: Metadata) -> dict[str, Any]:
    return {
        "num_local_experts": integer(metadata, "gpt-oss.expert_count"),
        "num_experts_per_tok": integer(metadata, "gpt-oss.expert_used_count"),
        "intermediate_size": integer(metadata, "gpt-oss.expert_feed_forward_length"),
        "sliding_window": integer(metadata, "gpt-oss.attention.sliding_window"),
    }


def _phi3(metadata: Metadata) -> dict[str, Any]:
    width = integer(metadata, "phi3.embedding_length") // integer(metadata, "phi3.attention.head_count")
    return {"partial_rotary_factor": integer(metadata, "phi3.rope.dimension_count", width) / width}


_TRADITIONAL = {"rope_traditional": True}
"""llama.cpp's converter changes the order of the rows of queries and keys for this form of the rotary embedding."""

_SCALINGS = ("linear", "yarn")

ARCHITECTURES = {
    "llama": Architecture("llama", "LlamaForCausalLM", settings=lambda _: _TRADITIONAL, rope_scalings=_SCALINGS),
    "qwen2": Architecture("qwen2", "Qwen2ForCausalLM", rope_scalings=_SCALINGS),
    "qwen3": Architecture("qwen3", "Qwen3ForCausalLM", rope_scalings=_SCALINGS),
    "qwen3moe": Architecture("qwen3_moe", "Qwen3MoeForCausalLM", _experts("mlp"), _qwen3_moe),
    "gemma2": Architecture("gemma2", "Gemma2ForCausalLM", _FOUR_NORMS, _gemma2, has_shifted_norms=True),
    "gemma3": Architecture(
        "gemma3_text", "Gemma3ForCausalLM", _FOUR_NORMS, _gemma3, has_shifted_norms=True, rope_scalings=("linear",)
    ),
    "phi3": Architecture(
        "phi3",
        "Phi3ForCausalLM",
        (
            (r"blk\.(\d+)\.attn_qkv\.(.+)", rf"{_LAYER}self_attn.qkv_proj.\2"),
            (r"blk\.(\d+)\.ffn_up\.(.+)", rf"{_LAYER}mlp.gate_up_proj.\2"),
        ),
        _phi3,
    ),
    "gpt-oss": Architecture(
        "gpt_oss",
        "GptOssForCausalLM",
        (
            (r"blk\.(\d+)\.attn_sinks\.weight", rf"{_LAYER}self_attn.sinks"),
            (r"blk\.(\d+)\.post_attention_norm\.(.+)", rf"{_LAYER}post_attention_layernorm.\2"),
            (r"blk\.(\d+)\.ffn_gate_inp\.(.+)", rf"{_LAYER}mlp.router.\2"),
            (r"blk\.(\d+)\.ffn_(gate|up|down)_exps\.(.+)", rf"{_LAYER}mlp.experts.\2_proj.\3"),
        ),
        _gpt_oss,
        rope_scalings=("yarn",),
    ),
}
"""By GGUF's names."""
_MIXTRAL = Architecture(
    "mixtral", "MixtralForCausalLM", _experts("block_sparse_moe"), lambda metadata: _mixtral(metadata) | _TRADITIONAL
)


def architecture_of(metadata: Metadata) -> Architecture | None:
    """The architecture that a file's metadata name; None if it is not supported."""
    name = metadata.get("general.architecture")
    if name == "llama" and metadata.get("llama.expert_count"):
        return _MIXTRAL
    return ARCHITECTURES.get(name) if isinstance(name, str) else None
