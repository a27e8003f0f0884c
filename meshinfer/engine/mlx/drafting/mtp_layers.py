"""Builds the layers of a multi-token prediction (MTP) head from a model's files, with lazy parameters.

A head is a decoder layer of the model's own kind, between a projection and a norm:

    embedding of token i+1 ──enorm──┐
                                    ├──eh_proj──layers──norm──▶ the model's LM head gives the logits of token i+2
    hidden state of token i ─hnorm──┘

mlx-lm normally drops the head's tensors. This module makes it load them as a model of the same type that has only the
head's layers. That reuses mlx-lm's code for stacking experts, absorbing latent attention and loading every
quantisation.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx_lm.models.base import create_attention_mask
from mlx_lm.models.cache import CacheList, make_prompt_cache
from mlx_lm.utils import _get_classes, load_model  # pyright: ignore[reportPrivateUsage] - the default of load_model

from meshinfer.base.errors import CorruptModel
from meshinfer.engine.mlx.drafting import gguf_mtp, qwen4_mtp
from meshinfer.engine.mlx.loading.headers import directory_with
from meshinfer.engine.mlx.loading.tensor_uses import FileTensor, gguf_tensors, recorded_tensors
from meshinfer.engine.mlx.vlm.qwen4_attention import indexed_cache_class
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.filenames import CONFIG
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.formats.mtp import (
    FAMILIES,
    SEPARATE_HEADS,
    common_name,
    family_of,
    files_with,
    head_files,
    name_in_head,
)
from meshinfer.models.formats.safetensors import read_header

MODEL_ERRORS = (ValueError, TypeError, KeyError, AttributeError, IndexError, RuntimeError, ZeroDivisionError)
"""The exceptions that mlx-lm's model code may raise if the config and the tensors do not match."""

