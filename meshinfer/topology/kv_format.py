"""How a KV cache stores keys and values. Fewer bits hold a longer context. Recurrent states are not affected.

f32: as the engine computes them: 4 bytes per element on CPUs, mostly 2 on GPUs.
f16: float16. Types with 2 bytes stay as they are. q8: whole numbers from -127 to 127 in groups of neighbouring
elements, each group with a scale of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Literal, get_args

from meshinfer.base.errors import BadInput

KvFormat = Literal["f32", "f16", "q8"]
"""The KV cache formats, from largest to smallest."""

DEFAULT_KV_FORMAT: Final = "f16"

KvChoice = Literal["auto", "f32", "f16", "q8"]
"""The KV cache formats that a user can request. `auto` uses the default, or `q8` if memory is otherwise too small."""

_SPELLINGS: Mapping[str, KvChoice] = {
    **{name: name for name in get_args(KvChoice)},
    **dict.fromkeys(("fp32", "float32", "32"), "f32"),
    **dict.fromkeys(("fp16", "float16", "16"), "f16"),
    **dict.fromkeys(("q8_0", "int8", "8"), "q8"),
}

GROUP: Final = 32
"""The number of elements that share a scale in `q8`, as in llama.cpp's q8_0.

If a head's width is not a multiple of this, its last group includes the remainder. Keys have a few large outliers, so a
larger group would lose more precision.
"""
SCALE_BYTES: Final = 2


def parse_kv_choice(text: str) -> KvChoice:
    """Parse a KV cache format, also in Ollama's and llama.cpp's spellings. Raises BadInput if it is unknown."""
    if (choice := _SPELLINGS.get(text.strip().lower())) is None:
        raise BadInput(f"{text[:32]!r} is not a KV cache format", expected="auto, f32, f16 or q8 (also q8_0)")
    return choice


def largest_format(formats: Iterable[KvFormat]) -> KvFormat:
    return min(formats, key=get_args(KvFormat).index)


def stored_bytes_per_element(kv_format: KvFormat, computed_bytes: int) -> float:
    """Bytes that an element takes in a KV cache if the engine's own type has `computed_bytes`."""
    match kv_format:
        case "f32":
            return computed_bytes
        case "f16":
            return min(computed_bytes, 2)
        case "q8":
            return 1 + SCALE_BYTES / GROUP
