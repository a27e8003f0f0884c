"""Which models need an optional extra of meshinfer, and whether this node has it.

`vlm` is mlx-vlm, for model types that mlx-lm lacks (`engine.mlx.vlm`). `llama` is llama.cpp, the second engine (`engine.llama`).
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import metadata
from typing import Any

from meshinfer.base.errors import BadInput, MissingExtra
from meshinfer.planning.vlm_types import is_general

LLAMA = "llama"
LLAMA_PACKAGE, LLAMA_VERSION = "llama-cpp-python", "0.3.38"
"""The version pinned in pyproject.toml.

Splitting a model across nodes is tested only with this version's compute graphs, so other versions are treated as not
installed.
"""

VLM = "vlm"
VLM_PACKAGE, VLM_VERSION = "mlx-vlm", "0.8.6"
"""The version pinned in pyproject.toml.

The engine calls mlx-vlm's internal layers directly, so other versions are treated as not installed.
"""
VLM_REQUIREMENTS = ("transformers>=5.14",)
"""Packages that mlx-vlm's language models import beyond meshinfer's own requirements."""
_PINNED = {LLAMA: (LLAMA_PACKAGE, LLAMA_VERSION), VLM: (VLM_PACKAGE, VLM_VERSION)}

VLM_FAMILIES = {
    "deepseek_v4": "deepseek_v4",
    "deepseek_v41": "deepseek_v41",
    "glm5_next": "glm5",
    "inkling2": "inkling2",
    "inkling2_loop": "inkling2",
    "qwen4": "qwen4",
    "qwen4_exp": "qwen4",
    "qwen4_moe": "qwen4",
    "qwen4_moe_text": "qwen4",
    "qwen4_text": "qwen4",
}
"""The model types that have an adapter, each with its module in `engine.mlx.vlm`."""


def is_vlm_type(model_type: str) -> bool:
    """Whether mlx-vlm runs this model type, with or without an adapter."""
    return model_type in VLM_FAMILIES or is_general(model_type)


def needed_extra(config: Mapping[str, Any]) -> str:
    """The optional package (extra) that a model with this config needs, or an empty string."""
    from meshinfer.models.formats.own_code import names_code  # noqa: PLC0415 - loads msgspec, which `--help` avoids

    model_type = config.get("model_type")
    if model_type == "qwen4_exp_mtp":  # a separate MTP head
        return VLM
    if not isinstance(model_type, str) or not is_vlm_type(model_type) or names_code(config):
        return ""
    if model_type == "deepseek_v41" and not _setting(config, "engram_layer_ids"):
        return ""  # mlx-lm can run a checkpoint that has no n-gram tables
    return VLM


def installed_extras() -> tuple[str, ...]:
    """The optional packages (extras) that are installed. Not cached, so a new installation is seen at once."""
    return tuple(extra for extra, (package, version) in _PINNED.items() if _version(package) == version)


def _version(package: str) -> str:
    """A package's installed version without its local label (such as a GPU build's), or "" if not installed."""
    try:
        return (metadata.version(package) or "").partition("+")[0]
    except metadata.PackageNotFoundError:
        return ""


def extra_title(extra: str) -> str:
    """The name of `extra` in messages for users."""
    return "llama.cpp" if extra == LLAMA else f"the extra {extra}"


def install_command(extra: str) -> str:
    """The command with which a user installs `extra`."""
    return "meshinfer engine install" if extra == LLAMA else f"meshinfer extras install {extra}"


def check_extra(config: Mapping[str, Any], where: str) -> None:
    """Check that this node can run a model that needs an extra.

    Raises:
        MissingExtra: the extra is not installed.
        BadInput: the n-gram tables are outside the weight files, or the model is quantised for another loader.
    """
    if _setting(config, "ple_storage"):
        raise BadInput(
            f"{where} keeps its n-gram tables outside its weight files (ple_storage)",
            do="take another conversion of it",
        )
    if _has_own_quantisation_map(config.get("quantization")):
        raise BadInput(
            f"{where} is quantised for Rapid-MLX's own loader, which mlx-vlm cannot follow",
            do="take another conversion of it, or its GGUF form",
        )
    require_extra(VLM, where)


def _has_own_quantisation_map(quantization: Any) -> bool:
    """Whether the config sets per-module bit widths under `quantization.modules`, which mlx-vlm ignores."""
    modules = quantization.get("modules") if isinstance(quantization, Mapping) else None
    entries = modules.values() if isinstance(modules, Mapping) else ()
    return any(isinstance(each, Mapping) and each.get("bits") != quantization.get("bits") for each in entries)


def require_extra(extra: str, model: str) -> None:
    """Check that `extra` is installed. An empty `extra` always passes.

    Raises:
        MissingExtra: it is not.
    """
    if extra and extra not in installed_extras():
        raise MissingExtra(
            f"{model} needs {extra_title(extra)}, which is not installed on this node",
            do=f"run `{install_command(extra)}`",
        )


def _setting(config: Mapping[str, Any], name: str) -> Any:
    text = config.get("text_config")
    return config.get(name) or (text.get(name) if isinstance(text, Mapping) else None)


def installed_build(extra: str) -> str:
    """Identify an extra's installed build by its file list with digests; "" if there is none. This call blocks."""
    if extra not in _PINNED:
        return ""
    package, _ = _PINNED[extra]
    try:
        return metadata.distribution(package).read_text("RECORD") or package
    except metadata.PackageNotFoundError, OSError:
        return ""
