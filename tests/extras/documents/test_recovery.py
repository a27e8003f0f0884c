"""The reader compares a file's words with its result, and recovers or names what is missing."""

from __future__ import annotations

import pytest

from meshinfer.base.errors import BadInput
from tests.extras.documents.confined import read
from tests.extras.documents.edits import rewritten, word_with
from tests.extras.documents.producers import office_file
from tests.extras.documents.sources import LETTER, SLIDES, WORKBOOK

_NEW = '<n:novelty xmlns:n="urn:example:2031">{}</n:novelty>'
_INSERT = '<w:altChunk r:id="added"/>'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "kind", "before", "content"),
    [
        (LETTER, "docx", "<w:tbl>", "<w:p><w:r><w:t>Three pumps failed.</w:t></w:r></w:p>"),
        (LETTER, "docx", "<w:tbl>", "Three pumps failed."),
        (SLIDES, "pptx", "<p:graphicFrame>", "<a:p><a:r><a:t>Three pumps failed.</a:t></a:r></a:p>"),
        (WORKBOOK, "xlsx", "<sheetData>", "Three pumps failed."),
        (LETTER, "odt", "<table:table ", "<text:p>Three pumps failed.</text:p>"),
        (SLIDES, "odp", "<presentation:notes", "Three pumps failed."),
        (WORKBOOK, "ods", "<text:p>Zoë", "Three pumps failed."),
        (WORKBOOK, "ods", "</table:table>", "Three pumps failed."),
        (LETTER, "epub", "<table", "Three pumps failed."),
    ],
    ids=["docx", "docx-bare", "pptx", "xlsx", "odt", "odp", "ods-cell", "ods", "epub"],
)
def test_the_text_of_an_unknown_element_arrives(source: tuple[str, str], kind: str, before: str, content: str):
    file = rewritten(office_file(*source, kind), before.encode(), (_NEW.format(content) + before).encode())
    assert "Three pumps failed." in read(file, f"a.{kind}", with_pictures=False).text


@pytest.mark.slow
def test_the_text_of_an_unknown_part_arrives():
    file = word_with("", "novelty", "new.xml", _NEW.format("<n:t>Three pumps failed.</n:t>").encode())
    assert "[other text: Three pumps failed.]" in read(file, "a.docx", with_pictures=False).text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("part.html", b"<p>Three <s>pumps</s> failed."),
        ("part.rtf", rb"{\rtf1\ansi Three {\strike pumps} failed.}"),
        ("part.mht", b"MIME-Version: 1.0\nContent-Type: text/html\n\n<p>Three <s>pumps</s> failed."),
    ],
    ids=["html", "rtf", "mht"],
)
def test_an_inserted_document_stands_in_its_place(path: str, content: bytes):
    document = read(word_with(_INSERT, "aFChunk", path, content), "a.docx", with_pictures=False)
    assert document.text.startswith("Three ~~pumps~~ failed.\n\n# Lease")
    assert document.notices == ()


@pytest.mark.slow
def test_an_inserted_document_that_cannot_be_read_is_named():
    document = read(word_with(_INSERT, "aFChunk", "part.bin", bytes(64)), "a.docx", with_pictures=False)
    assert "inserted into a.docx" in document.notices[0]


@pytest.mark.slow
@pytest.mark.parametrize(("body", "error"), [("<w:p/>", "has no text"), (_INSERT, "nothing that can be read")])
def test_only_an_empty_file_has_no_text(body: str, error: str):
    with pytest.raises(BadInput, match=error):
        read(word_with(body, "aFChunk", "part.bin", bytes(64), is_alone=True), "a.docx", with_pictures=False)
