"""Replaces the documents of a request with their text, and with images of the pages that have none.

Clients resend all documents of a conversation with every turn, so the latest ones are cached by the hash of what was
sent. A document always gives the same text, which keeps the prefix cache valid.

A reference of a few bytes can stand for a large file, so the limits apply to a request's total (`_Expansion`).
"""

from __future__ import annotations

import base64
import sys
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import trio

from meshinfer.api.documents import DocumentRequest, documents_in
from meshinfer.api.errors import BadParameter, drop_tracebacks
from meshinfer.api.http.key_turns import KeyTurns
from meshinfer.api.images.parts import (
    LIMIT,
    Content,
    DocumentSource,
    ImageSource,
    Messages,
    UnreadablePart,
    joined,
    question_parts,
    with_notes,
)
from meshinfer.api.images.reader import source_digest
from meshinfer.base.errors import BadInput, MeshinferError, NotFound
from meshinfer.base.units import MIB, format_bytes
from meshinfer.extras.documents.document import MAX_CHARACTERS, Document
from meshinfer.extras.documents.process import DocumentProcess
from meshinfer.text.quoting import quoted

_CACHE_BYTES = 64 * MIB
"""Size of the cache of documents: the text of 20,000 pages, or 200 scanned ones."""
_CACHED_DOCUMENTS = 1024
_MOST_DOCUMENTS, _MOST_FILE_BYTES = 1024, 1024 * MIB
"""Limits for the number and total size of one request's distinct documents.

They bound the time spent on reading, which the memory budget alone does not.
"""
_PICTURE_CHARACTERS = 4000
"""The characters that a page's image counts as in a request's text limit. The image takes at least as many tokens."""

_StoredFile = Callable[[str, str], Awaitable[tuple[str, bytes]]]
"""Takes a file's id and the id of a client's key, and returns the file's name and content. Raises NotFound."""
_FindFile = Callable[[str, str], Awaitable[tuple[str, int]]]
"""As `_StoredFile`, but returns the size in place of the content."""


@dataclass(frozen=True, slots=True)
class _Attached:
    """A document's content, ready to be inserted into a message."""

    text: str
    """The document's text. Empty for an image file."""
    pictures: tuple[tuple[str, str], ...]
    """The label and the base64 data of each picture."""
    notices: tuple[str, ...]


@dataclass(slots=True)
class _Expansion:
    """Running totals of one request's documents, which are checked against the limits for a request."""

    request: DocumentRequest
    distinct: dict[tuple[str | bytes, str], _Attached | MeshinferError] = field(default_factory=dict)
    """The result for each document, by its file id or hash and its given name, so that a repeated one is read once."""
    file_bytes: int = 0
    characters: int = 0

    def add_file(self, size_bytes: int) -> None:
        self._require_characters()
        if len(self.distinct) >= _MOST_DOCUMENTS:
            raise _beyond(f"the request has more than {_MOST_DOCUMENTS:,} documents")
        if self.file_bytes + size_bytes > _MOST_FILE_BYTES:
            raise _beyond(f"the request's documents have more than {format_bytes(_MOST_FILE_BYTES)}")
        self.file_bytes += size_bytes

    def add_occurrence(self, attached: _Attached) -> None:
        """Count one occurrence of a document in the conversation. Each occurrence gets its own copy of the text."""
        is_first = not self.characters
        self.characters += len(attached.text) + _PICTURE_CHARACTERS * len(attached.pictures)
        if not is_first:
            self._require_characters()
        self.request.account.charge(sys.getsizeof(attached.text))

    def _require_characters(self) -> None:
        if self.characters > MAX_CHARACTERS:
            raise _beyond(f"the request's documents have more than {MAX_CHARACTERS:,} characters")


