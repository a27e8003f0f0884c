"""The documents in a request, and the interface of their reader. `app` provides one from `extras.documents`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Protocol

from meshinfer.api.http.budget import NO_ACCOUNT, RequestAccount
from meshinfer.api.images.parts import DocumentSource, ImageSource, Messages, attachments_in

_TIFF = re.compile(r"\s*(data:[^,]{0,256},)?(SUkqA|TU0AK)")
"""The start of a TIFF file in base64. Such an image may have several pages, so it is read as a document."""


@dataclass(frozen=True, slots=True)
class DocumentRequest:
    """Who asks for a document, and for which kind of model."""

    client_key_id: str
    with_pictures: bool
    may_cache: bool = True
    account: RequestAccount = NO_ACCOUNT
    pages: str = ""
    """The selected pages, slides or sheets, such as `1-5,8`. Empty for all."""
    may_omit: bool = False
    """Whether earlier documents may become placeholders if later ones use up the limits for a request."""
    tenant: str = ""


class Documents(Protocol):
    """Reads the documents of requests."""

    async def expand(
        self, messages: Messages, request: DocumentRequest, warnings: list[str]
    ) -> tuple[dict[str, Any], ...]:
        """Return the messages with each document's content in its place, and append the notices to `warnings`."""
        ...


def documents_in(messages: Messages) -> Iterator[DocumentSource | ImageSource]:
    """The documents, and the images that may have several pages."""
    return (part for part in attachments_in(messages) if isinstance(part, DocumentSource) or _TIFF.match(part.data))
