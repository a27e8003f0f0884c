"""Checks generated JSON against its whole schema, of which a grammar enforces only a part. Call it in a thread.

jsonschema-rs is only imported when there is something to check. It holds the GIL, and nested `$ref` references can take
exponential time: 3 s for 15 nested unions. It also keeps an error of 2 kB for each branch of a union that fails. So all
but small checks run in a child process, with limits on time and memory.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.units import MIB, format_bytes
from meshinfer.system.processes import module_command, run_bounded
from meshinfer.text.grammar.compiler import cached_by_source, parse_schema, with_deep_stack
from meshinfer.text.grammar.relaxation import portable, relax, subschemas

if TYPE_CHECKING:
    from jsonschema_rs import Validator


_REFERENCE = re.compile(r'"\$(?:ref|dynamicRef)": "([^"]*)')
_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
_ANNOTATIONS = ("$schema", "$comment", "title", "description", "examples", "deprecated", "readOnly", "writeOnly")
"""Annotation keywords, which are removed before validation: they constrain nothing, so a wrong type in them must not
make a schema invalid.
"""
_CHECK_SECONDS = 10.0
"""Time limit for a validation in a child process, which usually takes 0.2 s."""
_CHECK_BYTES = 256 * MIB
_SMALL_STEPS = 20_000
"""The largest check that runs in this process, as the number of subschemas times the number of JSON values.

At worst, such a check takes 40 MB and 0.4 s.
"""


def violation(source: str, text: str) -> str:
    """How `text` violates the schema in `source`; empty if it does not. Invalid keywords are skipped."""
    written = json.dumps(schema := parse_schema(source))
    steps = (written.count("{") + written.count("false")) * (1 + len(_REFERENCE.findall(written))) * _most_values(text)
    if steps <= _SMALL_STEPS and not _has_nested_references(schema):
        return with_deep_stack(lambda: _violation(source, text))
    try:
        given = json.dumps([source, text]).encode()
        return json.loads(run_bounded(module_command(__name__), given, _CHECK_SECONDS, _CHECK_BYTES))
    except OSError, ValueError, MeshinferError:
        return f"it could not be checked within {_CHECK_SECONDS:.0f} s and {format_bytes(_CHECK_BYTES)}"


def _most_values(text: str) -> int:
    """An upper bound for the number of values in a JSON text."""
    structure = _STRING.sub("", text)
    return 1 + sum(map(structure.count, ",[{"))


@cached_by_source
def require_checkable(source: str, subject: str) -> None:
    """Raises BadInput if `violation` would skip a keyword of this schema."""

    def check() -> None:  # freeing a deeply nested validator also needs the large stack
        if isinstance(reason := _validator(_standard(source)), str):
            raise BadInput(f"the schema of {subject} is invalid: {reason}", do="correct it, or turn off `strict`")

    with_deep_stack(check)


def _has_nested_references(schema: Mapping[str, Any]) -> bool:
    targets = _REFERENCE.findall(json.dumps(schema))
    if len(targets) <= 1:
        return False
    definitions = json.dumps([*map(schema.get, ("$defs", "definitions"))])
    return bool(_REFERENCE.search(definitions)) or not all(
        each.startswith(("#/$defs/", "#/definitions/")) for each in targets
    )


def _violation(source: str, text: str) -> str:
    from jsonschema_rs import ValidationError  # noqa: PLC0415 - see above

    schema = _standard(source)
    if isinstance(validator := _validator(schema), str):
        relax(schema, lambda part: not isinstance(_validator(part), str), drops_invalid=True)
        validator = _validator(schema)
    try:
        if not isinstance(validator, str) and not validator.is_valid(value := json.loads(text)):
            validator.validate(value)
    except ValidationError as error:
        return f"at /{'/'.join(map(str, error.instance_path))}, {error.message}"[:300]
    except ValueError, RecursionError:
        return "it cannot be read as JSON"
    return ""


def _standard(source: str) -> dict[str, Any]:
    """Parse a schema and convert it to JSON Schema draft 2020-12.

    Clients mix that draft with earlier drafts and OpenAPI 3.0, regardless of `$schema`.
    """
    schema = parse_schema(source)
    for part in list(subschemas(schema)):
        for keyword, value in list(part.items()):
            is_pointer = keyword == "$id" and str(value).startswith("#")  # schema generators for draft 7 write such ids
            if keyword in _ANNOTATIONS or is_pointer or (value is None and keyword != "const"):
                del part[keyword]
        if isinstance(part.get("pattern"), str):
            part["pattern"] = portable(part["pattern"])
        if isinstance(part.get("items"), list):
            part["prefixItems"], part["items"] = part["items"] or [True], part.pop("additionalItems", True)
        for flag, bound in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
            if isinstance(part.get(flag), bool) and part.pop(flag) and bound in part:
                part[flag] = part.pop(bound)
        if part.get("nullable") is True:
            own = {key: part.pop(key) for key in ("type", "enum", "$ref", "allOf", "anyOf", "oneOf") if key in part}
            part["anyOf"] = [own, {"type": "null"}]
    return schema


def _validator(schema: Mapping[str, Any]) -> Validator | str:
    """A validator, or the reason why there is none."""
    from jsonschema_rs import ReferencingError, validator_for  # noqa: PLC0415 - see above

    try:
        # `offline` keeps a `$ref` from reading files or URLs. `mask` keeps generated values out of logs.
        return validator_for(dict(schema), validate_formats=True, offline=True, mask="the value")
    except (ValueError, ReferencingError) as error:
        path = "/".join(map(str, getattr(error, "instance_path", ())))
        return f"at /{path}, {error}".partition("\n")[0][:300]


if __name__ == "__main__":
    json.dump(with_deep_stack(lambda: _violation(*json.load(sys.stdin))), sys.stdout)
