"""The configs of the 15 most used open models of December 2026, at their full size.

They have the settings that determine a model's structure, without those of quantisation. `source` says where the values are
from: public copies of the model's config.json on GitHub, a copy for a sibling of the same type, or a library's defaults.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple


class RealConfig(NamedTuple):
    source: Literal["real", "sibling", "defaults"]
    config: dict[str, Any]


_LINEAR: dict[str, Any] = {
    "full_attention_interval": 4, "head_dim": 256, "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128,
    "linear_value_head_dim": 128, "linear_num_key_heads": 16, "max_position_embeddings": 262144, "rms_norm_eps": 1e-6,
    "partial_rotary_factor": 0.25, "tie_word_embeddings": False,
}  # fmt: skip
_QWEN3_5: dict[str, Any] = {
    **_LINEAR, "vocab_size": 248320, "eos_token_id": 248044, "mtp_num_hidden_layers": 1,
    "rope_parameters": {"mrope_interleaved": True, "mrope_section": [11, 11, 10], "partial_rotary_factor": 0.25, "rope_theta": 10000000, "rope_type": "default"},
}  # fmt: skip
_QWEN_VISION: dict[str, Any] = {"depth": 27, "hidden_size": 1152, "intermediate_size": 4304, "num_heads": 16, "patch_size": 16}  # fmt: skip
_DEEPSEEK: dict[str, Any] = {
    "vocab_size": 129280, "num_attention_heads": 64, "num_key_value_heads": 1, "head_dim": 512, "qk_rope_head_dim": 64,
    "o_lora_rank": 1024, "o_groups": 8, "swiglu_limit": 10.0, "max_position_embeddings": 1048576, "rope_theta": 10000,
    "n_shared_experts": 1, "num_experts_per_tok": 6, "scoring_func": "sqrtsoftplus", "routed_scaling_factor": 1.5,
    "sliding_window": 128, "compress_rope_theta": 160000, "index_head_dim": 128, "index_topk": 512, "hc_mult": 4,
    "hc_sinkhorn_iters": 20,
}  # fmt: skip
_YARN: dict[str, Any] = {"factor": 16, "beta_fast": 32, "beta_slow": 1, "original_max_position_embeddings": 65536}
_LINEAR_LAYERS = ["linear_attention"] * 3
_SLIDING, _FULL = "sliding_attention", "full_attention"

REAL_CONFIGS: dict[str, RealConfig] = {
    "Qwen3.6-27B": RealConfig("real", {"model_type": "qwen3_5", "text_config": {
        **_QWEN3_5, "model_type": "qwen3_5_text", "hidden_size": 5120, "intermediate_size": 17408, "num_hidden_layers": 64,
        "layer_types": [*_LINEAR_LAYERS, _FULL] * 16, "linear_num_value_heads": 48, "num_attention_heads": 24,
        "num_key_value_heads": 4, "output_gate_type": "swish",
    }}),
    "Qwen3.6-35B-A3B": RealConfig("real", {"model_type": "qwen3_5_moe", "text_config": {
        **_QWEN3_5, "model_type": "qwen3_5_moe_text", "hidden_size": 2048, "num_hidden_layers": 40,
        "layer_types": [*_LINEAR_LAYERS, _FULL] * 10, "linear_num_value_heads": 32, "num_attention_heads": 16,
        "num_key_value_heads": 2, "num_experts": 256, "num_experts_per_tok": 8, "moe_intermediate_size": 512,
        "shared_expert_intermediate_size": 512,
    }}),
    "Inkling-2-Mini": RealConfig("real", {"model_type": "inkling2_loop", "eos_token_id": 200006, "text_config": {
        "model_type": "inkling2_loop_text", "model_max_length": 1048576, "hidden_size": 2304, "num_hidden_layers": 24,
        "vocab_size": 201024, "unpadded_vocab_size": 200058, "num_attention_heads": 24, "num_key_value_heads": 8,
        "head_dim": 128, "swa_num_attention_heads": 24, "swa_num_key_value_heads": 8, "swa_head_dim": 128, "d_rel": 16,
        "rel_extent": 1024, "log_scaling_n_floor": 8192, "local_layer_ids": [layer for layer in range(24) if layer % 6 != 5],
        "sconv_kernel_size": 4, "sliding_window_size": 1024, "n_layers_per_attn_res_block": 6, "n_routed_experts": 128,
        "num_experts_per_tok": 8, "n_shared_experts": 0, "intermediate_size": 1152,
        "loop_config": {"core_start": 6, "core_end": 18, "num_passes": 3, "gate_rank": 64, "is_varloop": False},
    }}),
    "Qwen3.5-9B": RealConfig("defaults", {"model_type": "qwen3_5", "text_config": {"model_type": "qwen3_5_text"}}),
    "Gemma-4-31B": RealConfig("real", {"model_type": "gemma4", "text_config": {
        "model_type": "gemma4_text", "attention_k_eq_v": True, "enable_moe_block": False, "final_logit_softcapping": 30.0,
        "global_head_dim": 512, "head_dim": 256, "hidden_size": 5376, "intermediate_size": 21504, "num_hidden_layers": 60,
        "layer_types": ([_SLIDING] * 5 + [_FULL]) * 10, "moe_intermediate_size": None, "num_experts": None,
        "top_k_experts": None, "num_attention_heads": 32, "num_global_key_value_heads": 4, "num_key_value_heads": 16,
        "num_kv_shared_layers": 0, "sliding_window": 1024, "tie_word_embeddings": True, "use_double_wide_mlp": False,
        "vocab_size": 262144, "max_position_embeddings": 262144,
        "rope_parameters": {
            _FULL: {"partial_rotary_factor": 0.25, "rope_theta": 1000000.0, "rope_type": "proportional"},
            _SLIDING: {"rope_theta": 10000.0, "rope_type": "default"},
        },
    }}),
    "Qwen3.8-Flash-Next": RealConfig("real", {"model_type": "qwen4_exp", "vision_config": _QWEN_VISION, "text_config": {
        **_QWEN3_5, "model_type": "qwen4_exp_text", "hidden_size": 2560, "num_hidden_layers": 48,
        "layer_types": [*_LINEAR_LAYERS, _FULL] * 12, "linear_num_value_heads": 48, "num_attention_heads": 24,
        "num_key_value_heads": 2, "num_experts": 512, "num_experts_per_tok": 10, "moe_intermediate_size": 640,
        "shared_expert_intermediate_size": 640, "hc_count": 4, "hc_lowrank": 320, "indexer_budget": 2048,
        "indexer_compress_ratio": 4, "indexer_head_dim": 128, "indexer_n_heads": 4, "indexer_kv_heads": 1, "ngram_size": 3,
        "ngram_vocab_size_base": 20000000, "heads_per_ngram": 8, "split_ngram_parts": 128, "ple_layer_ids": [2],
        "ple_embed_dim": 2560, "ple_conv_kernel_size": 4, "output_gate_type": "sigmoid",
    }}),
    "GLM-5.3-Flash": RealConfig("real", {"model_type": "glm5_next", "text_config": {
        "model_type": "glm5_next_text", "hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 45,
        "num_attention_heads": 64, "num_key_value_heads": 64, "head_dim": 0, "q_lora_rank": 1536, "kv_lora_rank": 512,
        "qk_nope_head_dim": 256, "qk_rope_head_dim": 0, "v_head_dim": 256, "vocab_size": 154880,
        "linear_attn_config": {"num_heads": 64, "head_dim": 128, "short_conv_kernel_size": 4, "gate_lower_bound": -5.0},
        "layer_types": [*_LINEAR_LAYERS, "deepseek_sparse_attention"] * 11 + ["linear_attention"],
        "mlp_layer_types": ["dense"] * 3 + ["sparse"] * 42, "indexer_types": ["full"] * 45, "n_routed_experts": 288,
        "n_shared_experts": 1, "num_experts_per_tok": 8, "moe_intermediate_size": 2048, "hc_mult": 4,
        "hc_sinkhorn_iters": 20, "index_head_dim": 128, "index_n_heads": 32, "index_topk": 2048, "index_kpool": 4,
        "max_position_embeddings": 1048576,
    }}),
    "DeepSeek-V4-Flash": RealConfig("real", {
        **_DEEPSEEK, "model_type": "deepseek_v4", "hidden_size": 4096, "num_hidden_layers": 43, "num_hash_layers": 3,
        "moe_intermediate_size": 2048, "n_routed_experts": 256, "q_lora_rank": 1024, "index_n_heads": 64,
        "rope_scaling": {**_YARN, "type": "yarn"}, "compress_ratios": [0, 0, *[4, 128] * 20, 4, 0],
    }),
    "DeepSeek-V4.1-Flash": RealConfig("real", {"model_type": "deepseek_v41", "text_config": {
        **_DEEPSEEK, "model_type": "deepseek_v41_text", "hidden_size": 5120, "num_hidden_layers": 40,
        "moe_intermediate_size": 2304, "n_routed_experts": 384, "q_lora_rank": 1280, "index_n_heads": 32,
        "rope_scaling": {**_YARN, "rope_type": "yarn"}, "compress_ratios": [0] * 2 + [2] * 18 + [1] * 20 + [0] * 3,
        "kv_source_layer_ids": [2, 8, 14, 20], "index_source_layer_ids": [2, 8, 14, 20, 24, 28, 32, 36],
        "candidate_source_layer_id": 20, "candidate_topk_blocks": 2048, "candidate_block_size": 8,
        "engram_layer_ids": [1, 14], "engram_num_embeddings": [384006168, 384016682], "engram_max_ngram_size": 4,
        "engram_vocab_size": 16000000, "engram_n_heads": 8, "engram_head_dim": 256, "engram_compressed_vocab_size": 99092,
    }}),
    "gpt-oss-20b": RealConfig("real", {
        "model_type": "gpt_oss", "attention_bias": True, "head_dim": 64, "hidden_size": 2880, "intermediate_size": 2880,
        "layer_types": [_SLIDING, _FULL] * 12, "num_hidden_layers": 24, "num_attention_heads": 64, "num_key_value_heads": 8,
        "num_experts_per_tok": 4, "num_local_experts": 32, "rms_norm_eps": 1e-5, "rope_theta": 150000, "sliding_window": 128,
        "rope_scaling": {"beta_fast": 32.0, "beta_slow": 1.0, "factor": 32.0, "original_max_position_embeddings": 4096, "rope_type": "yarn", "truncate": False},
        "vocab_size": 201088, "max_position_embeddings": 131072,
    }),
    "Qwen3-Coder-30B-A3B": RealConfig("sibling", {  # Qwen3-Coder-480B-A35B
        "model_type": "qwen3_moe", "decoder_sparse_step": 1, "head_dim": 128, "hidden_size": 6144, "intermediate_size": 8192,
        "mlp_only_layers": [], "moe_intermediate_size": 2560, "norm_topk_prob": True, "num_attention_heads": 96,
        "num_experts": 160, "num_experts_per_tok": 8, "num_hidden_layers": 62, "num_key_value_heads": 8, "rms_norm_eps": 1e-6,
        "rope_theta": 10000000, "tie_word_embeddings": False, "vocab_size": 151936, "max_position_embeddings": 262144,
    }),
    "Qwen3-Coder-Next": RealConfig("sibling", {  # Qwen3-Next-80B-A3B
        **_LINEAR, "model_type": "qwen3_next", "decoder_sparse_step": 1, "hidden_size": 2048, "intermediate_size": 5120,
        "linear_num_value_heads": 32, "mlp_only_layers": [], "moe_intermediate_size": 512, "norm_topk_prob": True,
        "num_attention_heads": 16, "num_experts": 512, "num_experts_per_tok": 10, "num_hidden_layers": 48,
        "num_key_value_heads": 2, "rope_theta": 10000000, "shared_expert_intermediate_size": 512, "vocab_size": 151936,
    }),
    "Nemotron-3-Nano-30B-A3B": RealConfig("real", {
        "model_type": "nemotron_h", "attention_bias": False, "conv_kernel": 4, "head_dim": 128, "hidden_size": 2688,
        "hybrid_override_pattern": "MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME", "intermediate_size": 1856,
        "layer_norm_epsilon": 1e-5, "mamba_head_dim": 64, "mamba_num_heads": 64, "mamba_proj_bias": False, "mlp_bias": False,
        "moe_intermediate_size": 1856, "moe_shared_expert_intermediate_size": 3712, "n_group": 1, "n_groups": 8,
        "n_routed_experts": 128, "n_shared_experts": 1, "norm_topk_prob": True, "num_attention_heads": 32,
        "num_experts_per_tok": 6, "num_hidden_layers": 52, "num_key_value_heads": 2, "routed_scaling_factor": 2.5,
        "ssm_state_size": 128, "time_step_max": 0.1, "time_step_min": 0.001, "topk_group": 1, "use_bias": False,
        "use_conv_bias": True, "vocab_size": 131072, "max_position_embeddings": 262144,
    }),
    "Muse-Glimmer-30B": RealConfig("defaults", {"model_type": "muse_glimmer"}),
    "LFM2.5-1.2B": RealConfig("real", {
        "model_type": "lfm2", "block_auto_adjust_ff_dim": True, "block_dim": 2048, "block_ffn_dim_multiplier": 1.0,
        "block_multiple_of": 256, "conv_L_cache": 3, "conv_bias": False, "full_attn_idxs": None, "hidden_size": 2048,
        "intermediate_size": 12288, "layer_types": [_FULL if layer in (2, 5, 8, 10, 12, 14) else "conv" for layer in range(16)],
        "norm_eps": 1e-5, "num_attention_heads": 32, "num_hidden_layers": 16, "num_key_value_heads": 8,
        "rope_parameters": {"rope_theta": 1000000.0, "rope_type": "default"}, "tie_word_embeddings": True,
        "vocab_size": 65536, "max_position_embeddings": 128000,
    }),
}  # fmt: skip
