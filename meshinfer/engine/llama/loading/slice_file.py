"""Presents a slice (a range of layers) to llama.cpp as a virtual GGUF file.

    | generated header | stored tensors, read from the model's files | zeros | mapped and absent tensors |

llama.cpp reads the first three parts into its own buffers, so it chooses devices and repacks weights as for any file.
The tensors of the last part use a custom buffer type, which points them into a memory map. Their names are cleared
during loading, so that llama.cpp does not read their data.
"""

from __future__ import annotations

import mmap
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from meshinfer.base.errors import CorruptModel
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.loading.cuts import NGRAM_TABLE
from meshinfer.engine.llama.loading.slices import Slice, TensorContent
from meshinfer.models.formats.gguf import GgufTensor, encode_header
from meshinfer.system.native import c_streams
from meshinfer.system.native.c_runtime import mapped_zeros
from meshinfer.system.native.mapped_rows import disable_read_ahead

_OUTSIDE = (TensorContent.MAPPED, TensorContent.ABSENT)


class SliceFile:
    """A slice's virtual GGUF file. `on_read` is called with the size of each read from the model's real files."""

    def __init__(self, layers: Slice, on_read: Callable[[int], None]) -> None:
        self._on_read = on_read
        self._tensors = sorted(
            layers.tensors, key=lambda each: (each[1] is not TensorContent.STORED, each[1] in _OUTSIDE)
        )
        self.header, self._offsets = encode_header(layers.metadata, [tensor for tensor, _ in self._tensors])
        self.size_bytes = self._offsets[-1]
        self.read_bytes = self._offsets[sum(content is TensorContent.STORED for _, content in self._tensors)]
        """Length of the header and the stored tensors. The rest of the file reads as zeros."""

    def read(self, offset: int, buffer: memoryview) -> int:
        """Read at `offset` into `buffer`, stopping at the end of a tensor. Implements `c_streams.Reader`."""
        if offset < len(self.header):
            data = self.header[offset : offset + len(buffer)]
        else:
            number = bisect_right(self._offsets, offset) - 1
            tensor, skipped = self._tensors[number][0], offset - self._offsets[number]
            if skipped < tensor.size_bytes:
                part = buffer[: tensor.size_bytes - skipped]
                read_stored(tensor, part, skipped)
                self._on_read(len(part))
                return len(part)
            data = bytes(min(self._offsets[number + 1] - offset, len(buffer)))
        buffer[: len(data)] = data
        return len(data)


def read_stored(tensor: GgufTensor, buffer: memoryview, skipped: int = 0) -> None:
    """Fill `buffer` with a tensor's bytes after the first `skipped` ones."""
    with tensor.file.open("rb") as file:
        file.seek(tensor.offset + skipped)
        if file.readinto(buffer) != len(buffer):
            raise CorruptModel(f"{tensor.file} ends inside a tensor", do="fetch the model again")


class _OutsideTensors:
    """Provides memory for the tensors that llama.cpp must not load itself.

    `MAPPED` tensors point into the model's memory-mapped files. `ABSENT` tensors all share one region of zero pages.
    """

    def __init__(self, tensors: Iterable[tuple[GgufTensor, TensorContent]], resources: ExitStack) -> None:
        outside = [(tensor, content) for tensor, content in tensors if content in _OUTSIDE]
        absent_bytes = max(
            (tensor.size_bytes for tensor, content in outside if content is TensorContent.ABSENT), default=1
        )
        zeros = self._buffer(mapped_zeros(absent_bytes), resources)
        files: dict[Path, tuple[int, int]] = {}
        self._places: dict[bytes, tuple[int, int]] = {}
        for tensor, content in outside:
            if content is TensorContent.MAPPED and tensor.file not in files:
                with tensor.file.open("rb") as file:
                    files[tensor.file] = self._buffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), resources)
            buffer, address = files[tensor.file] if content is TensorContent.MAPPED else zeros
            self._places[tensor.name.encode()] = buffer, address + tensor.offset * (content is TensorContent.MAPPED)
            # Disable read-ahead only for the n-gram table: mapped experts benefit from it.
            if content is TensorContent.MAPPED and tensor.name == NGRAM_TABLE:
                disable_read_ahead(address + tensor.offset, tensor.size_bytes)
        self._zeros, self._names = zeros[1], dict[int, bytes]()
        self.pattern = b"^(" + b"|".join(map(re.escape, self._places)) + b")$"
        self.type = ggml.BufferType(ggml.name_function(b"CPU_Mapped"), None, ggml.AllocateTensors(self._allocate))

    @staticmethod
    def _buffer(memory: mmap.mmap, resources: ExitStack) -> tuple[int, int]:
        resources.enter_context(memory)
        address = np.frombuffer(memory, np.uint8).ctypes.data
        buffer = ggml.host_buffer(address, len(memory), holds_weights=True)
        resources.callback(ggml.free_buffer, buffer)
        return buffer, address

    def _allocate(self, _type: int, tensors: Any, number: int) -> int:
        for address in tensors[:number]:
            tensor = ggml.GgmlTensor.from_address(address)
            ggml.bind(address, *self._places[tensor.name])
            self._names[address], tensor.name = tensor.name, b""
        # Return an empty buffer: llama.cpp expects one, and frees it with the model.
        return ggml.host_buffer(self._zeros, 0)

    def restore_names(self) -> frozenset[int]:
        """Restore the tensor names that were hidden during loading. Returns the placeholder layers' tensors."""
        for address, name in self._names.items():
            ggml.GgmlTensor.from_address(address).name = name
        of_layers = (address for address, name in self._names.items() if name.startswith(b"blk."))
        return frozenset(address for address in of_layers if ggml.GgmlTensor.from_address(address).data == self._zeros)


def load_slice(
    layers: Slice,
    parameters: Any,
    resources: ExitStack,
    on_read: Callable[[int], None] = lambda _: None,
) -> tuple[int | None, frozenset[int]]:
    """Load a slice. Returns the `llama_model` (None on failure) and the tensors of its placeholder layers.

    Close `resources` only after the model is freed.
    """
    outside = _OutsideTensors(layers.tensors, resources)
    ggml.override_buffer_type(parameters, [outside.pattern], outside.type)
    resources.callback(lambda: parameters)  # Keep the overrides alive: the model holds pointers to them.
    parameters.load_mode, parameters.lazy_mode = lc.LLAMA_LOAD_MODE_NONE, lc.LLAMA_LAZY_MODE_OFF
    file = SliceFile(layers, on_read)
    library = lc._lib  # noqa: SLF001
    with c_streams.c_stream(file.read, file.read_bytes, file.size_bytes, file.header, library, ggml.fopen) as stream:
        model = lc.llama_model_load_from_file_ptr(stream, parameters)
    return model, outside.restore_names() if model else frozenset()
