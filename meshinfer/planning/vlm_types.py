"""The chat models of the pinned mlx-vlm that run without an adapter (`engine.mlx.vlm.general`).

The agent and the planner read this list, so that they need not import mlx-vlm. mlx-vlm also has encoders, detectors and
diffusion models, which a config does not tell apart from chat models. `tests/engine/mlx/vlm/test_every_type.py` compares
each listed type with mlx-vlm, and fails if mlx-vlm has a type that is not classified.
"""

from __future__ import annotations

_GENERAL_TYPES = frozenset({
    "aya_vision", "cohere2_moe", "cohere_compass", "deepseek_vl_v2", "deepseekocr", "deepseekocr_2", "dots_ocr", "ergo",
    "ernie4_5_moe_vl", "ernie5_5_moe", "falcon_ocr", "fastvlm", "flint", "glm4v", "glm4v_moe", "glm_ocr", "got",
    "granite4_vision", "granite_docling", "granite_vision", "hrm_text", "hunyuan_vl", "hy_v4", "idefics2", "inkling",
    "internvl", "internvl_chat", "jina_vlm", "k2_horizon", "kolibri1", "lfm2_vl", "lfm3", "lfm3_vl",
    "limite", "llava_bunny", "llava_next", "llava_onevision", "llmjpvl", "locateanything", "longcat_flash_sparse",
    "mage_vl", "mimo_v2", "minicpm5_moe", "minicpm_ocr", "minicpmo", "minicpmv4_6", "minicpmv4_7", "minimax_m3",
    "mistral5", "mistral_large3", "mistral_large4", "molmo", "molmo2", "molmo3", "molmo_point", "moondream2",
    "moondream3", "multi_modality", "nemotron_h_nano_omni", "omoikane", "oxr", "paddleocr_vl", "phi3_v", "phi4_siglip",
    "phi4mm", "plamo2vl", "qwen3_5_moe_text", "qwen3_5_text", "qwen3_omni_moe", "raon1_mini", "ricursive",
    "sensenova_loop", "step3p7", "unlimited_svg", "xing4_0", "youtu_vl", "z1t", "zaya1_vl",
})  # fmt: skip
"""The model types that run with mlx-vlm's own code, without an adapter. Each names a package in `mlx_vlm.models`."""

_OWN_ATTENTION_TYPES = frozenset({
    "ernie5_5_moe", "hy_v4", "inkling", "longcat_flash_sparse", "minimax_m3", "mistral5", "mistral_large3",
    "mistral_large4", "omoikane", "raon1_mini", "xing4_0", "youtu_vl", "z1t", "zaya1_vl",
})  # fmt: skip
"""The `_GENERAL_TYPES` that may hold a full attention score matrix: in an indexer, a bias or unfused attention."""

REFUSED_TYPES = {
    "mllama": "attends to later tokens in mlx-vlm if a prompt has no image",
    "paligemma": "attends to its whole prompt in both directions, so that a prefill cannot have chunks",
    "unlimited_ocr": "keeps only a window of all that follows its first prompt",
    **dict.fromkeys(("lfm3_audio", "lfm3_omni"), "is a speech model"),
    **dict.fromkeys(("florence2", "nemotron_parse", "nemotron_parse_v3_5"), "has an encoder and a decoder"),
    **dict.fromkeys(("diffusion_gemma", "llada2_moe", "nemotron_labs_diffusion"), "generates by diffusion"),
}
"""Text generators of mlx-vlm that cannot run, each with the reason."""

_OTHER_NAMES = {
    "bunny-llama": "llava_bunny", "cohere2_vision": "aya_vision", "cohere2moe": "cohere2_moe",
    "granite-vision": "granite_vision", "granite4-vision": "granite4_vision", "inkling_mm_model": "inkling",
    "jvlm": "jina_vlm", "llava-qwen2": "llava_bunny", "llava_onevision2": "mage_vl", "llava_qwen2": "fastvlm",
    "moondream1": "moondream2", "nemotron_h_omni": "nemotron_h_nano_omni",
    "nemotronh_nano_omni_reasoning_v3": "nemotron_h_nano_omni", "phi4-siglip": "phi4_siglip",
    "unlimited-ocr": "unlimited_ocr",
}  # fmt: skip
"""Maps alternative `model_type` names to their packages in `mlx_vlm.models`."""


def vlm_package(model_type: str) -> str:
    """The name of the package in `mlx_vlm.models` that implements a config's `model_type`."""
    return _OTHER_NAMES.get(model_type.lower(), model_type.lower())


def has_plain_attention(model_type: str) -> bool:
    """Whether mlx-vlm runs this type without an adapter, and uses only MLX's fused attention for it."""
    return vlm_package(model_type) in _GENERAL_TYPES - _OWN_ATTENTION_TYPES


def is_general(model_type: str) -> bool:
    """Whether mlx-vlm runs this `model_type` without model-specific adapter code in meshinfer."""
    return vlm_package(model_type) in _GENERAL_TYPES
