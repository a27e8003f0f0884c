"""Vision encoders, embedding models and rerankers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from meshinfer.engine.interface.arrays import Features, MemoryReading
    from meshinfer.wire.embeddings import EmbedderInput
    from meshinfer.wire.images import Image, ImageLayout


class VisionEncoder(Protocol):
    """A model's image processor, vision tower and projector. It may load them when they are first needed."""

    def layout(self, width: int, height: int) -> ImageLayout:
        """The token layout of an image of this size, computed without running the encoder.

        Raises:
            BadInput: the model takes no image of this size.
        """
        ...

    def encode(self, image: Image, cache_salt: str = "") -> Generator[None, None, Features]:
        """Run the vision encoder, and return one row of features for each image token in the image's layout.

        The generator yields after each tile or layer, so that other sessions' steps can run in between. The file is
        untrusted, so it is decoded in a confined process, one for each `cache_salt` (`parsers.pixel_process`).

        Raises:
            BadInput: the file cannot be decoded, or does not have the declared width and height.
            OutOfMemory: an allocation failed. The stage stays usable.
        """
        ...


class Embedder(Protocol):
    """A whole embedding model or reranker."""

    vocab_size: int
    max_tokens: int
    """Maximum number of tokens in one input."""
    dimensions: int

    def read_memory(self) -> MemoryReading: ...

    def embed(self, inputs: Sequence[EmbedderInput]) -> bytes:
        """Embed `inputs`, whose ids and lengths are already checked, as little-endian float32 [inputs, dimensions].

        Vectors are pooled, projected and normalised as the model's files say. A reranker gives one logit, whose sigmoid
        is the relevance. The engine divides any number of inputs into steps that fit `EmbedderCard.working_bytes`.
        """
        ...
