"""Lists the model types that accept images on MLX, and builds the cards of their vision encoders.

The encoders are in `engine.mlx.vision`. A card is derived from configs and weight file headers, so it needs neither
mlx-vlm nor the weights. Its token counts per image are estimates for planning; the exact tokens come from mlx-vlm's
processor.

    image ── resized, perhaps cut into tiles ──▶ patches ── tower ──▶ merged, projected ──▶ tokens
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from meshinfer.base.errors import CorruptModel
from meshinfer.base.units import MIB
from meshinfer.models.formats.adapters import STORED_ADAPTER
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.extras import VLM
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.formats.own_code import names_code
from meshinfer.models.formats.safetensors import TensorHeader, read_tensor_headers
from meshinfer.models.formats.weight_files import find_weight_files, spans_of
from meshinfer.planning.model_card import MAX_MTP_SPANS, TYPICAL_IMAGE_SIZE, TensorBytes, VisionCard
from meshinfer.topology.engines import DEFAULT_ENGINE
from meshinfer.wire.images import MAX_IMAGE_PIXELS, MAX_IMAGE_TOKENS

log = logging.getLogger(__name__)

_Settings = Mapping[str, Any]

PROCESSOR_CONFIGS = "preprocessor_config.json", "processor_config.json"
"""Where transformers 4 and 5 save the image processor's settings."""
SCORES_AT_ONCE = 2**25
"""Maximum attention scores that a vision encoder computes in one chunk on a CPU.

Larger chunks would delay other sessions' steps for longer.
"""

_LIBRARY_BYTES = 80 * MIB
"""Memory for importing mlx-vlm, transformers and Pillow. Measured: 50 MiB."""
_TOKENIZER_BYTES_PER_TOKEN = 1200
"""Memory per vocabulary entry for the tokenizer that the image processor loads.

SmolVLM needs 790 bytes. The margin is for tokenizers with more BPE merges.
"""
_PROCESSING_BYTES_PER_PIXEL = 80
"""Memory for the processor's copies of a resized image. Measured: 66 bytes per pixel for Qwen."""
_INPUT_BYTES_PER_PIXEL = 32
"""Memory for the copies of an image that stay allocated while the vision tower runs."""

_TOWER = re.compile(
    r"(?:model\.)?(?:language_model\.(?=visual))?"
    r"(?:visual|vision(?:_tower|_model|_encoder|_adapter|_projection)?|aligner|connector|embed_vision|multi_modal_projector)\."
    r"|(?:patch_merger|pre_mm_projector_norm|vision_language_adapter)\."
    r"|image_(?:start|end|newline)$"
)
_LAYER = re.compile(r"\.(?:layers|blocks|resblocks)\.(\d+)\.")
_FLOATS = frozenset({"F16", "BF16", "F32"})


class ImageCut(NamedTuple):
    """The numbers of tiles, patches and tokens into which an image is divided."""

    tiles: int
    patches: int
    """Number of patches per tile. The patches of one tile attend to each other."""
    tokens: int
    """Total number of tokens for all tiles."""


@dataclass(frozen=True, slots=True)
class VisionFamily:
    """The properties of a vision model type that mlx-vlm does not expose."""

    processor: str
    """Import path of the processor class, relative to `mlx_vlm.models`."""
    placeholder: str
    """The text that the processor expands into image tokens. A chat template may add tokens around it."""
    cut: Callable[[_Settings, _Settings, int, int], ImageCut]
    """Computes the `ImageCut` from the model's config, the processor's settings and the image's width and height."""
    has_mrope: bool = False
    needs_settings: bool = False
    """Whether the image processor has no defaults and therefore needs a settings file."""


def _number(settings: _Settings, path: str, default: int) -> int:
    """The positive integer at a path such as `size.longest_edge`, or `default`."""
    value: Any = settings
    for key in path.split("."):
        value = cast("_Settings", value).get(key) if isinstance(value, Mapping) else None
    return value if type(value) is int and 0 < value < 2**31 else default


def _grid(width: int, height: int, token_side: int, merge: int, most_tokens: int) -> ImageCut:
    tokens = max(1, min(math.ceil(width / token_side) * math.ceil(height / token_side), most_tokens))
    return ImageCut(1, tokens * merge**2, tokens)


