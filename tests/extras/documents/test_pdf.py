"""Each word and number of a PDF file arrives, in order and in its row."""

from __future__ import annotations

import random
import re

import pytest

from meshinfer.base.errors import BadInput
from tests.extras.documents.confined import read
from tests.extras.documents.handmade import at, merged, pdf, scan
from tests.extras.documents.producers import office_file, printed_pdfs
from tests.extras.documents.sources import ROWS, html_table, rows_in
from tests.outside_tools import require_fonts

WORDS = [
    "the",
    "rent",
    "is",
    "due",
    "on",
    "the",
    "first",
    "day",
    "of",
    "each",
    "month",
    "and",
    "nobody",
    "knows",
    "which",
    "invoice",
    "was",
    "paid",
    "before",
]
PROSE = [f"Part{number} {' '.join(random.Random(number).choices(WORDS, k=70))}." for number in range(6)]
PARAGRAPHS = [f"<p>{text}</p>" for text in PROSE]
WRAPPED = (
    ("Date", "Text", "Debit", "Credit"),
    ("2 May", "Rent for the flat on the second floor, with heating and the garage", "950.00", ""),
    ("3 May", "Salary for April, paid late because of the public holiday", "", "2,400.00"),
    ("4 May", "Shop", "7.10", ""),
)
SENTENCES = (
    ("rtl", "السلام عليكم، لا بأس (الإيجار) هو 950 يورو في Berlin Mitte اليوم."),
    ("rtl", "שלום עולם, המחיר הוא 12.50 (שקל) היום."),
    ("rtl", "רשום בחשבון SA03 8000 6080 ובמספר INV-2026-001 היום"),
    ("ltr", "He said שלום עולם to me."),
    ("ltr", "請求書の合計です。"),
    ("ltr", "청구서 합계 금액"),
    ("ltr", "Привет мир, ελληνικά, efficient office"),
)
ARABIC_ROWS = (("الاسم", "المبلغ", "التاريخ"), ("أحمد علي", "120", "2026-05-03"), ("ليلى", "", "2026-05-04"))
VERTICAL = "吾輩は猫である。名前はまだ無い。どこで生れたかとんと見当がつかぬ。"
SIDES = (
    (("Topic", "Count"), ("Rent", "12"), ("Pets", "7"), ("Noise", "31")),
    (("Town", "Flats"), ("Bonn", "40"), ("Kiel", "9"), ("Ulm", "15")),
)
PAGES = {
    "borderless": PARAGRAPHS[0] + html_table(ROWS, "cellpadding=6") + PARAGRAPHS[1],
    "ruled": html_table(ROWS, "border=1 width=100%") + "<ul><li>first item<li>second item</ul>",
    "wrapped": html_table(WRAPPED, "border=1 cellpadding=6 width=420"),
    "scripts": "".join(f"<p dir={way} style='font-family: DejaVu Sans'>{text}</p>" for way, text in SENTENCES),
    "arabic table": "<body style='font-family: DejaVu Sans'>"
    + html_table(ARABIC_ROWS, "dir=rtl border=1 cellpadding=9"),
    "two columns": f"<h1>Title</h1><div style='columns: 2; text-align: justify'>{''.join(PARAGRAPHS)}</div><h2>End</h2>",
    "three columns": f"<h1>Title</h1><div style='columns: 3'>{''.join(PARAGRAPHS)}</div><h2>End</h2>",
    "vertical": f"<div lang=ja style='writing-mode: vertical-rl; height: 200px'>{VERTICAL}</div>",
    "invoice": "<div style='display: flex; justify-content: space-between'><p>Bill to<br>Anna<p>Ship to<br>Ben</div>"
    "<table width=100% border=1><tr><th>Item<th>Hours<th>Price<tr><td>Repair<br>On site<td>2<td>80.00"
    "<tr><td>Travel<td>1<td><s>99.00</s> 79.00</table>",
    "side by side": f"<div style='display: flex; gap: 20px'>{''.join(map(html_table, SIDES, ['cellpadding=6', 'cellpadding=9'], strict=False))}</div>",
    "chart": PARAGRAPHS[0] + "<svg width=500 height=200><rect x=20 y=20 width=90 height=160 /></svg>",
    "powers": "<p>It has 10<sup>6</sup> parts of H<sub>2</sub>O on the 1<sup>st</sup>.</p>",
    "struck powers": "<p>It had <s>10<sup>6</sup></s> parts of <s>H<sub>2</sub>O</s> on the <s>1<sup>st</sup></s>.</p>",
}


