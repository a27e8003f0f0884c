"""Reading tables as Excel saves them, writing them with results, and the prompt's placeholders."""

from __future__ import annotations

import csv
import io
import json
import re
from dataclasses import asdict, replace
from itertools import repeat
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.jobs import COPY_NAME, TableJob, new_directory, stored_jobs
from meshinfer.extras.batches.cli.preview import checked_table
from meshinfer.extras.batches.cli.schema import read_schema
from meshinfer.extras.batches.cli.tables import RowResult, RowTable, TableLayout
from meshinfer.extras.batches.cli.template import PromptTemplate
from meshinfer.extras.batches.cli.validation import checked_encoding


def table_of(
    directory: Path,
    content: str | bytes,
    name: str = "in.csv",
    prompt: str = "{text}",
    has_header: bool = True,
    **layout: Any,
) -> RowTable:
    (copy := directory / COPY_NAME).write_bytes(content.encode() if isinstance(content, str) else content)
    job = TableJob(str(directory), name, "", checked_encoding(copy, name, None, []), has_header, prompt, (), False, "")
    return replace(job, layout=TableLayout(**layout)).table()


def cells_of(table: RowTable) -> list[list[str]]:
    return [cells for _, cells in table.rows()]


def written(table: RowTable, response: Any = "ok") -> bytes:
    table.write(file := io.BytesIO(), ["response"], repeat(RowResult({"response": response}), len(cells_of(table))))
    return file.getvalue()


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        *((each, "Größe 日本 🙂") for each in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")),
        ("cp1252", "Größe passt nicht"),
        ("cp1252", "Très bien, déjà reçu"),
        ("cp1252", "Blåbær er søde"),
        ("cp1252", "Müller José Søren Irène Muñoz"),
        ("cp1252", "It’s “fine”: £5 at 20°C"),
        ("cp1250", "Dziękuję, świetny produkt był"),
        ("cp1250", "Příliš drahé, děkuji"),
        ("cp1251", "Очень хороший товар"),
        ("cp1253", "Πολύ καλό προϊόν"),
        ("cp1254", "Çok güzel, teşekkürler, hızlı"),
        ("cp1255", "מוצר טוב מאוד"),
        ("cp1256", "المنتج ممتاز والتوصيل سريع"),
        ("cp874", "สินค้าดีมาก"),
        ("cp932", "とても良い商品です"),
        ("cp949", "아주 좋은 제품입니다"),
        ("cp950", "這個產品非常好"),
        ("gbk", "这个产品非常好，我们都很喜欢，下次还会再买"),
        ("mac_roman", "Très bien, déjà reçu"),
    ],
)
def test_each_encoding_is_read(tmp_path: Path, encoding: str, text: str):
    assert cells_of(table_of(tmp_path, f"id;text\r\n1;{text}\r\n".encode(encoding))) == [["1", text]]


def test_a_code_page_is_found_after_a_long_plain_start(tmp_path: Path):
    content = "text\n" + "plain\n" * 20_000 + "Größe\n"
    assert cells_of(table_of(tmp_path, content.encode("cp1252")))[-1] == ["Größe"]


@pytest.mark.parametrize(
    ("given", "encoding", "output"),
    [
        ('id,text\n007,"a, ""b""\nc"\n', "utf-8-sig", 'id,text,response,error|007,"a, ""b""\nc",ok,|'),
        ("text;net, EUR\ra, b;1,5", "utf-8-sig", "text;net, EUR;response;error|a, b;1,5;ok;|"),
        ("id\ttext\n1\t=A1;b,c\n", "utf-16", "id\ttext\tresponse\terror|1\t=A1;b,c\tok\t|"),
        ("sep=;\ntext\na,b\n", "utf-16", "sep=;|text;response;error|a,b;ok;|"),
        ("text\nyes, fine\n", "utf-8-sig", "text;response;error|yes, fine;ok;|"),
        ("Report;\n;\nid;text\n1;a\n;\n\n2;b\n", "utf-8-sig", "Report;|;|id;text;response;error|1;a;ok;|;||2;b;ok;|"),
        ("text,,x,x\na\nb,1,2,3,4\n", "utf-8-sig", "text,,x,x,,response,error|a,,,,,ok,|b,1,2,3,4,ok,|"),
        ('text,Error\n5" wide,\n', "utf-8-sig", 'text,Error,response,error_2|"5"" wide",,ok,|'),
    ],
)
def test_the_output_keeps_cells_and_delimiter(tmp_path: Path, given: str, encoding: str, output: str):
    assert written(table_of(tmp_path, given)) == output.replace("|", "\r\n").encode(encoding)


