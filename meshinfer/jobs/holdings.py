"""The kinds of data that a user has stored, and their sums. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, Protocol, TypedDict, get_args

from meshinfer.base.units import format_list

StoredKind = Literal["files", "batches", "responses", "inputs", "hidden", "cache"]
"""`inputs` are those of `local_inputs`. `hidden` is what this laptop holds from another mesh. `cache` is the prefix cache."""
KINDS: tuple[StoredKind, ...] = get_args(StoredKind)

_NOUNS: Mapping[StoredKind, tuple[str, str]] = {
    "files": ("file", "files"),
    "batches": ("batch", "batches"),
    "responses": ("stored response", "stored responses"),
    "inputs": ("local copy of a batch's input", "local copies of batches' inputs"),
    "hidden": ("hidden item from another mesh", "hidden items from another mesh"),
}


class Holding(TypedDict):
    """The data of one kind. The first and the last of it expire at these Unix times, which are null without data."""

    count: int
    size_bytes: int
    first_expiry: int | None
    last_expiry: int | None


class Expiring(Protocol):
    @property
    def size_bytes(self) -> int: ...
    @property
    def expires_at(self) -> float: ...


def holding_of(items: Iterable[Expiring]) -> Holding:
    found = [(each.size_bytes, int(each.expires_at)) for each in items]
    times = [at for _, at in found]
    return {
        "count": len(found),
        "size_bytes": sum(size for size, _ in found),
        "first_expiry": min(times, default=None),
        "last_expiry": max(times, default=None),
    }


def in_words(counts: Mapping[StoredKind, int]) -> str:
    """Such as "1 file and 2 batches". Empty if all counts are zero."""
    return format_list(f"{count:,} {_NOUNS[kind][count > 1]}" for kind, count in counts.items() if count)
