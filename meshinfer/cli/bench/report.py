"""The benchmark report that `--json` prints and `--save` writes, and the comparison of two reports.

Pure, except for reading files.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.base.errors import BadInput
from meshinfer.cli.bench.figures import METRICS, Metric, Summary
from meshinfer.cli.bench.points import Point
from meshinfer.cli.output.terminal import warn

FORMAT = 1
"""Version of the format. It increases when a field changes its meaning or disappears, not when one is added."""
MAX_FILE_BYTES = 256 * 1024**2


@dataclass(frozen=True)
class NodeMemory:
    """A node that held a part of the model, and the most memory that its runners have used since they started."""

    node_id: str
    name: str
    accelerator: str
    layers: tuple[tuple[int, int], ...]
    """The node's half-open layer ranges."""
    peak_engine_bytes: int
    """Peak memory of weights, caches and temporary arrays, as counted by the engine."""
    peak_process_bytes: int
    """Peak memory of the runner processes, as counted by the kernel. It excludes a discrete GPU's memory."""


@dataclass(frozen=True)
class Measured:
    """The measured and predicted metrics for one point of a sweep."""

    prompt_tokens: int
    output_tokens: int
    concurrency: int
    measured: dict[str, Summary]
    predicted: dict[str, float]
    """The planner's predictions by metric name. Metrics that the planner does not predict are absent."""
    prediction_is_measured: bool = False
    """Whether the prediction uses only measured speeds and links."""
    steps: dict[str, Any] | None = None
    """The mean decode step (`cli.bench.steps`), for one request at a time."""

    @property
    def point(self) -> Point:
        return Point(self.prompt_tokens, self.output_tokens, self.concurrency)


@dataclass(frozen=True)
class Report:
    """The benchmark results for one placement of one model."""

    meshinfer_bench: int
    """Version of the report's file format."""
    version: str
    """Version of meshinfer."""
    measured_at: str
    """Time of the measurement, in ISO 8601 and UTC."""
    model_id: str
    placement_id: str
    placement: dict[str, Any]
    repeats: int
    seed: int
    nodes: tuple[NodeMemory, ...]
    points: tuple[Measured, ...]


def to_json(report: Report) -> dict[str, Any]:
    return msgspec.to_builtins(report)


def from_json(value: Any, named: str) -> Report:
    """Parse a saved report from decoded JSON. `named` is the source's name, for error messages.

    Raises:
        BadInput: it is damaged, or of a newer format.
    """
    found = value.get("meshinfer_bench") if isinstance(value, dict) else None
    if isinstance(found, int) and found > FORMAT:
        raise BadInput(f"{named} was saved by a newer meshinfer", expected=f"format {FORMAT}", do="update this one")
    try:
        return msgspec.convert(value, Report)
    except msgspec.ValidationError as error:
        raise BadInput(
            f"{named} is not a valid saved run: {error}", expected="what `meshinfer bench --save FILE` wrote"
        ) from error


def read_json(path: Path | None) -> Any:
    """Read JSON from `path`, or from standard input if `path` is None.

    Raises:
        BadInput: it cannot be read, or is not JSON.
    """
    name = path or "standard input"
    try:
        if path and path.stat().st_size > MAX_FILE_BYTES:
            raise BadInput(f"{name} is too large to be a saved run")
        text, encoding = decode_with_guess(path.read_bytes() if path else sys.stdin.buffer.read())
        found = msgspec.json.decode(text)
        if encoding:
            warn(guess_notice(str(name), encoding))
        return found  # noqa: TRY300
    except OSError as error:
        raise BadInput(f"{name} cannot be read: {error.strerror}") from error
    except msgspec.DecodeError as error:
        raise BadInput(
            f"{name} is not JSON: {error}", expected="a file from `meshinfer bench --save` or `meshinfer plan --json`"
        ) from error


@dataclass(frozen=True, slots=True)
class Compared:
    """One metric at one sweep point, as measured in reports A and B."""

    point: Point
    metric: Metric
    a: Summary
    b: Summary

    @property
    def ratio(self) -> float:
        """Median of B divided by that of A."""
        return self.b.median / self.a.median if self.a.median else 0.0

    @property
    def overlaps(self) -> bool:
        """Whether the min-to-max ranges of A and B overlap, in which case their difference may be noise."""
        return self.a.lowest <= self.b.highest and self.b.lowest <= self.a.highest

    @property
    def verdict(self) -> str:
        """Whether B is better or worse."""
        if self.overlaps:
            return "within spread"
        return "better" if (self.ratio < 1) == self.metric.in_seconds else "worse"


def compare(a: Report, b: Report) -> tuple[Compared, ...]:
    """Compare all points that both reports have, in the order of points, then of metrics.

    Raises:
        BadInput: they have no point in common.
    """
    compared = tuple(_shared(a, b))
    if not compared:
        theirs = (", ".join(each.point.label for each in report.points) for report in (a, b))
        raise BadInput(
            "the two runs measured nothing in common: " + " against ".join(theirs),
            expected="the same prompt length, output length and concurrency on both sides",
        )
    return compared


def _shared(a: Report, b: Report) -> Iterator[Compared]:
    others = {each.point: each for each in b.points}
    for mine in a.points:
        theirs = others.get(mine.point)
        for metric in METRICS if theirs else ():
            if theirs and metric.name in mine.measured and metric.name in theirs.measured:
                yield Compared(mine.point, metric, mine.measured[metric.name], theirs.measured[metric.name])


def comparison_to_json(compared: tuple[Compared, ...]) -> list[dict[str, object]]:
    return [
        {
            "prompt_tokens": each.point.prompt_tokens,
            "output_tokens": each.point.output_tokens,
            "concurrency": each.point.concurrency,
            "metric": each.metric.name,
            "a_median": each.a.median,
            "b_median": each.b.median,
            "ratio": each.ratio,
            "verdict": each.verdict,
        }
        for each in compared
    ]
