"""Parse and format amounts of bytes, durations and ranges of layers for people."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence

from meshinfer.base.errors import BadInput

KIB = 1024
MIB = 1024**2
GIB = 1024**3
_SHOWN_RANGES = 8

_UNITS = {
    "": 1,
    "b": 1,
    "k": KIB,
    "ki": KIB,
    "kib": KIB,
    "m": MIB,
    "mi": MIB,
    "mib": MIB,
    "g": GIB,
    "gi": GIB,
    "gib": GIB,
    "t": 1024**4,
    "ti": 1024**4,
    "tib": 1024**4,
    "kb": 1000,
    "mb": 1000**2,
    "gb": 1000**3,
    "tb": 1000**4,
}
# Only ASCII digits match. The limit of 18 digits suffices for any memory size and bounds the work on bad input.
_BYTES = re.compile(r"\s*([0-9]{1,18}(?:\.[0-9]{1,18})?)\s*([a-z]*)\s*", re.IGNORECASE | re.ASCII)

_PERCENT = re.compile(r"\s*([0-9]{1,3}(?:\.[0-9]{1,9})?)\s*%\s*", re.ASCII)

LEAST_TIMED_SECONDS = 0.5
"""A response that takes less time is shown without a speed, because a busy machine delivers its tokens in bursts."""


def parse_bytes(text: str) -> int:
    """Bytes in `text`: `512MiB`, `8g`, `1.5 GB`.

    Raises:
        BadInput: `text` is not a number with an optional unit of bytes.
    """
    match = _BYTES.fullmatch(text)
    if match is None or match[2].lower() not in _UNITS:
        raise BadInput(
            f"{text[:60]!r} is not an amount of memory", expected="a number and a unit, such as 512MiB or 8GiB"
        )
    return int(float(match[1]) * _UNITS[match[2].lower()])


def parse_tokens(text: str) -> int:
    """A number of tokens: `32768`, `32k` or `1m`. As in models' context limits, k is 1,024. Raises ValueError for other text."""
    factor = {"k": 1024, "m": 1024**2}.get(text.strip()[-1:].lower())
    return int(text.strip()[:-1]) * factor if factor else int(text)


def parse_memory(text: str, total_bytes: int) -> int:
    """An amount of memory as people write it: like `parse_bytes`, or as a share of `total_bytes`, such as `50%`.

    Raises:
        BadInput: `text` is invalid, or a small number without a unit: `4` is unlikely to mean four bytes.
    """
    if share := _PERCENT.fullmatch(text):
        if not 0 < float(share[1]) <= 100:
            raise BadInput(f"{text.strip()} of the memory", expected="more than 0% and at most 100%")
        return int(total_bytes * float(share[1]) / 100)
    count = parse_bytes(text)
    number = text.strip()
    # Test `number`, not `count`: "0.5" truncates to 0 bytes, which would mean no limit.
    if count < MIB and number[-1].isdigit() and float(number):
        raise BadInput(f"{number} without a unit", expected=f"{number}GiB or {number}MiB, or a share such as 50%")
    return count


_RATE = re.compile(r"\s*([0-9]{1,18}(?:\.[0-9]{1,18})?)\s*([kmg]?)(bit|b)(?:/s|ps)?\s*", re.IGNORECASE | re.ASCII)


def parse_rate(text: str) -> float:
    """Bytes per second in `text`: `100Mbit/s`, `50 Mbps`, `12MB/s`. As with internet providers, k, M and G are decimal.

    Raises:
        BadInput: `text` is not a rate above 0.
    """
    match = _RATE.fullmatch(text)
    if match is None or not float(match[1]):
        raise BadInput(f"{text[:60]!r} is not a speed", expected="a number and a unit, such as 100Mbit/s or 12MB/s")
    # `Mbps` are bits, `MB/s` bytes.
    is_bits = match[3].lower() == "bit" or match[3] == "b"
    return float(match[1]) * 1000 ** " kmg".index(match[2].lower() or " ") / (8 if is_bits else 1)


