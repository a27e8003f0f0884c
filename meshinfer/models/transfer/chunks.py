"""Reads ranges of a peer's files in control messages. Every transfer that has no direct channel uses `read_ranges`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

import trio

from meshinfer.base.errors import DeadlineExceeded, MeshinferError, PeerLost, ProtocolError
from meshinfer.wire.messages import ModelChunk, ModelChunkRequest, ModelInfo

ReadChunk = Callable[[ModelChunkRequest], Awaitable[ModelChunk]]

CHUNK_BYTES = 192 * 1024
"""The protocol's limit for one reply."""
CHUNK_CALL_SECONDS = 30.0
"""Time limit for receiving one chunk. It corresponds to 6 KB/s, below which a peer is too slow to be useful."""
_CHUNKS_IN_FLIGHT = 6
"""Maximum number of concurrent chunk requests, which totals 1.1 MiB.

That saturates a libp2p stream (100 MB/s) at round-trip times of up to 11 ms.
"""
_SLOW_CHUNK_SECONDS = 1.2
"""Latency above which the request window is halved, because pings and other calls queue behind the chunks.

The window starts at one chunk, and each faster reply adds one.
"""
_RETRY_PAUSES_SECONDS = (0.5, 1.0, 2.0)
"""Pauses between retries of a chunk. They total 3.5 s, which is enough for a Wi-Fi roam."""


class FileRange(NamedTuple):
    """Bytes `[start, end)` of a model's file."""

    name: str
    start: int
    end: int
    is_grouped: bool = False
    """Whether the offsets refer to the grouped file layout, as in `ModelChunkRequest`."""


class ShortChunk(ProtocolError):
    """A peer's reply does not have the requested length."""

    file_name = ""


async def read_ranges(
    info: ModelInfo, ranges: Iterable[FileRange], read_chunk: ReadChunk, consume: Callable[[bytes], Awaitable[object]]
) -> None:
    """Request several chunks at once, and pass them to `consume` in order. No chunk spans two ranges.

    Raises:
        ShortChunk: a chunk has the wrong length.
        MeshinferError, OSError: the first error of `read_chunk` or `consume`.
    """
    card = info.card
    requests = enumerate(
        ModelChunkRequest(card.model_id, card.digest, name, offset, min(CHUNK_BYTES, end - offset), is_grouped)
        for name, start, end, is_grouped in ranges
        for offset in range(start, end, CHUNK_BYTES)
    )
    consumed, turn = 0, trio.Condition()
    failures: list[MeshinferError | OSError] = []
    window = trio.CapacityLimiter(1)

    async def read_in_window(request: ModelChunkRequest) -> ModelChunk:
        async with window:
            began = trio.current_time()
            chunk = await read_chunk(request)
            is_slow, size = trio.current_time() - began > _SLOW_CHUNK_SECONDS, int(window.total_tokens)
            window.total_tokens = max(1, size // 2) if is_slow else min(size + 1, _CHUNKS_IN_FLIGHT)
            return chunk

    async def work() -> None:
        nonlocal consumed
        try:
            for number, request in requests:
                data = (await read_in_window(request)).data
                if len(data) != request.length:
                    short = ShortChunk(
                        f"{len(data)} bytes for {_text(request)}",
                        do="pull from another node; this one's copy is damaged",
                    )
                    short.file_name = request.name
                    raise short
                async with turn:
                    while consumed != number:
                        await turn.wait()
                    await consume(data)
                    consumed += 1
                    turn.notify_all()
        except (MeshinferError, OSError) as error:
            # Save the error and raise it after the nursery, so that it is not wrapped in an exception group.
            failures.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(_CHUNKS_IN_FLIGHT):
            nursery.start_soon(work)
    if failures:
        raise failures[0]


def with_retries(read_chunk: ReadChunk) -> ReadChunk:
    """Wrap `read_chunk` with a timeout, and with a few retries if the peer is lost or too slow."""

    async def read_once(request: ModelChunkRequest) -> ModelChunk:
        with trio.move_on_after(CHUNK_CALL_SECONDS):
            return await read_chunk(request)
        raise DeadlineExceeded(
            f"{_text(request)} did not arrive within {CHUNK_CALL_SECONDS:.0f} s",
            do="pull again to continue from here, from any node that holds the model",
        )

    async def read(request: ModelChunkRequest) -> ModelChunk:
        for pause_seconds in _RETRY_PAUSES_SECONDS:
            try:
                return await read_once(request)
            except PeerLost, DeadlineExceeded:
                await trio.sleep(pause_seconds)
        return await read_once(request)

    return read


def _text(request: ModelChunkRequest) -> str:
    return f"{request.length} bytes at {request.offset} of {request.name} of {request.model_id}"
