"""Gets the features that the first stage needs to prefill images: it requests the files from origins and runs the
vision encoder.

    a session's next image ── its features are kept ──────────────────────────────────────────────▶ prefill
      └─ `ImageWanted` ──▶ its file arrives ──▶ the prefill reaches it ──▶ encode, slice by slice ──▶ prefill

An image is requested and encoded only if this stage computes its positions. That excludes images within a cache hit,
and images that a failover replays or skips. The stage holds at most one file per session and encodes one image at a
time. The encoder's work is divided into slices, which are scheduled like prefill chunks.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Collection, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from meshinfer.base.errors import BadInput, EngineFault, MeshinferError, OutOfMemory
from meshinfer.engine.interface.arrays import Features
from meshinfer.engine.interface.encoders import VisionEncoder
from meshinfer.pipeline.connections.channel import Channel, send_record
from meshinfer.pipeline.scheduling.waiting_sessions import ScheduledSession
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.pipeline.vision.image_positions import span_of
from meshinfer.prefix_cache.blocks import key_id_of, without_chat
from meshinfer.wire.images import Image, PromptImage
from meshinfer.wire.records import AskLayout, ImageFile, ImageWanted, LayoutReply, SessionFailed

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _SessionImages:
    """The progress of fetching and encoding one running session's images."""

    session: ScheduledSession
    adds_features: bool
    """Whether other sessions may use the features that this session computes."""
    wanted: PromptImage | None = None
    """The session's next image without cached features. Its file has been requested from the origin."""
    file: Image | None = None
    is_due: bool = False
    """Whether the session's prefill is blocked at the image `wanted`, which must be encoded first."""


