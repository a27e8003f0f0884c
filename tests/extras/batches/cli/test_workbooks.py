"""Workbooks as the input and the output of a batch. They are parsed in the real confined process."""

from __future__ import annotations

import csv
import io
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.extras.batches.cli.tables import RowResult, TableLayout
from meshinfer.extras.batches.cli.workbook_table import WorkbookTable, store_sheet
from meshinfer.extras.documents import workbook_process
from tests.extras.batches.cli.test_tables import cells_of
from tests.extras.batches.cli.workbooks import ods, xlsx, zipped
from tests.outside_tools import installed_packages, required_program

RESPONSE = "=1+1\n  <a>\t_x0041_ 🙂"


@pytest.fixture(scope="module", autouse=True)
def _one_process() -> Iterator[None]:
    """Starting a process for each file would take most of the time."""
    parser = workbook_process.WorkbookFile(b"", "")._parser
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(workbook_process, "Parser", lambda *_: parser)
        yield


def table_of(directory: Path, file: bytes, sheet: str = "") -> WorkbookTable:
    (copy := directory / "input").write_bytes(file)
    notes = store_sheet(copy, "in", sheet, {"text"}, TableLayout())
    table = WorkbookTable(copy, "in", {"text"}, TableLayout(), has_header=True)
    table.notes += notes
    return table


def written(table: WorkbookTable, response: Any = RESPONSE) -> bytes:
    results = (RowResult({"response": response, "n": number}) for number, _ in zip(count(1), table.rows()))
    table.write(file := io.BytesIO(), ["response", "n"], results)
    return file.getvalue()


def test_excel_cells_are_read_as_displayed_and_get_results_beside_them(tmp_path: Path):
    sheet = """<sheetData>
    <row r="1"><c r="A1" t="str"><v>Text</v></c></row>
    <row r="3"><c r="A3" t="str"><v>team</v></c><c t="str"><v>text</v></c><c t="str"><v>more</v></c></row>
    <row><c s="2" t="str"><v>Sales</v></c><c s="1"><v>46085</v></c><c><f>1+1</f></c><c r="E4" s="1"/></row>
    <row hidden="1"><c r="B5" t="inlineStr"><is><r><t>10</t></r><r><rPr><vertAlign val="superscript"/></rPr><t>3</t></r>
    <rPh><t>hint</t></rPh></is></c><c t="b"><f>1=1</f><v>1</v></c></row></sheetData><autoFilter ref="A3:C5"/>
    <mergeCells><mergeCell ref="A1:C1"/><mergeCell ref="A4:A9"/></mergeCells>"""
    table = table_of(tmp_path, xlsx(Data=sheet))
    rows = [["~~Sales~~", "4-Mar-26", ""], ["~~Sales~~", "10^3", "TRUE"]]
    assert cells_of(table) == rows
    assert all(each in " ".join(table.notes) for each in ("in row 3", "read too: 1"))
    assert ["formula in C4" in each.what for each in table.uncomputed_in([2], ())] == [True]
    assert table.uncomputed_in([0, 1], ()) == table.uncomputed_in([2], [4]) == []
    result = written(table)
    assert cells_of(table_of(tmp_path, result)) == [[*rows[0], RESPONSE, "1", ""], [*rows[1], RESPONSE, "2", ""]]
    saved = zipfile.ZipFile(io.BytesIO(result)).read("xl/Data.xml")
    assert (saved.count(b"<f>"), b'<autoFilter ref="A3:F5"/>' in saved) == (2, True)


def test_the_totals_row_of_an_excel_table_is_neither_read_nor_written(tmp_path: Path):
    file = io.BytesIO(xlsx(Data=[["text"], ["a"], ["b"], ["Count"]]))
    with zipfile.ZipFile(file, "a") as archive:
        relation = '<Relationship Id="t" Type="x/table" Target="table.xml"/>'
        archive.writestr("xl/_rels/Data.xml.rels", f"<Relationships>{relation}</Relationships>")
        columns = '<tableColumns><tableColumn id="1" name="text" totalsRowLabel="Count"/></tableColumns>'
        archive.writestr(
            "xl/table.xml", f'<table ref="A1:A4" totalsRowCount="1"><autoFilter ref="A1:A3"/>{columns}</table>'
        )
    table = table_of(tmp_path, file.getvalue())
    assert [*table.rows()] == [(2, ["a"]), (3, ["b"])]
    # Release 0.9.0 stored no totals rows, so its jobs have a result for this one.
    stored = tmp_path / "sheet.json"
    stored.write_text(stored.read_text(encoding="ascii").replace(', "totals_rows": [3]', ""), encoding="ascii")
    earlier = WorkbookTable(tmp_path / "input", "in", {"text"}, TableLayout(), has_header=True)
    assert len(cells_of(earlier)) == 3
    for result in (zipfile.ZipFile(io.BytesIO(written(each))) for each in (table, earlier)):
        assert (b'"B3"' in result.read("xl/Data.xml"), b'"B4"' in result.read("xl/Data.xml")) == (True, False)
        assert b'ref="A1:D4" totalsRowCount="1"><autoFilter ref="A1:D3"' in result.read("xl/table.xml")


