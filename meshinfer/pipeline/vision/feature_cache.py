"""The vision encoder's outputs that a first stage keeps, by the digests of their images. Pure.

A session *holds* the features of the image that it is prefilling. Others stay for prompts that have the same image but miss the
prefix cache, and are evicted in the order of their last use. With a new image, all take at most as much memory as two of the
largest, which is reserved (`VisionCard.working_bytes`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshinfer.engine.interface import Features
from meshinfer.wire.images import ImageRun, PromptImage

LEAST_BYTES = 16 * 2**20
"""Features may take this much even if images are small: about ten of Gemma's. It is not reserved, so it must stay small."""


@dataclass(slots=True)
class _Entry:
    runs: Sequence[ImageRun]
    size_bytes: int
    is_shared: bool
    """Otherwise only its holders use it, and it is dropped after them."""


class FeatureCache:
    """Fills and empties `features`, which the engine reads."""

    def __init__(self, features: dict[bytes, Features]) -> None:
        self._features = features
        self._entries: dict[bytes, _Entry] = {}
        """The least recently used first."""
        self._held: dict[int, bytes] = {}
        """By session number."""
        self._spare_bytes = LEAST_BYTES
        """What may stay while another image is encoded."""

    def has(self, session: int, image: PromptImage, *, shares: bool) -> bool:
        """Whether the session can use features of this image. Unless it `shares`, those must be its own."""
        entry = self._entries.get(image.digest)
        if entry is None or entry.runs != image.runs:
            return False
        return (shares and entry.is_shared) or self._held.get(session) == image.digest

    def add(self, session: int, image: PromptImage, features: Features, *, is_shared: bool) -> None:
        """Add the features that a session has computed. It holds them."""
        self._features[image.digest] = features
        self._entries[image.digest] = _Entry(image.runs, features.nbytes, is_shared)
        self._spare_bytes = max(self._spare_bytes, features.nbytes)
        self.hold(session, image)

    def hold(self, session: int, image: PromptImage | None) -> None:
        """Keep the features of this image for a session, in place of those that it held."""
        before = self._held.pop(session, None)
        if image is not None:
            self._held[session] = image.digest
            self._entries[image.digest] = self._entries.pop(image.digest)
        if before is not None and not self._entries[before].is_shared:
            self._drop_unless_held(before)

    @property
    def has_room(self) -> bool:
        """Whether the held features leave memory for encoding another image."""
        return sum(self._entries[digest].size_bytes for digest in {*self._held.values()}) <= self._spare_bytes

    def make_room(self) -> None:
        """Evict before an image is encoded."""
        for digest in list(self._entries):
            if sum(entry.size_bytes for entry in self._entries.values()) <= self._spare_bytes:
                return
            self._drop_unless_held(digest)

    def forget_all(self) -> None:
        """Drop all features: those that are held, once they are released."""
        for digest, entry in list(self._entries.items()):
            entry.is_shared = False
            self._drop_unless_held(digest)

    def _drop_unless_held(self, digest: bytes) -> None:
        if digest not in self._held.values():
            del self._entries[digest], self._features[digest]
