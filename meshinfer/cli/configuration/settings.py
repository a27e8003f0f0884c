"""Parses and formats the names and values of settings, for `up --set`, `meshinfer config` and the file."""

from __future__ import annotations

import ast
import difflib
import functools
import inspect
import itertools
import math
import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from types import UnionType
from typing import Any, Literal, cast, get_args, get_origin, get_type_hints

from meshinfer.base.display import printable_line, with_masked_login
from meshinfer.base.errors import BadInput
from meshinfer.base.pasted import bare_key, bare_value
from meshinfer.base.units import MIB, format_bytes, parse_bytes, parse_memory, parse_time_limit, parse_tokens
from meshinfer.config import SPECS, Settings
from meshinfer.system.file_names import checked_path
from meshinfer.topology.engines import ENGINE_CHOICES
from meshinfer.topology.kv_format import parse_kv_choice

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

SECRETS = frozenset(field for field, spec in SPECS.items() if spec.is_secret)
"""Settings whose values are never printed."""

_ADDRESS_LISTS = ("peers", "allow_origins", "allow_hosts")
_SWITCH = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}


@functools.cache
def kinds() -> dict[str, Any]:
    """The type of each setting, without `| None`."""
    hints = {name: kind for name, kind in get_type_hints(Settings).items() if name in SPECS}
    return {name: get_args(kind)[0] if isinstance(kind, UnionType) else kind for name, kind in hints.items()}


def descriptions() -> dict[str, str]:
    """The docstring of each setting in config.py, as one line."""
    definition = cast(ast.ClassDef, ast.parse(inspect.getsource(Settings)).body[0])
    return {
        ast.unparse(field.target): " ".join(str(after.value.value).split())
        for field, after in itertools.pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant)
    }


def shown_name(field: str) -> str:
    """The name under which users see a field of `Settings`."""
    return (SPECS[field].name or field) if field in SPECS else field


def has_unit(field: str) -> bool:
    """Whether a setting is a size or a duration."""
    return "_bytes" in field or field.endswith("_seconds")


@functools.cache
def _fields_by_name() -> dict[str, str]:
    known = {field: field for field in SPECS}
    for field, spec in SPECS.items():
        flags = [name for name in (spec.flag.names if spec.flag else ()) if not name.startswith("--no-")]
        known |= dict.fromkeys(map(_plain, (shown_name(field), *spec.aliases, *flags)), field)
    return known


def _plain(name: str) -> str:
    return bare_value(name).lstrip("-").replace("-", "_").replace(".", "_").lower()


def field_named(name: str) -> str:
    """The field of `Settings` that `name` means: `keep-alive` is `keep_alive_seconds`.

    Raises:
        BadInput: there is none. The error suggests similar names.
    """
    plain, known = _plain(name), _fields_by_name()
    if plain in known:
        return known[plain]
    similar = difflib.get_close_matches(plain, known, cutoff=0.7) or [each for each in known if plain in each]
    names = list(dict.fromkeys(shown_name(known[each]) for each in similar))[:3]
    shown = re.sub(r"(?is)(key|token)\b.+", r"\1…", name)[:64]  # `api_key:VALUE` has a secret
    raise BadInput(
        f"there is no setting {shown!r}",
        expected=" or ".join(names) or "one of the names that `meshinfer config list` shows",
    )


def with_values(settings: Settings, assignments: Iterable[str]) -> Settings:
    """`settings` with each `NAME=VALUE` applied.

    Raises:
        BadInput: there is no such setting, or the value has another type.
    """
    values: dict[str, Any] = {}
    for assignment in assignments:
        name, equals, text = assignment.partition("=")
        field = field_named(name)
        if not equals:
            raise BadInput(f"{assignment!r} has no value", expected="NAME=VALUE")
        values[field] = parse_value(field, text)
        if field == "memory_limit_bytes":
            values |= share_settings(text)
    return replace(settings, **with_fixed_slots(values))


def with_fixed_slots(values: dict[str, Any]) -> dict[str, Any]:
    """Add `max_concurrency` to a user's values if they have only `concurrency`, so that the slots stay as chosen."""
    return {"max_concurrency": values["concurrency"], **values} if "concurrency" in values else values