@pytest.mark.parametrize(
    ("value", "cell"),
    [
        *((text, f"'{text}") for text in ("=1+1", "+cmd", "- item", "@SUM(A1)", "\t=1", " \n=1", "＝1", "-1+A1")),
        ("\0=1", "'=1"),
        ('a";=1\r=2', 'a";=1\n=2'),
        ("-5", "-5"),
        (-1.5, "-1,5"),
        (["=a", True], '["=a", true]'),
        pytest.param("🙂" * 20_000, "🙂" * 16_383, id="too long"),
    ],
)
def test_a_response_is_one_cell_and_no_formula(tmp_path: Path, value: Any, cell: str):
    text = written(table_of(tmp_path, "id;text\n1;a\n"), value).decode("utf-8-sig")
    _, row = csv.reader(io.StringIO(text, newline=""), delimiter=";")
    assert row[2] == cell
    assert bool(row[3]) == (len(cell) > 100)


def test_a_response_is_no_formula_where_other_delimiters_split_too(tmp_path: Path):
    assert written(table_of(tmp_path, "id,text\n1,a\n"), "b;=1+1").endswith(b'1,a,"b;=1+1",\r\n')


@pytest.mark.parametrize(
    ("content", "options", "first", "said"),
    [
        ("Text,,\nid,shop,text\n1,a,b\n", {}, "1|a|b", "row 2 of in.csv is taken for the header, but row 1 also"),
        ("Column:,text\n\nid,shop,text\n1,a,b\n", {}, "1|a|b", "but row 1 also"),
        ("text\ntext\na\n", {}, "text", "but row 2 also"),
        (",text\n0,text\n", {}, "0|text", ""),
        ("Report\n\nid,text\n1,a\n", {}, "1|a", ""),
        ("Text,,\nid,shop,remark\n1,a,b\n", {}, "id|shop|remark", "may be a title"),
        ("id,remark\n1,text\n2,b\n", {}, "2|b", "the row above it is as full"),
        ("1,a\n2,b\n", {"prompt": "{#2}"}, "2|b", "--no-header"),
        ("Good, but late\nFine, thanks\n", {"has_header": False}, "Good| but late", "--delimiter tab"),
        ("Good, but late\nFine\nBad, sorry\n", {"has_header": False}, "Good| but late", "--delimiter tab"),
        ("a;1,5\nb;2,5\n", {"has_header": False}, "a|1,5", "also has commas"),
        ("1,a\n2,b\n3,b,c\n", {"has_header": False}, "1|a|", "more cells than the first row"),
        ("1,a\n2,b,c\n", {"has_header": False}, "1,a", "one column, but each row also has commas"),
        ("id,text\n1,a,b\n2,c,d\n", {}, "1|a|b", "line 2 of in.csv, like 1 more, has more cells"),
        ("text,stars\nGood, but late,\n", {}, "Good| but late|", "begins with a space"),
        ("id,text,note\n1,Good, but late\n2,a,\n", {}, "1|Good| but late", "line 2 of in.csv has a cell that begins"),
        ("id,text,note\n1,Bonn, Germany\n" + "2,a,\n" * 30, {}, "1|Bonn| Germany", "begins with a space"),
        ("id,text,note\n1,Smith, John\n" + "2,a,b\n" * 30, {}, "1|Smith| John", "begins with a space"),
        ("id,text,note\n1,Smith, John\n" + '2,"a, b",\n' * 30, {}, "1|Smith| John", "begins with a space"),
        ("id,text,note\n" + "1,Smith, John\n" * 30, {}, "1|Smith| John", "like 29 more, has a cell that begins"),
        ("text,stars,age\nSmith, John,5\n" + "a,4,30\n" * 30, {}, "Smith| John|5", "begins with a space"),
        ("id,text,stars\n1, Good,5\n" + "2,a,4\n" * 30, {}, "1| Good|5", ""),
        ("id,text,note\n1,Good, but late \n2,a,\n", {}, "1|Good| but late ", "begins with a space"),
        ("id,text, note\n1,Good, but late\n2,a,\n", {}, "1|Good| but late", "begins with a space"),
        ("1,Smith, John\n2,a,\n3,b,\n", {"has_header": False}, "1|Smith| John", "begins with a space"),
        ('id,text,note\n1, ," quoted"\n', {}, "1| | quoted", ""),
        ("id,text\n1, a\n2, b\n3, c\n", {}, "1| a", ""),
        ("text,sum,note\na,1,250,\nb,7,\nc,8,\n", {}, "a|1|250|", "line 2 of in.csv has more cells"),
        ("id,text,note\n1,a\n2,b\n3,c,d\n", {}, "1|a|", ""),
        ("id,text,note\n1,a\nb,c\n3,c,d\n", {}, "1|a|", "fewer cells"),
        ("id,text,note\n1,a\n2,b,c\n3,c,d\n", {}, "1|a|", "line 2 of in.csv has fewer cells"),
        ("id,text,\n1,Good, but late\n", {}, "1|Good| but late", "begins with a space"),
        ("id,text\n1,Good\nbut late\n", {}, "1|Good", "line 3 of in.csv has fewer cells"),
        ('id\ttext\n1\t"Best\n2\t27"\n', {}, "1|Best\n2\t27", "line 2 of in.csv opens a quote"),
        ('id,text\n1,"Best\n2,b\n3,27"\n', {}, "1|Best\n2,b\n3,27", "opens a quote"),
        ('id;text;n\n1;"a;5\n2;b\n3;c";3\n', {}, "1|a;5\n2;b\n3;c|3", "opens a quote"),
        ('id,text,n\n1,"a\nb",3\n', {}, "1|a\nb|3", ""),
        ("Text,Spring,\nNo,Shop,Review\n1,a,b\n", {}, "No|Shop|Review", "may be a title"),
        ('text\n"Best\n27"\n', {}, "Best\n27", "opens a quote"),
        ('id,text\n1,"Best" ever\n', {}, "1|Best ever", "quotation marks are lost"),
        ('id,text\n1,"Hello\nThanks, Bob"\n2,5" wide\n', {}, "1|Hello\nThanks, Bob", ""),
        ("id,text,\n1,a,\n2,b\n", {}, "1|a|", ""),
        ("id,text\n1,a,\n2,b,\n", {}, "1|a|", ""),
        ('id, text\n1, "a"\n', {}, "1|a", ""),
        ("text\ntext\na\n", {"header_row": 2}, "a", ""),
        ("Good, but late\n", {"has_header": False, "delimiter": "\t"}, "Good, but late", ""),
        ('id\ttext\n1\t"Best\n2\t27"\n', {"has_quotes": False}, '1|"Best', ""),
    ],
)
def test_only_an_ambiguous_table_has_a_doubt(tmp_path: Path, content: str, options: Any, first: str, said: str):
    table = table_of(tmp_path, content, **options)
    assert "|".join(cells_of(table)[0]) == first
    assert said in " ".join(map(str, table.doubts)) if said else table.doubts == []


