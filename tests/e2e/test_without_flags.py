"""Two real agents with little memory and default settings: the context follows a chat, and models make way."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.mesh import FRANCE, HTTP, MODEL, LocalMesh, instances, local_mesh

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

DEFAULTS = ("--context", "4096", "--concurrency", "4")
"""`local_mesh` would reserve less."""
NODE_MEMORY = "240MiB"
"""Too little for the model with its usual context. Two such nodes hold 7,400 tokens, but not 8,192, so they start with 4,096."""
TURN_SHELVES = (6, 90, 220, 130, 150)
"""Sentences in each turn, of 11 to 12 tokens each."""
NEAR_TIE = 0.01
"""Difference of log-probabilities below which the order of additions may decide."""


@pytest.fixture
def mesh(tmp_path: Path, model_store: Path) -> Iterator[LocalMesh]:
    own_store = shutil.copytree(model_store, tmp_path / "models")
    with local_mesh(tmp_path, own_store, ("ada", "bob"), *DEFAULTS, "--memory", NODE_MEMORY) as here:
        yield here


def complete(url: str, messages: list[dict[str, str]], model: str = MODEL) -> dict[str, Any]:
    body = {"model": model, "messages": messages, "temperature": 0, "max_tokens": 16, "logprobs": True}
    response = HTTP.post(f"{url}/v1/chat/completions", json={**body, "top_logprobs": 2}, timeout=900)
    assert response.status_code == 200, response.text
    return response.json()


def assert_same_text(split: dict[str, Any], whole: dict[str, Any]) -> None:
    tokens = (each["choices"][0]["logprobs"]["content"] for each in (split, whole))
    for ours, theirs in zip(*tokens, strict=False):
        if ours["token"] != theirs["token"]:
            best, second = theirs["top_logprobs"]
            assert best["logprob"] - second["logprob"] < NEAR_TIE
            return
    assert split["choices"][0]["message"] == whole["choices"][0]["message"]


def test_a_split_chat_grows_to_7000_tokens_with_the_text_of_one_node(
    mesh: LocalMesh, tmp_path_factory: pytest.TempPathFactory, model_store: Path
) -> None:
    messages: list[dict[str, str]] = []
    turns: list[tuple[list[dict[str, str]], dict[str, Any]]] = []
    pools: list[int] = []
    for turn, shelves in enumerate(TURN_SHELVES):
        text = " ".join(f"Shelf {100 * turn + shelf} holds jars of plum jam." for shelf in range(shelves))
        messages.append({"role": "user", "content": f"{text} What is on the shelves?"})
        url = mesh.url(("ada", "bob")[turn % 2])
        response = complete(url, messages)
        turns.append((list(messages), response))
        messages.append({"role": "assistant", "content": response["choices"][0]["message"]["content"]})
        (instance,) = instances(url)
        assert len(instance["seats"]) == 2
        pools.append(instance["placement"]["context_tokens"] * instance["placement"]["concurrency"])
    lengths = [response["usage"]["prompt_tokens"] for _, response in turns]
    assert lengths[0] < 130
    assert lengths[-1] > 7000 > pools[0]
    with local_mesh(tmp_path_factory.mktemp("whole"), model_store, ("carl",), *DEFAULTS) as alone:
        for asked, response in turns:
            assert_same_text(response, complete(alone.url("carl"), asked))


def test_two_models_alternate_in_memory_that_holds_one(mesh: LocalMesh, tmp_path: Path) -> None:
    source = shutil.copytree(mesh.model_store / MODEL, tmp_path / "source", ignore=shutil.ignore_patterns("meshinfer*"))
    pull = ["models", "pull", str(source), "--as", "test/second", "--home", str(mesh.directory / "ada")]
    subprocess.run([sys.executable, "-m", "meshinfer", *pull], check=True, capture_output=True)
    for turn, model in enumerate((MODEL, "test/second") * 2):
        url = mesh.url(("ada", "bob")[turn // 2])
        response = complete(url, [{"role": "user", "content": FRANCE}], model)
        assert "Paris" in response["choices"][0]["message"]["content"]
        assert [each["model_id"] for each in instances(url)] == [model]