class DocumentReader:
    """Reads the documents of all requests of a node, one at a time, round-robin by client key.

    With `find_file`, a stored file whose document is cached is not loaded.
    """

    def __init__(self, stored_file: _StoredFile | None = None, find_file: _FindFile | None = None) -> None:
        self._stored_file, self._find_file = stored_file, find_file
        self._processes = DocumentProcess(), DocumentProcess()
        """One reader process for the owner's requests, and one for guests' requests."""
        self._turns = KeyTurns()
        self._cache: OrderedDict[tuple[str | bytes, str, str, str, bool, str], Document] = OrderedDict()
        """Most recently used last. Entries are per client, so that a fast response cannot reveal others' documents."""

    async def read(self, given: str | bytes, name: str, request: DocumentRequest) -> Document:
        """Read a file, base64 or a data URL. Raises BadInput."""
        return await self._read(await request.account.in_thread(source_digest, given), given, name, request)

    async def _read(
        self, identity: str | bytes, given: str | bytes | None, name: str, request: DocumentRequest
    ) -> Document:
        """Return a document from the cache, or read it.

        `identity` is the hash of `given`, or the id of a stored file if `given` is None.
        """
        key_id = request.client_key_id
        key = identity, name, key_id, request.tenant, request.with_pictures, request.pages
        if (document := self._cache.get(key)) is None:
            async with self._turns.turn(key_id):
                if (document := self._cache.get(key)) is None:  # an earlier request may have read it meanwhile
                    if given is None:  # load it only now, so that waiting requests hold no files
                        _, given = await self._load(str(identity), key_id)
                    read = partial(self._processes[bool(key_id)].read, pages=request.pages, client_key_id=key_id)
                    document = await self._turns.in_thread(
                        key_id, partial(read, given, name, with_pictures=request.with_pictures)
                    )
        self._cache.pop(key, None)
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
            BadParameter: a stored file is missing, the documents exceed the limits for a request, or one of the
                current question is unreadable. An earlier unreadable one becomes a placeholder.
        """
        required = {part.param for part in question_parts(messages)}
        contents: dict[int, Content] = {}
        notices: dict[int, tuple[str, ...]] = {}
        expansion, sources = _Expansion(request), [*documents_in(messages)]
        earlier = (each for each in reversed(sources) if each.param not in required)
        # The current question and the latest turns come first, because the limits may exclude the rest.
        for source in (*(each for each in sources if each.param in required), *earlier):
            # Yield to other tasks: a repeated document needs no I/O, and a request can have thousands.
            await trio.lowlevel.checkpoint()
            try:
                attached = await self._attached(source, expansion)
                if isinstance(source, DocumentSource) or len(attached.pictures) > 1:
                    expansion.add_occurrence(attached)
                    contents[id(source)], notices[id(source)] = _content(attached, source), attached.notices
            except (BadInput, NotFound) as error:
                if isinstance(source, ImageSource):  # it stays one image, and is refused as such
                    continue
                # A missing file may be on an absent laptop, and the model has read it in the earlier turns.
                is_lost = isinstance(error, NotFound) or (error.reason == LIMIT and not request.may_omit)
                if source.param in required or is_lost:
                    raise BadParameter(source.param, error.what, expected=error.expected, do=error.do) from None
                refusal = BadParameter(source.param, f"{error.what} (at '{source.param}')")
                contents[id(source)] = (UnreadablePart("a document", refusal),)
        warnings += dict.fromkeys(notice for source in sources for notice in notices.get(id(source), ()))

        def expanded(content: Content) -> Content:
            if not any(id(part) in contents for part in content):
                return content
            return joined((contents.get(id(part), (part,)) for part in content), "\n\n")

        def changed() -> tuple[dict[str, Any], ...]:
            found = [
                {**each, "content": expanded(content)} if isinstance(content := each.get("content"), tuple) else each
                for each in messages
            ]
            return with_notes(found, warnings)

        return await request.account.in_thread(changed)

    async def _attached(self, source: DocumentSource | ImageSource, expansion: _Expansion) -> _Attached:
        account = expansion.request.account
        name, file_id = (source.name, source.file_id) if isinstance(source, DocumentSource) else ("", "")
        key = file_id or await account.in_thread(source_digest, source.data), name
        if key not in expansion.distinct:
            try:
                expansion.distinct[key] = await self._first_attached(source, *key, expansion)
            except (BadInput, NotFound) as error:
                expansion.distinct[key] = error
        if isinstance(found := expansion.distinct[key], MeshinferError):
            drop_tracebacks(found)
            raise found
        return found

    async def _first_attached(
        self, source: DocumentSource | ImageSource, identity: str | bytes, name: str, expansion: _Expansion
    ) -> _Attached:
        request, size_bytes, stored_name = expansion.request, len(source.data) * 3 // 4, ""
        if isinstance(identity, str):
            expansion.add_file(0)  # check the limit on documents first, because the lookup may query other nodes
            stored_name, size_bytes = await self._find(identity, request.client_key_id)
            name = name or stored_name
        expansion.add_file(size_bytes)
        unnamed = "the document" if isinstance(source, DocumentSource) else f"'{source.param}'"
        # Prefer the stored file name to the request's title, because some formats are recognised by their extension.
        document = await self._read(identity, source.data or None, stored_name or name or unnamed, request)
        request.account.charge(sum(len(picture.data) for picture in document.pictures) * 4 // 3)

        def attached() -> _Attached:
            pictures = tuple((each.label, base64.b64encode(each.data).decode()) for each in document.pictures)
            text = "" if document.format == "image" else quoted(name or "Document", document.text)
            return _Attached(text, pictures, document.notices)

        return await request.account.in_thread(attached)

    async def _find(self, file_id: str, key_id: str) -> tuple[str, int]:
        if self._find_file:
            return await self._find_file(file_id, key_id)
        name, content = await self._load(file_id, key_id)
        return name, len(content)

    async def _load(self, file_id: str, key_id: str) -> tuple[str, bytes]:
        if self._stored_file is None:
            raise NotFound("this node stores no files", do="send the file as base64")
        return await self._stored_file(file_id, key_id)


def _content(attached: _Attached, source: DocumentSource | ImageSource) -> Content:
    """Build the message parts for a document: its text, and then each picture after its label.

    A file that was sent as an image, such as a TIFF with several pages, gets no text part.
    """
    if not attached.text:
        return (ImageSource(source.param, attached.pictures[0][1], in_result=source.in_result),)
    if isinstance(source, ImageSource):
        text, model = (), source
    else:
        text, model = (attached.text,), ImageSource(source.param, "", in_result=source.in_result)
    return (*text, *(part for label, data in attached.pictures for part in (f"[{label}]", replace(model, data=data))))


def _beyond(what: str) -> BadInput:
    return BadInput(what, do="send fewer or shorter documents", reason=LIMIT)


def _size_bytes(document: Document) -> int:
    return len(document.text) + sum(len(picture.data) for picture in document.pictures)
