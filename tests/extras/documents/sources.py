"""The sources from which LibreOffice and Chromium write the tests' documents."""

from __future__ import annotations

from collections.abc import Sequence

from tests.extras.documents.producers import flat_odf

ROWS = (
    ("Date", "Text", "Debit", "Credit", "Balance"),
    ("2 May", "Rent for the flat", "950.00", "", "1,050.00"),
    ("3 May", "Salary", "", "2,400.00", "3,450.00"),
    ("4 May", "Shop", "7.10", "", "3,442.90"),
    ("5 May", "Refund", "", "70.00", "3,512.90"),
)


def _table(rows: tuple[tuple[str, ...], ...]) -> str:
    cells = ("".join(f"<table:table-cell><text:p>{cell}</text:p></table:table-cell>" for cell in row) for row in rows)
    lines = "".join(f"<table:table-row>{each}</table:table-row>" for each in cells)
    return f'<table:table><table:table-column table:number-columns-repeated="{len(rows[0])}"/>{lines}</table:table>'


LETTER = flat_odf(
    "text",
    f"""<text:h text:outline-level="1">Lease</text:h>
    <text:p>Paweł Dąbrowski pays 950 EUR.<text:note text:note-class="footnote"><text:note-citation>1</text:note-citation>
    <text:note-body><text:p>Heating is extra.</text:p></text:note-body></text:note></text:p>
    <text:p>发票总金额</text:p><text:p>مرحبا بالعالم</text:p>{_table(ROWS)}
    <text:p>The area is 10<text:span text:style-name="raised">2</text:span> metres.</text:p>
    <text:p><office:annotation><dc:creator>Landlord</dc:creator><text:p>Ask about pets.</text:p></office:annotation>Signed.</text:p>
    <text:p><draw:frame text:anchor-type="as-char" svg:width="6cm"><draw:text-box fo:min-height="1cm">
    <text:p>Keys are with the caretaker.</text:p></draw:text-box></draw:frame></text:p>""",
    """<office:automatic-styles><style:style style:name="raised" style:family="text">
    <style:text-properties style:text-position="super 58%"/></style:style>
    <style:page-layout style:name="sheet"><style:page-layout-properties fo:margin="2cm"/></style:page-layout>
    </office:automatic-styles><office:master-styles><style:master-page style:name="Standard" style:page-layout-name="sheet">
    <style:header><text:p>Reference 4711</text:p></style:header><style:footer><text:p>Account 0815</text:p></style:footer>
    </style:master-page></office:master-styles>""",
)


def _cell(kind: str, value: str = "", more: str = "") -> str:
    if kind == "string":
        return f'<table:table-cell office:value-type="string">{more}<text:p>{value}</text:p></table:table-cell>'
    name = "date-value" if kind == "date" else "value"
    return f'<table:table-cell office:value-type="{kind}" office:{name}="{value}" {more}/>'


_EMPTY = "<table:table-cell/>"
_NOTE = "<office:annotation><text:p>Paid in cash.</text:p></office:annotation>"
WORKBOOK = flat_odf(
    "spreadsheet",
    f"""<table:table table:name="Rent">
    <table:table-row>{"".join(_cell("string", name) for name in ("Date", "Debit", "Credit", "Share"))}</table:table-row>
    <table:table-row>{_cell("date", "2026-05-02", 'table:style-name="day"')}{_cell("float", "950.5")}{_EMPTY}
    {_cell("percentage", "0.25", 'table:style-name="share"')}</table:table-row>
    <table:table-row table:visibility="collapse">{_cell("string", "Hidden")}{_cell("float", "1")}</table:table-row>
    <table:table-row>{_cell("string", "Twice", _NOTE)}{_EMPTY}<table:table-cell table:formula="of:=[.B2]*2"/></table:table-row>
    </table:table>
    <table:table table:name="Tenants"><table:table-row>{_cell("string", "Zoë")}{_cell("float", "-500", 'table:style-name="debit"')}</table:table-row></table:table>""",
    """<office:automatic-styles><number:date-style style:name="ymd"><number:year number:style="long"/>
    <number:text>-</number:text><number:month number:style="long"/><number:text>-</number:text>
    <number:day number:style="long"/></number:date-style>
    <number:percentage-style style:name="percent"><number:number number:decimal-places="0" number:min-integer-digits="1"/>
    <number:text>%</number:text></number:percentage-style>
    <number:number-style style:name="plain"><number:number number:decimal-places="0" number:min-integer-digits="1"/></number:number-style>
    <number:number-style style:name="red"><style:text-properties fo:color="#ff0000"/>
    <number:number number:decimal-places="0" number:min-integer-digits="1"/>
    <style:map style:condition="value()&gt;=0" style:apply-style-name="plain"/></number:number-style>
    <style:style style:name="debit" style:family="table-cell" style:data-style-name="red"/>
    <style:style style:name="day" style:family="table-cell" style:data-style-name="ymd"/>
    <style:style style:name="share" style:family="table-cell" style:data-style-name="percent"/></office:automatic-styles>""",
)


