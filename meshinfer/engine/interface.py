"""The engine interface: how the runner and `pipeline/` use the library that computes a model.

    Engine ──load──▶ EngineStage ──forward──▶ activations ──to_tensors──▶ the next stage's `from_tensors`
                          └───────forward──▶ logits ──Sampler──▶ tokens, on the last stage

The scheduler decides in terms of sessions and positions (`wire.steps`), and an engine turns that into arrays. Arrays
are opaque outside the engine: they are passed on, but never computed with. They may therefore be evaluated lazily, and
the engine waits for the GPU only when it needs a result. Between processes they are plain buffers
(`wire.frames.Tensor`).

An engine and its stages are used by one thread. `tests/engine/test_conformance.py` checks every registered engine.
"""

from __future__ import annotations

import pkgutil
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, Self

from meshinfer.base.errors import BadInput
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from meshinfer.base.ids import ModelId
    from meshinfer.engine.layer_check import CheckedModel
    from meshinfer.models.pieces import TensorUse
    from meshinfer.planning.model_card import ModelCard
    from meshinfer.prefix_cache.blocks import KvBlock, Payload
    from meshinfer.topology.activation_encoding import ActivationEncoding
    from meshinfer.wire.embeddings import EmbedderInput
    from meshinfer.wire.found_devices import FoundDevice
    from meshinfer.wire.frames import Frame, Tensor
    from meshinfer.wire.images import Image, ImageLayout
    from meshinfer.wire.layer_check import CheckOrder
    from meshinfer.wire.records import Sampling
    from meshinfer.wire.runner_control import LoadSeat
    from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, MemoryTrial
    from meshinfer.wire.steps import StepControl

Array = Any
"""An engine's opaque array type.

Code outside the engine uses only `shape`, `tolist()` on token ids, and `len()` and row slices on logits.
"""

Features = Any
"""A vision encoder's output, as an engine array [tokens, width]. Code outside the engine uses only `nbytes`."""

_TOP_P_GREEDY = 1e-6
"""A top-p below this value counts as greedy decoding, because only the likeliest token remains."""


def find_engine(name: str = DEFAULT_ENGINE) -> Engine:
    """The engine with this name. Its library is not loaded yet.

    Raises:
        BadInput: there is no such engine.
    """
    if name not in PROFILES:
        raise BadInput(f"unknown engine {name!r}", expected=" or ".join(PROFILES))
    return pkgutil.resolve_name(PROFILES[name].code)()


# --- an engine ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ComputeDevice:
    """The device on which an engine computes."""

    name: str
    operations: str
    """A sentence for users that says which implementation, such as our CPU kernels, computes on the device, and why."""
    memory_bytes: int
    """Device memory that one process can currently allocate. 0 if the device has no memory of its own (a CPU)."""
    timer: Callable[[], float]
    """The clock for timing a computation, chosen so that other load on this machine does not distort the result."""


