"""The engine thread's mailbox: other threads put messages in, the engine thread takes them out.

It has two queues, called lanes:

    seats     steps and replies from neighbours, channels that opened or broke, messages from the agent
    origins   records from origins, the end of their channels, and grammars that are ready for sessions

They are separate because the first stage, in the middle of a step, must find the step's reply behind any number of
waiting requests.

Both lanes are bounded for frames: a reader thread that finds its lane full stops reading, and TCP slows the sender
down. Messages that cannot wait, such as a channel's opening or end, are always accepted.

While decode steps flow, the engine thread reads its neighbour's socket itself (`read_directly`). A hand-over would wake
two threads for each step. During prefill the channel's own thread reads, so that the next chunk arrives meanwhile.
"""

from __future__ import annotations

import socket
import threading
import time
import weakref
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.grammars import GrammarPrepared
from meshinfer.system.network.sockets import socket_pair
from meshinfer.wire.frames import Frame
from meshinfer.wire.messages import ChannelRole
from meshinfer.wire.runner_control import BePatient, ClearCache, GiveWay, OriginGone, Rebind, StopRunner

SEATS_LANE_FRAMES = 4
"""Capacity of the queue for frames from other seats. Raising it takes memory, as prefill activations are large.

Few frames ever wait here, because only about enough steps are in flight to keep all stages busy.
"""
ORIGINS_LANE_RECORDS = 256
"""Capacity of the queue for records from origins, which lets every origin open and cancel a session.

The queue is bounded because one record may hold a whole prompt.
"""


@dataclass(frozen=True, slots=True)
class Opened:
    """Reports a newly connected channel. The engine thread still has to start its reader and writer threads."""

    channel: Channel


@dataclass(frozen=True, slots=True)
class Arrived:
    channel: Channel
    frame: Frame


@dataclass(frozen=True, slots=True)
class Broken:
    """A channel has ended, or could not be opened."""

    role: ChannelRole
    seat: int
    reason: str
    channel: Channel | None = None
    unanswered: bool = False
    """Whether the failure is a connection attempt that got no response at all."""


Mail = Opened | Arrived | Broken | Rebind | OriginGone | ClearCache | GiveWay | BePatient | StopRunner | GrammarPrepared


class Mailbox:
    """The engine thread's message queues, which the reader threads fill.

    Simulations use an unbounded mailbox, because their only thread must not block.
    """

    def __init__(self, *, is_bounded: bool = True) -> None:
        self._is_bounded = is_bounded
        self._changed = threading.Condition()
        self._seats: deque[Mail] = deque()
        self._origins: deque[Mail] = deque()
        self._direct: Channel | None = None
        self._reading_thread = 0
        """The engine thread, while it reads `_direct`."""
        self._wake_up: tuple[socket.socket, socket.socket] | None = None
        """A byte that is sent to the second ends the wait for `_direct`."""

    def read_directly(self, channel: Channel | None) -> None:
        """Let `take` read this channel for a short while. None leaves the latest one to its own thread at once."""
        if self._direct not in (None, channel):
            self._direct.lend(wanted=False)
        self._direct = channel if channel and channel.lend(wanted=True) else None
        if self._direct and not self._wake_up:
            self._wake_up = socket_pair()
            for end in self._wake_up:
                end.setblocking(False)
                weakref.finalize(self, end.close)

    def news(self) -> list[Broken | Rebind]:
        """Peek at the queued reports of broken channels and of a new epoch. Either may abort the running step."""
        with self._changed:
            return [mail for mail in self._seats if isinstance(mail, Broken | Rebind)]

    def put(self, mail: Mail) -> None:
        """Queue a message. For a received frame, block while its queue is full."""
        with self._changed:
            # The choice of queue preserves three orderings. The close of an origin's channel follows the records from
            # that channel. The channel's opening precedes any step of its sessions. `OriginGone` refers to the origin's
            # current channel, so it precedes the opening of the next channel.
            if _is_for_origins_lane(mail):
                lane, limit = self._origins, ORIGINS_LANE_RECORDS
            else:
                lane, limit = self._seats, SEATS_LANE_FRAMES
            if self._reading_thread == threading.get_ident():
                lane.append(mail)
                return
            if self._is_bounded and isinstance(mail, Arrived):
                self._changed.wait_for(lambda: len(lane) < limit)
            lane.append(mail)
            self._changed.notify_all()
            if self._reading_thread and self._wake_up:
                with suppress(BlockingIOError):
                    self._wake_up[1].send(b"\0")

    def take(self, timeout_seconds: float, *, seats_only: bool = False) -> Mail | None:
        """Take the next message, preferring the seats' queue to the origins'. Returns None on timeout."""
        deadline = time.monotonic() + timeout_seconds
        while self._read(deadline, seats_only=seats_only) and time.monotonic() < deadline:
            pass
        with self._changed:
            while not self._seats and (seats_only or not self._origins):
                left = deadline - time.monotonic()
                if left <= 0:
                    return None
                self._changed.wait(left)
            mail = self._seats.popleft() if self._seats else self._origins.popleft()
            self._changed.notify_all()
            return mail

    def _read(self, deadline: float, *, seats_only: bool) -> bool:
        """Wait for the direct channel, and read it. Returns False if there is none, or a message is waiting."""
        if not (self._direct and self._wake_up):
            return False
        with self._changed:
            if self._seats or (self._origins and not seats_only):
                return False
            self._reading_thread = threading.get_ident()
        try:
            return self._direct.receive(deadline, self._wake_up[0])
        finally:
            self._reading_thread = 0


def _is_for_origins_lane(mail: Mail) -> bool:
    match mail:
        case Opened() | Rebind() | OriginGone() | ClearCache() | GiveWay() | BePatient() | StopRunner():
            return False
        case GrammarPrepared():
            return True
        case Broken(role):
            return role == "origin"
        case Arrived(channel):
            return channel.role == "origin"
