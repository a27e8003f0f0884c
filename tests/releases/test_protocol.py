"""The protocol version rises exactly when the messages between nodes change.

`python -m tests.releases.test_protocol` records the messages at a release.
"""

from __future__ import annotations

import ast
import hashlib
import json
import pkgutil
import re
import struct
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

import meshinfer.wire
from meshinfer.transport import membership_proof
from meshinfer.wire import codec

RECORD = Path(__file__).parent / "data" / "protocol.json"
PACKAGE = Path(meshinfer.wire.__file__).parents[1]
WITHIN_A_NODE = {"found_devices", "grammar_process", "parser_process", "runner_control", "speed_probe"}
"""The modules of `wire` for an agent and its own processes."""


def wire_modules() -> list[Any]:
    names = (each.name for each in pkgutil.iter_modules(meshinfer.wire.__path__) if each.name not in WITHIN_A_NODE)
    return [import_module(f"meshinfer.wire.{name}") for name in names]


def decoded_types() -> Iterator[Any]:
    """The types that any module passes to `codec.decode` by their names, and those of each `Registry`."""
    for path in PACKAGE.rglob("*.py"):
        if "_vendor" in path.parts or "wire.codec import" not in (text := path.read_text(encoding="utf-8")):
            continue
        calls = (each for each in ast.walk(ast.parse(text)) if isinstance(each, ast.Call) and each.args)
        if names := {ast.unparse(call.args[0]) for call in calls if ast.unparse(call.func) == "decode"}:
            module = import_module(".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts))
            yield from filter(None, (getattr(module, name, None) for name in names))
    for module in wire_modules():
        for each in vars(module).values():
            yield from each._kinds.values() if isinstance(each, codec.Registry) else ()


def messages() -> dict[str, str]:
    """A digest of each message type's fields, bounds and defaults; and each method's name and each binary layout."""
    kinds = {each for each in decoded_types() if each.__module__.rpartition(".")[2] not in WITHIN_A_NODE}
    found = {}
    for name, schema in msgspec.json.schema_components(kinds)[1].items():
        schema.pop("description", None)
        found[name] = hashlib.sha256(json.dumps(schema, sort_keys=True, default=repr).encode()).hexdigest()[:12]
    for module in (*wire_modules(), membership_proof):
        for name, value in vars(module).items():
            if isinstance(value, struct.Struct):
                found[f"layout {value.format}"] = ""
            elif name.isupper() and isinstance(value, str) and re.fullmatch(r"[\w/-]+", value):
                found[f"name {value}"] = ""
    return dict(sorted(found.items()))


def test_the_version_rises_exactly_when_messages_change() -> None:
    released, today = json.loads(RECORD.read_text(encoding="utf-8")), messages()
    assert {"NodeCard", "Placement", "OpenSession", "Roster", "name place"} <= today.keys()
    changed = sorted({name for name, _ in released["messages"].items() ^ today.items()})
    assert released["version"] + bool(changed) == codec.PROTOCOL_VERSION, f"changed since the last release: {changed}"


if __name__ == "__main__":
    record = {"version": codec.PROTOCOL_VERSION, "messages": messages()}
    RECORD.write_text(json.dumps(record, indent=1) + "\n", encoding="utf-8")
