"""Office files as LibreOffice saves them, and web pages."""

from __future__ import annotations

import base64
import io
import re
import zipfile

import pytest

from meshinfer.base.errors import BadInput
from tests.extras.documents.confined import read
from tests.extras.documents.edits import rewritten
from tests.extras.documents.handmade import scan
from tests.extras.documents.producers import flat_odf, office_file
from tests.extras.documents.sources import LETTER, ROWS, SLIDES, WORKBOOK, html_table, rows_in


def formats(*kinds: str):
    return pytest.mark.parametrize("kind", kinds)


def saved(source: tuple[str, str], kind: str, *, with_pictures: bool = False):
    return read(office_file(*source, kind), "file", with_pictures=with_pictures)


@pytest.mark.slow
@formats("docx", "odt", "rtf", "pdf")
def test_a_letter_arrives_whole(kind: str):
    document = saved(LETTER, kind)
    in_order = (
        "Lease",
        "Paweł Dąbrowski pays 950 EUR.",
        "发票总金额",
        "مرحبا بالعالم",
        "Refund",
        "10^2 metres",
        "Signed.",
    )
    assert re.search(".*".join(map(re.escape, in_order)), document.text, re.DOTALL)
    for text in (
        "Heating is extra.",
        "Reference 4711",
        "Account 0815",
        "caretaker",
        *["Ask about pets."] * (kind != "pdf"),
    ):
        assert text in document.text
    assert kind == "pdf" or re.search(r"\[comment: +Ask about pets\. ?]", document.text)
    assert (document.format, rows_in(document.text), document.notices) == (kind, ROWS, ())


@pytest.mark.slow
def test_a_web_document_of_libreoffice_is_read_as_a_text_document():
    file = office_file(*LETTER, "odt")
    with zipfile.ZipFile(io.BytesIO(file)) as usual, zipfile.ZipFile(web := io.BytesIO(), "w") as archive:
        for name in usual.namelist():
            archive.writestr(name, usual.read(name).replace(b"opendocument.text", b"opendocument.text-web"))
    assert read(web.getvalue(), "web.odt", with_pictures=False).text == saved(LETTER, "odt").text


@pytest.mark.slow
@formats("xlsx", "ods", "xls")
def test_a_workbook_keeps_its_sheets_dates_and_computed_values(kind: str):
    text = saved(WORKBOOK, kind).text
    assert re.findall("^## (.*)", text, re.MULTILINE) == ["Rent", "Tenants"]
    _, first, hidden, computed, *_, tenant = rows_in(text)
    assert (first, hidden[0], computed[1:], tenant) == (
        ("2026-05-02", "950.5", "", "25%"),
        "[hidden row] Hidden",
        ("", "1901", ""),
        ("Zoë", "-500"),
    )
    assert "Paid in cash." in text


@pytest.mark.slow
@formats("pptx", "odp")
def test_slides_keep_their_numbers_notes_and_tables(kind: str):
    document = saved(SLIDES, kind)
    assert re.match(
        r"\[slide 1]\s+Plan for 2027\s+Revenue.*Speak slowly.*\[slide 2]\s+Figures", document.text, re.DOTALL
    )
    assert rows_in(document.text) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "kind", "text"),
    [(LETTER, "doc", "Paweł"), (SLIDES, "ppt", "Refund")],
    ids=["doc", "ppt"],
)
def test_an_old_format_is_read_and_its_gaps_are_named(source: tuple[str, str], kind: str, text: str):
    document = saved(source, kind)
    assert text in document.text
    assert f".{kind}x" in document.notices[0]


@pytest.mark.slow
def test_a_pasted_scan_goes_to_a_model_with_vision():
    image = (
        f"<draw:image><office:binary-data>{base64.b64encode(scan(1, 'PNG')).decode()}</office:binary-data></draw:image>"
    )
    source = flat_odf(
        "text",
        f'<text:p>Receipt:<draw:frame text:anchor-type="as-char" svg:width="9cm" svg:height="9cm">{image}</draw:frame></text:p>',
    )
    assert [picture.label for picture in saved(source, "docx", with_pictures=True).pictures] == ["picture 1"]
    assert "picture 1" in saved(source, "docx").notices[0]


@pytest.mark.slow
def test_a_formula_without_a_result_is_reported():
    file = rewritten(office_file(*WORKBOOK, "xlsx"), b"<v>1901</v>", b"<v></v>")  # as openpyxl saves it
    assert any("formulas" in notice for notice in read(file, "a.xlsx", with_pictures=False).notices)


@pytest.mark.slow
def test_a_protected_pdf_file_says_so():
    options = (
        '{"EncryptFile":{"type":"boolean","value":"true"},"DocumentOpenPassword":{"type":"string","value":"secret"}}'
    )
    with pytest.raises(BadInput, match="protected by a password"):
        saved(LETTER, f"pdf:writer_pdf_Export:{options}")


@pytest.mark.parametrize("name", ["page.html", "export.xls"])
def test_a_web_page_gives_its_text_in_its_declared_encoding(name: str):
    form = "<p>Name <input value=Paweł> <input type=checkbox checked> <select><option>no<option selected>yes</select>"
    page = f"<meta charset=iso-8859-2><style>p {{}}</style><script>let a</script>{form}{html_table(ROWS)}"
    text = read(page.encode("iso-8859-2"), name, with_pictures=False).text
    assert text.partition("|")[0].replace("\\", "").split() == ["Name", "Paweł", "[x]", "yes"]
    assert rows_in(text) == ROWS


@pytest.mark.parametrize(
    ("name", "source"),
    [
        ("base.html", "<p>{% block body %}Hi{% endblock %}"),
        ("index.html", "<div id=app></div><script>go()</script>"),
        ("a.txt", "<html><p>Hi"),
    ],
)
def test_html_that_is_code_stays_as_it_is(name: str, source: str):
    assert read(source.encode(), name, with_pictures=False).text == source


@pytest.mark.slow
def test_words_form_fields_and_special_characters_arrive():
    def field(data: str) -> str:
        begin = f'<w:r><w:fldChar w:fldCharType="begin"><w:ffData>{data}</w:ffData></w:fldChar></w:r>'
        return f'{begin}<w:r><w:instrText>FORM</w:instrText></w:r><w:r><w:fldChar w:fldCharType="end"/></w:r>'

    runs = (
        '<w:r><w:t>10</w:t><w:noBreakHyphen/><w:t>12</w:t><w:sym w:font="Symbol" w:char="F06D"/><w:t>g</w:t></w:r>'
        + field('<w:checkBox><w:default w:val="0"/><w:checked/></w:checkBox>')
        + field('<w:checkBox><w:default w:val="0"/></w:checkBox>')
        + field('<w:ddList><w:result w:val="1"/><w:listEntry w:val="Basic"/><w:listEntry w:val="Premium"/></w:ddList>')
    )
    file = rewritten(office_file(*LETTER, "docx"), b"<w:body>", f"<w:body><w:p>{runs}</w:p>".encode())
    assert read(file, "a.docx", with_pictures=False).text.startswith("10-12μg☒☐Premium")


@pytest.mark.slow
@formats("xlsx", "ods", "xls")
def test_a_negative_number_that_is_only_red_keeps_its_sign(kind: str):
    assert "-500" in saved(WORKBOOK, kind).text


def test_blocks_and_hidden_parts_of_a_web_page_stay_apart():
    page = b"<dl><dt>Total<dd>50</dl><details><summary>12</summary>34</details><p hidden>Failed"
    assert read(page, "a.html", with_pictures=False).text.split() == ["Total", "50", "12", "34", "[hidden:", "Failed]"]
