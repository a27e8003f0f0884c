"""`meshinfer doctor`: shows each finding with its remedy."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.text import Text

from meshinfer.base.units import format_list
from meshinfer.cli.agents.agent_lookup import agent_url
from meshinfer.cli.doctor.checks import run_checks
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, JsonOption, VerboseOption, home_or_default
from meshinfer.cli.output.terminal import Steps, err, folded, out, print_json, printable, with_home

if TYPE_CHECKING:
    from meshinfer.cli.doctor.self_test.report import SelfTestReport

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_MARKS = {"good": ("✓", "green"), "notice": ("!", "yellow"), "bad": ("✗", "red")}
_ALWAYS_SHOWN = {"engine", "llama.cpp", "agent", "node", "nodes", "clients", "losses", "offline"}
"""Checks that get their own line even when they pass. All other passed checks share one line."""


def doctor(
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    self_test: Annotated[
        bool,
        typer.Option(
            "--self-test",
            help="Instead, test confinement, and tokens, memory and speed on this machine's device. Prints a report for a "
            "bug tracker. Takes a minute or two, and downloads nothing.",
        ),
    ] = False,
    verbose: VerboseOption = False,
    model: Annotated[
        str,
        typer.Option(
            "--model",
            metavar="MODEL",
            help="For the self-test: check this loaded model instead, on all its laptops. Use it if responses are nonsense.",
            show_default=False,
        ),
    ] = "",
) -> None:
    """Diagnose problems on this machine and in the mesh, and suggest fixes. Exit code 1 if something does not work."""
    if model:
        _check_model(agent_url(api, home, updates=False), api_key, model, as_json)
        return
    if self_test:
        _self_test(home_or_default(home), api_key, as_json)
        return
    with Steps() as steps:
        found = run_checks(api, home, api_key, steps.tell)
    if as_json:
        print_json([asdict(one) for one in found])
    else:
        _show(found, home, verbose=verbose)
    if any(one.state == "bad" for one in found):
        raise typer.Exit(1)


def _self_test(home: Path, api_key: str, as_json: bool) -> None:
    from meshinfer.cli.doctor import machine
    from meshinfer.cli.doctor.self_test.parts import run_self_test

    settings, _ = machine.settings(home)
    with Steps() as steps:
        report = run_self_test(steps.tell, settings.gpus, [api_key, settings.api_key])
    _show_report(report, as_json)


def _check_model(url: str, api_key: str, model: str, as_json: bool) -> None:
    from meshinfer.cli.doctor.self_test.loaded_model import check_loaded_model

    with Steps() as steps:
        steps.tell("comparing each laptop's device with its CPU …")
        report, laptops = check_loaded_model(url, api_key, model, [api_key])
    err.print(Text(printable(f"In the report, {format_list(laptops)}.")), soft_wrap=True)
    if not report.is_complete:
        remedy = f"`meshinfer stop {model}` and `meshinfer load {model} --context 4096`"
        err.print(f"Some layers were not checked. If memory was short, run {remedy}, and then this again.")
    elif not report.passed:
        err.print("A model leaves a GPU that computes it wrongly. `meshinfer status` shows where it runs now.")
    _show_report(report, as_json)


def _show_report(report: SelfTestReport, as_json: bool) -> None:
    if as_json:
        print_json(asdict(report))
    else:
        out.print(report.text(), soft_wrap=True, emoji=False)
    if not report.passed:
        err.print("Please report this, with the text above. It has no secrets, names or addresses.", style="bold")
        raise typer.Exit(1)


def _condensed(found: list[Finding]) -> list[Finding]:
    """The non-verbose findings: passed checks merged, no advice on finding peers, and problems last."""
    good, problems = [one for one in found if one.state == "good"], [one for one in found if one.state != "good"]
    passed = dict.fromkeys(one.about for one in good if one.about not in _ALWAYS_SHOWN)
    shown = [replace(one, do="") if one.about == "nodes" else one for one in good if one.about in _ALWAYS_SHOWN]
    return [*([Finding("checked", ", ".join(passed))] if passed else []), *shown, *problems]


def _show(found: list[Finding], home: Path | None, *, verbose: bool) -> None:
    if not verbose:
        found = _condensed(found)
    width = max(len(one.about) for one in found)
    for one in found:
        mark, style = _MARKS[one.state]
        text = folded(with_home(one.text, home), out.width, width + 4)
        out.print(Text.assemble((mark, style), f" {one.about:<{width}}  {text}"), soft_wrap=True)
        if one.do:
            advice = with_home(f"{one.do[:1].upper()}{one.do[1:].rstrip('.')}{':' if one.command else '.'}", home)
            out.print(Text(f"  {'':<{width}}  {folded(advice, out.width, width + 4)}", style="bold"), soft_wrap=True)
        if one.command:
            out.print(Text(f"  {'':<{width}}  {printable(one.command)}"), soft_wrap=True)
    if all(one.state == "good" for one in found):
        out.print(Text("\nEverything is fine.", style="dim"))
