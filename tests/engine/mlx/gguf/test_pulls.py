"""Pulls of GGUF files that both engines run, and of those that an earlier release has converted."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.migrations.model_cards import renew_all
from meshinfer.models.disk import directory_name
from meshinfer.models.formats.gguf import stored_gguf
from meshinfer.models.formats.gguf_mlx import ARCHITECTURES
from meshinfer.models.parts import PartStore
from meshinfer.models.pieces import bytes_in
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.planning.model_card import ModelCard
from meshinfer.wire.messages import ModelInfo
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.gguf.stored_kit import HYBRIDS, tiny_stored
from tests.engine.mlx.gguf.test_weights import load, logits
from tests.engine.mlx.gguf.tiny_gguf import CONVERTED, TinyGguf, blocks_of
from tests.models import gguf_kit
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import REVISION, hub_server

TINY = ModelId("tiny")


def describe(directory: Path, model_id: ModelId, watch: ProgressObserver) -> ModelCard:
    return (
        gguf_kit.describe(directory, model_id, watch) if stored_gguf(directory) else describe_model(directory, model_id)
    )


def get(store: ModelStore, what: object) -> str:
    """Pull, and return what the user is told."""
    notes: list[str] = []
    pull(str(what), store, lambda _: None, describe=describe, notify=notes.append)
    return " ".join(notes)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    tiny = TinyGguf()
    tiny.kinds = {name: blocks_of(2) for name, shape in tiny.shapes.items() if len(shape) == 2}
    tiny.write(tmp_path / "tiny.gguf")
    return tmp_path / "tiny.gguf"


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModelStore:
    gguf_kit.run_jobs_here(monkeypatch)
    monkeypatch.setattr("meshinfer.models.formats.extras.installed_extras", tuple)
    return ModelStore(tmp_path / "models")


def test_one_stored_file_serves_both_engines_and_needs_no_extra(store: ModelStore, tmp_path: Path) -> None:
    tiny = TinyGguf()
    tiny.write(tmp_path / "tiny.gguf")
    get(store, tmp_path / "tiny.gguf")
    whole = store.with_index(TINY)
    assert whole
    card, index = whole.info.card, whole.index
    assert (card.engine_names, card.extra) == (("mlx", "llama"), "")
    of_all, of_rank = (bytes_in(index.needed_by(0, card.layer_count, card.layer_count, 0, ranks)) for ranks in (1, 2))
    assert of_rank < 0.6 * of_all
    part = PartStore(tmp_path / "other").begin(whole.info, index, for_rank=True)
    assert any(piece.divided for piece in index.pieces)
    assert not any(map(part.is_grouped, index.pieces)), "llama.cpp could not read it"
    columns = [piece for piece in index.pieces if piece.divided]
    assert part.disk_bytes([piece for piece in columns if piece.is_needed_by(0, 2)]) == bytes_in(columns)


def store_converted(store: ModelStore, model_id: ModelId, source: str) -> ModelInfo | None:
    """Give the store the converted model of release 0.1.0, under this id and from this source."""
    path = shutil.copytree(CONVERTED, store.root / directory_name(model_id)) / "meshinfer.json"
    manifest = json.loads(path.read_bytes()) | {"source": source}
    manifest["info"]["card"]["model_id"] = model_id
    path.write_text(json.dumps(manifest), encoding="utf-8")
    return store.info(model_id)


def test_a_converted_model_keeps_its_form_until_it_is_damaged(store: ModelStore, file: Path) -> None:
    converted = store_converted(store, TINY, f"gguf {file} of {file.stat().st_size} bytes, {file.stat().st_mtime_ns}")
    assert get(store, file) == ""
    kept = store.info(TINY)
    assert converted
    assert kept
    assert (kept.card, kept.files) == (converted.card, converted.files)

    (store.path(TINY) / "model.safetensors").write_bytes(b"damaged")
    assert get(store, TINY) == "tiny was damaged and is repaired."
    assert [path.read_bytes() for path in store.path(TINY).glob("model*")] == [file.read_bytes()]
    (manifest,) = store.manifests()
    assert manifest.info.lineage == kept.lineage, "other laptops must not take it for a namesake"
    assert manifest.info.pulled_at_ms > kept.pulled_at_ms, "it replaces their converted copies"
    assert get(store, TINY) == ""


@pytest.mark.slow
def test_a_converted_model_of_the_hub_is_found_by_its_tag_and_repaired(
    store: ModelStore, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model_id = ModelId("owner/tiny")
    store_converted(store, model_id, f"hub {model_id}@{REVISION}")
    forget_hub_settings(monkeypatch, tmp_path)
    with hub_server({model_id: {"tiny-Q4_K_M.gguf": file}}) as hub:
        use_hub(monkeypatch, hub.url)
        assert (get(store, "hf.co/owner/tiny:Q4_K_M"), hub.served) == ("", [])
        (store.path(model_id) / "model.safetensors").unlink()
        assert "is repaired" in get(store, model_id)
        assert get(store, "hf.co/owner/tiny:Q4_K_M") == ""
    assert [each.model_id for each in store.held()] == [model_id]
    assert [path.read_bytes() for path in store.path(model_id).glob("model*")] == [file.read_bytes()]


@pytest.mark.ci
@pytest.mark.parametrize("name", HYBRIDS)
def test_a_hybrid_that_an_earlier_release_stored_gains_mlx_and_keeps_its_digest_and_pieces(
    name: str, store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = (tiny_stored(name, tmp_path, weight_type="Q8_0") / "model.gguf").rename(tmp_path / "tiny.gguf")
    with monkeypatch.context() as earlier:
        earlier.delitem(ARCHITECTURES, name.partition("+")[0])
        earlier.setattr("meshinfer.models.formats.extras.installed_extras", lambda: ("llama",))
        get(store, file)
    before, fresh = store.with_index(TINY), ModelStore(tmp_path / "fresh")
    assert [renew_all(store, ProgressObserver(), describe) for _ in range(2)] == [(TINY,), ()]
    get(fresh, file)
    after, pulled = store.with_index(TINY), fresh.with_index(TINY)
    assert before
    assert after
    assert pulled
    old, card = before.info.card, after.info.card
    assert (card, card.digest, after.index) == (pulled.info.card, old.digest, before.index)
    assert (card.engine_names, card.engines[1:], card.extra, card.tensor_degrees) == (
        ("mlx", "llama"),
        old.engines,
        "",
        (),
    )
    for fact in ("kv_elements_per_token", "state_elements", "convolution_channels", "recurrence", "experts"):
        assert [getattr(each, fact) for each in card.layers] == [getattr(each, fact) for each in old.layers]
    directory = store.path(TINY)
    converted = np.array(logits(load(directory, keeps_weights=False)))
    assert np.abs(logits(load(directory, 0, 3), load(directory, 3)) - converted).max() < 0.02 * converted.std()
