"""Converts between mlx-lm's caches and the payloads of blocks (`caches.blocks`).

    keys and values                     the block's positions
    sliding window, chunked attention   only with a state: the tokens that later steps attend to, the oldest first
    recurrent state                     only with a state: all of it

A layer's payload is a list of types and shapes, and then these arrays as they are stored (`topology.kv_format`). A cache that
several layers share belongs to the first of them. Shadows (`engine.mlx.stage`) depend on the cuts, so an import rebuilds them.

MLX does not check shapes when it writes into a cache, so an import validates each array against the stage's `Layout`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import mlx.core as mx
import mlx_lm
from mlx_lm.models import cache as caches

from meshinfer.base.errors import ProtocolError
from meshinfer.caches.blocks import Block, block_start
from meshinfer.engine.mlx.buffers import spec_of
from meshinfer.engine.mlx.cache_entry import Entry
from meshinfer.engine.mlx.cache_parts import parts_of, with_keys_of
from meshinfer.engine.mlx.snapshots import needs_snapshots
from meshinfer.engine.mlx.stage import Stage
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import TensorSpec

Layout = Sequence[Sequence[TensorSpec | None]]
"""The arrays of each of `_parts`. The number of tokens in them is arbitrary."""

_VERSION = 1
"""Raise it if payloads change, or what a model computes for them."""
_EXPORTABLE = (caches.KVCache, caches.RotatingKVCache, caches.ChunkedKVCache, caches.ArraysCache)
"""Not their subclasses, which may have further state."""
_FLOATS = ("float32", "float16", "bfloat16")
"""A CPU computes in float32, a GPU in the model's type. Each can use the other's blocks."""
_LENGTH_BYTES = 4


def block_format_of(stage: Stage) -> str:
    """Empty if the model has other kinds of caches. Another mlx-lm may store other things in arrays of the same shape."""
    if any(type(part) not in _EXPORTABLE for own in stage.make_cache() for part in parts_of(own)):
        return ""
    return f"{_VERSION} {stage.kv_format} mlx-lm {mlx_lm.__version__}"


def layout_of(entry: Entry) -> Layout:
    """The layout of a cache that has run."""
    return [[None if array is None else spec_of(array) for array in _arrays(part)] for part in _parts(entry.distinct)]


# --- export ---------------------------------------------------------------------------------------


def export_payloads(
    stage: Stage, entry: Entry, row: int, length: int, end: int, *, with_state: bool
) -> list[bytes] | None:
    """As `EngineStage.export_block`, for one row of `entry`. Afterwards nothing more holds the cache's arrays."""
    distinct = list(map(with_keys_of, entry.distinct, entry.ahead.before)) if entry.ahead else entry.distinct
    parts = _parts(distinct)
    if entry.prepared or _length_of(entry, parts, row) not in (None, length):
        return None
    rows = slice(row, row + 1) if entry.is_merged else slice(None)

    def wanted(part: Any) -> list[mx.array]:
        arrays = [array[rows] for array in _arrays(part) if array is not None]
        if not needs_snapshots(part):
            first = part.size() - length  # a batch is padded on the left
            return [array[:, :, first + block_start(end) : first + end] for array in arrays]
        return [_state_of(part, array, length) for array in arrays] if with_state else []

    layers = [[array for at in own for array in wanted(parts[at])] for own in _parts_by_layer(stage, entry)]
    if not with_state:  # a GPU is waited for only once
        layers = [[mx.contiguous(array) for array in arrays] for arrays in layers]
        mx.eval(layers)
    payloads = [_packed(arrays) for arrays in layers]
    del layers
    mx.synchronize()  # until a stream has released its inputs, the next step would copy the cache instead of writing into it
    return payloads


def _length_of(entry: Entry, parts: Sequence[Any], row: int) -> int | None:
    """The number of a row's tokens. None: a batch of recurrent states does not count them."""
    if not entry.batched:
        return entry.length
    offset: Any = next((part.offset for part in parts if hasattr(part, "offset") and not part.empty()), None)
    if all(part.empty() for part in parts):
        return 0
    return offset.tolist()[row] if entry.is_merged and offset is not None else offset


def _state_of(part: Any, array: mx.array, length: int) -> mx.array:
    """A recurrent state as it is; of a window, `_state_tokens` in temporal order."""
    if (count := _state_tokens(part, length)) is None:
        return array
    end = part.offset - part.start_position if type(part) is caches.ChunkedKVCache else vars(part)["_idx"]
    keep = min(getattr(part, "keep", 0), count)  # the first tokens stay; the slots after them are a ring
    wrapped = max(0, count - end)
    spans = (0, keep), (array.shape[2] - wrapped, array.shape[2]), (end - (count - keep - wrapped), end)
    return mx.concatenate([array[:, :, start:stop] for start, stop in spans], axis=2)


def _packed(arrays: Sequence[mx.array]) -> bytes:
    if not arrays:
        return b""
    header = encode([(spec.dtype, spec.shape) for spec in map(spec_of, arrays)])
    contents: Any = [mx.contiguous(array) for array in arrays if array.size]
    mx.eval(contents)
    return b"".join([len(header).to_bytes(_LENGTH_BYTES, "little"), header, *map(memoryview, contents)])


# --- import ---------------------------------------------------------------------------------------


