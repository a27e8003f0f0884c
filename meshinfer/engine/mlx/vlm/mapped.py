"""Reads single rows of large tables from a model's files, through the page cache.

Such a table stays a parameter, so the node that runs its layer fetches it. No graph reads that parameter, so it is neither
loaded nor counted as memory (`engine.mlx.loading.loader`).
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
from mlx import nn
from numpy.typing import NDArray

from meshinfer.engine.mlx.loading.headers import stored_path
from meshinfer.engine.mlx.loading.structure import dtype_name
from meshinfer.engine.mlx.loading.tensor_uses import FileTensor, tensor_places


class MappedFiles:
    """The files in `directory`, from which `tensors` were loaded lazily."""

    def __init__(self, directory: Path, tensors: Mapping[FileTensor, mx.array]) -> None:
        self._directory, self._tensors = directory, tensors  # the arrays stay alive, so that their ids stay unique
        self._names = {id(array): tensor for tensor, array in tensors.items()}
        self._files: dict[str, tuple[NDArray[np.uint8], dict[str, slice]]] = {}

    @property
    def has_tensors(self) -> bool:
        return bool(self._tensors)

    def mapped(self, parameter: mx.array) -> NDArray[Any] | None:
        """The stored content of `parameter`, with bfloat16 as uint16. None if it is not a tensor of the files as it is."""
        if id(parameter) not in self._names:
            return None
        file, name = self._names[id(parameter)]
        if file not in self._files:  # once for each file, because a mapping keeps a file descriptor
            path = stored_path(self._directory / file)
            places = {tensor: slice(begin, end) for tensor, begin, end in tensor_places(path)}
            self._files[file] = np.asarray(np.memmap(path, np.uint8, "r")), places
        content, places = self._files[file]
        dtype = "uint16" if parameter.dtype == mx.bfloat16 else dtype_name(parameter.dtype)
        return content[places[name]].view(dtype).reshape(parameter.shape)


class MappedEmbedding(nn.Module):
    """A quantised embedding that stays on the disk. It evaluates its indices."""

    def __init__(self, source: nn.QuantizedEmbedding, stored: Mapping[str, Any]) -> None:
        super().__init__()
        for name in stored:
            self[name] = source[name]
        vars(self).update(
            _stored={name: (rows, source[name].dtype) for name, rows in stored.items()},
            _format={"group_size": source.group_size, "bits": source.bits, "mode": source.mode},
        )

    @staticmethod
    def of(source: nn.Module, files: MappedFiles) -> MappedEmbedding | None:
        """None unless `source` is quantised, and stored as it is used."""
        if type(source) is not nn.QuantizedEmbedding:
            return None
        stored = {name: files.mapped(source[name]) for name in source.parameters()}
        return None if any(rows is None for rows in stored.values()) else MappedEmbedding(source, stored)

    def __call__(self, indices: mx.array) -> mx.array:
        chosen = np.asarray(indices)
        stored: Any = vars(self)["_stored"]
        rows = {name: mx.array(table[chosen]).view(dtype) for name, (table, dtype) in stored.items()}
        return mx.dequantize(rows.pop("weight"), **rows, **vars(self)["_format"])
