"""Frames, which carry activations and records over a channel between runners. They add little latency to a token.

    ┌────────────────────── header, 24 bytes, big-endian ──────────────────────┐
    │ "MF" │ version │ kind │ epoch u32 │ step u64 │ control u32 │ tensors │ 000 │
    ├──────────────────────────────────────────────────────────────────────────┤
    │ one descriptor of 20 bytes per tensor: dtype, dimensions, 4 sizes         │
    │ control: msgpack (`wire.steps` or `wire.records`)                         │
    │ the tensors' data, one after another, in memory order, little-endian      │
    └──────────────────────────────────────────────────────────────────────────┘

The tensors' sizes are computed from their descriptors, so no separate length can contradict them.

`FrameReader` is a decoder without I/O that provides the buffers: the caller asks for a buffer, receives into it
(`recv_into`), and reports the number of bytes. So tensors are received without a copy, and a test can feed one byte
at a time. Every size is checked before memory is allocated. After an error the reader refuses all further data,
because it cannot find the start of the next frame, and the channel must be closed.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum

from meshinfer.base.errors import ProtocolError

FRAME_VERSION = 1
MAGIC = b"MF"
MAX_TENSORS = 8
"""Maximum tensors per frame: the token ids plus activations.

Activations are one array for nearly all models and two for rwkv7, and twice as many with quantisation scales.
"""
MAX_DIMENSIONS = 4
"""Maximum tensor rank: batch × length × hidden size, plus one for models with several residual streams."""
MAX_PAYLOAD_BYTES = 1 << 30
"""Size limit for a frame's tensors: four times 8 prompts × 512 tokens × hidden size 16384 × 4 bytes.

Channels set a lower limit if the model's dimensions are known.
"""

_HEADER = struct.Struct(">2sBBIQIB3x")
_DESCRIPTOR = struct.Struct(">BB2x4I")


class FrameKind(IntEnum):
    """The type of a frame. A channel accepts only the kinds of its role."""

    STEP = 1
    """A pipeline step, sent from a stage to the next: a `steps.StepControl`, token ids and activations."""
    ANSWER = 2
    """The reply to a step, with any sampled tokens (`steps.StepAnswer`), sent from the last stage to the first."""
    RECORD = 3
    """A message about a session (`wire.records`), sent between its origin and the first or last stage."""
    RING = 4
    """Stage → next stage: announces that a STEP frame follows over MLX's ring.

    `control` is that frame's size, in 8 bytes.
    """


MAX_CONTROL_BYTES = {
    # Fits 256 new sessions, each with 1024 logit biases and the DRY sampler's sequence breakers: 21 MB.
    FrameKind.STEP: 24 << 20,
    FrameKind.ANSWER: 1 << 20,  # enough for 4096 sampled tokens, each with session and finish reason
    FrameKind.RECORD: 24 << 20,  # equals `records.MAX_RECORD_BYTES`, which fits a prompt of 2²² tokens
    FrameKind.RING: 8,
}

DTYPE_BYTES = {"float32": 4, "float16": 2, "bfloat16": 2, "int32": 4, "int8": 1}
"""The supported element types, by MLX's names. The code of a type in a frame is its position here, from 1."""
_DTYPES = tuple(DTYPE_BYTES)


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Element type and shape of an array."""

    dtype: str
    shape: tuple[int, ...]

    @property
    def size_bytes(self) -> int:
        return DTYPE_BYTES[self.dtype] * math.prod(self.shape)


@dataclass(frozen=True, slots=True)
class Tensor:
    """An engine-independent array: its element type and shape, and its raw bytes."""

    spec: TensorSpec
    data: memoryview


@dataclass(frozen=True, slots=True)
class Frame:
    """A well-formed frame. The receiver must still check the content of `control` and `tensors`."""

    kind: FrameKind
    epoch: int
    step: int
    """The step number that the first stage assigned. An ANSWER frame repeats its step's number, and a RECORD has 0."""
    control: bytes
    tensors: tuple[Tensor, ...] = ()


def encode_frame(frame: Frame) -> list[bytes | memoryview]:
    """Encode `frame` as a list of pieces to be sent in order. The tensors' data is not copied."""
    assert len(frame.tensors) <= MAX_TENSORS
    assert len(frame.control) <= MAX_CONTROL_BYTES[frame.kind]
    pieces = [
        _HEADER.pack(MAGIC, FRAME_VERSION, frame.kind, frame.epoch, frame.step, len(frame.control), len(frame.tensors))
    ]
    for tensor in frame.tensors:
        shape = tensor.spec.shape
        assert len(shape) <= MAX_DIMENSIONS
        assert tensor.data.nbytes == tensor.spec.size_bytes
        padded = (*shape, *(0,) * (MAX_DIMENSIONS - len(shape)))
        pieces.append(_DESCRIPTOR.pack(_DTYPES.index(tensor.spec.dtype) + 1, len(shape), *padded))
    return [b"".join((*pieces, frame.control)), *(tensor.data for tensor in frame.tensors if tensor.data.nbytes)]