def _frame(top_cm: int, content: str) -> str:
    return f'<draw:frame svg:x="2cm" svg:y="{top_cm}cm" svg:width="22cm" svg:height="2cm">{content}</draw:frame>'


def _box(top_cm: int, text: str) -> str:
    return _frame(top_cm, f"<draw:text-box><text:p>{text}</text:p></draw:text-box>")


SLIDES = flat_odf(
    "presentation",
    f"""<draw:page>{_box(1, "Plan for 2027")}{_box(4, "Revenue grows by 12 %")}<presentation:notes>
    <draw:frame presentation:class="notes" svg:width="9cm" svg:height="3cm"><draw:text-box><text:p>Speak slowly.</text:p></draw:text-box></draw:frame>
    </presentation:notes></draw:page><draw:page>{_box(1, "Figures")}{_frame(4, _table(ROWS))}</draw:page>""",
)


_LOOKS = "".join(
    f'<style:style style:name="{name}{suffix}" style:family="{family}"><style:text-properties {look}/></style:style>'
    for name, look in {
        "struck": 'style:text-line-through-style="solid" style:text-line-through-type="single"',
        "raised": 'style:text-position="super 58%"',
        "hidden": 'text:display="none"',
    }.items()
    for suffix, family in (("", "text"), ("-cell", "table-cell"))
)
_STRUCK = '<text:span text:style-name="struck">Desks</text:span>'
_POWER = '10<text:span text:style-name="raised">3</text:span> litres'
ROSTER = (("Team", "Role"), ("Sales", "Buyer"), ("[merged: Sales]", "Clerk"), ("", "Guest"))
_ROSTER = f"""<table:table-row>{_cell("string", "Team")}{_cell("string", "Role")}</table:table-row>
    <table:table-row><table:table-cell office:value-type="string" table:number-rows-spanned="2"><text:p>Sales</text:p>
    </table:table-cell>{_cell("string", "Buyer")}</table:table-row>
    <table:table-row><table:covered-table-cell/>{_cell("string", "Clerk")}</table:table-row>
    <table:table-row>{_EMPTY}{_cell("string", "Guest")}</table:table-row>"""
_ROSTER_TABLE = (
    f'<table:table table:name="March"><table:table-column table:number-columns-repeated="2"/>{_ROSTER}</table:table>'
)
_CLAUSES = """<text:list-style style:name="clauses">
    <text:list-level-style-number text:level="1" style:num-format="1" style:num-suffix="."/>
    <text:list-level-style-number text:level="2" style:num-format="1" text:display-levels="2"/></text:list-style>
    <text:list-style style:name="done"><text:list-level-style-bullet text:level="1" text:bullet-char="☑"/></text:list-style>"""


def _items(*texts: str) -> str:
    return "".join(f"<text:list-item><text:p>{text}</text:p></text:list-item>" for text in texts)


