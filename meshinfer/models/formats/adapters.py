"""LoRA adapters in the formats of mlx-lm and PEFT: reads their config, and adds one to a model that is being stored.

The base weights stay as they are, because quantising them again would round most of an adapter's changes away. The
adapter's tensors become a further weight file, and its settings become a key of `config.json`. So the model's digest
covers both, and nodes fetch the tensors of their layers like all others. `engine.mlx.loading.adapters` applies them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.models.formats.config import read_json, write_json
from meshinfer.models.formats.filenames import CONFIG, WEIGHTS_INDEX, is_weights
from meshinfer.models.formats.safetensors import read_tensor_headers, read_weight_map

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_FILES = ("adapters.safetensors", "adapter_model.safetensors")
"""The names that mlx-lm and PEFT give to an adapter's tensor file."""
STORED_ADAPTER = "model-adapter.safetensors"
ADAPTER = "meshinfer_adapter"
"""The key of `config.json` that has the `AdapterSettings`."""

_PICKLED = ("adapter_model.bin", "adapters.npz")
_OTHER_METHODS = ("layer_replication", "target_parameters", "alora_invocation_tokens", "use_qalora", "arrow_config")
"""Options of PEFT that change how an adapter computes, and are not implemented."""
_OTHER_BASE = ("pissa", "olora", "corda", "loftq")
"""PEFT initialisation methods that modify the base weights. Adapters that use them are refused."""


@dataclass(frozen=True, slots=True)
class AdapterSettings:
    """The settings that the engine needs to apply the tensors."""

    format: str
    """`mlx` or `peft`."""
    alpha: float
    """The LoRA scaling factor in the `mlx` format; the scaling factor times the rank in the `peft` format."""
    alphas: dict[str, float] = field(default_factory=dict[str, float])
    """Overrides of `alpha` for the modules whose paths end in these patterns."""
    is_rank_stabilised: bool = False

    def scale(self, module: str, rank: int) -> float:
        """The factor of a module's low-rank product."""
        own = (alpha for pattern, alpha in self.alphas.items() if re.fullmatch(rf"(.*\.)?({pattern})", module))
        divisor = 1 if self.format == "mlx" else math.sqrt(rank) if self.is_rank_stabilised else rank
        return next(own, self.alpha) / divisor


@dataclass(frozen=True, slots=True)
class LoraAdapter:
    """An adapter in a directory."""

    file: Path
    settings: AdapterSettings
    base: str
    """The name or path of the model that the adapter was trained on; empty if its config names none."""


def has_adapter(names: Collection[str]) -> bool:
    """Whether a directory with these file names contains a LoRA adapter.

    If it also contains model weights, the adapter's config file must be present as well as its tensors.
    """
    has_tensors = any(name in names for name in (*ADAPTER_FILES, *_PICKLED))
    return has_tensors and (ADAPTER_CONFIG in names or not any(map(is_weights, names)))


def is_adapter_alone(names: Collection[str]) -> bool:
    """Whether a directory with these file names contains an adapter but no base model."""
    return has_adapter(names) and not any(map(is_weights, names))


def read_adapter(directory: Path, where: str) -> LoraAdapter:
    """The adapter in `directory`. `where` names the directory in errors.

    Raises:
        BadInput: it is incomplete, or of a kind that cannot be applied.
        CorruptModel: a file is damaged.
    """
    files = [directory / name for name in ADAPTER_FILES if (directory / name).is_file()]
    if not files:
        raise BadInput(
            f"the adapter in {where} has no {' or '.join(ADAPTER_FILES)}",
            do="save it in safetensors format; pickled files can run code and are not read",
        )
    if not (directory / ADAPTER_CONFIG).is_file():
        raise BadInput(
            f"the adapter {files[0].name} in {where} has no {ADAPTER_CONFIG}",
            do="copy that file from the training's output",
        )
    config = read_json(directory / ADAPTER_CONFIG)
    is_peft = "peft_type" in config or "lora_alpha" in config
    file = files[-1] if is_peft else files[0]
    if not read_tensor_headers(file):
        raise CorruptModel(f"the adapter {file.name} in {where} has no tensors", do="save it again")
    try:
        settings = msgspec.convert(_of_peft(config, where) if is_peft else _of_mlx(config, where), AdapterSettings)
        settings.scale("", 1)
    except (msgspec.ValidationError, KeyError, TypeError, re.error) as error:
        raise BadInput(
            f"{ADAPTER_CONFIG} in {where} has no valid scale for the adapter ({error})",
            expected="`lora_parameters.scale` as mlx-lm writes it, or `lora_alpha` as PEFT does",
        ) from error
    return LoraAdapter(file, settings, base_named_by(config))


def base_named_by(config: dict[str, Any]) -> str:
    """The name or path of the base model in an adapter's config; empty if there is none."""
    base = config.get("base_model_name_or_path") or config.get("model")
    return base if isinstance(base, str) else ""


def _of_mlx(config: dict[str, Any], where: str) -> dict[str, Any]:
    kind = config.get("fine_tune_type", "lora")
    if kind not in ("lora", "dora", "full"):
        raise _not_applicable(where, f"the type {kind!r:.40}")
    return {"format": "mlx", "alpha": 1.0 if kind == "full" else config["lora_parameters"]["scale"]}


def _of_peft(config: dict[str, Any], where: str) -> dict[str, Any]:
    if str(kind := config.get("peft_type", "LORA")).upper() != "LORA":
        raise _not_applicable(where, f"the type {kind!r:.40}")
    if option := next((name for name in _OTHER_METHODS if config.get(name)), None):
        raise _not_applicable(where, f"the option {option}")
    if str(start := config.get("init_lora_weights")).startswith(_OTHER_BASE):
        raise _not_applicable(where, f"base weights that were changed by {start:.40}")
    return {
        "format": "peft",
        "alpha": config["lora_alpha"],
        "alphas": config.get("alpha_pattern") or {},
        "is_rank_stabilised": bool(config.get("use_rslora")),
    }


def _not_applicable(where: str, what: str) -> BadInput:
    return BadInput(
        f"the adapter in {where} has {what}, which cannot be applied",
        expected="LoRA or DoRA",
        do="merge it into its base model with the program that trained it, and pull the result",
    )


def record_adapter(directory: Path, settings: AdapterSettings) -> None:
    """Register the adapter, whose tensors are in `directory`, in the model's config and index."""
    write_json(directory / CONFIG, read_json(directory / CONFIG) | {ADAPTER: msgspec.to_builtins(settings)})
    # List the adapter in the index, as stored models do. Copies count as one model only if all files are equal.
    if weight_map := read_weight_map(directory):
        own = {tensor.name: STORED_ADAPTER for tensor in read_tensor_headers(directory / STORED_ADAPTER)}
        write_json(directory / WEIGHTS_INDEX, {"weight_map": own | weight_map})
