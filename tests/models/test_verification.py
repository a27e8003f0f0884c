"""Which pieces are read again, and which count as held."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from meshinfer.base.ids import ModelId
from meshinfer.models import verification
from meshinfer.models.pieces import make_index, piece_buffer
from meshinfer.models.progress import Progress, ProgressObserver
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.models.stored_pieces import WholeModel
from meshinfer.models.verification import VerifiedPieces
from tests.tools.tiny_model import describe_tiny, write_tiny_model

TINY = ModelId("owner/tiny")


@pytest.fixture
def model(tmp_path: Path) -> WholeModel:
    store = ModelStore(tmp_path / "store")
    info = pull(str(write_tiny_model(tmp_path / "tiny")), store, lambda _: None, TINY, describe=describe_tiny)
    return WholeModel(store.path(TINY), info, make_index(store.path(TINY), info.files, {}, ProgressObserver()))


def damage(path: Path) -> None:
    path.write_bytes(bytes(path.stat().st_size))
    os.utime(path, (1, 1))


def verify(state: VerifiedPieces, model: WholeModel) -> tuple[set[str], set[str]]:
    """The files that were read, and the damaged ones."""
    seen = list[Progress]()
    damaged = {piece.file for piece in state.verify(model, model.index.pieces, ProgressObserver(seen.append))}
    return {moment.what.removeprefix("verifying ") for moment in seen}, damaged


def test_only_changed_and_damaged_files_are_read_again(model: WholeModel) -> None:
    state = VerifiedPieces()
    assert verify(state, model) == ({file.name for file in model.info.files}, set())
    assert verify(state, model) == (set(), set())
    damage(model.files / "config.json")
    assert verify(state, model) == verify(state, model) == ({"config.json"}, {"config.json"})
    assert state.held == {piece.number for piece in model.index.pieces if piece.file != "config.json"}


def test_a_listed_piece_is_held_but_not_verified_before_its_check(model: WholeModel) -> None:
    state, piece = VerifiedPieces(listed=[0]), model.index.pieces[0]
    assert (state.held, state.verified, state.is_unchecked(piece)) == ({0}, set(), True)
    assert state.check(model, piece, piece_buffer())
    assert (state.held, state.verified, state.is_unchecked(piece)) == ({0}, {0}, False)


def test_a_piece_that_arrives_during_a_failed_check_is_kept(model: WholeModel, monkeypatch: pytest.MonkeyPatch) -> None:
    state = VerifiedPieces()

    def read_too_early(*_: object) -> bool:
        state.record_written([0])
        return False

    monkeypatch.setattr(verification, "is_intact", read_too_early)
    assert state.check(model, model.index.pieces[0], piece_buffer())
    assert state.verified == {0}