def is_share(memory: object) -> bool:
    """Whether a memory limit is a percentage.

    A percentage only caps the memory that the node offers to models, whereas a fixed size is always offered in full.
    """
    return bare_value(str(memory)).endswith("%")


def share_settings(memory: object) -> dict[str, Any]:
    """The derived settings that record whether a valid memory limit is a percentage, and which fraction it is.

    The agent needs the fraction, because it applies it to the memory of the device on which it computes.
    """
    share = float(bare_value(str(memory)).removesuffix("%")) / 100 if is_share(memory) else 0.0
    return {"memory_limit_follows": is_share(memory), "memory_limit_share": share}


def parse_value(field: str, given: object, base: Path = Path()) -> Any:
    """Parse a setting's value from text or a TOML value. Relative paths are resolved against `base`.

    Raises:
        BadInput: the setting cannot have this value.
    """
    kind = kinds()[field]
    if get_origin(kind) is tuple:
        items = cast(list[object], given) if isinstance(given, list) else [given]
        separator = r"[,+\s]+" if field == "peers" else r"[,\s]+"  # an invitation joins addresses with +
        texts = [_text(field, item) for item in items]
        try:
            words = (bare_value(word) for text in texts for word in re.split(separator, text))
            return tuple(parse_item(field, word) for word in words if word)
        except BadInput:
            # If the value contains a password, report the whole value with the password masked. The original error
            # quotes one item, which could be part of a password that contains a separator.
            if field in _ADDRESS_LISTS and (login := next((text for text in texts if re.search(r":.*@", text)), "")):
                raise _wrong(field, login, "addresses without a name and password") from None
            raise
    text = _text(field, given)
    if kind is Path:
        return _path(field, str(given), base) if text else None
    if field == "engine":
        if text.lower() not in ENGINE_CHOICES:
            raise _wrong(field, text, " or ".join(ENGINE_CHOICES))
        return text.lower()
    if kind is str:
        if field in SECRETS and not text.isascii():
            raise _wrong(field, text, "ASCII characters, because clients send it in an HTTP header")
        # `_text` lets tabs and Unicode's line separators pass, but a name stands in tables and logs.
        if field == "name":
            return printable_line(text, " ")
        if field.endswith("_host") and not re.fullmatch(r"[\w.-]+|\[?[0-9a-fA-F.]*:[0-9a-fA-F.]*:[\w:.%]*\]?", text):
            raise _wrong(field, text, "an address without a port, such as 127.0.0.1, 0.0.0.0 or ::")
        return text
    if field == "kv_cache":
        return parse_kv_choice(text)
    if kind is bool or get_origin(kind) is Literal:
        choices = _SWITCH if kind is bool else {each: each for each in get_args(kind)}
        if text.lower() not in choices:
            raise _wrong(field, text, "true or false" if kind is bool else " or ".join(choices))
        return choices[text.lower()]
    return _number(field, kind, text)


def format_value(field: str, value: Any) -> str:
    """Format a setting's value so that `parse_value` accepts it. Sizes and durations get a unit if that is exact."""
    if isinstance(value, tuple):
        return ", ".join(cast(tuple[str, ...], value))
    if isinstance(value, bool):
        return str(value).lower()
    if value and "_bytes" in field:
        short = format_bytes(value).replace(".00 ", " ").replace(".0 ", " ").replace(" ", "")
        return short if parse_bytes(short) == value else str(value)
    if value and field.endswith("_seconds"):
        units = (("d", 86400), ("h", 3600), ("m", 60))
        unit, seconds = next((each for each in units if value % each[1] == 0), ("s", 1))
        return f"{value / seconds:.10g}{unit}"
    return "" if value is None else f"{value:.10g}" if isinstance(value, float) else str(value)


def seconds_or_zero(text: str) -> float:
    """Parse a time limit into seconds, with 0 for never. Raises BadInput if `text` is not a duration."""
    seconds = parse_time_limit(text)
    return 0.0 if seconds == math.inf else seconds


