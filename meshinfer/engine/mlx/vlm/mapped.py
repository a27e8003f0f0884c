"""Reads single rows of large tables from a model's files, through the page cache.

Each table remains an MLX parameter, so the node that runs its layer downloads it. No graph reads that parameter, so it is neither
loaded nor counted as memory (`engine.mlx.loading.loader`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
from mlx import nn
from numpy.typing import NDArray

from meshinfer.engine.mlx.loading.headers import stored_path
from meshinfer.engine.mlx.loading.structure import dtype_name
from meshinfer.engine.mlx.loading.tensor_uses import FileTensor, tensor_places
from meshinfer.system.native.mapped_rows import disable_read_ahead, prefetch_rows

_FP8_SCALE = "weight_scale"
Rows = Mapping[str, NDArray[Any]]
"""The stored rows of a table, by the name of their parameter."""


class MappedFiles:
    """Memory-maps the files in `directory`, from which `tensors` were loaded lazily."""

    def __init__(self, directory: Path, tensors: Mapping[FileTensor, mx.array]) -> None:
        self._directory, self._tensors = directory, tensors  # Keep the arrays alive, so that their ids stay unique.
        self._names = {id(array): tensor for tensor, array in tensors.items()}
        self._files: dict[str, tuple[NDArray[np.uint8], dict[str, slice]]] = {}

    @property
    def has_tensors(self) -> bool:
        return bool(self._tensors)

    def named(self, suffix: str) -> mx.array | None:
        """The lazy tensor whose name in the files ends with `suffix`."""
        return next((array for (_, name), array in self._tensors.items() if name.endswith(suffix)), None)

    def mapped(self, parameter: mx.array) -> NDArray[Any] | None:
        """Memory-map `parameter`, with bfloat16 as uint16. Returns None unless it is an unmodified file tensor."""
        if id(parameter) not in self._names:
            return None
        file, name = self._names[id(parameter)]
        if file not in self._files:  # Map each file only once, because every mapping holds a file descriptor.
            path = stored_path(self._directory / file)
            places = {tensor: slice(begin, end) for tensor, begin, end in tensor_places(path)}
            self._files[file] = np.asarray(np.memmap(path, np.uint8, "r")), places
        content, places = self._files[file]
        dtype = "uint16" if parameter.dtype == mx.bfloat16 else dtype_name(parameter.dtype)
        return content[places[name]].view(dtype).reshape(parameter.shape)


class MappedEmbedding(nn.Module):
    """An embedding that stays on the disk: quantised, in FP8 with one `weight_scale`, or in floats.

    A lookup forces the evaluation of its indices.
    """

    def __init__(self, source: Mapping[str, Any], stored: Mapping[str, Any]) -> None:
        super().__init__()
        for name in stored:
            self[name] = source[name]
        self.storage = _Storage(source, stored)

    @staticmethod
    def of(source: nn.Module, files: MappedFiles) -> MappedEmbedding | None:
        """A memory-mapped version of `source`, or None unless its tensors can be used exactly as they are stored."""
        # mlx-vlm has already memory-mapped this unquantised table.
        if (rows := getattr(source, "_rows", None)) is not None:
            return MappedEmbedding(source, {"weight": np.asarray(rows)})
        if type(source) is not nn.QuantizedEmbedding:
            return None
        stored = {name: files.mapped(source[name]) for name in source.parameters()}
        return None if any(rows is None for rows in stored.values()) else MappedEmbedding(source, stored)

    @staticmethod
    def of_fp8(weight: mx.array | None, scale: mx.array | None, files: MappedFiles) -> MappedEmbedding | None:
        """A memory-mapped FP8 embedding, or None if the files lack its weight or its scale."""
        if weight is None or scale is None:
            return None
        source = {"weight": weight, _FP8_SCALE: scale}
        return MappedEmbedding(source, {name: files.mapped(array) for name, array in source.items()})

    def __call__(self, indices: mx.array) -> mx.array:
        return self.storage.decode(self.storage.read(np.asarray(indices)))


class MappedTable(nn.Module):
    """Consecutive shards of one embedding. The rows of all shards are prefetched first, and then decoded together."""

    def __init__(self, shards: Sequence[MappedEmbedding]) -> None:
        super().__init__()
        self.shards = list(shards)
        self.starts = np.cumsum([0, *(shard["weight"].shape[0] for shard in shards)])

    def __call__(self, indices: mx.array) -> mx.array:
        wanted, order = np.unique(np.asarray(indices).ravel(), return_inverse=True)
        owners = np.searchsorted(self.starts, wanted, "right") - 1
        used: list[int] = np.unique(owners).tolist()
        parts = [(self.shards[at].storage, wanted[owners == at] - self.starts[at]) for at in used]
        for storage, rows in parts:
            storage.prefetch(rows)
        decoded: list[mx.array] = []
        for _, group in groupby(parts, lambda part: (part[0].packing, part[0].dtypes)):
            alike = list(group)
            read = [storage.read(rows) for storage, rows in alike]
            decoded.append(alike[0][0].decode({name: np.concatenate([it[name] for it in read]) for name in read[0]}))
        return mx.concatenate(decoded)[mx.array(order.reshape(indices.shape))]


class RandomReads:
    """Optimises memory-mapped tables for random row access: disables read-ahead, and prefetches given rows.

    All tables must use the same row indices.
    """

    def __init__(self, tables: Rows) -> None:
        self._tables = tables
        for table in tables.values():
            disable_read_ahead(table.ctypes.data, table.nbytes)

    def prefetch(self, rows: NDArray[np.int64]) -> None:
        for table in self._tables.values():
            prefetch_rows((table.ctypes.data + rows * table.strides[0]).tolist(), table.strides[0])


class _Storage(RandomReads):
    """The mapped tensors of one embedding, and their format."""

    def __init__(self, source: Mapping[str, Any], stored: Rows) -> None:
        super().__init__({name: table for name, table in stored.items() if name != _FP8_SCALE})
        self._scale = {name: table for name, table in stored.items() if name == _FP8_SCALE}
        self.dtypes: dict[str, mx.Dtype] = {name: source[name].dtype for name in stored}
        self.packing = {name: getattr(source, name) for name in ("group_size", "bits", "mode") if "scales" in stored}

    def read(self, rows: NDArray[Any]) -> Rows:
        return {name: table[rows] for name, table in self._tables.items()}

    def decode(self, rows: Rows) -> mx.array:
        arrays = {name: mx.array(each).view(self.dtypes[name]) for name, each in {**rows, **self._scale}.items()}
        weight = arrays.pop("weight")
        if self._scale:
            return mx.from_fp8(weight, dtype=mx.bfloat16) * arrays[_FP8_SCALE].reshape(())
        return mx.dequantize(weight, **arrays, **self.packing) if self.packing else weight
