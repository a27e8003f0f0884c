"""Sends the steps of a pipeline from stage to stage over MLX's ring.

    stage ── TLS: "a frame of n bytes comes" ──► next stage
          ── MLX's ring: the frame ────────────►

In MLX a stage that waits for data uses a whole core, and has no deadline. So the next stage only begins to receive once the
sender has announced the frame, and `MlxSums` watches both of them.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING

import mlx.core as mx

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface.channels import FrameSender
from meshinfer.engine.mlx.distributed.buffers import from_bytes, to_bytes
from meshinfer.wire.frames import MAX_CONTROL_BYTES, Frame, FrameKind, FrameReader, TensorSpec, encode_frame

if TYPE_CHECKING:
    from meshinfer.engine.mlx.distributed.all_reduce import MlxSums

_SIZE = struct.Struct(">Q")


class RingHop:
    """Sends and receives one stage's frames over MLX's ring.

    Args:
        sums: MLX's group, whose ranks are the stages.
        max_payload_bytes: limit for the tensors of one incoming frame.
    """

    def __init__(self, sums: MlxSums, max_payload_bytes: int) -> None:
        self._sums = sums
        self._max_payload_bytes = max_payload_bytes

    def send(self, channel: FrameSender, frame: Frame) -> None:
        """Announce `frame` on `channel`, then send it over the ring. Returns once the OS has the data.

        Raises:
            PipelineBroken: the next stage is lost or late.
        """
        data = b"".join(encode_frame(frame))
        channel.send(Frame(FrameKind.RING, frame.epoch, frame.step, _SIZE.pack(len(data))))
        array = from_bytes(TensorSpec("uint8", (len(data),)), data)
        with self._sums.step():
            mx.eval(mx.distributed.send(array, self._sums.group.rank() + 1, group=self._sums.group))

    def receive(self, notice: Frame) -> Frame:
        """Receive from the ring the frame that the previous stage announced in `notice`.

        Raises:
            PipelineBroken: the previous stage is lost or late.
            ProtocolError: the size is invalid, or the frame does not match the notice.
        """
        size = _SIZE.unpack(notice.control)[0] if len(notice.control) == _SIZE.size else 0
        # 1024 bytes for the header and tensor descriptors.
        most = MAX_CONTROL_BYTES[FrameKind.STEP] + self._max_payload_bytes + 1024
        if not 0 < size <= most:
            raise ProtocolError(f"a frame of {size} bytes over MLX's ring", expected=f"1 to {most}")
        with self._sums.step():
            array = mx.distributed.recv((size,), mx.uint8, self._sums.group.rank() - 1, group=self._sums.group)
            mx.eval(array)
        data, reader = to_bytes(array), FrameReader((FrameKind.STEP,), self._max_payload_bytes)
        frame: Frame | None = None
        while data and frame is None:
            buffer = reader.buffer()
            count = min(len(buffer), len(data))
            buffer[:count] = data[:count]
            data, frame = data[count:], reader.advance(count)
        if frame is None or data or (frame.epoch, frame.step) != (notice.epoch, notice.step):
            raise ProtocolError("another frame over MLX's ring than was announced")
        return frame
