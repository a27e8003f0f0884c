"""Names of the tensors of a multi-token prediction (MTP) head, in the families whose heads can be used.

    family              tensors of the head
    Qwen 3.5, Next      mtp.fc, mtp.pre_fc_norm_embedding, mtp.pre_fc_norm_hidden, mtp.layers.0.*, mtp.norm
    Qwen 4              mtp.*, as mlx-vlm names them (`engine.mlx.drafting.qwen4_mtp`)
    DeepSeek-V3, GLM    model.layers.N.*, after the model's N layers, with eh_proj, enorm, hnorm and shared_head.norm
    Nemotron-H          mtp.layers.*, with eh_proj, enorm and hnorm in the first and final_layernorm in the last

A checkpoint may have one MTP module per draft position. Only the first module is used, and it predicts all draft
tokens.

Most conversions to MLX lack these tensors. mlx-vlm publishes them as a *separate head*: a repository with a model type
of its own, whose tensors have no prefix.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.formats.safetensors import read_tensor_headers
from meshinfer.models.formats.weight_files import find_weight_files

HeadFamily = Literal["qwen", "qwen4", "deepseek", "nemotron"]

FAMILIES: dict[str, HeadFamily] = {
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe", "qwen3_next"), "qwen"),
    **dict.fromkeys(("deepseek_v3", "deepseek_v32", "glm4_moe", "glm4_moe_lite", "glm_moe_dsa"), "deepseek"),
    **dict.fromkeys(("qwen4_exp", "qwen4_moe", "qwen4_moe_text"), "qwen4"),
    "nemotron_h": "nemotron",
}
"""The MTP head family of each model type."""
SEPARATE_HEADS = {"qwen3_5_mtp": "qwen3_5_moe", "nemotron_h_mtp": "nemotron_h", "qwen4_exp_mtp": "qwen4_exp"}
"""Maps the model type of a separate MTP head to a model type that implements its layers."""

_PREFIXED = re.compile(r"(?:(?:language_)?model\.)*mtp\.(.+)")
_NUMBERED = re.compile(r"model\.layers\.(\d+)\.(.+)")
_COMMON_NAMES = (
    (r"fc\.", "eh_proj."),
    (r"pre_fc_norm_embedding\.", "enorm."),
    (r"pre_fc_norm_hidden\.", "hnorm."),
    (r"layers\.\d+\.(?=(eh_proj|enorm|hnorm)\.)", ""),
    (r"layers\.\d+\.(shared_head\.norm|final_layernorm)\.", "norm."),
)
_NOT_NEEDED = re.compile(r".*(\.shared_head\.head\.|embed_tokens\.|\.rotary_emb\.|\.[kv]_scale$)")
"""Matches the MTP head's unused tensors: buffers, and copies of the model's LM head and embedding."""


def family_of(config: Mapping[str, Any]) -> HeadFamily | None:
    """The MTP head family of a model or a separate head, or None if it is unsupported."""
    model_type = str(config.get("model_type"))
    return FAMILIES.get(SEPARATE_HEADS.get(model_type, model_type))


def name_in_head(config: Mapping[str, Any], tensor: str) -> str | None:
    """A tensor's name relative to the MTP head, or None if the tensor belongs to the main model."""
    if str(config.get("model_type")) in SEPARATE_HEADS:
        return tensor
    family = FAMILIES.get(str(config.get("model_type")))
    if family != "deepseek":
        return found[1] if family and (found := _PREFIXED.fullmatch(tensor)) else None
    found, layers = _NUMBERED.fullmatch(tensor), config.get("num_hidden_layers")
    if found is None or not isinstance(layers, int) or int(found[1]) < layers:
        return None
    return f"layers.{int(found[1]) - layers}.{found[2]}"


def head_files(directory: Path) -> list[str]:
    """The weight files in `directory` that have tensors of an MTP head. Raises as `find_weight_files` does."""
    config = read_json(directory / CONFIG)
    if family_of(config) is None:
        return []
    return files_with(directory, lambda tensor: name_in_head(config, tensor))


def files_with(directory: Path, is_wanted: Callable[[str], object]) -> list[str]:
    """The weight files in `directory` that have a tensor with a wanted name."""
    files = find_weight_files(directory).all
    return [file for file in files if any(is_wanted(tensor.name) for tensor in read_tensor_headers(directory / file))]


def without_head[Tensor](config: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return `tensors` without those of the MTP head."""
    return {name: tensor for name, tensor in tensors.items() if name_in_head(config, name) is None}


def common_name(name: str, layer_count: int) -> str | None:
    """Normalise the name of an MTP head's tensor, so that all model families use the same names.

    The result matches `eh_proj.*`, `enorm.*`, `hnorm.*`, `layers.*` or `norm.*`. It is None for an unused tensor, such
    as one beyond the `layer_count` layers of the first MTP module.
    """
    layer = re.match(r"layers\.(\d+)\.", name)
    if _NOT_NEEDED.match(name) or (layer and int(layer[1]) >= layer_count):
        return None
    for pattern, common in _COMMON_NAMES:
        name = re.sub(f"^{pattern}", common, name)
    return name