def import_chain(stage: Stage, entry: Entry, blocks: Iterable[Block], layout: Layout) -> None:
    """Fill an empty cache of one sequence. Raises as `EngineStage.import_blocks` does."""
    parts, by_layer = _parts(entry.distinct), _parts_by_layer(stage, entry)
    pieces: dict[int, list[list[mx.array]]] = {at: [] for own in by_layer for at in own}
    """For each part, its arrays from each block."""
    has_state = False
    for block in blocks:
        name, layers = block.name, range(stage.start, stage.end)
        if has_state or name.start != entry.length or block.layers != layers:
            raise ProtocolError(
                f"a block of {block.layers} from position {name.start}",
                expected="none after a state" if has_state else f"{layers} from {entry.length}",
            )
        entry.length, has_state = name.end, name.with_state
        for own, payload in zip(by_layer, block.payloads, strict=True):
            specs = {
                at: _specs(layout[at], _state_tokens(parts[at], name.end) if is_state else name.end - name.start)
                for at in own
                if not (is_state := needs_snapshots(parts[at])) or has_state
            }
            arrays = iter(_unpacked(memoryview(payload), [spec for each in specs.values() for spec in each]))
            for at, each in specs.items():
                pieces[at].append([next(arrays) for _ in each])
    if not entry.length or (any(map(needs_snapshots, parts)) and not has_state):
        raise ProtocolError(f"a chain of {entry.length} tokens without a state", expected="one in its last block")
    for at, part in enumerate(parts):  # one by one, so that at most one is in memory twice
        if at in pieces:
            joined = [mx.concatenate(same, axis=2) if same[1:] else same[0] for same in _transposed(pieces.pop(at))]
        else:
            tokens = _state_tokens(part, entry.length) if needs_snapshots(part) else entry.length
            joined = [mx.zeros(spec.shape, getattr(mx, spec.dtype)) for spec in _specs(layout[at], tokens)]
        _fill(part, [None if spec is None else joined.pop(0) for spec in layout[at]], entry.length)
        mx.eval([array for array in _arrays(part) if array is not None])


def _transposed(pieces: list[list[mx.array]]) -> list[list[mx.array]]:
    return [list(same) for same in zip(*pieces, strict=True)]


def _specs(layout: Sequence[TensorSpec | None], tokens: int | None) -> list[TensorSpec]:
    """The arrays of a part with that many tokens. None: a recurrent state."""
    return [
        spec if tokens is None else TensorSpec(spec.dtype, (*spec.shape[:2], tokens, *spec.shape[3:]))
        for spec in layout
        if spec is not None
    ]


def _unpacked(payload: memoryview, specs: Sequence[TensorSpec]) -> list[mx.array]:
    start = _LENGTH_BYTES + int.from_bytes(payload[:_LENGTH_BYTES], "little") if payload else 0
    header = bytes(payload[_LENGTH_BYTES:start])
    given = decode(list[tuple[str, tuple[int, ...]]], header, len(header)) if payload else []
    if [shape for _, shape in given] != [spec.shape for spec in specs]:
        raise ProtocolError(f"a KV cache of shapes {given}"[:512], expected=str([spec.shape for spec in specs]))
    arrays: list[mx.array] = []
    for (name, shape), spec in zip(given, specs, strict=True):
        if name != spec.dtype and not (name in _FLOATS and spec.dtype in _FLOATS):
            raise ProtocolError(f"a KV cache of type {name[:32]}", expected=spec.dtype)
        dtype, own = getattr(mx, name), getattr(mx, spec.dtype)
        end = start + math.prod(shape) * dtype.size
        if end > len(payload):
            raise ProtocolError(f"a payload of {len(payload)} bytes", expected=f"at least {end}")
        content: Any = payload[start:end]
        array = mx.array(content).view(dtype).reshape(shape) if content else mx.zeros(shape, dtype)
        if dtype != own and own == mx.float16:  # an infinite key would make all later tokens NaN
            array = mx.clip(array.astype(mx.float32), mx.finfo(own).min, mx.finfo(own).max)
        arrays.append(array.astype(own))
        start = end
    if start != len(payload):
        raise ProtocolError(f"a payload of {len(payload)} bytes", expected=str(start))
    return arrays


def _fill(part: Any, arrays: list[Any], length: int) -> None:
    if type(part) is caches.ArraysCache:
        part.cache = arrays
    elif arrays[0] is None:
        pass  # its layer reads the keys of another
    elif type(part) is caches.KVCache:
        part.state = *arrays, length
    elif type(part) is caches.ChunkedKVCache:
        part.state = *arrays, length, part.chunk_size, length - arrays[0].shape[2]
    else:
        if length >= part.max_size:  # a full window has a slot that the next token overwrites
            arrays = [mx.concatenate([each[:, :, : part.keep + 1], each[:, :, part.keep :]], axis=2) for each in arrays]
        part.state = *arrays, length, part.keep, part.max_size, arrays[0].shape[2]


# --- parts of a cache -----------------------------------------------------------------------------


def _state_tokens(part: Any, length: int) -> int | None:
    """The tokens of a window that later steps attend to. None for a recurrent state.

    The oldest token of a full sliding window is not among them. A step that runs ahead has overwritten it already.
    """
    if type(part) is caches.ArraysCache:
        return None
    return min(length, part.chunk_size if type(part) is caches.ChunkedKVCache else part.max_size - 1)


def _parts(distinct: Sequence[Any]) -> list[Any]:
    return [part for own in distinct for part in parts_of(own)]


def _parts_by_layer(stage: Stage, entry: Entry) -> list[list[int]]:
    """For each of the stage's layers, which of `_parts` belong to it."""
    counted = iter(range(len(_parts(entry.distinct))))
    unowned = {place: [next(counted) for _ in parts_of(own)] for place, own in enumerate(entry.distinct)}
    return [
        [at for index in wiring.cache_indices for at in unowned.pop(entry.pattern[index], ())]
        for wiring in stage.structure.layers[stage.start : stage.end]
    ]


def _arrays(part: Any) -> list[mx.array | None]:
    if type(part) is caches.ArraysCache:
        return list(part.cache)
    return [getattr(part, name, None) for name in ("keys", "values")]
