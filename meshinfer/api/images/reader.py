"""Turns the images of a request into `Image`s, within limits.

Clients resend all images of a conversation with every turn, so the latest ones are cached by the hash of what was sent.
"""

from __future__ import annotations

import hashlib
import re
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from importlib import import_module

import trio

from meshinfer.api.errors import BadParameter, UnsupportedParameter, setting_remedy
from meshinfer.api.http.budget import NO_ACCOUNT, RequestAccount
from meshinfer.api.http.key_turns import KeyTurns
from meshinfer.api.images.parts import LIMIT, ImageSource, left_out
from meshinfer.api.images.process import ImageProcess
from meshinfer.base.errors import BadInput
from meshinfer.base.long_text import pieces_of
from meshinfer.base.units import MIB, format_bytes
from meshinfer.wire.images import MAX_IMAGES, Image

MAX_FILE_BYTES = 64 * MIB
"""Size limit for one image file. A photo of 200 megapixels takes up to 50 MB."""
MAX_REQUEST_BYTES = 256 * MIB
"""Size limit for all decoded images of a request, which stay in memory until it ends.

Even a small file can decode to 12 MB.
"""
CACHE_BYTES = 64 * MIB
"""Size of the cache of decoded images: about 40 photos or 100 screenshots."""
_CACHED_IMAGES = 8 * MAX_IMAGES

_SCHEME = re.compile(r"\s{0,16}([a-z][a-z0-9+.-]{0,16})://", re.IGNORECASE)


class ImageReader:
    """Fetches and decodes the images of all requests of a node. It decodes one at a time, round-robin by client key."""

    def __init__(self, *, fetches_urls: bool = False) -> None:
        self._fetches_urls = fetches_urls
        self._processes = ImageProcess(), ImageProcess()
        """One decoder process for the owner's requests, and one for guests' requests."""
        self._decoding = KeyTurns()
        self._fetching = KeyTurns(4)
        """Limits concurrent downloads, and so the memory of the files that wait for the decoder."""
        self._cache: OrderedDict[tuple[str, str, bytes], Image] = OrderedDict()
        """Decoded images by client key id and the hash of their source, most recently used last.

        Clients share no entries, because a malicious file could compromise its client's decoder and forge images.
        """

    async def read(
        self,
        sources: Sequence[ImageSource],
        required: Collection[str] | None = None,
        warn: Callable[[str], None] = lambda _: None,
        account: RequestAccount = NO_ACCOUNT,
        *,
        may_omit: bool = True,
        tenant: str = "",
    ) -> list[Image | None]:
        """Decode the image of each source.

        An optional image becomes None if it is unusable.

        Args:
            sources: the request's images, oldest first.
            required: the `ImageSource.param` of each required image. By default, all outside tool results.
            warn: called with a warning for each image that is left out.
            account: names the client's key, and is charged for the decoded images.
            may_omit: whether an optional image also becomes None if newer images use up the limits.
            tenant: separates the request from others of its key in the cache.

        Raises:
            BadParameter: a required image is unusable, or the images exceed a limit. The error names the image.
        """
        if required is None:
            required = {source.param for source in sources if not source.in_result}
        needed = {index: source for index, source in enumerate(sources) if source.param in required}
        if excess := [*(needed.values() if may_omit else sources)][MAX_IMAGES:]:
            what, param = f"the request has {len(sources)} images", excess[0].param
            raise BadParameter(param, what, expected=f"at most {MAX_IMAGES}", do="remove the oldest")
        for source in needed.values():
            self._check(source)
        images: dict[int, Image] = {}
        distinct: dict[bytes, Image] = {}
        """Images by the hash of their source, so that a repeated image is fetched, decoded and counted once."""

        async def add(index: int) -> None:
            source = sources[index]
            digest = await account.in_thread(source_digest, source.data, source.is_low_detail)
            if digest not in distinct:
                image = await self._read(source, digest, account, tenant)
                if _size_bytes([*distinct.values(), image]) > MAX_REQUEST_BYTES:
                    what = f"the decoded images have more than {format_bytes(MAX_REQUEST_BYTES)}"
                    raise BadParameter(source.param, what, do="send fewer or smaller images", reason=LIMIT)
                account.charge(len(image.data))
                distinct[digest] = image
            images[index] = distinct[digest]

        for index in needed:
            await add(index)
        latest = [index for index in reversed(range(len(sources))) if index not in needed]
        for index in latest[MAX_IMAGES - len(needed) :]:
            warn(left_out(sources[index].param, f"the request has more than {MAX_IMAGES} images"))
        for index in latest[: MAX_IMAGES - len(needed)]:
            try:
                self._check(sources[index])
                await add(index)
            except BadParameter as error:
                if error.reason == LIMIT and not may_omit:
                    raise
                warn(left_out(sources[index].param, str(error)))
        return [images.get(index) for index in range(len(sources))]

    def _check(self, source: ImageSource) -> None:
        name, url = source.param, _SCHEME.match(source.data)
        if url and url[1].lower() not in ("http", "https"):
            raise UnsupportedParameter(name, f"'{name}' is a {url[1]} URL", do="send the image as base64")
        if url and not self._fetches_urls:
            raise UnsupportedParameter(
                name,
                f"'{name}' is a URL, and this node does not fetch URLs",
                do=f"send the image as base64, or {setting_remedy('fetch_image_urls', 'true')}",
            )
        if (size_bytes := len(source.data) * 3 // 4) > MAX_FILE_BYTES:
            what = f"'{name}' has {format_bytes(size_bytes)}"
            raise BadParameter(name, what, expected=f"at most {format_bytes(MAX_FILE_BYTES)}", do="scale it down")

    async def _read(self, source: ImageSource, digest: bytes, account: RequestAccount, tenant: str) -> Image:
        key_id = account.client_key_id
        try:
            if not _SCHEME.match(source.data):
                return await self._decoded(source.data, source.is_low_detail, (key_id, tenant, digest))
            # Import lazily and in a thread, because importing httpx takes 0.1 s.
            urls = await trio.to_thread.run_sync(import_module, "meshinfer.api.images.urls")
            async with self._fetching.turn(key_id):
                file = await urls.fetch(source.data.strip(), MAX_FILE_BYTES)
                digest = await account.in_thread(source_digest, file, source.is_low_detail)
                return await self._decoded(file, source.is_low_detail, (key_id, tenant, digest))
        except BadInput as error:
            what = f"the image in '{source.param}' {error.what}"
            raise BadParameter(source.param, what, expected=error.expected, do=error.do) from None

    async def _decoded(self, given: str | bytes, is_low_detail: bool, key: tuple[str, str, bytes]) -> Image:
        key_id, *_ = key
        image = self._cache.pop(key, None)
        if image is None:
            decode = partial(self._processes[bool(key_id)].decode, given, is_low_detail, key_id)
            async with self._decoding.turn(key_id):
                image = self._cache.pop(key, None) or await self._decoding.in_thread(key_id, decode)
        self._cache[key] = image
        while len(self._cache) > _CACHED_IMAGES or _size_bytes([*self._cache.values()]) > CACHE_BYTES:
            self._cache.popitem(last=False)
        return image


def _size_bytes(images: Sequence[Image]) -> int:
    return sum(len(image.data) for image in images)


def source_digest(given: str | bytes, is_low_detail: bool = False) -> bytes:
    """The hash of a file as it was sent. It is computed in steps, between which other threads run."""
    found = hashlib.sha256(bytes([is_low_detail, isinstance(given, str)]))
    for piece in (each.encode(errors="replace") for each in pieces_of(given)) if isinstance(given, str) else [given]:
        found.update(piece)
    return found.digest()
