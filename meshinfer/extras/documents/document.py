"""What a model receives of a document, and the limits for reading one. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from meshinfer.base.errors import BadInput
from meshinfer.base.units import MIB, format_list

MAX_FILE_BYTES = 200 * MIB
"""Size limit for a file. Large PDF files consist mostly of fonts and images."""
MAX_UNPACKED_BYTES = 512 * MIB
"""Limit for the unpacked size of an office file, which is a ZIP archive."""
MAX_PAGES = 5000
"""Page limit for a PDF file."""
MAX_CHARACTERS = 16_000_000
"""Limit for a document's text. That is about four million tokens, more than any model's context."""
MAX_PICTURES = 32
"""Number of a document's pages and pictures that a model gets as images. Each takes up to 4,000 tokens."""
MAX_NESTING = 8
"""Maximum depth of e-mails within e-mails. Each forwarding as an attachment adds one level."""
MAX_SECTIONS = 16_384
"""Maximum number of pages, slides or sheets that are listed. The last one listed includes all the remaining text."""
PART_CHARACTERS = 3000
"""Maximum length of the parts into which a document without pages is divided. It is about one printed page."""
READ_SECONDS = 120.0
"""Time limit for reading one document."""
MAX_MEMORY_BYTES = 2048 * MIB
"""Memory limit of the reader's process. A few kilobytes of a PDF file can unpack to any size."""
LITTLE_CHARACTERS = 200
"""Text of this length beside a picture is only a stamp or a caption, so the picture is the content."""
_MOST_NAMED = 30
"""Number of pages and ranges of pages that a notice lists."""

EXTENSIONS = frozenset(
    {
        *(".pdf", ".rtf", ".epub", ".html", ".htm", ".xhtml", ".tif", ".tiff"),
        *(".doc", ".docx", ".docm", ".odt", ".fodt"),
        *(".xls", ".xlsx", ".xlsm", ".xlsb", ".ods", ".fods"),
        *(".ppt", ".pps", ".pptx", ".pptm", ".ppsx", ".odp", ".fodp"),
        *(".eml", ".emlx", ".mbox", ".msg", ".mht", ".mhtml", ".webarchive", ".ipynb"),
    }
)
"""The usual extensions of the formats besides plain text. A file's format is detected from its content."""


@dataclass(frozen=True, slots=True)
class DocumentPicture:
    """A page without usable text, or a picture in a document."""

    label: str
    """Its place in the document, such as `page 3`."""
    data: bytes = field(repr=False)
    """A JPEG or PNG file."""


@dataclass(frozen=True, slots=True)
class Document:
    format: str
    """The detected format, such as `pdf`, `docx`, `html` or `text`."""
    text: str = field(repr=False)
    """Plain text as it was written, and other formats as Markdown."""
    pictures: tuple[DocumentPicture, ...] = ()
    notices: tuple[str, ...] = ()
    """What the user must know, such as missing pages or a guessed encoding. Each is a sentence that names the file."""
    sections: tuple[tuple[str, int], ...] = ()
    """The sections that a user can select: each one's label, such as `page 3` or `sheet Sales`, and its length."""


def has_document_extension(name: str) -> bool:
    return name.lower().endswith(tuple(EXTENSIONS))


@dataclass(frozen=True, slots=True)
class Extracted:
    """What the reader of a format has found. `reading` turns it into a `Document`."""

    text: str
    pictures: Mapping[str, Callable[[], bytes]] = field(default_factory=dict[str, Callable[[], bytes]])
    """The content that has no text: each part's label, and a function that renders it as an image file."""
    notices: tuple[str, ...] = ()
    sections: tuple[tuple[str, int], ...] = ()
    """The pages, slides or sheets: each one's label, such as `slide 3` or `sheet Sales`, and where it starts in `text`."""


def format_labels(labels: Iterable[str]) -> str:
    """Join labels of one kind, such as `page 2`, as in `pages 2 to 4 and 7`."""
    runs: list[list[int]] = []
    kind, count = "", 0
    for count, label in enumerate(labels, 1):  # noqa: B007 - the last count is used
        kind, _, digits = label.rpartition(" ")
        if runs and runs[-1][-1] + 1 == int(digits):
            runs[-1].append(int(digits))
        else:
            runs.append([int(digits)])
    names = [str(each) for run in runs for each in (run if len(run) < 3 else [f"{run[0]} to {run[-1]}"])]
    if len(names) > _MOST_NAMED:
        names[_MOST_NAMED - 1 :] = [f"others, {count} in all,"]
    return f"{kind}{'s' * (count > 1)} {format_list(names)}"


def damaged(name: str) -> BadInput:
    return BadInput(f"{name} is damaged", do="open it in its program and save it again")


def protected(name: str) -> BadInput:
    return BadInput(f"{name} is protected by a password", do="open it and save a copy without one")


def too_large(name: str, excess: str) -> BadInput:
    """The error for a document beyond a limit. `excess` continues the sentence, as in `has more than 5,000 pages`."""
    return BadInput(f"{name} {excess}", do="split it, or send the part that you need")
