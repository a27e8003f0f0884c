"""A tiny config for every model type of the installed mlx-lm.

`COMMON` contains what most of them read. mlx-lm ignores settings that a type does not have.
"""

from __future__ import annotations

import copy
import importlib
import itertools
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx_lm.models
from mlx import nn
from mlx.utils import tree_flatten
from mlx_lm.generate import generate_step
from mlx_lm.utils import load_model

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.models.formats.runnable import is_supported
from tests.engine.mlx import tiny_models
from tests.engine.mlx.cards import describe_model
from tests.pipeline.local_pipeline import CHUNK, EARLY, LATE, LocalPipeline, stepper_of

TOKENS = 4

LAYERS = 5
_WINDOW = 6
_SLIDING, _FULL = "sliding_attention", "full_attention"
_TYPES = [_SLIDING, _FULL, _SLIDING, _SLIDING, _FULL]

COMMON: dict[str, Any] = {
    **tiny_models._SIZES, **tiny_models._EXPERTS, **tiny_models._LATENT, **tiny_models._MAMBA,
    "num_key_value_heads": 2, "layer_types": _TYPES, "sliding_window": _WINDOW, "sliding_window_pattern": 2,
    "partial_rotary_factor": 0.5, "num_shared_experts": 1, "routed_scaling_factor": 1.0, "moe_num_experts": 4,
    "num_experts_per_token": 2, "scoring_func": "sigmoid", "topk_method": "noaux_tc", "use_qk_norm": True,
    "post_norm": True, "qk_norm": True, "hidden_act": "silu", "rope_scaling": None, "num_layers": LAYERS,
    "layer_group_size": 2, "group_norm_size": 2, "shared_expert_intermediate_size": 16, "shared_intermediate_size": 16,
    "logits_scaling": 1.0, "attention_multiplier": 0.3, "embedding_multiplier": 1.0, "residual_multiplier": 1.0,
    "n_embd": 32, "n_layer": LAYERS, "n_inner": 64, "n_head": 4, "n_positions": 512, "n_ctx": 512, "n_kv_heads": 2,
    "block_size": 512, "dim_model_base": 32, "scale_depth": 1.4, "scale_emb": 1.0, "rotary_dim": 8,
    "linear_num_value_heads": 4, "linear_num_key_heads": 2, "linear_key_head_dim": 8, "linear_value_head_dim": 8,
    "linear_conv_kernel_dim": 3, "full_attention_interval": 2, "use_qkv_bias": False, "conv_bias": False,
    "index_head_dim": 16, "index_n_heads": 2, "index_topk": 64, "moe_layer_freq": 1,
    "rope_parameters": {"rope_theta": 1000.0, "rope_type": "default"},
}  # fmt: skip

_LONGCAT: dict[str, Any] = {
    "num_key_value_heads": 4, "num_layers": 3, "attention_method": "MLA", "zero_expert_type": "identity",
    "zero_expert_num": 2, "ffn_hidden_size": 64, "moe_topk": 2, "expert_ffn_hidden_size": 16,
    "mla_scale_q_lora": True, "mla_scale_kv_lora": True,
}  # fmt: skip
_LINEAR: dict[str, Any] = {
    "linear_attn_config": {
        "kda_layers": [1, 2, 4], "full_attn_layers": [3, 5], "num_heads": 4, "head_dim": 8, "short_conv_kernel_size": 3,
    },
    "model_max_length": 512, "num_key_value_heads": 4,
}  # fmt: skip
_SCALED: dict[str, Any] = {
    "rope_parameters": {
        "rope_theta": 1000.0, "rope_type": "default", "llama_4_scaling_beta": 0.1,
        "original_max_position_embeddings": 256,
    },
}  # fmt: skip
_LLAMA4: dict[str, Any] = {
    "attention_chunk_size": 8, "interleave_moe_layer_step": 2, "intermediate_size_mlp": 64, "num_experts_per_tok": 1,
    "no_rope_layers": [1, 1, 1, 0, 1],
}  # fmt: skip

