"""Reads the cells of an OpenDocument workbook. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from meshinfer.extras.documents.marks import marked
from meshinfer.extras.documents.number_formats import displayed
from meshinfer.extras.documents.office_package import (
    Element,
    OfficePackage,
    attribute,
    labelled,
    local_name,
    text_slots,
)
from meshinfer.extras.documents.open_elements import (
    OFFICE,
    PLAIN,
    TABLE,
    TEXT,
    UNSHOWN,
    OpenStyles,
    count_in,
    field_text,
    form_controls,
    mark_text,
    paragraph_text,
    paragraph_texts,
    restore_sign,
)
from meshinfer.extras.documents.sheets import (
    MAX_COLUMNS,
    MAX_ROWS,
    SheetCells,
    WantedRows,
    all_rows,
    cell_name,
)


def open_sheets(package: OfficePackage, name: str, wanted: WantedRows = all_rows) -> Iterator[SheetCells]:
    """Read the sheets of an OpenDocument workbook row by row. Raises BadInput if a size limit is exceeded."""
    styles: OpenStyles | None = None
    sheet, row, number = SheetCells(name, ""), 0, 1
    defaults: list[str] = []  # the style of each column's cells
    controls: dict[str, Element] = {}
    for each in package.streamed("content.xml", "table", "table-column", "table-row", "forms"):
        table = each if local_name(each) == "table" else next(each.iterancestors("{*}table"), None)
        if table is None or local_name(table.getparent()) != "spreadsheet":
            continue
        styles = styles or OpenStyles(package.root("styles.xml"), each.getroottree().getroot())
        sheet.name = table.get(f"{TABLE}name") or f"Sheet{number}"
        is_hidden = each.get(f"{TABLE}visibility", "visible") != "visible"
        match local_name(each):
            case "forms":
                controls = form_controls(each)
            case "table-column":
                count = min(count_in(each.get(f"{TABLE}number-columns-repeated")), MAX_COLUMNS - len(defaults))
                sheet.hidden_columns.update(range(len(defaults), len(defaults) + count * is_hidden))
                defaults += [each.get(f"{TABLE}default-cell-style-name", "")] * count
            case "table-row":
                rows = range(row, row := min(row + count_in(each.get(f"{TABLE}number-rows-repeated")), MAX_ROWS))
                if rows := range(rows.start, min(rows.stop, wanted(sheet.name))):
                    _read_row(each, rows, sheet, styles, defaults, controls)
                sheet.hidden_rows.update(rows if is_hidden and rows.start in sheet.rows else ())
                each.clear()
            case _:
                mark_text(each, styles, PLAIN)
                entries = [field_text(control, controls) for control in each.iter("{*}control")]
                sheet.notes += labelled(f"text box on {sheet.name}", [*paragraph_texts(each), *entries])
                others = (getattr(*slot).strip() for slot in text_slots(each, ("p", "h", *UNSHOWN)))
                sheet.notes += labelled("other text", others)
                rules = (attribute(rule, "apply-style-name") for rule in each.iter("{*}condition"))
                sheet.has_strike_rules = any(map(styles.is_struck_cell, rules))
                sheet.is_hidden = styles.properties("table", attribute(each, "style-name")).get("display") == "false"
                yield sheet
                sheet, row, number, defaults = SheetCells(name, ""), 0, number + 1, []


def _read_row(
    cells: Element,
    rows: range,
    sheet: SheetCells,
    styles: OpenStyles,
    defaults: list[str],
    controls: Mapping[str, Element],
) -> None:
    end = 0
    for cell in cells:
        columns = range(end, end := min(end + count_in(cell.get(f"{TABLE}number-columns-repeated")), MAX_COLUMNS))
        if not (columns and (len(cell) or cell.get(f"{OFFICE}value-type"))):
            if columns and cell.get(f"{TABLE}formula"):
                sheet.add_uncomputed(rows.start, columns.start)
            continue
        sheet.width = max(sheet.width, columns.stop)
        style = cell.get(f"{TABLE}style-name") or cells.get(f"{TABLE}default-cell-style-name")
        look = styles.look("table-cell", style or "".join(defaults[columns.start : columns.start + 1]), PLAIN)
        if cell.get(f"{OFFICE}value", "").startswith("-"):
            restore_sign(cell)
        lines: list[str] = []
        for each in cell:
            if len(each) or look is not PLAIN:
                mark_text(each, styles, look)
            if each.tag == f"{TEXT}p":
                lines.append(paragraph_text(each))
            elif local_name(each) == "annotation":
                place = f"{sheet.name}!{cell_name(rows.start, columns.start)}"
                sheet.notes += labelled(f"comment on {place}", [" ".join(paragraph_texts(each))])
            elif local_name(each) == "control":
                lines.append(field_text(each, controls))
            elif "drawing" in each.tag:
                sheet.notes += labelled(f"text box on {sheet.name}", paragraph_texts(each))
            else:
                lines.append(" ".join(paragraph_texts(each)) or paragraph_text(each))
        text = "\n".join(lines) if lines else marked(_stored(cell), look)
        for row in rows if text.strip() else ():
            for column in columns:
                sheet.add(row, column, text)
        height, width = (cell.get(f"{TABLE}number-{each}-spanned") for each in ("rows", "columns"))
        if height or width:
            down, across = (
                range(rows.start, rows.start + count_in(height)),
                range(columns.start, columns.start + count_in(width)),
            )
            sheet.merges.append((down, across))


def _stored(cell: Element) -> str:
    """Format a cell's stored value, for a cell that has no displayed text."""
    kind = cell.get(f"{OFFICE}value-type")
    value = cell.get(f"{OFFICE}{kind}-value") or cell.get(f"{OFFICE}value", "")
    with suppress(ValueError):
        value = f"{displayed(float(value) * 100, 'General')}%" if kind == "percentage" else value
    return f"{value} {cell.get(f'{OFFICE}currency', '')}"
