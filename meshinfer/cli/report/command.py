"""`meshinfer report`: collects the mesh's facts, checks and logs, and writes them to a file."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from meshinfer.base.errors import BadInput
from meshinfer.base.units import format_list
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, model_name
from meshinfer.cli.output.terminal import Steps, err, out, printable
from meshinfer.system.signals import terminate_as_interrupt

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def report(
    trial: Annotated[
        bool,
        typer.Option(
            "--trial",
            help="Also try a real model on every GPU and CPU, split across the laptops, and with a failover. "
            "Takes about ten minutes with GPUs.",
        ),
    ] = False,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            metavar="MODEL",
            parser=model_name,
            show_default="one of up to a few GB",
            help="The model of the trial.",
        ),
    ] = None,
    bench: Annotated[
        str | None,
        typer.Option(
            "--bench",
            metavar="MODEL",
            parser=model_name,
            help="Also measure this model, and compare with the prediction.",
        ),
    ] = None,
    self_test: Annotated[
        bool | None,
        typer.Option(
            "--self-test/--no-self-test",
            show_default="with --trial",
            help="Also run `meshinfer doctor --self-test` on this laptop.",
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            dir_okay=False,
            show_default="meshinfer-report-DATE.md",
            help="The file to write, or - for standard output.",
        ),
    ] = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Write a report about the whole mesh: versions, hardware, links, checks, recent losses and logs.

    It has no conversations, keys, names or addresses, and is sent nowhere.
    """
    from meshinfer.cli.report.collecting import collect
    from meshinfer.cli.report.document import document

    path = output or Path(time.strftime("meshinfer-report-%Y-%m-%d-%H%M%S.md"))
    if not path.absolute().parent.is_dir():
        raise typer.BadParameter(f"there is no directory {path.absolute().parent}", param_hint="--output")
    if model and not trial:
        raise typer.BadParameter("it names the model of --trial", param_hint="--model")
    with Steps() as steps, terminate_as_interrupt():
        tests, tried = trial if self_test is None else self_test, (model or "") if trial else None
        facts = collect((api, home, api_key), steps, bench=bench, self_test=tests, trial=tried)
    for row in facts.trial.rows if facts.trial else ():
        err.print(printable(f"{row.result:<10}  {row.part}"), markup=False, soft_wrap=True)
    text = document(facts)
    if str(path) == "-":
        out.file.write(text)
    else:
        try:
            path.write_text(text, encoding="utf-8")
        except OSError as error:
            out.file.write(text)  # the measurements may have taken minutes
            raise BadInput(f"{path} cannot be written: {error.strerror}", do="copy the report above") from error
        err.print(f"Wrote {path}. It was sent nowhere; read it before you pass it on.", soft_wrap=True)
    if names := [f"{label} is {facts.names[node_id]}" for node_id, label in facts.labels.items()]:
        err.print(printable(f"In the report, {format_list(names)}."), soft_wrap=True)