def memory_shortage(limit_bytes: int, overhead_bytes: int) -> str:
    """An error message if the memory limit is too small to hold any layer, otherwise an empty string."""
    if not 0 < limit_bytes <= overhead_bytes:
        return ""
    return f"{format_bytes(limit_bytes)} of memory holds no layer: a runner alone needs {format_bytes(overhead_bytes)}"


def _text(field: str, given: object) -> str:
    if not isinstance(given, str | int | float):
        raise _wrong(field, str(given), "a single number, text, true or false")
    bare = bare_key if field in SECRETS else bare_value
    text = str(given).lower() if isinstance(given, bool) else bare(str(given))
    if re.search("[\0-\x08\n-\x1f\x7f\ud800-\udfff]", text):
        raise _wrong(field, text, "one line of text")
    return text


def _path(field: str, text: str, base: Path) -> Path:
    try:
        return (base / checked_path(text, base)).absolute()
    except BadInput as error:
        raise _wrong(field, text, error.expected) from None


def _number(field: str, kind: Any, text: str) -> float:
    low, high = SPECS[field].minimum, SPECS[field].maximum
    try:
        if field == "memory_limit_bytes":
            from meshinfer.system.hardware.memory import total_bytes

            value = parse_memory(text, total_bytes())
        elif "_bytes" in field:
            value = parse_bytes(text)
            if field == "disk_cache_bytes" and (value >= 2**53 or (value < MIB and text.strip("0"))):
                raise _wrong(field, text, "a size from 1MiB on, such as 20GiB, or 0 for the default")
        elif field.endswith("_seconds"):
            value = seconds_or_zero(text)
            # Require a unit, because a bare 7 would mean seconds, not days.
            if field == "disk_cache_seconds" and value and not text[-1].isalpha():
                raise _wrong(field, text, "a number with a unit, such as 12h or 7d, or never")
            # Reject negative values: Ollama's -1 for "forever" would become 0, which means no wait here.
            if field == "node_wait_seconds" and text.startswith("-"):
                raise _wrong(field, text, "a duration such as 30m or 12h, or 0")
        elif text.endswith("%") and field in {"memory_reserve", "leave_at_battery_percent"}:
            value = float(text[:-1]) / (100 if field == "memory_reserve" else 1)
        elif field.endswith("_tokens"):
            value = parse_tokens(text)
        else:
            value = kind(text)
    except BadInput as error:
        raise _wrong(field, text, error.expected) from None
    except ValueError:
        value = math.nan
    if not low <= value <= high or value == math.inf:
        limits = f"from {low:g} to {high:g}" if high < math.inf else f"of at least {low:g}"
        raise _wrong(field, text, f"{'a whole number' if kind is int else 'a number'} {limits}")
    return value


def parse_item(field: str, text: str) -> str:
    """Parse one item of a list-valued setting. Raises BadInput if it is invalid."""
    if field == "pinned_models":
        from meshinfer.models.catalogue import parse_model_name

        return parse_model_name(text)
    if field in {"allow_origins", "allow_hosts"}:
        from meshinfer.api.security.cors import parse_host, parse_origin

        return parse_origin(text) if field == "allow_origins" else parse_host(text)
    return {"peers": _peer, "gpus": _gpu}.get(field, str)(text)


def _gpu(text: str) -> str:
    from meshinfer.system.hardware.nvidia import ALL, CPU, is_gpu_name

    name = CPU if text.lower() in {CPU, "cpu", "-1"} else ALL if text.lower() == ALL else text
    if not is_gpu_name(name):
        raise _wrong("gpus", text, "numbers or UUIDs of GPUs such as 0,1, or all, or none")
    return name


def _peer(text: str) -> str:
    from meshinfer.transport.addresses import parse_address
    from meshinfer.transport.invitation import read_address

    if "://" in text:
        raise _wrong("peers", text, "the Address that `meshinfer up` prints there, which has another port than the API")
    host, _ = parse_address(text)
    # Invitations write IPv6 addresses with dots for colons.
    return (host.count(".") == 7 and read_address(text)) or text


def _wrong(field: str, text: str, expected: str) -> BadInput:
    value = "this value" if field in SECRETS else repr(with_masked_login(text)[:64])
    return BadInput(f"{shown_name(field)} cannot be {value}", expected=expected)
