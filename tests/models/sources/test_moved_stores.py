"""A followed model follows its program's store to another folder."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from huggingface_hub import constants

from meshinfer.base.ids import ModelId
from meshinfer.models.manifest import FollowedSource
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import follow
from meshinfer.models.sources.followed import source_now
from meshinfer.models.store import ModelStore
from meshinfer.system.files import HAS_SYMLINKS, remove_tree
from tests.models.sources.test_local import (
    GGUF,
    POCKET,
    describe,
    get,
    in_hub_cache,
    in_ollama,
    source,
    store,
    user,
    weights_of,
    write,
)

__all__ = ["source", "store", "user"]


def followed(store: ModelStore, model_id: ModelId = POCKET) -> FollowedSource:
    manifest = store.manifest(model_id)
    assert manifest is not None
    assert manifest.provenance.follows is not None
    return manifest.provenance.follows


def update(store: ModelStore, model_id: ModelId = POCKET) -> None:
    follow(model_id, store, ProgressObserver(), describe=describe)
    assert source_now(followed(store, model_id)) == followed(store, model_id)


@pytest.mark.parametrize("is_linked", [False, *[True] * HAS_SYMLINKS])
@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
def test_ollamas_edits_and_removals_apply_in_the_new_store(
    user: Path, store: ModelStore, monkeypatch: pytest.MonkeyPatch, move: Callable[..., object], is_linked: bool
) -> None:
    if is_linked:  # as across disks
        monkeypatch.setattr("meshinfer.models.sources.local_files.link", lambda *_: False)
    in_ollama(user)
    get(store, POCKET, check_for_update=False)
    lineage, disk = store.info(POCKET).lineage, user / "second disk"
    move(user / ".ollama", disk / ".ollama")
    monkeypatch.setenv("OLLAMA_MODELS", str(disk / ".ollama" / "models"))
    update(store)
    remove_tree(user / ".ollama", ignore_errors=True)
    assert weights_of(store, POCKET) == b"\1"
    manifest = in_ollama(disk, model=GGUF + b"\2")
    update(store)
    assert (weights_of(store, POCKET), store.info(POCKET).lineage) == (b"\2", lineage)
    manifest.unlink()
    assert source_now(followed(store)) is None


def test_an_unplugged_store_is_not_replaced_by_the_default_one(
    user: Path, store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OLLAMA_MODELS", str(in_ollama(user / "disk").parents[4]))
    in_ollama(user, model=GGUF + b"\2")
    get(store, POCKET, check_for_update=False)
    (user / "disk").rename(user / "unplugged")
    assert source_now(followed(store)) == followed(store)
    monkeypatch.delenv("OLLAMA_MODELS")
    assert source_now(followed(store), {"other"}) == followed(store)
    in_ollama(user, system=b"Ahoy")  # the same weights: it has moved here
    update(store)
    assert Path(followed(store).root).is_relative_to(user / ".ollama")


def test_a_pulled_model_is_updated_from_the_new_store(
    user: Path, store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_ollama(user)
    get(store, "pocket:135m")
    remove_tree(user / ".ollama")
    monkeypatch.setenv("OLLAMA_MODELS", str(in_ollama(user / "disk", model=GGUF + b"\2").parents[4]))
    assert "has changed" in get(store, "pocket:135m")


def test_lm_studio_moves_its_models_out_of_a_folder_that_stays(user: Path, store: ModelStore) -> None:
    write(user / ".lmstudio/models/studio/Tiny", {"tiny-Q8_0.gguf": GGUF + b"\1"})
    get(store, "studio/Tiny:Q8_0", check_for_update=False)
    (model_id,) = (each.model_id for each in store.held())
    shutil.move(user / ".lmstudio/models/studio", user / "disk/studio")
    (user / ".lmstudio/settings.json").write_text(json.dumps({"downloadsFolder": str(user / "disk")}))
    write(user / "disk/studio/Tiny", {"chat_template.jinja": b"{{ messages }}"})
    update(store, model_id)
    assert (store.path(model_id) / "chat_template.jinja").read_text() == "{{ messages }}"


def test_the_hubs_cache_moves(user: Path, source: Path, store: ModelStore, monkeypatch: pytest.MonkeyPatch) -> None:
    model_id, files = ModelId("owner/tiny"), {path.name: path.read_bytes() for path in source.iterdir()}
    in_hub_cache(model_id, files)
    get(store, model_id, check_for_update=False)
    shutil.move(constants.HF_HUB_CACHE, user / "disk")
    monkeypatch.setenv("HF_HUB_CACHE", str(user / "disk"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(user / "disk"))
    in_hub_cache(model_id, files | {"chat_template.jinja": b"new"}, "b" * 40)
    update(store, model_id)
    assert (store.path(model_id) / "chat_template.jinja").read_text() == "new"
