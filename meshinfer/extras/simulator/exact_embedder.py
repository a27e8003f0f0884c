"""An embedder whose vectors are known in advance: each is a hash of its input."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterable, Sequence

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.engine.interface.arrays import MemoryReading
from meshinfer.extras.simulator.cards import model_card
from meshinfer.planning.model_card import EmbedderCard, ModelCard
from meshinfer.wire.embeddings import EmbedderInput

DIMENSIONS = 4
FAILING_TOKEN = 999
"""A token id that makes `ExactEmbedder.embed` raise BadInput."""


def embedder_card(weight_bytes: int = 6 * MIB, working_bytes: int = 2 * MIB, name: str = "embedder") -> ModelCard:
    """The card of a model that `ExactEmbedder` runs."""
    return model_card(
        (weight_bytes // 2,) * 2,
        cut_points=(),
        model_id=ModelId(f"phantom/{name}"),
        digest=hashlib.sha256(name.encode()).hexdigest(),
        max_context_tokens=ExactEmbedder.max_tokens,
        embedder=EmbedderCard("embed", DIMENSIONS, working_bytes=working_bytes),
    )


def exact_vectors(inputs: Iterable[EmbedderInput]) -> bytes:
    """The vectors that `ExactEmbedder` returns for `inputs`. They are hashes, as floats that are never NaN."""
    hashed = b"".join(hashlib.shake_128(repr(each).encode()).digest(2 * DIMENSIONS) for each in inputs)
    return b"".join(struct.pack("<f", number / 2**15) for (number,) in struct.iter_unpack("<h", hashed))


class ExactEmbedder:
    """Implements `engine.interface.encoders.Embedder`. It calls `compute` with the inputs of each step."""

    vocab_size = 1000
    max_tokens = 512
    dimensions = DIMENSIONS

    def __init__(self, compute: Callable[[Sequence[EmbedderInput]], None] = lambda _: None) -> None:
        self._compute = compute

    def read_memory(self) -> MemoryReading:
        return MemoryReading(active=1000, cached=0, resident=1000, peak=1000)

    def embed(self, inputs: Sequence[EmbedderInput]) -> bytes:
        if any(FAILING_TOKEN in each.token_ids for each in inputs):
            raise BadInput(f"token {FAILING_TOKEN} cannot be embedded")
        self._compute(inputs)
        return exact_vectors(inputs)
