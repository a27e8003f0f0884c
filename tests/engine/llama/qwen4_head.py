"""mlx-vlm's MTP head of Qwen 4, with the weights of a tiny GGUF file. The pinned llama.cpp's head is no reference."""

# pyright: basic

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.models.formats.gguf import read_header
from tests.engine.llama.mtp_kit import tensors_of

_SETTINGS = {
    "vocab_size": "vocab_size",
    "hidden_size": "embedding_length",
    "max_position_embeddings": "context_length",
    "rms_norm_eps": "attention.layer_norm_rms_epsilon",
    "num_attention_heads": "attention.head_count",
    "num_key_value_heads": "attention.head_count_kv",
    "head_dim": "attention.key_length",
    "num_experts": "expert_count",
    "num_experts_per_tok": "expert_used_count",
    "moe_intermediate_size": "expert_feed_forward_length",
    "shared_expert_intermediate_size": "expert_shared_feed_forward_length",
    "hc_count": "hyper_connection.count",
    "hc_lowrank": "hyper_connection.low_rank",
    "indexer_n_heads": "attention.indexer.head_count",
    "indexer_head_dim": "attention.indexer.key_length",
    "indexer_budget": "attention.indexer.top_k",
}


def _weights(own: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Undo the conversion to GGUF, which joins some matrices and adds 1 to the norms' weights."""
    layer = {
        **{f"self_attn.{name}_proj": own[f"attn_{name}"] for name in "qkv"},
        **{f"self_attn.{name}_norm": own[f"attn_{name}_norm"] for name in "qk"},
        **{f"self_attn.indexer.{name}_layernorm": own[f"indexer.{name}_norm"] for name in "qk"},
        **{f"mlp.shared_expert.{name}_proj": own[f"ffn_{name}_shexp"] for name in ("gate", "up", "down")},
        "self_attn.o_proj": own["attn_output"],
        "self_attn.indexer.index_qk_proj": np.concatenate([own["indexer.q_proj"], own["indexer.k_proj"]]),
        "mlp.gate": own["ffn_gate_inp"],
        "mlp.shared_expert_gate": own["ffn_gate_inp_shexp"][None],
        "mlp.switch_mlp.down_proj": own["ffn_down_exps"],
        "attn_hyper_connection.block_inject_weight": own["hc_attn_inject"],
        "mlp_hyper_connection.block_inject_weight": own["hc_ffn_inject"],
    }
    layer["mlp.switch_mlp.gate_proj"], layer["mlp.switch_mlp.up_proj"] = np.split(own["ffn_gate_up_exps"], 2, 1)
    head = {f"layers.0.{name}": values for name, values in layer.items()}
    head["fc_embedding"], head["fc_hidden"] = np.split(own["nextn.eh_proj"], 2, 1)
    head["pre_fc_norm_embedding"], head["pre_fc_norm_hidden"] = own["nextn.enorm"], own["nextn.hnorm"]
    for name, stored in (
        ("layers.0.attn_hyper_connection", "hc_attn"),
        ("layers.0.mlp_hyper_connection", "hc_ffn"),
        ("hyper_connection_mixer", "nextn.hc_head"),
    ):
        head[f"{name}.hc_norm"] = own[f"{stored}_norm"]
        head |= {f"{name}.input_mix_weight_{way}": own[f"{stored}_{way}"] for way in ("down", "up")}
    return {f"{name}.weight": it.ravel() - 1 if "norm" in name else it for name, it in head.items()}


def mlx_vlm_head(file: Path) -> Callable[[Sequence[int], np.ndarray], tuple[np.ndarray, np.ndarray]]:
    """A function that appends tokens with their hidden states, and returns the last one's logits and hidden state."""
    pytest.importorskip("mlx_vlm")
    import mlx.core as mx

    from meshinfer.engine.mlx.vlm.loading import import_for

    import_for({"model_type": "qwen4_exp"})
    package: Any = importlib.import_module("mlx_vlm.speculative.drafters.qwen4_exp_mtp")
    header, tensors = read_header(file), tensors_of(file)
    prefix = f"blk.{header.get('block_count') - 1}."
    own = {name.removeprefix(prefix).removesuffix(".weight"): values for name, values in tensors.items()}
    rope = {"mrope_section": header.get("rope.dimension_sections")[:3], "rope_theta": 1e4, "partial_rotary_factor": 1}
    config = {name: header.get(key) for name, key in _SETTINGS.items()} | {
        "model_type": "qwen4_moe_text",
        "output_gate_type": "sigmoid",
        "indexer_compress_ratio": header.get("attention.compress_ratios")[-1],
        "rope_parameters": {"rope_type": "default", **rope},
    }
    head = package.Model(package.ModelConfig.from_dict({"text_config": config}))
    assert head.pre_fc_norm_hidden.group_size is None, "it normalises all streams together, as vLLM and SGLang do"
    head.load_weights([(name, mx.array(values)) for name, values in _weights(own).items()])
    cache = head.make_cache()

    def run(tokens: Sequence[int], hidden: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        head._next_position = cache[0].offset
        embedded = mx.array(own["token_embd"][None, tokens])
        mixed, streams = head._forward_hidden(
            embedded, mx.array(hidden.reshape(1, len(tokens), -1)), mx.array([tokens]), cache
        )
        return own["output"] @ np.array(mixed[0, -1]), np.array(streams[0, -1])

    return run
