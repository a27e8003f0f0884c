"""Retired ways to verify and fetch model files."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from meshinfer.base.ids import ModelId
from meshinfer.models.pieces import Piece
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.stored_pieces import StoredPieces
from meshinfer.models.verification import VerifiedPieces

NICE = 10
"""The former priority of a pull. It starved on a busy machine."""


class PieceVerifier:
    """Compares pieces with their checksums, each once as long as its file is unchanged."""

    def __init__(self) -> None:
        self._models = defaultdict[tuple[ModelId, str], VerifiedPieces](VerifiedPieces)

    def damaged(self, stored: StoredPieces, pieces: Sequence[Piece], watch: ProgressObserver) -> Iterator[Piece]:
        """The pieces whose bytes are wrong or cannot be read."""
        card = stored.info.card
        return self._models[card.model_id, card.digest].verify(stored, pieces, watch)