def test_a_job_without_a_layout_keeps_the_header_with_which_it_started(tmp_path: Path):
    (tmp_path / COPY_NAME).write_bytes(b"Text,,\nid,shop,text\n1,a,b\n")
    job = TableJob(str(tmp_path), "in.csv", "", "utf-8", True, "{text}", (), False, "")
    assert [each.content for each in job.prompts()] == ["id", "1"]


def test_numbers_follow_the_decimal_mark_of_the_file(tmp_path: Path):
    assert written(table_of(tmp_path, "text;price\na;9.90\n"), 1.5).endswith(b"a;9.90;1.5;\r\n")


def test_json_lines_keep_their_text(tmp_path: Path):
    table = table_of(tmp_path, '{"n":1.10,"text":["é"]}\r\n\n{}'.encode("utf-16"), "in.jsonl")
    assert cells_of(table) == [["1.1", '["é"]'], ["", ""]]
    added = '"response": "=1", "error": null}\n'
    assert written(table, "=1").decode() == f'{{"n":1.10,"text":["é"], {added}{{{added}'


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("in.csv", 'id,text\n1,a\n2,"b\n3,c\n', "quote that opens in line 3"),
        ("in.csv", 'id,text\n1,"a\n2,"b"\n3,c\n', "quote that opens in line 2"),
        pytest.param(
            "in.csv", "ä\n".encode() * 9999 + b"\xe4\n", "line 10000 of in.csv is not valid utf-8", id="mixed"
        ),
        ("in.xlsx", b"PK\x03\x04\x14", "CSV UTF-8"),
        ("in.jsonl", '{"text": "a"}\n{"text"\n', "line 2 of in.jsonl is not JSON"),
        ("in.json", '[{"text": "a"}]', "not a JSON object"),
    ],
)
def test_a_damaged_file_is_refused(tmp_path: Path, name: str, content: str | bytes, said: str):
    with pytest.raises(BadInput, match=said):
        table_of(tmp_path, content, name)


