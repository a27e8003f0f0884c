"""The metadata of the tiny models: for each architecture, what gives it the layer pattern of its real models.

Keys lack the architecture's prefix. A function gives one value for each layer.
"""

# pyright: basic

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

VOCABULARY = 288
WIDTH = 64
WINDOW = 16
"""Sliding window. A prompt must be longer, or a wrong window pattern does not show."""
NOTHING = r"$^"


@dataclass(frozen=True)
class Recipe:
    """One tiny model."""

    keys: Mapping[str, Any] = field(default_factory=dict[str, Any])
    layers: int = 4
    having: str = NOTHING
    """Pattern of the rare tensors that real files have."""
    lacking: str = NOTHING
    """Pattern of other optional tensors that real files lack."""


def every(period: int, value: Any, otherwise: Any) -> Callable[[int], Any]:
    """`value` in the last layer of each period."""
    return lambda layer: value if (layer + 1) % period == 0 else otherwise


HEADS, KV_HEADS = "attention.head_count", "attention.head_count_kv"
PATTERN, INDEXERS = "attention.sliding_window_pattern", "attention.indexer.types"

BASE: dict[str, Any] = {
    "vocab_size": VOCABULARY, "context_length": 4096, "embedding_length": WIDTH, "feed_forward_length": 96,
    HEADS: 2, KV_HEADS: 1,
}  # fmt: skip

ON_DEMAND: dict[str, Any] = {
    "attention.layer_norm_epsilon": 1e-5, "attention.layer_norm_rms_epsilon": 1e-5, "post_norm_epsilon": 1e-5,
    "attention.clamp_kqv": 8.0, "attention.scale": 0.2, "use_parallel_residual": True,
    "logit_scale": 0.5, "residual_scale": 0.7, "final_logit_softcapping": 30.0,
    "attention.sliding_window": WINDOW, PATTERN: every(3, False, True), "attention.rope_pattern": every(3, False, True),
    "attention.key_length_swa": 32, "attention.value_length_swa": 32,
    "rope.freq_base_swa": 1000.0, "rope.freq_base_spatial": 1000.0, "rope.dimension_count_swa": 32,
    "rope.dimension_sections": np.array([6, 5, 5, 0], np.int32),
    "leading_dense_block_count": 1, "interleave_moe_layer_step": 2, "moe_latent_size": 32, "router_hidden_size": 32,
    "expert_feed_forward_length": 32, "expert_shared_feed_forward_length": 32, "expert_shared_count": 1,
    "expert_gating_func": 2, "expert_weights_scale": 1.5, "expert_weights_norm": True,
    "expert_group_scale": 0.5, "experts_per_group": 2, "swiglu_clamp_exp": lambda layer: 1.0 + layer,
    "activation.situ_beta": 4.0, "activation.situ_linear_beta": 25.0, "attn_res.block_size": 2,
    "attention.q_lora_rank": 32, "attention.kv_lora_rank": 32,
    "attention.indexer.head_count": 2, "attention.indexer.key_length": 64, "attention.indexer.top_k": 16,
    "attention.indexer.block_size": 4, "attention.indexer.local_blocks": 1, "attention.indexer.kpool": 4,
    "hyper_connection.count": 4, "hyper_connection.sinkhorn_iterations": 3, "hyper_connection.epsilon": 1e-6,
    "hyper_connection.magnitude": 2.0, "hyper_connection.low_rank": 8,
    "ssm.conv_kernel": 4, "ssm.inner_size": 128, "ssm.state_size": 32, "ssm.time_step_rank": 4, "ssm.group_count": 2,
    "ssm.norm_epsilon": 1e-5, "kda.head_dim": 32, "kda.gate_lower_bound": -5.0, "shortconv.l_cache": 3,
    "full_attention_interval": 4,
    "wkv.head_size": 32, "time_mix_extra_dim": 8, "time_decay_extra_dim": 8, "attention.decay_lora_rank": 8,
    "attention.iclr_lora_rank": 8, "attention.value_residual_mix_lora_rank": 8,
    "xielu.alpha_n": lambda layer: 0.5 + layer / 4, "xielu.alpha_p": lambda layer: 0.2 + layer / 4,
    "xielu.beta": lambda _: 0.5, "xielu.eps": lambda _: -1e-6,
}  # fmt: skip

