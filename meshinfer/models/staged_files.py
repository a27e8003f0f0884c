"""A model of the hub of which only some weight files are here at a time, for a mesh in which no node stores all of them.

    HOME/models/.partial/owner--name/      the source is `spread owner/name@REVISION`
        index     the model's description and the index of its pieces, with the checksums of the files that were here
        files/    the text files, and the weight files that are here now

The other nodes fetch their pieces of these files. Then the next weight files replace them (`sources.hub_staging`).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import CorruptModel
from meshinfer.base.ids import ModelId
from meshinfer.models.formats.filenames import is_weights
from meshinfer.models.parts import ModelPart, PartStore, read_description
from meshinfer.models.pieces import Piece, PieceIndex
from meshinfer.models.store import ModelStore
from meshinfer.wire.messages import ModelInfo

INDEX = "index"
SOURCE = "spread "


@dataclass(frozen=True, slots=True)
class StagedFiles:
    """The files of a model that are here for the moment, and the part that this node keeps."""

    files: Path
    info: ModelInfo
    index: PieceIndex
    names: frozenset[str]
    """The weight files that are here."""
    part: ModelPart | None

    @property
    def held(self) -> frozenset[int]:
        here = frozenset(piece.number for piece in self.index.pieces if self._has(piece))
        return here | self.part.held if self.part else here

    def path(self, piece: Piece) -> Path:
        return self.files / piece.file if self._has(piece) or not self.part else self.part.path(piece)

    def is_grouped(self, piece: Piece) -> bool:
        return self.part is not None and not self._has(piece) and self.part.is_grouped(piece)

    def _has(self, piece: Piece) -> bool:
        return piece.file in self.names or not is_weights(piece.file)

    def delete_weights(self) -> None:
        for name in self.names:
            (self.files / name).unlink(missing_ok=True)


def staged_files(model_id: ModelId, store: ModelStore, parts: PartStore, names: Collection[str]) -> StagedFiles:
    """What `stage` has fetched. Blocks.

    Raises:
        CorruptModel: it is not there any more.
    """
    root = store.partial(model_id).root
    if (known := read_description(root / INDEX)) is None:
        raise CorruptModel(f"{root} was changed by another program", do="pull again")
    info, index = known
    part = parts.find(model_id, info.card.digest)
    merged = part.index.merged(index) if part else None
    if merged is None:  # there is no part, or a version divided the files in another way
        return StagedFiles(root / "files", info, index, frozenset(names), None)
    return StagedFiles(root / "files", info, merged, frozenset(names), part)


def discard_staged(model_id: ModelId, store: ModelStore) -> None:
    """Delete what `stage` has left. Blocks."""
    staging = store.partial(model_id)
    if staging.source.startswith(SOURCE):
        staging.discard()