def test_repeated_rows_and_cells_get_their_own_results(tmp_path: Path):
    empty = '<t:table-cell t:number-columns-repeated="16382"/>'
    sheet = f"""<t:table-row><t:table-cell><p>text</p></t:table-cell></t:table-row>
    <t:table-row t:number-rows-repeated="2"><t:table-cell t:number-columns-repeated="2">
    <o:annotation><p>comment</p></o:annotation><p>a<s/>b</p></t:table-cell>{empty}</t:table-row>
    <t:table-row><t:table-cell o:value="-3"><p>3.00</p></t:table-cell></t:table-row>
    <t:table-row t:number-rows-repeated="1048572">{empty}</t:table-row>"""
    table = table_of(tmp_path, written(table_of(tmp_path, ods(sheet))))
    assert table.columns == ["text", "", "response", "n", "error"]
    assert [row[:4] for row in cells_of(table)] == [
        ["a b", "a b", RESPONSE, "1"],
        ["a b", "a b", RESPONSE, "2"],
        ["-3.00", "", RESPONSE, "3"],
    ]


def test_a_text_with_the_wrong_type_is_read(tmp_path: Path):
    sheet = '<sheetData><row><c><v>text</v></c></row><row><c t="inlineStr"><v>007</v></c></row></sheetData>'
    assert cells_of(table_of(tmp_path, xlsx(Data=sheet))) == [["007"]]


def test_a_response_that_exceeds_a_cell_is_marked(tmp_path: Path):
    result = written(table_of(tmp_path, xlsx(Data=[["text"], ["a"]])), "\0\ud800" + "b" * 40_000)
    ((_, response, _, error),) = cells_of(table_of(tmp_path, result))
    assert (len(response), error[:3]) == (32_767, "cut")


@pytest.mark.parametrize(("sheet", "cell"), [("", "c"), ("hidden", "a"), ("2", "b"), ("Last", "d")])
def test_the_first_visible_sheet_with_the_columns_is_the_default(tmp_path: Path, sheet: str, cell: str):
    file = xlsx(Hidden=[["text"], ["a"]], Cover=[["about"], ["b"]], Data=[["text"], ["c"]], Last=[["text"], ["d"]])
    table = table_of(tmp_path, file, sheet)
    assert (cells_of(table), "not 'Cover' and 'Last'" in " ".join(table.notes)) == ([[cell]], not sheet)


MANY_CELLS = '<t:table-row t:number-rows-repeated="99"><t:table-cell t:number-columns-repeated="16000"/>'


@pytest.mark.parametrize(
    ("file", "sheet", "said"),
    [
        (xlsx(Data=[["text"]]), "Other", "one of 'Data'"),
        (xlsx(Data="<sheetData>"), "", "is damaged"),
        (zipped({"a.txt": ""}), "", "not in a format"),
        (b"\xd0\xcf\x11\xe0" + "EncryptedPackage".encode("utf-16-le"), "", "password"),
        (ods(f"{MANY_CELLS}<t:table-cell><p>a</p></t:table-cell></t:table-row>"), "", "more than 1,000,000 cells"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unusable_workbook_is_refused(tmp_path: Path, file: bytes, sheet: str, said: str):
    with pytest.raises(BadInput, match=said):
        table_of(tmp_path, file, sheet)


OPENPYXL = """
import datetime, sys
sys.path.insert(0, sys.argv[1])
import openpyxl
book = openpyxl.Workbook()
sheet = book.active
sheet.append(["Report"])
sheet.append(["team", "text", "date", "share", "code", "sum"])
sheet.append(["Sales", "Größe\\npasst", datetime.date(2026, 3, 4), 0.256, 7, "=E3*2"])
sheet.append([None, "=no formula", datetime.date(2026, 12, 1), -1, 12, "=E4*2"])
sheet["B4"].data_type = "s"
for column, code in zip("CDE", ("dd.mm.yyyy", "0.0%", "000")):
    for cell in sheet[column]:
        cell.number_format = code
sheet.merge_cells("A1:F1")
sheet.merge_cells("A3:A4")
sheet.auto_filter.ref = "A2:F4"
book.save(sys.argv[2])
"""


@pytest.mark.slow
@pytest.mark.parametrize("saved_as", ["", "xlsx", "ods"])
def test_libreoffice_shows_the_same_cells_and_the_results(tmp_path: Path, saved_as: str):
    def converted(file: Path, target: str) -> Path:
        profile, folder = f"-env:UserInstallation={(tmp_path / 'profile').as_uri()}", tmp_path / target[:3]
        command = [required_program("soffice"), profile, "--headless", "--convert-to", target, "--outdir", folder, file]
        subprocess.run(command, check=True, capture_output=True)
        return folder / f"{file.stem}.{target.partition(':')[0]}"

    def shown(file: Path) -> list[list[str]]:
        with converted(file, "csv:Text - txt - csv (StarCalc):44,34,76").open(encoding="utf-8", newline="") as text:
            return [*csv.reader(text)]

    file = tmp_path / "in.xlsx"
    subprocess.run([sys.executable, "-c", OPENPYXL, installed_packages("openpyxl"), file], check=True)
    file = converted(file, saved_as) if saved_as else file
    table = table_of(tmp_path, file.read_bytes())
    assert cells_of(table) == [
        ["Sales", "Größe\npasst", "04.03.2026", "25.6%", "007", "14" if saved_as else ""],
        ["Sales", "=no formula", "01.12.2026", "-100.0%", "012", "24" if saved_as else ""],
    ]
    (result := file.with_stem("out")).write_bytes(written(table, "=1+1\n  <a> 🙂"))
    added = [["", "", ""], ["response", "n", "error"], *(["=1+1\n  <a> 🙂", number, ""] for number in "12")]
    assert shown(result) == [before + after for before, after in zip(shown(file), added, strict=True)]
