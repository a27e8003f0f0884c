"""Compares sequences of tokens or characters. Pure."""

from collections.abc import Sequence

_COMPARED_ITEMS = 256
"""Number of tokens that `shared_length` compares as one slice, which is faster than comparing them one by one."""


def shared_length(one: Sequence[object], other: Sequence[object]) -> int:
    """The length of the common prefix of two sequences. Both must have the same type, such as list."""
    most = min(len(one), len(other))
    for start in range(0, most, _COMPARED_ITEMS):
        end = min(start + _COMPARED_ITEMS, most)
        if one[start:end] != other[start:end]:
            return next(index for index in range(start, end) if one[index] != other[index])
    return most
