"""The process that sends and downloads pieces. `transfer.process` starts it, and explains why it exists."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import Any

from meshinfer.base.errors import MeshinferError, PeerLost
from meshinfer.models.parts import ModelPart, read_description
from meshinfer.models.pieces import MAX_INDEX_BYTES, numbers_in
from meshinfer.models.transfer.download import Download, PieceTransfers
from meshinfer.models.transfer.messages import (
    ANSWERS,
    REQUESTS,
    Begin,
    DownloadReport,
    Failure,
    LookAtDownload,
    OfferFiles,
    StartDownload,
    StopDownload,
)
from meshinfer.system.priority import lower_priority, take_short_slices
from meshinfer.system.processes import (
    MessageSocket,
    parent_socket,
)
from meshinfer.transport.certificates import Certificate
from meshinfer.wire.messages import Done
from meshinfer.wire.runner_control import TakeConnection

IDLE_SECONDS = 60.0
"""The process takes 40 MB. It ends after this time without a request or a transfer."""


class _Worker:
    """Answers the agent's requests."""

    def __init__(self, begin: Begin) -> None:
        certificate = Certificate(begin.certificate_der, begin.certificate_pem)
        self._transfers = PieceTransfers(begin.bind_host, certificate)
        self._downloads: dict[int, tuple[Download, ModelPart, frozenset[int]]] = {}
        """With the pieces that the agent knows to be stored."""

    @property
    def is_busy(self) -> bool:
        return bool(self._downloads) or self._transfers.is_serving

    def answer(self, request: Any, connection: socket.socket | None) -> Any:
        match request:
            case OfferFiles():
                return self._transfers.offer_files(request.certificate_der, request.hosts, request.files)
            case TakeConnection() if connection is not None:
                self._transfers.take(connection)
            case StartDownload():
                self._fetch(request)
            case LookAtDownload():
                return self._look(request.number, request.network_share)
            case StopDownload(number) if number in self._downloads:
                self._downloads.pop(number)[0].stop()
            case _:
                pass
        return Done()

    def _fetch(self, fetch: StartDownload) -> None:
        root = Path(fetch.part)
        if (found := read_description(root / "index")) is None:
            raise PeerLost(f"{root} is gone")
        part = ModelPart(root, *found, is_new=True)  # the agent says what is held: `held` may list a damaged piece
        pieces = part.index.pieces
        part.count_as_held(numbers_in(fetch.held, len(pieces)))
        wanted = [pieces[number] for number in fetch.wanted]
        download = Download(self._transfers.dial, fetch.holders, part, wanted, fetch.network_share)
        self._downloads[fetch.number] = download, part, part.held
        download.start()

    def _look(self, number: int, network_share: float) -> DownloadReport:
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
    # For systems without priorities of sessions.
    lower_priority(10)
    take_short_slices()
    worker: _Worker | None = None
    while True:
        try:
            data = agent.recv_bytes()
        except TimeoutError:
            if worker is not None and worker.is_busy:
                continue
            break
        except EOFError:
            break
        request = REQUESTS.decode(data, MAX_INDEX_BYTES)
        answer: Any = Done()
        if isinstance(request, Begin):
            worker = _Worker(request)
        elif worker is not None:
            try:
                answer = worker.answer(request, agent.take_connection())
            except MeshinferError as error:
                answer = Failure(error.code, error.what, error.expected, error.do)
        agent.send_bytes(ANSWERS.encode(answer))
    os._exit(0)  # without waiting for threads


if __name__ == "__main__":
    main(int(sys.argv[1]))
