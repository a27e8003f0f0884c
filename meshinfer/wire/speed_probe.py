"""Arguments and JSON result of a speed probe, a short-lived process that measures the engine on this node.

The agent starts it as `python -m meshinfer.runner speed` with the kinds of weights to measure and the layer shape of a
stored model, so that the probe measures matrix products of realistic sizes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Annotated, Literal

from meshinfer.base.bounds import at_least, finite, sized
from meshinfer.base.errors import BadInput
from meshinfer.planning.costs.work import recurrence_of
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.speed import BLOCK_KINDS, FLOAT_KINDS, RECURRENCES, NodeSpeed

_AFFINE = re.compile(r"q([234568])g(16|32|64|128)")
_OTHER_MODES = {"mxfp4": (4, 32), "mxfp8": (8, 32), "nvfp4": (4, 16)}
_SHAPE = re.compile(r"([1-9][0-9]{0,5})x([1-9][0-9]{0,5})x([1-9][0-9]{0,3})x([1-9][0-9]{0,3})x([1-9][0-9]{0,6})")

GGUF_KINDS = frozenset(
    {
        *FLOAT_KINDS, *BLOCK_KINDS, "nvfp4_gguf", "f8_e4m3", "q1_0", "q2_0", "tq1_0", "tq2_0",
        "iq1_s", "iq1_m", "iq2_xxs", "iq2_xs", "iq2_s", "iq3_xxs", "iq3_s",
    }
)  # fmt: skip
"""The weight formats whose speed can be measured with llama.cpp."""


@dataclass(frozen=True, slots=True)
class Packing:
    """The format of quantised weights, in the engine's terms."""

    bits: int
    group_size: int
    mode: str


def packing_of(kind: str) -> Packing | None:
    """The bits, group size and mode of the quantised weight format named `kind`. None for float formats.

    Raises:
        BadInput: `kind` is unknown.
    """
    if kind in FLOAT_KINDS:
        return None
    if match := _AFFINE.fullmatch(kind):
        return Packing(int(match[1]), int(match[2]), "affine")
    if kind in _OTHER_MODES:
        return Packing(*_OTHER_MODES[kind], kind)
    if kind in BLOCK_KINDS:
        converted = packing_of(BLOCK_KINDS[kind])
        return converted and replace(converted, mode=kind)
    raise BadInput(f"{kind[:32]!r} is no kind of weights", expected="float32, bfloat16, float16, q4g64, mxfp4, …")


def is_kind(text: str) -> bool:
    """Whether `text` is a kind of weights that this build can measure."""
    try:
        packing_of(text)
    except BadInput:
        return False
    return True


