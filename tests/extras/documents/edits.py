"""Changes LibreOffice's files, to give them what only other programs write."""

from __future__ import annotations

import io
import re
import zipfile

from tests.extras.documents.producers import office_file
from tests.extras.documents.sources import LETTER

_RELATIONS = "word/_rels/document.xml.rels"


def parts_of(file: bytes) -> dict[str, bytes]:
    archive = zipfile.ZipFile(io.BytesIO(file))
    return {name: archive.read(name) for name in archive.namelist()}


def zipped(parts: dict[str, bytes]) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for name, content in parts.items():
            archive.writestr(name, content)
    return out.getvalue()


def rewritten(file: bytes, old: bytes, new: bytes) -> bytes:
    return zipped({name: content.replace(old, new) for name, content in parts_of(file).items()})


def word_with(body: str, kind: str, path: str, content: bytes, *, is_alone: bool = False) -> bytes:
    """The letter with `body` at its start, or in its place. It has a further part, whose id is `added`."""
    parts = parts_of(office_file(*LETTER, "docx"))
    start, _, rest = parts["word/document.xml"].partition(b"<w:body>")
    if is_alone:
        rest = b"</w:body></w:document>"
        parts[_RELATIONS] = re.sub(rb"<Relationship [^>]*/>", b"", parts[_RELATIONS])
        parts = {name: each for name, each in parts.items() if not re.match("word/(foot|head|comments)", name)}
    parts["word/document.xml"] = b"%s<w:body>%s%s" % (start, body.encode(), rest)
    kind = f"http://schemas.openxmlformats.org/officeDocument/2006/relationships/{kind}"
    link = f'<Relationship Id="added" Type="{kind}" Target="{path}"/></Relationships>'
    parts[_RELATIONS] = parts[_RELATIONS].replace(b"</Relationships>", link.encode())
    return zipped({**parts, f"word/{path}": content})
