"""Lets mlx-vlm build a model with lazy parameters, and returns its language model (`engine.mlx.vlm.model`)."""

from __future__ import annotations

import copy
import importlib
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import mlx.core as mx

from meshinfer.engine.mlx.loading.tensor_uses import recorded_tensors
from meshinfer.engine.mlx.steps.recurrent import fuse_recurrences
from meshinfer.engine.mlx.vlm import mistral5
from meshinfer.engine.mlx.vlm.general import GeneralModel
from meshinfer.engine.mlx.vlm.mapped import MappedFiles
from meshinfer.engine.mlx.vlm.model import BaseVlmModel, VlmModel
from meshinfer.engine.mlx.vlm.rollback import hook_writers
from meshinfer.models.formats.extras import VLM_FAMILIES
from meshinfer.planning.vlm_types import vlm_package

_IMPORTED_LATE = ("fp8", "models.qwen4_exp.ple_storage", "models.qwen3_5.gated_delta", "models.gated_delta")
"""mlx-vlm modules that must be imported explicitly, so that `import_for` can patch them.

mlx-vlm itself imports them only inside functions, or only for some models.
"""

_DECODE_BLOCK_TOKENS = 8 if mx.metal.is_available() else 1
"""mlx-vlm computes steps up to this length token by token, as decode steps. Its own value is 8.

Without Metal such a step reads the weights once per token, which takes 1.7 times as long at 8 tokens.
"""

_NO_AUDIO = ModuleType("mlx_audio.dsp")
"""A stub for mlx-audio, which Inkling's package imports but `meshinfer extras install` leaves out."""
vars(_NO_AUDIO).update(hanning=None, mel_filters=None, stft=None)


def load_text_model(directory: Path, config: Mapping[str, Any], *, with_weights: bool) -> BaseVlmModel:
    """Build the language model in `directory`, a temporary directory of links, with lazy parameters.

    If `with_weights` is False, the parameters are random. mlx-vlm's exceptions are not caught.
    """
    (directory / "offload_index.json").unlink(missing_ok=True)  # this file makes mlx-vlm accept missing tensors
    utils = import_for(config)
    with recorded_tensors() as tensors:
        whole = utils.load_model(directory, lazy=True) if with_weights else build_model(config)
    if config["model_type"] not in VLM_FAMILIES:
        package = vlm_package(config["model_type"])
        if package == "mistral5":
            mistral5.prepare(whole.language_model, has_decode_blocks=_DECODE_BLOCK_TOKENS > 1)
        general = GeneralModel(whole.language_model, package)
        general.eval()
        return general
    family = importlib.import_module(f"{__package__}.{VLM_FAMILIES[config['model_type']]}")
    model: VlmModel = family.MODEL(whole.language_model, MappedFiles(directory, tensors))
    model.check(config)
    model.eval()
    return model


def build_model(config: Mapping[str, Any]) -> Any:
    """Build mlx-vlm's whole model with lazy random weights."""
    utils = import_for(config)
    settings = copy.deepcopy(dict(config))
    settings = {"text_config": settings.pop("llm_config", {}), "vision_config": {}, "audio_config": {}} | settings
    package, _ = utils.get_model_and_args(settings)
    arguments = utils.update_module_configs(
        package.ModelConfig.from_dict(settings),
        package,
        settings,
        ["text", "vision", "perceiver", "projector", "audio"],
    )
    return package.Model(arguments)


def import_for(config: Mapping[str, Any]) -> Any:
    """Import mlx-vlm's code for a model, and adapt it to the engine. Returns `mlx_vlm.utils`."""
    importlib.invalidate_caches()  # mlx-vlm may have been installed after this process started
    sys.modules.setdefault(_NO_AUDIO.__name__, _NO_AUDIO)
    utils: Any = importlib.import_module("mlx_vlm.utils")
    # DeepSeek-VL imports OpenCV for its images. The stub must not stay, because transformers would find it.
    stubs_opencv = config["model_type"] == "multi_modality" and sys.modules.get("cv2") is None
    if stubs_opencv:
        sys.modules["cv2"] = ModuleType("cv2")
    try:
        utils.get_model_and_args(config)
    finally:
        if stubs_opencv:
            del sys.modules["cv2"]
    for name in _IMPORTED_LATE:
        importlib.import_module(f"mlx_vlm.{name}")
    for name, module in list(sys.modules.items()):
        if name.startswith("mlx_vlm.") and vars(module).get("mx") is mx:
            vars(module)["mx"] = _LAZY_MLX
            if "DECODE_BLOCK_SIZE" in vars(module):
                vars(module)["DECODE_BLOCK_SIZE"] = _DECODE_BLOCK_TOKENS
    fuse_recurrences()
    # Mistral 5 and others have imported the unfused function by its name.
    fused = sys.modules["mlx_vlm.models.gated_delta"].gated_delta_ops
    for name, module in list(sys.modules.items()):
        if (
            name.startswith("mlx_vlm.")
            and isinstance(fused, partial)
            and vars(module).get("gated_delta_ops") is fused.args[0]
        ):
            vars(module)["gated_delta_ops"] = fused
    hook_writers()
    return utils


def _lazy_mlx() -> ModuleType:
    """Return a proxy for `mlx.core` in which `eval` and `async_eval` do nothing.

    mlx-vlm calls them while it loads and in the middle of steps. The engine builds graphs to learn a model's structure,
    and these calls would then read the weights of all layers, even those that this node has not fetched.
    """

    def skip(*_arrays: Any) -> None:
        pass

    module = ModuleType(mx.__name__)
    vars(module).update(eval=skip, async_eval=skip, __getattr__=lambda name: getattr(mx, name))  # pyright: ignore[reportUnknownLambdaType]
    return module


_LAZY_MLX = _lazy_mlx()
