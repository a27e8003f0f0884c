"""A loaded range of layers."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from meshinfer.engine.interface.arrays import Activations, Array, MemoryReading
    from meshinfer.engine.interface.caches import CacheSize, LayerPrefill, SequenceCache, Snapshot
    from meshinfer.engine.interface.drafting import Drafter, MtpHead
    from meshinfer.engine.interface.encoders import VisionEncoder
    from meshinfer.engine.interface.sampling import Sampler
    from meshinfer.prefix_cache.blocks import KvBlock, Payload
    from meshinfer.topology.activation_encoding import ActivationEncoding
    from meshinfer.wire.frames import Tensor
    from meshinfer.wire.steps import StepControl


class EngineStage(Protocol):
    """A loaded range of layers, with a KV cache for each running session.

    An engine implements this in a subclass of `pipeline.stage.PipelineStage`, which checks steps and tracks sessions.
    Methods that have a body here are optional.
    """

    vocab_size: int
    sampler: Sampler
    draft: Drafter | None = None
    """The draft model, if any. Only the first stage has one."""
    mtp: MtpHead | None = None
    """The model's multi-token prediction head, on the last stage."""
    vision: VisionEncoder | None = None
    """The vision encoder, on the first stage of a placement with `vision`."""
    inputs: Sequence[Activations]
    """The shapes of the activations that this stage receives. Empty on the first stage."""
    outputs: Sequence[Activations]
    """The shapes of the activations that this stage sends. Empty on the last stage."""
    cache_sizes: Sequence[CacheSize] = ()
    """The KV cache size per layer, or totals over layers of one kind. It may be empty until a step has run."""
    can_batch: bool = True
    """Whether the stage can batch several sessions in one step."""
    can_speculate: bool
    """Whether speculative decoding is possible: all KV caches can drop rejected draft tokens."""
    is_truncatable: bool = True
    """Whether the stage's KV caches can be truncated to any length at any time.

    This is false for recurrent states and sliding windows, which support only a *rollback*. A rollback drops draft
    tokens of the latest speculative step, and must precede any other operation on that session.
    """
    needs_snapshots: bool = False
    """Whether the prefix cache needs snapshots, because some layer in any stage cannot truncate its cache freely."""
    block_format: str = ""
    """Identifies the layout and precision of exported KV blocks, for any layers. Empty if export is unsupported."""
    is_asynchronous: bool = False
    """Whether `forward` only submits a step to a GPU. Reading its results, or `wait`, then collects the step."""
    queues_chunks: bool = False
    """Whether a prefill chunk may be submitted before the previous one is collected and its blocks are exported."""
    parallel_drafts: int = 0
    """How many of an MTP head's draft tokens every stage of the instance can verify for each of several sessions.

    Such steps may have several rows, and several of them may await their rollback.
    """
    is_rank: bool = False
    """Whether this stage is one rank of a tensor group."""
    leads: bool = True
    """Whether this seat sends its stage's output onward. In a tensor group, only the first rank does."""

    @property
    def cache_bytes(self) -> int:
        """Size of the KV caches of running sessions."""
        ...

    @property
    def batched_rows(self) -> int:
        """The number of sessions that currently have a row in one of this stage's batched KV caches."""
        ...

    def read_memory(self) -> MemoryReading: ...

    def warm_up(self, tokens: int) -> None:
        """Run one forward pass on `tokens` dummy tokens, and discard the result."""
        ...

    def forward(self, control: StepControl, tokens: Array, carried: Sequence[Array]) -> Any:
        """Run the layers on the step's rows. A session that has no KV cache yet gets an empty one.

        A session with images (`PipelineStage.images_of`) has image ids among its `tokens` (`wire.images`). The first
        stage uses the images' features as the input at those positions. Every stage applies the position ids and
        attention pattern that image tokens require.

        Returns:
            The activations for the next stage. The last stage returns logits instead if the step `needs_logits`: one row for
            each session, or for each token if it `needs_all_logits`.

        Raises:
            ProtocolError: the step does not match the KV caches.
        """
        ...

    def wait(self) -> None:
        """Wait until the latest step is computed. Only a step without results needs this."""
        return

    def take_device_seconds(self) -> float | None:
        """For how long the device has computed since the last call. None if the engine cannot tell that from its own work."""
        return None

    # Conversion between engine arrays and plain buffers.

    def token_array(self, rows: Sequence[Sequence[int]]) -> Array:
        """Convert equal-length rows of token ids from this seat's own scheduler into an engine array."""
        ...

    def to_tensors(self, arrays: Sequence[Array], encoding: ActivationEncoding = "exact") -> tuple[Tensor, ...]:
        """Encode token ids or activations as the tensors of a frame, without copying where possible."""
        ...

    def from_tensors(self, tensors: Sequence[Tensor]) -> Sequence[Array]:
        """Decode a frame's tensors, in any encoding, into arrays. Raises ProtocolError if they are malformed."""
        ...

    # KV caches. A cache is "attached" while a running session uses it, and "detached" while it is in the prefix cache.

    def new_cache(self) -> SequenceCache:
        """Create an empty KV cache that is not attached to any session."""
        ...

    def attach(self, session: int, cache: Any, length: int, batch: int) -> None:
        """Give a session a KV cache that is not in use, truncated to `length` tokens. Its next steps run in `batch`."""
        ...

    def truncate(self, session: int, length: int) -> None:
        """Truncate a session's KV cache. Raises ProtocolError unless `length` is 0 or at least `SequenceCache.lowest`.

        An engine that applies the scheduler's batch layout (`control.operations`) also raises if the session is in a
        padded batch.
        """
        ...

    def detach(
        self, control: StepControl, lengths: dict[int, int], keep: Collection[int]
    ) -> Mapping[int, SequenceCache]:
        """Take the KV caches away from the sessions that ended in this step. Return those in `keep`, and free the rest.

        `lengths` has the number of tokens of each session. An engine that pads batches may also apply the scheduler's
        batch operations, `control.operations`. It then updates `lengths` for any session whose length they change.
        Other engines ignore those operations.
        """
        ...

    def detach_all(self, lengths: Mapping[int, int]) -> Mapping[int, SequenceCache]:
        """Take the KV caches from all sessions. Return each whose token count matches `lengths`, and free the rest.

        Draft tokens that can still be rolled back are dropped, so a returned cache may be shorter than its entry in
        `lengths`.
        """
        ...

    def take_snapshot(self, session: int, length: int) -> Snapshot:
        """Take a snapshot of a session that has `length` tokens and is alone in its batch."""
        ...

    def restore_snapshot(self, session: int, snapshot: Any) -> None:
        """Roll a session's cache back to a snapshot. The restrictions of `truncate` on batched sessions apply."""
        ...

    def export_block(self, source: Any, length: int, end: int, *, with_state: bool) -> Sequence[Payload] | None:
        """Copy the KV cache block that ends at `end` (see `prefix_cache.blocks`), without changing any cache.

        Args:
            source: a detached cache, or the number of a running session, which may be in a batch.
            length: the number of tokens in `source`, without those of a later step that is already submitted.
            end: the block's end position, at most `length`.
            with_state: add the recurrent states and sliding windows. `end` is then `length`.

        Returns:
            One payload for each layer, or None if the block cannot be exported at present.
        """
        ...

    def exporting(self, tokens: int, end: int) -> AbstractContextManager[None]:
        """A context in which `export_block` may copy `tokens` positions before `end` at once. No cache changes in it."""
        del tokens, end
        return nullcontext()

    def import_blocks(self, blocks: Iterable[KvBlock]) -> SequenceCache:
        """Build a KV cache, not yet used by any session, from consecutive stored blocks, which are read one at a time.

        The blocks must match this stage's layers and `block_format`.

        Raises:
            ProtocolError: the blocks are not consecutive, a payload does not match its layer, or the last block
                lacks a needed state.
            OutOfMemory: an allocation failed, which may also raise MemoryError. The stage stays usable.
        """
        ...

    def prefill_layers(self, layers: range, tokens: int) -> LayerPrefill:
        """Start prefilling a sequence of up to `tokens` tokens on a subrange of this stage's layers.

        Its KV cache is part of the stage's KV pool.

        Only one such prefill exists at a time, and it is closed before `resize`. The stage must have a `block_format`,
        and must not be part of a tensor group.

        Raises:
            MeshinferError: the model cannot be cut there, or memory is short.
        """
        ...

    def batches(self) -> Mapping[int, int]:
        """The id of the batched KV cache that holds each session. Empty for an engine that does not pad batches."""
        return {}

    def resize(self, max_rows: int, context_tokens: int) -> None:
        """Resize the KV pool to `max_rows` rows of `context_tokens` each. Called only while no session is running."""
        del max_rows, context_tokens

    def release_buffers(self) -> None:
        """Return the memory of freed KV caches to the system."""
        return

    # Optional hooks that hide latency.

    def build_ahead(self) -> None:
        """Prepare the expected next decode step. Called while the runner is idle."""
        return

    def prepare_ahead(self, control: StepControl) -> Callable[[Array], None] | None:
        """Prepare the decode step that follows `control`, on an asynchronous stage with the whole model. None if it cannot.

        The result submits that step, and takes the tokens from the sampler's `go_on`. It is called before any other
        method, or never. After that call, the next `forward` is this step, without the rows that have sampled a stop token.
        """
        del control
        return None

    # Tensor parallelism.

    def least_of_ranks(self, value: int) -> int:
        """The minimum of `value` over all tensor ranks of this stage. Every rank must make the call."""
        return value

    def set_exchange(self, exchange: Callable[[memoryview], Sequence[memoryview]] | None) -> None:
        """Set the all-reduce transport of a tensor rank, or disconnect it with None.

        `exchange` sends this rank's data to all other ranks, and returns their data.
        """
        del exchange