SPECIAL: dict[str, dict[str, Any]] = {
    "baichuan_m1": {"sliding_window_layers": [1, 3], "conv_window": 2},
    "dbrx": {
        "d_model": 32, "n_layers": LAYERS, "n_heads": 4,
        "ffn_config": {"ffn_hidden_size": 64, "moe_num_experts": 4, "moe_top_k": 2},
        "attn_config": {"kv_n_heads": 2, "clip_qkv": 8.0, "rope_theta": 1000.0},
    },
    "exaone4": {"sliding_window_pattern": "LG"},
    "exaone_moe": {"is_moe_layer": [False, True, True, True, True]},
    "gpt_neox": {"rotary_emb_base": 1000, "rotary_pct": 0.5},
    "granitemoehybrid": {
        "layer_types": ["mamba", "attention", "mamba", "mamba", "attention"], "mamba_n_heads": 4, "mamba_d_head": 16,
        "mamba_d_state": 16, "mamba_d_conv": 3, "mamba_n_groups": 1, "mamba_conv_bias": True,
    },
    "jamba": {
        "attn_layer_offset": 1, "attn_layer_period": 2, "expert_layer_offset": 1, "expert_layer_period": 2,
        "mamba_d_conv": 3, "mamba_d_state": 8, "mamba_expand": 2,
    },
    "kimi_k3": {**_LINEAR, "hidden_act": "situ", "attn_res_block_size": 2},
    "kimi_linear": _LINEAR,
    "lfm2_moe": {"use_expert_bias": True, "num_dense_layers": 1, "conv_L_cache": 3, "full_attn_idxs": [1, 3]},
    "llama4": _LLAMA4,
    "llama4_text": _LLAMA4,
    "longcat_flash": _LONGCAT,
    "longcat_flash_ngram": _LONGCAT,
    "mamba": {"state_size": 16, "time_step_rank": 4, "use_bias": False},
    "lille-130m": {"n_embd": 96},
    "mellum": {
        "rope_parameters": {name: {"rope_theta": 1000.0, "rope_type": "default"} for name in (_SLIDING, _FULL)},
    },
    "mimo_v2_flash": {
        "hybrid_layer_pattern": [0, 1, 1, 0, 1], "moe_layer_freq": [0, 1, 1, 1, 1], "sliding_window_size": _WINDOW,
        "add_swa_attention_sink_bias": True, "add_full_attention_sink_bias": False, "layernorm_epsilon": 1e-5,
        "swa_rope_theta": 100.0, "swa_num_attention_heads": 4, "swa_num_key_value_heads": 2, "swa_head_dim": 8,
        "swa_v_head_dim": 8,
    },
    "minicpm3": {"rope_scaling": {"original_max_position_embeddings": 512}, "num_key_value_heads": 4},
    "minimax_m3": {"moe_layer_freq": [0, 1, 1, 1, 1], "rotary_dim": 4},
    "ministral3": _SCALED,
    "mistral4": _SCALED,
    "muse_spark": {
        "post_norm_eps": 1e-5, "layer_rope_theta": [1000.0] * LAYERS, "final_logit_softcapping": 30.0,
        "output_multiplier": 1.0, "moe_hidden_size": 32, "num_shared_experts": 0,
    },
    "nemotron-nas": {
        "block_configs": [
            {"attention": {"n_heads_in_group": 2}, "ffn": {"ffn_mult": 2.0}},
            {"attention": {"no_op": True}, "ffn": {"ffn_mult": 1.0}},
            {"attention": {"n_heads_in_group": 2}, "ffn": {"ffn_mult": 1.0}},
        ],
        "num_hidden_layers": 3,
    },
    "olmo_hybrid": {"layer_types": None, "linear_allow_neg_eigval": True},
    "openelm": {
        "num_transformer_layers": 3, "model_dim": 32, "ffn_dim_divisor": 8, "num_query_heads": [4, 4, 4],
        "num_kv_heads": [2, 2, 2], "ffn_multipliers": [1.0, 2.0, 2.0],
    },
    "phi3small": {
        "dense_attention_every_n_layers": 2, "ff_intermediate_size": 64, "gegelu_limit": 20.0, "vocab_size": 100352,
    },
    "phixtral": {"num_vocab": tiny_models.VOCABULARY, "model_dim": 128, "num_heads": 4, "num_layers": LAYERS},
    "plamo": {"n_shared_head": 2},
    "qwen": {"kv_channels": 8, "intermediate_size": 128},
    "spark2_5": {
        "hidden_act": "gelu",
        "rope_parameters": {name: {"rope_theta": 1000.0, "rope_type": "default"} for name in (_SLIDING, _FULL)},
    },
    "step3p5": {"num_attention_groups": 2, "moe_top_k": 2, "share_expert_dim": 16, "moe_layers_enum": "2,3,4"},
}  # fmt: skip
"""Settings that differ from `COMMON`, by type."""