_DONE = f'<text:list text:style-name="done">{_items("Keys")}</text:list>'
MARKED_TEXT = flat_odf(
    "text",
    f"""<text:tracked-changes><text:changed-region text:id="cut"><text:deletion><office:change-info>
    <dc:creator>Landlord</dc:creator><dc:date>2026-05-02T10:00:00</dc:date></office:change-info><text:p>Withdrawn</text:p>
    </text:deletion></text:changed-region></text:tracked-changes>
    <text:p>Order {_STRUCK} and {_POWER}<text:change text:change-id="cut"/>.</text:p>
    <text:p>Offer <text:span text:style-name="hidden">at most 900</text:span> today.</text:p>
    <text:list text:style-name="clauses"><text:list-item><text:p>Rent</text:p>
    <text:list>{_items("Amount", "Due date")}</text:list></text:list-item>{_items("Notice")}</text:list>
    <text:p>Handed over:</text:p>{_DONE}{_ROSTER_TABLE}""",
    f"<office:automatic-styles>{_LOOKS}{_CLAUSES}</office:automatic-styles>",
)
MARKED_WORKBOOK = flat_odf(
    "spreadsheet",
    f"""{_ROSTER_TABLE}<table:table table:name="Orders">
    <table:table-row>{_cell("string", _STRUCK)}{_cell("float", "900", 'table:style-name="struck-cell"')}</table:table-row>
    <table:table-row>{_cell("string", _POWER)}</table:table-row></table:table>""",
    f"<office:automatic-styles>{_LOOKS}</office:automatic-styles>",
)
MARKED_SLIDES = flat_odf(
    "presentation",
    f"""<draw:page draw:master-page-name="Default">{_box(1, f"Order {_STRUCK} and {_POWER}.")}{_frame(4, _ROSTER_TABLE)}
    {_frame(12, f"<draw:text-box>{_DONE}</draw:text-box>")}
    {_frame(15, f'<draw:text-box><text:list text:style-name="clauses">{_items("Rent", "Notice")}</text:list></draw:text-box>')}
    </draw:page><draw:page draw:style-name="skipped">{_box(1, "Spare")}</draw:page>""",
    f"""<office:styles/><office:automatic-styles>{_LOOKS}{_CLAUSES}<style:style style:name="skipped" style:family="drawing-page">
    <style:drawing-page-properties presentation:visibility="hidden"/></style:style>
    <style:page-layout style:name="wide"><style:page-layout-properties fo:page-width="28cm" fo:page-height="21cm"/></style:page-layout>
    </office:automatic-styles><office:master-styles><style:master-page style:name="Default" style:page-layout-name="wide">
    {_box(18, "Confidential").replace(" svg:x", ' draw:layer="backgroundobjects" svg:x')}</style:master-page></office:master-styles>""",
)
CHECKLIST = flat_odf(
    "spreadsheet",
    f"""<table:table><table:table-row>{_cell("float", "1", 'table:style-name="rule"')}</table:table-row></table:table>""",
    f"""<office:styles>{_LOOKS}</office:styles><office:automatic-styles><style:style style:name="rule" style:family="table-cell">
    <style:map style:condition="cell-content()=1" style:apply-style-name="struck-cell"/></style:style></office:automatic-styles>""",
)


def html_table(rows: Sequence[Sequence[str]], attributes: str = "") -> str:
    """Numbers are right-aligned under centred headers."""
    head = "".join(f"<th>{cell}" for cell in rows[0])
    body = (
        "".join(f"<td align={'right' if at > 1 else 'left'}>{cell}" for at, cell in enumerate(row)) for row in rows[1:]
    )
    return f"<table {attributes}><tr>{head}{''.join(f'<tr>{row}' for row in body)}</table>"


def rows_in(text: str) -> tuple[tuple[str, ...], ...]:
    """The rows of the Markdown tables in a text."""
    lines = (line for line in text.splitlines() if line.startswith("|") and "---" not in line)
    return tuple(tuple(cell.strip() for cell in line[1:-1].split("|")) for line in lines)