@dataclass(frozen=True, slots=True)
class LayerShape:
    """The sizes of a transformer layer that determine its speed, and the size of the vocabulary."""

    hidden: int = 1024
    intermediate: int = 2816
    heads: int = 16
    kv_heads: int = 4
    vocabulary: int = 65_536
    recurrences: tuple[str, ...] = ()
    """The kinds of recurrent layer to measure as well, sorted by name."""

    @classmethod
    def of(cls, card: ModelCard) -> LayerShape:
        """The shape of a model's layers. The default shape if the card has no valid sizes."""
        default = cls().with_recurrences(recurrence_of(layer) for layer in card.layers)
        hidden, heads = card.hidden_size, card.attention_heads
        if not (hidden and heads and hidden % heads == 0 and card.intermediate_size):
            return default
        head_width = hidden // heads
        kv_heads = max((layer.kv_elements_per_token for layer in card.layers), default=0) // (2 * head_width)
        fits = 0 < kv_heads <= heads and heads % kv_heads == 0
        sizes = hidden, card.intermediate_size, heads, kv_heads if fits else heads, max(card.vocab_size, 2)
        return cls(*sizes, default.recurrences)

    @classmethod
    def parse(cls, text: str) -> LayerShape:
        """Parse `HIDDENxINTERMEDIATExHEADSxKV_HEADSxVOCABULARY`. A suffix like `+delta` adds a kind of recurrent layer.

        Raises:
            BadInput: `text` is not five numbers, or they do not fit together.
        """
        sizes, *recurrences = text.split("+")
        match = _SHAPE.fullmatch(sizes)
        shape = cls(*(int(size) for size in match.groups())) if match else None  # pyright: ignore[reportArgumentType]
        if (
            shape is None
            or not set(recurrences) <= set(RECURRENCES)
            or shape.hidden % shape.heads
            or shape.heads % shape.kv_heads
        ):
            raise BadInput(f"{text[:60]!r} is no layer's shape", expected="such as 576x1536x9x3x49152")
        return shape.with_recurrences(recurrences)

    def with_recurrences(self, names: Iterable[str]) -> LayerShape:
        """A copy that also measures these kinds of recurrent layer. Names that are not in `RECURRENCES` are ignored."""
        return replace(self, recurrences=tuple(sorted({*self.recurrences, *names}.intersection(RECURRENCES))))

    def __str__(self) -> str:
        sizes = f"{self.hidden}x{self.intermediate}x{self.heads}x{self.kv_heads}x{self.vocabulary}"
        return "+".join((sizes, *self.recurrences))

    @property
    def head_width(self) -> int:
        return self.hidden // self.heads

    @property
    def weights(self) -> int:
        """Number of elements in the matrices of one layer: q, k, v, o, gate, up, down."""
        return self.hidden * (2 * self.hidden + 2 * self.kv_heads * self.head_width + 3 * self.intermediate)


@dataclass(frozen=True, slots=True)
class MeasuredKind:
    """The measured speed of one kind of weights."""

    kind: Annotated[str, sized(1, 32)]
    speed: NodeSpeed
    spread: Annotated[float, at_least(0)]
    """The relative spread of the decode step times: half the interquartile range, divided by the median."""
    samples: Annotated[int, at_least(0)]
    peak_load: Annotated[float, finite(0)] = 0.0
    """Other programs' share of all cores in the busiest half second of the probe."""
    included_load: Annotated[float, finite(0)] = 0.0
    """Other programs' typical share of the cores during the probe, whose effect `speed` already includes.

    It is 0 if the probe's clock is unaffected by other programs.
    """


StoppedBy = Literal["", "refused", "pressure", "time"]
"""Why a memory trial ended before it had allocated everything.

refused: the engine could not allocate more. pressure: the machine ran short of memory or began to swap. time: the time
was up; the rest is assumed to be usable.
"""


@dataclass(frozen=True, slots=True)
class MemoryTrial:
    """The result of a test in which the engine allocates memory, to find out how much is really usable."""

    asked_bytes: Annotated[int, at_least(0)]
    got_bytes: Annotated[int, at_least(0)]
    """The memory that the engine allocated and wrote to."""
    stopped_by: StoppedBy = ""

    @property
    def usable_bytes(self) -> int:
        """The memory that counts as usable: the requested size, or only what was allocated if the test hit a limit."""
        return self.got_bytes if self.stopped_by in {"refused", "pressure"} else self.asked_bytes


@dataclass(frozen=True, slots=True)
class SpeedReport:
    """The result of a speed probe process, which prints it as one line of JSON."""

    kinds: Annotated[tuple[MeasuredKind, ...], sized(0, 16)]
    memory: MemoryTrial | None
    """The result of the memory trial, or None if none was requested."""
    seconds: Annotated[float, at_least(0)]
    """Duration of the measurement, without starting the process."""
    disk_bytes_per_second: Annotated[float, finite(0)] = 0.0
    """Rate of memory-mapped reads from the model store's disk. 0 if not requested or not measurable."""
    disk_read_bytes_per_second: Annotated[float, finite(0)] = 0.0
    """Rate of parallel reads from the model store's disk. 0 if not requested or not measurable."""
