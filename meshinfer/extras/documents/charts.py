"""Converts the values that an Office Open XML chart stores to a Markdown table. Pure."""

from __future__ import annotations

from contextlib import suppress

from meshinfer.extras.documents.number_formats import displayed
from meshinfer.extras.documents.office_package import Element, attribute, is_on, local_name, paragraphs
from meshinfer.extras.documents.sheets import markdown_table

_SYSTEM_DATE = "m/d/yyyy"
"""The format code that a chart stores to mean the date format of the user's region."""


def chart_text(root: Element) -> str:
    """The chart's titles, and a table for each set of series with the same categories."""
    is_1904 = is_on(root.find("{*}date1904"))
    axis = attribute(root.find(".//{*}dateAx/{*}numFmt"), "formatCode")
    tables: dict[tuple[tuple[int, str], ...], list[tuple[str, dict[int, str]]]] = {}
    for series in root.iter("{*}ser"):
        found = {local_name(each): each for each in series}
        name = " ".join(each.text or "" for each in series.iterfind("{*}tx//{*}v"))
        categories = _points(found.get("cat", found.get("xVal")), is_1904, axis)
        columns = tables.setdefault(tuple(categories.items()), [])
        columns.append((name, _points(found.get("val", found.get("yVal")), is_1904)))
        if "bubbleSize" in found:
            columns.append((f"{name} (size)", _points(found["bubbleSize"], is_1904)))
    # The chart types that Office 2016 added, such as waterfall charts, store their data separately.
    for data in root.iterfind("{*}chartData/{*}data"):
        names = (each for each in root.iter("{*}series") if attribute(each.find("{*}dataId"), "val") == data.get("id"))
        name = " ".join(text.text or "" for each in names for text in each.iterfind("{*}tx//{*}v"))
        columns = tables.setdefault(tuple(_points(data.find("{*}strDim"), is_1904).items()), [])
        columns += [(name, _points(each, is_1904)) for each in data.iterfind("{*}numDim")]
    titles = (" ".join(paragraphs(each)) or each.findtext(".//{*}v") for each in root.iter("{*}title"))
    parts = [f"[chart: {'; '.join(filter(None, titles))}]".replace(": ]", "]")]
    for key, columns in tables.items():
        labels = dict(key)
        places = sorted({*labels, *(at for _, values in columns for at in values)})
        rows = [
            [labels.get(at, "" if labels else str(at + 1)), *(each.get(at, "") for _, each in columns)] for at in places
        ]
        parts.append(markdown_table([["", *(name for name, _ in columns)], *rows]))
    return "\n\n".join(parts) + "\n"


def _points(source: Element | None, is_1904: bool, fallback: str = "") -> dict[int, str]:
    """A series' values or categories as displayed, by point index. Missing points have no entry.

    The labels of nested categories are joined, outermost first.
    """
    found: dict[int, str] = {}
    if source is None:
        return found
    for level in [*source.iter("{*}lvl")] or [source]:
        code = level.findtext(".//{*}formatCode") or level.get("formatCode") or "General"
        code = fallback if code == "General" and fallback else code
        is_text = not any(local_name(each).startswith("num") for each in (source, *source))
        values: dict[int, str] = {}
        for point in level.iter("{*}pt"):
            text, own = point.findtext("{*}v") or point.text or "", point.get("formatCode", code)
            with suppress(ValueError):
                own = own.replace(_SYSTEM_DATE, "yyyy-mm-dd")
                text = text if is_text else displayed(float(text), own, is_1904=is_1904)
            values[int(point.get("idx", len(values)))] = text
        outer, inner = "", found
        found = dict(values) if not inner else {}
        for at in sorted({*inner, *values}) if inner else ():
            outer = values.get(at, outer)
            found[at] = f"{outer} {inner.get(at, '')}".strip()
    return found
