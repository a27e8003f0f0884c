"""Presents the caches of one of mlx-vlm's layers to the engine as one cache of mlx-lm's kind.

mlx-vlm has cache classes of its own: compressed keys, keys of an indexer, token histories. The engine does not look into them.
It can copy such a cache and count its bytes, which is enough for snapshots in the prefix cache. It cannot truncate, merge or
convert one, so these models run one session at a time, without speculative decoding and captured steps.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

import mlx.core as mx
from mlx_lm.models.cache import _BaseCache  # pyright: ignore[reportPrivateUsage] - its kinds share no public base


@dataclass(frozen=True, slots=True)
class CacheElements:
    """The size of a layer's caches for one sequence."""

    per_token: int = 0
    fixed: int = 0
    """Recurrent states and sliding windows."""
    widths: int = 0
    """Elements of keys and values that one query head reads for each token of the context."""
    recurrence: str = "none"
    """See `LayerCard.recurrence`."""


class WrappedCache(_BaseCache):
    """The caches of one layer, for one sequence.

    Args:
        inner: mlx-vlm's caches, alone or in lists.
        elements: their size.
        views: attributes of these that only refer to parts of other arrays.
    """

    def __init__(self, inner: Any, elements: CacheElements, views: Collection[str] = ()) -> None:
        self.inner, self.elements, self._views = inner, elements, views
        self.offset = 0
        self.element_bytes = 4
        """Of the type in which the layer has computed."""

    @property
    def state(self) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride] - it is never set
        return list(_arrays(self.inner, self._views))

    @property
    def nbytes(self) -> int:
        return sum(array.nbytes for array in self.state)

    def empty(self) -> bool:
        return not self.offset

    def __copy__(self) -> WrappedCache:
        """An independent cache. The arrays share their memory until one of the two changes them."""
        other = WrappedCache(_copied(self.inner), self.elements, self._views)
        other.offset, other.element_bytes = self.offset, self.element_bytes
        return other


def _arrays(value: Any, views: Collection[str]) -> Iterator[mx.array]:
    if isinstance(value, mx.array):
        yield value
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _arrays(part, views)
    elif hasattr(value, "__dict__"):
        yield from _arrays([part for name, part in vars(value).items() if name not in views], views)


def _copied(value: Any) -> Any:
    if isinstance(value, list | tuple):
        parts: Any = value
        return type(parts)(_copied(part) for part in parts)
    other = copy.copy(value)
    if hasattr(value, "__dict__"):
        vars(other).update({name: _copied(part) for name, part in vars(value).items()})
    return other
