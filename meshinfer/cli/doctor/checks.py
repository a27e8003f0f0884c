"""Runs all checks of this machine and of the mesh."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from meshinfer.base.errors import MeshinferError, ProtocolError
from meshinfer.base.node_names import note_name
from meshinfer.cli.agent_client import NoAgent, events_in, get, open_stream
from meshinfer.cli.agents.agent_lookup import agent_url
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.options import home_or_default
from meshinfer.cli.output.access_texts import access_of

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def run_checks(api: str | None, home: Path | None, api_key: str, tell: Callable[[str], None]) -> list[Finding]:
    """The findings of all checks. `tell` is called with each step."""
    found: list[Finding] = []
    for step, check in _checks(home_or_default(home), api, home, api_key):
        tell(f"{step} …")
        found += [one for one in check() if not _repeats(one, found)]
    return found


def _repeats(one: Finding, earlier: list[Finding]) -> bool:
    """Whether the finding `one` is an agent warning that duplicates an earlier finding of a local check."""
    return one.about == "warning" and any(one.text.endswith(f" ago: {each.text}") for each in earlier)


def _checks(
    place: Path, api: str | None, home: Path | None, api_key: str
) -> Iterable[tuple[str, Callable[[], list[Finding]]]]:
    from meshinfer.cli.doctor import confinement, crashes, machine, network
    from meshinfer.cli.doctor.machine import sleep

    def one(check: Callable[[], Finding | None]) -> Callable[[], list[Finding]]:
        return lambda: [found] if (found := check()) else []

    settings, unreadable = machine.settings(place)
    yield "comparing versions", one(machine.versions)
    yield "comparing versions", one(machine.system)
    yield "reading the log", one(partial(crashes.last_crash, place))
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
    # A report removes the names that this process has seen.
    for section in ("nodes", "members", "dropouts", "other_releases"):
        for key, each in state["changed"].get(section, {}).items():
            note_name(each.get("node_id", key), each["name"])
    found = mesh.findings(state, build_version(), vpn_interfaces(), has_checked_firewall=not api)
    own = state["changed"]["nodes"].get(state["node_id"])
    if not api and own and is_guest_agent(own.get("platform", "")):
        found.insert(0, network.finding_of("agent", agent_in_wsl(urlsplit(url).port or 0)))
    with suppress(MeshinferError):  # a failure here must not hide the findings above
        found += mesh.incomplete_models(get(url, api_key, "/topology/losses").get("lost_layers", {}))
        if len(state["changed"]["nodes"]) > 1:
            found += wifi_findings(get(url, api_key, "/topology/wifi")["links"], state["changed"]["nodes"])
    with suppress(MeshinferError):  # fails in an open mesh, which keeps no member list
        members = get(url, api_key, "/members")["members"]
        found += mesh.returned_members(members) + mesh.away_members(members, state)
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
