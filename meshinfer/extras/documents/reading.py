"""Reads a document in any format, and says what is left out. It runs in the process of `process`."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.document import (
    MAX_CHARACTERS,
    MAX_PICTURES,
    MAX_SECTIONS,
    Document,
    DocumentPicture,
    Extracted,
    damaged,
    format_labels,
    has_document_extension,
    too_large,
)
from meshinfer.extras.documents.sections import chosen, with_sections
from meshinfer.parsers.formats import file_in, format_of

# ruff: noqa: PLC0415 - a format's libraries take up to 0.2 s to import

_EXPECTED = "PDF, Word, Excel, PowerPoint, OpenDocument, RTF, EPUB, HTML, e-mail or text"
_MOST_NOTICES = 12
"""Maximum number of notices for one document. A mailbox could otherwise have one for each attachment."""
_PRESENTATION_FORMS = re.compile("[\ufb00-\ufdf1\ufe70-\ufefc\u2f00-\u2fd5]+")
"""Ligatures, shaped Arabic letters and Kangxi radicals. Fonts map glyphs to them, but tokenizers rarely know them."""


def read(file: bytes | str, name: str, *, with_pictures: bool, pages: str = "") -> Document:
    """Read a document. With `with_pictures`, content without text is rendered; otherwise a notice names it.

    `pages` chooses pages, slides or sheets, as `sections.chosen` describes.

    Raises:
        BadInput: the file is damaged, protected, beyond a limit or of an unknown format, or has nothing to read.
    """
    try:
        file = file_in(file) if isinstance(file, str) else file
    except BadInput as error:
        raise BadInput(f"{name} {error.what}", do=error.do) from None
    with _blaming(name):
        kind, found = _extracted(file, name, 0, pages.strip())
        found = chosen(found, pages, name, is_markdown=kind != "text") if pages.strip() else found
        labels = [*found.pictures]
        shown = labels[:MAX_PICTURES] if with_pictures else []
        pictures = tuple(DocumentPicture(label, found.pictures[label]()) for label in shown)
    if len(found.text) > MAX_CHARACTERS:
        raise too_large(name, f"has more than {MAX_CHARACTERS:,} characters")
    starts = (found if pages.strip() else with_sections(found)).sections[:MAX_SECTIONS]
    ends = [*(start for _, start in starts[1:]), len(found.text)]
    sections = tuple((label, end - start) for (label, start), end in zip(starts, ends, strict=False))
    if kind == "text" and (file or not has_document_extension(name)):
        return Document(kind, found.text, (), found.notices, sections)
    if not (found.text.strip() or pictures):
        if labels:
            raise BadInput(f"{name} has only pictures or scanned pages", do="choose a model with vision")
        raise BadInput(f"{name} has no text", do="check that it is the right file")
    notices = [*dict.fromkeys(found.notices)]
    if len(notices) > _MOST_NOTICES:
        notices[_MOST_NOTICES - 1 :] = [f"{name} has {len(notices) - _MOST_NOTICES + 1} more notices of these kinds."]
    if missing := labels[len(shown) :]:
        cause = (
            f"The model does not see the rest, because it gets at most {MAX_PICTURES} images of a document."
            if shown
            else "Only a model with vision sees the rest."
        )
        notices.insert(0, f"{name} has little or no readable text in {format_labels(missing)}. {cause}")
    text = _PRESENTATION_FORMS.sub(lambda forms: unicodedata.normalize("NFKC", forms[0]), found.text)
    # Check the length again, because normalising a ligature can expand it to as many as 18 characters.
    if len(text) > MAX_CHARACTERS:
        raise too_large(name, f"has more than {MAX_CHARACTERS:,} characters")
    return Document(kind, text.strip("\n"), pictures, tuple(notices), sections)


@contextmanager
def _blaming(name: str) -> Generator[None]:
    """Turn any error of a library into BadInput about the file."""
    try:
        yield
    except BadInput:
        raise
    except MemoryError:
        raise too_large(name, "does not fit into the free memory") from None
    except RecursionError:
        raise too_large(name, "has too many levels of nested parts") from None
    except Exception as error:  # each library has its own errors for a damaged file
        raise damaged(name) from error


def _attached(file: bytes, name: str, depth: int) -> Extracted:
    with _blaming(name):
        return _extracted(file, name, depth)[1]


def _extracted(file: bytes, name: str, depth: int, pages: str = "") -> tuple[str, Extracted]:
    match kind := format_of(file, name):
        case "pdf":
            from meshinfer.extras.documents.pdf.pages import read_pdf

            return kind, read_pdf(file, name)
        case "office":
            from meshinfer.extras.documents.office import office_format, read_office

            if office := office_format(file, name):
                return office, read_office(file, name, office)
        case "flat":
            from meshinfer.extras.documents.office import read_flat_office

            return read_flat_office(file, name)
        case "tiff" | "image":
            from meshinfer.extras.documents.pictures import read_picture

            return kind, read_picture(file, name, is_tiff=kind == "tiff")
        case "html":
            from meshinfer.extras.documents.html import read_html

            if (page := read_html(file, name)).text.strip():
                return kind, page
            return "text", _source(file, name, "it has no text without its scripts")
        case "template":
            return "text", _source(file, name, "it looks like a template")
        case "mail" | "outlook":
            return kind, _mail(file, name, depth, pages, is_outlook=kind == "outlook")
        case "mhtml" | "webarchive":
            from meshinfer.extras.documents.mime import read_saved_page

            return kind, read_saved_page(file, name)
        case "notebook":
            from meshinfer.extras.documents.notebooks import read_notebook

            if notebook := read_notebook(file, name):
                return kind, notebook
            return "text", _source(file, name, "it is no valid notebook")
        case "text":
            return kind, _plain(file, name)
        case _:
            pass
    raise BadInput(f"{name} is in an unknown format", expected=_EXPECTED, do="export it as PDF or text")


def _mail(file: bytes, name: str, depth: int, pages: str, *, is_outlook: bool) -> Extracted:
    from meshinfer.extras.documents.mail import read_mails
    from meshinfer.extras.documents.mime import mails_in
    from meshinfer.extras.documents.outlook import outlook_mail

    mails = [partial(outlook_mail, file, name)] if is_outlook else mails_in(file, name)
    return read_mails(mails, name, depth, _attached, pages)


def _source(file: bytes, name: str, reason: str) -> Extracted:
    found = _plain(file, name)
    return replace(found, notices=(f"The model gets the source code of {name}, because {reason}.", *found.notices))


def _plain(file: bytes, name: str) -> Extracted:
    text, guess = decode_with_guess(file)
    return Extracted(text, notices=(guess_notice(name, guess),) if guess else ())
