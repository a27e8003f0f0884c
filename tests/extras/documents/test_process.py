"""The reader's process enforces its limits, and goes on after a bad file."""

from __future__ import annotations

import base64
import io
import subprocess
import sys
import zipfile

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents import process
from meshinfer.extras.documents.document import MAX_PAGES, MAX_UNPACKED_BYTES, format_labels
from meshinfer.extras.documents.process import DocumentProcess
from tests.extras.documents.handmade import at, pdf, scan

LETTER = pdf(at(50, 700, "The rent is 950."))


@pytest.fixture(scope="module")
def reader() -> DocumentProcess:
    return DocumentProcess()


def inflating_word_file() -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr("word/document.xml", "<w:document/>")
        archive.writestr("word/media/large.bin", "")
        archive.filelist[-1].file_size = MAX_UNPACKED_BYTES + 1
    return out.getvalue()


@pytest.mark.parametrize(
    ("name", "file", "cause"),
    [
        ("cut.pdf", LETTER[:60], "is damaged"),
        ("cut.docx", b"PK\x03\x04" + bytes(100), "is damaged"),
        ("empty.pdf", b"", "has no text"),
        ("blank.pdf", pdf(""), "has no text"),
        ("scan.pdf", scan(), "has only pictures or scanned pages"),
        ("program", b"\x7fELF" + bytes(100), "is in an unknown format"),
        ("long.pdf", pdf(*[""] * (MAX_PAGES + 1)), "has more than 5,000 pages"),
        ("large.docx", inflating_word_file(), "has more than 512"),
        ("name.pdf", "the file's name.pdf", "is not valid base64"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_file_is_named_with_the_cause(reader: DocumentProcess, name: str, file: bytes | str, cause: str):
    with pytest.raises(BadInput, match=f"^{name} {cause}"):
        reader.read(file, name, with_pictures=False)
    assert reader.read(LETTER, "a.pdf", with_pictures=False).text == "The rent is 950."


@pytest.mark.parametrize(
    ("limit", "cause"), [("READ_SECONDS", "was not read within"), ("MAX_MEMORY_BYTES", "of memory")]
)
def test_a_file_that_takes_too_much_ends_only_the_process(monkeypatch: pytest.MonkeyPatch, limit: str, cause: str):
    reader = DocumentProcess()
    with monkeypatch.context() as patch, pytest.raises(BadInput, match=cause):  # noqa: PT012
        patch.setattr(process, limit, 0)
        reader.read(pdf(*[at(50, 700, "Page")] * 3000), "slow.pdf", with_pictures=False)
    assert reader.read(base64.b64encode(LETTER).decode(), "a.pdf", with_pictures=False).format == "pdf"


def test_text_and_rtf_pass_through_the_process(reader: DocumentProcess):
    rows = "Imię;Kwota\nPaweł Dąbrowski;12,50 zł\n"
    table = reader.read(rows.encode("cp1250"), "a.csv", with_pictures=False)
    assert table.text == rows
    assert "Windows-1250" in table.notices[0]
    assert reader.read(rb"{\rtf1\ansi Caf\'e9 {\b open}}", "a.rtf", with_pictures=False).text == "Café **open**"


@pytest.mark.ci
def test_the_agent_loads_none_of_the_libraries():
    code = "import sys, meshinfer.agent.main, meshinfer.api.app, meshinfer.transport.libp2p; print(*{'anydoc', 'chardet', 'lxml', 'pypdfium2', 'PIL'} & {*sys.modules})"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.strip() == ""


def test_pages_are_listed_in_ranges():
    assert format_labels(f"page {number}" for number in (1, 2, 4, 5, 6, 9)) == "pages 1, 2, 4 to 6 and 9"
