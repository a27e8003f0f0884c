"""Converts a GGUF file to a directory in mlx-lm's form.

Quantised weights stay the same bytes (`layers.py`), or become MLX's own quantisation, so that mlx-lm can load the
directory, too (`blocks.py`). When the 4-bit weights of a small model were quantised again in groups of 64, only half
of the next tokens agreed with the original.

GGUF uses other tensor names. In llama models it interleaves the rows of the query and key projections, too, which suits
the `traditional` form of the rotary embedding: mlx-lm has both.

The header is read and every number in it is checked before the tensors are read.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, cast

import mlx.core as mx

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.engine.mlx.gguf.architectures import ARCHITECTURES, Architecture, architecture_of, integer
from meshinfer.engine.mlx.gguf.tensors import ROPE_FACTORS, GgufTensors
from meshinfer.engine.mlx.gguf.tokenizer import CONTROL_TOKEN, tokenizer_of
from meshinfer.models.formats.gguf import TENSOR_TYPES, GgufHeader, gguf_parts, read_header
from meshinfer.system.files import sync

SUPPORTED_ARCHITECTURES = tuple(ARCHITECTURES)
"""By GGUF's names."""

_OTHER_TYPES = {
    9: "Q8_1", 15: "Q8_K", 16: "IQ2_XXS", 17: "IQ2_XS", 18: "IQ3_XXS", 19: "IQ1_S",
    21: "IQ3_S", 22: "IQ2_S", 28: "F64", 29: "IQ1_M", 34: "TQ1_0", 35: "TQ2_0",
}  # fmt: skip

_LLAMA_3_ROPE = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
"""The same for all models since Llama 3.1. GGUF files contain the factors that follow from it, one per frequency."""

_ENDS_OF_TURN = frozenset((
    "<|eot_id|>", "<|im_end|>", "<|end|>", "<|return|>", "<|call|>", "<|eom_id|>", "<end_of_turn>", "<|end_of_text|>",
    "<|eot|>", "<|eom|>", "<EOT>", "_<EOT>", "< EOT >", "<|END_OF_TURN_TOKEN|>", "<end_of_utterance>",
))  # fmt: skip
"""Control tokens at which llama.cpp ends an answer too, because many files name only one end."""


def convert_gguf(
    source: Path, target: Path, *, only_headers: bool = False, keep_blocks: bool = False, take_source: bool = False
) -> None:
    """Convert the model in `source` to an mlx-lm directory in `target`, an empty directory.

    If `source` is one part of a split model, all parts are converted.

    Args:
        source: the GGUF file.
        target: the directory.
        only_headers: the data of the tensors may be missing, and the new weight file has a hole in its place: enough to
            describe the model.
        keep_blocks: quantised tensors keep their bytes. Only meshinfer can load the result.
        take_source: the file is not needed any more, and may become the new weight file.

    All files are on disk (fsync) when this returns. If it raises, the caller removes `target`.

    Raises:
        BadInput: architecture, quantisation or tokenizer is not supported. The error names it.
        CorruptModel: not a GGUF file, or a truncated one, or a part is missing.
    """
    parts = gguf_parts(source)
    headers = [read_header(part) for part in parts]
    # The first part has the metadata of the whole model, and sometimes no tensors.
    header = GgufHeader(
        headers[0].metadata,
        {name: kind for own in headers for name, kind in own.tensor_types.items()},
        {name: shape for own in headers for name, shape in own.shapes.items()},
    )
    if (count := header.metadata.get("split.count", 1)) not in (0, len(parts)):
        raise CorruptModel(
            f"{source} is one of {count} parts",
            expected="all parts in one directory, with the names that they were split into (…-00001-of-00002.gguf)",
            do="fetch the other parts, or undo the renaming",
        )
    architecture = _checked_architecture(source, header)
    tokenizer = tokenizer_of(header.metadata)
    tensors = GgufTensors(parts, headers, architecture, keep_blocks)
    config = _config(architecture, header.metadata, tensors.converted.keys()) | tensors.settings()
    file = target / "model.safetensors"
    if not only_headers and (factors := tensors.rope_factors()) is not None:
        config["rope_scaling"] = _rope_scaling(factors, config["rope_theta"], config["head_dim"])
    if only_headers:
        tensors.write(file, only_header=True)
    index = {
        "metadata": {"total_size": sum(array.nbytes for array in tensors.converted.values())},
        "weight_map": dict.fromkeys(sorted(tensors.converted), file.name),
    }
    _write(target / "model.safetensors.index.json", json.dumps(index, indent=1))
    _write(target / "tokenizer.json", tokenizer.to_str())
    _write(target / "tokenizer_config.json", json.dumps(_tokenizer_config(header.metadata), indent=2))
    _write(target / "generation_config.json", json.dumps(_generation_config(header.metadata), indent=2))
    if not only_headers:  # after all that can fail, because it may take the source
        tensors.write(file, only_header=False, take_source=take_source)
    # The config comes last, because a directory without it does not count as a model.
    _write(target / "config.json", json.dumps(config, indent=2))
    sync(target)


