"""The messages between the agent and the process that transfers pieces (`transfer.process`, `transfer.worker`)."""

from __future__ import annotations

from dataclasses import dataclass

from meshinfer.base.ids import NodeId
from meshinfer.models.transfer.download import Holder
from meshinfer.models.transfer.piece_files import PieceFiles
from meshinfer.wire.codec import Registry
from meshinfer.wire.messages import ChannelOffer, Done
from meshinfer.wire.runner_control import TakeConnection


@dataclass(frozen=True, slots=True)
class Begin:
    """The first request."""

    bind_host: str
    certificate_der: bytes
    certificate_pem: bytes


@dataclass(frozen=True, slots=True)
class OfferFiles:
    """As `PieceTransfers.offer_files`. The answer is a `ChannelOffer`."""

    certificate_der: bytes
    hosts: tuple[str, ...]
    files: PieceFiles


@dataclass(frozen=True, slots=True)
class StartDownload:
    """As `PieceTransfers.download`, and start it."""

    number: int
    """Identifies the download."""
    part: str
    """The directory of the part that stores the pieces."""
    held: bytes
    """The pieces that it has, as bits."""
    wanted: tuple[int, ...]
    holders: tuple[Holder, ...]
    network_share: float


@dataclass(frozen=True, slots=True)
class LookAtDownload:
    """The answer is a `DownloadReport`."""

    number: int
    network_share: float
    """From now on."""


@dataclass(frozen=True, slots=True)
class StopDownload:
    """End a download."""

    number: int


@dataclass(frozen=True, slots=True)
class DownloadReport:
    """What has happened since the last look at a download."""

    received_bytes: int
    """Since the beginning."""
    stored: tuple[int, ...]
    is_over: bool
    has_dialled: bool = False
    damaged: tuple[tuple[int, tuple[NodeId, ...]], ...] = ()
    hub_state: str = ""
    """See `HubSender.state`."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A MeshinferError."""

    code: str
    what: str
    expected: str
    do: str


REQUESTS = Registry(Begin, OfferFiles, TakeConnection, StartDownload, LookAtDownload, StopDownload)
ANSWERS = Registry(ChannelOffer, DownloadReport, Done, Failure)
