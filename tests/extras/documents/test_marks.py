"""Marks and formats that change what a document says: strikes, ticks, hidden text, merged cells and numbers."""

from __future__ import annotations

import re

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.sheets import MAX_SHEET_CELLS, SheetCells
from tests.extras.documents.confined import read
from tests.extras.documents.edits import parts_of, rewritten, word_with
from tests.extras.documents.producers import office_file
from tests.extras.documents.sources import (
    CHECKLIST,
    MARKED_SLIDES,
    MARKED_TEXT,
    MARKED_WORKBOOK,
    ROSTER,
    ROWS,
    html_table,
    rows_in,
)
from tests.extras.documents.test_office import formats, saved


def page(source: str) -> str:
    return read(source.encode(), "a.html", with_pictures=False).text


def filled_rows(text: str) -> tuple[tuple[str, ...], ...]:
    return tuple(filter(any, rows_in(text)))


@pytest.mark.slow
@formats("docx", "odt", "rtf")
def test_a_contract_keeps_its_marks_and_numbers(kind: str):
    document = saved(MARKED_TEXT, kind)
    assert "Order ~~Desks~~ and 10^3 litres." in document.text
    assert "Offer [hidden: at most 900] today." in document.text
    assert re.search(r"1\. Rent[\s-]+1\.1 Amount[\s-]+1\.2 Due date\s+2\. Notice.*☑ Keys", document.text, re.DOTALL)
    assert not re.search("Withdrawn|Landlord", document.text)
    assert (filled_rows(document.text), document.notices) == (ROSTER, ())


@pytest.mark.slow
@formats("xlsx", "ods", "xls")
def test_a_workbook_keeps_its_marks(kind: str):
    document = saved(MARKED_WORKBOOK, kind)
    assert filled_rows(document.text) == (*ROSTER, ("~~Desks~~", "~~900~~"), ("10^3 litres", ""))
    assert document.text.startswith("## March\n")
    assert document.notices == ()


@pytest.mark.slow
@formats("pptx", "odp")
def test_slides_keep_their_marks(kind: str):
    document = saved(MARKED_SLIDES, kind)
    assert "Order ~~Desks~~ and 10^3 litres." in document.text
    assert re.search(r"☑ Keys.*1\. Rent\s+2\. Notice.*\[slide 2] \[hidden slide]\s+Spare", document.text, re.DOTALL)
    assert (filled_rows(document.text), document.notices) == (ROSTER, ())
    assert document.text.endswith("[slide template: Confidential]")


@pytest.mark.slow
@formats("html", "epub")
def test_an_exported_page_or_book_keeps_its_marks(kind: str):
    text = read(office_file(*MARKED_TEXT, kind), f"a.{kind}", with_pictures=False).text
    assert "Order ~~Desks~~ and 10^3 litres" in text
    assert filled_rows(text)[:3] == ROSTER[:3]


def test_a_style_sheet_marks_a_page():
    style = "<style>.order .old { text-decoration: line-through } #note { display: none }</style>"
    text = page(f"{style}<p class=order><span class=old>90</span> 70 <span id=note>net</span><p class=old>Kept")
    assert text.split("\n\n") == ["~~90~~ 70 [hidden: net]", "Kept"]


def test_a_style_sheet_ticks_an_item():
    text = page(r'<style>li.done::before { content: "\2713" }</style><ul><li class=done>Keys<li>Deposit</ul>')
    assert text == "- ✓ Keys\n- Deposit"


def test_symbol_fonts_in_rtf_show_their_symbols():
    fonts = rb"{\fonttbl{\f0 Times;}{\f3\froman\fcharset2{\*\panose 0505}Symbol;}{\f10\fnil\fcharset2 Wingdings;}}"
    field = rb'{\field{\*\fldinst SYMBOL 168 \\f "Wingdings" \\s 11}{\fldrslt\f10\fs22}}'
    body = rb"5 {\f3 m}g {\f10 \'fe} {\f10\u-3843\'3f} %s\par{\listtext\f10 \'fc\tab}\pard\ls1 Keys\par" % field
    text = read(rb"{\rtf1\ansi%s%s}" % (fonts, body) + b"\x11junk", "a.rtf", with_pictures=False).text
    assert re.fullmatch(r"5 μg ☑ ☒ ☐\s+- .*✓ Keys", text)


