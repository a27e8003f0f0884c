"""Blocks go from store to store between two real transfer processes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.base.units import KIB
from meshinfer.failover.replicas.exchange import BlockExchange
from meshinfer.models.transfer.blocks import Batch, WantedBlock
from meshinfer.models.transfer.process import PieceProcess
from meshinfer.prefix_cache.store import BlockStore
from meshinfer.transport.base import Handler
from meshinfer.wire.blocks import BLOCK_CHUNK, OFFER_BLOCKS, BlockPart
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ChannelOffer
from tests.failover.replicas.blocks_kit import KIND, LAYERS, chain, holds, write

pytestmark = pytest.mark.slow

SOURCE = NodeId("source")
LAYER_BYTES = 256 * KIB
NAMES = chain(1, 500)


class Pair:
    """Two nodes. The calls of the second go straight to the handlers of the first."""

    def __init__(self, directory: Path) -> None:
        self.source, self.copy = BlockStore(directory / "source"), BlockStore(directory / "copy")
        self.processes = PieceProcess("127.0.0.1"), PieceProcess("127.0.0.1")
        self.handlers: dict[str, Handler] = {}
        self.calls = Counter[str]()
        self.spoils_offers = False
        self._exchange(self.source, self.processes[0], self.handlers)
        self.exchange = self._exchange(self.copy, self.processes[1], {})

    def _exchange(self, store: BlockStore, process: PieceProcess, handlers: dict[str, Handler]) -> BlockExchange:
        node: Any = SimpleNamespace(
            block_store=store,
            transfer_process=process,
            transport=SimpleNamespace(serve=handlers.__setitem__, addresses=lambda: ("127.0.0.1:1",)),
            mesh=SimpleNamespace(call=self._call, best_host=lambda _: None),
            in_thread=trio.to_thread.run_sync,
            called=str,
            with_route=lambda _, offer: offer,
        )
        return BlockExchange(node, lambda: False)

    async def _call(self, peer: NodeId, method: str, payload: bytes, _timeout_seconds: float) -> bytes:
        self.calls[method] += 1
        reply = await self.handlers[method](peer, payload)
        if method != OFFER_BLOCKS:
            return reply
        offer = replace(decode(ChannelOffer, reply), shared_port=0)  # no agent listens
        return encode(replace(offer, token=bytes(32)) if self.spoils_offers else offer)

    def batch(self, most_bytes: int = 4 * LAYER_BYTES) -> Batch:
        parts = (BlockPart(name, LAYERS.start, LAYERS.stop) for name in NAMES)
        blocks = tuple(WantedBlock(part, most_bytes, self.copy.clock()) for part in parts)
        return Batch(KIND, blocks, self.copy.cleared_at(KIND.model_id))


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    made = Pair(tmp_path)
    write(made.source, NAMES, layer_bytes=LAYER_BYTES)
    yield made
    for each in (*made.processes, made.source, made.copy):
        each.close()


async def test_blocks_come_over_one_channel_without_those_that_are_gone(pair: Pair) -> None:
    pair.source.drop(KIND, NAMES[-1])
    assert await pair.exchange.fetch(SOURCE, pair.batch(), lambda: 0.25) == ("stored", "stored", "stored", "gone")
    assert holds(pair.copy, NAMES[:-1], LAYER_BYTES)
    assert pair.calls == {OFFER_BLOCKS: 1}


async def test_blocks_come_in_control_messages_if_no_channel_opens(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshinfer.failover.replicas.exchange.FIRST_REDIAL_SECONDS", 300.0)
    pair.spoils_offers = True
    for _ in range(2):
        assert await pair.exchange.fetch(SOURCE, pair.batch(), lambda: 1.0) == ("stored",) * 4
    assert holds(pair.copy, NAMES, LAYER_BYTES)
    assert (pair.calls[OFFER_BLOCKS], pair.calls[BLOCK_CHUNK]) == (1, 2 * 4 * 6)


async def test_block_that_is_larger_than_listed_ends_the_channel(pair: Pair) -> None:
    with pytest.raises(PeerLost, match="broke"):
        await pair.exchange.fetch(SOURCE, pair.batch(most_bytes=LAYER_BYTES), lambda: 1.0)
    assert pair.copy.usage() == []


async def test_clear_refuses_blocks_that_were_listed_before(pair: Pair) -> None:
    write(pair.copy, chain(2, 10))
    batch = pair.batch()
    pair.copy.clear()
    assert await pair.exchange.fetch(SOURCE, batch, lambda: 1.0) == ("refused",)
    assert pair.copy.usage() == []


async def test_blocks_are_urgent_at_both_ends_until_their_channel_closes(pair: Pair) -> None:
    await pair.exchange.fetch(SOURCE, pair.batch(), lambda: 0.25)
    assert not pair.exchange.is_opening(SOURCE)
    for process in pair.processes:
        assert process.has_urgent_work
        with trio.fail_after(60):
            while process.has_urgent_work:
                await trio.to_thread.run_sync(process.poll_urgency)
