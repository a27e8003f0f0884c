"""The files of an MTP head: which pieces a last stage fetches, parts that lack them, and models that were stored earlier."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.migrations.model_cards import renew_all, renew_parts
from meshinfer.models.formats.filenames import MANIFEST
from meshinfer.models.manifest import encode_manifest
from meshinfer.models.parts import PartStore
from meshinfer.models.pieces import FIRST, UNUSED, needed_by_head, piece_buffer
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.models.stored_pieces import read_piece
from meshinfer.models.transfer.exchange import pieces_of_share
from meshinfer.planning.model_card import without_mtp
from meshinfer.wire.messages import ShareRequest
from tests.engine.llama.stage_kit import write_predicting_gguf
from tests.engine.mlx.mtp_kit import add_tokenizer, write_checkpoint
from tests.engine.test_conformance import SUBJECTS, Model, Pipeline

pytestmark = pytest.mark.slow

TINY = ModelId("tiny")


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    store = ModelStore(tmp_path / "models")
    pull(str(add_tokenizer(write_checkpoint(tmp_path / TINY, "glm4_moe"))), store, lambda _: None)
    return store


@pytest.fixture
def gguf_store(tmp_path: Path) -> ModelStore:
    store = ModelStore(tmp_path / "gguf models")
    pull(str(write_predicting_gguf(tmp_path / "gguf") / "model.gguf"), store, lambda _: None, TINY)
    return store


@pytest.mark.parametrize(("engine", "fixture"), [("mlx", "store"), ("llama", "gguf_store")])
def test_a_last_stage_uses_the_head_once_its_pieces_are_there(
    engine: str, fixture: str, request: pytest.FixtureRequest, tmp_path: Path
):
    store: ModelStore = request.getfixturevalue(fixture)
    whole = store.with_index(TINY)
    assert whole is not None
    of_head = needed_by_head(whole.index, whole.info.card.any_head)
    assert {piece.use for piece in of_head} == {FIRST, UNUSED}
    assert {*of_head} <= {*pieces_of_share(ShareRequest(0, whole.info, 4, 5, is_staged=False), whole.index)}
    part, buffer = PartStore(tmp_path / "other").begin(whole.info, whole.index), piece_buffer()
    for pieces, has_head in ((whole.index.needed_by(0, 5, 5), False), (of_head, True)):
        for piece in pieces:
            read_piece(whole, piece, buffer)
            assert part.write(piece, [buffer[: piece.length]])
        part.list_ranges()
        last = Pipeline(Model(SUBJECTS[engine], part.files, 5), (4,), mtp=True).stages[-1]
        assert (last.mtp is not None) == has_head


def test_a_model_that_was_stored_earlier_gets_its_head_and_keeps_its_pieces(store: ModelStore):
    manifest, before = store.manifest(TINY), store.with_index(TINY)
    assert manifest is not None
    assert before is not None
    old = replace(manifest.info, card=replace(manifest.info.card, mtp=None, revision=0))
    (store.path(TINY) / MANIFEST).write_bytes(encode_manifest(replace(manifest, info=old)))
    assert [renew_all(store, ProgressObserver()) for _ in range(2)] == [(TINY,), ()]
    after = store.with_index(TINY)
    assert after is not None
    assert after.info.card.mtp is not None
    assert after.index == before.index


def test_a_gguf_model_and_a_part_that_were_stored_earlier_get_their_head(gguf_store: ModelStore, tmp_path: Path):
    manifest, before = gguf_store.manifest(TINY), gguf_store.with_index(TINY)
    assert manifest is not None
    assert before is not None
    assert before.info.card.mtp is None, "only llama.cpp runs it"
    old = replace(manifest.info, card=replace(without_mtp(manifest.info.card), revision=1))
    parts = PartStore(tmp_path / "other")
    (gguf_store.path(TINY) / MANIFEST).write_bytes(encode_manifest(replace(manifest, info=old)))
    part, buffer = parts.begin(old, before.index), piece_buffer()
    for piece in before.index.common:
        read_piece(before, piece, buffer)
        assert part.write(piece, [buffer[: piece.length]])
    assert [renew_all(gguf_store, ProgressObserver()) for _ in range(2)] == [(TINY,), ()]
    renew_parts(parts)
    after = gguf_store.with_index(TINY)
    assert after is not None
    assert after.index == before.index
    assert after.info.card == before.info.card
    assert part.info.card == replace(before.info.card, revision=1) != old.card
