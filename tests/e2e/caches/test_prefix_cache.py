"""Both engines on three real agents: the prefix cache survives a restart of all nodes, and its replicas the loss of one."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.system.agent_process import end
from tests.e2e.mesh import HTTP, PLACE_SECONDS, LocalMesh, client, get, instances, local_mesh, wait_until
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.mlx.every_model import write_weights
from tests.tools.text import write_tiny_text

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MODEL = "tiny"
LAYERS = {"ada": 4, "bob": 4, "cy": 4}
ARCHITECTURES = {"mlx-dense": "llama", "mlx-hybrid": "qwen3_5", "llama-dense": "llama", "llama-hybrid": "qwen35"}
CONTEXT_TOKENS = 10240
ANSWER_TOKENS = 400
"""Enough to kill a node before the end."""


def write_model(engine: str, architecture: str, directory: Path) -> Path:
    layers = sum(LAYERS.values())
    if engine == "llama":
        return tiny_model(architecture, directory, layers=layers, keys={"context_length": 16384})
    write_tiny_text(directory)
    write_weights(directory, architecture, vocab_size=272, num_hidden_layers=layers, max_position_embeddings=16384)
    return directory


@pytest.fixture(params=ARCHITECTURES)
def mesh(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalMesh]:
    monkeypatch.setenv("MESHINFER_THREADS", "1")
    engine = request.param.partition("-")[0]
    source = write_model(engine, ARCHITECTURES[request.param], tmp_path / "source")
    pull(str(source), ModelStore(tmp_path / "store"), lambda _: None, MODEL)
    options = (
        "--memory",
        "2GiB",
        "--engine",
        engine,
        "--kv-cache-type",
        "f32",
        "--verbose",
    )  # 16 bits can turn a near tie
    with local_mesh(tmp_path, tmp_path / "store", tuple(LAYERS), *options) as started:
        yield started


def place(mesh: LocalMesh, layers: dict[str, int]) -> list[str]:
    """The names of the seats' nodes."""
    instance = mesh.place("ada", len(layers), CONTEXT_TOKENS, layers, model_id=MODEL)
    return [mesh.names_by_id()[seat["node_id"]] for seat in instance["placement"]["seats"]]


def question(tokens: int) -> list[Any]:
    """Each digit is a token."""
    return [{"role": "user", "content": "".join(random.Random(tokens).choices("0123456789", k=tokens))}]


def chat(url: str, messages: list[Any], tokens: int, **more: Any) -> Any:
    body = {"model": MODEL, "messages": messages, "temperature": 0, "max_tokens": tokens, "ignore_eos": True, **more}
    response = HTTP.post(f"{url}/v1/chat/completions", json=body, timeout=PLACE_SECONDS)
    assert response.status_code == 200, response.text
    return response.json()


def uncached_choices(mesh: LocalMesh, messages: list[Any], tokens: int) -> Any:
    """From an instance of its own, which leaves no KV cache behind."""
    place(mesh, LAYERS)
    response = chat(mesh.url("ada"), messages, tokens, cache_prompt=False)
    mesh.delete_all("ada")
    assert not any(node["models"] for node in get(mesh.url("ada"), "/cache")["nodes"])
    return response["choices"]


def cached_tokens(response: Any) -> int:
    return response["usage"].get("prompt_tokens_details", {}).get("cached_tokens", 0)


def test_the_next_turn_is_cached_after_all_nodes_have_restarted(mesh: LocalMesh):
    first = question(1500)
    second = [*first, {"role": "assistant", "content": "Yes."}, {"role": "user", "content": "And then?"}]
    expected = uncached_choices(mesh, second, 24)
    place(mesh, LAYERS)
    chat(mesh.url("ada"), first, 8)
    mesh.delete_all("ada")
    for name in LAYERS:
        end(mesh.agents[name].process)
    for name in LAYERS:
        mesh.start(name)
    mesh.wait_settled()
    place(mesh, LAYERS)
    response = chat(mesh.url("ada"), second, 24)
    assert cached_tokens(response) >= 0.9 * response["usage"]["prompt_tokens"]
    assert response["choices"] == expected


@pytest.mark.parametrize("prompt_tokens", [500, 8000])
def test_a_replica_spares_the_prefill_when_the_middle_node_is_killed(mesh: LocalMesh, prompt_tokens: int):
    messages = question(prompt_tokens)
    expected = uncached_choices(mesh, messages, ANSWER_TOKENS)[0]["message"]["content"]
    first, middle, last = place(mesh, LAYERS)
    url = mesh.url(first)
    chat(url, messages, 1)

    def is_replicated() -> bool:
        replicas = get(url, "/cache")["replicas"]
        return bool(replicas) and all((r["tokens"] or 0) >= prompt_tokens and not r["behind_tokens"] for r in replicas)

    wait_until(is_replicated, 60, "the replicas are up to date")
    text, options = "", {"temperature": 0, "max_tokens": ANSWER_TOKENS, "extra_body": {"ignore_eos": True}}
    for chunk in client(url).chat.completions.create(model=MODEL, messages=messages, stream=True, **options):
        text += chunk.choices[0].delta.content or ""
        if len(text) > 5 and mesh.agents[middle].is_alive:
            mesh.agents[middle].kill()
    assert text == expected
    (instance,) = instances(url)
    assert mesh.node_id(middle) not in {seat["node_id"] for seat in instance["seats"]}, "no failover"

    def recomputed() -> list[int]:
        return [runner["recomputed_tokens"] for name in (first, last) for runner in mesh.runners(name)]

    def has_reported() -> bool:
        runners = [runner for name in (first, last) for runner in mesh.runners(name)]
        return all(runner["steps"] and not runner["sessions"] for runner in runners)

    wait_until(has_reported, 30, "the runners have reported their counters")
    assert max(recomputed()) <= 256
