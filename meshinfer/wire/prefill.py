"""The messages of a shared prefill (`sessions.shared_prefill`).

Between the origin and the runner of each stage, as records:

    origin → runner     `records.OpenPrefill`, PrefillChunk, and at the end CancelSession
    runner → origin     PrefillOpened, ChunkComputed, ChunkStored, or SessionFailed

Between agents, as calls: `AskHelp` and `CopyBlocks`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.errors import ProtocolError
from meshinfer.base.wire_ids import WireInstanceId, WireNodeId, WireSessionId
from meshinfer.planning.costs.chunk_rule import SHARED_CHUNK_BYTES
from meshinfer.prefix_cache.blocks import BLOCK_TOKENS, BlockName, BlockNames, CacheKind
from meshinfer.topology.card import Count, Epoch
from meshinfer.topology.placement import Placement
from meshinfer.wire.blocks import MAX_LISTED, BlockPart, Series
from meshinfer.wire.frames import DTYPE_BYTES, MAX_DIMENSIONS, MAX_TENSORS, Tensor, TensorSpec

MAX_ACTIVATION_BYTES = SHARED_CHUNK_BYTES
"""Size limit for the activations of one chunk of a shared prefill."""

SnapshotUse = Literal["", "planned", "rolling"]
"""Which state snapshot to store after a chunk: none, one that later prompts may reuse, or a periodic one.

Only the latest two periodic (rolling) snapshots are kept.
"""


@dataclass(frozen=True, slots=True)
class PackedTensor:
    """A tensor with its data as bytes, so that it can be embedded in a msgpack message."""

    dtype: Annotated[str, sized(1, 16)]
    shape: Annotated[tuple[Count, ...], sized(0, MAX_DIMENSIONS)]
    data: bytes

    @classmethod
    def of(cls, tensor: Tensor) -> PackedTensor:
        return cls(tensor.spec.dtype, tensor.spec.shape, bytes(tensor.data))

    def unpacked(self) -> Tensor:
        """Convert to a `Tensor`. Raises ProtocolError if the data does not match the type and the shape."""
        spec = TensorSpec(self.dtype, self.shape)
        if self.dtype not in DTYPE_BYTES or spec.size_bytes != len(self.data):
            raise ProtocolError(f"{len(self.data)} bytes for {spec}")
        return Tensor(spec, memoryview(self.data))


PackedTensors = Annotated[tuple[PackedTensor, ...], sized(0, MAX_TENSORS)]


@dataclass(frozen=True, slots=True)
class PrefillOpened:
    """A runner's reply to `OpenPrefill`: how much of the prompt it has cached, and which chunk sizes it accepts."""

    session_id: WireSessionId
    kind: CacheKind
    needs_snapshots: bool
    cached_tokens: Count
    """The length of the prefix that a normal session would find in the prefix cache, in memory or on disk."""
    restorable_tokens: Count
    """The length of the prefix that can be restored from disk for all of the runner's layers."""
    stored_tokens: Count
    """The length of the prefix whose full blocks are on disk for the requested layers."""
    chunk_tokens: Annotated[int, between(1, 2**31 - 1)]
    """The chunk size that the runner accepts at any position in the prompt."""
    pool_tokens: Count
    """Size of the runner's KV cache pool, which limits the length of the whole sequence."""
    snapshots: Annotated[tuple[Count, ...], sized(0, 16)] = ()
    """The positions at which a session would take state snapshots, starting with the end of the prompt."""
    largest_chunk_tokens: Count = 0
    """The largest prefill chunk that the runner accepts. Late in a long prompt, `most_scores` may limit it further."""
    most_scores: Count = 0
    """Limit for a chunk's attention scores, counted as its length × its end position. 0 means no limit."""


@dataclass(frozen=True, slots=True)
class PrefillChunk:
    """Origin → runner: compute `tokens` tokens from position `start`.

    The first chunk is empty, and makes the runner restore the prefix up to `start` from disk.
    """

    session_id: WireSessionId
    start: Count
    tokens: Count = 0
    snapshot: SnapshotUse = ""
    activations: PackedTensors = ()

    @property
    def end(self) -> int:
        return self.start + self.tokens

    def blocks(self, names: BlockNames) -> list[tuple[BlockName, str]]:
        """The KV blocks to store after this chunk, each with its `KvBlock.series` (set for rolling snapshots)."""
        first = self.start - self.start % BLOCK_TOKENS + BLOCK_TOKENS
        found = [(names.name(end), "") for end in range(first, self.end + 1, BLOCK_TOKENS)]
        if self.snapshot or (self.end == len(names.tokens) and self.end % BLOCK_TOKENS):
            series = self.session_id if self.snapshot == "rolling" else ""
            found.append((names.name(self.end, with_state=bool(self.snapshot)), series))
        return found


@dataclass(frozen=True, slots=True)
class ChunkComputed:
    """Runner → origin: the result of the oldest outstanding `PrefillChunk`."""

    session_id: WireSessionId
    tokens: Count
    seconds: Annotated[float, finite(0)]
    has_sessions: bool
    """Whether the runner now has sessions of its own to serve, so that the origin should end the shared prefill."""
    activations: PackedTensors = ()


@dataclass(frozen=True, slots=True)
class ChunkStored:
    """Runner → origin: the KV cache blocks of the oldest unacknowledged chunk are in the node's store."""

    session_id: WireSessionId


ASK_HELP = "prefill-help"


@dataclass(frozen=True, slots=True)
class AskHelp:
    """Requests an idle runner with this seat's layers, to help with a shared prefill. The reply is a `HelpReply`."""

    instance_id: WireInstanceId
    placement: Placement
    """The stages of the shared prefill, with a KV cache pool sized for the prompt. No memory is leased for it."""
    seat_index: Count
    may_load: bool = False
    """Whether the node may start a runner if it has none with these layers."""


@dataclass(frozen=True, slots=True)
class HelpingRunner:
    """Identifies a runner that helps with a shared prefill, so that the origin can dial it."""

    instance_id: WireInstanceId
    epoch: Epoch
    """The epoch of the runner's instance, or 0 if the runner belongs to no instance."""
    placement: Placement
    """The placement that the runner was loaded with, with all seats but its own removed."""


@dataclass(frozen=True, slots=True)
class HelpReply:
    runner: HelpingRunner | None = None
    """The helping runner, or None while it is still loading."""


COPY_BLOCKS = "copy-blocks"


@dataclass(frozen=True, slots=True)
class CopyBlocks:
    """Requests that the receiver fetch these blocks from `source` at full speed, unless it already stores them.

    The empty reply is sent once the blocks have arrived.
    """

    source: WireNodeId
    kind: CacheKind
    parts: Annotated[tuple[tuple[BlockPart, Series], ...], sized(1, MAX_LISTED)]