class ImageEncoding:
    """Requests and encodes the images of an instance's running sessions.

    Args:
        stage: the pipeline's first stage.
        busy: a context for each call of the encoder, which may take much longer than a step.
    """

    def __init__(self, stage: PipelineStage, busy: Callable[[], AbstractContextManager[object]]) -> None:
        self._stage, self._cache, self._busy = stage, stage.feature_cache, busy
        self._readers: dict[int, _SessionImages] = {}
        """The running sessions that have images, by session number."""
        self._encoding: tuple[int, Generator[None]] | None = None
        """The session whose image is being encoded, and the generator that runs the rest of that encoding in slices."""

    def __bool__(self) -> bool:
        """Whether a running session has images."""
        return bool(self._readers)

    @property
    def encoding(self) -> Collection[int]:
        """The session whose image is being encoded, if there is one."""
        return self._encoding[:1] if self._encoding else ()

    def layout(self, request: AskLayout) -> LayoutReply | SessionFailed:
        """Build the reply to an origin's request for the token layout of an image."""
        try:
            with self._encoder() as encoder:
                return LayoutReply(request.session_id, encoder.layout(request.width, request.height))
        except MeshinferError as error:
            return SessionFailed(request.session_id, error.code, str(error)[:2048])

    def add(self, session: ScheduledSession) -> None:
        if session.record.images:
            self._readers[session.number] = _SessionImages(session, _shares_features(session))

    def remove(self, number: int) -> None:
        if number in self.encoding:
            self._end_encoding()
        if self._readers.pop(number, None):
            self._cache.hold(number, None)

    def forget_all(self) -> None:
        """Drop all cached features, and stop the running sessions from sharing new ones."""
        self._cache.forget_all()
        for reader in self._readers.values():
            reader.adds_features = False

    def arrived(self, record: ImageFile, channel: Channel) -> None:
        """Accept an image file from an origin, unless its session has ended or already has the features."""
        for reader in self._readers.values():
            is_own = reader.session.channel is channel and reader.session.record.session_id == record.session_id
            if is_own and reader.wanted and reader.wanted.digest == record.image.digest:
                reader.file = record.image

    def update(self, positions: Mapping[int, int]) -> Collection[int]:
        """Pin features and request image files. Return the sessions that can neither prefill nor encode yet.

        Args:
            positions: the next position of each session that is prefilling on this stage.
        """
        for number, reader in self._readers.items():
            if number in positions:
                self._look_ahead(reader, positions[number])
            elif number not in self.encoding:
                reader.is_due = False
                self._cache.hold(number, None)
        can_begin = not self._encoding and self._cache.has_room
        due = ((number, reader) for number, reader in self._readers.items() if reader.is_due)
        return {number for number, reader in due if not (number in self.encoding or (can_begin and reader.file))}

    def is_due(self, number: int) -> bool:
        """Whether the session must encode an image before its prefill can continue."""
        return number in self._readers and self._readers[number].is_due

    def most_tokens(self, number: int, positions: range, *, computes: bool) -> int:
        """How many of `positions` one prefill step may cover, given that a step may include at most one image.

        With `computes`, this stage runs its layers, so the step also ends before an image that is not encoded yet.
        """
        if (reader := self._readers.get(number)) is None:
            return len(positions)
        ahead = _ahead(reader, positions.start)
        if ahead and (not computes or self._has_features(reader, ahead[0])):
            del ahead[0]
        return min(len(positions), span_of(ahead[0]).start - positions.start) if ahead else len(positions)

    def encode_until(self, number: int, deadline: float, clock: Callable[[], float]) -> MeshinferError | None:
        """Run the vision encoder on a session's next image until it is done or `deadline` passes. Returns any error."""
        try:
            while self.is_due(number) and clock() < deadline:
                self.encode(number)
        except EngineFault:
            raise  # a device fault ends the runner, and the session fails over to another device
        except MeshinferError as error:
            return error
        return None

    def encode(self, number: int) -> None:
        """Run one slice (a tile or a layer) of the vision encoder, for a session whose prefill waits for an image.

        Raises:
            MeshinferError: its image cannot be encoded. The caller removes the session.
        """
        with self._encoder() as encoder:
            self._encoding = self._encoding or (number, self._slices(encoder, self._readers[number]))
            if next(self._encoding[1], True):
                self._end_encoding()

    def _slices(self, encoder: VisionEncoder, reader: _SessionImages) -> Generator[None]:
        image, file = reader.wanted, reader.file
        assert image is not None
        assert file is not None
        if hashlib.sha256(file.data).digest() != image.digest:
            raise BadInput("an image's file does not match its digest")
        if encoder.layout(file.width, file.height).runs != image.runs:
            raise BadInput("an image's tokens in the prompt do not match its size", do="send the request again")
        self._cache.make_room()
        features: Features = yield from encoder.encode(file, key_id_of(reader.session.record.cache_salt))
        self._cache.add(reader.session.number, image, features, is_shared=reader.adds_features)
        reader.wanted, reader.file, reader.is_due = None, None, False
        log.info("session %d: encoded an image of %d × %d pixels", reader.session.number, file.width, file.height)

    def _end_encoding(self) -> None:
        assert self._encoding is not None
        (_, slices), self._encoding = self._encoding, None
        slices.close()
        self._stage.release_buffers()

    def _look_ahead(self, reader: _SessionImages, position: int) -> None:
        session, ahead = reader.session, _ahead(reader, position)
        reached = ahead[0] if ahead and position in span_of(ahead[0]) else None
        reader.is_due = reached is not None and not self._has_features(reader, reached)
        self._cache.hold(session.number, None if reader.is_due else reached)
        wanted = next((image for image in ahead if not self._has_features(reader, image)), None)
        if wanted is not reader.wanted:
            reader.wanted, reader.file = wanted, None
            if wanted is not None:
                send_record(session.channel, ImageWanted(session.record.session_id, wanted.digest))

    def _has_features(self, reader: _SessionImages, image: PromptImage) -> bool:
        return self._cache.has(reader.session.number, image, shares=_shares_features(reader.session))

    @contextmanager
    def _encoder(self) -> Generator[VisionEncoder]:
        """Yield the vision encoder, converting its errors to MeshinferError."""
        if self._stage.vision is None:
            raise BadInput("this instance has no vision encoder")
        try:
            with self._busy():
                yield self._stage.vision
        except MeshinferError:
            raise
        except MemoryError as error:
            raise OutOfMemory("the vision encoder ran out of memory", do="send a smaller image") from error
        except Exception as error:
            # An image library may raise anything. Letting the runner exit would fail every session, on every retry.
            log.exception("the vision encoder failed")
            raise MeshinferError(f"the vision encoder failed: {error!r}") from error


def _shares_features(session: ScheduledSession) -> bool:
    """Whether the session may share image features with other sessions.

    A key's or a tenant's may not: features are unsalted, so a hit would reveal that another client has sent the
    same image.
    """
    return session.record.shares_caches and not without_chat(session.record.cache_salt)


def _ahead(reader: _SessionImages, position: int) -> list[PromptImage]:
    """The session's images that end after `position`."""
    return [image for image in reader.session.record.images if span_of(image).stop > position]
