"""Reads a model's longest context from its config."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

_LENGTHS = (
    "max_position_embeddings", "n_positions", "max_sequence_length", "model_max_length", "seq_length", "max_seq_len",
    "n_ctx", "block_size",
)  # fmt: skip
_SCALINGS = ("rope_scaling", "rope_parameters")
_SCALED = ("yarn", "deepseek_yarn", "telechat3-yarn", "linear", "dynamic", "llama3", "longrope", "su")
"""Kinds of rotary scaling whose `factor` multiplies the original context."""


def longest_context(config: Mapping[str, Any]) -> int:
    """The number of tokens that the model can attend to; 0 if its config does not specify it.

    With scaled rotary embeddings this is at least factor × original context: many configs with YaRN keep the original
    in `max_position_embeddings`.
    """
    nested = config.get("text_config")
    text = {**config, **cast("Mapping[str, Any]", nested)} if isinstance(nested, Mapping) else config
    length = next((found for name in _LENGTHS if (found := _positive(text.get(name)))), 0)
    return max([length, *(_scaled(text.get(name), text, length) for name in _SCALINGS)])


def _scaled(scaling: Any, text: Mapping[str, Any], length: int) -> int:
    """The context that rotary scaling gives; 0 if there is none, or if the original context is unknown."""
    if not isinstance(scaling, Mapping):
        return 0
    settings = cast("Mapping[str, Any]", scaling)
    kind, factor = settings.get("rope_type") or settings.get("type"), settings.get("factor")
    original = _positive(settings.get("original_max_position_embeddings"))
    original = original or _positive(text.get("original_max_position_embeddings"))
    if not original and "yarn" in str(kind):
        original = length  # as transformers reads it
    if kind not in _SCALED or not isinstance(factor, int | float) or not 1 <= factor < 2**20:
        return 0
    return int(original * factor)


def _positive(value: Any) -> int:
    whole = int(value) if isinstance(value, float) and value.is_integer() else value
    return whole if type(whole) is int and 0 < whole < 2**31 else 0
