"""Documents as real programs write them: LibreOffice and Chromium."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import platformdirs
import pytest
from playwright.sync_api import sync_playwright

from meshinfer.system.files import write_atomically
from tests.api.web.conftest import chromium_path

_OFFICE_FILES = platformdirs.user_cache_path("meshinfer", appauthor=False) / "test-assets" / "office-files"
_NAMESPACES = {
    **{
        name: f"urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"
        for name in ("office", "style", "text", "table", "presentation")
    },
    "draw": "urn:oasis:names:tc:opendocument:xmlns:drawing:1.0",
    "number": "urn:oasis:names:tc:opendocument:xmlns:datastyle:1.0",
    "svg": "urn:oasis:names:tc:opendocument:xmlns:svg-compatible:1.0",
    "fo": "urn:oasis:names:tc:opendocument:xmlns:xsl-fo-compatible:1.0",
    "form": "urn:oasis:names:tc:opendocument:xmlns:form:1.0",
    "of": "urn:oasis:names:tc:opendocument:xmlns:of:1.2",
    "dc": "http://purl.org/dc/elements/1.1/",
}
_FLAT_EXTENSIONS = {"text": "fodt", "spreadsheet": "fods", "presentation": "fodp"}


def flat_odf(kind: str, body: str, styles: str = "") -> tuple[str, str]:
    """The source and extension of a flat OpenDocument file. `kind` is `text`, `spreadsheet` or `presentation`."""
    names = " ".join(f'xmlns:{name}="{address}"' for name, address in _NAMESPACES.items())
    head = f'<office:document {names} office:version="1.3" office:mimetype="application/vnd.oasis.opendocument.{kind}">'
    content = f"{styles}<office:body><office:{kind}>{body}</office:{kind}></office:body>"
    return f'<?xml version="1.0" encoding="UTF-8"?>{head}{content}</office:document>', _FLAT_EXTENSIONS[kind]


def office_file(source: str, source_extension: str, target: str) -> bytes:
    """The file that LibreOffice saves of an HTML, CSV or flat OpenDocument source. It takes about a second.

    `target` is an extension such as `docx`, and may be followed by a filter and its options.
    Several test processes need the same files, so each is kept until LibreOffice or this module changes.
    """
    program = shutil.which("soffice")
    if program is None:
        pytest.skip("no LibreOffice on the PATH")
    key = source, source_extension, target, Path(program).stat().st_ctime_ns, Path(__file__).read_bytes()
    kept = _OFFICE_FILES / hashlib.sha256(repr(key).encode()).hexdigest()
    if not kept.exists():
        _OFFICE_FILES.mkdir(parents=True, exist_ok=True)
        write_atomically(kept, _convert(program, source, source_extension, target))
    return kept.read_bytes()


def _convert(program: str, source: str, source_extension: str, target: str) -> bytes:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        given = folder / f"source.{source_extension}"
        given.write_text(source, encoding="utf-8")
        options = ["--infilter=HTML (StarWriter)"] if source_extension == "html" else []
        # With a shared profile, LibreOffice would hand the job to an instance of another test process.
        profile = f"-env:UserInstallation={Path(_profile().name).as_uri()}"
        command = [program, profile, "--headless", *options, "--convert-to", target, "--outdir", folder / "out", given]
        subprocess.run(command, check=True, capture_output=True)
        (saved,) = (folder / "out").iterdir()
        return saved.read_bytes()


@cache
def _profile() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="libreoffice-")


@cache
def printed_pdfs(*pages: str) -> tuple[bytes, ...]:
    """The PDF file that Chromium prints of each HTML page."""
    path = chromium_path()

    def print_all() -> tuple[bytes, ...]:
        with sync_playwright() as playwright:
            tab = playwright.chromium.launch(executable_path=path).new_page()
            files = []
            for page in pages:
                tab.set_content(page)
                files.append(tab.pdf())
            return tuple(files)

    with ThreadPoolExecutor(1) as thread:  # Playwright allows one instance per thread, and the page's tests have one
        return thread.submit(print_all).result()


def printed_pdf(page: str) -> bytes:
    return printed_pdfs(page)[0]
