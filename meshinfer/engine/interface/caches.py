"""The KV cache of one sequence, its snapshots, and its prefill on some layers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, Self

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from meshinfer.prefix_cache.blocks import KvBlock, Payload
    from meshinfer.wire.frames import Tensor


@dataclass(frozen=True, slots=True)
class CacheSize:
    """The memory that one layer's KV cache needs for one sequence."""

    token_bytes: int = 0
    window_tokens: int = 0
    """Size of the layer's sliding window in tokens, or 0 if it has none."""
    state_bytes: int = 0
    """Size of the layer's recurrent state, or 0 if it has none."""


class SequenceCache(Protocol):
    """The KV cache of one sequence, for the layers of one stage. Its memory is freed with the last reference to it."""

    @property
    def length(self) -> int: ...

    @property
    def lowest(self) -> int:
        """The shortest length to which the cache can be truncated.

        With a sliding window or a recurrent state, this is the current length.
        """
        ...

    @property
    def size_bytes(self) -> int:
        """The cache's own memory, or 0 while it is in a preallocated KV pool (`SessionTable.bytes_beside_pool`)."""
        ...

    def copy(self) -> Self: ...

    def shorten(self, length: int) -> None:
        """Truncate the cache to `length` tokens, and free the memory beyond them."""
        ...


class Snapshot(Protocol):
    """An immutable copy of a `SequenceCache`'s recurrent states and sliding windows, which cannot be truncated."""

    @property
    def size_bytes(self) -> int: ...

    def restore(self, cache: Any) -> None:
        """Roll a KV cache that no session is using back to this snapshot. Both must share the tokens up to there."""
        ...


class LayerPrefill(Protocol):
    """The prefill of one sequence on some of a stage's layers, with the weights that the stage has loaded.

    The stage may run other steps between any two calls. After an error, only `close` is called, and the stage stays usable.
    """

    def restore(self, blocks: Iterable[KvBlock]) -> None:
        """Initialise the KV cache from consecutive stored blocks. Raises as `EngineStage.import_blocks` does."""
        ...

    def prefill(self, token_ids: Sequence[int], activations: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """Prefill the next chunk of tokens, and return the output activations at full precision.

        `activations` is empty if the range starts at layer 0. The result is empty if it ends at the model's last layer.

        Raises:
            ProtocolError: the activations do not match. The caller has checked the token ids.
        """
        ...

    def export_block(self, end: int, *, with_state: bool) -> Sequence[Payload] | None:
        """Copy the KV cache block that ends at `end` for these layers. See `EngineStage.export_block`."""
        ...

    def close(self) -> None:
        """Free the memory that this prefill holds."""
        ...
