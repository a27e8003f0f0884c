"""The schedule and the arithmetic that the engines' speed probes share, so that the planner can compare their results.

An engine supplies stages with random weights, and times them as a seat runs them. Whole layers are measured instead of
single matrix products, because norms, rotary positions, softmax and unpacking take a third of a CPU's prefill time.

| measured | gives |
|---|---|
| decode steps through few and through many narrow layers | overhead per step and per layer |
| a decode step over more weights than any cache holds | stream rate |
| the same step for several sessions | row rate |
| the same step after a long context | cache rate |
| a short and a long prefill chunk | FLOP/s, and from the remaining time the pass rate |
| a chunk after a long context | FLOP/s of attention |
| steps and chunks of recurrent layers, with narrow and with usual states | `RecurrenceSpeed` |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol

from meshinfer.base.units import MIB
from meshinfer.engine.repeat import Clock
from meshinfer.system.hardware.cpu import beyond_caches
from meshinfer.topology.speed import NodeSpeed, RecurrenceSpeed
from meshinfer.wire.speed_probe import LayerShape, MeasuredKind

WORKING_SET_BYTES, GPU_WORKING_SET_BYTES = 64 * MIB, 256 * MIB
"""Bytes of weights that a decode step reads. Raising them makes each run longer.

They are always read in the same order, so any smaller cache evicts them before they are reused. Laptops' CPUs have 8 to
48 MB of cache. A GPU has up to 96 MB, and reads 64 MB in less than a step's fixed overhead.
"""
MOST_LAYERS = 64
NARROW_LAYERS = (2, 18)
RECURRENT_LAYERS = 8
"""Layers in the recurrent decode measurement. Their states total 16 MB, more than a core's private caches hold."""
SHORT_CHUNK_TOKENS = 32
"""Long enough for matrix products to reach their full rate, and short enough for the fixed cost to be measurable."""
LEAST_SHARE_LEFT = 0.1
"""Minimum fraction of a measured time that remains after overheads are subtracted, which noise could make negative."""
_RECURRENCE_SHARE = 0.3
"""Extra time for each kind of recurrent layer that the mesh's models use, as a fraction of the probe's time budget."""
_NOISE_SHARE = 0.05
"""A difference between two timings counts as noise if it is below this fraction of a run's time."""


class FormatProbe(Protocol):
    """An engine's measurements with one weight format on one device."""

    def measure(self, seconds: float) -> MeasuredKind: ...

    def recurrent_layer(
        self, name: str, speed: NodeSpeed, seconds: float, *, is_narrow: bool
    ) -> tuple[int, float, float]:
        """One layer's (state elements, seconds per decode step, seconds per prefill token), without matrix products."""
        ...


def measure_formats(
    kinds: Sequence[tuple[str, LayerShape]],
    probe_for: Callable[[str, LayerShape], FormatProbe],
    seconds: float,
    now: Clock,
) -> tuple[MeasuredKind, ...]:
    """Measure each weight format with layers of its shape, in about `seconds` in all, and each at least once.

    Each kind of recurrent layer takes extra time. It is measured once, because the format hardly affects it.
    """
    end, measured, found = now() + seconds, list[MeasuredKind](), dict[str, RecurrenceSpeed]()
    for index, (kind, shape) in enumerate(kinds):
        probe = probe_for(kind, shape)
        result, begin = probe.measure((end - now()) / (len(kinds) - index)), now()
        for name in shape.recurrences:
            found[name] = found.get(name) or _recurrence(probe, name, result.speed, _RECURRENCE_SHARE * seconds)
        end += now() - begin
        recurrences = tuple(found[name] for name in shape.recurrences)
        measured.append(replace(result, speed=replace(result.speed, recurrences=recurrences)))
    return tuple(measured)


def _recurrence(probe: FormatProbe, name: str, speed: NodeSpeed, seconds: float) -> RecurrenceSpeed:
    """Measure a recurrence at two state sizes, and fit a line through the times for decode and for prefill."""
    (few, *narrow), (many, *usual) = (
        probe.recurrent_layer(name, speed, share * seconds, is_narrow=is_narrow)
        for share, is_narrow in ((0.25, True), (0.75, False))
    )
    step, token = (max(0.0, wide - thin) / (many - few) for thin, wide in zip(narrow, usual, strict=True))
    return RecurrenceSpeed(name, max(0.0, narrow[0] - few * step), step, max(0.0, narrow[1] - few * token), token)


def decode_layers(layer_bytes: int, *, is_cpu: bool) -> int:
    """How many layers a decode step needs to exceed the device's caches."""
    return min(MOST_LAYERS, -(-(beyond_caches(WORKING_SET_BYTES) if is_cpu else GPU_WORKING_SET_BYTES) // layer_bytes))


def overheads(few_seconds: float, many_seconds: float) -> tuple[float, float]:
    """The overheads per step and per layer, from the times of steps through `NARROW_LAYERS`."""
    layer = max(0.0, many_seconds - few_seconds) / (NARROW_LAYERS[1] - NARROW_LAYERS[0])
    return max(0.0, few_seconds - NARROW_LAYERS[0] * layer), layer


def rate_of(work: float, more_seconds: float, run_seconds: float) -> float:
    """The rate of `work` that has added `more_seconds` to a run. 0 if that is lost in the run's noise."""
    return work / more_seconds if more_seconds > _NOISE_SHARE * run_seconds else 0.0


def cache_rate(size_bytes: int, more_seconds: float, arithmetic_seconds: float, run_seconds: float) -> float:
    """The rate of reading a KV cache that has added `more_seconds` to a step, without attention's arithmetic."""
    reading = max(more_seconds - arithmetic_seconds, LEAST_SHARE_LEFT * more_seconds)
    return size_bytes / reading if more_seconds > _NOISE_SHARE * run_seconds else 0.0
