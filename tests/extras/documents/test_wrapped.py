"""Mail, saved pages and notebooks reach the model as their reader sees them, and a part of a document can be chosen."""

from __future__ import annotations

import json
import mailbox
import plistlib
from email.message import EmailMessage
from pathlib import Path

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.extras.documents.beginnings import beginnings, exact_choice
from meshinfer.extras.documents.document import MAX_NESTING, Document, Extracted
from meshinfer.extras.documents.sections import chosen
from tests.api.images.pictures import flag, saved
from tests.extras.batches.cli.workbooks import xlsx
from tests.extras.documents import confined
from tests.extras.documents.handmade import at, merged, outlook_message, pdf, scan

HEAD = "From: shop@example.org\nSubject: Größen"


def read(file: bytes | str, name: str, *, sees: bool = False, pages: str = "") -> Document:
    return confined.read(file.encode() if isinstance(file, str) else file, name, with_pictures=sees, pages=pages)


def mail(text: str = "The desks arrive.", **options: object) -> EmailMessage:
    made = EmailMessage()
    made["From"], made["Subject"], made["X-Spam-Score"] = "shop@example.org", "Größen", "1"
    made.set_content(text, **options)
    return made


@pytest.mark.parametrize("name", ["a.eml", "original.txt", "standard input", "1736.M1P2.host:2,S"])
@pytest.mark.parametrize(
    ("charset", "encoding"), [("utf-8", "base64"), ("koi8-r", "quoted-printable"), ("cp1251", "8bit")]
)
def test_a_message_is_decoded(name: str, charset: str, encoding: str):
    found = read(mail("Столы прибудут.", charset=charset, cte=encoding).as_bytes(), name)
    assert (found.text, found.notices) == (f"{HEAD}\n\nСтолы прибудут.", ())


@pytest.mark.slow
def test_the_html_version_and_the_attachments_are_read_and_a_bad_one_is_named():
    made = mail("Open this in your browser.")
    made.add_alternative("<p>We deliver <s>12</s> 14 desks.</p>", subtype="html")
    made.add_attachment(pdf(at(50, 700, "Total 950")), "application", "octet-stream", filename="bill.pdf")
    made.add_attachment(b"%PDF-1.7", "application", "pdf", filename="cut.pdf")
    made.add_attachment(scan(), "application", "pdf", filename="scan.pdf")
    made.add_attachment(saved(flag().resize((200, 200)), "PNG"), "image", "png", filename="desk.png")
    found = read(made.as_bytes(), "a.eml", sees=True)
    assert found.text.split("\n\n")[1:4] == [
        "We deliver ~~12~~ 14 desks.",
        "[attachment bill.pdf]\nTotal 950\n[end of attachment bill.pdf]",
        "[attachment cut.pdf, not readable]",
    ]
    assert [each.label for each in found.pictures] == ["picture 1", "picture 2"]
    assert found.text.endswith("[attachment desk.png: picture 2]")
    assert found.notices == ("The model does not see the attachment cut.pdf of a.eml: cut.pdf is damaged.",)


@pytest.mark.parametrize("as_file", [False, True])
def test_nesting_has_a_limit(as_file: bool):
    made = mail("level 0")
    for level in range(1, MAX_NESTING + 2):
        inner, made = made, mail(f"level {level}")
        if as_file:
            made.add_attachment(inner.as_bytes(), "application", "octet-stream", filename="inner.eml")
        else:
            made.add_attachment(inner)
    found = read(made.as_bytes(), "a.eml")
    assert ("level 1\n" in found.text, "level 0" in found.text) == (True, False)
    assert [f"inside more than {MAX_NESTING} messages" in each for each in found.notices] == [True]


