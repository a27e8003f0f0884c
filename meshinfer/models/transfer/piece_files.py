"""The locations of a model's pieces on this node's disk, in a form that another process can use."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

from meshinfer.base.errors import UnknownModel
from meshinfer.models.divided_tensors import DividedTensor, read_range, tensors_of_pieces
from meshinfer.models.pieces import bits_of, numbers_in, piece_buffer
from meshinfer.models.stored_pieces import StoredPieces
from meshinfer.transport.piece_channel import ReadPiece


@dataclass(frozen=True, slots=True)
class PieceFiles:
    """The files of a model, and which pieces they have."""

    paths: tuple[str, ...]
    lengths: tuple[tuple[int, ...], ...]
    """Lengths of the pieces of each file, in order."""
    divided: tuple[tuple[DividedTensor, ...], ...]
    """The tensors of each file that are divided in several blocks. Empty if the file is grouped."""
    held: bytes
    """The pieces that are there, as bits."""

    @classmethod
    def of(cls, stored: StoredPieces) -> PieceFiles:
        pieces, files = stored.index.pieces, stored.index.files
        firsts = accumulate((len(file.lengths) for file in files), initial=0)
        of_files = [
            (file, pieces[number] if file.lengths else None) for number, file in zip(firsts, files, strict=False)
        ]
        return cls(
            tuple(str(stored.path(piece).absolute()) if piece else "" for _, piece in of_files),
            tuple(file.lengths for file in files),
            tuple(file.divided or () if piece and not stored.is_grouped(piece) else () for file, piece in of_files),
            bits_of(stored.held, len(pieces)),
        )

    def reader(self) -> ReadPiece:
        """Reads pieces for one channel."""
        places = [
            (Path(path), *place)
            for path, lengths, divided in zip(self.paths, self.lengths, self.divided, strict=True)
            for place in tensors_of_pieces(lengths, divided)
        ]
        held, buffer = numbers_in(self.held, len(places)), piece_buffer()

        def read(number: int) -> memoryview:
            if number not in held:
                raise UnknownModel(f"piece {number} is not here")
            path, offset, length, tensor = places[number]
            read_range(path, offset, buffer[:length], tensor)
            return buffer[:length]

        return read
