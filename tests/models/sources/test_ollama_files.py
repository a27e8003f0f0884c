"""Pulls of files that the real Ollama has converted: what is refused, what the user reads, and that no weights are copied."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import follow, pull
from meshinfer.models.sources import local_files
from meshinfer.models.store import ModelStore
from meshinfer.wire.messages import ModelChunkRequest
from tests.real_ollama import RealOllama, checkpoints, ollama

__all__ = ["ollama"]
pytestmark = pytest.mark.slow


@pytest.fixture
def store(ollama: RealOllama, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelStore:
    monkeypatch.setenv("OLLAMA_MODELS", str(ollama.store))
    return ModelStore(tmp_path / "models")


def test_weights_that_cannot_be_linked_are_copied_only_by_a_pull(
    ollama: RealOllama, store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    ollama.create("seeing", "gemma4")
    for name in ("clone", "link"):  # as for the files of Ollama's service, which belong to another user
        monkeypatch.setattr(local_files, name, lambda *_: False)
    model_id, notes = ModelId("ollama/seeing"), list[str]()
    info = pull("seeing:latest", store, lambda _: None, check_for_update=False, notify=notes.append)
    assert any("takes text only" in note for note in notes)
    stored = store.path(model_id) / "model.gguf"
    assert stored.readlink() == ollama.weights("seeing")
    assert store.read_chunk(ModelChunkRequest(model_id, info.card.digest, stored.name, 0, 4)).data == b"GGUF"

    pull("seeing:latest", store, lambda _: None)
    assert ollama.run("rm", "seeing").returncode == 0
    store.verify(model_id, deep=True)


def test_an_update_keeps_a_stored_copy(ollama: RealOllama, store: ModelStore, monkeypatch: pytest.MonkeyPatch) -> None:
    ollama.create("copied", "gemma4")
    for name in ("clone", "link"):
        monkeypatch.setattr(local_files, name, lambda *_: False)
    model_id = pull("copied:latest", store, lambda _: None, check_for_update=False).card.model_id
    store.copy_borrowed(model_id, ProgressObserver())
    ollama.create("copied", "gemma4", "SYSTEM Be brief.")
    monkeypatch.setattr(local_files, "sha256_of", None)  # the blob's name has it
    before = store.info(model_id)
    follow(model_id, store, ProgressObserver())
    assert store.info(model_id) != before
    assert ollama.run("rm", "copied").returncode == 0
    store.verify(model_id, deep=True)


def test_a_file_that_no_engine_loads_is_refused_with_the_catalogues_equivalent(
    ollama: RealOllama, store: ModelStore, tmp_path: Path
) -> None:
    (checkpoint,) = checkpoints("gemma4")
    for file in checkpoint.iterdir():
        shutil.copy(file, tmp_path)
    config = json.loads((checkpoint / "config.json").read_bytes())
    config["text_config"]["intermediate_size"] *= 2  # Ollama's engine does not read it
    (tmp_path / "config.json").write_text(json.dumps(config), encoding="utf-8")
    (ollama.home / "Modelfile").write_text(f"FROM {tmp_path}\n", encoding="utf-8")
    for name, remedy in (("gemma4:31b", "equivalent: `meshinfer pull gemma-4-31b`"), ("mine:v1", "closest model")):
        assert ollama.run("create", name, "-f", ollama.home / "Modelfile").returncode == 0
        with pytest.raises(BadInput, match=f"Ollama's {name} cannot run: .*wrong shape.*{remedy}"):
            pull(name, store, lambda _: None)
    assert not store.held()
    assert not store.unfinished()
