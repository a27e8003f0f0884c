"""On real agents, a conversation that was cleared, private or switched off is in no home."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest
from typer.testing import CliRunner

from meshinfer.cli.app import app
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.text.model import TextModel
from tests.e2e.mesh import HTTP, PLACE_SECONDS, SETTLE_SECONDS, get, local_mesh, wait_until
from tests.engine.mlx.every_model import write_weights
from tests.tools.text import write_tiny_text

MODEL = "tiny"
SECRET = "zebra-quartz-4711"
MESSAGES = [{"role": "user", "content": f"The password is {SECRET}. " * 8}]


@pytest.mark.ci
def test_no_home_has_a_conversation_that_was_cleared_private_or_switched_off(tmp_path: Path) -> None:
    source = write_tiny_text(tmp_path / MODEL)
    write_weights(source, "qwen3_5", vocab_size=272)
    pull(str(source), ModelStore(tmp_path / "store"), lambda _: None)
    tokens = TextModel.load(source).render_chat(MESSAGES)[20:32]
    traces = SECRET.encode(), struct.pack("<12I", *tokens), ", ".join(map(str, tokens)).encode()

    def revealing() -> list[Path]:
        files = [path for name in ("ada", "bob") for path in tmp_path.glob(f"{name}*") if path.is_file()]
        files += [path for name in ("ada", "bob") for path in (tmp_path / name).rglob("*") if path.is_file()]
        return [path for path in files if path.suffix == ".kv" or any(each in path.read_bytes() for each in traces)]

    with local_mesh(tmp_path, tmp_path / "store", ("ada", "bob"), "--memory", "1GiB") as mesh:

        def cached_tokens(origin: str, **headers: str) -> int:
            body = {"model": MODEL, "messages": MESSAGES, "max_tokens": 4}
            url = f"{mesh.url(origin)}/v1/chat/completions"
            response = HTTP.post(url, json=body, headers=headers, timeout=PLACE_SECONDS)
            return response.json()["usage"].get("prompt_tokens_details", {}).get("cached_tokens", 0)

        def command(name: str, *words: str) -> str:
            result = CliRunner().invoke(app, [*words, "--home", str(tmp_path / name)])
            assert result.exit_code == 0, result.output
            return result.output

        def is_replicated() -> bool:
            replicas = get(mesh.url("bob"), "/cache")["replicas"]
            return len(replicas) == 2 and all(each["tokens"] and not each["behind_tokens"] for each in replicas)

        mesh.place("ada", 2, 512, {"ada": 2, "bob": 3}, model_id=MODEL)
        cached_tokens("ada")
        wait_until(is_replicated, SETTLE_SECONDS, "the replicas are up to date")
        assert revealing()
        assert command("bob", "cache").count("up to date") == 2
        assert "pauses for" in command("bob", "status")
        assert "on 2 nodes, and freed" in command("bob", "cache", "clear")
        assert cached_tokens("ada", **{"cache-control": "no-store"}) == 0
        command("ada", "cache", "off")
        assert not settings_of(tmp_path / "ada").disk_cache
        cached_tokens("ada")
        assert get(mesh.url("bob"), "/cache")["nodes"][1]["size_bytes"] == 0
        command("ada", "cache", "on")
        command("bob", "cache", "off", "--mesh")
        assert cached_tokens("ada") == 0
        cached_tokens("bob")
    assert revealing() == []
