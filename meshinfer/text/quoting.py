"""How a message holds a file's text, and how to recognise such a message. Pure."""

from __future__ import annotations

import re

_PASTED_CHARACTERS = 8000
"""A message of this length counts as a pasted document. `api/web/composer.js` makes an attachment of it."""


def quoted(name: str, text: str) -> str:
    """The document's name and its text in a code fence, as a message holds them. `api/web/files.js` does the same."""
    return f"{name}:\n{fenced(text)}"


def holds_document(content: object) -> bool:
    """Whether a message's content has an image, a `quoted` document or a long pasted text."""
    return not isinstance(content, str) or len(content) >= _PASTED_CHARACTERS or bool(re.search(":\n`{3,}\n", content))


def fenced(text: str, language: str = "") -> str:
    """`text` in a code fence that is longer than any within it."""
    fence = "`" * (max((len(ticks) for ticks in re.findall(r"`{3,}", text)), default=2) + 1)
    body = text.removesuffix("\n")
    return f"{fence}{language}\n{body}\n{fence}"
