"""The self-test of a loaded model: each of its nodes compares its device with its CPU, on the model's own layers."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING

from meshinfer.base.errors import UnknownModel
from meshinfer.base.units import format_layers
from meshinfer.cli.agent_client import get, instances_of, post_and_wait
from meshinfer.cli.agents.agent_lookup import mesh_model, weights_of
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.doctor.self_test.report import SelfTestReport, make_report
from meshinfer.system.redaction import private_texts
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT

if TYPE_CHECKING:
    from meshinfer.api.admin.layer_check import CheckAnswer, CheckedDevice, CheckedNode

_SETTINGS = ("strategy", "context_tokens", "concurrency", "chunk_tokens", "kv_cache", "activations", "draft", "mtp")
"""The fields of a placement that can change a response."""
_DEFAULTS = {"chunk_tokens": "default", "kv_cache": DEFAULT_KV_FORMAT}


def check_loaded_model(url: str, api_key: str, name: str, secrets: Sequence[str]) -> tuple[SelfTestReport, list[str]]:
    """Check all instances of a model.

    Returns:
        The report, in which numbers replace the laptops' names for privacy, and lines that give each number's name.

    Raises:
        UnknownModel: the model is not loaded.
    """
    model_id = weights_of(url, api_key, mesh_model(url, api_key, name))
    if not (instances := instances_of(url, api_key, model_id)):
        raise UnknownModel(f"{model_id} is not loaded", do=f"run `meshinfer load {name}`, and then this again")
    nodes = get(url, api_key, "/topology")["nodes"]
    labels: dict[str, str] = {}
    digest = instances[0]["placement"].get("model_digest", "")
    facts = {"model": f"{model_id}, digest {digest[:16]}"}
    findings: list[Finding] = []
    is_complete, rounds_cache = True, False
    for number, instance in enumerate(instances, 1):
        placement = {
            **instance["placement"],
            **{key: instance["placement"].get(key) or usual for key, usual in _DEFAULTS.items()},
        }
        title = f"placement {number}" if instances[1:] else "placement"
        facts[title] = ", ".join(f"{key} {json.dumps(placement[key])}" for key in _SETTINGS if placement.get(key))
        rounds_cache |= placement["kv_cache"] == "q8"
        answer: CheckAnswer = post_and_wait(url, api_key, f"/instance/{instance['instance_id']}/check", {})
        for checked in answer["nodes"]:
            node_id = checked["node_id"]
            label = labels.setdefault(node_id, f"laptop {len(labels) + 1}")
            seats = [each for each in instance["seats"] if each["node_id"] == node_id]
            where = [f"{format_layers([(each['start'], each['end'])])}, {each.get('runs_on', '')}" for each in seats]
            about = [f"meshinfer {node['version']}", node["platform"]] if (node := nodes.get(node_id)) else []
            builds = (f"{each['engine']}; {each['drivers']}" for each in checked["devices"])
            facts[label] = "; ".join((*filter(None, [facts.get(label)]), *where, *about, *dict.fromkeys(builds)))
            findings += _findings(label, checked)
            is_complete &= not checked["error"] and all(map(_is_covered, checked["devices"]))
    for node_id, node in nodes.items():
        for fault in node.get("model_faults", ()):
            if fault["model_digest"] == digest:
                label = labels.setdefault(node_id, f"laptop {len(labels) + 1}")
                facts.setdefault(label, f"meshinfer {node['version']}; {node['platform']}")
                findings.append(Finding(label, f"known before this test: {fault['what']}", state="notice"))
    names = {nodes[node_id]["name"]: label for node_id, label in labels.items() if node_id in nodes}
    private = private_texts(Path(gettempdir()), secrets) | labels
    if all(each.state == "good" for each in findings):
        step = (
            "try the model with `--kv-cache f16`" if rounds_cache else "pull the model again, or a larger quantisation"
        )
        findings.append(Finding("next", f"No device is at fault for these layers. Next, {step}."))
    report = make_report(facts, findings, {}, private)
    if report.passed and not is_complete:
        report = replace(report, passed=False, is_complete=False)
    return report, [f"{label} is {name}" for name, label in names.items()]


def _is_covered(device: CheckedDevice) -> bool:
    return device["passed_earlier"] or not any(part["skipped"] for part in device["parts"])


def _findings(label: str, checked: CheckedNode) -> Iterator[Finding]:
    if checked["error"]:
        yield Finding(label, f"not checked: {checked['error']}", state="notice")
    for device in checked["devices"]:
        yield from _of_device(label, device)


def _of_device(label: str, device: CheckedDevice) -> Iterator[Finding]:
    for part in device["parts"]:
        subject = f"{device['device']}, {part['kind']}"
        errors = ", ".join(f"{error:.1%} in {step}" for step, error in part["errors"].items())
        if part["skipped"]:
            yield Finding(label, f"{subject}: not checked, because {part['skipped']}", state="notice")
        else:
            is_wrong = max(part["errors"].values()) > part["tolerance"]
            text = f"{subject}: errors of {errors}; up to {part['tolerance']:.0%} are accepted"
            yield Finding(label, text, state="bad" if is_wrong else "good")
    if device["earlier_fault"]:
        yield Finding(label, f"{device['device']}, at an earlier check: {device['earlier_fault']}", state="notice")
    elif device["passed_earlier"] and any(part["skipped"] for part in device["parts"]):
        yield Finding(label, f"{device['device']} passed an earlier check with all its layers")
