"""`meshinfer load`: which running instance is enough, and what is asked for otherwise."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from meshinfer.cli.agents import instances
from meshinfer.cli.app import app
from tests.cli.scripted_agent import ScriptedAgent

SEATS = [{"node_id": "ada", "start": 0, "end": 4}, {"node_id": "bob", "start": 4, "end": 6}]
SAVED = {
    "model_id": "tiny", "layer_count": 6, "strategy": "pipeline", "context_tokens": 512, "concurrency": 4, "seats": SEATS,
}  # fmt: skip


def says_instance(agent: ScriptedAgent, instance: dict[str, Any]) -> None:
    agent.says("/instance", {"instances": [instance]})
    agent.says("/loads", {"phase": "ready", "waits_for": "", "instance": instance})
    agent.says("/topology", {"nodes": {"ada": {"name": "first"}, "bob": {"name": "second"}}})


def load(agent: ScriptedAgent, running: dict[str, Any], *arguments: str) -> Any:
    """What is posted to place the model, or None if the running placement is enough."""
    instance = {"instance_id": "7f", "model_id": "tiny", "state": "ready", "placement": running, "seats": SEATS}
    agent.asked.clear()
    says_instance(agent, instance)
    agent.says("/instance/previews", {"previews": [{"placement": {**SAVED, "activations": "int8"}}]})
    result = CliRunner().invoke(app, ["load", "tiny", *arguments, "--api", agent.url])
    assert result.exit_code == 0, result.output
    (posted,) = (body for _, body in agent.asked if body)
    assert posted.pop("remember") is True
    return posted if posted.get("replace") else None


@pytest.mark.parametrize(
    ("running", "wish", "posted"),
    [
        ("exact", None, None),
        ("int8", None, None),
        ("int8", "int8", None),
        ("int8", "auto", None),
        ("exact", "auto", "int8"),
        ("exact", "bf16", "bf16"),
        ("int8", "exact", "exact"),
    ],
)
def test_another_encoding_replaces_the_running_placement(
    agent: ScriptedAgent, running: str, wish: str | None, posted: str | None
):
    body = load(agent, {**SAVED, "activations": running}, *(["--activations", wish] if wish else []))
    assert (body or {}).get("activations") == posted


def test_nodes_or_layers_fix_the_running_placement_or_replace_it(agent: ScriptedAgent):
    assert load(agent, SAVED, "--layers", "first=4", "--nodes", "first", "--nodes", "second")["nodes"] == ["ada", "bob"]
    assert load(agent, SAVED, "--layers", "first=1")["layers"] == ["ada=1"]
    assert load(agent, SAVED, "--nodes", "second")["nodes"] == ["bob"]


def test_placement_of_the_first_release_is_exact(agent: ScriptedAgent, tmp_path: Path):
    file = tmp_path / "placement.json"
    file.write_text(json.dumps(SAVED))
    assert load(agent, {**SAVED, "activations": "exact"}, "--placement", str(file)) is None
    assert load(agent, {**SAVED, "activations": "int8"}, "--placement", str(file)) == {
        "placement": SAVED,
        "replace": True,
    }


def test_load_waits_for_the_news_that_an_answer_has_ended(agent: ScriptedAgent, monkeypatch: pytest.MonkeyPatch):
    busy = {"instance_id": "7f", "model_id": "tiny", "state": "ready", "placement": {**SAVED, "strategy": "tensor"}}
    agent.says("/instance", {"instances": [{**busy, "seats": [{**SEATS[0], "sessions": 1}]}]})
    monkeypatch.setattr(instances, "_GOSSIP_SECONDS", 0.0)
    result = CliRunner().invoke(app, ["load", "tiny", "--strategy", "pipeline", "--api", agent.url])
    assert result.exit_code == 1
    assert "is serving requests" in result.output
    monkeypatch.setattr(instances, "_GOSSIP_SECONDS", 60.0)
    monkeypatch.setattr(instances.time, "sleep", lambda _: says_instance(agent, {**busy, "seats": SEATS}))
    result = CliRunner().invoke(app, ["load", "tiny", "--strategy", "pipeline", "--api", agent.url])
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("running", "wish", "posted"),
    [("", "auto", None), ("", "q8_0", "q8"), ("", "F16", "f16"), ("q8", "q8", None), ("q8", "float32", "f32")],
)
def test_another_kv_format_replaces_the_running_placement(
    agent: ScriptedAgent, running: str, wish: str, posted: str | None
):
    body = load(agent, {**SAVED, "kv_cache": running}, "--kv-cache", wish)
    assert (body or {}).get("kv_cache") == posted


def test_an_engine_or_experts_on_the_disk_replace_a_placement_without_that_choice(agent: ScriptedAgent):
    chosen = {**SAVED, "forced_engine": "llama", "allows_disk_experts": True}
    assert load(agent, SAVED, "--engine", "auto") is None
    assert load(agent, chosen, "--engine", "llama.cpp", "--experts-on-disk") is None
    assert load(agent, chosen, "--engine", "mlx")["engine"] == "mlx"
    assert load(agent, SAVED, "--experts-on-disk")["experts_on_disk"] is True
    result = CliRunner().invoke(app, ["load", "tiny", "--engine", "gpu"])
    assert (result.exit_code, "'gpu' is not an engine" in result.output) == (2, True)


def test_an_unknown_kv_format_is_a_usage_error():
    result = CliRunner().invoke(app, ["load", "tiny", "--kv-cache", "q4_0"])
    assert result.exit_code == 2
    assert "'q4_0' is not a KV cache format" in result.output
