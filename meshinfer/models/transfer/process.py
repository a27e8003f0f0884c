"""Transfers model files and KV cache blocks in a separate process, so as not to delay gossip or inference.

In the agent, the threads of a transfer would share the GIL with the event loop. On a CPU, an inference step takes 1.5
times as long beside a transfer of the same priority. So the process has a low priority while this node serves requests,
unless it has *urgent* work: KV cache blocks, or files that a load or a user is waiting for. At a low priority, such
work would starve on a busy laptop. KV cache replication is therefore limited only by network throttling.

    agent ── a request; with `TakeConnection` also a connection ──▶ process
          ◀── its reply ─────────────────────────────────

The process starts with the first request. It exits after an idle period, or when the agent exits. Pieces that it has
stored but not yet reported are recovered later by their checksums.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import sys
import tempfile
import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any

from meshinfer.base.errors import ERRORS_BY_CODE, ErrorFacts, MeshinferError, PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.base.threads import pause
from meshinfer.base.units import MIB
from meshinfer.models.parts import ModelPart, read_description
from meshinfer.models.pieces import MAX_INDEX_BYTES, Piece, bits_of, numbers_in
from meshinfer.models.transfer.blocks import BlocksReport, BlockTransfers, FetchBlocks, LookAtBlocks, OfferBlocks
from meshinfer.models.transfer.download import (
    Download,
    DownloadOutcome,
    Holder,
    PieceFiles,
    PieceTransfers,
    RunningDownload,
)
from meshinfer.system.priority import prefer_low_latency, set_session_nice, take_short_slices
from meshinfer.system.processes import (
    DEVNULL,
    SOCKET_ARGUMENT,
    Child,
    MessageSocket,
    kill_child,
    module_command,
    parent_socket,
    start_child,
)
from meshinfer.transport.certificates import Certificate
from meshinfer.wire.codec import Registry
from meshinfer.wire.messages import ChannelOffer, Done
from meshinfer.wire.runner_control import TakeConnection

log = logging.getLogger(__name__)

SMALL_BYTES = 32 * MIB
"""Downloads below this size run in the agent, because they finish within the 0.3 s that a process takes to start."""
NICE = 19
"""Nice value of the transfer process while it makes only background copies during inference."""
ANSWER_SECONDS = 60.0
"""Reply timeout, after which the transfer process is considered hung and is replaced.

Replies normally take milliseconds, or seconds on a busy machine.
"""
IDLE_SECONDS = 60.0
"""Idle time after which the transfer process exits, to free its 40 MB."""


# --- messages --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Begin:
    """The first request to the transfer process, with its bind address and TLS certificate."""

    bind_host: str
    certificate_der: bytes
    certificate_pem: bytes


@dataclass(frozen=True, slots=True)
class OfferFiles:
    """Request to call `PieceTransfers.offer_files` in the transfer process. The reply is a `ChannelOffer`."""

    certificate_der: bytes
    hosts: tuple[str, ...]
    files: PieceFiles
    is_spare: bool = False


@dataclass(frozen=True, slots=True)
class StartDownload:
    """Request to create and start a download in the transfer process. See `PieceTransfers.download`."""

    number: int
    """Identifies the download."""
    part: str
    """The directory of the part that stores the pieces."""
    held: bytes
    """A bitmap of the pieces that the part already holds."""
    wanted: tuple[int, ...]
    holders: tuple[Holder, ...]
    network_share: float
    is_spare: bool = False


@dataclass(frozen=True, slots=True)
class LookAtDownload:
    """Poll the progress of a download. The reply is a `DownloadReport`."""

    number: int
    network_share: float
    """The share of network time that the download may use from this poll on."""


@dataclass(frozen=True, slots=True)
class StopDownload:
    """End a download of pieces or of blocks."""

    number: int


@dataclass(frozen=True, slots=True)
class DownloadReport:
    """What has happened since the last poll of a download."""

    received_bytes: int
    """Total bytes received since the download began."""
    stored: tuple[int, ...]
    is_over: bool
    has_dialled: bool = False
    damaged: tuple[tuple[int, tuple[NodeId, ...]], ...] = ()
    hub_state: str = ""
    """The status of the download from the hub, for the agent's log (`HubSender.state`)."""


@dataclass(frozen=True, slots=True)
class PollUrgency:
    """Query whether the transfer process still has urgent work. The reply is an `Urgency`."""


@dataclass(frozen=True, slots=True)
class Urgency:
    has_urgent_work: bool


