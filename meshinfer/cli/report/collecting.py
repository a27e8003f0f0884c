"""Collects what a report says. A part that fails is reported as such, because a broken mesh needs a report most."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from meshinfer.base.errors import DeadlineExceeded, Forbidden, MeshinferError, UnknownModel
from meshinfer.base.node_names import known_names
from meshinfer.cli.agent_client import NoAgent, get, login_key
from meshinfer.cli.agents.agent_lookup import agent_url, weights_of
from meshinfer.cli.agents.log_pages import LogSource, pages, through_agent
from meshinfer.cli.bench.agent import Agent, agent_for
from meshinfer.cli.bench.measuring import Measurement
from meshinfer.cli.bench.placing import workbench
from meshinfer.cli.bench.points import DEFAULT_POINTS, DEFAULT_REPEATS
from meshinfer.cli.bench.report import Report
from meshinfer.cli.conversation.autostart import provide_model
from meshinfer.cli.doctor import machine
from meshinfer.cli.doctor.checks import run_checks
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.doctor.self_test.parts import run_self_test
from meshinfer.cli.options import home_or_default
from meshinfer.cli.output.access_texts import access_of
from meshinfer.cli.output.terminal import Steps
from meshinfer.cli.report.outcomes import TrialRow, self_test_row
from meshinfer.cli.report.trial import TrialResult, run_trial
from meshinfer.node.logs.log_file import read_log
from meshinfer.system.redaction import private_texts, secret_texts
from meshinfer.wire.logs import LogEntry, LogQuery

if TYPE_CHECKING:
    from meshinfer.api.admin.schemas import InstanceAnswer, Nodes


@dataclass
class MeshFacts:
    """The content of a report, before names and addresses are removed."""

    private: dict[str, str]
    """Each text to remove, other than the names of laptops and models, with its placeholder."""
    findings: list[Finding] = field(default_factory=list[Finding])
    names: dict[str, str] = field(default_factory=dict[str, str])
    """The name of each laptop by its id, also of those that are away. The asked one comes first."""
    nodes: Nodes = field(default_factory=dict)
    last_known: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The release and hardware of the laptops that are away."""
    versions: dict[str, dict[str, str]] = field(default_factory=dict)
    """The versions of each present laptop's system, drivers and engines."""
    instances: list[InstanceAnswer] = field(default_factory=list)
    model_ids: set[str] = field(default_factory=set[str])
    logs: dict[str, list[LogEntry] | MeshinferError] = field(default_factory=dict)
    """The logs by node id. Without an agent, that of this laptop has an empty id."""
    self_test: str = ""
    bench: Report | MeshinferError | None = None
    trial: TrialResult | None = None

    @property
    def labels(self) -> dict[str, str]:
        return {node_id: f"laptop {number}" for number, node_id in enumerate(self.names, 1)}


def collect(
    where: tuple[str | None, Path | None, str], steps: Steps, *, bench: str | None, self_test: bool, trial: str | None
) -> MeshFacts:
    """Ask the mesh, and run the checks. Raises if the agent refuses the key, or if a named model is unknown.

    `where` has the options `--api`, `--home` and `--api-key`. `trial` names a model, or is empty to leave the choice.
    """
    (api, home, api_key), tell = where, steps.tell
    place = home_or_default(home)
    settings, _ = machine.settings(place)
    keys = [api_key, settings.api_key, login_key(api or "")]
    facts = MeshFacts(private_texts(Path(gettempdir()), keys) | secret_texts((place, settings.models_path), ()))
    hosts = [urlsplit(api or "").hostname, *(peer.rpartition(":")[0] or peer for peer in settings.peers)]
    facts.private |= dict.fromkeys(filter(None, hosts), "<address>")
    with ExitStack() as stack:  # a temporary agent also answers the questions about the mesh
        if bench or trial is not None:  # first, so that a mistyped name fails at once, and the logs cover the work
            try:
                agent = stack.enter_context(agent_for(None, api, home, api_key, tell))
                steps.stop()
                facts.trial = None if trial is None else run_trial(agent, trial, home, tell)
                steps.stop()
                facts.bench = _measured(agent, bench, home, tell) if bench else None
            except UnknownModel, Forbidden:
                raise
            except MeshinferError as error:
                facts.bench = error if bench else None
                if trial is not None and not facts.trial:
                    facts.trial = TrialResult([TrialRow("agent", "failed", error.what)])
        tell("reading the logs …")
        try:
            _ask_mesh(facts, agent_url(api, home, updates=False), api_key)
        except NoAgent, DeadlineExceeded:  # the checks say so
            facts.logs[""] = _whole(partial(read_log, place))
        facts.findings = run_checks(api, home, api_key, tell)
    facts.private |= {name: "<laptop>" for name in known_names().values() if name not in facts.names.values()}
    if self_test:
        facts.self_test = (tested := run_self_test(tell, settings.gpus, keys)).text()
        if facts.trial:
            facts.trial.rows.append(self_test_row(tested))
    return facts


def _ask_mesh(facts: MeshFacts, url: str, api_key: str) -> None:
    topology, here = get(url, api_key, "/topology"), get(url, api_key, "/node_id")
    facts.nodes, facts.last_known = topology["nodes"], topology.get("last_known", {})
    names = {node_id: node["name"] for node_id, node in facts.nodes.items()} | topology.get("away", {})
    facts.names = dict(sorted(names.items(), key=lambda each: each[0] != here))
    facts.instances = get(url, api_key, "/instance")["instances"]
    access = access_of(url, api_key)
    hosts = (urlsplit(each or "").hostname for each in (access["url"], *(it["url"] for it in access["laptops"])))
    facts.private |= dict.fromkeys(filter(None, (access["name"], *hosts)), "<address>")
    facts.model_ids = {each["model_id"] for each in get(url, api_key, "/models")["models"]}
    for node_id in filter(facts.nodes.__contains__, facts.names):
        facts.logs[node_id] = _whole(through_agent(url, api_key, node_id))
        with suppress(MeshinferError):  # the log's section says why the laptop does not reply
            facts.versions[node_id] = get(url, api_key, f"/topology/versions/{node_id}")


def _whole(source: LogSource) -> list[LogEntry] | MeshinferError:
    try:
        return [entry for page in pages(source, LogQuery(details=True)) for entry in page.entries]
    except MeshinferError as error:
        return error


def _measured(agent: Agent, name: str, home: Path | None, tell: Callable[[str], None]) -> Report:
    """Measure as `meshinfer bench` does by default, after pulling the model if the mesh lacks it."""
    model = weights_of(agent.url, agent.api_key, provide_model(name, agent.url, agent.api_key, home))
    with workbench(agent, model, tell) as bench:
        return Measurement(bench, DEFAULT_POINTS, DEFAULT_REPEATS, secrets.randbits(32), tell).of([None])[0]