NESTED = {
    "gemma3": "gemma3_text", "gemma4": "gemma4_text", "kimi_k25": "deepseek_v3", "kimi_vl": "deepseek_v3",
    "lfm2-vl": "lfm2", "llama4": "llama4", "minimax_m3_vl": "minimax_m3", "mistral3": "ministral3",
    "muse_spark": "muse_spark", "pixtral": "llama", "qwen3_vl_moe": "qwen3_moe", "kimi_k3": "kimi_k3",
}  # fmt: skip
"""Types whose language model has a config of its own, with that one's type."""


SKIPPED = {"prism_hadamard_qwen35": "its packed weights have no tiny form"}
"""Types that are not tried, with the reason."""


def model_types() -> list[str]:
    """All types that the installed mlx-lm implements in a module of their own."""
    modules = {path.stem for place in mlx_lm.models.__path__ for path in Path(place).glob("*.py")}
    return sorted(name for name in modules if is_supported(name))


def tiny_config(model_type: str) -> dict[str, Any]:
    """The config of a model with a few thousand parameters."""
    known = tiny_models.CONFIGS | tiny_models.REFUSED
    if model_type in known:
        return tiny_models.config_of(model_type)
    if model_type not in NESTED:
        return {**COMMON, **SPECIAL.get(model_type, {}), "model_type": model_type}
    inner = NESTED[model_type]
    text = {**tiny_config(inner)} if inner != model_type else {**COMMON, **SPECIAL.get(inner, {}), "model_type": inner}
    return {"model_type": model_type, "vocab_size": text["vocab_size"], "text_config": text}


@dataclass(frozen=True)
class Outcome:
    """What works with a model type."""

    loads: bool
    splits: bool = False
    batches: bool = False
    reason: str = ""
    """Why it does not load."""


def write_weights(directory: Path, model_type: str, **changed: Any) -> None:
    """Write a model with random weights in mlx-lm's format."""
    config = tiny_config(model_type) | changed
    if "text_config" in config:
        config["text_config"] |= changed
    module = importlib.import_module(f"mlx_lm.models.{model_type}")
    mx.random.seed(0)
    model = module.Model(module.ModelArgs.from_dict(copy.deepcopy(config)))
    if quantization := changed.get("quantization"):
        nn.quantize(model, **quantization)
    weights: Any = tree_flatten(model.parameters() if quantization else tiny_models._noisy(model.parameters()))
    directory.mkdir(exist_ok=True)
    mx.save_safetensors(str(directory / "model.safetensors"), dict(weights), {"format": "mlx"})
    (directory / "config.json").write_text(json.dumps(config))


def alone(directory: Path, prompts: Sequence[Sequence[int]], count: int) -> list[list[int]]:
    """The tokens that mlx-lm generates for each prompt by itself."""
    model, _ = load_model(directory)
    return [
        [
            int(token)
            for token, _ in generate_step(mx.array(list(prompt)), model, max_tokens=count, prefill_step_size=CHUNK)
        ]
        for prompt in prompts
    ]


def try_model(directory: Path, model_type: str) -> Outcome:
    """Load, split and batch a tiny model, and compare all tokens with mlx-lm's.

    Raises:
        AssertionError: tokens differ.
    """
    try:
        write_weights(directory, model_type)
        card = describe_model(directory, ModelId("tests/tiny"))
    except (MeshinferError, RuntimeError, SystemExit) as error:
        return Outcome(loads=False, reason=str(error))
    expected = alone(directory, (*EARLY, *LATE), TOKENS)
    cuts = sorted({card.cut_points[0], card.cut_points[-1]}) if card.cut_points else []
    for chosen in [[], cuts] if cuts else [[]]:
        edges = itertools.pairwise([0, *chosen, card.layer_count])
        seats = [load_seat(directory, start, end, computes_float32=True) for start, end in edges]
        pipeline = LocalPipeline([stepper_of(seat) for seat in seats])
        answers = pipeline.run(TOKENS)
        assert [answers[session] for session in sorted(answers)] == expected, f"{model_type} cut at {chosen}"
    return Outcome(loads=True, splits=bool(cuts), batches=pipeline.max_rows > 1)
