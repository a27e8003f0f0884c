"""The saved form of a measurement: what `--json` prints and `--save` writes, and `--compare` reads. Pure but for files."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.base.decoding import decode_text
from meshinfer.base.errors import BadInput
from meshinfer.cli.bench.figures import Summary
from meshinfer.cli.bench.points import Point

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
    """The ranges of its layers, half-open."""
    peak_engine_bytes: int
    """Weights, caches and temporary arrays, as counted by the engine."""
    peak_process_bytes: int
    """The runner processes, as counted by the kernel. Memory of a separate GPU is not in it."""


@dataclass(frozen=True)
class Measured:
    """One point of a sweep."""

    prompt_tokens: int
    output_tokens: int
    concurrency: int
    measured: dict[str, Summary]
    predicted: dict[str, float]
    """What the planner expected of this placement; metrics that it does not predict are missing."""
    prediction_is_measured: bool = False
    """Whether the prediction uses only measured speeds and links."""

    @property
    def point(self) -> Point:
        return Point(self.prompt_tokens, self.output_tokens, self.concurrency)


@dataclass(frozen=True)
class Report:
    """One placement of one model, measured."""

    meshinfer_bench: int
    """Version of the format."""
    version: str
    """Version of meshinfer."""
    measured_at: str
    """ISO 8601, UTC."""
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
    """The report in `value`, which came from `named`.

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


def read_json(path: Path) -> Any:
    """The JSON in `path`.

    Raises:
        BadInput: it cannot be read, or is not JSON.
    """
    try:
        if path.stat().st_size > MAX_FILE_BYTES:
            raise BadInput(f"{path} is too large to be a saved run")
        return msgspec.json.decode(decode_text(path.read_bytes()))
    except OSError as error:
        raise BadInput(f"{path} cannot be read: {error.strerror}") from error
    except msgspec.DecodeError as error:
        raise BadInput(
            f"{path} is not JSON: {error}", expected="a file from `meshinfer bench --save` or `meshinfer plan --json`"
        ) from error