class Engine(Protocol):
    """An inference library, such as MLX or llama.cpp. Each method imports only the parts of it that it needs."""

    def choose_gpus(self, *, only_cpu: bool) -> None:
        """Select the GPUs that this process sees, before it computes. The default engine keeps its main device."""

    def find_devices(self) -> Sequence[FoundDevice]:
        """The devices among which an offloading engine divides a seat. The default engine lists none."""
        return ()

    def try_device(self, device_id: str) -> None:
        """Run tiny models on one of those devices. Raises EngineFault if it computes wrongly."""

    def prepare(self) -> ComputeDevice:
        """Import the library and initialise the device, so that a spare runner can load a seat without delay."""
        ...

    def check(self, directory: Path) -> None:
        """Raise BadInput if the model's config shows that it cannot run here. Its weights may be missing."""
        ...

    def describe(
        self, directory: Path, model_id: ModelId, digest: str = ""
    ) -> tuple[ModelCard, dict[tuple[str, str], TensorUse]]:
        """Read a model's layer sizes, split points and KV cache size (its card), and which stages need each tensor.

        If `digest` is empty, all of the model's files are read to compute it.
        """
        ...

    def measure(
        self, kinds: Sequence[tuple[str, LayerShape]], seconds: float, memory_bytes: int, device_id: str = ""
    ) -> tuple[tuple[MeasuredKind, ...], MemoryTrial | None]:
        """Measure the compute speed for each kind of weights in `kinds`, in about `seconds` overall.

        If `memory_bytes` is not 0, also test whether that much memory can be allocated. `device_id` is one of the
        devices that an offloading engine has listed.
        """
        ...

    def tune_cpu(self, unless_disturbed: Callable[[Callable[[], Any]], Any]) -> None:
        """Measure and store the engine's best settings for this CPU, if it has any and they are due.

        `unless_disturbed` returns a measurement's result, or None if other programs have interfered. The next speed
        probe then tries again.
        """

    def checked_model(self, order: CheckOrder, *, is_reference: bool) -> CheckedModel:
        """Prepare a new process for one side of the layer check, and open the model."""
        ...

    def checked_embedder(self, order: CheckOrder, *, is_reference: bool) -> Embedder:
        """Prepare a new process likewise, and load an embedding model or a reranker."""
        ...

    def load(
        self, load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool]
    ) -> EngineStage:
        """Load the layers of a seat, and its draft model, MTP head or vision encoder if it has one.

        The result must derive from `pipeline.stage.PipelineStage`.

        Args:
            load: the seat to load. Its placement must be valid.
            progress: called with loaded bytes, total bytes and bytes of the next layer.
            files_pending: whether weight files are still arriving, so that a missing tensor is waited for.
        """
        ...

    def load_embedder(
        self, load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool]
    ) -> Embedder:
        """Load a whole embedding model or reranker as a single seat. The arguments are those of `Engine.load`."""
        ...

    def rebind(self, load: LoadSeat) -> None:
        """Reuse the most recently loaded stage for a new placement (epoch) in which its seat has the same layers."""
        ...

    def sampler(self) -> Sampler: ...

    def reporting_out_of_memory(self) -> AbstractContextManager[None]:
        """A context that turns the library's errors for failed allocations into OutOfMemory."""
        ...


# --- a stage --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MemoryReading:
    """Memory of this process, in bytes."""

    active: int
    """Memory of live arrays: weights and KV caches."""
    cached: int
    """Freed buffers that the engine keeps for reuse."""
    resident: int
    """Resident memory of the whole process, as counted by the operating system."""
    peak: int
    """The highest memory use of live arrays (`active`) since the process started."""


@dataclass(frozen=True, slots=True)
class Activations:
    """The shape of an array passed between stages. Most models pass only one, of ("batch", "length", hidden size)."""

    axes: tuple[int | str, ...]
    """The size of each axis: an integer, or one of "batch", "length" and "batch*length"."""

    def shape(self, rows: int, length: int) -> tuple[int, ...]:
        sizes: dict[int | str, int] = {"batch": rows, "length": length, "batch*length": rows * length}
        return tuple(sizes.get(axis) or int(axis) for axis in self.axes)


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


class EngineChannel(Protocol):
    """An engine's native transport between seats, such as MLX's ring. `PipelineStage.open_channel` opens it."""

    def step(self) -> AbstractContextManager[None]:
        """A context for a step with all-reduce. It raises PipelineBroken if another rank is lost or late."""
        ...

    def pipeline_hop(self, max_payload_bytes: int) -> EngineHop: ...

    def close(self, why: str) -> None: ...


class FrameSender(Protocol):
    """The sending side of a TLS channel to another seat, as far as an engine needs it."""

    def send(self, frame: Frame, /) -> bool: ...


class EngineHop(Protocol):
    """Sends and receives pipeline steps over the engine's own transport. Both methods may raise PipelineBroken."""

    def send(self, channel: FrameSender, frame: Frame) -> None:
        """Send a notice to the next stage over the TLS `channel`, then `frame` over the engine's transport."""
        ...

    def receive(self, notice: Frame) -> Frame:
        """Receive, over the engine's transport, the frame that the previous stage announced with `notice`."""
        ...


# --- encoders -------------------------------------------------------------------------------------


