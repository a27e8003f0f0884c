"""Sends blocks of KV cache from one node's store to another's, as pieces on a direct channel
(`transport.piece_channel`).

Only the sender knows the exact size of a block, so a serialised (*packed*) block starts with its size. Field widths are
in bytes:

    size of the rest (8) · checksum (16) · size of each payload (8 each) · payloads

The payloads stay encrypted. If the sender no longer has a block, it sends only the size 0. The checksum also covers the kind, the name and the
layers that were requested, so a block is never stored under another name.
"""

from __future__ import annotations

import logging
import struct
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Literal

import xxhash

from meshinfer.base.errors import MeshinferError, PeerLost, ProtocolError
from meshinfer.prefix_cache.blocks import CacheKind, KvBlock
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.transport.piece_channel import PieceChannel, PieceServer
from meshinfer.wire.blocks import MAX_BLOCK_BYTES, BlockPart, BlocksRequest
from meshinfer.wire.codec import encode
from meshinfer.wire.messages import ChannelOffer

log = logging.getLogger(__name__)

SIZE = struct.Struct(">Q")
_CHECKSUM_BYTES = 16

BlockOutcome = Literal["stored", "gone", "damaged", "refused"]
"""The result of fetching one KV cache block.

`stored`: the block is in this node's store. `gone`: the sender no longer has it. `damaged`: it arrived with a wrong
checksum. `refused`: this node's store is full, disabled or was cleared meanwhile, which ends the transfer.
"""


@dataclass(frozen=True, slots=True)
class WantedBlock:
    """Some layers of a KV cache block to fetch from a peer, with the metadata needed to store them."""

    part: BlockPart
    most_bytes: int
    """Size limit for the block's payloads, as listed by the sender."""
    used_at: float
    """When the block's conversation was last used, on the clock of this node's store. Copying does not count as use."""
    series: str = ""

    def check_size(self, size: int) -> None:
        """Raise ProtocolError if a block's size prefix exceeds the size that the sender listed beforehand."""
        most = _CHECKSUM_BYTES + SIZE.size * len(self.part.layers) + min(self.most_bytes, MAX_BLOCK_BYTES)
        if size > most:
            raise ProtocolError(f"a block of {size} bytes", expected=f"at most {most}")


@dataclass(frozen=True, slots=True)
class Batch:
    """The KV cache blocks to fetch from one node, in download order."""

    kind: CacheKind
    blocks: tuple[WantedBlock, ...]
    cleared_at: float
    """When this node's block store was last cleared, as read before the peer's blocks were listed.

    If the store has been cleared again since then, the blocks are refused.
    """


def pack(store: BlockStore, kind: CacheKind, part: BlockPart) -> bytes:
    """Read some layers of a KV cache block and serialise them for sending. Does blocking I/O."""
    block = store.read(kind, part.name, part.layers) if part.layers else None
    if block is None:
        return SIZE.pack(0)
    body = [b"".join(SIZE.pack(len(payload)) for payload in block.payloads), *block.payloads]
    return b"".join([SIZE.pack(_CHECKSUM_BYTES + sum(map(len, body))), _checksum(kind, part, body), *body])


def unpack_into(store: BlockStore, batch: Batch, wanted: WantedBlock, rest: memoryview) -> BlockOutcome:
    """Verify and store a packed block. `rest` is the data after its size field. Does blocking I/O."""
    if not rest:
        return "gone"
    part, body = wanted.part, rest[_CHECKSUM_BYTES:]
    table_bytes = SIZE.size * len(part.layers)
    if len(body) < table_bytes or bytes(rest[:_CHECKSUM_BYTES]) != _checksum(batch.kind, part, [body]):
        return "damaged"
    offsets = list(accumulate((size for (size,) in SIZE.iter_unpack(body[:table_bytes])), initial=table_bytes))
    if offsets[-1] != len(body):
        return "damaged"
    payloads = [body[start:end] for start, end in pairwise(offsets)]
    block = KvBlock(batch.kind, part.name, part.first_layer, payloads, wanted.series)
    return "stored" if store.put(block, wanted.used_at, cleared_at=batch.cleared_at) else "refused"


def _checksum(kind: CacheKind, part: BlockPart, body: Iterable[bytes | memoryview]) -> bytes:
    checksum = xxhash.xxh3_128(encode((kind, part)))
    for data in body:
        checksum.update(data)
    return checksum.digest()


# --- requests of the agent to its transfer process -------------------------------------------------


