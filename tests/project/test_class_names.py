"""One class name, one meaning: every public class has a name of its own."""

from __future__ import annotations

import re
from collections import defaultdict
from pathlib import Path

import meshinfer

PACKAGE = Path(meshinfer.__file__).parent
DEFINITION = re.compile(r"^(?:(class) )?([A-Z][a-z]\w*)\b(?=[(:\[]|(?:: \w+)? = )", re.MULTILINE)
"""A public class, or another name of a type."""
SAME_MEANING = {
    "ChatBody": "the request for a chat, in OpenAI's and in Ollama's protocol",
    "Mesh": "node's protocol for the class in `mesh`",
    "OriginChannel": "node's protocol for the class in `transport`",
    "Watch": "node's protocol for the class in `base`",
}


def test_a_public_class_shares_its_name_with_nothing_else() -> None:
    found: dict[str, list[tuple[str, str]]] = defaultdict(list)
    for file in (*PACKAGE.rglob("*.py"), *(PACKAGE.parent / "tests" / "tools").rglob("*.py")):
        if not file.is_relative_to(PACKAGE / "_vendor"):
            for kind, name in DEFINITION.findall(file.read_text("utf-8")):
                found[name].append((kind, str(file.relative_to(PACKAGE.parent))))
    shared = {
        name: sorted(file for _, file in places)
        for name, places in found.items()
        if len(places) > 1 and any(kind for kind, _ in places)
    }
    assert {name: files for name, files in shared.items() if name not in SAME_MEANING} == {}
    assert shared.keys() == SAME_MEANING.keys(), "some names are not shared any more"
