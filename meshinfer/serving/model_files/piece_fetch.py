"""Fetches pieces of a model from other nodes: over direct channels, or in control messages."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence

import trio

from meshinfer.base.errors import CorruptModel
from meshinfer.base.ids import NodeId
from meshinfer.models.disk import disk_errors
from meshinfer.models.parts import ModelPart
from meshinfer.models.pieces import Piece, numbers_in
from meshinfer.models.transfer.chunks import FileRange, ReadChunk, ShortChunk, read_ranges
from meshinfer.serving.model_files.piece_download import DownloadOutcome, Holder, PieceTransfers
from meshinfer.wire.messages import ModelInfo

log = logging.getLogger(__name__)

LOOK_SECONDS = 0.25
SLOW_LOOK_SECONDS = 1.0
"""The polling interval of a throttled download. Each poll costs the agent 3 ms, and delays a runner on the same core by as much."""


async def fetch_from_all(
    server: PieceTransfers,
    holders: Sequence[Holder],
    part: ModelPart,
    pieces: Sequence[Piece],
    report: Callable[[int], None],
    network_share: Callable[[], float] = lambda: 1.0,
) -> DownloadOutcome:
    """Fetch pieces from all these nodes at once, as far as they have them.

    `report` is called at least once a second with the number of bytes that have arrived. The engine's list of ranges is updated too.
    `network_share` is called as often, and returns the share of the time in which to receive from now on.

    Raises:
        NoRoom, BadInput: the pieces cannot be stored.
    """
    download = server.download(holders, part, pieces, network_share())
    download.start()
    try:
        is_over = False
        while not is_over:
            seconds = LOOK_SECONDS if download.network_share == 1 else SLOW_LOOK_SECONDS
            is_over = await trio.to_thread.run_sync(
                download.wait, seconds, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
            )
            report(download.received_bytes)
            download.network_share = network_share()
            await trio.to_thread.run_sync(part.list_ranges)
    finally:
        download.stop()
    return download.outcome()


async def fetch_in_calls(
    info: ModelInfo, part: ModelPart, pieces: Sequence[Piece], read_chunk: ReadChunk, report: Callable[[int], None]
) -> None:
    """Fetch pieces in control messages."""
    waiting, data, arrived = deque(pieces), bytearray(), 0

    async def collect(chunk: bytes) -> None:
        nonlocal data, arrived
        data += chunk
        arrived += len(chunk)
        report(arrived)
        if len(data) == waiting[0].length:
            with disk_errors(part.root):
                is_right = await trio.to_thread.run_sync(part.write, waiting[0], [memoryview(data)])
            if not is_right:
                raise damaged(info, waiting[0], "the node that sends it")
            data = bytearray()
            waiting.popleft()

    ranges = (FileRange(each.file, each.offset, each.offset + each.length, each.divided is not None) for each in pieces)
    try:
        await read_ranges(info, ranges, read_chunk, collect)
    except ShortChunk as error:
        raise damaged(info, waiting[0], "the node that sends it") from error


def refuse_damage(
    outcome: DownloadOutcome, part: ModelPart, offers: Sequence[Holder], called: Callable[[NodeId], str]
) -> None:
    """Raise CorruptModel for a piece that every node which has it sent damaged."""
    for number, senders in outcome.damaged.items():
        if all(holder.node_id in senders for holder in offers if number in numbers_in(holder.held, number + 1)):
            raise damaged(part.info, part.index.pieces[number], ", ".join(map(called, senders)))


def damaged(info: ModelInfo, piece: Piece, where: str) -> CorruptModel:
    return CorruptModel(
        f"{piece.file} of {info.card.model_id} is damaged on {where}",
        expected="the bytes that were verified when it was stored",
        do=f"`meshinfer models rm {info.card.model_id}` there, then pull it again",
    )