def test_a_mailbox_has_numbered_messages_that_can_be_chosen(tmp_path: Path):
    box = mailbox.mbox(tmp_path / "in.mbox")
    for text in ("One\nFrom now on, two.", "Two", "Three"):
        box.add(mail(text))
    box.close()
    file = (tmp_path / "in.mbox").read_bytes()
    assert read(file, "in.mbox").text.startswith(f"[message 1]\n{HEAD}\n\nOne\nFrom now on, two.\n\n[message 2]")
    assert read(file, "in.mbox", pages="3").text == f"[message 3]\n{HEAD}\n\nThree"


@pytest.mark.parametrize("line", [b"From ", b"From -", b"From shop@example.org", b"From an old program"])
def test_a_mailbox_loses_no_message_whatever_separates_them(line: bytes):
    texts, box = ("Desks", "Chairs", "From 10:00 on\nRoom: 5"), b""
    for text in texts:
        (made := mail(text)).make_mixed()
        box += line + b"\n" + made.as_bytes() + b"\n"
    found = read(box.replace(b"\n", b"\r\n"), "in.mbox")
    assert all(text in found.text for text in texts)
    assert "[message 3]" in found.text
    encoded = line + b"\nFrom: a@example.org\nContent-Transfer-Encoding: base64\n\nRGVza3M=\n\n"
    assert read(encoded * 3, "in.mbox").text.count("Desks") == 3


def test_text_after_the_last_boundary_is_read_and_named():
    (made := mail("Desks")).make_mixed()
    found = read(made.as_bytes() + b"Chairs\n", "in.eml")
    assert ("Chairs" in found.text, "after the end of a message" in str(found.notices)) == (True, True)


@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("a.eml", b"Subject: %s\n\n"),
        ("a.eml", b"Content-Type: text/html; charset=utf-8\n\n<p>%s"),
        ("a.mhtml", b"Content-Type: text/html; charset=utf-8\n\n<p>%s"),
        ("a.ipynb", b'{"cells": [{"source": "%s"}]}'),
    ],
)
def test_utf8_with_a_stray_byte_gets_a_notice(name: str, form: bytes):
    assert "was guessed" in read(form % ("Größe ".encode() + b"caf\xe9 offen"), name).notices[-1]


def test_outlook_s_message_has_its_recipients_and_attachments():
    inner = {"0037001F": "Earlier", "001A001F": "IPM.Note", "1000001E": b"Twelve desks."}
    message = {
        "0037001F": "Größen",
        "0C1A001F": "Shop",
        "0C1F001F": "/O=EXCHANGE/CN=SHOP@MAIN",
        "5D01001F": "shop@example.org",
        "10130102": b"<p><s>12</s> 14</p>",
        "__recip_version1.0_#00000000": {"3001001F": "Office", "3003001F": "office@example.org"},
        "__attach_version1.0_#00000000": {"3707001F": "order.csv", "37010102": b"desk,14\n"},
        "__attach_version1.0_#00000001": {"3001001F": "Earlier", "3701000D": inner},
    }
    assert read(outlook_message(message), "a.msg").text.split("\n\n") == [
        "From: Shop <shop@example.org>\nTo: Office <office@example.org>\nSubject: Größen",
        "~~12~~ 14",
        "[attachment order.csv]\ndesk,14\n[end of attachment order.csv]",
        "[attachment Earlier]\nSubject: Earlier",
        "Twelve desks.\n[end of attachment Earlier]",
    ]


def test_outlook_s_guessed_code_page_is_named():
    found = read(outlook_message({"1000001E": "Очень хороший товар".encode("cp1251")}), "a.msg")
    assert found.text == "Очень хороший товар"
    assert ["guessed as Windows-1251" in each for each in found.notices] == [True]


