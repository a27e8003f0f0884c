"""All-reduce over TLS: exchanges a rank's partial results with the other ranks.

`engine.mlx.distributed.tensor_group` adds them up.

A decode step of a llama with 22 layers needs 44 all-reduces, one after another, and all ranks wait for each. So the
engine thread itself sends and receives, without queues or other threads, and waits in `poll`. Every rank sends its part
directly to every other rank, so an all-reduce costs one network hop. A ring all-reduce needs two hops even with only
two ranks.

    ┌──── header, 20 bytes, big-endian ────┐
    │ "MS" │ 00 │ epoch u32 │ sum u64 │ size u32 │ this rank's part
    └──────────────────────────────────────┘

All ranks compute the same steps, so each knows how much the others send. Any unexpected header breaks the pipeline. The
field `sum` is the all-reduce's sequence number.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Sequence

from meshinfer.pipeline.connections.channel import JOIN_BYTES, Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.system.network.sockets import READABLE, WRITABLE, Poller

_HEADER = struct.Struct(">2s2xIQI")
_MAGIC = b"MS"

WAIT_SECONDS = 0.1
"""Time without data after which a rank marks itself as waiting, and checks whether the pipeline has broken.

Normal waits are much shorter, because even a large layer decodes in milliseconds.
"""
PATIENCE_SECONDS = 30.0
PATIENCE_FACTOR = 10.0
"""The all-reduce timeout is PATIENCE_SECONDS plus this multiple of this rank's own compute time.

The timeout is a last resort: a dead process closes its channels, and agents notice a frozen process or a lost node
within 3 s (`seats.runner_progress`). Raising it delays the repair if nothing else detects the fault; lowering
it breaks groups in which one node is swapping memory.
"""


class RankExchange:
    """Exchanges the partial results of an all-reduce with the other tensor ranks. Only the engine thread uses it.

    Args:
        epoch: the instance's epoch.
        others: the channels, in the order of the ranks.
        progress: records when this rank waits for others, so that its agent does not consider it hung.
        check: called every `WAIT_SECONDS` while others are late. Raises PipelineBroken if waiting is useless.
    """

    def __init__(
        self, epoch: int, others: Sequence[Channel], progress: RunnerCounters, check: Callable[[], None]
    ) -> None:
        self._epoch = epoch
        self._others = tuple(others)
        self._progress = progress
        self._check = check
        self._count = 0
        self._ended_at = time.monotonic()

    def exchange(self, data: memoryview) -> list[memoryview]:
        """Send `data` to every other rank, and return what they sent, in the order of the ranks.

        Raises:
            PipelineBroken: a rank is lost, late, or is computing a different step.
        """
        self._count += 1
        header = _HEADER.pack(_MAGIC, self._epoch, self._count, len(data))
        pieces = [header + data] if len(data) <= JOIN_BYTES else [header, data]
        began = heard_at = time.monotonic()
        # Measure this rank's compute time from the previous all-reduce or the step's start, whichever is later, to
        # exclude idle time.
        computed_since = max(self._ended_at, self._progress.busy_since or began)
        allowed = PATIENCE_SECONDS + PATIENCE_FACTOR * (began - computed_since) + self._progress.paging_seconds
        transfers = [_PairExchange(channel, header, pieces, len(data)) for channel in self._others]
        waiting, is_late = transfers, False
        while waiting := [transfer for transfer in waiting if not transfer.advance()]:
            poll = Poller()
            for transfer in waiting:
                poll.register(transfer.channel.secure.fileno(), transfer.events)
            if poll.poll(1000 * WAIT_SECONDS):
                heard_at = time.monotonic()
                continue
            is_late = True
            self._progress.wait()
            self._check()
            if time.monotonic() >= heard_at + allowed:
                raise _lost(waiting[0].channel, f"its part of an all-reduce did not come within {allowed:.0f} s")
        if is_late:
            self._progress.go_on()
        self._ended_at = time.monotonic()
        return [transfer.received for transfer in transfers]


class _PairExchange:
    """Exchanges the partial results of one all-reduce with one other tensor rank, without blocking."""

    def __init__(self, channel: Channel, header: bytes, pieces: Sequence[bytes | memoryview], size: int) -> None:
        self.channel = channel
        self._header = header
        self._unsent = [memoryview(piece) for piece in pieces]
        self._buffer = memoryview(bytearray(len(header) + size))
        self._filled = 0

    @property
    def received(self) -> memoryview:
        return self._buffer[len(self._header) :]

    @property
    def events(self) -> int:
        """The poll events that the unfinished send and receive are waiting for."""
        reads = READABLE if self._filled < len(self._buffer) else 0
        return reads | (WRITABLE if self._unsent else 0)

    def advance(self) -> bool:
        """Send and receive as much as possible without blocking. Returns whether both directions are complete."""
        try:
            while self._unsent:
                piece = self._unsent[0]
                if rest := piece[self.channel.secure.send_now(piece) :]:
                    self._unsent[0] = rest
                    break
                del self._unsent[0]
            if self._filled < len(self._buffer):
                count = self.channel.secure.receive_now(self._buffer[self._filled :])
                if count == 0:
                    raise _lost(self.channel, "the peer closed the channel")
                self._filled += count or 0
        except OSError as error:
            raise _lost(self.channel, str(error) or type(error).__name__) from error
        if self._filled >= len(self._header) and bytes(self._buffer[: len(self._header)]) != self._header:
            raise _lost(self.channel, "it computes another step than this rank")
        return not self._unsent and self._filled == len(self._buffer)


def _lost(channel: Channel, reason: str) -> PipelineBroken:
    return PipelineBroken("sums", channel.seat, reason)