MHA = {KV_HEADS: 2}
HEAD_SIZE = {"attention.key_length": 32, "attention.value_length": 32}
MOE = {"expert_count": 4, "expert_used_count": 2}
SIZED_MOE = MOE | {"expert_feed_forward_length": 32, "expert_shared_feed_forward_length": 32}
DENSE_FIRST = MOE | {"leading_dense_block_count": 2}
SIGMOID = {"expert_gating_func": 2}
WINDOWS = {"attention.sliding_window": WINDOW}
MTP = {"nextn_predict_layers": 1}
MLA = {
    "attention.key_length": 64, "attention.value_length": 32, "rope.dimension_count": 32,
    "attention.key_length_mla": 48, "attention.value_length_mla": 16, "attention.kv_lora_rank": 32,
    "attention.q_lora_rank": 32,
}  # fmt: skip
DELTA_NET = HEAD_SIZE | {"full_attention_interval": 4}
HYBRID = HEAD_SIZE | {KV_HEADS: every(3, 1, 0)}
KDA = MLA | DENSE_FIRST | {KV_HEADS: every(4, 1, 0), "leading_dense_block_count": 1}
GRANITE = {"embedding_scale": 3.0, "residual_scale": 0.7, "attention.scale": 0.2, "logit_scale": 2.0}
NO_ATTENTION = {HEADS: 0, KV_HEADS: None}
NEMOTRON_LAYERS = "MFM*FMFM*F"
"""Mamba, attention or feed-forward: each layer has only one of them."""
NEMOTRON = HEAD_SIZE | {
    KV_HEADS: lambda layer: int(NEMOTRON_LAYERS[layer % 10] == "*"),
    "feed_forward_length": lambda layer: 96 * (NEMOTRON_LAYERS[layer % 10] == "F"),
    "attention.layer_norm_rms_epsilon": 1e-5,
}
GEMMA4 = {
    PATTERN: every(3, False, True), KV_HEADS: every(3, 1, 2), "embedding_length_per_layer_input": 0,
    "attention.key_length": 64, "attention.value_length": 64, "rope.dimension_count_swa": 32,
    "attention.shared_kv_layers": 0, "final_logit_softcapping": 30.0, "rope.freq_base_swa": 1000.0,
}  # fmt: skip
GEMMA4_EXPERTS = r"_exps|gate_inp|norm_[12]\."
DEEPSEEK4 = MOE | {
    "attention.key_length": 128, "attention.value_length": 128, "rope.dimension_count": 32, "expert_gating_func": 4,
    "attention.output_group_count": 2, "attention.output_lora_rank": 32, "attention.compress_rope_freq_base": 160000.0,
    "attention.indexer.top_k": 4,
}  # fmt: skip
NGRAMS = {"ple.ngram_size": 3, "ple.heads_per_ngram": 2, "embedding_length_per_layer_input": 16}
INKLING = MOE | {
    "attention.relative_length": 4, "attention.relative_extent": 16, "attention.qk_clip": 4.0,
    "attention.relative_clip": 1.0, "attention.log_scale_floor": 4, "attention.log_scale_alpha": 0.1,
    "vocab_size": VOCABULARY + 32, "vocab_size_unpadded": VOCABULARY, "shortconv.l_cache": 4,
}  # fmt: skip

