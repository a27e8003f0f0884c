"""Small workbooks for tests that cannot wait for LibreOffice."""

from __future__ import annotations

import io
import zipfile

_RELATIONS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
_SPACES = f'xmlns="http://schemas.openxmlformats.org/spreadsheetml/2006/main" xmlns:r="{_RELATIONS}"'


def zipped(parts: dict[str, str]) -> bytes:
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        for path, text in parts.items():
            archive.writestr(path, text)
    return file.getvalue()


def xlsx(**sheets: list[list[str]] | str) -> bytes:
    """Each sheet is rows of texts, or its XML. Style 1 is a date, and 2 is struck out. A sheet `Hidden` is hidden."""

    def relations(*pairs: tuple[str, str]) -> str:
        items = (f'<Relationship Id="{path}" Type="{_RELATIONS}/{kind}" Target="{path}"/>' for kind, path in pairs)
        return f"<Relationships>{''.join(items)}</Relationships>"

    def content(rows: list[list[str]] | str) -> str:
        if isinstance(rows, str):
            return rows
        lines = ("".join(f'<c t="inlineStr"><is><t>{text}</t></is></c>' for text in row) for row in rows)
        return f"<sheetData>{''.join(f'<row>{line}</row>' for line in lines)}</sheetData>"

    states = {name: "hidden" if name == "Hidden" else "visible" for name in sheets}
    listed = "".join(f'<sheet name="{name}" state="{state}" r:id="{name}.xml"/>' for name, state in states.items())
    styles = '<fonts><font/><font><strike/></font></fonts><cellXfs><xf/><xf numFmtId="15"/><xf fontId="1"/></cellXfs>'
    related = relations(("styles", "styles.xml"), *(("worksheet", f"{name}.xml") for name in sheets))
    return zipped(
        {
            "_rels/.rels": relations(("officeDocument", "xl/workbook.xml")),
            "xl/_rels/workbook.xml.rels": related,
            "xl/workbook.xml": f"<workbook {_SPACES}><sheets>{listed}</sheets></workbook>",
            "xl/styles.xml": f"<styleSheet {_SPACES}>{styles}</styleSheet>",
            **{f"xl/{name}.xml": f"<worksheet {_SPACES}>{content(rows)}</worksheet>" for name, rows in sheets.items()},
        }
    )


def ods(rows: str) -> bytes:
    """One sheet with this XML. The prefixes are `o` for office, `t` for table, and none for text."""
    names = {":o": "office", ":t": "table", "": "text"}
    spaces = " ".join(f'xmlns{key}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for key, name in names.items())
    body = f"<o:body><o:spreadsheet><t:table>{rows}</t:table></o:spreadsheet></o:body>"
    return zipped({"content.xml": f"<o:document-content {spaces}>{body}</o:document-content>"})
