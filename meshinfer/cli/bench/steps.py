"""Shows where a decode step's time goes, and so what limits a mesh."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from meshinfer.cli.output.terminal import Table, printable

Timeline = dict[str, Any]
"""The field `steps` of `POST /bench/completions`."""

_PARTS = {"device_seconds": "device", "host_seconds": "host", "draft_seconds": "drafting", "hop_seconds": "hop"}
_LIMITS = {
    "device_seconds": "The devices take the largest share. A smaller file or a faster GPU would help most.",
    "host_seconds": "The hosts take the largest share. Close programs that keep their processors busy.",
    "draft_seconds": "Drafting takes the largest share. A smaller draft model would help most.",
    "hop_seconds": "The links take the largest share. A cable or fewer laptops would help most.",
}


def mean_timeline(timelines: Sequence[Timeline | None]) -> Timeline | None:
    """The mean over all steps of several responses."""
    known = [each for each in timelines if each]
    if not known or len({len(each["stages"]) for each in known}) > 1:
        return None
    weights = [each["steps"] for each in known]
    stages = [
        {part: fmean([each[part] for each in stage], weights) for part in _PARTS}
        for stage in zip(*(each["stages"] for each in known), strict=True)
    ]
    tokens = fmean([each["tokens_per_step"] for each in known], weights)
    return {"steps": sum(weights), "tokens_per_step": tokens, "stages": stages}


def stage_names(placement: Mapping[str, Any], names: Mapping[str, str]) -> list[str]:
    """The laptop of each stage, or the first one of a tensor group. `names` is by node id."""
    firsts = {seat["start"]: seat["node_id"] for seat in reversed(placement["seats"])}
    return [names.get(firsts[start], firsts[start][:12]) for start in sorted(firsts)]


def timelines_shown(timelines: Mapping[str, Timeline | None], names: Sequence[str]) -> list[RenderableType]:
    """A table with a column for each titled timeline, after an empty line. Nothing without a timeline."""
    known = {title: each for title, each in timelines.items() if each and len(each["stages"]) == len(names)}
    if not known:
        return []
    titles = [printable(title) for title in known]
    table = Table("A STEP, MS", *titles, right=titles)
    for at, name in enumerate(map(printable, names)):
        for part, label in _PARTS.items():
            if any(seconds := [each["stages"][at][part] for each in known.values()]):
                title = f"{name} → {printable(names[(at + 1) % len(names)])}" if label == "hop" else f"{name}: {label}"
                table.add_row(Text(title), *(f"{1000 * each:.2f}" for each in seconds))
    sums = [{part: sum(stage[part] for stage in each["stages"]) for part in _PARTS} for each in known.values()]
    table.add_row("whole step", *(f"{1000 * sum(each.values()):.2f}" for each in sums))
    table.add_row("tokens per step", *(f"{each['tokens_per_step']:.2f}" for each in known.values()))
    largest = max(_PARTS, key=lambda part: sum(each[part] for each in sums))
    return ["", Group(table, Text(_LIMITS[largest], style="dim"))]