_PLAIN = """arcee apertus bitnet chatglm codeshell command-r deci ernie4_5 exaone falcon gemma glm4 hunyuan-dense
    hunyuan_vl internlm2 jais2 llama maincoder minicpm mistral3 nemotron olmo openelm pangu-embedded phi2 phi3 plamo
    qwen2vl qwen3 qwen3vl refact seed_oss sensenova_u1 stablelm starcoder2 talkie mpt"""
_MHA = "baichuan bloom cogvlm gpt2 gptneox jais orion qwen starcoder xverse"
_MOE = "arctic dbrx grok phimoe"
_SIZED_MOE = "hunyuan-moe qwen3moe qwen3vlmoe grovemoe"
_DENSE_FIRST = "bailingmoe bailingmoe2 deepseek deepseek2-ocr"

RECIPES: dict[str, Recipe] = {
    **{name: Recipe() for name in _PLAIN.split()},
    **{name: Recipe(MHA) for name in _MHA.split()},
    **{name: Recipe(MOE) for name in _MOE.split()},
    **{name: Recipe(SIZED_MOE) for name in _SIZED_MOE.split()},
    **{name: Recipe(DENSE_FIRST | MHA, 5) for name in _DENSE_FIRST.split()},
    "llama+3": Recipe(having="rope_freqs", lacking="^output.weight"),
    "llama+moe": Recipe(MOE),
    "qwen2": Recipe(having=r"attn_[qkv]\.bias"),
    "qwen2moe": Recipe(SIZED_MOE),
    "minimax-m2": Recipe(MOE | SIGMOID),
    "dots1": Recipe(DENSE_FIRST | MHA | SIGMOID, 5),
    "paddleocr": Recipe({"rope.dimension_sections": ON_DEMAND["rope.dimension_sections"]}),
    "olmoe": Recipe(MOE | MHA),
    "phi3+long": Recipe({"rope.scaling.original_context_length": 32}, having="rope_factors"),
    "smollm3": Recipe(layers=12),
    "nanbeige": Recipe(),
    "nanbeige+loops": Recipe({"num_loops": 2}),
    "granite": Recipe(GRANITE),
    "graniteswitch": Recipe(GRANITE | {
        "adapters.count": 2, "adapters.lora_rank": 32, "adapters.token_ids_activate": np.array([10, 11], np.int32),
        "adapters.token_ids_substitute": np.array([20, 21], np.int32)}),
    "granitemoe": Recipe(GRANITE | MOE),
    "hy_v3": Recipe(SIZED_MOE, lacking=r"blk\.0\..*(exp|gate_inp)|blk\.[1-9]\.ffn_(gate|up|down)\."),
    "k2-horizon": Recipe(DENSE_FIRST | {"attention.value_expert_count": 2, "attention.value_expert_used_count": 1}, 5),
    "ernie4_5-moe": Recipe(DENSE_FIRST, 6),
    "glm4moe": Recipe(DENSE_FIRST | MTP, 5),
    "minimax-m3": Recipe(DENSE_FIRST | {"attention.indexer.head_count": 1, "attention.indexer.top_k": 4}, 5),
    "hrm_text": Recipe(MHA | {"hrm.layers_per_stack": 1, "hrm.h_cycles": 2, "hrm.l_cycles": 2}, 6),
    # Sliding windows
    "afmoe": Recipe(DENSE_FIRST | WINDOWS, 12),
    "beam": Recipe(MOE, 6),
    "cohere2": Recipe(layers=8),
    "cohere2moe": Recipe(MOE | {"attention.layer_norm_rms_epsilon": 1e-5}, 8),
    "domynedge": Recipe({"attention.key_length": 64, "attention.value_length": 64, "attention.key_length_swa": 32,
                         "attention.value_length_swa": 32}, 6),
    "exaone4": Recipe(),
    "exaone4+32b": Recipe(WINDOWS, 64),
    "exaone-moe": Recipe(DENSE_FIRST | {"expert_shared_count": 1}, 8),
    "flint": Recipe(MOE, 6),
    "gemma2": Recipe(WINDOWS, 8),
    "gemma2+27b": Recipe(WINDOWS | {"attention.key_length": 64, "attention.value_length": 64}, 46),
    "gemma3": Recipe(WINDOWS, 8, lacking="^output.weight"),
    "gemma3+27b": Recipe(WINDOWS | {"attention.key_length": 64, "attention.value_length": 64}, 62),
    "gemma3n": Recipe(layers=25),
    "gemma4": Recipe(GEMMA4, 6, lacking=GEMMA4_EXPERTS + r"|blk\.[25]\.attn_v\.|^output.weight"),
    "gemma4+moe": Recipe(GEMMA4 | MOE | {"expert_feed_forward_length": 32}, 6, having=r"(gate_inp|down_exps)\.scale"),
    "gemma4+e4b": Recipe(GEMMA4 | {KV_HEADS: 1, "embedding_length_per_layer_input": 32, "attention.shared_kv_layers": 3},
                         9, lacking=GEMMA4_EXPERTS),
    "gpt-oss": Recipe(MOE | {"expert_feed_forward_length": 64}, 8, having=r"attn_[qkv]\.bias"),
    "granite_swa": Recipe(GRANITE, 6),
    "kolibri1": Recipe(MOE, 6),
    "laguna": Recipe(MOE | WINDOWS, 8),
    "limite": Recipe({"mudd.feed_forward_length": 8, "mudd.tap_count": 2,
                      "mudd.tap_indices": np.array([-1] * 8 + [0, 2, 1, 3], np.int32)}, 6),
    "llama4": Recipe(MOE, 12),
    "maion-coder": Recipe(MOE, 6),
    "maple": Recipe(MOE, 6),
    "mellum": Recipe(MOE | WINDOWS, 8),
    "mimo2": Recipe(MOE, 6, lacking=r"blk\.0\..*(exp|gate_inp)|blk\.[1-9]\.ffn_(gate|up|down)\."),
    "muse-glimmer": Recipe(layers=8),
    "muse-spark": Recipe(SIZED_MOE, 6),
    "olmo2": Recipe(WINDOWS, 8),
    "plamo3": Recipe(WINDOWS, 10),
    "ricursive": Recipe({"embedding_scale": 3.0}, 7),
    "smallthinker": Recipe(SIZED_MOE | WINDOWS | SIGMOID, 24),
    "spark2_5": Recipe(layers=6),
    "step35": Recipe(SIZED_MOE, 6, lacking=r"blk\.0\..*(exp|gate_inp)|blk\.[1-9]\.ffn_(gate|up|down)\."),
    # Latent attention
    "deepseek2": Recipe(MLA | DENSE_FIRST, 5),
    "deepseek2+lite": Recipe(MLA | DENSE_FIRST | {"attention.q_lora_rank": None}, 27),
    "deepseek2+long": Recipe(MLA | DENSE_FIRST, 29),  # a stage of 26 or 27 layers must not count as a Lite model
    "deepseek32": Recipe(MLA | DENSE_FIRST, 5),
    "dots3note": Recipe(MLA | MOE | {
        INDEXERS: every(3, 1, 0), "attention.kv_lora_rank_swa": 64, "attention.key_length_swa": 96,
        "attention.value_length_swa": 64, "attention.key_length_mla_swa": 48, "attention.value_length_mla_swa": 16}, 9),
    "glm-dsa": Recipe(MLA | DENSE_FIRST | MTP, 5),
    "glm-dsa+shared": Recipe(MLA | DENSE_FIRST | {INDEXERS: lambda layer: int(layer % 3 == 0)}, 9),
    "glm-dsa+5.2": Recipe(MLA | DENSE_FIRST | {"context_length": 2**20}, 10),
    "hy_v4": Recipe(MLA | SIGMOID | DENSE_FIRST | {
        INDEXERS: lambda layer: int(layer % 2 == 0), "attention.indexer.head_count": 2,
        "attention.indexer.key_length": 64, "attention.indexer.top_k": 16}, 6),
    "minicpm3": Recipe(MHA | {"rope.dimension_count": 16}),
    "mistral4": Recipe(MLA | DENSE_FIRST, 5),
    "mistral-large4": Recipe(MLA | DENSE_FIRST | {
        "attention.rope_pattern": [1, 1, 0, 0, 1, 1], INDEXERS: [1, 0, 1, 1, 1, 0],
        "attention.kv_source_map": [0, 1, 2, 2, 4, 5]}, 6),
    "plm": Recipe(MHA | {"rope.dimension_count": 16, "attention.key_length": 48, "attention.value_length": 32}),
    "xing4_0": Recipe(MLA | DENSE_FIRST, 5),
    "deepseek4": Recipe(DEEPSEEK4 | {"attention.compress_ratios": lambda layer: 0 if layer < 2 or layer > 6 else 128 if layer % 2 else 4,
                                     "hash_layer_count": 3}, 8),
    "deepseek41": Recipe(DEEPSEEK4 | NGRAMS | {
        "attention.compress_ratios": [0, 0, 2, 2, 2, 2, 1, 1], "hash_layer_count": 0,
        "attention.kv_source_layers": [2, 4, 6], "attention.indexer.source_layers": [2, 4, 6, 7],
        "attention.indexer.candidate_source_layer": np.int32(6), "attention.indexer.candidate_top_k_blocks": 4,
        "attention.indexer.candidate_block_size": 4,
        "ple.layers": [1, 4], "ple.layer_multipliers": np.array([3, 5, 7, 11, 13, 17], np.uint64),
        "ple.head_offsets": np.array([0, 100, 200, 300] * 2, np.uint64),
        "ple.head_vocab_sizes": np.array([61, 67, 71, 73, 79, 83, 89, 97], np.uint64),
        "engram.pad_token_id": 2, "engram.token_map": np.arange(VOCABULARY, dtype=np.int32) % 200}, 8),
    # Recurrent states
    "mamba": Recipe(NO_ATTENTION),
    "mamba2": Recipe(NO_ATTENTION),
    "rwkv6": Recipe(NO_ATTENTION | {"rescale_every_n_layers": 2}, 6, lacking=r"time_mix_lerp_[wkvrg]\."),
    "rwkv6qwen2": Recipe({"token_shift_count": 1, "attention.layer_norm_rms_epsilon": 1e-5}, lacking="time_mix_first"),
    "rwkv7": Recipe(NO_ATTENTION | {"attention.gate_lora_rank": 8, "attention.layer_norm_epsilon": 1e-5}),
    "arwkv7": Recipe({"token_shift_count": 1, "attention.gate_lora_rank": 8, "attention.layer_norm_rms_epsilon": 1e-5},
                     having="time_mix_ln"),
    "falcon-h1": Recipe(),
    "granitehybrid": Recipe(HYBRID | GRANITE | MOE, 6),
    "jamba": Recipe(HYBRID | MOE, 6),
    "plamo2": Recipe(HYBRID | {"ssm.group_count": 0}, 6),
    "nemotron_h": Recipe(NEMOTRON, 10),
    "nemotron_h_moe": Recipe(NEMOTRON | SIZED_MOE, 10, lacking="ffn_latent"),
    "nemotron_h_moe+latent": Recipe(NEMOTRON | SIZED_MOE | {"moe_latent_size": 32}, 10),
    "nemotron_h_moe+mtp": Recipe(NEMOTRON | SIZED_MOE | MTP | {KV_HEADS: [*(int(each == "*") for each in NEMOTRON_LAYERS), 1],
                                 "feed_forward_length": [*(96 * (each == "F") for each in NEMOTRON_LAYERS), 96]},
                                 10, lacking="ffn_latent"),
    "metis16": Recipe(HEAD_SIZE | MOE | {
        KV_HEADS: every(2, 1, 0), "metis.pass_count": 2, "metis.memory_length": 32, "metis.route_length": 16,
        "attention.pass_lora_rank": 8, "metis.continuation_logit_limit": 4.0}, 8),
    "lfm2": Recipe(HYBRID, 7),
    "lfm2+window": Recipe(HYBRID | WINDOWS, 9),
    "lfm2moe": Recipe(HYBRID | DENSE_FIRST, 7),
    "lfm3": Recipe(HYBRID | {PATTERN: lambda layer: layer % 6 == 2}, 12),
    "zaya1": Recipe(MOE | MHA | {"expert_used_count": 1, "ssm.conv_kernel": 2}),
    "minimax-01": Recipe(MOE | {"full_attention_interval": 3}, 6),
    "qwen3next": Recipe(DELTA_NET | SIZED_MOE, 8, lacking=r"ssm_in\."),
    "qwen3vl+deepstack": Recipe({"n_deepstack_layers": 2}, 5),
    "qwen35": Recipe(DELTA_NET, 8),
    "qwen35+mtp": Recipe(DELTA_NET | MTP, 8),
    "qwen35moe": Recipe(DELTA_NET | SIZED_MOE, 8),
    "clover_moe": Recipe(DELTA_NET | MOE, 8),
    "qwen4exp": Recipe(DELTA_NET | SIZED_MOE | NGRAMS | {
        "attention.compress_ratios": every(4, 4, 0), "attention.indexer.key_length": 32,
        "ple.layers": [1], "ple.conv_kernel": 4, "ple.eos_token_id": 2,
        "ple.layer_multipliers": np.array([3, 5, 7], np.uint64), "ple.head_offsets": np.array([0, 100, 200, 300], np.uint64),
        "ple.head_vocab_sizes": np.array([79, 83, 89, 97], np.uint64)}, 12),
    "bailingmoe3": Recipe(KDA, 8),
    "kimi-linear": Recipe(KDA, 8),
    "kimi-k3": Recipe(KDA | {"expert_latent_length": 32}, 8),
    "kimi-k31": Recipe(KDA | {"expert_latent_length": 32}, 8),
    "glm5-next": Recipe(KDA | {"attention.key_length": 32, "rope.dimension_count": 0, "kda.gate_lower_bound": -5.0}, 12),
    "inkling2": Recipe(INKLING, 6),
    "inkling2_loop": Recipe(INKLING | {"loop.start": 2, "loop.end": 6, "loop.count": 3, "loop.gate_rank": 8}, 8),
}  # fmt: skip
"""By architecture, or `architecture+variant` where real models of one architecture differ in their structure."""


def _variant(name: str, keys: Mapping[str, Any], layers: int = 0) -> Recipe:
    return replace(RECIPES[name], keys={**RECIPES[name].keys, **keys}, layers=layers or RECIPES[name].layers)


# The layer patterns of the published models, where far layers depend on each other.
RECIPES["deepseek41+flash"] = _variant("deepseek41", {
    "attention.compress_ratios": [0] * 2 + [2] * 18 + [1] * 20, "attention.kv_source_layers": [2, 8, 14, 20],
    "attention.indexer.source_layers": [2, 8, 14, 20, 24, 28, 32, 36],
    "attention.indexer.candidate_source_layer": np.int32(20), "ple.layers": [1, 14]}, 40)  # fmt: skip
RECIPES["inkling2_loop+mini"] = _variant(
    "inkling2_loop", {"loop.start": 6, "loop.end": 18, "attn_res.block_size": 3}, 24
)
# Their published files have an MTP block after the layers. DeepSeek-V4's may name one without having it.
for _name in ("deepseek2", "deepseek32", "deepseek4", "glm5-next", "qwen35moe", "qwen3next", "qwen4exp"):
    RECIPES[f"{_name}+mtp"] = _variant(_name, MTP)
