"""An engine's own transport between seats."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from meshinfer.wire.frames import Frame


class EngineChannel(Protocol):
    """An engine's native transport between seats, such as MLX's ring. `PipelineStage.open_channel` opens it."""

    def step(self) -> AbstractContextManager[None]:
        """A context for a step with all-reduce. It raises PipelineBroken if another rank is lost or late."""
        ...

    def pipeline_hop(self, max_payload_bytes: int) -> EngineHop: ...

    def close(self, why: str) -> None: ...


class FrameSender(Protocol):
    """The sending side of a TLS channel to another seat, as far as an engine needs it."""

    def send(self, frame: Frame, /) -> bool: ...


class EngineHop(Protocol):
    """Sends and receives pipeline steps over the engine's own transport. Both methods may raise PipelineBroken."""

    def send(self, channel: FrameSender, frame: Frame) -> None:
        """Send a notice to the next stage over the TLS `channel`, then `frame` over the engine's transport."""
        ...

    def receive(self, notice: Frame) -> Frame:
        """Receive, over the engine's transport, the frame that the previous stage announced with `notice`."""
        ...
