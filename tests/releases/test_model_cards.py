"""Model cards of an older version are updated without another pull."""

from __future__ import annotations

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.errors import CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.migrations.model_cards import renew_all
from meshinfer.models import lineage
from meshinfer.models.formats.config import read_json, write_json
from meshinfer.models.formats.filenames import CONFIG, MANIFEST
from meshinfer.models.manifest import decode_manifest, encode_manifest
from meshinfer.models.progress import ProgressObserver, Stopped
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.planning.model_card import EmbedderCard, ModelCard
from tests.tools.tiny_model import describe_tiny, write_tiny_model

OLD, NEW = ModelId("owner/old"), ModelId("owner/new")


def describe_whole(directory: Path, model_id: ModelId, watch: ProgressObserver) -> ModelCard:
    return replace(describe_tiny(directory, model_id, watch), weight_kind="float32", head_kind="float32")


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    store = ModelStore(tmp_path / "models")
    files = str(write_tiny_model(tmp_path / "tiny"))
    pull(files, store, lambda _: None, OLD, describe=describe_tiny)
    pull(files, store, lambda _: None, NEW, describe=describe_whole)
    return store


def card_of(store: ModelStore, model_id: ModelId) -> ModelCard:
    info = store.info(model_id)
    assert info is not None
    return info.card


def test_an_outdated_card_is_updated_once(store: ModelStore) -> None:
    before = card_of(store, OLD)
    held = store.held()
    assert renew_all(store, ProgressObserver(), describe_whole) == (OLD,)
    assert card_of(store, OLD) == replace(before, weight_kind="float32", head_kind="float32")
    assert card_of(ModelStore(store.root), OLD).weight_kind == "float32", "it is on disk"
    assert store.held() == held, "the same model to everyone else"
    assert renew_all(store, ProgressObserver(), describe_whole) == ()


@pytest.mark.parametrize("embedder", ["owner/Qwen3-Embedding-4bit", "owner/Qwen3-Reranker-0.6B"])
def test_qwen3_embedders_of_an_earlier_release_are_recognised(embedder: str, tmp_path: Path) -> None:
    def earlier(directory: Path, model_id: ModelId, watch: ProgressObserver) -> ModelCard:
        return replace(describe_whole(directory, model_id, watch), model_type="qwen3")

    def current(directory: Path, model_id: ModelId, watch: ProgressObserver) -> ModelCard:
        return replace(earlier(directory, model_id, watch), embedder=EmbedderCard("embed", 8))

    store, files = ModelStore(tmp_path / "models"), write_tiny_model(tmp_path / "tiny")
    write_json(files / CONFIG, read_json(files / CONFIG) | {"model_type": "qwen3"})
    for name in (embedder, "owner/Qwen3-4bit"):
        pull(str(files), store, lambda _: None, name, describe=earlier)
    assert renew_all(store, ProgressObserver(), current) == (embedder,)
    assert renew_all(store, ProgressObserver(), current) == ()


def test_a_model_with_changed_files_keeps_its_card(store: ModelStore) -> None:
    before = card_of(store, OLD)
    write_tiny_model(store.path(OLD), fill=b"\1")
    with pytest.raises(CorruptModel, match="digest"):
        store.renew(OLD, describe_whole, ProgressObserver())
    assert renew_all(store, ProgressObserver(), describe_whole) == ()
    assert card_of(store, OLD) == before


def test_an_update_can_be_stopped(store: ModelStore) -> None:
    with pytest.raises(Stopped):
        renew_all(store, ProgressObserver(should_stop=lambda: True), describe_whole)
    assert card_of(store, OLD).weight_kind == ""


def test_a_lineage_outlasts_a_new_host_name(store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def lineages(host_name: str, cache: str) -> list[str]:
        """As a new process finds them."""
        monkeypatch.setattr(socket, "gethostname", lambda: host_name)
        monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / cache))
        return [each.info.lineage for each in ModelStore(store.root).manifests()]

    monkeypatch.setattr(lineage, "_machine", lineage._machine.__wrapped__)
    for path in store.root.glob(f"*/{MANIFEST}"):  # as before 0.4.0
        manifest = decode_manifest(path.read_bytes(), "")
        path.write_bytes(encode_manifest(replace(manifest, info=replace(manifest.info, lineage=""))))
    first = lineages("home", "cache")
    assert lineages("office", "cache") == first != lineages("office", "cleared")
    lineages("home", "cache")
    renew_all(ModelStore(store.root), ProgressObserver(), describe_whole)
    assert lineages("office", "cleared") == first