_NUMBER = r"[0-9]{1,9}(?:\.[0-9]{1,9})?"
_DURATION_PART = re.compile(rf"({_NUMBER})\s*(ms|s|min|m|h|d)\s*", re.ASCII)
_DURATION = re.compile(rf"(?:{_DURATION_PART.pattern}){{1,5}}", re.ASCII)
_DURATION_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}


def parse_duration(text: str) -> float:
    """Seconds in `text`: `90`, `90s`, `30m`, `1.5h`, `1h30m`, `2d`.

    Raises:
        BadInput: `text` is not a duration.
    """
    plain = text.strip().lower()
    if re.fullmatch(_NUMBER, plain):
        return float(plain)
    if not _DURATION.fullmatch(plain):
        raise BadInput(f"duration {text[:64]!r}", expected="a number with a unit, such as 90s, 30m or 1h30m")
    return sum(float(number) * _DURATION_SECONDS[unit] for number, unit in _DURATION_PART.findall(plain))


def parse_time_limit(text: str) -> float:
    """Like `parse_duration`, but infinite for `never` and, as in Ollama, for a negative duration such as `-1`."""
    plain = text.strip().lower()
    if plain == "never":
        return math.inf
    seconds = parse_duration(plain.removeprefix("-"))
    return math.inf if seconds and plain.startswith("-") else seconds


def format_bytes(count: float) -> str:
    """`count` bytes with about three digits and a binary unit: `1.25 GiB`."""
    for unit, limit in (("B", 1024), ("KiB", 1023.5), ("MiB", 1023.5)):
        # From 1023.5 on, rounding would show 1024 of this unit instead of 1 of the next.
        if abs(count) < limit:
            return f"{count:.0f} {unit}" if unit == "B" or abs(count) >= 100 else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.2f} GiB"


def format_layers(ranges: Sequence[Sequence[int]]) -> str:
    """Half-open ranges as `layer 7` or `layers 0 to 3 and 7`."""
    shown = [f"{start} to {end - 1}" if end > start + 1 else str(start) for start, end in ranges[:_SHOWN_RANGES]]
    noun = "layer" if sum(end - start for start, end in ranges) == 1 else "layers"
    *others, last = [*shown, "more"] if len(ranges) > _SHOWN_RANGES else shown
    return f"{noun} {', '.join(others)}{' and ' if others else ''}{last}"


def format_list(names: Iterable[str]) -> str:
    """Join names as in `ada, ben and cai`."""
    *others, last = list(names) or [""]
    return f"{', '.join(others)} and {last}" if others else last


def format_seconds(seconds: float) -> str:
    """Format a duration precisely enough for comparisons: `210 µs`, `2.1 ms`, `1.40 s`, `2.5 min`, `1 h 50 min`."""
    if 99.995 <= seconds < math.inf:
        return f"{seconds / 60:.1f} min" if seconds < 5970 else format_wait(seconds)
    if seconds < 0.9995e-3:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1e3:.1f} ms" if seconds < 0.99995 else f"{seconds:.2f} s"


def format_rate(rate: float) -> str:
    """A number with three digits, and without an exponent if it is large: `0.58`, `17.4`, `1940`."""
    if 0 < rate < 0.1:
        return f"{rate:.2g}" if rate >= 0.01 else "under 0.01"
    return f"{rate:.3g}" if rate < 999.5 else f"{rate:.0f}"


def format_wait(seconds: float) -> str:
    """Format a waiting time coarsely: `12 s`, `5 min`, `1 h 20 min`."""
    if seconds < 99.5:
        return f"{max(1, round(seconds))} s"
    minutes = round(seconds / 60)
    if minutes < 100:
        return f"{minutes} min"
    return f"{minutes // 60} h {minutes % 60} min"
