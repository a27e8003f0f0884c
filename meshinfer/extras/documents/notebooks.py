"""Writes a Jupyter notebook as Markdown: its text, its code, and the outputs without their images."""

from __future__ import annotations

import json
import re
from typing import Any

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.extras.documents.document import Extracted
from meshinfer.extras.documents.html import read_html
from meshinfer.text.quoting import fenced

_ESCAPES = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
"""ANSI escape sequences, such as the colours in a traceback."""
_EMBEDDED = re.compile(r"data:[\w/+.-]+;base64,[\w+/=\s]{100,}")


def read_notebook(file: bytes, name: str) -> Extracted | None:
    """Convert a notebook to Markdown.

    None if the file is not a valid notebook, as with merge conflict markers in it.
    """
    content, guess = decode_with_guess(file)
    try:
        book = json.loads(content)
        cells = book["cells"] if "cells" in book else [each for sheet in book["worksheets"] for each in sheet["cells"]]
    except ValueError, LookupError, TypeError:
        return None
    language = book.get("metadata", {}).get("language_info", {}).get("name", "")
    text, sections, pictures = list[str](), list[tuple[str, int]](), 0
    size = 0
    for number, cell in enumerate(cells, 1):
        # Version 3 of the notebook format stores a cell's code under `input`.
        source = _joined(cell.get("source", cell.get("input", "")))
        if cell.get("cell_type") == "code":
            source = fenced(source, language)
        else:
            source, embedded = _EMBEDDED.subn("picture", source)
            pictures += embedded + len(cell.get("attachments") or ())
        outputs = [(_output(each, name), _has_picture(each)) for each in cell.get("outputs", ())]
        pictures += sum(has_picture for _, has_picture in outputs)
        shown = [f"[output]\n{said}" if said else "[picture]" for said, has_picture in outputs if said or has_picture]
        sections.append((f"cell {number}", size))
        text.append("\n".join([f"[cell {number}]", source, *shown]))
        size += len(text[-1]) + 2
    notices = (f"The model does not see {pictures} picture{'s' * (pictures > 1)} in {name}.",) * bool(pictures)
    notices += (guess_notice(name, guess),) * bool(guess)
    return Extracted("\n\n".join(text), notices=notices, sections=tuple(sections))


def _output(output: dict[str, Any], name: str) -> str:
    """The text of a cell's output, which may also have a picture."""
    data = output.get("data", output)
    if markdown := _joined(data.get("text/markdown", "")):
        return markdown
    text = _joined(data.get("text/plain", data.get("text", ""))) or "\n".join(output.get("traceback", ()))
    # Prefer the plain-text output, which has the values of a table or formula. Try other forms only if it is empty or a
    # mere name, such as `<HTML object>`.
    if re.fullmatch(r"\s*(<.*>)?\s*", text):
        if latex := _joined(data.get("text/latex", "")):
            return latex
        if "application/json" in data:
            return fenced(json.dumps(data["application/json"], ensure_ascii=False))
        if _has_picture(output):
            return ""
        if "text/html" in data:
            return read_html(_joined(data["text/html"]).encode(errors="replace"), name).text.strip()
    return fenced(_ESCAPES.sub("", text)) if text.strip() else ""


def _has_picture(output: dict[str, Any]) -> bool:
    return any(re.search("^image/|plotly|vega|^(png|jpeg|svg)$", key) for key in output.get("data", output))


def _joined(lines: str | list[str]) -> str:
    return lines if isinstance(lines, str) else "".join(lines)
