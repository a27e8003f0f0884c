"""Detects embedding models and rerankers from their files, and reads their post-processing steps.

    token states ── pooling ──▶ one vector ── Dense layers ──▶ ── normalisation ──▶ embedding
                                           └─ classification head ──▶ a reranker's logit

The files are those of sentence-transformers: `modules.json` lists the steps, and each has a folder with its settings.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, cast

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.models.formats.config import MAX_JSON_BYTES, longest_context, read_json
from meshinfer.models.formats.filenames import CONFIG, MODULES, flat_name, is_model_file
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.formats.gguf_mlx import BLOCKS

ENCODERS = ("bert", "camembert", "distilbert", "modernbert", "mpnet", "nomic_bert", "roberta", "xlm-roberta")
"""The model types that `engine.mlx.embedding.encoder` implements."""
DECODERS = ("gemma3_text", "llama", "mistral", "qwen2", "qwen3")
"""The language models of mlx-lm that may also be embedders."""
MAX_INPUT_TOKENS = 8192
"""Maximum length of an embedder's input.

An input is computed in a single forward pass, so memory for the longest input is reserved. That is 0.7 GB for
Qwen3-Embedding-0.6B, and grows in proportion to this limit.
"""

POOLINGS = {
    "cls_token": "cls",
    "max_tokens": "max",
    "mean_tokens": "mean",
    "mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "weightedmean_tokens": "weightedmean",
    "lasttoken": "lasttoken",
}
"""Maps each `pooling_mode_…` flag to its `pooling_mode` value. Several poolings are concatenated in this order."""
_CLS_MODELS = re.compile(r"bge-|mxbai-embed|arctic-embed|granite-embedding|gte-modernbert", re.IGNORECASE)
"""Model families that default to CLS pooling if the pooling config is missing, as it often is in MLX conversions."""
_QWEN3_EMBEDDERS = re.compile(r"qwen3[-_ ]?(embedding|rerank)")
"""Matches the names of Qwen3's embedders. "embedding" alone would also match chat models such as
`Qwen3-4B-untied-embeddings`.
"""
_AFTER_PADDING = ("camembert", "mpnet", "roberta", "xlm-roberta")
"""Model types whose position ids start after the id of the padding token."""


@dataclass(frozen=True, slots=True)
class DenseLayer:
    """A projection of the pooled vector."""

    file: str
    """Name of the file, in the stored model's directory, that holds this layer's tensors."""
    inputs: int
    outputs: int
    has_tanh: bool


@dataclass(frozen=True, slots=True)
class EmbedderSettings:
    """How an embedder turns token states into its result."""

    task: Literal["embed", "rerank"]
    poolings: tuple[str, ...]
    """The pooling modes to apply, as values of `POOLINGS`."""
    max_tokens: int
    head: Literal["", "classifier", "yes_no"] = ""
    """A reranker's scoring head. `yes_no` is the difference between a language model's logits for "yes" and "no"."""
    dense: tuple[DenseLayer, ...] = ()
    is_normalised: bool = False
    pools_prompt: bool = True
    """Whether the pooling includes the tokens of the model's prompt, such as `query: `."""


def task_by_name(model_type: str, name: str) -> Literal["", "embed", "rerank"]:
    """Infer from its name whether a Qwen3 model is an embedder or a reranker. Returns "" for any other model.

    These have the same config as Qwen3's chat models, and conversions keep no other file that distinguishes them.
    """
    found = _QWEN3_EMBEDDERS.search(name.rpartition("/")[2].casefold()) if model_type == "qwen3" else None
    return "" if found is None else "rerank" if found[1] == "rerank" else "embed"


def first_position(config: Mapping[str, Any]) -> int:
    """The row of the position embeddings for an input's first token."""
    padding = config.get("pad_token_id")
    return (
        (padding if type(padding) is int and padding >= 0 else 1) + 1 if config["model_type"] in _AFTER_PADDING else 0
    )


