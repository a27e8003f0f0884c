"""The first stage's cache of vision encoder outputs (features), keyed by image digest. Pure.

A session *holds* the features of the image that it is prefilling. Other features stay cached, in case a later prompt
has the same image but misses the prefix cache. The least recently used are evicted first. The cache and the image being
encoded use at most twice the memory of the largest entry. The planner reserves that amount
(`VisionCard.working_bytes`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshinfer.engine.interface.arrays import Features
from meshinfer.wire.images import ImageRun, PromptImage

LEAST_BYTES = 16 * 2**20
"""Minimum budget of the feature cache: about ten Gemma images. This memory is not reserved, so it must stay small."""


@dataclass(slots=True)
class _Entry:
    runs: Sequence[ImageRun]
    size_bytes: int
    is_shared: bool
    """Whether other sessions may reuse these image features. If not, they are dropped once no session needs them."""


class FeatureCache:
    """An LRU cache of image features. It maintains the `features` dictionary, which the engine reads."""

    def __init__(self, features: dict[bytes, Features]) -> None:
        self._features = features
        self._entries: dict[bytes, _Entry] = {}
        """Entries by image digest, least recently used first."""
        self._held: dict[int, bytes] = {}
        """The digest of the image that each session is prefilling, by session number. Its features are pinned."""
        self._spare_bytes = LEAST_BYTES
        """Bytes of features that may stay cached while another image is encoded."""

    def has(self, session: int, image: PromptImage, *, shares: bool) -> bool:
        """Whether the session can use cached features of this image.

        If `shares` is False, the session can use only the features that it already holds.
        """
        entry = self._entries.get(image.digest)
        if entry is None or entry.runs != image.runs:
            return False
        return (shares and entry.is_shared) or self._held.get(session) == image.digest

    def add(self, session: int, image: PromptImage, features: Features, *, is_shared: bool) -> None:
        """Cache the features that a session has computed, and hold them for that session."""
        self._features[image.digest] = features
        self._entries[image.digest] = _Entry(image.runs, features.nbytes, is_shared)
        self._spare_bytes = max(self._spare_bytes, features.nbytes)
        self.hold(session, image)

    def hold(self, session: int, image: PromptImage | None) -> None:
        """Pin this image's features for a session, and release the features that it held before."""
        before = self._held.pop(session, None)
        if image is not None:
            self._held[session] = image.digest
            self._entries[image.digest] = self._entries.pop(image.digest)
        if before is not None and not self._entries[before].is_shared:
            self._drop_unless_held(before)

    @property
    def has_room(self) -> bool:
        """Whether the image features that sessions have pinned leave enough memory to encode another image."""
        return sum(self._entries[digest].size_bytes for digest in {*self._held.values()}) <= self._spare_bytes

    def make_room(self) -> None:
        """Evict the least recently used features to free memory before an image is encoded."""
        for digest in list(self._entries):
            if sum(entry.size_bytes for entry in self._entries.values()) <= self._spare_bytes:
                return
            self._drop_unless_held(digest)

    def forget_all(self) -> None:
        """Drop all cached image features. Features that a session has pinned are dropped when it releases them."""
        for digest, entry in list(self._entries.items()):
            entry.is_shared = False
            self._drop_unless_held(digest)

    def _drop_unless_held(self, digest: bytes) -> None:
        if digest not in self._held.values():
            del self._entries[digest], self._features[digest]