_EMBEDDING = re.compile(r"(?:(?:language_)?model\.|backbone\.)+(?:embed_tokens|embeddings)\.\w+|token_embd\.weight")
_EXPERT = re.compile(r"(.+)\.experts\.(\d+)\.(\w+\.(?:weight|scales|biases))")


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The modules of a model that an MTP head uses: embedding, final norm and LM head."""

    text_model: Any
    """The module that holds the LM head, unless the LM head is tied to the embedding."""
    body: Any
    """The module with the embedding, the layers and the final norm."""
    path: str
    """Dotted path of `body` within the model."""
    embedding_name: str = "embed_tokens"
    norm_name: str = "norm"
    streams: int = 1
    """Number of residual streams.

    With several, a mixer replaces the final norm, and the MTP head reads the mixer's input.
    """

    @staticmethod
    def of(model: nn.Module) -> ModelParts:
        if "mixer" in model:
            return ModelParts(model, model, "", norm_name="mixer", streams=vars(model)["streams"])
        if "backbone" in model:
            return ModelParts(model, model["backbone"], "backbone", "embeddings", "norm_f")
        if "language_model" in model:
            return ModelParts(model["language_model"], model["language_model"]["model"], "language_model.model")
        return ModelParts(model, model["model"], "model")

    @property
    def embedding(self) -> Any:
        return self.body[self.embedding_name]

    @property
    def norm(self) -> Any:
        return self.body[self.norm_name]

    @property
    def norm_weight(self) -> mx.array:
        return (self.norm.hc_norm if self.streams > 1 else self.norm).weight

    @property
    def width(self) -> int:
        """The width of the hidden states that a head reads, with all streams."""
        return self.norm_weight.size

    @property
    def is_tied(self) -> bool:
        return "lm_head" not in self.text_model

    def logits(self, hidden: mx.array) -> mx.array:
        return self.embedding.as_linear(hidden) if self.is_tied else self.text_model["lm_head"](hidden)


@dataclass(frozen=True, slots=True)
class HeadLayers:
    """An MTP head, built as an mlx-lm model without an embedding or an LM head."""

    model: nn.Module
    parts: ModelParts
    tensors: dict[FileTensor, mx.array]
    """The head's tensors, as they are in the weight files."""
    has_latent_attention: bool

    def make_cache(self) -> list[Any]:
        return make_prompt_cache(self.model)

    def __call__(self, embedded: mx.array, hidden: mx.array, cache: list[Any]) -> mx.array:
        """Run the MTP head on the token embeddings `embedded`, of shape [1, length, width].

        For each token, `hidden` holds the hidden state of the preceding token.
        """
        body = self.parts.body
        hidden = body.eh_proj(mx.concatenate([body.enorm(embedded), body.hnorm(hidden)], axis=-1))
        first = cache[0][0] if isinstance(cache[0], CacheList) else cache[0]
        mask = create_attention_mask(hidden, first, return_array=self.has_latent_attention)
        caches = iter(cache)
        for layer in body.layers:
            attends = getattr(layer, "block_type", "*") == "*"  # Nemotron-H's experts are layers without a cache
            hidden = layer(hidden, mask=mask, cache=next(caches) if attends else None)
        return self.parts.norm(hidden)

    def for_logits(self, outputs: mx.array) -> mx.array:
        """Convert the MTP head's outputs to the LM head's input."""
        return outputs

    def dummy_step(self, length: int, dtype: mx.Dtype = mx.float32) -> tuple[mx.array, list[Any]]:
        """Build a lazy step with all-zero inputs, and return its outputs and KV cache."""
        zeros, cache = mx.zeros((1, length, self.parts.width), dtype), self.make_cache()
        return self(zeros[..., : self.parts.width // self.parts.streams], zeros, cache), cache


class _Qwen4Layers(HeadLayers):
    def make_cache(self) -> list[Any]:
        return [indexed_cache_class()()]

    def __call__(self, embedded: mx.array, hidden: mx.array, cache: list[Any]) -> mx.array:
        return qwen4_mtp.run_head(self.model, embedded, hidden, cache[0])

    def for_logits(self, outputs: mx.array) -> mx.array:
        return self.parts.norm(outputs)


def open_head(directory: Path) -> HeadLayers | None:
    """Lazily build the MTP head in `directory`, which holds a model or a separate head. None if there is no head.

    Raises:
        CorruptModel: the head is incomplete, or does not match the config.
    """
    header = gguf_mtp.header_with_head(directory)
    files = [] if stored_gguf(directory) else head_files(directory)
    if not (header or files):
        return None
    config = read_json(directory / CONFIG)
    try:
        if header:
            model, tensors = gguf_mtp.build_head(header, _with_head_modules)
            layers = HeadLayers(model, ModelParts.of(model), tensors, has_latent_attention=False)
        else:
            layers = (_from_mlx_vlm if family_of(config) == "qwen4" else _from_mlx_lm)(directory, files, config)
        layers.dummy_step(2)
    except MODEL_ERRORS as error:
        reason = f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
        raise CorruptModel(f"the MTP head in {directory} cannot be built ({reason})") from error
    return layers


def _from_mlx_lm(directory: Path, files: list[str], config: Mapping[str, Any]) -> HeadLayers:
    is_original = all(_is_original(directory / file) for file in files)
    with recorded_tensors() as tensors, directory_with(directory, files) as chosen:
        model, used = _load(chosen, config, is_original=is_original)
    own = {(file, name): array for (file, name), array in tensors.items() if name in used}
    has_latent_attention = any("embed_q" in module for module in model.modules())
    return HeadLayers(model, ModelParts.of(model), own, has_latent_attention)


def _from_mlx_vlm(directory: Path, files: list[str], config: Mapping[str, Any]) -> HeadLayers:
    with recorded_tensors() as tensors:
        loaded: list[Any] = [mx.load(str(directory / file)) for file in files]
    weights = {name: array for each in loaded for name, array in each.items() if name_in_head(config, name)}
    model: Any = qwen4_mtp.build_head(config, _with_stacked_experts(qwen4_mtp.converted_weights(weights)))
    own = {(file, name): array for (file, name), array in tensors.items() if name in weights}
    parts = ModelParts(model, model, "", norm_name="hyper_connection_mixer", streams=model.args.hc_count)
    return _Qwen4Layers(model, parts, own, has_latent_attention=False)


def embedding_tensors(directory: Path) -> dict[FileTensor, mx.array]:
    """The tensors of the embedding of the model in `directory`, lazy."""
    with recorded_tensors() as tensors:
        if header := gguf_mtp.header_with_head(directory):
            gguf_tensors(header)
        for file in () if header else files_with(directory, _EMBEDDING.fullmatch):
            mx.load(str(directory / file))
    return {(file, name): array for (file, name), array in tensors.items() if _EMBEDDING.fullmatch(name)}


def _is_original(path: Path) -> bool:
    return (json.loads(read_header(path)[1]).get("__metadata__") or {}).get("format") == "pt"


def _load(directory: Path, config: Mapping[str, Any], *, is_original: bool) -> tuple[nn.Module, set[str]]:
    """Load the MTP head as an mlx-lm model. Returns the model and the names of the tensors that it uses."""
    head_config = _head_config(config)
    model_class, arguments_class = _get_classes(head_config)
    is_qwen = FAMILIES[head_config["model_type"]] == "qwen"
    used: set[str] = set()

    def build(arguments: Any) -> nn.Module:
        model: Any = _with_head_modules(model_class(arguments))
        parts, sanitize = ModelParts.of(model), model.sanitize

        def of_head(weights: dict[str, mx.array]) -> Any:
            paths = {name: path for name in weights if (path := _path_in(parts, config, name))}
            used.update(paths)
            renamed = {path: weights[name] for name, path in paths.items()}
            if is_qwen:
                renamed = _with_shifted_norms(_with_stacked_experts(renamed), parts.path, is_original=is_original)
            return sanitize(renamed)

        model.sanitize = of_head
        return model

    def classes(config: dict[str, Any]) -> Any:
        del config
        return build, arguments_class

    return load_model(directory, lazy=True, model_config=head_config, get_model_classes=classes)[0], used


def _with_head_modules(model: nn.Module) -> nn.Module:
    """Replace a new model's embedding and LM head by the modules that only an MTP head has."""
    parts = ModelParts.of(model)
    parts.text_model.pop("lm_head", None)
    del parts.body[parts.embedding_name]
    parts.body.enorm, parts.body.hnorm = (nn.RMSNorm(parts.width, parts.norm.eps) for _ in range(2))
    parts.body.eh_proj = nn.Linear(2 * parts.width, parts.width, bias=False)
    return model


def _head_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """The config of a model that has only the head's layers."""
    model_type: str = SEPARATE_HEADS.get(config["model_type"]) or config["model_type"]
    text = {**config.get("text_config", config), "num_hidden_layers": 1}
    match FAMILIES[model_type]:
        case "qwen" | "qwen4":
            text |= {"full_attention_interval": 1, "decoder_sparse_step": 1, "mlp_only_layers": []}
        case "deepseek":
            text["first_k_dense_replace"] = 0
        case "nemotron":
            pattern, types = text.get("mtp_hybrid_override_pattern"), text.get("mtp_layers_block_type")
            text |= {"hybrid_override_pattern": pattern, "layers_block_type": types, "layer_types": None}
    # Drop the per-layer quantisation settings, which describe the main model's layers. mlx-lm infers the head's
    # settings from the shapes of its scales.
    given = config.get("mtplx_mtp_quantization") or config.get("quantization") or {}
    quantization = {key: given[key] for key in ("group_size", "bits", "mode") if key in given}
    return text | {"model_type": model_type, "text_config": text, "quantization": quantization or None}


def _path_in(parts: ModelParts, config: Mapping[str, Any], tensor: str) -> str | None:
    """Map a stored tensor's name to its parameter path in the MTP head. None if the head does not use it."""
    own = name_in_head(config, tensor)
    name = own and common_name(own, len(parts.body.layers))
    return name and f"{parts.path}.{re.sub(r'^norm', parts.norm_name, name)}"


def _with_stacked_experts(weights: Mapping[str, mx.array]) -> dict[str, mx.array]:
    """Stack the per-expert tensors into `switch_mlp` tensors.

    mlx-lm does not stack Qwen 3.5's experts. For Qwen3-Next, it would add 1 to the norm weights if it found unstacked
    experts.
    """
    others: dict[str, mx.array] = {}
    experts: dict[str, dict[int, mx.array]] = {}
    for path, array in weights.items():
        if expert := _EXPERT.fullmatch(path):
            experts.setdefault(f"{expert[1]}.switch_mlp.{expert[3]}", {})[int(expert[2])] = array
        else:
            others[path] = array
    return others | {path: mx.stack([each[n] for n in range(len(each))]) for path, each in experts.items()}


def _with_shifted_norms(weights: Mapping[str, mx.array], body: str, *, is_original: bool) -> dict[str, mx.array]:
    """Lazily add 1 to the norm weights that are still centred on 0, as in Qwen's original files.

    A converter may have shifted all of a head's norms, none, or only the norms inside its layer. The mean weights
    distinguish these cases. An unshifted `enorm` has a negative mean (-0.44 in Qwen3.6-27B). The layer's first norm has
    a mean of about 0 if unshifted.
    """
    shifts_outer = shifts_inner = mx.array(is_original)
    if not is_original:
        shifts_outer = weights[f"{body}.enorm.weight"].astype(mx.float32).mean() < 0
        first = weights[f"{body}.layers.0.input_layernorm.weight"].astype(mx.float32)
        shifts_inner = shifts_outer & (first.mean() < 0.5)
    return {
        path: array + (shifts_inner if ".layers." in path else shifts_outer) if path.endswith("norm.weight") else array
        for path, array in weights.items()
    }
