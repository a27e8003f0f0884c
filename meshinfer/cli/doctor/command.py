"""`meshinfer doctor`: runs all checks, and shows each finding with its remedy."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

import typer
from rich.text import Text

from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.base.units import format_list
from meshinfer.cli.agent_client import NoAgent, events_in, get, open_stream
from meshinfer.cli.agents.agent_lookup import agent_url
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, JsonOption, VerboseOption, home_or_default
from meshinfer.cli.output.access_texts import access_of
from meshinfer.cli.output.terminal import Steps, err, folded, out, print_json, printable, with_home

if TYPE_CHECKING:
    from meshinfer.cli.doctor.self_test.report import SelfTestReport

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_MARKS = {"good": ("✓", "green"), "notice": ("!", "yellow"), "bad": ("✗", "red")}
_ALWAYS_SHOWN = {"engine", "llama.cpp", "agent", "node", "nodes", "clients"}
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
    found: list[Finding] = []
    with Steps() as steps:
        for step, check in _checks(home_or_default(home), api, home, api_key):
            steps.tell(f"{step} …")
            found += [one for one in check() if not _repeats(one, found)]
    if as_json:
        print_json([asdict(one) for one in found])
    else:
        _show(found, home, verbose=verbose)
    if any(one.state == "bad" for one in found):
        raise typer.Exit(1)


def _repeats(one: Finding, earlier: list[Finding]) -> bool:
    """Whether the finding `one` is an agent warning that duplicates an earlier finding of a local check."""
    return one.about == "warning" and any(one.text.endswith(f" ago: {each.text}") for each in earlier)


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


def _checks(
    place: Path, api: str | None, home: Path | None, api_key: str
) -> Iterable[tuple[str, Callable[[], list[Finding]]]]:
    from meshinfer.cli.doctor import confinement, machine, network
    from meshinfer.cli.doctor.machine import sleep

    def one(check: Callable[[], Finding | None]) -> Callable[[], list[Finding]]:
        return lambda: [found] if (found := check()) else []

    settings, unreadable = machine.settings(place)
    yield "comparing versions", one(machine.versions)
    yield "reading the settings", lambda: unreadable
    yield "checking disk and memory", one(partial(machine.disk, place, settings.models_dir))
    yield "checking disk and memory", one(machine.memory)
    yield "checking the battery", one(partial(machine.power, settings.leave_at_battery_percent))
    yield "checking the battery", one(partial(sleep, settings.stay_awake))
    yield "reading trial files under confinement", one(confinement.parsers)
    yield "checking the network", partial(network.inbound, settings)
    yield "starting the engine; the first time this takes half a minute", partial(machine.devices, place)
    yield "listing the devices of llama.cpp", partial(machine.llama_devices, place)
    yield "contacting the hub", machine.hub
    yield "querying the agent; on Wi-Fi this takes up to half a minute", lambda: _mesh(place, api, home, api_key)


def _mesh(place: Path, api: str | None, home: Path | None, api_key: str) -> list[Finding]:
    from meshinfer.base.build import build_version
    from meshinfer.cli.doctor import machine, mesh, network
    from meshinfer.cli.doctor.wifi import wifi_findings
    from meshinfer.system.network.local_network import agent_in_wsl, is_guest_agent
    from meshinfer.transport.addresses import vpn_interfaces

    try:
        url = agent_url(api, home, updates=False)  # report an outdated agent instead of restarting it
        state = first_event(url, api_key)
    except NoAgent as error:
        here = [] if api else [found for check in (machine.api_port, machine.local_network) if (found := check(place))]
        do = f"{error.do}; then run this again, which also checks the network"
        return [Finding("agent", error.what, do, "notice"), *here]
    except MeshinferError as error:
        return [Finding("agent", error.what, error.do, "bad")]
    found = mesh.findings(state, build_version(), vpn_interfaces(), has_checked_firewall=not api)
    own = state["changed"]["nodes"].get(state["node_id"])
    if not api and own and is_guest_agent(own.get("platform", "")):
        found.insert(0, network.finding_of("agent", agent_in_wsl(urlsplit(url).port or 0)))
    with suppress(MeshinferError):  # a failure here must not hide the findings above
        found += mesh.incomplete_models(get(url, api_key, "/topology/losses").get("lost_layers", {}))
        if len(state["changed"]["nodes"]) > 1:
            found += wifi_findings(get(url, api_key, "/topology/wifi")["links"], state["changed"]["nodes"])
    with suppress(MeshinferError):  # fails in an open mesh, which keeps no member list
        found += mesh.returned_members(get(url, api_key, "/members")["members"])
    return found + mesh.open_laptops(access_of(url, api_key))


def first_event(url: str, api_key: str) -> Any:
    """Return the first event of `GET /events`, which is a full snapshot of the mesh's state.

    Raises:
        MeshinferError: there is no agent at `url`, or it refuses.
    """
    try:
        with open_stream(url, api_key, "GET", "/events") as lines:
            for event in events_in(lines):
                return event
    except ValueError as error:
        raise ProtocolError(f"{url} sent an event that is not JSON", do="check --api") from error
    raise ProtocolError(f"{url} did not report the state of the mesh", expected="a meshinfer agent", do="check --api")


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
