"""Two real agents serve a mixture of experts that needs both. One is killed, and the other goes on from its disk."""

# Needs llama.cpp.
from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.config import RUNNER_OVERHEAD_BYTES
from meshinfer.models.store import ModelStore
from scripts.bench.gguf_shapes import HYBRID_MOE, write_gguf
from tests.e2e.command import meshinfer
from tests.e2e.mesh import HTTP, PLACE_SECONDS, get, instances, local_mesh, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

MODEL = "mixture"
SHAPE = replace(HYBRID_MOE, layers=8, hidden=256, inner=256, heads=2, value_heads=16, routes_evenly=True)
QUESTION = " ".join(map(str, range(100, 350)))
"""1,000 tokens."""
ENGINES = ["mlx", "llama"] if sys.platform == "linux" else ["llama"]
"""Without the CPU kernels, MLX converts the GGUF weights, which then exceed the memory that the test offers."""


def respond(
    url: str, on_token: Callable[[int], None] = lambda _: None, on_comment: Callable[[str], None] = lambda _: None
) -> tuple[str, list[str]]:
    """The text and the warnings of a response."""
    body = {"model": MODEL, "messages": [{"role": "user", "content": QUESTION}], "max_tokens": 200, "stream": True}
    body |= {"temperature": 1, "seed": 1, "logit_bias": {"0": -100, "2": -100}}
    pieces, warnings = list[str](), list[str]()
    with HTTP.stream("POST", f"{url}/v1/chat/completions", json=body, timeout=PLACE_SECONDS) as response:
        assert response.is_success, response.read()
        for line in response.iter_lines():
            if line.startswith("data: {"):
                chunk = json.loads(line.removeprefix("data: "))
                assert "error" not in chunk, chunk
                pieces += [each["delta"].get("content") or "" for each in chunk["choices"]]
                warnings += chunk.get("warnings", ())
                on_token(len(pieces))
            elif line.startswith(": "):
                on_comment(line.removeprefix(": "))
    return "".join(pieces), warnings


@pytest.mark.parametrize(
    ("engine", "returns"),
    [(ENGINES[0], False), *(pytest.param(each, True, marks=pytest.mark.slow) for each in ENGINES)],
    ids={False: "the laptop stays away", True: "the laptop returns"}.get,
)
def test_a_response_goes_on_from_the_disk(tmp_path: Path, engine: str, returns: bool) -> None:
    """With `returns`, the laptop comes back. The model then leaves the disk after a minute."""
    pulled = meshinfer("pull", str(write_gguf(tmp_path / f"{MODEL}.gguf", SHAPE)), home=tmp_path / "anna")
    assert pulled.returncode == 0, pulled.stderr
    (tmp_path / "ben" / "models").mkdir(parents=True)
    info = ModelStore(tmp_path / "anna" / "models").info(ModelId(MODEL))
    assert info is not None
    memory_mib = (RUNNER_OVERHEAD_BYTES + sum(each.size_bytes for each in info.files)) // MIB
    memory_mib += 100 if engine == "llama" else 0  # its buffers
    options = "--memory", f"{memory_mib}MiB", "--engine", engine, "--context", "2048"
    with local_mesh(tmp_path, tmp_path, ("anna", "ben"), *options) as mesh:
        url = mesh.url("anna")

        def shown(command: str) -> str:
            done = meshinfer(command, "--api", url)
            return " ".join((done.stdout + done.stderr).split())

        def is_replicated() -> bool:
            replicas = get(url, "/cache")["replicas"]
            return any((each["tokens"] or 0) > 1000 and not each["behind_tokens"] for each in replicas)

        undisturbed, _ = respond(url)
        (split,) = instances(url)
        wait_until(is_replicated, 60, "anna has a replica")
        status = shown("status")
        assert len(split["seats"]) == 2
        assert "then goes on from disk" in status
        assert "anna has the only copy" in status
        assert not get(url, "/topology")["nodes"][mesh.node_id("ben")]["disk_use"]["replica_bytes"]

        comments: list[str] = []
        text, warnings = respond(url, lambda count: mesh.agents["ben"].kill() if count == 10 else None, comments.append)
        assert text == undisturbed if engine == "mlx" else text[:40] == undisturbed[:40]
        (report,) = get(url, "/instance")["interruptions"]
        story = re.compile(rf"ben was lost at [\d:]+\. {MODEL} runs from disk, more slowly.*, until ben is back")
        assert (report["next_step"], report["nodes"][0]["state"]) == ("on_disk", "lost")
        assert all(map(story.search, (*warnings, shown("status"), shown("ps"), shown("doctor")))), warnings
        assert any(each.startswith("interruption switch: ben was lost") for each in comments), comments
        (listed,) = get(url, "/v1/models")["data"]
        too_long = {"model": MODEL, "prompt": [5] * listed["context_length"]}
        refusal = HTTP.post(f"{url}/v1/completions", json=too_long).json()["error"]
        assert refusal["code"] == "context_length_exceeded"
        assert "or bring ben back" in refusal["message"]
        (runner,) = mesh.runners("anna")
        assert runner["recomputed_tokens"] <= 512
        if not returns:
            return

        mesh.start("ben")

        def is_back() -> bool:
            return [(each["placement"]["seats"], each["state"]) for each in instances(url)] == [
                (split["placement"]["seats"], "ready")
            ]

        wait_until(is_back, PLACE_SECONDS, "the model is split again")
        text, warnings = respond(url)
        assert (text[:40], warnings) == (undisturbed[:40], [])
