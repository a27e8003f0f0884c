"""Formats a report as Markdown, and removes from it whatever identifies people or gives access. Pure."""

from __future__ import annotations

import io
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast

from rich.console import Console

from meshinfer.base.build import build_version
from meshinfer.base.errors import MeshinferError
from meshinfer.base.node_names import NODE_ID
from meshinfer.base.units import format_bytes
from meshinfer.cli.bench.report import Report
from meshinfer.cli.bench.tables import figures_table, heading, memory_table, steps_table
from meshinfer.cli.doctor.self_test.report import finding_lines
from meshinfer.cli.output.mesh_texts import Named, round_trip, route
from meshinfer.cli.output.terminal import printable
from meshinfer.cli.report.collecting import MeshFacts
from meshinfer.cli.report.excerpt import excerpt
from meshinfer.cli.report.outcomes import TrialRow
from meshinfer.models.catalogue import ALL_KNOWN
from meshinfer.system.redaction import redacted, without_paths_and_ids

_LEFT_OUT = {"warning", "clients"}
"""Findings that can quote clients and their addresses. The logs have the warnings without that."""
_JOINER = "\ufdd0"


def document(facts: MeshFacts) -> str:
    labels = facts.labels
    named = {node_id: Named(name=label) for node_id, label in labels.items()}
    findings = [each for each in facts.findings if each.about not in _LEFT_OUT]
    sections = {
        "Laptops": list(_laptops(facts)),
        "Links": [
            f"{labels[source]} → {labels.get(target, 'another')}: {round_trip(link, named)}"
            for source, node in facts.nodes.items()
            for target, link in node["links"].items()
        ],
        "Loaded models": [
            f"{each['model_id']}, {each['state']}, {each['placement']['strategy']}: {route(each, named)}"
            for each in facts.instances
        ],
        "Checks and recent losses": finding_lines(findings, max((len(each.about) for each in findings), default=0)),
        "Speed in the trial": _benchmark(facts.trial and facts.trial.speed, labels),
        "Benchmark": _benchmark(facts.bench, labels),
        "Self-test": facts.self_test.splitlines()[1:-1],
    }
    for node_id, log in facts.logs.items():
        lines = [f"It cannot be read: {log.what}"] if isinstance(log, MeshinferError) else excerpt(log)
        sections[f"Log of {labels.get(node_id, 'this laptop')}"] = lines
    private = _private(facts)
    blocks = (f"## {title}\n\n```text\n{_public(lines, private)}\n```\n" for title, lines in sections.items() if lines)
    table = [_trial_table(facts.trial.rows, private)] if facts.trial else []
    return "\n".join((f"# Report of meshinfer {build_version()}\n", *table, *blocks))


def _trial_table(rows: list[TrialRow], private: dict[str, str]) -> str:
    def cell(text: str) -> str:  # Markdown would hide a placeholder such as <path>
        return " ".join(_public([text], private).split()).replace("|", "\\|").replace("<", "\\<")

    results = {"failed": "**failed**"}
    lines = (f"| {cell(each.part)} | {results.get(each.result, each.result)} | {cell(each.text)} |" for each in rows)
    return "\n".join(("## Trial\n", "| part | result | figures or reason |", "|---|---|---|", *lines, ""))


def _private(facts: MeshFacts) -> dict[str, str]:
    entries = [entry for log in facts.logs.values() if isinstance(log, list) for entry in log]
    names = {name for entry in entries for name in entry.names}
    models = facts.model_ids.union(*(entry.models for entry in entries))
    for measured in (facts.bench, facts.trial and facts.trial.speed):
        if isinstance(measured, Report):
            names |= {node.name for node in measured.nodes}
            models.add(measured.model_id)
    # A model that is neither from the catalogue nor from the hub has a name that a user gave it.
    own = sorted(each for each in models - {known.model_id for known in ALL_KNOWN} if "/" not in each)
    private = facts.private | dict.fromkeys(names, "<laptop>")
    private |= {model_id: f"<model {number}>" for number, model_id in enumerate(own, 1)}
    for node_id, label in facts.labels.items():
        # A label stands for itself, so that a laptop that is called `laptop` does not spoil it.
        private |= dict.fromkeys((facts.names[node_id], node_id, node_id[-8:], label), label)
    return private


def _public(lines: list[str], private: dict[str, str]) -> str:
    # A space in a placeholder would end a path or a URL early, and leave its rest in the report.
    joined = {text: shown.replace(" ", _JOINER) for text, shown in private.items()}
    text = NODE_ID.sub("<laptop>", redacted("\n".join(lines), joined))
    return printable(without_paths_and_ids(text).replace(_JOINER, " ")).replace("```", "'''")


def _laptops(facts: MeshFacts) -> Iterator[str]:
    for node_id, label in facts.labels.items():
        if (node := cast("dict[str, Any] | None", facts.nodes.get(node_id))) is None:
            yield from _away(label, facts.last_known.get(node_id))
            continue
        states = "".join(f", {each}" for each in ("paused", "leaving", "overloaded") if node.get(each))
        yield f"{label}: meshinfer {node['version']} on {node['platform']}{states}"
        yield from (f"  {kind}: {text}" for kind, text in facts.versions.get(node_id, {}).items())
        yield f"  {node['accelerator']}; {node['cpu_cores']} cores, of which other programs use {node['load']:.0%}"
        yield f"  offers {_memory(node)} to {', '.join(node['engines'])}"
        yield from _speeds(node, "    ")
        for device in node["devices"]:
            yield f"  llama.cpp on {device['name']} ({device['backend']}): {_memory(device)}"
            yield from _speeds(device, "    ")


def _away(label: str, node: dict[str, Any] | None) -> Iterator[str]:
    if node is None:
        yield f"{label}: away, and not seen with this release"
        return
    memory, engines = format_bytes(node["memory_total_bytes"]), ", ".join(node["engines"])
    yield f"{label}: away, last seen with meshinfer {node['version']} on {node['platform']}"
    yield f"  {node['accelerator']}; {node['cpu_cores']} cores; {memory}; engines: {engines}"
    for device in node["devices"]:
        yield f"  llama.cpp on {device['name']} ({device['backend']}): {format_bytes(device['memory_total_bytes'])}"


def _memory(owner: dict[str, Any]) -> str:
    return f"{format_bytes(owner['memory_bytes'])} of {format_bytes(owner['memory_total_bytes'])}"


def _speeds(owner: dict[str, Any], indent: str) -> Iterator[str]:
    for kind, speed in owner["speeds"].items():
        yield f"{indent}{kind}: {speed['stream_gb']} GB/s, {speed['gflops']} GFLOPS"


def _benchmark(result: Report | MeshinferError | None, labels: dict[str, str]) -> list[str]:
    if not isinstance(result, Report):
        return [f"It has failed: {result.what}"] if result else []
    nodes = tuple(replace(node, name=labels.get(node.node_id, "this laptop")) for node in result.nodes)
    result, text = replace(result, nodes=nodes), io.StringIO()
    console = Console(file=text, width=140, color_system=None, markup=False, emoji=False)
    for part in (heading(result), "", figures_table(result), *steps_table(result), "", memory_table(result)):
        console.print(part)
    return [line.rstrip() for line in text.getvalue().splitlines()]
