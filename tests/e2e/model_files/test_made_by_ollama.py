"""Models that the real Ollama has converted give its tokens and log-probabilities, whole and split, on both engines."""

# Needs llama.cpp.
from __future__ import annotations

import os
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from tests import slow_except
from tests.real_ollama import RealOllama, checkpoints, ollama
from tests.tools.real_agents.agent_group import HTTP, AgentGroup, agent_group, get, wait_for
from tests.tools.real_agents.machines import OneMachine

__all__ = ["ollama"]
pytestmark = pytest.mark.slow

ON_BOTH_ENGINES = ("llama", "qwen2", "qwen35", "qwen35moe", "gemma2", "gemma3text", "gemma3", "gptoss")
ON_LLAMA_CPP = (
    "gemma4text", "gemma4", "gemma4moe", "gemma4small", "mistral3", "mistral_small", "qwen3next", "qwen25vl", "qwen3vl",
    "qwen3vlmoe", "olmo3", "lfm2", "glm4moelite", "nemotron",
)  # fmt: skip
IN_CI = ("qwen35moe",)
PROMPT = "def wrap(text, width=12345):\n\n    return [line for line in text] # It's naïve!"
TOLERANCE, NEAR_TIE = 0.1, 0.2
"""In log-probabilities. Both sides round activations and KV caches to 16 bits or fewer."""
GEMMA2_TOLERANCE = 0.2
"""Ollama 0.24 itself is up to 0.18 from transformers for this family. Both of our engines are within 0.001."""


class OllamaOnFirst(OneMachine):
    """Only n0 has Ollama's store. n1 fetches its layers."""

    store = Path()

    def _furnish(self, name: str) -> None:
        (self.directory / name / "models").mkdir()

    def prefix(self, name: str) -> tuple[str, ...]:
        return ("env", f"OLLAMA_MODELS={self.store if name == 'n0' else os.devnull}")


@pytest.fixture(scope="module")
def group(ollama: RealOllama, request: pytest.FixtureRequest) -> Iterator[AgentGroup[OllamaOnFirst]]:
    own = (item for item in request.session.items if item.path == request.path and hasattr(item, "callspec"))
    checkpoints(*{item.callspec.params["family"] for item in own})
    OllamaOnFirst.store = ollama.store
    with agent_group(OllamaOnFirst, Path(), 2, GIB) as started:
        yield started


def question(name: str) -> dict[str, Any]:
    options = {"temperature": 0, "num_predict": 8, "repeat_penalty": 1, "num_thread": 1}
    asked = {"model": name, "prompt": PROMPT, "raw": True, "stream": False, "options": options}
    return asked | {"logprobs": True, "top_logprobs": 2}


def is_near_tie(step: dict[str, Any]) -> bool:
    best, second = (each["logprob"] for each in step["top_logprobs"])
    return best - second < NEAR_TIE


def compare(url: str, name: str, theirs: dict[str, Any]) -> None:
    """Up to the first near tie."""
    reply = HTTP.post(f"{url}/api/generate", json=question(name), timeout=120)
    assert reply.is_success, reply.text
    ours = reply.json()
    assert ours["prompt_eval_count"] == theirs["prompt_eval_count"]
    assert len(theirs["logprobs"]) > 1
    errors = []
    for own, expected in zip(ours["logprobs"], theirs["logprobs"], strict=False):
        errors.append(abs(own["logprob"] - expected["logprob"]))
        if own["token"] != expected["token"]:
            # If the two sides choose different experts, only one of them may see the tie.
            is_own_tie = is_near_tie(own) and own["top_logprobs"][1]["token"] == expected["token"]
            assert is_near_tie(expected) or is_own_tie, (own, expected)
            break
    else:
        assert len(ours["logprobs"]) == len(theirs["logprobs"])
    tolerance = GEMMA2_TOLERANCE if name.endswith("gemma2") else TOLERANCE
    # A near tie between two experts moves a single log-probability.
    assert sum(not error < tolerance for error in errors) <= 1, errors
    assert statistics.median(errors) < TOLERANCE, errors


def store_state(ollama: RealOllama) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in ollama.store.rglob("*")}


@pytest.mark.parametrize("family", slow_except((*ON_BOTH_ENGINES, *ON_LLAMA_CPP), IN_CI))
def test_it_answers_as_in_ollama(group: AgentGroup[OllamaOnFirst], ollama: RealOllama, family: str) -> None:
    name = f"tiny-{family}"
    ollama.create(name, family, quantise="q8_0" if family in ("gemma3", "mistral3") else "")
    theirs, before = ollama.post("/api/generate", question(name) | {"keep_alive": 0}), store_state(ollama)
    model_id, (first, second) = ModelId(f"ollama/{name}"), group.agents.values()

    group.free()
    assert f"{name}:latest" in str(get(first, "/api/tags")), "before its first use"
    compare(first.url, name, theirs)
    assert "vision" not in HTTP.post(f"{first.url}/api/show", json={"model": name}).json()["capabilities"]
    wait_for("n1 knows the model", 30, lambda: name in str(get(second, "/api/tags")))
    is_on_both = family in ON_BOTH_ENGINES
    for engines in [("llama",), ("llama", "mlx")] if is_on_both else [("llama", "llama")] * (family != "gemma4small"):
        group.engines = engines
        group.place(group.node_ids()[: len(engines)], model_id)
        compare(second.url, model_id, theirs)

    (stored,) = group.machines.directory.glob(f"n0/models/*{name}/model.gguf")
    assert stored.samefile(ollama.weights(name))
    assert store_state(ollama) == before


@pytest.mark.parametrize("family", ["gemma3"])
def test_an_own_model_outlives_ollamas_file_on_another_disk(
    group: AgentGroup[OllamaOnFirst], ollama: RealOllama, family: str
) -> None:
    ollama.create("borrowed", family)
    theirs, first = ollama.post("/api/generate", question("borrowed") | {"keep_alive": 0}), group.agents["n0"]
    compare(first.url, "borrowed", theirs)
    group.free()
    (stored,) = group.machines.directory.glob("n0/models/*borrowed/model.gguf")
    stored.unlink()
    stored.symlink_to(ollama.weights("borrowed"))

    assert HTTP.post(f"{first.url}/api/copy", json={"source": "borrowed", "destination": "mine"}).is_success
    wait_for("the weights are copied", 30, lambda: not stored.is_symlink())
    assert ollama.run("rm", "borrowed").returncode == 0
    compare(first.url, "mine", theirs)