def _checked_architecture(source: Path, header: GgufHeader) -> Architecture:
    architecture = architecture_of(header.metadata)
    if architecture is None:
        raise BadInput(
            f"{source.name} is of the architecture {str(header.metadata.get('general.architecture'))[:80]!r}",
            expected=f"one of {', '.join(SUPPORTED_ARCHITECTURES)}",
            do="take the model as an mlx-lm or Hugging Face directory instead",
        )
    for name, kind in header.tensor_types.items():
        if kind not in TENSOR_TYPES:
            raise BadInput(
                f"{source.name} holds {name!r} as {_OTHER_TYPES.get(kind, f'type {kind}')}",
                expected=f"only {', '.join(name for name, _, _ in TENSOR_TYPES.values())}",
                do="take a file with one of these quantisations",
            )
        if name != ROPE_FACTORS:
            architecture.tensor_name(name)
    return architecture


# --- the config -----------------------------------------------------------------------------------


def _config(architecture: Architecture, metadata: Mapping[str, Any], tensors: Collection[str]) -> dict[str, Any]:
    kind = metadata["general.architecture"]
    heads = integer(metadata, f"{kind}.attention.head_count")
    hidden = integer(metadata, f"{kind}.embedding_length")
    return {
        "architectures": [architecture.class_name],
        "model_type": architecture.model_type,
        "hidden_size": hidden,
        "num_hidden_layers": integer(metadata, f"{kind}.block_count"),
        "intermediate_size": integer(metadata, f"{kind}.feed_forward_length"),
        "num_attention_heads": heads,
        "num_key_value_heads": integer(metadata, f"{kind}.attention.head_count_kv", heads),
        "head_dim": integer(
            metadata, f"{kind}.attention.key_length", metadata.get(f"{kind}.rope.dimension_count", hidden // heads)
        ),
        # The file contains a float32: 9.999999747e-06 stands for 1e-5.
        "rms_norm_eps": round(float(metadata.get(f"{kind}.attention.layer_norm_rms_epsilon", 1e-5)), 10),
        "rope_theta": float(metadata.get(f"{kind}.rope.freq_base", 10000.0)),
        "vocab_size": len(metadata["tokenizer.ggml.tokens"]),
        "max_position_embeddings": integer(metadata, f"{kind}.context_length"),
        "tie_word_embeddings": "lm_head.weight" not in tensors,
        "hidden_act": "silu",
        "attention_bias": "model.layers.0.self_attn.q_proj.bias" in tensors,
        "mlp_bias": False,
        "rope_scaling": _rope_settings(architecture, metadata, kind),
        "torch_dtype": "float32",
        "bos_token_id": metadata.get("tokenizer.ggml.bos_token_id"),
        "eos_token_id": metadata.get("tokenizer.ggml.eos_token_id"),
        **architecture.settings(metadata),
    }


def _rope_settings(architecture: Architecture, metadata: Mapping[str, Any], kind: str) -> dict[str, Any] | None:
    scaling = str(metadata.get(f"{kind}.rope.scaling.type", "none"))
    if scaling == "none":
        return None
    if scaling not in architecture.rope_scalings:
        raise BadInput(
            f"rotary scaling of type {scaling[:40]!r}", expected=" or ".join(("none", *architecture.rope_scalings))
        )
    settings: dict[str, Any] = {"rope_type": scaling, "factor": float(metadata[f"{kind}.rope.scaling.factor"])}
    if scaling == "yarn":
        original = f"{kind}.rope.scaling.original_context_length"
        settings["original_max_position_embeddings"] = integer(metadata, original)
    return settings


def _rope_scaling(factors: mx.array, theta: float, head_dim: int) -> dict[str, Any]:
    """The settings from which the rotary embedding's factors follow.

    Raises:
        BadInput: they follow from other settings than those of Llama 3.1.
    """
    found = cast("list[float]", factors.astype(mx.float32).reshape(-1).tolist())
    factor = round(max(found, default=1.0), 3)
    settings = {"rope_type": "llama3", "factor": factor, **_LLAMA_3_ROPE}
    low, high, context = _LLAMA_3_ROPE.values()
    expected: list[float] = []
    for index in range(0, head_dim, 2):
        # How often a wave fits into the original context: below `low` it is stretched, above `high` it is not.
        waves = context * theta ** (-index / head_dim) / (2 * math.pi)
        smooth = min(1.0, max(0.0, (waves - low) / (high - low)))
        expected.append(1 / ((1 - smooth) / factor + smooth))
    if len(found) != len(expected) or any(abs(a - b) > 0.01 * b for a, b in zip(found, expected, strict=True)):
        raise BadInput(
            f"{ROPE_FACTORS} holds unknown factors of the rotary embedding",
            expected="those of Llama 3.1 and later",
            do="take the model as an mlx-lm or Hugging Face directory instead",
        )
    return settings


# --- the tokenizer --------------------------------------------------------------------------------


def _control_tokens(metadata: Mapping[str, Any]) -> dict[str, int]:
    """The ids of the control tokens, by their texts."""
    pairs = zip(metadata["tokenizer.ggml.tokens"], metadata.get("tokenizer.ggml.token_type", []), strict=False)
    return {text: index for index, (text, kind) in enumerate(pairs) if kind == CONTROL_TOKEN}


def _tokenizer_config(metadata: Mapping[str, Any]) -> dict[str, Any]:
    kind, tokens = metadata["general.architecture"], metadata["tokenizer.ggml.tokens"]

    def token(name: str) -> str | None:
        index = metadata.get(f"tokenizer.ggml.{name}_token_id")
        return tokens[index] if isinstance(index, int) and 0 <= index < len(tokens) else None

    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_max_length": integer(metadata, f"{kind}.context_length"),
        "bos_token": token("bos"),
        "eos_token": token("eos"),
        "unk_token": token("unknown"),
        "pad_token": token("padding"),
        "clean_up_tokenization_spaces": False,
        "add_prefix_space": False,
        "additional_special_tokens": list(_control_tokens(metadata)),
        "chat_template": _chat_templates(metadata),
    }


def _chat_templates(metadata: Mapping[str, Any]) -> str | list[dict[str, str]] | None:
    """The template, or all of them by name if there are several."""
    prefix = "tokenizer.chat_template"
    named = {key.removeprefix(f"{prefix}."): text for key, text in metadata.items() if key.startswith(f"{prefix}.")}
    default = metadata.get(prefix)
    if not named:
        return default
    templates = {"default": default, **named} if default else named
    return [{"name": name, "template": template} for name, template in templates.items()]


def _generation_config(metadata: Mapping[str, Any]) -> dict[str, Any]:
    bos, eos, *others = (metadata.get(f"tokenizer.ggml.{name}_token_id") for name in ("bos", "eos", "eot", "eom"))
    others += [index for text, index in _control_tokens(metadata).items() if text in _ENDS_OF_TURN]
    ends = list(dict.fromkeys(index for index in (eos, *others) if index is not None))
    return {"bos_token_id": bos, "eos_token_id": ends if len(ends) > 1 else eos}


# --- writing --------------------------------------------------------------------------------------


def _write(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8")
    sync(path)