COLUMNS = ["Review ", "net, EUR", "x", "x", ""]


@pytest.mark.parametrize(
    ("prompt", "filled"),
    [
        ("{review} for {net, EUR}", "{x} for 2"),
        ("{#4}{#5}", "45"),
        ('{"a": {"b": "{review}"}} {} {yes|no} \\d{4}', '{"a": {"b": "{x}"}} {} {yes|no} \\d{4}'),
        ("{{name}} { Review }", "{name} {x}"),
    ],
)
def test_placeholders_are_filled_once_and_other_braces_stay(prompt: str, filled: str):
    assert PromptTemplate(prompt, COLUMNS).fill(["{x}", "2", "3", "4", "5"]) == filled


@pytest.mark.parametrize(
    ("text", "is_doubtful"),
    [
        *((each, True) for each in ("{Customer's view}", "{Q2: Why?}", "{2024}", '{Is it "good"?}', '{"review"}')),
        *((each, True) for each in ("{{review}}", "{review", "review}", "[Review]", "$review", "｛review｝")),
        *((each, False) for each in ('{"a": 1}', "{'a': 1}", "{}", "{...}", "\\d{4}", "{{name}}", "the review")),
        *((each, False) for each in ("{yes|no}", "{mood: text, stars: number}", "<review>a</review>")),
    ],
)
def test_what_resembles_a_placeholder_is_one_doubt(text: str, is_doubtful: bool):
    assert len(PromptTemplate(f"{{#2}} {text}", COLUMNS).doubts) == is_doubtful


@pytest.mark.parametrize(
    ("prompt", "said"),
    [
        ("{reveiw}", "Write {Review }"),
        ("{review} {net, EURO}", "Write {net, EUR}"),
        ("{review} {#6}", "no such column"),
        ("{x}", "{#3} or {#4}"),
        ("{{review}}", "no placeholder"),
    ],
)
def test_a_wrong_placeholder_is_explained(prompt: str, said: str):
    with pytest.raises(BadInput) as caught:
        PromptTemplate(prompt, COLUMNS)
    assert said in str(caught.value)


@pytest.mark.parametrize(
    ("rows", "prompt", "skipped", "said"),
    [
        (";kg a;1 b;2.5", "{n}", (), "row 2 of in.csv looks like units"),
        (";$ a;1 b;2.5", "{n}", (), "--skip-row 2"),
        (";kg a;1 b;2.5", "{name}", (), ""),
        ("a;n/a c;1 e;2", "{name}", (), ""),
        ("a;1.000,5 b;2 Summe:;1.002,50", "{name}", (4,), ""),
        ("a;4 b;-1 Subtotal;3 c;5 d;1 Subtotal;6 Total;$9", "{n}", (4, 7, 8), ""),
        ("a;1 b;2 Total;4", "{name}", (), "row 4 of in.csv looks like totals"),
        ("a;1 b;2 Total;4 Shop;", "{name}", (), "row 4 of in.csv looks like totals"),
        ("a;1 b;2 ;3", "{n}", (), "looks like totals"),
        ("a;1 Total;7 b;2", "{name}", (), ""),
        ("a;1 b;2 Total-Oil;3 c;4", "{name}", (), ""),
        ("a;1 b;2 Totally;3", "{name}", (), ""),
    ],
)
def test_totals_are_skipped_if_they_add_up(tmp_path: Path, rows: str, prompt: str, skipped: Any, said: str):
    (tmp_path / COPY_NAME).write_text("\n".join(["name;n", *rows.split()]), encoding="utf-8")
    job = TableJob(str(tmp_path), "in.csv", "", "utf-8", True, prompt, (), False, "")
    assert checked_table(job, doubts := list[BadInput]()).skipped_rows == skipped
    assert [said in str(each) for each in doubts] == [True] * bool(said)