@dataclass(frozen=True, slots=True)
class Failure:
    """A reply that carries a MeshinferError from the transfer process to the agent."""

    code: str
    what: str
    expected: str
    do: str
    facts: ErrorFacts | None = None


REQUESTS = Registry(
    Begin,
    OfferFiles,
    TakeConnection,
    StartDownload,
    LookAtDownload,
    StopDownload,
    OfferBlocks,
    FetchBlocks,
    LookAtBlocks,
    PollUrgency,
)
ANSWERS = Registry(ChannelOffer, DownloadReport, BlocksReport, Done, Failure, Urgency)


# --- in the agent ----------------------------------------------------------------------------------


class PieceProcess(PieceTransfers):
    """A `PieceTransfers` that delegates to the transfer process. All methods are thread-safe, and most block."""

    def __init__(self, bind_host: str) -> None:
        super().__init__(bind_host)
        self._begin = Begin(bind_host, self._certificate.der, self._certificate.pem)
        self._numbers = count(1)
        self._calling = threading.Lock()
        """Serialises requests to the process, and guards `_process`, `_connection` and `_is_closed`."""
        self._process: Child[bytes] | None = None
        self._connection: MessageSocket | None = None
        self._is_closed = False
        self._prioritising = threading.Lock()
        """Guards `_nice`. It is separate from `_calling`, because a call to a low-priority process can take seconds."""
        self._nice = 0
        self._is_answering = self._has_urgent_work = self._has_begun = False

    @property
    def is_running(self) -> bool:
        """Whether the process exists. Does not block."""
        process = self._process
        return process is not None and process.poll() is None

    @property
    def has_urgent_work(self) -> bool:
        """Whether the transfer process is believed to have urgent work. Does not block.

        An urgent request sets this flag, and `poll_urgency` clears it once the work has finished.
        """
        return self._has_urgent_work and self.is_running

    def give_way(self, is_answering: bool) -> None:
        """Lower the priority of the process while this node serves requests, unless it has urgent work. Does not block."""
        self._is_answering = is_answering
        self._set_priority()

    def poll_urgency(self) -> None:
        """Query the transfer process for whether its urgent work has finished.

        The agent cannot detect this itself, because only that process sees a peer close its channel.
        """
        # Do not poll a low-priority process, which may be slow to reply. If it has urgent work, Linux has refused to
        # raise its priority, and `give_way` must retry that first.
        if not self._nice:
            with contextlib.suppress(MeshinferError):
                self.ask(PollUrgency())

    def prepare(self) -> None:
        """Start the process in the background, which takes seconds on a busy machine. Does not block."""

        def start() -> None:
            with self._calling, contextlib.suppress(EOFError, OSError):  # the next request tries again
                if not self.is_running and not self._is_closed:
                    self._end()
                    self._exchange(PollUrgency(), None)

        if not self.is_running:
            threading.Thread(target=start, name="start of the transfer process", daemon=True).start()

    def offer_files(
        self, certificate_der: bytes, hosts: tuple[str, ...], files: PieceFiles, is_spare: bool = False
    ) -> ChannelOffer:
        return self.ask(OfferFiles(certificate_der, hosts, files, is_spare))

    def download(
        self,
        holders: Sequence[Holder],
        part: ModelPart,
        pieces: Sequence[Piece],
        network_share: float,
        is_spare: bool = False,
    ) -> RunningDownload:
        if sum(piece.length for piece in pieces) < SMALL_BYTES:
            # Skip the hub, because importing its library would stall the agent.
            nodes = [replace(holder, hub_source="") for holder in holders]
            return super().download(nodes, part, pieces, network_share)
        held, wanted = bits_of(part.held, len(part.index.pieces)), tuple(piece.number for piece in pieces)
        fetch = StartDownload(
            next(self._numbers), str(part.root.absolute()), held, wanted, tuple(holders), network_share, is_spare
        )
        return _RemoteDownload(self, part, fetch)

    def take(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(MeshinferError):
            if self._connection is not None:  # without a running process, no incoming connection is expected
                self.ask(TakeConnection(), connection)

    def close(self) -> None:
        with self._calling:
            self._is_closed = True
            self._end()

    def ask(self, request: Any, connection: socket.socket | None = None) -> Any:
        """Send a request, and return its reply.

        Raises:
            PeerLost: the process ended.
            MeshinferError: the request failed in the process.
        """
        # Raise the priority before locking, because the lock's holder may be waiting for a starved process.
        self._note_urgency(request)
        with self._calling:
            # Mark the urgency again, because a poll may have cleared it while this call waited for the lock.
            self._note_urgency(request)
            if isinstance(request, StopDownload | PollUrgency) and self._connection is None:
                return Done()  # all work ended when the process exited, perhaps in `close`
            try:
                reply = self._exchange(request, connection)
            except EOFError, OSError:
                # The process has just exited for being idle, or was killed, so retry with a new one.
                self._end()
                try:
                    reply = self._exchange(request, connection)
                except (EOFError, OSError) as error:
                    self._end()
                    raise PeerLost(f"the process that transfers model files ended ({error})") from error
            if isinstance(reply, Urgency):
                self._has_urgent_work = reply.has_urgent_work
        if isinstance(reply, Failure):
            kind = ERRORS_BY_CODE.get(reply.code, MeshinferError)
            raise kind(reply.what, expected=reply.expected, do=reply.do, **(reply.facts or {}))
        return reply

    def _exchange(self, request: Any, connection: socket.socket | None) -> Any:
        if self._connection is None:
            self._connection = self._start()
            self._exchange(self._begin, None)
            # Allow a low priority only after start-up, which takes 30 s at the lowest priority while a prefill runs.
            self._has_begun = True
        self._connection.send_bytes(REQUESTS.encode(request), connection)
        return ANSWERS.decode(self._connection.recv_bytes(), MAX_INDEX_BYTES)

    def _start(self) -> MessageSocket:
        self._process, (ours,) = start_child(
            module_command("meshinfer.models.transfer.process", SOCKET_ARGUMENT),
            sockets=1,
            stdout=DEVNULL,
            cwd=tempfile.gettempdir(),
        )
        ours.settimeout(ANSWER_SECONDS)
        return MessageSocket(ours, MAX_INDEX_BYTES, self._process.pid)

    def _note_urgency(self, request: Any) -> None:
        is_awaited = isinstance(request, OfferFiles | StartDownload) and not request.is_spare
        if is_awaited or isinstance(request, OfferBlocks | FetchBlocks):
            self._has_urgent_work = True
            self._set_priority()

    def _set_priority(self) -> None:
        """Apply the wanted nice value. The process has its own OS session, so no other process is affected."""
        with self._prioritising:
            nice = NICE if self._is_answering and self._has_begun and not self._has_urgent_work else 0
            if self._nice != nice and self._process is not None and set_session_nice(self._process.pid, nice):
                self._nice = nice

    def _end(self) -> None:
        with self._prioritising:
            self._nice, self._has_begun = 0, False
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._process is not None:
            kill_child(self._process)
            self._process = None


class _RemoteDownload:
    """The agent's proxy for a download that runs in the transfer process."""

    def __init__(self, process: PieceProcess, part: ModelPart, fetch: StartDownload) -> None:
        self._process, self._part, self._fetch = process, part, fetch
        self.network_share = fetch.network_share
        self._last: DownloadReport | None = None
        self._failure: MeshinferError | None = None
        self._is_running = self._is_stopped = False

    @property
    def received_bytes(self) -> int:
        return self._last.received_bytes if self._last else 0

    def start(self) -> None:
        """Do nothing: starting the download may block, so the first call of `wait` does it."""

    def wait(self, seconds: float) -> bool:
        try:
            if self._last is None:
                self._process.ask(self._fetch)
                self._is_running = True
            if not self._is_stopped:
                pause(seconds)
            # Send the stop request here, because `stop` may have been called before the download was started.
            if self._is_stopped:
                self._stop()
                return True
            last: DownloadReport = self._process.ask(LookAtDownload(self._fetch.number, self.network_share))
        except PeerLost as error:
            # The transfer process has died. Report the download as over, so that the caller requests the missing pieces
            # again.
            log.warning("%s", error)
            last = DownloadReport(self.received_bytes, (), is_over=True, has_dialled=True)
        except MeshinferError as error:
            self._failure, self._is_running = error, False
            return True
        if last.hub_state not in ("", self._last and self._last.hub_state):
            log.info("%s: %s", self._part.info.card.model_id, last.hub_state)
        self._last, self._is_running = last, not last.is_over
        self._part.count_as_held(last.stored)
        return last.is_over

    def stop(self) -> None:
        self._is_stopped = True
        if self._is_running:
            # Send the stop request from a thread, because the caller must not block.
            threading.Thread(target=self._stop, name="end of a download", daemon=True).start()

    def _stop(self) -> None:
        with contextlib.suppress(MeshinferError):
            self._process.ask(StopDownload(self._fetch.number))

    def outcome(self) -> DownloadOutcome:
        if self._failure is not None:
            raise self._failure
        assert self._last is not None
        return DownloadOutcome(self._last.has_dialled, dict(self._last.damaged))


# --- in the transfer process -----------------------------------------------------------------------


class _Worker:
    """Handles the agent's requests."""

    def __init__(self, begin: Begin) -> None:
        certificate = Certificate(begin.certificate_der, begin.certificate_pem)
        self._transfers = PieceTransfers(begin.bind_host, certificate)
        self._downloads: dict[int, tuple[Download, ModelPart, frozenset[int]]] = {}
        """Running downloads by number, each with its part and the pieces that the agent knows to be stored."""
        self._spares: set[int] = set()
        """The numbers of the background downloads, which are not urgent."""
        self._blocks = BlockTransfers(self._transfers)

    @property
    def is_busy(self) -> bool:
        return bool(self._downloads) or self._blocks.is_busy or self._transfers.is_serving

    def handle(self, request: Any, connection: socket.socket | None) -> Any:
        match request:
            case OfferFiles():
                return self._transfers.offer_files(
                    request.certificate_der, request.hosts, request.files, request.is_spare
                )
            case PollUrgency():
                is_awaited = bool(self._downloads.keys() - self._spares)
                return Urgency(is_awaited or self._blocks.is_busy or self._transfers.has_urgent_offers)
            case TakeConnection() if connection is not None:
                self._transfers.take(connection)
            case StartDownload():
                self._fetch(request)
            case LookAtDownload():
                return self._report(request.number, request.network_share)
            case StopDownload(number) if number in self._downloads:
                self._downloads.pop(number)[0].stop()
            case OfferBlocks():
                return self._blocks.offer(request)
            case FetchBlocks():
                self._blocks.fetch(request)
            case LookAtBlocks(number, network_share):
                return self._blocks.report(number, network_share)
            case StopDownload(number):
                self._blocks.stop(number)
            case _:
                pass
        return Done()

    def _fetch(self, fetch: StartDownload) -> None:
        root = Path(fetch.part)
        if (found := read_description(root / "index")) is None:
            raise PeerLost(f"{root} is gone")
        # Use the agent's list of held pieces, because the file `held` may list a damaged one.
        part = ModelPart(root, *found, is_new=True)
        pieces = part.index.pieces
        part.count_as_held(numbers_in(fetch.held, len(pieces)))
        wanted = [pieces[number] for number in fetch.wanted]
        download = Download(self._transfers.dial, fetch.holders, part, wanted, fetch.network_share)
        self._downloads[fetch.number] = download, part, part.held
        if fetch.is_spare:
            self._spares.add(fetch.number)
        download.start()

    def _report(self, number: int, network_share: float) -> DownloadReport:
        if number not in self._downloads:
            raise PeerLost("the process that transfers model files was started again")
        download, part, known = self._downloads[number]
        download.network_share = network_share
        is_over, held = download.wait(0), part.held
        if not is_over:
            self._downloads[number] = download, part, held
            return DownloadReport(
                download.received_bytes, tuple(held - known), is_over=False, hub_state=download.hub_state
            )
        del self._downloads[number]
        outcome = download.outcome()
        damaged = tuple(outcome.damaged.items())
        return DownloadReport(download.received_bytes, tuple(held - known), True, outcome.has_dialled, damaged)


def main(descriptor: int) -> None:
    end = parent_socket(descriptor)
    end.settimeout(IDLE_SECONDS)
    agent = MessageSocket(end, MAX_INDEX_BYTES)
    prefer_low_latency()
    take_short_slices()
    worker: _Worker | None = None
    while True:
        try:
            data = agent.recv_bytes()
        except TimeoutError:
            if worker is not None and worker.is_busy:
                continue
            break
        except EOFError, OSError:  # the connection is reset if the agent has exited without reading a reply
            break
        request = REQUESTS.decode(data, MAX_INDEX_BYTES)
        reply: Any = Done()
        if isinstance(request, Begin):
            worker = _Worker(request)
        elif worker is not None:
            try:
                reply = worker.handle(request, agent.take_connection())
            except MeshinferError as error:
                reply = Failure(error.code, error.what, error.expected, error.do, error.facts)
        try:
            agent.send_bytes(ANSWERS.encode(reply))
        except OSError:  # the agent has exited
            break
    os._exit(0)  # exit without waiting for the transfer threads


if __name__ == "__main__":
    main(int(sys.argv[1]))
