"""Control messages with which a node lists and fetches the blocks in another node's prefix cache (`failover.replicas`)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Literal

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.units import GIB
from meshinfer.base.wire_ids import EngineName, WireModelId
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockName, BlockNames, CacheKind, Digest
from meshinfer.topology.card import Count
from meshinfer.topology.placement import LayerIndex, Placement

MAX_LISTED = 512
"""The maximum number of blocks in one list or request. A full list with `MAX_KINDS` cache kinds takes 220 KB."""
MAX_KINDS = 16
MAX_BLOCK_BYTES = 2 * GIB
"""The size limit for a KV cache block, which both ends hold in memory.

It must allow for a block with a state snapshot, which takes 150 MB for a 27B hybrid model.
"""
MAX_WAIT_SECONDS = 60.0
CHUNK_BYTES = 192 * 1024

Series = Annotated[str, sized(0, 128)]
StoreId = Annotated[str, sized(0, 128)]


@dataclass(frozen=True, slots=True)
class CacheScope:
    """Selects the KV cache blocks that a seat could use.

    It matches blocks of any storage format, because only the runner can determine which format it needs.
    """

    model_id: WireModelId
    model_digest: Annotated[str, sized(1, 128)]
    engine: EngineName
    first_layer: LayerIndex
    end_layer: LayerIndex
    rank: Annotated[int, between(0, 63)] = 0
    ranks: Annotated[int, between(1, 64)] = 1

    @classmethod
    def of_seat(cls, placement: Placement, seat_index: int) -> CacheScope:
        seat = placement.seats[seat_index]
        engine = placement.engine_of(seat)
        return cls(placement.model_id, placement.model_digest, engine, seat.start, seat.end, seat.rank, seat.ranks)

    @property
    def layers(self) -> range:
        return range(self.first_layer, self.end_layer)

    def covers(self, kind: CacheKind) -> bool:
        own = self.model_id, self.model_digest, self.engine, self.rank, self.ranks
        return own == (kind.model_id, kind.model_digest, kind.engine, kind.rank, kind.ranks)


@dataclass(frozen=True, slots=True)
class Cursor:
    """A pagination cursor for listing a block store. The default value starts at the beginning."""

    generation: StoreId = ""
    """The block store's id, which changes when the store is cleared or replaced. An old id restarts the listing."""
    serial: Count = 0


LIST_BLOCKS = "blocks"


@dataclass(frozen=True, slots=True)
class ListBlocks:
    """Request: list the KV cache blocks in `scope` that the called node has stored since `cursor`."""

    scope: CacheScope
    cursor: Cursor
    wait_seconds: Annotated[float, between(0, MAX_WAIT_SECONDS)] = 0.0
    """How long the reply may wait for a new block if there is none yet (a long poll)."""


@dataclass(frozen=True, slots=True)
class ListedBlock:
    """Metadata of one KV cache block in a node's store."""

    kind: Annotated[int, between(0, MAX_KINDS - 1)]
    """The block's model, engine and format, as an index into `BlockList.kinds`."""
    name: BlockName
    first_layer: LayerIndex
    end_layer: LayerIndex
    size_bytes: Count
    age_seconds: Annotated[float, finite(0)]
    """Time since the block was last used. It is relative, because the nodes' clocks may differ."""
    series: Series = ""


@dataclass(frozen=True, slots=True)
class BlockList:
    """Reply to `ListBlocks`: one page of blocks, and the cursor from which to continue."""

    cursor: Cursor
    kinds: Annotated[tuple[CacheKind, ...], sized(0, MAX_KINDS)] = ()
    blocks: Annotated[tuple[ListedBlock, ...], sized(0, MAX_LISTED)] = ()
    more: bool = False


@dataclass(frozen=True, slots=True)
class BlockPart:
    """Identifies the layers `[first_layer, end_layer)` of one KV cache block."""

    name: BlockName
    first_layer: LayerIndex
    end_layer: LayerIndex

    @property
    def layers(self) -> range:
        return range(self.first_layer, self.end_layer)


OFFER_BLOCKS = "blocks-channel"


@dataclass(frozen=True, slots=True)
class BlocksRequest:
    """Requests a direct connection over which to fetch the KV cache blocks in `parts`. The reply is a `ChannelOffer`.

    On that connection, the caller requests each block by its index in `parts`.
    """

    kind: CacheKind
    parts: Annotated[tuple[BlockPart, ...], sized(1, MAX_LISTED)]
    certificate_der: Annotated[bytes, sized(1, 4096)]


BLOCK_CHUNK = "block-chunk"


@dataclass(frozen=True, slots=True)
class BlockChunkRequest:
    """Request: up to `CHUNK_BYTES` of a serialised KV block (`models.transfer.blocks`). The reply is the raw bytes."""

    kind: CacheKind
    part: BlockPart
    offset: Count


AWAIT_BLOCKS = "await-blocks"
MAX_AWAITED_BLOCKS = 6144
"""Maximum number of KV blocks that one `AwaitBlocks` request names. That is 786,432 tokens, or 111 KB of digests."""


@dataclass(frozen=True, slots=True)
class ConversationDigests:
    """Identifies the KV cache blocks of a session's input by digest, because its tokens would not fit in a message."""

    tokens: Count
    digests: Annotated[tuple[Digest, ...], sized(0, MAX_AWAITED_BLOCKS)]
    """The digests of the input's full blocks, in order."""

    @classmethod
    def of(cls, token_ids: Sequence[int], salt: str = "") -> ConversationDigests:
        full = min(len(token_ids) // BLOCK_TOKENS, MAX_AWAITED_BLOCKS)
        chain = BlockNames(token_ids, salt).chain(full * BLOCK_TOKENS) if full else ()
        return cls(len(token_ids), tuple(name.digest for name in chain))

    def full_blocks(self) -> Iterator[BlockName]:
        for index, (parent, digest) in enumerate(pairwise((b"", *self.digests)), 1):
            yield BlockName(index * BLOCK_TOKENS, digest, parent)

    def may_have(self, name: BlockName) -> bool:
        """Whether the block `name` may belong to this input. For a partial block, only the parent can be compared."""
        index = name.start // BLOCK_TOKENS
        if name.end > self.tokens or index > len(self.digests):
            return False
        if name.end % BLOCK_TOKENS == 0:
            return index < len(self.digests) and name.digest == self.digests[index]
        return index > 0 and name.parent == self.digests[index - 1]


Awaited = Literal["prompt", "resumed", "running", "all"]
"""Which conversations' blocks an `AwaitBlocks` request waits for.

`prompt`: the conversation of a new session.

`resumed`: the conversation of an interrupted session, whose old seats were writing blocks until a moment ago.

`running`: the conversations in use, because the planner is about to end their epoch.

`all`: every conversation, because the caller is about to leave.
"""


@dataclass(frozen=True, slots=True)
class AwaitBlocks:
    """Asks a node to fetch the KV cache blocks for its seat from other nodes at full speed. The call is a long poll.

    The reply is a `planning.failover.restore.CacheLag`.
    """

    placement: Placement
    """The placement that contains the seat. It need not be leased yet."""
    seat_index: Count
    awaited: Awaited
    conversation: ConversationDigests | None = None
    """The conversation to fetch, if `awaited` is `prompt` or `resumed`."""
