"""`meshinfer bench`: parses the options, runs the measurement and shows the results."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from meshinfer.base.errors import BadInput
from meshinfer.base.units import format_bytes, parse_bytes
from meshinfer.cli.agents.agent_lookup import mesh_model, update_selected
from meshinfer.cli.agents.instances import engine_fields
from meshinfer.cli.bench.points import DEFAULT_POINTS, DEFAULT_REPEATS, MAX_TOKENS, Point, parse_counts, sweep
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    EngineOption,
    ExpertsOnDiskOption,
    HomeOption,
    JsonOption,
    bounds,
    model_name,
)
from meshinfer.cli.output.terminal import err, out, print_json
from meshinfer.system.signals import terminate_as_interrupt

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import PlacementAnswer
    from meshinfer.cli.bench.placing import Workbench
    from meshinfer.cli.bench.report import Compared, Report

    _Setup = AbstractContextManager[tuple[Workbench, list[PlacementAnswer | None]]]

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

MESH_POINTS = (Point(2048, 32), Point(512, 32, 4))
"""Default workloads of `--mesh`: one long document, and four concurrent requests as from sub-agents."""
MAX_CONCURRENCY = 64
"""Upper limit of `--concurrency`: an agent serves at most this many requests at once."""
_COUNTS = "COUNT[,COUNT…]"

_USUAL_TEMPERATURE = 0.7
"""Default temperature of `--speculation`. Real users sample, which lowers the acceptance rate."""


def bench(
    model: Annotated[
        str | None,
        typer.Argument(
            metavar="MODEL",
            parser=model_name,
            help="A name from `meshinfer models list`, or a full `owner/name`. Not needed to compare files.",
        ),
    ] = None,
    prompt: Annotated[
        str | None,
        typer.Option("--prompt", "-p", metavar=_COUNTS, show_default="512", help="Prompt length, in tokens."),
    ] = None,
    output: Annotated[
        str | None,
        typer.Option("--output", "-n", metavar=_COUNTS, show_default="128", help="Tokens to generate."),
    ] = None,
    concurrency: Annotated[
        str | None,
        typer.Option("--concurrency", "-c", metavar=_COUNTS, show_default="1", help="Number of concurrent requests."),
    ] = None,
    repeats: Annotated[
        int, typer.Option("--repeats", "-r", **bounds(1, 1000), help="Runs of each combination, after a warm-up.")
    ] = DEFAULT_REPEATS,
    placement: Annotated[
        str | None,
        typer.Option(
            "--placement",
            metavar="FILE|ID",
            help="Measure this one: a file from `meshinfer plan --json`, or an id from `meshinfer plan`.",
        ),
    ] = None,
    compare: Annotated[
        tuple[str, str] | None,
        typer.Option(
            "--compare", metavar="A B", help="Two saved runs, or two placements, which are measured alternately."
        ),
    ] = None,
    save: Annotated[
        Path | None, typer.Option("--save", metavar="FILE", dir_okay=False, help="Also save the result as JSON.")
    ] = None,
    plot: Annotated[
        Path | None, typer.Option("--plot", metavar="FILE.svg", dir_okay=False, help="Plot the result.")
    ] = None,
    seed: Annotated[
        int | None,
        typer.Option("--seed", **bounds(0), show_default="random", help="The same seed gives the same prompts."),
    ] = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    engine: EngineOption = None,
    experts_on_disk: ExpertsOnDiskOption = False,
    mesh: Annotated[bool, typer.Option("--mesh", help="Compare the whole mesh with its best single node.")] = False,
    speculation: Annotated[
        list[str] | None,
        typer.Option(
            "--speculation",
            metavar="all|NAME|FILE",
            help="Compare plain and speculative decode on real text: prose, code, edit, or the prompt in a file. Can be repeated.",
        ),
    ] = None,
    temperature: Annotated[
        float | None,
        typer.Option(**bounds(0, 10), help=f"For --speculation. 0 is greedy. Default: {_USUAL_TEMPERATURE}."),
    ] = None,
    expert_cache: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="Compare llama.cpp without and with an expert cache of this size in VRAM, such as 6GiB.",
        ),
    ] = None,
) -> None:
    """Measure a model's prefill and decode speed, and compare it with the prediction.

    Prompts and responses have exactly the lengths asked for. With several counts, all combinations are measured. If no
    agent runs, one is started for the measurement, on this machine alone.
    """
    points = _points(prompt, output, concurrency)
    _check_target(save, "--save")
    _check_target(plot, "--plot", ".svg")
    if compare is not None and placement is not None:
        raise typer.BadParameter("--compare names its placements itself", param_hint="--placement")
    if mesh and (compare or placement):
        raise typer.BadParameter("it compares two sides of its own", param_hint="--mesh")
    if speculation and (prompt or concurrency or compare or plot or mesh):
        raise typer.BadParameter(
            "it cannot be combined with --prompt, --concurrency, --compare, --plot or --mesh",
            param_hint="--speculation",
        )
    cache_bytes = _cache_bytes(expert_cache, has_sides=bool(compare or mesh or speculation))
    if temperature is not None and not (speculation and math.isfinite(temperature)):
        raise typer.BadParameter("it takes a number, and needs --speculation", param_hint="--temperature")
    if speculation and (len(points) > 1 or any(each.output_tokens < 2 for each in points)):
        raise typer.BadParameter("--speculation takes one length, of at least 2", param_hint="--output")

    from meshinfer.cli.agents.model_choice import model_among
    from meshinfer.cli.bench.placing import read_side
    from meshinfer.cli.bench.report import Report

    if (engines := engine_fields(engine, experts_on_disk)) and (compare or placement):
        raise typer.BadParameter(
            "a placement names its engines and devices itself", param_hint="--engine" if engine else "--experts-on-disk"
        )
    names = compare or ((placement,) if placement else ())
    sides = [read_side(name) for name in names]
    if placement and isinstance(sides[0], Report):
        sides = [cast("PlacementAnswer", sides[0].placement)]  # reuse the saved run's placement
    saved = [side for side in sides if isinstance(side, Report)]
    if len(saved) < max(1, len(sides)):
        if not points:
            points = tuple(each.point for each in saved[0].points) if saved else MESH_POINTS if mesh else DEFAULT_POINTS
        live = [side for side in sides if not isinstance(side, Report)] or [None]
        model_ids = [side["model_id"] for side in live if isinstance(side, dict)]
        model_ids += [run.model_id for run in saved]
        model = _model_of([model and model_among(model, model_ids), *model_ids], names)
        update_selected(api, home)
        setup = _workbench(model, live, (api, home, api_key), engines)
        if speculation:
            sampling = _USUAL_TEMPERATURE if temperature is None else temperature, seed or 0
            _compare_decoding(setup, speculation, points[0].output_tokens, repeats, sampling, save, as_json=as_json)
            return
        measured = _measure(setup, points, repeats, seed, cache_bytes, mesh=mesh)
    else:
        measured = []
    reports = [side if isinstance(side, Report) else measured.pop(0) for side in sides] + measured
    names = ("no expert cache", f"a cache of {format_bytes(cache_bytes)}") if cache_bytes else names
    _show(reports, ("its node alone", "the whole mesh") if mesh else names, save, plot, home, as_json=as_json)


def _points(prompt: str | None, output: str | None, concurrency: str | None) -> tuple[Point, ...]:
    """The sweep that the options specify, or an empty tuple if none of the three is given."""
    if prompt is output is concurrency is None:
        return ()
    given = (("--prompt", prompt, 512, MAX_TOKENS), ("--output", output, 128, MAX_TOKENS))
    counts: list[tuple[int, ...]] = []
    for option, text, usual, most in (*given, ("--concurrency", concurrency, 1, MAX_CONCURRENCY)):
        try:
            counts.append((usual,) if text is None else parse_counts(text, most))
        except BadInput as error:
            raise typer.BadParameter(str(error), param_hint=option) from error
    try:
        return sweep(*counts)
    except BadInput as error:
        raise typer.BadParameter(str(error)) from error


def _cache_bytes(text: str | None, *, has_sides: bool) -> int:
    if text is None:
        return 0
    if has_sides:
        raise typer.BadParameter("it compares two sides of its own", param_hint="--expert-cache")
    try:
        size = parse_bytes(text)
    except BadInput as error:
        raise typer.BadParameter(str(error), param_hint="--expert-cache") from error
    if not size:
        raise typer.BadParameter("it takes a size above 0, such as 6GiB", param_hint="--expert-cache")
    return size


def _check_target(path: Path | None, option: str, suffix: str = "") -> None:
    """Reject an unusable output file before the measurement."""
    if path is None:
        return
    if suffix and path.suffix.lower() != suffix:
        raise typer.BadParameter(f"{path} is not a {suffix} file", param_hint=option)
    if not path.absolute().parent.is_dir():
        raise typer.BadParameter(f"there is no directory {path.absolute().parent}", param_hint=option)


def _model_of(model_ids: Sequence[str | None], names: Sequence[str]) -> str:
    """The model named by the command line and its input files. Raises unless they name exactly one."""
    models = list(dict.fromkeys(each for each in model_ids if each))
    if not models:
        raise typer.BadParameter("name the model to measure", param_hint="MODEL")
    if len(models) > 1:
        raise BadInput(f"{' and '.join(names)} are of different models: {', '.join(models)}", expected="one model")
    return models[0]


@contextmanager
def _workbench(
    model: str,
    wanted: Sequence[PlacementAnswer | str | None],
    where: tuple[str | None, Path | None, str],
    engines: dict[str, Any],
) -> Generator[tuple[Workbench, list[PlacementAnswer | None]]]:
    """Yield a `Workbench` on a running or new agent, and the `wanted` placements with their ids resolved."""
    from meshinfer.cli.bench.agent import agent_for
    from meshinfer.cli.bench.placing import placement_named, workbench

    api, home, api_key = where
    with _progress() as tell, terminate_as_interrupt(), agent_for(model, api, home, api_key, tell) as agent:
        model = mesh_model(agent.url, api_key, model)
        placements = [placement_named(agent, model, side) if isinstance(side, str) else side for side in wanted]
        with workbench(agent, model, tell, engines) as bench:
            yield bench, placements


def _measure(
    setup: _Setup, points: tuple[Point, ...], repeats: int, seed: int | None, cache_bytes: int, *, mesh: bool
) -> list[Report]:
    from meshinfer.cli.bench.measuring import Measurement
    from meshinfer.cli.bench.placing import Need

    with setup as (bench, placements):
        for placement in filter(None, placements):
            Need.of(points).check(placement)
        drawn = secrets.randbits(32) if seed is None else seed
        measurement = Measurement(bench, points, repeats, drawn, bench.tell)
        if cache_bytes:
            return measurement.of(bench.without_and_with_cache(Need.of(points), placements[0], cache_bytes))
        return measurement.of_mesh() if mesh else measurement.of(placements)


def _compare_decoding(
    setup: _Setup,
    names: Sequence[str],
    output_tokens: int,
    repeats: int,
    sampling: tuple[float, int],
    save: Path | None,
    *,
    as_json: bool,
) -> None:
    from meshinfer.cli.bench.speculation import compare_decoding, speculation_shown
    from meshinfer.cli.bench.texts import prompts_named

    prompts = prompts_named(names)
    with setup as (bench, (placement,)):
        run = compare_decoding(bench, placement, prompts, output_tokens, repeats, *sampling)
    if save is not None:
        _write(save, asdict(run))
    if as_json:
        print_json(asdict(run))
    else:
        out.print(speculation_shown(run), crop=False)


def _show(
    reports: Sequence[Report],
    names: Sequence[str],
    save: Path | None,
    plot: Path | None,
    home: Path | None,
    *,
    as_json: bool,
) -> None:
    from meshinfer.cli.bench.report import compare
    from meshinfer.cli.bench.svg import plot as drawn
    from meshinfer.cli.bench.tables import comparison_shown, report_shown

    compared = compare(*reports) if len(reports) == 2 else ()
    results = _to_json(reports, compared)
    if save is not None:
        _write(save, results)
    if plot is not None:
        _write(plot, drawn(reports, names if len(reports) == 2 else ("measured",)))
    if as_json:
        print_json(results)
    elif len(reports) == 2:
        out.print(comparison_shown(compared, reports[0], reports[1], (names[0], names[1])))
    else:
        out.print(report_shown(reports[0], home))


def _to_json(reports: Sequence[Report], compared: tuple[Compared, ...]) -> dict[str, Any]:
    from meshinfer.cli.bench import report

    if len(reports) == 1:
        return report.to_json(reports[0])
    a, b = map(report.to_json, reports)
    return {"a": a, "b": b, "compared": report.comparison_to_json(compared)}


def _write(path: Path, content: str | dict[str, Any]) -> None:
    import json

    text = content if isinstance(content, str) else json.dumps(content, indent=2, ensure_ascii=False) + "\n"
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:  # do not raise, so that the results are still printed
        err.print(f"{path} cannot be written: {error.strerror}", style="red", soft_wrap=True)


@contextmanager
def _progress() -> Generator[Callable[[str], None]]:
    """Show the current step on a terminal."""
    if not err.is_terminal:
        yield lambda _: None
        return
    with err.status("") as line:
        yield line.update
