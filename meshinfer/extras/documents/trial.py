"""The document reader's self-test: it reads one sample file per library, to check that confinement allows it.

Importing this module imports the libraries of all formats.
"""

from __future__ import annotations

import io

from PIL import Image as Pillow

from meshinfer.extras.documents import html, mime, notebooks, office, outlook
from meshinfer.extras.documents.pdf import pages
from meshinfer.extras.documents.reading import read

__all__ = ["html", "mime", "notebooks", "office", "outlook", "pages", "read_trial_files"]

_PDF = b"""%PDF-1.7
1 0 obj <</Type/Catalog/Pages 2 0 R>> endobj
2 0 obj <</Type/Pages/Count 1/Kids[3 0 R]>> endobj
3 0 obj <</Type/Page/Parent 2 0 R/MediaBox[0 0 200 20]/Contents 4 0 R
/Resources<</Font<</F<</Type/Font/Subtype/Type1/BaseFont/Helvetica>>>>>>>> endobj
4 0 obj <</Length 105>> stream
q 200 0 0 20 0 0 cm BI /W 1 /H 1 /BPC 8 /CS /G /F /AHx ID ff> EI Q
BT /F 12 Tf 9 5 Td (Trial) Tj ET
endstream endobj
trailer <</Root 1 0 R>>
%%EOF
"""
"""Its white image makes the page a scan, so that it is rendered. On macOS, that needs CoreGraphics and its fonts."""
_FILES = {
    "trial.pdf": _PDF,
    "trial.rtf": rb"{\rtf1\ansi Trial}",
    "trial.html": b"<p>Trial</p>",
    "trial.eml": b"Subject: =?koi8-r?q?Trial?=\n\n",
    "trial.txt": "Trial in a café".encode("cp1252"),
}


def read_trial_files() -> None:
    """Read each sample file. Raises the reader's error, or ValueError if a file's text or picture is wrong."""
    documents = {name: read(file, name, with_pictures=True) for name, file in _FILES.items()}
    for name, document in documents.items():
        if "Trial" not in document.text:
            raise ValueError(f"{name} has lost its text")
    (page,) = documents["trial.pdf"].pictures
    pixels = Pillow.open(io.BytesIO(page.data)).convert("L").tobytes()
    if not min(pixels) < 128 < max(pixels):
        raise ValueError("trial.pdf is rendered without its text")
