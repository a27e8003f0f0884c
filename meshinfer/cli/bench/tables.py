"""Renders benchmark reports as tables and bar charts in a terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from meshinfer.base.units import format_bytes, format_seconds
from meshinfer.cli.bench.figures import Summary
from meshinfer.cli.bench.report import Compared, Measured, Report
from meshinfer.cli.bench.steps import stage_names, timelines_shown
from meshinfer.cli.output.mesh_texts import Named, route
from meshinfer.cli.output.terminal import printable, with_home

BAR_CELLS = 36
_EIGHTHS = " ▏▎▍▌▋▊▉"
_ITL = ("itl_p50_seconds", "itl_p90_seconds", "itl_p99_seconds")
_MOST_TIMELINES = 5
"""More columns would not fit a terminal. The JSON has all."""


def report_shown(report: Report, home: Path | None = None) -> RenderableType:
    """Render a report: the placement, measured and predicted figures, bar charts and peak memory."""
    parts: list[RenderableType] = [heading(report), "", figures_table(report)]
    if any(point.predicted and not point.prediction_is_measured for point in report.points):
        doubt = f"Part of the prediction is assumed: `meshinfer plan {report.model_id} --explain` says what."
        parts.append(Text(with_home(doubt, home), style="dim"))
    return Group(*parts, *steps_table(report), "", bars(report), "", memory_table(report))


def steps_table(report: Report) -> list[RenderableType]:
    names = stage_names(report.placement, {node.node_id: node.name for node in report.nodes})
    return timelines_shown({each.point.label: each.steps for each in report.points[:_MOST_TIMELINES]}, names)


def heading(report: Report) -> Text:
    nodes = {node.node_id: Named(name=node.name) for node in report.nodes}
    runs = "1 run" if report.repeats == 1 else f"median of {report.repeats} runs"
    return Text.assemble(
        (report.model_id, "bold"),
        f" on {route(report.placement, nodes)}\n",
        (f"placement {report.placement_id}, {runs}", "dim"),
    )


def figures_table(report: Report) -> Table:
    table = Table(box=None, pad_edge=False)
    headings = ("PROMPT", "OUTPUT", "AT ONCE", "PROMPT TOKENS/S", "GENERATED TOKENS/S", "FIRST TOKEN")
    for title in (*headings, "MS BETWEEN TOKENS P50/P90/P99"):
        table.add_column(title, justify="right", overflow="fold")
    for each in report.points:
        measured = each.measured
        table.add_row(
            str(each.prompt_tokens),
            str(each.output_tokens),
            str(each.concurrency),
            with_spread(measured.get("prompt_tokens_per_second")),
            with_spread(measured.get("generated_tokens_per_second")),
            with_spread(measured.get("ttft_seconds"), in_seconds=True),
            "/".join(milliseconds(measured[name].median) for name in _ITL if name in measured),
        )
        if each.predicted:
            table.add_row("", "", "pred.", *_predicted(each.predicted), style="dim")
    return table


def _predicted(figures: Mapping[str, float]) -> tuple[str, ...]:
    ttft, between = figures.get("ttft_seconds"), figures.get("itl_p50_seconds")
    return (
        *(rate(figures.get(f"{kind}_tokens_per_second")) for kind in ("prompt", "generated")),
        format_seconds(ttft) if ttft is not None else "",
        milliseconds(between) if between is not None else "",
    )


def with_spread(summary: Summary | None, *, in_seconds: bool = False) -> str:
    """Format the median, followed by the relative standard deviation if there were several runs."""
    if summary is None:
        return ""
    value = format_seconds(summary.median) if in_seconds else rate(summary.median)
    return f"{value} ±{summary.spread:.0%}" if len(summary.values) > 1 else value


def rate(value: float | None) -> str:
    """Tokens per second with three digits."""
    if value is None:
        return ""
    return f"{value:.0f}" if value >= 99.95 else f"{value:.1f}" if value >= 9.995 else f"{value:.2f}"


def milliseconds(seconds: float) -> str:
    """Milliseconds with three digits, without the unit."""
    return rate(seconds * 1e3)


def memory_table(report: Report) -> Table:
    table = Table(box=None, pad_edge=False)
    for title in ("NODE", "LAYERS", "PEAK MEMORY OF THE ENGINE", "OF THE PROCESS"):
        table.add_column(title, justify="left" if title == "NODE" else "right")
    for node in report.nodes:
        layers = ", ".join(f"{start}–{end - 1}" for start, end in node.layers)
        peaks = (node.peak_engine_bytes, node.peak_process_bytes)
        table.add_row(printable(node.name), layers, *(format_bytes(peak) for peak in peaks))
    return table


# --- bars ---------------------------------------------------------------------------------------


def bars(report: Report) -> RenderableType:
    """Bar charts of each sweep point's prefill and decode speed, with the planner's prediction marked."""
    table = Table(box=None, pad_edge=False, show_header=False)
    for title, name in (
        ("Prompt tokens/s", "prompt_tokens_per_second"),
        ("Generated tokens/s", "generated_tokens_per_second"),
    ):
        shown = [point for point in report.points if name in point.measured]
        most = max((_highest(point, name) for point in shown), default=0.0)
        if most:
            table.add_row(Text(title, style="bold"))
        for point in shown if most else ():
            measured, expected = point.measured[name].median, point.predicted.get(name)
            mark = None if expected is None else expected / most
            table.add_row(f"  {point.point.label}", bar(measured / most, mark), rate(measured))
    marked = any(point.predicted for point in report.points)
    return Group(table, Text("  │ predicted", style="dim")) if marked else table


def _highest(point: Measured, name: str) -> float:
    return max(point.measured[name].median, point.predicted.get(name, 0.0))


def bar(share: float, mark: float | None = None) -> Text:
    """Draw a bar filled up to `share`, with a vertical line at `mark`. Both are fractions of the full width."""
    eighths = round(min(1.0, share) * BAR_CELLS * 8)
    cells = "█" * (eighths // 8) + (_EIGHTHS[eighths % 8] if eighths % 8 else "")
    text = Text(cells.ljust(BAR_CELLS + 1), style="green")
    if mark is None:
        return text
    at = min(BAR_CELLS, round(min(1.0, mark) * BAR_CELLS))
    return Text.assemble(text[:at], ("│", "bold yellow"), text[at + 1 :])


# --- two reports --------------------------------------------------------------------------------


def comparison_shown(compared: Sequence[Compared], a: Report, b: Report, names: tuple[str, str]) -> RenderableType:
    """Render a comparison: the headings of both reports, then each metric with its ratio B / A."""
    sides = [
        Text.assemble((f"{letter}  {printable(name)}: ", "bold"), heading(report))
        for letter, name, report in zip("AB", names, (a, b), strict=True)
    ]
    table = Table(box=None, pad_edge=False)
    for title in ("TOKENS", "", "A", "B", "B / A", ""):
        table.add_column(title, justify="left" if title in {"TOKENS", ""} else "right")
    last = None
    for each in compared:
        style = {"better": "green", "worse": "red"}.get(each.verdict, "dim")
        table.add_row(
            each.point.label if each.point != last else "",
            each.metric.label,
            with_spread(each.a, in_seconds=each.metric.in_seconds),
            with_spread(each.b, in_seconds=each.metric.in_seconds),
            f"{each.ratio:.2f}",
            Text(each.verdict, style=style),
        )
        last = each.point
    return Group(*sides, "", table)
