"""Reads the documents and images that a user attaches, and turns them into the content of a message.

Files are read on this machine, so that they also reach a remote agent. A file is read before its model is
known, so that a bad one fails before a pull. Only a document with pictures is read again, for a model without vision.
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Collection, Iterable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import BadInput
from meshinfer.cli.agents.agent_lookup import model_capabilities
from meshinfer.cli.conversation.streaming import Dials
from meshinfer.cli.output.terminal import warn
from meshinfer.extras.documents.document import MAX_FILE_BYTES, Document
from meshinfer.text.quoting import quoted

if TYPE_CHECKING:
    from meshinfer.extras.documents.process import DocumentProcess

ContentPart = dict[str, Any]
"""A text or an image in the content of a chat message."""

STANDARD_INPUT = "standard input"
_SIGNATURES = {
    "png": rb"\x89PNG",
    "jpeg": rb"\xff\xd8\xff",
    "gif": rb"GIF8[79]a",
    "webp": rb"RIFF....WEBP",
    "heic": rb"....ftyp(hei[cxms]|hev[cxms]|m[is]f1)",
    "avif": rb"....ftypavi[fs]",
    "bmp": rb"BM....\0\0\0\0",
    "tiff": rb"II\*\0|MM\0\*",
}


class AttachedFile:
    """A document or an image. `name` labels it for the model; standard input has none.

    `pages` chooses pages, slides or sheets of a document, as in `1-5,8`.

    Raises:
        BadInput: the file is unreadable, or `has_vision` is false and only a vision model could use it.
    """

    def __init__(self, content: bytes, name: str = "", *, has_vision: bool = True, pages: str = "") -> None:
        self.name, self.pages = name, pages
        self._content = content
        self._documents: dict[bool, Document] = {}
        self._shown: set[str] = set()
        self.is_image = image_format(content) not in ("", "tiff")
        if not self.is_image:
            document = self._document(has_vision=has_vision)
            self.is_image = (
                bool(image_format(content)) and len(document.pictures) == 1 and not (document.notices or pages)
            )

    def with_pages(self, pages: str) -> AttachedFile:
        """Return the same file with another selection of pages. Raises BadInput if a selected page does not exist."""
        return self if pages == self.pages else AttachedFile(self._content, self.name, pages=pages)

    def read(self, *, has_vision: bool) -> Document:
        """The text, pictures and notices for a model. An image has none. Raises BadInput if the model gets nothing."""
        if not self.is_image:
            return self._document(has_vision=has_vision)
        if not has_vision:
            raise BadInput(
                f"{self.name or STANDARD_INPUT} is an image, and this model takes no images",
                do="choose one that `meshinfer models list -v` marks as taking images",
            )
        return Document("image", "")

    def show_notices(self, *, has_vision: bool) -> None:
        """Print the notices that were not printed before. Raises the errors of `read`."""
        for notice in self.read(has_vision=has_vision).notices:
            if notice not in self._shown:
                self._shown.add(notice)
                warn(notice)

    def parts(self, *, has_vision: bool, with_text: bool = True) -> list[ContentPart]:
        """The text and then the labelled images. Raises the errors of `read`."""
        document = self.read(has_vision=has_vision)
        text = document.text if with_text and (document.text.strip() or document.format == "text") else None
        parts = [] if text is None else [text_part(quoted(self.name, text) if self.name else text.rstrip("\n"))]
        images = [("", self._content)] if self.is_image else [(each.label, each.data) for each in document.pictures]
        for place, image in images:
            label = ", ".join(filter(None, (self.name, place)))
            parts += [text_part(f"{label}:"), image_part(image)] if label else [image_part(image)]
        return parts

    def _document(self, *, has_vision: bool) -> Document:
        complete = self._documents.get(True)
        if complete and not (complete.pictures or complete.notices):
            return complete
        if has_vision not in self._documents:
            self._documents[has_vision] = _reader().read(
                self._content, self.name or STANDARD_INPUT, with_pictures=has_vision, pages=self.pages
            )
        return self._documents[has_vision]


@cache
def _reader() -> DocumentProcess:
    from meshinfer.extras.documents.process import DocumentProcess  # noqa: PLC0415 - it would delay every command

    return DocumentProcess()


def read_files(paths: Iterable[Path], earlier: Collection[Path] = (), pages: str = "") -> dict[Path, AttachedFile]:
    """Read each file once, under a name that differs from the other files' and from those of `earlier`.

    Raises:
        BadInput: one of them cannot be read.
    """
    contents = {whole_path(path): file_content(path) for path in paths}
    known = {*contents, *earlier}
    return {path: AttachedFile(content, _distinct_name(path, known), pages=pages) for path, content in contents.items()}


def file_content(path: Path, name: str = "") -> bytes:
    """The file's bytes. A file beyond the size limit is cut just above it, so that the reader refuses it."""
    name = name or str(path)
    if os.path.isdir(path):  # noqa: PTH112 - pathlib raises for an overlong name
        raise BadInput(f"{name} is a folder", do="name its files, or ask about each of them with `meshinfer batch`")
    try:
        with path.open("rb") as file:
            return file.read(min(os.fstat(file.fileno()).st_size or MAX_FILE_BYTES, MAX_FILE_BYTES) + 1)
    except FileNotFoundError as error:
        raise BadInput(f"there is no file {name}", do="check its path") from error
    except OSError as error:
        raise BadInput(f"{name} cannot be read ({error.strerror})", do="check its path and permissions") from error


def whole_path(path: Path) -> Path:
    """The absolute path, by which `read_files` returns a file."""
    return Path(os.path.abspath(path))  # noqa: PTH100 - `resolve` would replace the name of a link


def _distinct_name(path: Path, known: Collection[Path]) -> str:
    """The file's name, with as many folders as distinguish it from the other known files."""
    count = 1
    while any(other != path and other.parts[-count:] == path.parts[-count:] for other in known):
        count += 1
    return valid_name(Path(*path.parts[-count:]))


def valid_name(path: Path) -> str:
    """The path with forward slashes, and without the surrogates that stand for bytes in another encoding."""
    return path.as_posix().encode(errors="replace").decode()


def image_format(content: bytes) -> str:
    """The format of an image file, such as `png`; empty for other content."""
    return next((name for name, pattern in _SIGNATURES.items() if re.match(pattern, content, re.DOTALL)), "")


def has_vision(dials: Dials) -> bool:
    """Whether the model is known to take images. A document's pictures must not make a request fail."""
    return "vision" in model_capabilities(dials.url, dials.api_key).get(dials.model, ())


def text_part(text: str) -> ContentPart:
    return {"type": "text", "text": text}


def image_part(image: bytes) -> ContentPart:
    url = f"data:image/{image_format(image)};base64,{base64.b64encode(image).decode()}"
    return {"type": "image_url", "image_url": {"url": url}}


def content_of(parts: Iterable[ContentPart]) -> str | list[ContentPart]:
    """A message's content, in which adjacent texts are paragraphs of one. Without images, it is a string."""
    merged: list[ContentPart] = []
    for part in parts:
        if "text" in part and merged and "text" in merged[-1]:
            merged[-1] = text_part(f"{merged[-1]['text']}\n\n{part['text']}")
        else:
            merged.append(part)
    return "".join(part["text"] for part in merged) if all("text" in part for part in merged) else merged
