"""A model whose tool-call format is unknown says so, and still makes calls."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from tests.e2e.command import meshinfer
from tests.e2e.mesh import HTTP, PLACE_SECONDS, local_mesh
from tests.engine.mlx.every_model import write_weights
from tests.tools.real_templates import real_template
from tests.tools.text import write_tiny_text

pytestmark = pytest.mark.ci

MODEL = "unusual"
NO_ARGUMENTS = {"type": "object", "properties": {}, "additionalProperties": False}
REQUEST = {
    "model": MODEL,
    "messages": [{"role": "user", "content": "What time is it?"}],
    "tools": [{"type": "function", "function": {"name": "now", "parameters": NO_ARGUMENTS}}],
    "tool_choice": "required",
    "parallel_tool_calls": False,
    "temperature": 0,
}


def test_an_unknown_format_is_reported_and_calls_work(tmp_path: Path):
    source = write_tiny_text(tmp_path / MODEL, chat_template=real_template("meetkai-functionary-medium-v3.2").source)
    write_weights(source, "llama", vocab_size=272, max_position_embeddings=4096)
    pull(str(source), ModelStore(tmp_path / "store"), lambda _: None)
    with local_mesh(tmp_path, tmp_path / "store", ("alpha",)) as mesh:
        shown = meshinfer("show", MODEL, "--api", mesh.url("alpha"))
        response = HTTP.post(f"{mesh.url('alpha')}/v1/chat/completions", json=REQUEST, timeout=PLACE_SECONDS)
    assert "unknown format" in shown.stdout, shown.stderr
    assert response.status_code == 200, response.text
    assert [call["function"]["name"] for call in response.json()["choices"][0]["message"]["tool_calls"]] == ["now"]
    assert any(b"unknown tool-call format" in log.read_bytes() for log in tmp_path.rglob("*.log"))