@pytest.mark.slow
@formats("xlsx", "ods")
def test_a_rule_that_strikes_out_cells_is_named(kind: str):
    assert "conditional format" in saved(CHECKLIST, kind).notices[0]


@pytest.mark.slow
def test_a_clause_takes_its_level_from_its_style():
    file = office_file(*MARKED_TEXT, "docx")
    numbering = rb'<w:numPr><w:ilvl w:val="1"/><w:numId w:val="\d+"/></w:numPr>'
    level = re.search(numbering, parts_of(file)["word/document.xml"])
    assert level
    file = rewritten(file, b'<w:pStyle w:val="Normal"/>' + level[0], b'<w:pStyle w:val="Sub"/>')
    style = b'<w:style w:type="paragraph" w:styleId="Sub"><w:pPr>%s</w:pPr></w:style></w:styles>' % level[0]
    assert level[0] not in parts_of(file)["word/document.xml"]
    text = read(rewritten(file, b"</w:styles>", style), "a.docx", with_pictures=False).text
    assert re.search(r"1\.2 Due date\s+2\. Notice", text)


@pytest.mark.slow
def test_a_chart_shows_its_dates_and_percentages():
    def values(tag: str, code: str, value: float) -> str:
        cache = f'<formatCode>{code}</formatCode><pt idx="0"><v>{value}</v></pt>'
        return f"<{tag}><numRef><numCache>{cache}</numCache></numRef></{tag}>"

    space = 'xmlns="http://schemas.openxmlformats.org/drawingml/2006/chart"'
    series = f"<ser>{values('cat', 'mmm yyyy', 46023)}{values('val', '0%', 0.31)}</ser>"
    chart = f"<chartSpace {space}><chart><plotArea><lineChart>{series}</lineChart></plotArea></chart></chartSpace>"
    body = f'<w:p><w:r><w:drawing><chart {space} r:id="added"/></w:drawing></w:r></w:p>'
    text = read(word_with(body, "chart", "chart.xml", chart.encode()), "a.docx", with_pictures=False).text
    assert ("Jan 2026", "31%") in rows_in(text)


@pytest.mark.ci
def test_a_sheet_may_have_as_many_cells_as_its_limit_says():
    sheet = SheetCells("a.xlsx", "Sales")
    for at in range(MAX_SHEET_CELLS):
        sheet.add(*divmod(at, 20), "1")
    with pytest.raises(BadInput, match="more than 1,000,000 cells"):
        sheet.add(0, 20, "1")


def test_the_layout_of_a_mail_is_unwrapped_and_its_data_stays():
    def layout(*cells: str) -> str:
        return f"<table role=presentation>{''.join(f'<tr><td>&nbsp;<td>{each}' for each in cells)}</table>"

    items = "<table role=presentation><tr><td><p>Desk<td><p>900<tr><td><p>Chair<td><p>400</table>"
    text = page(layout("<h1>Receipt</h1>", layout("Dear Ann,", "Thanks."), items, layout("Total<td>1,300")))
    assert text.startswith("# Receipt\n\nDear Ann,\n\nThanks.\n\n|")
    assert text.endswith("\n\nTotal | 1,300")
    assert filled_rows(text) == (("Desk", "900"), ("Chair", "400"))


@pytest.mark.parametrize(
    ("source", "rows"),
    [
        ("<table><tr><td><p>One<p>Two<tr><td>Three</table>", ()),
        ("<table><tr><th>Name<tr><td>Ann</table>", (("Name",), ("Ann",))),
        ("<table><tr><td>Rent<td>950</table>", (("Rent", "950"),)),
        (f"<table><tr><td>Menu<td>{html_table(ROWS)}<tr><td>Help<td>Imprint</table>", ROWS),
        ("<table><tr><td>A<td><table><tr><td>1</table><tr><td>B<td>2</table>", (("A", "1"), ("B", "2"))),
    ],
    ids=["one column", "one column with a header", "one row", "data in a layout", "a layout in data"],
)
def test_only_data_becomes_a_table(source: str, rows: tuple[tuple[str, ...], ...]):
    assert filled_rows(page(source)) == rows
