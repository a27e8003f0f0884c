"""Records `checkpoints.json`: `python tests/engine/mlx/makers/record.py`, with torch and transformers installed."""

from __future__ import annotations

import json
import random
import tempfile
from pathlib import Path
from typing import Any

import checkpoints as kit  # the package `tests` needs pytest
import torch
import transformers
from safetensors import safe_open

SIZES: dict[str, Any] = {
    "vocab_size": kit.VOCABULARY, "hidden_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "intermediate_size": 128, "max_position_embeddings": 512, "tie_word_embeddings": False,
    "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip
EXPERTS = {**SIZES, "num_local_experts": 4, "num_experts_per_tok": 2}
QWEN = {**SIZES, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 96, "head_dim": 64}
LINEAR: dict[str, Any] = {
    **QWEN, "shared_expert_intermediate_size": 64, "linear_num_value_heads": 4, "linear_num_key_heads": 2,
    "linear_key_head_dim": 32, "linear_value_head_dim": 32, "full_attention_interval": 2,
    "layer_types": ["linear_attention", "full_attention"],
}  # fmt: skip
LATENT: dict[str, Any] = {
    **SIZES, "num_key_value_heads": 4, "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64,
    "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1, "kv_lora_rank": 128, "q_lora_rank": 64,
    "qk_nope_head_dim": 64, "qk_rope_head_dim": 16, "v_head_dim": 64,
}  # fmt: skip
QWEN_VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 256, "patch_size": 2, "num_position_embeddings": 4}  # fmt: skip
LLAMA_VISION: dict[str, Any] = {
    "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 64, "image_size": 8,
    "patch_size": 2, "vision_output_dim": 16, "projector_input_dim": 16, "projector_output_dim": 16,
}  # fmt: skip


def rope(**further: Any) -> dict[str, Any]:
    return {"rope_parameters": {"rope_type": "default", "rope_theta": 10000.0, **further}}


FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "granitemoe": ("GraniteMoeForCausalLM", {**EXPERTS, "attention_multiplier": 0.125}),
    "granitemoehybrid": ("GraniteMoeHybridForCausalLM", {
        **EXPERTS, "attention_multiplier": 0.125, "shared_intermediate_size": 64, "layer_types": ["mamba", "attention"],
        "mamba_n_heads": 8, "mamba_d_head": 64, "mamba_d_state": 16, "position_embedding_type": "nope",
    }),
    "qwen3_moe": ("Qwen3MoeForCausalLM", QWEN),
    "qwen3_5_moe": ("Qwen3_5MoeForConditionalGeneration", {
        "text_config": LINEAR | rope(mrope_section=[3, 3, 2], partial_rotary_factor=0.25), "vision_config": QWEN_VISION,
    }),
    "qwen3_vl_moe": ("Qwen3VLMoeForConditionalGeneration", {
        "text_config": QWEN | rope(mrope_section=[12, 10, 10]), "vision_config": QWEN_VISION | {"deepstack_visual_indexes": []},
    }),
    "llama4": ("Llama4ForConditionalGeneration", {
        "text_config": {**EXPERTS, "num_experts_per_tok": 1, "intermediate_size_mlp": 128, "head_dim": 64, "num_hidden_layers": 4},
        "vision_config": LLAMA_VISION,
    }),
    "mistral4": ("Mistral4ForCausalLM", LATENT),
    "deepseek_v3": ("DeepseekV3ForCausalLM", LATENT),
    "glm4_moe_lite": ("Glm4MoeLiteForCausalLM", LATENT),
    "llama": ("LlamaForCausalLM", SIZES | rope(
        rope_type="llama3", rope_theta=50.0, factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_max_position_embeddings=16,
    )),
    "phi3": ("Phi3ForCausalLM", SIZES | {"original_max_position_embeddings": 256} | rope(
        rope_type="longrope", short_factor=[2.0] * 32, long_factor=[2.0] * 32,
    )),
    "smollm3": ("SmolLM3ForCausalLM", SIZES),
    "mixtral": ("MixtralForCausalLM", EXPERTS),
    "gpt2": ("GPT2LMHeadModel", {"vocab_size": kit.VOCABULARY, "n_embd": 256, "n_layer": 2, "n_head": 4, "n_positions": 64}),
    "dbrx": ("DbrxForCausalLM", {
        "vocab_size": kit.VOCABULARY, "d_model": 256, "n_layers": 2, "n_heads": 4, "max_seq_len": 512,
        "ffn_config": {"ffn_hidden_size": 128, "moe_num_experts": 4, "moe_top_k": 2},
        "attn_config": {"kv_n_heads": 2, "clip_qkv": 8.0, "rope_theta": 10000.0},
    }),
}  # fmt: skip


def record(class_name: str, settings: dict[str, Any], directory: Path) -> dict[str, Any]:
    model_class = getattr(transformers, class_name)
    model_class(model_class.config_class(**settings)).to(torch.bfloat16).save_pretrained(directory / "saved")
    config = json.loads((directory / "saved" / "config.json").read_bytes())
    with safe_open(directory / "saved" / "model.safetensors", "pt") as file:
        parts = {name: file.get_slice(name) for name in sorted(file.keys())}
        tensors = {name: " ".join(map(str, [part.get_dtype(), *part.get_shape()])) for name, part in parts.items()}
    model = model_class.from_pretrained(
        kit.write_checkpoint(directory / "seeded", config, tensors), dtype=torch.float32
    )
    # The lengths vary, because GPT-2's tokens depend mostly on their positions.
    prompts = (random.Random(seed).choices(range(3, kit.VOCABULARY), k=21 + seed % 16) for seed in range(5000))
    clear = next(filter(None, (clear_continuation(model, prompt) for prompt in prompts)))
    return {"config": config, "tensors": tensors, **clear}


def clear_continuation(model: Any, prompt: list[int]) -> dict[str, Any] | None:
    """The greedy tokens and their margins. None if one of the first is a near tie."""
    tokens, margins = list[int](), list[float]()
    for _ in range(kit.TOKENS):
        with torch.no_grad():
            best = model(input_ids=torch.tensor([prompt + tokens]), use_cache=False).logits[0, -1].topk(2)
        tokens.append(int(best.indices[0]))
        margins.append(round(float(best.values[0] - best.values[1]), 3))
        if min(margins[: kit.CLEAR_TOKENS]) < kit.CLEAR_MARGIN:
            return None
    return {"prompt": prompt, "tokens": tokens, "margins": margins}


def main() -> None:
    lines: list[str] = []
    for family, (class_name, settings) in FAMILIES.items():
        with tempfile.TemporaryDirectory() as directory:
            found = record(class_name, settings, Path(directory))
        lines.append(f'"{family}":{json.dumps(found, separators=(",", ":"))}')
    kit.FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    main()