def _idefics_cut(config: _Settings, settings: _Settings, width: int, height: int) -> ImageCut:
    tile = _number(settings, "max_image_size.longest_edge", 364)
    scale = _number(settings, "size.longest_edge", 4 * tile) / max(width, height) / tile
    tiles = math.ceil(width * scale) * math.ceil(height * scale) if settings.get("do_image_splitting", True) else 1
    tiles += tiles > 1  # a tiled image is followed by one tile with the whole image
    patches = (tile // _number(config, "vision_config.patch_size", 14)) ** 2
    return ImageCut(tiles, patches, tiles * patches // _number(config, "scale_factor", 2) ** 2)


def _qwen_cut(config: _Settings, settings: _Settings, width: int, height: int) -> ImageCut:
    merge = _number(config, "vision_config.spatial_merge_size", 2)
    side = merge * _number(config, "vision_config.patch_size", 14)
    most_pixels = _number(settings, "max_pixels", _number(settings, "size.longest_edge", 1280 * 28 * 28))
    return _grid(width, height, side, merge, most_pixels // side**2)


def _gemma4_cut(_config: _Settings, settings: _Settings, _width: int, _height: int) -> ImageCut:
    tokens = _number(settings, "max_soft_tokens", 280)
    return ImageCut(1, tokens * _number(settings, "pooling_kernel_size", 3) ** 2, tokens)


def _gemma3_cut(config: _Settings, _settings: _Settings, _width: int, _height: int) -> ImageCut:
    side = _number(config, "vision_config.image_size", 896) // _number(config, "vision_config.patch_size", 14)
    return ImageCut(1, side**2, _number(config, "mm_tokens_per_image", 256))


def _mistral_cut(config: _Settings, settings: _Settings, width: int, height: int) -> ImageCut:
    merge = _number(config, "spatial_merge_size", 2)
    shrink = max(1, max(width, height) / _number(settings, "size.longest_edge", 1024))
    side = merge * _number(config, "vision_config.patch_size", 14)
    return _grid(int(width / shrink), int(height / shrink), side, merge, MAX_IMAGE_TOKENS)


def mistral5_edge(config: _Settings) -> int:
    """The longest edge of an image, by Mistral 5's config."""
    return _number(config, "vision_config.max_image_size", _number(config, "vision_config.image_size", 1024))


def _mistral5_cut(config: _Settings, _settings: _Settings, width: int, height: int) -> ImageCut:
    return _mistral_cut(config, {"size": {"longest_edge": mistral5_edge(config)}}, width, height)


def _budget_cut(most_tokens: int, _config: _Settings, settings: _Settings, width: int, height: int) -> ImageCut:
    merge = _number(settings, "merge_size", 2)
    side = merge * _number(settings, "patch_size", 14)
    return _grid(width, height, side, merge, _number(settings, "max_image_tokens", most_tokens))


def _inkling_cut(config: _Settings, settings: _Settings, width: int, height: int) -> ImageCut:
    merge = _number(config, "vision_config.adapter_merge_size", 2)
    return _grid(width, height, _number(settings, "size.width", 40), merge, MAX_IMAGE_TOKENS)


def _deepseek_cut(config: _Settings, _settings: _Settings, width: int, height: int) -> ImageCut:
    merge = _number(config, "vision_config.downsample_ratio", 3)
    side = merge * _number(config, "vision_config.patch_size", 14)
    return _grid(width, height, side, merge, _number(config, "vision_config.max_image_tokens", 1024))


_QWEN3 = VisionFamily(
    "qwen3_vl.processing_qwen3_vl.Qwen3VLProcessor",
    "<|vision_start|><|image_pad|><|vision_end|>",
    _qwen_cut,
    has_mrope=True,
)
_INKLING = VisionFamily("inkling2.processing_inkling2.Inkling2Processor", "<|unused_200054|>", _inkling_cut)

VISION_FAMILIES: dict[str, VisionFamily] = {
    "deepseek_v41": VisionFamily("deepseek_v41.processing_deepseek_v41.DeepseekV41Processor", "<｜deepseek_image｜>", _deepseek_cut),
    "gemma3": VisionFamily("gemma3.processing_gemma3.Gemma3Processor", "<start_of_image>", _gemma3_cut, needs_settings=True),
    "gemma4": VisionFamily("gemma4.processing_gemma4.Gemma4Processor", "<|image|>", _gemma4_cut),
    "glm5_next": VisionFamily(
        "glm5_next.processing.Glm5NextProcessor", "<|begin_of_image|><|image|><|end_of_image|>", partial(_budget_cut, 8000)
    ),
    "idefics3": VisionFamily("idefics3.processing_idefics3.Idefics3Processor", "<image>", _idefics_cut, needs_settings=True),
    "mistral3": VisionFamily("mistral3.processing_mistral3.Mistral3Processor", "[IMG]", _mistral_cut),
    "mistral5": VisionFamily("mistral5.processing_mistral5.Mistral5Processor", "[IMG]", _mistral5_cut),
    "muse_glimmer": VisionFamily(
        "muse_glimmer.processing_muse_glimmer.MuseGlimmerProcessor", "<|patch|>", partial(_budget_cut, 4096)
    ),
    "qwen2_5_vl": replace(_QWEN3, processor="qwen2_5_vl.processing_qwen2_5_vl.Qwen2_5_VLProcessor"),
    "smolvlm": VisionFamily("smolvlm.processing_smolvlm.SmolVLMProcessor", "<image>", _idefics_cut, needs_settings=True),
    **dict.fromkeys(("inkling2", "inkling2_loop"), _INKLING),
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe", "qwen3_vl", "qwen3_vl_moe", "qwen4", "qwen4_exp", "qwen4_moe"), _QWEN3),
}  # fmt: skip
"""The family of each supported model type. Tests compare each type's encoder and stages with mlx-vlm."""


def is_bidirectional(config: _Settings) -> bool:
    """Whether the tokens of an image attend to each other in both directions."""
    return config["model_type"] == "gemma3" or _text(config).get("use_bidirectional_attention") == "vision"


def tower_tensors(directory: Path) -> dict[str, list[TensorHeader]]:
    """The tensors of the vision tower and its projector, by file. Raises as `find_weight_files` does."""
    found = {
        file: [tensor for tensor in read_tensor_headers(directory / file) if _TOWER.match(tensor.name)]
        for file in find_weight_files(directory).all
        if file != STORED_ADAPTER
    }
    return {file: tensors for file, tensors in found.items() if tensors}


def vision_card(directory: Path, layer_count: int, hidden_size: int, vocab_size: int) -> VisionCard | None:
    """Build the card of the vision encoder in `directory`. The size arguments describe the language model.

    Returns None if images are unsupported for this model type, or if the conversion omitted the vision tower.
    """
    config = read_json(directory / CONFIG)
    family = VISION_FAMILIES.get(str(config.get("model_type")))
    if family is None or not config.get("vision_config") or names_code(config):
        return None
    files = tower_tensors(directory)
    tensors = [tensor for each in files.values() for tensor in each]
    try:
        settings = _processor_settings(directory)
    except CorruptModel as error:
        log.warning("the model takes no images: %s", error.what)
        return None
    tower = _measure(tensors, _number(config, "quantization.bits", 4))
    if tower is None or (family.needs_settings and not settings):
        return None
    side = math.isqrt(MAX_IMAGE_PIXELS)
    typical, largest = (family.cut(config, settings, *size) for size in (TYPICAL_IMAGE_SIZE, (side, side)))
    deepstack: Any = cast("_Settings", config["vision_config"]).get("deepstack_visual_indexes") or ()
    # Gemma 4's small models project the input embeddings into every layer, so all layers need the image features.
    feeds_all = config["model_type"] == "gemma4" and _text(config).get("hidden_size_per_layer_input", True)
    feature_bytes = 4 * largest.tokens * hidden_size * (1 + len(deepstack))
    return VisionCard(
        engine=DEFAULT_ENGINE,
        weights=_bytes(tensors),
        working_bytes=_LIBRARY_BYTES
        + _TOKENIZER_BYTES_PER_TOKEN * vocab_size
        + _step_bytes(config, tower, largest)
        + 2 * feature_bytes,
        image_flops=tower.flops(typical),
        image_tokens=typical.tokens,
        spans=spans_of(directory, {(file, each.name) for file in files for each in files[file]}, MAX_MTP_SPANS),
        extra=VLM,
        first_layers=layer_count if feeds_all else 1 + len(deepstack),
        longest_run=largest.tokens if is_bidirectional(config) else 0,
    )


@dataclass(frozen=True, slots=True)
class _Tower:
    layers: int
    width: int
    inner_width: int
    """Output width of the widest matrix multiplication in a layer."""
    layer_elements: int
    """Total number of matrix elements in the tower's layers."""
    other_elements: int
    """Total number of elements in the matrices before and after the layers."""

    def flops(self, cut: ImageCut) -> int:
        attention = 4 * self.layers * self.width * cut.patches**2
        return cut.tiles * (2 * self.layer_elements * cut.patches + attention) + 2 * self.other_elements * cut.tokens


def _measure(tensors: Sequence[TensorHeader], bits: int) -> _Tower | None:
    """Derive the vision tower's dimensions from its tensor headers.

    Returns None if the tower has no layers, or has FP8, AWQ or GPTQ weights, which the encoder does not convert.
    """
    matrices = [each for each in tensors if len(each.shape) >= 2 and not each.name.endswith((".scales", ".biases"))]
    in_layers = [each for each in matrices if _LAYER.search(each.name)]
    if not in_layers or any(each.dtype not in {*_FLOATS, "U32"} for each in in_layers):
        return None

    def elements(some: Sequence[TensorHeader]) -> int:
        return sum(math.prod(each.shape) * (32 if each.dtype == "U32" else bits) // bits for each in some)

    layers = {found[1] for each in in_layers if (found := _LAYER.search(each.name))}
    rows = [each.shape[0] for each in in_layers]
    return _Tower(len(layers), min(rows), max(rows), elements(in_layers), elements(matrices) - elements(in_layers))


def _step_bytes(config: _Settings, tower: _Tower, cut: ImageCut) -> int:
    """Peak memory while an image is encoded, in float32. Measured on a CPU with towers of the real widths."""
    pixels = cut.tiles * cut.patches * _number(config, "vision_config.patch_size", 20) ** 2
    mlp = cut.patches * (2 * tower.inner_width + 4 * tower.width)
    # Attention scores are materialised only if the CPU kernels are not used.
    attention = 6 * cut.patches * tower.width + 2 * min(SCORES_AT_ONCE, tower.width // 64 * cut.patches**2)
    elements = max(mlp, attention)
    if config["model_type"] == "gemma4":  # Gemma 4 looks positions up with a one-hot matrix
        elements = max(elements, 5 * cut.patches * _number(config, "vision_config.position_embedding_size", 10240))
    if config["model_type"] in ("gemma4", "mistral3", "mistral5"):  # they allocate an attention mask and a copy of it
        elements += 2 * cut.patches**2
    return max(_PROCESSING_BYTES_PER_PIXEL * pixels, _INPUT_BYTES_PER_PIXEL * pixels + 4 * elements)


def _bytes(tensors: Sequence[TensorHeader]) -> TensorBytes:
    floats = [each for each in tensors if each.dtype in _FLOATS]
    total, float_bytes = (sum(each.end - each.begin for each in some) for some in (tensors, floats))
    return TensorBytes(total - float_bytes, sum(math.prod(each.shape) for each in floats), float_bytes)


def _processor_settings(directory: Path) -> _Settings:
    """Read the image processor's settings, merging the files of transformers 4 and 5."""
    old, new = (read_json(directory / name) if (directory / name).exists() else {} for name in PROCESSOR_CONFIGS)
    nested = new.get("image_processor")
    return {**old, **cast("_Settings", nested)} if isinstance(nested, Mapping) else old


def _text(config: _Settings) -> _Settings:
    text = config.get("text_config")
    return cast("_Settings", text) if isinstance(text, Mapping) else config