class VisionEncoder(Protocol):
    """A model's image processor, vision tower and projector. It may load them when they are first needed."""

    def layout(self, width: int, height: int) -> ImageLayout:
        """The token layout of an image of this size, computed without running the encoder.

        Raises:
            BadInput: the model takes no image of this size.
        """
        ...

    def encode(self, image: Image, cache_salt: str = "") -> Generator[None, None, Features]:
        """Run the vision encoder, and return one row of features for each image token in the image's layout.

        The generator yields after each tile or layer, so that other sessions' steps can run in between. The file is
        untrusted, so it is decoded in a confined process, one for each `cache_salt` (`parsers.pixel_process`).

        Raises:
            BadInput: the file cannot be decoded, or does not have the declared width and height.
            OutOfMemory: an allocation failed. The stage stays usable.
        """
        ...


class Embedder(Protocol):
    """A whole embedding model or reranker."""

    vocab_size: int
    max_tokens: int
    """Maximum number of tokens in one input."""
    dimensions: int

    def read_memory(self) -> MemoryReading: ...

    def embed(self, inputs: Sequence[EmbedderInput]) -> bytes:
        """Embed `inputs`, whose ids and lengths are already checked, as little-endian float32 [inputs, dimensions].

        Vectors are pooled, projected and normalised as the model's files say. A reranker gives one logit, whose sigmoid
        is the relevance. The engine divides any number of inputs into steps that fit `EmbedderCard.working_bytes`.
        """
        ...


# --- sampling -------------------------------------------------------------------------------------


def needs_history(sampling: Sampling) -> bool:
    """Whether penalties need the earlier tokens in `SampleInput.seen`."""
    penalties = sampling.presence_penalty, sampling.frequency_penalty, sampling.dry_multiplier
    return sampling.repetition_penalty not in (0, 1) or any(penalties)


@dataclass(frozen=True, slots=True)
class SampleInput:
    """The settings and history that, together with the logits, determine the token sampled for one row."""

    sampling: Sampling
    index: int
    """Index of this token in the completion, from 0. A resumed session continues the count."""
    seen: Sequence[int] = ()
    """The prompt and completion tokens so far. Only needed for penalties (see `needs_history`)."""
    prompt_tokens: int = 0
    """Number of prompt tokens in `seen`."""
    allowed: bytes | None = None
    """A grammar's mask for this token: bit n is set if token id n is allowed. None allows every token."""
    stop_token_ids: Sequence[int] = ()
    """The stop tokens, which are not sampled until the completion has `Sampling.min_tokens` tokens."""

    @property
    def is_greedy(self) -> bool:
        return self.sampling.temperature == 0 or self.sampling.top_p < _TOP_P_GREEDY or self.sampling.top_k == 1

    @property
    def may_exclude_likeliest(self) -> bool:
        """Whether typical-p or XTC may remove the likeliest token, so that greedy decoding must apply the filters."""
        sampling = self.sampling
        return (sampling.typical_p < 1 or sampling.xtc_probability > 0) and sampling.top_p >= _TOP_P_GREEDY

    @property
    def wants_logprobs(self) -> bool:
        return self.sampling.top_logprobs >= 0


@dataclass(frozen=True, slots=True)
class Sample:
    """A sampled token."""

    token_id: int
    logprob: float | None = None
    """Natural logarithm of the token's probability, or None if it was not requested."""
    top_logprobs: tuple[tuple[int, float], ...] = ()
    """The likeliest tokens, by falling probability and then by id."""


class Sampler(Protocol):
    """Samples tokens deterministically from logits and `SampleInput`, so a resumed session gets the same tokens."""

    @property
    def waits_for_device(self) -> bool:
        """Whether each call waits for a GPU, so that it is faster to sample all draft positions in one call."""
        ...

    def expect(self, sampling: Sampling, indices: range, vocab_size: int) -> None:
        """Prepare to sample a session's tokens with these indices, while a GPU computes their logits."""
        ...

    def sample(
        self,
        logits: Array,
        inputs: Sequence[SampleInput],
        vocab_size: int,
        go_on: Callable[[Array], None] | None = None,
    ) -> list[Sample]:
        """Sample a token below `vocab_size` for each row.

        `go_on` may be called with the tokens as early as possible: while the device still computes them, or else when
        they are known and none is a stop token.

        Raises:
            MeshinferError: the logits of some row are not finite, or an input has ids outside the vocabulary.
        """
        ...