def test_a_page_in_one_file_is_its_text():
    page = mail("<p>Geöffnet bis sechs.</p>", subtype="html", cte="quoted-printable")
    page.add_related(b"\x89PNG", "image", "png")
    resource = {"WebResourceData": "<p>Geöffnet bis sechs.</p>".encode(), "WebResourceTextEncodingName": "UTF-8"}
    archive = plistlib.dumps({"WebMainResource": resource}, fmt=plistlib.FMT_BINARY)
    for name, file in {"a.mhtml": page.as_bytes(), "a.doc": page.as_bytes(), "a.webarchive": archive}.items():
        assert read(file, name).text == "Geöffnet bis sechs."


def test_a_notebook_has_its_cells_and_outputs_without_images():
    outputs = [
        {"output_type": "stream", "text": ["3\n"]},
        {"output_type": "display_data", "data": {"image/png": "iVBOR" * 999, "text/plain": ["<Figure>"]}},
        {"output_type": "error", "traceback": ["\x1b[0;31mKeyError\x1b[0m: 1"]},
    ]
    cells = [
        {"cell_type": "markdown", "source": ["# Sums"]},
        {"cell_type": "code", "source": "1 + 2", "outputs": outputs},
    ]
    found = read(json.dumps({"cells": cells, "metadata": {"language_info": {"name": "python"}}}), "a.ipynb")
    assert found.text == (
        "[cell 1]\n# Sums\n\n[cell 2]\n```python\n1 + 2\n```\n[output]\n```\n3\n```\n[picture]\n[output]\n```\nKeyError: 1\n```"
    )
    assert found.notices == ("The model does not see 1 picture in a.ipynb.",)


@pytest.mark.parametrize(
    ("name", "source", "reason"),
    [
        ("a.html", "<p>{{ name }}</p>", "it looks like a template"),
        ("a.html", "<script src=app.js></script>", "it has no text without its scripts"),
        ("a.ipynb", "<<<<<<< HEAD", "it is no valid notebook"),
        ("a.yaml", "From: a\nContent-Type: b\nMIME-Version: 1\n\nc", None),
        (
            "standard input",
            f"From {'a' * 40} Mon Sep 17 00:00:00 2001\nMIME-Version: 1.0\nContent-Type: text/plain\n",
            None,
        ),
    ],
)
def test_source_stays_source(name: str, source: str, reason: str | None):
    found = read(source, name)
    assert found.text == source
    assert found.notices == ((f"The model gets the source code of {name}, because {reason}.",) if reason else ())


def test_signs_of_a_template_in_a_script_or_an_example_do_not_make_a_page_source():
    assert read('<script>"{{a}}"</script><p>Write <code>{% b %}</code></p>', "a.html").text == "Write `{% b %}`"


def test_pages_are_chosen_with_their_images():
    file = merged(pdf(at(50, 700, "One")), scan(), pdf(at(50, 700, "Three")), scan())
    assert [label for label, _ in read(file, "a.pdf").sections] == ["page 1", "page 2", "page 3", "page 4"]
    found = read(file, "a.pdf", sees=True, pages="3-, 1")
    assert found.text == "[page 1]\nOne\n\n[page 3]\nThree\n\n[page 4, not readable as text]"
    assert [each.label for each in found.pictures] == ["page 4"]
    with pytest.raises(BadInput, match=r"backwards.* 2-3"):
        read(file, "a.pdf", pages="3-2")
    for pages in ("5", "0", ",", "first"):
        with pytest.raises(BadInput, match=r"a\.pdf has no page .* from 1 to 4"):
            read(file, "a.pdf", pages=pages)


def test_a_text_without_pages_has_parts_that_end_with_lines():
    text = "".join(f"line {number}\n" for number in range(1000))
    sizes = [size for _, size in read(text, "a.txt").sections]
    assert (len(sizes), sum(sizes)) == (3, len(text))
    second = read(text, "a.txt", pages="2").text
    assert second == f"[part 2]\n{text[sizes[0] : sizes[0] + sizes[1]]}"
    assert second.startswith("[part 2]\nline ")


