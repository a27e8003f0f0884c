"""A node's model files, with real channels on loopback to other nodes of the test."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import trio

from meshinfer.base.errors import PeerLost, UnknownModel
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.models.parts import ModelPart, PartStore
from meshinfer.models.pieces import Piece, PieceIndex
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.download import PieceTransfers
from meshinfer.models.transfer.exchange import PieceExchange
from meshinfer.transport.base import Transport
from meshinfer.wire.messages import ModelChunk, ModelChunkRequest, ModelInfo

TINY = ModelId("owner/tiny")


class Node:
    """One node's files, with calls that go straight to the other nodes' handlers."""

    def __init__(
        self, name: str, home: Path, nodes: dict[NodeId, Node], server: type[PieceTransfers] = PieceTransfers
    ) -> None:
        self.node_id, self.nodes = NodeId(name), nodes
        self.handlers: dict[str, Callable[[NodeId, bytes], Any]] = {}
        self.store, self.parts = ModelStore(home), PartStore(home)
        self.server = server("127.0.0.1")
        self.in_use: set[str] = set()
        self.chunks = 0
        self.answering: set[NodeId] = set()
        self.exchange = PieceExchange(
            self.store,
            self.parts,
            self.server,
            cast("Transport", self),
            self.call,
            lambda _: None,
            lambda: self.in_use,
            lambda _, senders: not self.answering.isdisjoint(senders),
        )
        nodes[self.node_id] = self

    def serve(self, method: str, handler: Callable[[NodeId, bytes], Any]) -> None:
        self.handlers[method] = handler

    def addresses(self) -> tuple[str, ...]:
        return ("127.0.0.1:1",)

    async def call(self, peer: NodeId, method: str, payload: bytes, _timeout_seconds: float) -> bytes:
        if peer not in self.nodes:
            raise PeerLost(f"{peer} is gone")
        return await self.nodes[peer].handlers[method](self.node_id, payload)

    async def read_chunk(self, request: ModelChunkRequest) -> ModelChunk:
        self.chunks += 1
        for node in [node for node in self.nodes.values() if node is not self]:
            try:
                return ModelChunk(await trio.to_thread.run_sync(node.exchange.read_chunk, request))
            except UnknownModel:
                continue
        raise UnknownModel("no node has this range")

    async def fetch(
        self,
        info: ModelInfo,
        start: int,
        end: int,
        progress: Any = lambda _done, _total: None,
        *,
        rank: int = 0,
        ranks: int = 1,
    ) -> ModelPart:
        def choose(index: PieceIndex) -> tuple[Piece, ...]:
            return index.needed_by(start, end, info.card.layer_count, rank, ranks)

        return await self.exchange.fetch(
            info, choose, lambda: list(self.nodes), self.read_chunk, progress, for_rank=ranks > 1
        )


def named(nodes: dict[NodeId, Node], *names: str) -> list[Node]:
    return [nodes[NodeId(name)] for name in names]


def info_of(node: Node) -> ModelInfo:
    info = node.store.info(TINY)
    assert info is not None
    return info