def embedder_settings(directory: Path, name: str = "") -> EmbedderSettings | None:
    """Read a stored embedder's settings, without loading tensors. None for a language model or GGUF weights.

    Raises:
        BadInput: it has a step or a head that is not implemented.
        CorruptModel: a file is missing or invalid.
    """
    config = read_json(directory / CONFIG)
    model_type = str(config.get("model_type"))
    if model_type not in (*ENCODERS, *DECODERS) or BLOCKS in config or stored_gguf(directory):
        return None
    modules, named_task = _modules(directory), task_by_name(model_type, name)
    kinds = [kind for kind, _ in modules]
    is_classifier = "ForSequenceClassification" in str(config.get("architectures"))
    if model_type in DECODERS and not (named_task or is_classifier or {"Pooling", "LogitScore"} & set(kinds)):
        return None
    # Refuse decoders with custom code, because that code often changes the attention mask.
    if model_type in DECODERS and config.get("auto_map"):
        raise BadInput("this embedding model needs its own PyTorch code (auto_map)", do="choose a GGUF version of it")
    is_causal = model_type in DECODERS and not config.get("use_bidirectional_attention")
    max_tokens = _max_tokens(directory, config)
    if "Pooling" not in kinds and is_classifier:
        if (labels := len(config.get("id2label") or ()) or config.get("num_labels", 2)) != 1:
            raise BadInput(f"this model is a classifier with {labels} labels", expected="a reranker, which has one")
        is_mean = model_type == "modernbert" and config.get("classifier_pooling") == "mean"
        pooling = "lasttoken" if is_causal else "mean" if is_mean else "cls"
        return EmbedderSettings("rerank", (pooling,), max_tokens, "classifier")
    if "Pooling" not in kinds and is_causal and (named_task == "rerank" or "LogitScore" in kinds):
        return EmbedderSettings("rerank", ("lasttoken",), max_tokens, "yes_no")
    if modules and not re.fullmatch(r"Transformer( Pooling( Dense)*( Normalize)?)?", " ".join(kinds)):
        raise BadInput(
            f"this embedding model has steps that are not implemented: {', '.join(kinds)[:200]}",
            expected="Transformer, Pooling, then optionally Dense and Normalize",
        )
    default = "lasttoken" if is_causal else "cls" if _CLS_MODELS.search(name) else "mean"
    pooling = next((_optional(directory, f"{path}/{CONFIG}") for kind, path in modules if kind == "Pooling"), {})
    is_reranker = _optional(directory, "config_sentence_transformers.json").get("model_type") == "CrossEncoder"
    return EmbedderSettings(
        "rerank" if is_reranker else "embed",
        _poolings(pooling) if pooling else (default,),
        max_tokens,
        dense=tuple(_dense_layer(directory, path) for kind, path in modules if kind == "Dense"),
        is_normalised="Normalize" in kinds or (is_causal and not modules),
        pools_prompt=pooling.get("include_prompt") is not False,
    )


def _modules(directory: Path) -> list[tuple[str, str]]:
    """The class name and folder of each sentence-transformers module in `modules.json`."""
    path = directory / MODULES
    if not path.is_file():
        return []
    try:
        with path.open("rb") as file:
            listed = json.loads(file.read(MAX_JSON_BYTES))
        return [(each["type"].rpartition(".")[2], str(each.get("path", ""))) for each in listed]
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise CorruptModel(f"{path} is not a list of modules ({error!r:.100})", do="pull the model again") from error


def _optional(directory: Path, name: str) -> dict[str, Any]:
    name = flat_name(name)
    return read_json(directory / name) if is_model_file(name) and (directory / name).is_file() else {}


def _poolings(settings: Mapping[str, Any]) -> tuple[str, ...]:
    named: Any = settings.get("pooling_mode") or [
        mode for flag, mode in POOLINGS.items() if settings.get(f"pooling_mode_{flag}")
    ]
    modes = tuple(map(str, cast("list[Any]", named) if isinstance(named, list) else [named]))
    if not modes or not set(modes) <= set(POOLINGS.values()):
        raise BadInput(f"this model's pooling is {modes!r:.100}", expected=f"some of {', '.join(POOLINGS.values())}")
    return modes


def _dense_layer(directory: Path, folder: str) -> DenseLayer:
    settings = _optional(directory, f"{folder}/{CONFIG}")
    inputs, outputs = _positive_int(settings, "in_features"), _positive_int(settings, "out_features")
    if not (inputs and outputs):
        raise CorruptModel(
            f"the model lacks the settings of its Dense layer, {folder[:80]}/{CONFIG}",
            do="pull the original repository instead of a conversion",
        )
    activation = str(settings.get("activation_function", "Tanh")).rpartition(".")[2]
    if activation not in ("Identity", "Tanh"):
        raise BadInput(f"this model's Dense layer has the activation {activation[:40]}", expected="Identity or Tanh")
    return DenseLayer(flat_name(f"{folder}/model.safetensors"), inputs, outputs, activation == "Tanh")


def _max_tokens(directory: Path, config: Mapping[str, Any]) -> int:
    """The input length limit as sentence-transformers chooses it, capped by the model's positions and our own limit."""
    own = _positive_int(_optional(directory, "sentence_bert_config.json"), "max_seq_length")
    own = own or _positive_int(_optional(directory, "tokenizer_config.json"), "model_max_length")
    # Prefer `max_trained_positions` as the limit: for longer inputs, nomic-embed-text needs RoPE scaling that its
    # config does not enable.
    positions = _positive_int(config, "max_trained_positions") or longest_context(config) or 512
    return max(1, min(own or positions, positions - first_position(config), MAX_INPUT_TOKENS))


def _positive_int(settings: Mapping[str, Any], name: str) -> int:
    value = settings.get(name)
    return value if type(value) is int and 0 < value < 2**31 else 0
