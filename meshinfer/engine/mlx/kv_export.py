"""Converts the KV cache of a range of positions to bytes, and appends such bytes to a cache.

    keys and values    one entry for each position in the range
    sliding window     the whole window at the end of the range, oldest token first
    recurrent state    the state at the end of the range

Keys and values travel as they are stored, with the name of their format (`topology.kv_format`).
MLX does not check shapes when it writes into a cache, so an import validates each array against the stage's `Layout`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import mlx.core as mx
from mlx_lm.models.cache import ArraysCache, KVCache, RotatingKVCache

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.engine.mlx.buffers import from_bytes, spec_of, to_bytes
from meshinfer.engine.mlx.cache_entry import Entry
from meshinfer.engine.mlx.cache_parts import parts_of
from meshinfer.topology.kv_format import KvFormat
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import TensorSpec

Layout = Sequence[Sequence[TensorSpec]]
"""For each of mlx-lm's caches in an `Entry`, its arrays. The number of tokens in them is arbitrary."""


@dataclass(frozen=True, slots=True)
class _Exported:
    start: int
    end: int
    parts: list[list[tuple[str, tuple[int, ...], bytes]]]
    """For each of mlx-lm's caches: type, shape and content of its arrays."""
    kv_format: KvFormat = "f32"


def layout_of(entry: Entry) -> Layout:
    """The layout of a cache that has run."""
    return [[spec_of(array) for array in _arrays(part)] for own in entry.distinct for part in parts_of(own)]


def export_entry(entry: Entry, start: int, kv_format: KvFormat = "f32") -> bytes:
    """Positions `[start, entry.length)`. Raises BadInput if the model has other kinds of caches."""
    parts: list[list[tuple[str, tuple[int, ...], bytes]]] = []
    for part in _known_parts(entry):
        arrays = _arrays(part)
        if type(part) is KVCache:
            arrays = [array[:, :, start : entry.length] for array in arrays]
        elif type(part) is RotatingKVCache:
            window: Any = part
            arrays = [window._temporal_order(array) for array in arrays]  # noqa: SLF001 - mlx-lm has no public way
        parts.append([(spec_of(array).dtype, array.shape, bytes(to_bytes(array))) for array in arrays])
    return encode(_Exported(start, entry.length, parts, kv_format))


def import_entry(entry: Entry, data: bytes, layout: Layout, kv_format: KvFormat = "f32") -> None:
    """Append the positions in `data`. Raises ProtocolError if they do not continue `entry`, which is then unusable."""
    exported = decode(_Exported, data, len(data))
    if exported.kv_format != kv_format:
        raise ProtocolError(f"a KV cache in the format {exported.kv_format}", expected=f"this stage's, {kv_format}")
    start, end = exported.start, exported.end
    if not entry.length == start < end or [len(part) for part in exported.parts] != [len(part) for part in layout]:
        raise ProtocolError(
            f"{len(exported.parts)} KV caches for positions {start} to {end}",
            expected=f"the {len(layout)} of this stage, from position {entry.length}",
        )
    for part, given, specs in zip(_known_parts(entry), exported.parts, layout, strict=True):
        if not specs:  # its layer reads the keys of another
            continue
        tokens = _token_count(part, given[0][1], start, end)
        arrays: list[mx.array] = []
        for (dtype, shape, content), spec in zip(given, specs, strict=True):
            expected = spec.shape if tokens is None else (*spec.shape[:2], tokens, *spec.shape[3:])
            if shape != expected:
                raise ProtocolError(f"a KV cache of shape {shape}", expected=str(expected))
            # A CPU computes in float32, a GPU in the model's type.
            if dtype != spec.dtype and not ("float" in dtype and "float" in spec.dtype):
                raise ProtocolError(f"a KV cache of type {dtype}", expected=spec.dtype)
            arrays.append(from_bytes(TensorSpec(dtype, shape), content).astype(getattr(mx, spec.dtype)))
        if type(part) is KVCache:
            part.update_and_fetch(*arrays)
        elif type(part) is RotatingKVCache:
            part.state = (*arrays, end, part.keep, part.max_size, tokens)
        else:
            part.cache[: len(arrays)] = arrays
        mx.eval(_arrays(part))
    entry.length = end


def _token_count(part: Any, shape: Sequence[int], start: int, end: int) -> int | None:
    """How many tokens the arrays for `part` must have; None for a recurrent state."""
    if type(part) is RotatingKVCache:  # after a chunk, it holds more than its window
        return min(end, max(part.max_size, *shape[2:3], 0))
    return end - start if type(part) is KVCache else None


def _known_parts(entry: Entry) -> list[Any]:
    parts = [part for own in entry.distinct for part in parts_of(own)]
    if others := {type(part) for part in parts} - {KVCache, RotatingKVCache, ArraysCache}:
        raise BadInput(f"a {others.pop().__name__} cannot be exported or imported", do="prefill the tokens again")
    return parts


def _arrays(part: Any) -> list[mx.array]:
    arrays: Any = (
        part.cache if type(part) is ArraysCache else [getattr(part, name, None) for name in ("keys", "values")]
    )
    return [array for array in arrays if isinstance(array, mx.array)]