def text_of(file: bytes) -> str:
    return read(file, "a.pdf", with_pictures=False).text


def spaced_rows(text: str) -> tuple[tuple[str, ...], ...]:
    """The cells of text that keeps its positions."""
    return tuple(tuple(re.split(" {2,}", line)) for line in text.splitlines() if "  " in line)


def by_chromium(name: str) -> str:
    return text_of(printed_pdfs(*PAGES.values())[[*PAGES].index(name)])


def by_libreoffice(name: str) -> str:
    return text_of(office_file(f"<!doctype html><meta charset=utf-8>{PAGES[name]}", "html", "pdf:writer_pdf_Export"))


producers = pytest.mark.parametrize("printed", [by_chromium, pytest.param(by_libreoffice, marks=pytest.mark.slow)])


@pytest.mark.ci
@producers
@pytest.mark.parametrize(
    ("name", "rows"), [("borderless", ROWS), ("ruled", ROWS), ("wrapped", WRAPPED), ("arabic table", ARABIC_ROWS)]
)
def test_a_table_keeps_its_rows_and_empty_cells(printed, name: str, rows):
    require_fonts("ar" if rows == ARABIC_ROWS else "en")
    assert rows_in(printed(name)) == rows


@producers
def test_every_script_has_its_reading_order(printed):
    require_fonts("ar", "he", "ja", "ko")
    assert [*filter(None, map(str.strip, printed("scripts").splitlines()))] == [text for _, text in SENTENCES]


@pytest.mark.parametrize("name", ["two columns", "three columns"])
def test_columns_are_read_one_after_the_other(name: str):
    assert by_chromium(name).split() == " ".join(["Title", *PROSE, "End"]).split()


def test_vertical_text_is_read_downwards_from_the_right():
    require_fonts("ja")
    assert "".join(by_chromium("vertical").split()) == VERTICAL


def test_a_power_does_not_change_its_number():
    assert by_chromium("powers") == "It has 10^6 parts of H2O on the 1st."


def test_a_struck_word_of_several_pieces_has_one_pair_of_marks():
    assert by_chromium("struck powers") == "It had ~~10^6~~ parts of ~~H2O~~ on the ~~1st~~."


RENT = at(72, 500, "The rent:") + at(72, 470, "900 euros") + "0.6 w "
STRUCK = RENT + "72 473.5 m 125 473.5 l S"


def embedded(content: str) -> bytes:
    """A page that shows `content` as a form XObject, moved by the page and scaled by the form."""
    font = "/Font<</F<</Type/Font/Subtype/Type1/BaseFont/Helvetica>>>>"
    form = f"/Subtype/Form/BBox[0 0 595 842]/Matrix[.5 0 0 .5 9 0]/Resources<<{font}>>/Length {len(content)}"
    file = pdf("1 0 0 1 30 70 cm /X Do", objects=[f"<<{form}>>\nstream\n{content}\nendstream"])
    return file.replace(b"842]/Resources<<", b"842]/Resources<</XObject<</X 3 0 R>>")


STRIKES = {
    "rotated": pdf(f"0 1 -1 0 595 0 cm {STRUCK}", on_page="/Rotate 90"),
    "slanted": pdf(f".866 .5 -.5 .866 300 0 cm {RENT} 72 473 53 .7 re f"),
    "embedded": embedded(STRUCK),
    "two sizes": pdf("BT 72 470 Td /F 10 Tf (900 ) Tj /F 22 Tf (euros) Tj ET 72 476.4 m 146 476.4 l S"),
    "one path": pdf(RENT + "72 100 m 125 100 l 72 473.5 m 125 473.5 l S"),
    "many paths": pdf("9 9 m 99 9 l S " * 3001 + STRUCK),
}


@pytest.mark.parametrize("name", STRIKES)
def test_a_strike_is_marked_wherever_it_stands(name: str):
    found = read(STRIKES[name], "a.pdf", with_pictures=False)
    assert (found.text.splitlines()[-1], found.notices) == ("~~900~~ ~~euros~~", ())


