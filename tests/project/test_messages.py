"""Messages for users name laptops and commands, and no node's id, route or method."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import meshinfer
from meshinfer.base.errors import PeerLost
from meshinfer.base.node_names import note_name
from meshinfer.transport.base import no_reply

PACKAGE = Path(meshinfer.__file__).parent
BEN = "12D3KooW" + "c" * 44
_ROUTE = re.compile(r"\b(?:GET|POST|PUT|DELETE) /")
_ONLY_FOR_PROGRAMS = {"add it; GET /v1/models lists all models"}
"""Remedies for mistakes that no command can make."""


def test_an_error_has_a_nodes_name_in_place_of_its_id() -> None:
    note_name(BEN, "ben")
    error = PeerLost(f"no node that holds it responds: {no_reply(BEN, 3).what}", do=f"wake {BEN}", summary=BEN)
    assert (str(error), error.summary) == (
        "no node that holds it responds: ben did not respond in 3 s. Wake ben.",
        "ben",
    )


@pytest.mark.ci
def test_no_remedy_names_a_route_and_no_message_cuts_an_id() -> None:
    found: list[str] = []
    for path in PACKAGE.rglob("*.py"):
        if "_vendor" in path.parts:
            continue
        source = path.read_text(encoding="utf-8")
        if re.search(r"node …\{|\{method\} on ", source):
            found.append(path.name)
        for node in ast.walk(ast.parse(source)) if _ROUTE.search(source) else ():
            is_remedy = (isinstance(node, ast.keyword) and node.arg == "do") or (
                isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "do"
            )
            texts = (each.value for each in ast.walk(node) if isinstance(each, ast.Constant)) if is_remedy else ()
            found += [text for text in map(str, texts) if _ROUTE.search(text) and text not in _ONLY_FOR_PROGRAMS]
    assert found == []
