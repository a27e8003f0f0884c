"""Replaces the documents of a request with their text, and with images of the pages that have none.

Clients resend all documents of a conversation with every turn, so the latest ones are cached by the hash of what was
sent. A document always gives the same text, which keeps the prefix cache valid.
"""

from __future__ import annotations

import base64
import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import trio

from meshinfer.api.errors import BadParameter
from meshinfer.api.images.parts import (
    Content,
    DocumentSource,
    ImageSource,
    Messages,
    UnreadablePart,
    attachments_in,
    joined,
    question_parts,
    with_notes,
)
from meshinfer.api.images.reader import source_digest
from meshinfer.base.errors import BadInput, NotFound
from meshinfer.base.units import MIB
from meshinfer.documents.document import Document, quoted
from meshinfer.documents.process import DocumentProcess

_CACHE_BYTES = 64 * MIB
"""Size of the cache of documents: the text of 20,000 pages, or 200 scanned ones."""
_CACHED_DOCUMENTS = 1024
_TIFF = re.compile(r"\s*(data:[^,]{0,256},)?(SUkqA|TU0AK)")
"""The start of a TIFF file in base64. Such an image may have several pages, so it is read as a document."""

_StoredFile = Callable[[str, str], Awaitable[tuple[str, bytes]]]
"""Takes a file's id and the id of a client's key, and returns the file's name and content. Raises NotFound."""


@dataclass(frozen=True, slots=True)
class DocumentRequest:
    """Who asks for a document, and for which kind of model."""

    client_key_id: str
    with_pictures: bool
    may_cache: bool = True


class DocumentReader:
    """Reads the documents of all requests of a node, one at a time."""

    def __init__(self, stored_file: _StoredFile | None = None) -> None:
        self._stored_file = stored_file
        self._process = DocumentProcess()
        self._reading = trio.CapacityLimiter(1)
        self._cache: OrderedDict[tuple[bytes, str, str, bool], Document] = OrderedDict()
        """Most recently used last. The key has the client, whose latency would otherwise reveal others' documents."""

    async def read(self, given: str | bytes, name: str, request: DocumentRequest) -> Document:
        """Read a file, base64 or a data URL. Raises BadInput."""
        key = await trio.to_thread.run_sync(source_digest, given), name, request.client_key_id, request.with_pictures
        document = self._cache.pop(key, None)
        if document is None:
            read = partial(self._process.read, given, name, with_pictures=request.with_pictures)
            document = await trio.to_thread.run_sync(read, abandon_on_cancel=True, limiter=self._reading)
        if request.may_cache:
            self._cache[key] = document
        while len(self._cache) > _CACHED_DOCUMENTS or sum(map(_size_bytes, self._cache.values())) > _CACHE_BYTES:
            self._cache.popitem(last=False)
        return document

    async def expand(
        self, messages: Messages, request: DocumentRequest, warnings: list[str]
    ) -> tuple[dict[str, Any], ...]:
        """Return the messages with each document's content in its place, and append the notices to `warnings`.

        Raises:
            BadParameter: a document of the current question is unreadable. An earlier one becomes a placeholder.
        """
        required = {part.param for part in question_parts(messages)}
        contents: dict[int, Content] = {}
        for source in documents_in(messages):
            if isinstance(source, ImageSource):
                contents[id(source)] = await self._pages_of(source, request, warnings)
                continue
            try:
                contents[id(source)] = await self._content(source, request, warnings)
            except (BadInput, NotFound) as error:
                if source.param in required:
                    raise BadParameter(source.param, error.what, expected=error.expected, do=error.do) from None
                refusal = BadParameter(source.param, f"{error.what} (at '{source.param}')")
                contents[id(source)] = (UnreadablePart("a document", refusal),)

        def expanded(content: Content) -> Content:
            if not any(id(part) in contents for part in content):
                return content
            return joined((contents.get(id(part), (part,)) for part in content), "\n\n")

        changed = [
            {**each, "content": expanded(content)} if isinstance(content := each.get("content"), tuple) else each
            for each in messages
        ]
        return await trio.to_thread.run_sync(with_notes, changed, warnings)

    async def _pages_of(self, tiff: ImageSource, request: DocumentRequest, warnings: list[str]) -> Content:
        with suppress(BadInput):  # it stays one image, and is refused as such
            document = await self.read(tiff.data, f"'{tiff.param}'", request)
            if len(document.pictures) > 1:
                warnings += document.notices
                return _pages(document, tiff)
        return (tiff,)

    async def _content(self, source: DocumentSource, request: DocumentRequest, warnings: list[str]) -> Content:
        name, given = source.name, source.data
        if source.file_id:
            if self._stored_file is None:
                raise NotFound("this node stores no files", do="send the file as base64")
            stored_name, given = await self._stored_file(source.file_id, request.client_key_id)
            name = name or stored_name
        document = await self.read(given, name or "the document", request)
        warnings += document.notices
        text = await trio.to_thread.run_sync(quoted, name or "Document", document.text)
        return (text, *_pages(document, ImageSource(source.param, "", in_result=source.in_result)))


def documents_in(messages: Messages) -> Iterator[DocumentSource | ImageSource]:
    """The documents, and the images that may have several pages."""
    return (part for part in attachments_in(messages) if isinstance(part, DocumentSource) or _TIFF.match(part.data))


def _pages(document: Document, model: ImageSource) -> tuple[str | ImageSource, ...]:
    """Each picture after its label, as an image like `model`."""
    images = (replace(model, data=base64.b64encode(picture.data).decode()) for picture in document.pictures)
    return tuple(
        part for picture, image in zip(document.pictures, images, strict=True) for part in (f"[{picture.label}]", image)
    )


def _size_bytes(document: Document) -> int:
    return len(document.text) + sum(len(picture.data) for picture in document.pictures)