@pytest.mark.parametrize(
    ("drawn", "is_named"),
    [
        ("20 473.5 m 500 473.5 l S", True),
        ("72 468 m 125 468 l S", False),
        (".8 G 12 w 72 474 m 125 474 l S", False),
        ("70 470 m 90 490 105 458 127 478 c S", True),
        ("70 468 m 82 480 l 94 468 l 106 480 l 118 468 l S", True),
        ("70 470 m 90 490 105 458 127 478 c 127 479 l 105 459 90 491 70 471 c f", True),
        ("62 474 m 62 492 135 492 135 474 c 135 456 62 456 62 474 c S", False),
    ],
    ids=["long line", "underline", "bar", "curve", "zigzag", "filled stroke", "ring"],
)
def test_another_line_through_text_is_named(drawn: str, is_named: bool):
    found = read(pdf(RENT + drawn), "a.pdf", with_pictures=False)
    assert ("~~" in found.text, "crosses text on page 1" in str(found.notices)) == (False, is_named)


def test_tables_side_by_side_are_separated_or_keep_their_positions():
    assert rows_in(by_chromium("side by side")) == (*SIDES[0], *SIDES[1])
    rows = (("Topic", "Count", "Town", "Count"), ("Rent", "12", "Bonn", "40"), ("Pets", "7", "Kiel", "9"))
    across = "".join(
        at(50 + 90 * x, 700 - 14 * y, cell) for y, cells in enumerate(rows) for x, cell in enumerate(cells)
    )
    assert spaced_rows(text_of(pdf(across))) == rows


def test_an_invoice_keeps_its_items_under_their_headers():
    items = (("Item", "Hours", "Price"), ("Repair On site", "2", "80.00"), ("Travel", "1", "~~99.00~~ 79.00"))
    text = by_chromium("invoice")
    assert (spaced_rows(text), rows_in(text)) == ((("Bill to", "Ship to"), ("Anna", "Ben")), items)


def test_a_chart_is_reported_but_a_tables_rules_are_not():
    require_fonts("ar", "he", "ja", "ko")  # missing glyphs would be reported too
    files = dict(zip(PAGES, printed_pdfs(*PAGES.values()), strict=True))
    assert [name for name, file in files.items() if read(file, "a.pdf", with_pictures=False).notices] == ["chart"]


def test_a_syllable_of_several_glyphs_is_one_word():
    def syllable(x: int, text: str) -> str:
        return f"/Span <</ActualText <feff{text.encode('utf-16-be').hex()}>>> BDC {at(x, 700, 'l')}{at(x + 3, 700, 'o')}EMC "

    assert text_of(pdf(syllable(50, "कि") + syllable(59, "ता") + syllable(73, "की"))) == "किता की"


def row(y: float, *cells: str) -> str:
    return "".join(at(x, y, cell) for x, cell in zip((50, 200, 350), cells, strict=True) if cell)


def test_a_table_keeps_its_columns_after_a_page_break():
    text = text_of(
        pdf(row(700, "Date", "Debit", "Credit") + row(680, "2 May", "9.00", ""), row(700, "3 May", "", "7.00"))
    )
    assert rows_in(text) == (("Date", "Debit", "Credit"), ("2 May", "9.00", ""), ("", "", ""), ("3 May", "", "7.00"))


def test_a_table_that_is_written_column_by_column_keeps_its_rows():
    rows = (("Name", "Town", "Role"), ("Anna", "Bonn", "Cook"), ("Bert", "Kiel", "Host"))
    cells = (at(50 + 150 * column, 700 - 14 * line, rows[line][column]) for column in range(3) for line in range(3))
    assert spaced_rows(text_of(pdf("".join(cells)))) == rows


def test_columns_that_are_written_line_by_line_are_separated():
    sides = [[f"and the {side} side goes on with line {number}" for number in range(6)] for side in ("left", "right")]
    lines = (
        at(50, 700 - 14 * y, left) + at(300, 700 - 14 * y, right)
        for y, (left, right) in enumerate(zip(*sides, strict=True))
    )
    assert [*filter(None, text_of(pdf("".join(lines))).splitlines())] == [*sides[0], *sides[1]]


def test_a_rotated_page_is_read_along_its_text():
    content = "0 1 -1 0 800 0 cm " + row(700, "Date", "Debit", "Credit") + row(680, "2 May", "", "7.00")
    assert rows_in(text_of(pdf(content, on_page="/Rotate 90"))) == (("Date", "Debit", "Credit"), ("2 May", "", "7.00"))