@dataclass(frozen=True, slots=True)
class OfferBlocks:
    """Command to serve a peer's request for KV cache blocks from `directory`. The reply is a `ChannelOffer`."""

    directory: str
    hosts: tuple[str, ...]
    request: BlocksRequest


@dataclass(frozen=True, slots=True)
class FetchBlocks:
    """Command to start downloading a batch of KV cache blocks into the store in `directory`."""

    number: int
    """Identifies the download."""
    directory: str
    offer: ChannelOffer
    batch: Batch
    network_share: float


@dataclass(frozen=True, slots=True)
class LookAtBlocks:
    """Poll the progress of a block download, and set its share of the network. The reply is a `BlocksReport`."""

    number: int
    network_share: float


@dataclass(frozen=True, slots=True)
class BlocksReport:
    """The progress of a download of KV cache blocks."""

    outcomes: tuple[BlockOutcome, ...]
    """The outcome of each block received so far, in batch order."""
    is_over: bool
    has_dialled: bool


class BlockTransfers:
    """Serves and downloads blocks, in threads of the transfer process."""

    def __init__(self, server: PieceServer) -> None:
        self._server = server
        self._stores: dict[str, BlockStore] = {}
        self._downloads: dict[int, _BlockDownload] = {}

    @property
    def is_busy(self) -> bool:
        return any(download.is_alive() for download in self._downloads.values())

    def offer(self, offer: OfferBlocks) -> ChannelOffer:
        """Offer a channel on which a peer can fetch the requested blocks. Raises the errors of `PieceServer.offer`."""
        store, request = self._store(offer.directory), offer.request

        def read(number: int) -> memoryview:
            if number >= len(request.parts):
                raise ProtocolError(f"block {number} was not offered")
            return memoryview(pack(store, request.kind, request.parts[number]))

        return self._server.offer(request.certificate_der, offer.hosts, lambda: read)

    def fetch(self, fetch: FetchBlocks) -> None:
        download = self._downloads[fetch.number] = _BlockDownload(self._server, self._store(fetch.directory), fetch)
        download.start()

    def report(self, number: int, network_share: float) -> BlocksReport:
        if (download := self._downloads.get(number)) is None:
            raise PeerLost("the transfer process was started again")
        download.network_share = network_share
        if is_over := not download.is_alive():
            del self._downloads[number]
        return BlocksReport(tuple(download.outcomes), is_over, download.channel is not None)

    def stop(self, number: int) -> None:
        if download := self._downloads.pop(number, None):
            download.stop()

    def _store(self, directory: str) -> BlockStore:
        if directory not in self._stores:
            self._stores[directory] = BlockStore(Path(directory))
        return self._stores[directory]


class _BlockDownload(threading.Thread):
    """A thread that downloads one batch of KV cache blocks from a peer and stores them."""

    def __init__(self, server: PieceServer, store: BlockStore, fetch: FetchBlocks) -> None:
        super().__init__(name="blocks", daemon=True)
        self._server, self._store, self._fetch = server, store, fetch
        self._is_cancelled, self.network_share = False, fetch.network_share
        self.channel: PieceChannel | None = None
        self.outcomes: list[BlockOutcome] = []

    def stop(self) -> None:
        self._is_cancelled = True
        if self.channel is not None:
            self.channel.shut_down()

    def run(self) -> None:
        try:
            self.channel = self._server.dial(self._fetch.offer)
            if not self._is_cancelled:
                self._receive_all(self.channel, self._fetch.batch)
        except (MeshinferError, OSError) as error:
            log.info("a channel for blocks ended: %s", error)
        finally:
            if self.channel is not None:
                self.channel.close()

    def _receive_all(self, channel: PieceChannel, batch: Batch) -> None:
        channel.request(range(len(batch.blocks)))
        for wanted in batch.blocks:
            # Read the size prefix without throttling: the wait for it is the sender's disk read, not network use.
            (size,) = SIZE.unpack(self._receive(channel, SIZE.size, lambda: 1.0))
            wanted.check_size(size)
            rest = self._receive(channel, size, lambda: self.network_share)
            self.outcomes.append(unpack_into(self._store, batch, wanted, rest))
            if self.outcomes[-1] == "refused":
                return

    def _receive(self, channel: PieceChannel, size: int, network_share: Callable[[], float]) -> memoryview:
        data, filled = memoryview(bytearray(size)), 0
        for received in channel.receive(size, network_share):
            data[filled : filled + len(received)] = received
            filled += len(received)
        return data
