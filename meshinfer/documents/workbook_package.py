"""A workbook's ZIP archive. Saving it changes only the edited parts, so formulas, charts and other sheets stay. Pure."""

from __future__ import annotations

import io
import zipfile

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue] - lxml has no types

from meshinfer.base.units import format_bytes
from meshinfer.documents.document import MAX_UNPACKED_BYTES, protected
from meshinfer.documents.office_package import Element, OfficePackage
from meshinfer.documents.workbook import too_large_sheet

_PARSER = etree.XMLParser(resolve_entities=False, no_network=True, huge_tree=True)


class WorkbookPackage(OfficePackage):
    """A workbook's archive with its edited parts. Raises BadInput if the file is protected or too large."""

    _compression = zipfile.ZIP_DEFLATED

    def __init__(self, file: bytes, name: str) -> None:
        self.name = name
        self.archive = zipfile.ZipFile(io.BytesIO(file))
        super().__init__(self.archive)
        if sum(part.file_size for part in self.archive.infolist()) > MAX_UNPACKED_BYTES:
            raise too_large_sheet(name, f"has more than {format_bytes(MAX_UNPACKED_BYTES)} when unpacked")
        if self.root("META-INF/manifest.xml").find(".//{*}encryption-data") is not None:
            raise protected(name)

    def _parsed(self, xml: bytes) -> Element:
        """Parse strictly: a damaged part raises XMLSyntaxError, because a repair could drop the user's cells."""
        return etree.fromstring(xml, _PARSER)


def appended(parent: Element, tag: str, attributes: dict[str, str] | None = None) -> Element:
    """Append a new child to `parent`, and return it. A tag without a namespace gets that of the parent."""
    name = tag if tag.startswith("{") else etree.QName(etree.QName(parent).namespace, tag)
    return etree.SubElement(parent, name, attributes)