def test_a_predefined_cmap_gives_its_characters():
    system = "/CIDSystemInfo<</Registry(Adobe)/Ordering(GB1)/Supplement 2>>"
    inner = f"<</Type/Font/Subtype/CIDFontType0/BaseFont/STSong-Light{system}>>"
    font = f"<</Type/Font/Subtype/Type0/BaseFont/STSong-Light/Encoding/UniGB-UCS2-H/DescendantFonts[{inner}]>>"
    assert text_of(pdf(f"BT /G 14 Tf 50 700 Td <{'发票17'.encode('utf-16-be').hex()}> Tj ET", font=font)) == "发票17"


@pytest.mark.parametrize("form", ["/AcroForm<</Fields[3 0 R 4 0 R]>>", ""])
def test_entries_and_annotations_stand_beside_their_labels(form: str):
    annotations = (
        "/Widget/FT/Tx/T(rent)/V(950 EUR)/Rect[150 694 350 714]",
        "/Widget/FT/Tx/T(town)/V(Bonn)/Rect[150 674 350 694]",
        "/FreeText/Contents(2 May)/Rect[150 654 350 674]",
        "/Text/Contents(Ask about pets.)/Rect[400 700 420 720]",
    )
    objects = [f"<</Type/Annot/Subtype{each}>>" for each in annotations]
    labels = at(50, 700, "Rent:") + at(50, 680, "Town:") + at(50, 660, "Date:")
    text = text_of(pdf(labels, objects=objects, on_page="/Annots[3 0 R 4 0 R 5 0 R 6 0 R]", in_catalog=form))
    assert spaced_rows(text) == (("Rent:", "950 EUR"), ("Town:", "Bonn"), ("Date:", "2 May"))
    assert text.endswith("[comment: Ask about pets.]")


def test_adjacent_entries_without_a_label_are_read():
    objects = [
        f"<</Type/Annot/Subtype/FreeText/Contents({text})/Rect[{x} 694 {x + 20} 714]>>"
        for x, text in ((50, "Anna"), (72, "Roth"))
    ]
    assert text_of(pdf("", objects=objects, on_page="/Annots[3 0 R 4 0 R]")) == "Anna Roth"


@pytest.mark.slow
def test_a_form_of_libreoffice_has_its_entry_and_ticks():
    form = (
        "<form><p>Rent <input name=a value='950 EUR'><p>Pets <input name=b type=checkbox checked>"
        "<p>Garage <input name=c type=checkbox><p>Floor <select name=d><option>first<option selected>second</select></form>"
    )
    lines = text_of(office_file(form, "html", "pdf:writer_pdf_Export")).splitlines()
    assert [*filter(None, lines)] == ["Rent 950 EUR", "Pets [x]", "Garage [ ]", "Floor second"]


def test_scanned_pages_are_named_or_become_images():
    file = merged(pdf(at(50, 700, "Cover letter")), scan(3), pdf(""))
    blind, seeing = (read(file, "a.pdf", with_pictures=sees) for sees in (False, True))
    assert "Cover letter" in blind.text
    assert "[page 3, not readable as text]" in blind.text
    assert (blind.pictures, len(blind.notices)) == ((), 1)
    assert "pages 2 to 4" in blind.notices[0]
    assert ([picture.label for picture in seeing.pictures], seeing.notices) == (["page 2", "page 3", "page 4"], ())
    assert len({picture.data for picture in seeing.pictures}) == 3


def test_a_scanners_stamp_does_not_count_as_the_text():
    image = "q 595 0 0 842 0 0 cm BI /W 2 /H 1 /BPC 8 /CS /G /F /AHx ID 00ff> EI Q "
    assert "page 1" in read(pdf(image + at(50, 20, "Scanned with an app")), "a.pdf", with_pictures=False).notices[0]


def test_glyphs_without_a_mapping_are_not_passed_off_as_text():
    inner = "<</Type/Font/Subtype/CIDFontType2/BaseFont/Lost/CIDSystemInfo<</Registry(Adobe)/Ordering(Identity)>>>>"
    font = f"<</Type/Font/Subtype/Type0/BaseFont/Lost/Encoding/Identity-H/DescendantFonts[{inner}]>>"
    file = pdf(f"BT /G 14 Tf 50 700 Td <{'+HOORZRUOG'.encode('utf-16-be').hex()}> Tj ET", font=font)
    with pytest.raises(BadInput, match="vision"):
        text_of(file)
    assert len(read(file, "a.pdf", with_pictures=True).pictures) == 1


def test_pages_beyond_the_limit_for_images_are_named():
    document = read(scan(35, "TIFF"), "fax.tif", with_pictures=True)
    assert len(document.pictures) == 32
    assert "pages 33 to 35" in document.notices[0]
