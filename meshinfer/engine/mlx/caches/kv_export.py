"""Converts between a stage's caches and the payloads of blocks (`prefix_cache.blocks`).

A layer's payload is a header of types and shapes, followed by its cache's arrays (`engine.mlx.caches.cache_fields`) in
their KV format (`topology.kv_format`). A cache that several layers share is exported with the first of them. Shadow
caches, which stand in for other stages' layers (`engine.mlx.stage`), depend on the stage boundaries. They are not
exported, and an import rebuilds them.

MLX does not check shapes when it writes into a cache, so an import validates each array against the stage's `Layout`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from importlib.metadata import version
from typing import Any

import mlx.core as mx
import mlx_lm
from mlx_lm.models.cache import make_prompt_cache

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.caches.cache_entry import Entry, as_entry
from meshinfer.engine.mlx.caches.cache_fields import Field, fields_of
from meshinfer.engine.mlx.caches.cache_parts import parts_of, with_keys_of
from meshinfer.engine.mlx.caches.snapshots import needs_snapshots
from meshinfer.engine.mlx.distributed.buffers import spec_of
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.vlm.model import BaseVlmModel
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, KvBlock, block_start
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.frames import TensorSpec

Layout = Sequence[Sequence[TensorSpec | None]]
"""The types and shapes of the arrays in each cache field of a stage. Their token counts are arbitrary."""

_VERSION = 1
"""Version of the block format. Increment it if the payload layout or the values that models cache change."""
_FLOATS = ("float32", "float16", "bfloat16")
"""Types that are converted on import, so that a CPU (float32) and a GPU (the model's type) can use each other's blocks."""
_LENGTH_BYTES = 4
_LAYOUT_TOKENS = 8
"""Number of dummy tokens that are run to find the shapes of mlx-lm's caches. N-gram histories grow until then."""


def block_format_of(stage: Stage) -> str:
    """Return the identifier of the stage's block format, or "" if the model has unknown cache classes.

    It includes the library's version, because another version may store different values in arrays of the same shape.
    """
    try:
        _fields(make_prompt_cache(stage.model))  # Check the whole model's layers, so that all stages agree.
    except LookupError:
        return ""
    is_vlm = isinstance(stage.model, BaseVlmModel)
    library = f"mlx-vlm {version('mlx-vlm')}" if is_vlm else f"mlx-lm {mlx_lm.__version__}"
    moved = " rope" if getattr(stage.model, "has_moved_rope", False) else ""
    return f"{_VERSION} {stage.kv_format} {library}{moved}"


def lazily_filled(stage: Stage) -> Entry:
    """Return a cache in which all arrays exist but are not evaluated, for reading their types and shapes."""
    entry = as_entry(stage.make_cache())
    # Run a whole block for mlx-vlm models, whose arrays of compressed keys do not exist after only a few tokens.
    tokens = BLOCK_TOKENS if isinstance(stage.model, BaseVlmModel) else _LAYOUT_TOKENS
    carried = [mx.zeros(spec.shape, _dtype(spec.dtype)) for spec in stage.carried_shapes(1, tokens)]
    stage(mx.zeros((1, tokens), mx.int32), carried, entry.full())
    return entry


def layout_of(entry: Entry) -> Layout:
    return [[None if array is None else spec_of(array) for array in field.arrays] for field in _fields(entry.distinct)]


# --- export ---------------------------------------------------------------------------------------


def export_payloads(
    stage: Stage, entry: Entry, row: int, length: int, end: int, *, with_state: bool
) -> list[bytes] | None:
    """Export one row of `entry`, as in `EngineStage.export_block`. Keeps no reference to the cache's arrays."""
    distinct = (
        list(map(with_keys_of, entry.distinct, entry.ahead.before, strict=False)) if entry.ahead else entry.distinct
    )
    if _length_of(entry, distinct, row) not in (None, length):
        return None
    fields, start = _fields(distinct), block_start(end)

    def stored(field: Field) -> list[mx.array]:
        if not (field.is_appended or with_state) or field.entries(start, end) == 0:
            return []
        arrays = [array[row : row + 1] if entry.is_merged else array for array in field.arrays if array is not None]
        return [mx.contiguous(field.read(array, start, end, length)) for array in arrays]

    layers = [[array for at in own for array in stored(fields[at])] for own in _fields_by_layer(stage, entry)]
    # Evaluate all layers together, to wait for a GPU only once. States are large, so they are copied layer by layer
    # instead.
    if not with_state:
        mx.eval(layers)
    payloads = [_packed(layers.pop(0)) for _ in range(len(layers))]
    # Wait until MLX has released the cache's arrays. Otherwise the next step would copy the cache instead of updating
    # it in place.
    mx.synchronize()
    return payloads


def _length_of(entry: Entry, distinct: Sequence[Any], row: int) -> int | None:
    """Return a row's token count, or None for a batch of only recurrent states, which do not track it."""
    if not entry.batched:
        return entry.length
    filled = [part for own in distinct for part in parts_of(own) if not part.empty()]
    offset: Any = next((part.offset for part in filled if hasattr(part, "offset")), None if filled else 0)
    return int(offset[row]) if isinstance(offset, mx.array) else offset


def _packed(arrays: Sequence[mx.array]) -> bytes:
    if not arrays:
        return b""
    mx.eval(arrays)
    header = encode([(spec.dtype, spec.shape) for spec in map(spec_of, arrays)])
    contents: Any = [array for array in arrays if array.size]
    return b"".join([len(header).to_bytes(_LENGTH_BYTES, "little"), header, *map(memoryview, contents)])


# --- import ---------------------------------------------------------------------------------------


def import_chain(stage: Stage, entry: Entry, blocks: Iterable[KvBlock], layout: Layout) -> None:
    """Fill an empty cache of one sequence. Raises as `EngineStage.import_blocks` does."""
    fields, by_layer, layers = _fields(entry.distinct), _fields_by_layer(stage, entry), range(stage.start, stage.end)
    pieces: dict[int, list[list[mx.array]]] = {at: [] for own in by_layer for at in own}
    """The arrays read from each block, by field index. Stand-in caches for other stages' layers have no entry."""
    has_state = False
    for block in blocks:
        name = block.name
        if has_state or name.start != entry.length or block.layers != layers:
            raise ProtocolError(
                f"a block of {block.layers} from position {name.start}",
                expected="none after a state" if has_state else f"{layers} from {entry.length}",
            )
        entry.length, has_state = name.end, name.with_state
        for own, payload in zip(by_layer, block.payloads, strict=True):
            stored = [at for at in own if fields[at].is_appended or has_state]
            specs = {at: each for at in stored if (each := _specs(fields[at], layout[at], name.start, name.end))}
            arrays = iter(_unpacked(memoryview(payload), [spec for each in specs.values() for spec in each]))
            for at, each in specs.items():
                pieces[at].append([next(arrays) for _ in each])
    if not entry.length or (any(map(needs_snapshots, entry.distinct)) and not has_state):
        raise ProtocolError(f"a chain of {entry.length} tokens without a state", expected="one in its last block")
    for at, field in enumerate(fields):  # Join the fields one by one, so that at most one is in memory twice.
        if at in pieces:
            joined = _joined(pieces.pop(at), field.axis)
        else:
            joined = [mx.zeros(spec.shape, _dtype(spec.dtype)) for spec in _specs(field, layout[at], 0, entry.length)]
        field.fill([joined.pop(0) if spec and joined else None for spec in layout[at]], entry.length)
        mx.eval([array for array in field.arrays if array is not None])


def _joined(pieces: Sequence[Sequence[mx.array]], axis: int) -> list[mx.array]:
    return [mx.concatenate(list(same), axis=axis) if same[1:] else same[0] for same in zip(*pieces, strict=True)]


def _specs(field: Field, layout: Sequence[TensorSpec | None], start: int, end: int) -> list[TensorSpec]:
    """Return the types and shapes of a field's arrays for the positions `[start, end)`."""
    specs, axis = [spec for spec in layout if spec], field.axis
    if (entries := field.entries(start, end)) is None:
        return specs
    return [TensorSpec(spec.dtype, (*spec.shape[:axis], entries, *spec.shape[axis + 1 :])) for spec in specs if entries]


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
        dtype, own = _dtype(name), _dtype(spec.dtype)
        end = start + math.prod(shape) * dtype.size
        if end > len(payload):
            raise ProtocolError(f"a payload of {len(payload)} bytes", expected=f"at least {end}")
        content: Any = payload[start:end]
        array = mx.array(content).view(dtype).reshape(shape) if content else mx.zeros(shape, dtype)
        # Clip to float16's range: an infinite key would make all later tokens NaN.
        if dtype != own and own == mx.float16:
            array = mx.clip(array.astype(mx.float32), mx.finfo(own).min, mx.finfo(own).max)
        arrays.append(array.astype(own))
        start = end
    if start != len(payload):
        raise ProtocolError(f"a payload of {len(payload)} bytes", expected=str(start))
    return arrays


def _dtype(name: str) -> mx.Dtype:
    return mx.bool_ if name == "bool" else getattr(mx, name)


# --- fields of a stage ----------------------------------------------------------------------------


def _fields(distinct: Sequence[Any]) -> list[Field]:
    return [field for own in distinct for field in fields_of(own)]


def _fields_by_layer(stage: Stage, entry: Entry) -> list[list[int]]:
    """For each of the stage's layers, return the indices of its fields in the result of `_fields`."""
    counted = itertools.count()
    unowned = {place: [next(counted) for _ in fields_of(own)] for place, own in enumerate(entry.distinct)}
    return [
        [at for index in wiring.cache_indices for at in unowned.pop(entry.pattern[index], ())]
        for wiring in stage.structure.layers[stage.start : stage.end]
    ]
