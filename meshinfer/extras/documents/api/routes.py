"""POST /documents, with which the page reads an attachment before it sends a question."""

from __future__ import annotations

import base64
from typing import Annotated, TypedDict

from pydantic import BaseModel, Field
from starlette.requests import Request
from starlette.responses import Response

from meshinfer.api.documents import DocumentRequest
from meshinfer.api.errors import BodyTooLarge
from meshinfer.api.http.body import read_body
from meshinfer.api.http.budget import account_of
from meshinfer.api.http.response import json_made_in_thread
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.base.units import format_bytes
from meshinfer.extras.documents.api.reader import DocumentReader
from meshinfer.extras.documents.beginnings import beginnings, exact_choice
from meshinfer.extras.documents.document import MAX_FILE_BYTES, Document, too_large

_PNG = b"\x89PNG"


class _Query(BaseModel):
    name: Annotated[str, Field(max_length=1024)] = ""
    """The file's name. It appears in errors and notices, and its extension identifies text formats such as HTML."""
    images: bool = False
    """Whether to return pages without text as images."""
    pages: Annotated[str, Field(max_length=4096)] = ""
    """The pages, slides or sheets to read, as in `1-5,8`, `Sales`, or `Sales:1-5` for parts of a sheet. Empty for all."""


class _Image(TypedDict):
    label: str
    url: str


class _Section(TypedDict):
    label: str
    characters: int


class _Beginning(TypedDict):
    pages: str
    description: str
    characters: int


class _Read(TypedDict):
    format: str
    text: str
    images: list[_Image]
    notices: list[str]
    pages: str
    sections: list[_Section]
    beginnings: list[_Beginning]


class DocumentsApi(Endpoints):
    def __init__(self, reader: DocumentReader) -> None:
        self._reader = reader

    @route("POST", "/documents", query=_Query, answer=_Read)
    async def _read(self, request: Request) -> Response:
        """The text that a model gets of the file in the body. Nothing is stored."""
        query = validated(_Query, dict(request.query_params))
        name = query.name or "the document"
        try:
            file = bytes(await read_body(request, MAX_FILE_BYTES))
        except BodyTooLarge:
            refusal = too_large(name, f"has more than {format_bytes(MAX_FILE_BYTES)}")
            raise BodyTooLarge(refusal.what, do=refusal.do) from None
        account = account_of(request)
        asked = DocumentRequest(
            client_key_id(request), query.images, may_cache=False, account=account, pages=query.pages
        )
        document = await self._reader.read(file, name, asked)
        return await json_made_in_thread(lambda: _as_json(document, query.pages), account=account)


def _as_json(document: Document, pages: str) -> _Read:
    images = [
        _Image(
            label=each.label,
            url=f"data:image/{'png' if each.data.startswith(_PNG) else 'jpeg'};base64,{base64.b64encode(each.data).decode()}",
        )
        for each in document.pictures
    ]
    sections = [_Section(label=label, characters=characters) for label, characters in document.sections]
    shorter = [
        _Beginning(pages=each.pages, description=each.description, characters=each.characters)
        for each in beginnings(document, pages)
    ]
    return _Read(
        format=document.format,
        text=document.text,
        images=images,
        notices=[*document.notices],
        pages=exact_choice(document, pages),
        sections=sections,
        beginnings=shorter,
    )
