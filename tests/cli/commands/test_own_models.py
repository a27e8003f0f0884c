"""`create`, and own models in the other commands."""

from pathlib import Path

import pytest

from tests.cli.agents.test_names import command
from tests.cli.scripted_agent import ScriptedAgent


@pytest.fixture
def mesh(agent: ScriptedAgent) -> ScriptedAgent:
    """`clerk` is an own model on the weights `tiny`, and a part of another name."""
    facts = {"digest": "d" * 64, "file_bytes": 1, "node_ids": []}
    models = [{"model_id": name, **facts} for name in ("tiny", "me/clerk")]
    agent.says("/models", {"models": models, "names": [{"kind": "own", "key": "clerk", "model_id": "tiny"}]})
    agent.says("/api/create", {"status": "success"})
    agent.streams("/v1/chat/completions", {"choices": [{"delta": {"content": "Hi."}, "finish_reason": "stop"}]})
    return agent


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_create_reads_what_notepad_saves(mesh: ScriptedAgent, tmp_path: Path, encoding: str):
    (tmp_path / "Modelfile.txt").write_bytes('FROM tiny\r\nSYSTEM """Café\r\n[b]"""\r\nPARSER x\r\n'.encode(encoding))

    result = command(mesh, "create", "cafe", "-f", str(tmp_path / "Modelfile"))

    assert "line 4: PARSER is not applied" in result.stderr
    assert ("guessed as Windows-" in result.stderr) == (encoding == "cp1252")
    assert dict(mesh.asked)["/api/create"].items() >= {"model": "cafe", "from": "tiny", "system": "Café\n[b]"}.items()


@pytest.mark.parametrize("verb", ["run", "chat"])
def test_the_terminal_leaves_sampling_to_the_modelfile(mesh: ScriptedAgent, verb: str):
    mesh.says("/v1/models/clerk", {"meshinfer": {"parameters": {"temperature": 0.7}}})
    for words in (["Clerk:latest"], ["clerk", "--temperature", "0"], ["tiny"]):
        assert command(mesh, verb, *words, "Hello").stdout == "Hi.\n"
    sent = [(body["model"], body.get("temperature")) for _, body in mesh.asked if body]
    assert sent == [("clerk", None), ("clerk", 0), ("tiny", 0)]


def test_stop_unloads_the_weights(mesh: ScriptedAgent):
    loaded = [{"instance_id": str(at), "model_id": name} for at, name in enumerate(("me/clerk", "tiny"))]
    mesh.says("/instance", {"instances": loaded})
    mesh.says("/instance/1", {"freed_bytes": {}, "unconfirmed": []})
    assert command(mesh, "stop", "clerk").stderr.startswith("Unloaded tiny")