class FrameReader:
    """Decodes a stream of bytes to frames. Repeat: call `buffer`, fill part of it, call `advance`.

    Args:
        kinds: the accepted kinds of frames.
        max_payload_bytes: limit for all tensors of a frame together.
        make_room: allocates the memory for a tensor of the given size.
    """

    def __init__(
        self,
        kinds: Sequence[FrameKind],
        max_payload_bytes: int = MAX_PAYLOAD_BYTES,
        make_room: Callable[[int], memoryview] = lambda size: memoryview(bytearray(size)),
    ) -> None:
        self._kinds = tuple(kinds)
        self._max_payload_bytes = max_payload_bytes
        self._make_room = make_room
        self._failed = False
        self._expect_header()

    @property
    def between_frames(self) -> bool:
        """Whether no frame is incomplete, so that the stream may end here."""
        return self._header is None and self._filled == 0

    def buffer(self) -> memoryview:
        """The buffer for the next bytes. It is never empty and may be larger than the data that is available."""
        return self._targets[0][self._filled :]

    def advance(self, count: int) -> Frame | None:
        """Report that `count` bytes were received into `buffer()`. Returns the frame if these bytes complete one.

        Raises:
            ProtocolError: the data is not a frame, or not of an accepted kind or size. The reader can no longer be used.
        """
        if self._failed:
            raise ProtocolError("bytes after a frame that was refused", expected="a closed channel")
        self._filled += count
        assert self._filled <= len(self._targets[0])
        if self._filled < len(self._targets[0]):
            return None
        try:
            return self._part_complete()
        except ProtocolError:
            self._failed = True
            raise

    def _part_complete(self) -> Frame | None:
        part = self._targets.pop(0)
        self._filled = 0
        if self._header is None:
            self._header = self._parse_header(part)
            if self._details_bytes(self._header):
                self._targets = [memoryview(bytearray(self._details_bytes(self._header)))]
                return None
            part = memoryview(b"")
        if self._specs is None:
            self._specs = self._parse_descriptors(part)
            self._control = bytes(part[_DESCRIPTOR.size * len(self._specs) :])
            self._arrays = [self._make_room(spec.size_bytes) for spec in self._specs]
            self._targets = [array for array in self._arrays if array.nbytes]
        if self._targets:
            return None
        header = self._header
        tensors = tuple(Tensor(spec, data) for spec, data in zip(self._specs, self._arrays, strict=True))
        frame = Frame(header.kind, header.epoch, header.step, self._control, tensors)
        self._expect_header()
        return frame

    def _expect_header(self) -> None:
        self._header: _Header | None = None
        self._specs: tuple[TensorSpec, ...] | None = None
        self._control = b""
        self._arrays: list[memoryview] = []
        self._targets = [memoryview(bytearray(_HEADER.size))]
        self._filled = 0

    def _parse_header(self, data: memoryview) -> _Header:
        magic, version, kind, epoch, step, control_bytes, tensor_count = _HEADER.unpack(data)
        if magic != MAGIC:
            raise ProtocolError(f"a frame that starts with {bytes(magic)!r}", expected=repr(MAGIC))
        if version != FRAME_VERSION:
            raise ProtocolError(
                f"a frame of version {version}",
                expected=f"version {FRAME_VERSION}",
                do="run the same version of meshinfer on all nodes",
            )
        if kind not in self._kinds:
            raise ProtocolError(f"a frame of kind {kind}", expected=f"one of {[k.name for k in self._kinds]}")
        if control_bytes > MAX_CONTROL_BYTES[FrameKind(kind)]:
            raise ProtocolError(
                f"a control part of {control_bytes} bytes", expected=f"at most {MAX_CONTROL_BYTES[FrameKind(kind)]}"
            )
        if tensor_count > (MAX_TENSORS if kind == FrameKind.STEP else 0):
            raise ProtocolError(f"{tensor_count} tensors in a frame of kind {FrameKind(kind).name}")
        return _Header(FrameKind(kind), epoch, step, control_bytes, tensor_count)

    @staticmethod
    def _details_bytes(header: _Header) -> int:
        return _DESCRIPTOR.size * header.tensor_count + header.control_bytes

    def _parse_descriptors(self, data: memoryview) -> tuple[TensorSpec, ...]:
        assert self._header is not None
        specs = tuple(
            _parse_descriptor(data[_DESCRIPTOR.size * index : _DESCRIPTOR.size * (index + 1)])
            for index in range(self._header.tensor_count)
        )
        payload_bytes = sum(spec.size_bytes for spec in specs)
        if payload_bytes > self._max_payload_bytes:
            raise ProtocolError(f"{payload_bytes} bytes of tensors", expected=f"at most {self._max_payload_bytes}")
        return specs


@dataclass(frozen=True, slots=True)
class _Header:
    kind: FrameKind
    epoch: int
    step: int
    control_bytes: int
    tensor_count: int


def _parse_descriptor(data: memoryview) -> TensorSpec:
    code, dimensions, *sizes = _DESCRIPTOR.unpack(data)
    if not 1 <= code <= len(_DTYPES):
        raise ProtocolError(f"a tensor of element type {code}", expected=f"1 to {len(_DTYPES)}: {', '.join(_DTYPES)}")
    if dimensions > MAX_DIMENSIONS:
        raise ProtocolError(f"a tensor of {dimensions} dimensions", expected=f"at most {MAX_DIMENSIONS}")
    return TensorSpec(_DTYPES[code - 1], tuple(sizes[:dimensions]))
