"""The events of one request as a stream: a memory channel that can end with an error.

`receive` is cancel-safe, so a reader may wait with a timeout, send a keep-alive, and call it again.
"""

from __future__ import annotations

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.wire.requests import Finished, GenerateEvent, GenerationFailed


class EventStream:
    """Events up to `Finished`; if the request fails, `receive` raises its MeshinferError instead."""

    def __init__(self, buffer: int) -> None:
        self._send, self._receive = trio.open_memory_channel[GenerateEvent](buffer)
        self._error: MeshinferError | None = None
        self._finished = False

    # --- the writer -----------------------------------------------------------------------------

    async def send(self, event: GenerateEvent) -> None:
        await self._send.send(event)

    def send_nowait(self, event: GenerateEvent) -> bool:
        """Send `event` unless the buffer is full; False if it was dropped. For progress reports."""
        try:
            self._send.send_nowait(event)
        except trio.WouldBlock:
            return False
        return True

    def end(self, error: MeshinferError | None = None) -> None:
        """Close the stream; events in the buffer are still delivered."""
        self._error = self._error or error
        self._send.close()

    # --- the reader -----------------------------------------------------------------------------

    async def receive(self) -> GenerateEvent:
        """The next event.

        Raises:
            MeshinferError: the request failed.
            trio.EndOfChannel: after `Finished`.
        """
        try:
            event = await self._receive.receive()
        except trio.EndOfChannel:
            if self._error is not None:
                raise self._error from None
            if not self._finished:
                raise GenerationFailed("the request was cancelled") from None
            raise
        self._finished = isinstance(event, Finished)
        return event

    def __aiter__(self) -> EventStream:
        return self

    async def __anext__(self) -> GenerateEvent:
        try:
            return await self.receive()
        except trio.EndOfChannel:
            raise StopAsyncIteration from None