def test_a_part_keeps_its_marks_its_header_and_its_footnotes():
    struck = read(f"<p>Valid. <s>{'void terms ' * 800}</s></p>", "a.html", pages="2").text
    assert (struck[:11], struck[-2:]) == ("[part 2]\n~~", "~~")
    rows = [["Debit", "Credit"], *([f"d{number}", f"c{number}"] for number in range(500))]
    for file, pages in (
        (xlsx(Data=rows), "2"),
        (xlsx(Data=rows), "Data:2"),
        (xlsx(Cover=[["a"]], Data=rows), "data:2"),
    ):
        assert read(file, "a.xlsx", pages=pages).text.startswith(
            "[part 2]\n## Data\n\n| Debit | Credit |\n| --- | --- |\n| d"
        )
    assert "d499" in read(xlsx(Data=rows), "a.xlsx", pages="Data").text
    noted = Extracted(f"Rent[^1]\n\n{'word ' * 1000}[^2]\n\n[^1]: Not in August\n\n[^2]: Other")
    assert chosen(noted, "1", "a", is_markdown=True).text.endswith("\n\n[^1]: Not in August\n")


def test_each_beginning_of_a_workbook_can_be_chosen():
    file = xlsx(Data=[[f"d{number}", "c"] for number in range(400)], **{"Net, EUR": [["a"]], "Last": [["b"]]})
    shorter = beginnings(read(file, "a.xlsx"), "")
    assert [(each.pages, each.description) for each in shorter] == [
        ("Data:1-1", "1 part of the sheet Data"),
        ("Data", "1 of the 3 sheets"),
        ("Data,Net, EUR", "2 of the 3 sheets"),
    ]
    texts = [read(file, "a.xlsx", pages=each.pages).text for each in shorter]
    assert [("d399" in each, "Net" in each, "Last" in each).count(True) for each in texts] == [0, 1, 2]
    assert [each.pages for each in beginnings(read(file, "a.xlsx", pages="Data:1-2"), "Data:1-2")] == ["Data:1"]


@pytest.mark.parametrize(
    ("pages", "meant"), [("2025-2026", "2025,2026"), ("2026, Net, EUR,", "2026,Net, EUR"), ("3-9", "2026,Net, EUR")]
)
def test_sheets_are_chosen_by_names_and_their_ranges(pages: str, meant: str):
    file = xlsx(**{name: [["a"]] for name in ("Cover", "2025", "2026", "Net, EUR")})
    assert exact_choice(read(file, "a.xlsx", pages=pages), pages) == meant
    assert exact_choice(read(file, "a.xlsx", pages=meant), meant) == meant


def test_the_beginnings_of_a_choice_keep_its_gaps():
    found = read(pdf(*[at(50, 700, "Text")] * 9), "a.pdf", pages="1-2,5,7-50,")
    assert [each.pages for each in beginnings(found, "1-2,5,7-50,")][1:] == ["1-2", "1-2,5", "1-2,5,7", "1-2,5,7-8"]


@pytest.mark.slow
def test_only_the_chosen_messages_of_a_mailbox_give_pictures(tmp_path: Path):
    box, private = mailbox.mbox(tmp_path / "box"), mail()
    private.add_attachment(saved(flag(200, 200), "PNG"), "image", "png", filename="passport.png")
    for each in (mail(), private):
        box.add(each)
    box.close()
    counts = [len(read((tmp_path / "box").read_bytes(), "a.mbox", sees=True, pages=each).pictures) for each in "12"]
    assert counts == [0, 1]


def test_a_saved_page_keeps_the_marks_of_its_style_sheets():
    page = EmailMessage()
    page.set_content('<link rel="stylesheet" href="cid:css-1@mhtml.blink"><p><b class="old">99</b> 49', subtype="html")
    page.add_related(
        ".old { text-decoration: line-through }", subtype="css", headers=["Content-Location: cid:css-1@mhtml.blink"]
    )
    assert "~~99~~" in read(page.as_bytes(), "a.mhtml").text
