"""Converts pydantic's validation errors to `BadParameter`, with the value and what was expected. Pure.

Only numbers and short strings are quoted. For longer values the error gives only the size, because they may be prompts.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

from pydantic import BaseModel, ValidationError

from meshinfer.api.errors import BadParameter, UnsupportedParameter
from meshinfer.api.http.sse import to_json
from meshinfer.base.errors import BadInput

SHOWN_CHARACTERS = 32
"""Maximum length of a quoted value: enough for the name of a model or a role."""

_WHOLE, _NUMBER, _OBJECT = "a whole number", "a number", "an object"

# The expected value for each type of pydantic error. Names in braces are filled in from the error's context.
_EXPECTED: Mapping[str, str] = {
    "int_type": _WHOLE,
    "int_parsing": _WHOLE,
    "int_parsing_size": _WHOLE,
    "int_from_float": _WHOLE,
    "float_type": _NUMBER,
    "finite_number": _NUMBER,
    "bool_type": "true or false",
    "bool_parsing": "true or false",
    "string_type": "text",
    "string_pattern_mismatch": "text that matches {pattern}",
    "list_type": "a list",
    "dict_type": _OBJECT,
    "model_type": _OBJECT,
    "model_attributes_type": _OBJECT,
    "literal_error": "{expected}",
    "greater_than": "more than {gt}",
    "greater_than_equal": "at least {ge}",
    "less_than": "less than {lt}",
    "less_than_equal": "at most {le}",
    "string_too_short": "at least {min_length}",
    "string_too_long": "at most {max_length}",
    "too_short": "at least {min_length}",
    "too_long": "at most {max_length}",
    # Raised by `request_fields.join_parts`, with a description of its own.
    "part": "text parts, and no others",
}


def validated[Model: BaseModel](model: type[Model], fields: Any, inside: str = "") -> Model:
    """Validate `fields` into an instance of `model`. Raises BadParameter for the first invalid field."""
    try:
        return model.model_validate(fields)
    except ValidationError as error:
        raise bad_parameter(error, inside) from None


@contextmanager
def as_parameter(param: str) -> Generator[None]:
    """Report invalid input inside this context as an error of the field `param`."""
    try:
        yield
    except BadInput as error:
        raise BadParameter(param, error.what, expected=error.expected, do=error.do) from None


def bad_parameter(error: ValidationError, inside: str = "") -> BadParameter:
    """Convert the first validation error to a BadParameter. `inside` is the validated object's path in the body."""
    first = error.errors(include_url=False)[0]
    kind, value = first["type"], first["input"]
    param = ".".join(filter(None, (inside, *map(str, first["loc"]))))
    if kind == "extra_forbidden":
        return UnsupportedParameter(param, f"unknown parameter '{param}'", do="leave it out")
    if kind == "missing":
        return BadParameter(param, f"'{param}' is missing", do="add it")
    bounds = {name: _short(bound) for name, bound in first.get("ctx", {}).items()}
    if "what" in bounds:
        what = f"'{param}' {bounds['what']}"
    elif kind.endswith(("too_short", "too_long")):
        what = f"'{param}' has {_size(value)}"
    else:
        what = what_is(param, value)
    return BadParameter(param, what, expected=_EXPECTED.get(kind, "").format(**bounds))


def _short(bound: Any) -> Any:
    """Convert 10.0 to 10."""
    return int(bound) if isinstance(bound, float) and bound.is_integer() else bound


def what_is(param: str, value: Any) -> str:
    """Describe a field's value for an error message, as in `'model' is 5`. None is reported as missing."""
    return f"'{param}' is missing" if value is None else f"'{param}' is {shown(value)}"


def shown(value: Any) -> str:
    """Format a JSON value for an error."""
    if isinstance(value, dict):
        return _OBJECT
    if isinstance(value, list):
        return f"a list of {_size(value)}"
    if isinstance(value, str):
        is_short = len(value) <= SHOWN_CHARACTERS and len(repr(value)) <= SHOWN_CHARACTERS
        return repr(value) if is_short else f"a text of {_size(value)}"
    text = to_json(value).decode()
    return text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}…"


def _size(value: Any) -> str:
    one, many = ("character", "characters") if isinstance(value, str) else ("entry", "entries")
    return f"{len(value)} {one if len(value) == 1 else many}"
