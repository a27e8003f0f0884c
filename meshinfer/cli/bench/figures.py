"""Computes metrics from token times, and the median and spread of repeated runs. Pure.

The requests of one run start together. This timeline of two requests shows the interval over which each rate is
measured:

    start ── prompt ──▶ first token ─ ─ ─ ─ ─ ─ ─ ▶ last token          request 1
    start ── prompt ─────────▶ first token ─ ─ ─ ─ ─ ─ ─ ─ ▶ last token  request 2
    |◀── prompt tokens/s ───▶|
                        |◀──────── generated tokens/s ──────────────────▶|
    |◀──────────────────────── served tokens/s ─────────────────────────▶|
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any


@dataclass(frozen=True, slots=True)
class Metric:
    """A quantity that the benchmark measures, such as the time to first token."""

    name: str
    """The metric's key in the JSON output."""
    label: str
    in_seconds: bool = False
    """Whether the metric is a duration, where lower is better, rather than a rate, where higher is better."""


METRICS = (
    Metric("prompt_tokens_per_second", "prompt tokens/s"),
    Metric("generated_tokens_per_second", "generated tokens/s"),
    Metric("served_tokens_per_second", "generated tokens/s, prompts included"),
    Metric("ttft_seconds", "time to first token", in_seconds=True),
    Metric("itl_p50_seconds", "between tokens, p50", in_seconds=True),
    Metric("itl_p90_seconds", "between tokens, p90", in_seconds=True),
    Metric("itl_p99_seconds", "between tokens, p99", in_seconds=True),
)
Figures = Mapping[str, float]
"""Values by the metric's name. Some may be missing: a response of one token has no time between tokens."""


@dataclass(frozen=True, slots=True)
class MeasuredAnswer:
    """One measured request."""

    prompt_tokens: int
    started_at: float
    """Start time of the request, on the monotonic clock of the node that received it."""
    token_seconds: tuple[float, ...]
    """Arrival time of each token, since `started_at`."""
    node_ids: tuple[str, ...] = ()
    """The nodes that computed the request, in pipeline order."""
    text: str = ""
    proposed: int = 0
    accepted: int = 0
    """Number of draft tokens that were accepted, out of `proposed`."""
    steps: dict[str, Any] | None = None
    """Its mean decode step (`cli.bench.steps`)."""


def figures_of(answers: Sequence[MeasuredAnswer]) -> Figures:
    """Compute throughput and latency metrics from the responses to one run's concurrent requests."""
    start = min(answer.started_at for answer in answers)
    firsts = [answer.started_at + answer.token_seconds[0] for answer in answers]
    last = max(answer.started_at + answer.token_seconds[-1] for answer in answers)
    tokens = sum(len(answer.token_seconds) for answer in answers)
    gaps = [later - sooner for answer in answers for sooner, later in pairwise(answer.token_seconds)]
    figures = {
        "prompt_tokens_per_second": _rate(sum(answer.prompt_tokens for answer in answers), max(firsts) - start),
        "served_tokens_per_second": _rate(tokens, last - start),
        "ttft_seconds": statistics.median(answer.token_seconds[0] for answer in answers),
    }
    if gaps:
        # The first token ends the prefill and is not a decode step.
        figures["generated_tokens_per_second"] = _rate(tokens - 1, last - min(firsts))
        for percent in (50, 90, 99):
            figures[f"itl_p{percent}_seconds"] = percentile(gaps, percent / 100)
    return {metric.name: figures[metric.name] for metric in METRICS if metric.name in figures}


def _rate(count: int, seconds: float) -> float:
    return count / max(seconds, 1e-9)


def percentile(values: Sequence[float], share: float) -> float:
    """The value below which `share` of `values` lie, interpolated between the two nearest."""
    ordered = sorted(values)
    position = share * (len(ordered) - 1)
    below = int(position)
    above = min(below + 1, len(ordered) - 1)
    return ordered[below] + (position - below) * (ordered[above] - ordered[below])


@dataclass(frozen=True, slots=True)
class Summary:
    """Summary statistics of one metric over repeated runs."""

    median: float
    mean: float
    stdev: float
    """Sample standard deviation; 0 for a single run."""
    lowest: float
    highest: float
    values: tuple[float, ...]
    """The value of each run, in order."""

    @property
    def spread(self) -> float:
        """Standard deviation as a share of the mean."""
        return self.stdev / self.mean if self.mean else 0.0


def summarise(runs: Sequence[Figures]) -> dict[str, Summary]:
    """Summary statistics of each metric over repeated runs of the same sweep point."""
    return {name: _summary([run[name] for run in runs]) for name in runs[0]}


def _summary(values: Sequence[float]) -> Summary:
    return Summary(
        median=statistics.median(values),
        mean=statistics.fmean(values),
        stdev=statistics.stdev(values) if len(values) > 1 else 0.0,
        lowest=min(values),
        highest=max(values),
        values=tuple(values),
    )