class Drafter(Protocol):
    """A draft model for speculative decoding. It keeps the KV cache of one session at a time."""

    @property
    def is_truncatable(self) -> bool:
        """Whether the KV cache can be truncated anywhere, rather than only to the start of the latest draft."""
        ...

    def forget(self) -> None:
        """Free the draft model's KV cache, before drafting for another session."""
        ...

    def uncached(self, tokens: Sequence[int]) -> int:
        """The number of `tokens` missing from the KV cache. Cached tokens that diverge from them are dropped."""
        ...

    def can_follow(self, tokens: Sequence[int], further: int) -> bool:
        """Whether `tokens` fit the draft model's vocabulary, and fit its context with `further` more tokens."""
        ...

    def prefill(self, tokens: Sequence[int], most: int) -> None:
        """Prefill up to `most` of the `tokens` that are not yet in the KV cache."""
        ...

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        """Propose up to `most` draft tokens that follow `tokens`, ending before any token in `stops`.

        `sampling` returns the sampling input for the token after a given sequence. `goes_on` is called with each draft
        token, and returns False to end the draft after it. On a GPU, all tokens are drafted before `goes_on` is called,
        so all are returned regardless. Raises as `Sampler.sample` does.
        """
        ...


@dataclass(frozen=True, slots=True)
class DraftRequest:
    """What an MTP head needs to draft for one session. `text` is no copy, which would take 0.3 ms at 100,000 tokens."""

    session: int
    text: Sequence[int]
    accepted: int
    """How many tokens of `text` precede `token`. The rest are rejected draft tokens."""
    token: int
    """The token that was sampled in the latest step."""
    most: int
    sampling: Sampling
    prompt_tokens: int
    stops: Collection[int]

    def tokens(self, start: int = 0) -> list[int]:
        return [*self.text[start : self.accepted], self.token]

    def input_after(self, drafted: Sequence[int]) -> SampleInput:
        """It has the target model's seed and token index, which raises the acceptance rate."""
        seen = [*self.tokens(), *drafted] if needs_history(self.sampling) else ()
        return SampleInput(
            self.sampling, self.accepted + 1 + len(drafted) - self.prompt_tokens, seen, self.prompt_tokens
        )


class MtpHead(Protocol):
    """A model's multi-token prediction head, which drafts from the last stage's hidden states."""

    def forget(self) -> None:
        """Drop the head's hidden states and KV cache, after an error."""
        ...

    def follow(self, tokens: Sequence[int], session: int = 0) -> None:
        """Feed the MTP head a session's hidden states of the latest step that had `feeds_head` set.

        `tokens` is the session's whole sequence, which ends with that step's tokens.
        """
        ...

    def draft(self, requests: Sequence[DraftRequest]) -> list[list[Sample]]:
        """Propose draft tokens for sessions of the latest step."""
        ...


class SerialHead(MtpHead):
    """A head that drafts for one session at a time."""

    def draft(self, requests: Sequence[DraftRequest]) -> list[list[Sample]]:
        return [self._draft_one(each) for each in requests]

    def _draft_one(self, request: DraftRequest) -> list[Sample]:
        sampling, first, samples = request.sampling, request.prompt_tokens, list[Sample]()
        self.propose(
            request.tokens(),
            request.most,
            lambda known: SampleInput(sampling, len(known) - first, known, first),
            request.stops,
            lambda sample: samples.append(sample) is None,
        )
        return samples

    def propose(
        self,
        tokens: Sequence[int],
        most: int,
        sampling: Callable[[Sequence[int]], SampleInput],
        stops: Collection[int] = (),
        goes_on: Callable[[Sample], bool] = lambda _: True,
    ) -> list[int]:
        """Propose draft tokens like `Drafter.propose`.

        `tokens` must end with the token sampled in the step that `follow` processed most recently.
        """
        raise NotImplementedError
