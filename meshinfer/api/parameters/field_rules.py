"""Refuses or reports request fields that ask for something unsupported, at any depth. Pure.

A field is refused if ignoring it would make the response wrong. Other unsupported fields only cause a warning, because
coding agents send them by default.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshinfer.api.errors import UnsupportedParameter
from meshinfer.api.images.parts import left_out


@dataclass(frozen=True, slots=True)
class UnservedField:
    """A request field that this server does not support, with the reason."""

    path: str
    """The field's dotted path in the body. `*` stands for every entry of a list."""
    reason: str
    unless: tuple[Any, ...] = ()
    """Values that are accepted because they match the server's behaviour. Empty values are always accepted."""
    only: tuple[Any, ...] = ()
    """If set, only these values are unsupported, and all others are accepted."""

    def places(self, body: Mapping[str, Any]) -> Iterator[str]:
        """Yield each path at which `body` sets this field to an unsupported value."""
        for path, value in _values_at(body, self.path.split(".")):
            if value and value not in self.unless and (not self.only or value in self.only):
                yield ".".join(map(str, path))


def roots_of(*fields: UnservedField) -> set[str]:
    """The top-level names about which these rules decide."""
    return {field.path.partition(".")[0] for field in fields}


def refuse_unserved(body: Mapping[str, Any], fields: Iterable[UnservedField]) -> None:
    """Raise UnsupportedParameter for the first of `fields` that `body` sets to an unsupported value."""
    for field in fields:
        for path in field.places(body):
            raise UnsupportedParameter(path, f"'{path}' is not supported: {field.reason}", do="leave it out")


def unserved_warnings(body: Mapping[str, Any], fields: Iterable[UnservedField]) -> tuple[str, ...]:
    """Return a warning for each of `fields` that `body` sets to an unsupported value."""
    return tuple(left_out(path, field.reason) for field in fields if (path := next(field.places(body), None)))


_Path = tuple[str | int, ...]


def _values_at(value: Any, names: Sequence[str], path: _Path = ()) -> Iterator[tuple[_Path, Any]]:
    if not names:
        yield path, value
    elif names[0] == "*" and isinstance(value, list):
        for index, entry in enumerate(value):
            yield from _values_at(entry, names[1:], (*path, index))
    elif isinstance(value, Mapping) and names[0] in value:
        yield from _values_at(value[names[0]], names[1:], (*path, names[0]))
