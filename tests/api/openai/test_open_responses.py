"""Responses and their events match the published types of Open Responses."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import PeerLost
from tests.api.api_server import MODEL, running
from tests.outside_tools import installed_packages
from tests.tools.backend import Script

pytestmark = pytest.mark.ci

WEATHER = {"type": "function", "name": "weather"}
CALL = Script(answer='<tool_call>\n{"name": "weather", "arguments": {"city": "Lima"}}\n</tool_call>')
ALLOWED = {"type": "allowed_tools", "tools": [WEATHER]}
THOUGHT = Script(answer="<think>Hm.</think>Yes.")
CASES: dict[str, tuple[dict[str, Any], Script, str, list[str]]] = {
    "text": ({}, Script(), "completed", ["message"]),
    "cut": ({"max_output_tokens": 4}, Script(), "incomplete", ["message"]),
    "json": ({"text": {"format": {"type": "json_object"}}}, Script(answer="{}"), "completed", ["message"]),
    "call": ({"tools": [WEATHER], "tool_choice": ALLOWED}, CALL, "completed", ["function_call"]),
    "reasoning": ({"reasoning": {"effort": "max", "summary": "auto"}}, THOUGHT, "completed", ["reasoning", "message"]),
    "failed": ({}, Script(fail=PeerLost("gone"), fail_after_tokens=9), "failed", []),
}
"""Each case has fields of the request, the model's script, and the response's status and items."""


@pytest.fixture
def schema(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(installed_packages("--no-deps", "openresponses-types==2.4.0"))
    return importlib.import_module("openresponses_types.types")


@pytest.mark.parametrize("case", CASES)
async def test_a_response_and_its_events_are_valid(case: str, schema: Any, tmp_path: Path):
    fields, script, status, items = CASES[case]
    body = {"model": MODEL, "input": "hello", "top_p": 0.5, **fields}
    async with running(tmp_path, context_tokens=2048) as server:
        server.backend.script = script
        streamed = await server.http("POST", "/v1/responses", json={**body, "stream": True})
        if status != "failed":
            whole = await server.http("POST", "/v1/responses", json=body)
            schema.ResponseResource.model_validate_json(whole.text, strict=True)
    event_types = {
        kind.value: model
        for name, model in vars(schema).items()
        if name.endswith("StreamingEvent")
        for kind in model.model_fields["type"].annotation
    }
    events = [json.loads(line[6:]) for line in streamed.text.splitlines() if line.startswith("data: ")]
    for event in events:
        event_types[event["type"]].model_validate(event)
    last = events[-1]["response"]
    assert (last["status"], last["completed_at"] is not None) == (status, status == "completed")
    assert [(item["type"], item["status"]) for item in last["output"]] == [(kind, status) for kind in items]
    assert (last["top_p"], last["temperature"]) == (0.5, server.backend.requests[0].sampling.temperature)