PEOPLE = "name,town,age\nAnna,Bonn,31\nBen,Kiel,45\nCleo,Ulm,27\n"


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        (PEOPLE + "Source: the register,,", "5"),
        (PEOPLE + "\nAges are those of last May.,,\n*,estimated,", "6 7"),
        (PEOPLE + "All ages were taken from the register in May.,,", "5"),
        ("review\ngood\nbad\n\nNote: two are missing", "5"),
        (PEOPLE + "\n1. Estimated,,\n2. Revised,,", "6 7"),
        (PEOPLE + "\n以上数据均为初步统计结果仅供参考,,", "6"),
        (PEOPLE + "Page 1 of 1,,", "5"),
        ("q1,q2\nWhich number?,What do you think?\n" + "".join(f"{n},good\n" for n in range(5)), "2"),
        (PEOPLE + PEOPLE, "5"),
        (PEOPLE + "\nPets,,\npet,owner,weight\nRex,Anna,9", "6 7"),
        ("name,sales,\n,2025,2026\nAnna,1,2\nBen,3,4", "2"),
        ("name,address,address\nname,town,street\nAnna,Bonn,Ring\nBen,Kiel,Quay", "2"),
        ("q1,q2\nYour age?,Your rent?\nid_age,id_rent\n31,900\n45,700", "2 3"),
        (PEOPLE + "Dan van der Berg,,\nEve,,", ""),
        (PEOPLE + "\nDan,Jena,unknown", "6"),
        (PEOPLE + "Confidential,,", "5"),
        (PEOPLE + "* Translated by hand.,,\nDan,Jena,50\nEve,Hof,61", "5"),
        (PEOPLE + ",Former tenants,\nDan,Jena,50\nEve,Hof,61", "5"),
        ("sku,name\na,Lamp\nb,Desk\nc,Sofa\n\nstore,city\nNorth,Leeds", "6"),
        ("sku,name\na,Lamp\n* Sold out,\nb,Desk\nc,Sofa", "3"),
        (PEOPLE.replace("\n", "\n\n"), ""),
        (PEOPLE + "Dan,,50\nEve,Hof,\n" + "Gus,Ulm,9\n" * 20, ""),
        ("id,town,age\n1,,\n" + "2,Ulm,9\n" * 20, ""),
        ("review\ngood\nbad\n\nfine", ""),
        ("review,label\ngood,1\nbad,0\nnot good at all,", ""),
        ("review,label\ngood,1\nbad,\nfine,\n*** would buy it again,", ""),
        ("word\nname\nword\nNote: a word", ""),
        ("name,n,m\nAnna,**,**\nBen,**,**\nCleo,1,2\nDan,3,4", ""),
    ],
)
def test_footnotes_and_further_headers_are_a_doubt(tmp_path: Path, text: str, numbers: str):
    (tmp_path / COPY_NAME).write_text(text, encoding="utf-8")
    job = TableJob(str(tmp_path), "in.csv", "", "utf-8", True, "{#1}" + "{#2}" * ("," in text), (), False, "")
    job = replace(job, layout=TableLayout(header_row=1))
    assert checked_table(job, doubts := list[BadInput]()).skipped_rows == ()
    assert re.findall(r"--skip-row (\d+)", " ".join(map(str, doubts))) == numbers.split()
    checked_table(replace(job, skipped_rows=tuple(map(int, numbers.split()))), doubts := list[BadInput]())
    assert not doubts


@pytest.mark.parametrize(
    ("schema", "said"),
    [
        ("{type: object}", "not JSON"),
        ("missing.json", "cannot be read"),
        ('{"topic": "string"}', "neither a type nor properties"),
        ('{"properties": {"a": {"type": "strng"}}}', "cannot be used"),
        ('{"properties": {"a": {}}, "required": ["b"]}', "requires 'b'"),
        ('{"properties": {"a": {"type": "array", "uniqueItems": "yes"}}}', "that keyword"),
    ],
)
def test_a_bad_schema_is_refused(schema: str, said: str):
    with pytest.raises(BadInput, match=said):
        read_schema(schema)


def test_a_stored_job_without_a_layout_keeps_its_rows(tmp_path: Path):
    """Release 0.8.0 took this title for the header, and its results are numbered by those rows."""
    directory = new_directory(tmp_path)
    (directory / COPY_NAME).write_text("Text,,\n,,\nNo,Shop,Text\n1,North,Good\n", encoding="utf-8")
    record = asdict(TableJob(str(directory), "in.csv", "", "utf-8", True, "{text}", (), False, ""))
    del record["layout"], record["members"], record["is_workbook"]
    (directory / "job.json").write_text(json.dumps(record), encoding="utf-8")
    (job,) = stored_jobs(tmp_path)
    assert [each.content for each in job.prompts()] == ["No", "1"]
