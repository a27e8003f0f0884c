"""Real models from a hub on loopback and from Hugging Face, pulled and asked as in the README."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.models.store import ModelStore
from meshinfer.system.agent_process import agent
from tests.e2e.command import meshinfer
from tests.tools.hub_server import hub_server

REPOSITORY = ModelId("mlx-community/SmolLM2-135M-Instruct")


@pytest.mark.slow
def test_model_of_the_hub_is_pulled(tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original = ModelStore(model_store)
    with hub_server({REPOSITORY: original.path(ModelId("smollm2-135m"))}) as hub:
        hub.sizes = False
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
        pulled = meshinfer("models", "pull", f"{hub.url}/{REPOSITORY}", home=tmp_path)

    assert pulled.returncode == 0, pulled.stderr
    store = ModelStore(tmp_path / "models")
    store.verify(REPOSITORY, deep=True)
    expected = original.info(ModelId("smollm2-135m"))
    got = store.info(REPOSITORY)
    assert got is not None
    assert expected is not None
    assert got.card.digest == expected.card.digest


def first_answer(home: Path, model: str, question: str) -> str:
    with agent(home, "--no-discovery", "--memory", "2GiB") as running:
        pulled = meshinfer("models", "pull", model, home=home, seconds=240)
        assert pulled.returncode == 0, pulled.stderr
        answer = meshinfer("chat", model, question, "--temperature", "0", "--max-tokens", "12", "--api", running.url)
    assert answer.returncode == 0, answer.stderr
    return answer.stdout


@pytest.mark.slow
def test_first_chat_of_the_readme(tmp_path: Path, model_store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hub has SmolLM2's files under the name of the README's model."""
    with hub_server({"mlx-community/Llama-3.2-1B-Instruct-4bit": model_store / "smollm2-135m"}) as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hf"))
        assert "Paris" in first_answer(tmp_path, "llama-3.2-1b", "What is the capital of France?")


@pytest.mark.slow
def test_gpt2_of_hugging_face_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Downloads 525 MiB."""
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hf"))
    assert "French" in first_answer(tmp_path, "openai-community/gpt2", "The capital of France is")
