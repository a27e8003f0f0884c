"""The card of a vision encoder, and its files: parts that lack the tower, and models that were stored earlier."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.errors import CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.migrations.model_cards import renew_all, renew_parts
from meshinfer.models.formats.filenames import MANIFEST
from meshinfer.models.formats.vision import vision_card
from meshinfer.models.manifest import encode_manifest
from meshinfer.models.parts import ModelPart, PartStore
from meshinfer.models.pieces import UNUSED, Piece, piece_buffer
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.sources.hub_headers import describe_on_hub
from meshinfer.models.store import ModelStore
from meshinfer.models.stored_pieces import read_piece
from meshinfer.planning.model_card import TYPICAL_IMAGE_SIZE, VisionCard
from tests.engine.mlx.vision.test_vision_encoder import NAMES, encoder_of, finish
from tests.engine.mlx.vision_models import VOCABULARY, noise_image, write_model
from tests.models.hub_kit import forget_hub_settings, use_hub
from tests.tools.hub_server import hub_server

TINY = ModelId("tiny")


def card_of(directory: Path) -> VisionCard | None:
    return vision_card(directory, 6, 32, VOCABULARY)


def rewrite_tensors(directory: Path, renamed: Callable[[str], str | None]) -> None:
    tensors: Any = mx.load(str(directory / "model.safetensors"))
    mx.eval(tensors)
    kept = {new: array for name, array in tensors.items() if (new := renamed(name))}
    mx.save_safetensors(str(directory / "model.safetensors"), kept)


@pytest.mark.parametrize("name", NAMES)
def test_a_card_has_the_size_of_the_tower_and_about_the_tokens_of_an_image(name: str, tmp_path: Path):
    card = card_of(write_model(tmp_path, name))
    assert card is not None
    tensors: Any = mx.load(str(tmp_path / "model.safetensors"))
    size = sum(array.nbytes for path, array in tensors.items() if not path.startswith("language_model."))
    assert card.weights.float_bytes == sum(end - begin for _, begin, end in card.spans) == size
    runs = encoder_of(tmp_path).layout(*TYPICAL_IMAGE_SIZE).runs
    assert 0.7 * card.image_tokens <= sum(run.tokens for run in runs) <= card.image_tokens
    assert card.first_layers == {"gemma4-e": 6, "qwen3_vl": 3, "qwen3_vl_moe": 2}.get(name, 1)
    assert (card.longest_run >= runs[0].tokens) == runs[0].is_bidirectional == (name in ("gemma3", "gemma4"))


def test_a_conversion_without_its_tower_takes_no_images(tmp_path: Path):
    rewrite_tensors(write_model(tmp_path, "qwen3_5"), lambda name: None if "vision" in name else name)
    assert card_of(tmp_path) is None


def test_the_tower_is_found_under_the_names_of_transformers(tmp_path: Path):
    image = noise_image(50, 30)
    expected, _ = finish(encoder_of(write_model(tmp_path, "qwen3_5")).encode(image))
    rewrite_tensors(tmp_path, lambda name: name.replace("vision_tower", "model.visual"))
    assert card_of(tmp_path) is not None
    assert mx.array_equal(finish(encoder_of(tmp_path).encode(image))[0], expected)


def test_a_tower_with_a_missing_tensor_is_an_error(tmp_path: Path):
    rewrite_tensors(write_model(tmp_path, "qwen3_5"), lambda name: None if "merger.norm.bias" in name else name)
    with pytest.raises(CorruptModel, match=r"merger\.norm\.bias"):
        finish(encoder_of(tmp_path).encode(noise_image(50, 30)))


def test_without_the_processors_config_defaults_apply_if_there_are_any(tmp_path: Path):
    for name in "qwen3_5", "idefics3":
        (write_model(tmp_path / name, name) / "preprocessor_config.json").unlink()
    assert card_of(tmp_path / "qwen3_5") is not None
    assert encoder_of(tmp_path / "qwen3_5").layout(320, 160).runs[0].tokens == 50
    assert card_of(tmp_path / "idefics3") is None


@pytest.mark.parametrize("content", ["{", "[]"])
def test_a_damaged_config_of_the_processor_leaves_a_model_for_text(content: str, tmp_path: Path):
    (write_model(tmp_path, "qwen3_5") / "preprocessor_config.json").write_text(content)
    assert card_of(tmp_path) is None


def test_code_that_a_config_names_is_not_run(tmp_path: Path):
    write_model(tmp_path, "qwen3_5")
    (tmp_path / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()")
    settings = json.loads((tmp_path / "tokenizer_config.json").read_text())
    settings["auto_map"] = {"AutoTokenizer": ["own.Tokenizer", "own.Tokenizer"]}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    assert encoder_of(tmp_path).layout(48, 32).runs[0].tokens == 24
    assert not (tmp_path / "ran").exists()


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    store = ModelStore(tmp_path / "models")
    pull(str(write_model(tmp_path / TINY, "qwen3_5")), store, lambda _: None)
    return store


def copy(store: ModelStore, part: ModelPart, pieces: Iterable[Piece]) -> None:
    whole, buffer = store.with_index(TINY), piece_buffer()
    assert whole is not None
    for piece in pieces:
        read_piece(whole, piece, buffer)
        assert part.write(piece, [buffer[: piece.length]])
    part.list_ranges()


@pytest.mark.slow
def test_a_model_that_is_not_pulled_has_the_same_encoder(store: ModelStore, tmp_path: Path, monkeypatch):
    with hub_server({"tests/seer": tmp_path / TINY}) as server:
        forget_hub_settings(monkeypatch, tmp_path)
        use_hub(monkeypatch, server.url)
        card = describe_on_hub(ModelId("tests/seer"), ProgressObserver()).card
    stored = store.info(TINY)
    assert stored is not None
    assert card.vision is not None
    assert card.vision == stored.card.vision


@pytest.mark.slow
def test_an_image_waits_for_the_tower_and_needs_no_layer(store: ModelStore, tmp_path: Path):
    whole, image = store.with_index(TINY), noise_image(50, 30)
    assert whole is not None
    part = PartStore(tmp_path / "other").begin(whole.info, whole.index)
    copy(store, part, whole.index.common)
    with pytest.raises(CorruptModel, match="no data yet for vision_tower"):
        finish(encoder_of(part.files).encode(image))
    encoder = encoder_of(part.files, still_come=lambda: True)
    assert encoder.layout(50, 30).runs[0].tokens == 24
    encoding = encoder.encode(image)
    for _ in range(20):
        next(encoding)
    copy(store, part, (piece for piece in whole.index.pieces if piece.use == UNUSED))
    assert mx.array_equal(finish(encoding)[0], finish(encoder_of(store.path(TINY)).encode(image))[0])


@pytest.mark.slow
def test_models_and_parts_that_were_stored_earlier_get_their_encoder(store: ModelStore, tmp_path: Path):
    manifest, before = store.manifest(TINY), store.with_index(TINY)
    assert manifest is not None
    assert before is not None
    assert before.info.card.vision is not None
    old = replace(manifest.info, card=replace(manifest.info.card, vision=None))
    (store.path(TINY) / MANIFEST).write_bytes(encode_manifest(replace(manifest, info=old)))
    assert [renew_all(store, ProgressObserver()) for _ in range(2)] == [(TINY,), ()]
    after = store.with_index(TINY)
    assert after is not None
    assert (after.info, after.index) == (before.info, before.index)

    parts = PartStore(tmp_path / "other")
    copy(store, parts.begin(old, before.index), before.index.common)
    renew_parts(parts)
    assert [part.info for each in (parts, PartStore(tmp_path / "other")) for part in each.all()] == [before.info] * 2
