"""A pipeline stage on llama.cpp. It runs all steps in one context, with one llama.cpp sequence per KV cache.

Rows are never padded, so the scheduler's batch layout is ignored. How rejected draft tokens are dropped depends on the cache:

    full attention              the session's next step truncates the cache
    sliding windows             cells that fall out of the window are preserved (pinned) until the draft is verified
    recurrent states, on a GPU  only the accepted tokens enter the states (`engine.llama.caches.state_replay`)
    other recurrent states      the state before the step is pinned on its device; after a rejection, all layers compute
                                the accepted tokens again, in the next step's batch if possible

Pinning needs a second sequence id. DeepSeek V4 has none, so its small states are saved in RAM instead.

llama.cpp's on-device state copies are avoided: they need one state per id, and abort if the allocation fails.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.interface.arrays import Activations, Array, MemoryReading
from meshinfer.engine.interface.caches import CacheSize
from meshinfer.engine.llama.activations import from_tensors, to_tensors
from meshinfer.engine.llama.caches.block_codec import BlockCodec
from meshinfer.engine.llama.caches.sequences import KvSequence, SequenceTable, StateSnapshot
from meshinfer.engine.llama.caches.state_format import SAMPLE_TOKENS
from meshinfer.engine.llama.context import MOST_SEQUENCES, CacheTraits, Context, ContextSize
from meshinfer.engine.llama.drafting.draft_model import LlamaDraftModel
from meshinfer.engine.llama.drafting.mtp_head import LlamaMtpHead
from meshinfer.engine.llama.layer_prefill import LlamaLayerPrefill
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.micro_batches import ImageBatch
from meshinfer.engine.llama.pending_array import LlamaSampler
from meshinfer.engine.llama.vision_encoder import MtmdEncoder
from meshinfer.models.formats.projector import Projector
from meshinfer.pipeline.scheduling.scheduler import max_step_tokens
from meshinfer.pipeline.speculation.step_times import MOST_GUESSED
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.planning.capacity.offload_memory import host_cache_bytes
from meshinfer.planning.model_card import RECORDED_TOKENS
from meshinfer.prefix_cache.blocks import KvBlock, Pieces
from meshinfer.system.hardware.memory import available_bytes, resident_bytes
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.engines import LLAMA_ENGINE, profile_of
from meshinfer.topology.kv_format import KvFormat
from meshinfer.wire.frames import Tensor
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl

CACHED_SEQUENCES = 16
"""Extra sequence ids for the prefix cache, for models with only full attention.

Each id costs the memory of up to five rows of logits.
"""
_MOST_REPEATED = 4
"""Maximum number of accepted tokens that are recomputed as part of the next speculative step after a rollback.

More tokens get a separate step. Merged tokens must be recomputed again after each further rejection, and on a CPU four
tokens take about as long as a separate step.
"""
_PARALLEL_DRAFTS = 3
"""The draft tokens of each of several sessions. Rows of a batch need equally many, so few would gain from more."""


@dataclass(frozen=True, slots=True)
class _Verification:
    """A speculative step whose draft tokens can still be dropped."""

    control: StepControl
    before: StateSnapshot | None
    """The recurrent states before the step, saved in RAM. None if `pin_window` preserves them on the device."""
    tokens: Array
    """The tokens that have run since the snapshot was taken or the cache was pinned."""
    hidden: Array | None

    def without(self, count: int) -> _Verification:
        hidden = None if self.hidden is None else self.hidden[:, :-count]
        return replace(self, tokens=self.tokens[:, :-count], hidden=hidden)


class LlamaStage(PipelineStage):
    """Runs the layers of one seat on llama.cpp, with NumPy arrays as inputs and outputs."""

    def __init__(self, layers: LayerRange, load: LoadSeat, files_pending: Callable[[], bool] = lambda: False) -> None:
        placement, traits = load.placement, CacheTraits.of(layers)
        self._layers, self._traits, self.chunk_tokens = layers, traits, load.chunk_tokens
        self._kv_format: KvFormat = placement.kv_format
        self._files_pending = files_pending
        seat = placement.seats[load.seat_index]
        self._expert_cache_bytes = seat.offload.expert_cache_bytes
        # With layers or experts on the CPU, `llama_decode` returns only when the step is almost finished.
        self.is_asynchronous = self.queues_chunks = seat.offload.uses_only_gpus(seat.layers)
        self._ahead: tuple[list[tuple[int, int, int]], Array] | None = None
        """The rows and the results of the decode step that `prepare_ahead` has submitted."""
        self.set_vision(load)
        self._running: dict[int, KvSequence] = {}
        self._verification: _Verification | None = None
        self._accepted: _Verification | None = None
        """Accepted tokens that a rollback removed from the session's cache. The next `forward` recomputes them."""
        self._peak_bytes = 0
        self.vocab_size, self.sampler = layers.vocab_size, LlamaSampler()
        self.inputs = (Activations(("batch", "length", layers.input_width)),) if layers.input_width else ()
        self.outputs = (Activations(("batch", "length", layers.output_width)),) if layers.output_width else ()
        self.can_batch, self.can_speculate = traits.shares_pool, True
        self.is_truncatable, self.needs_snapshots = traits.is_truncatable, not traits.is_truncatable
        rows, context_tokens = placement.slots, placement.slot_tokens
        super().__init__(max_rows=rows, max_tokens=max_step_tokens(load), context_tokens=context_tokens)
        context = Context(layers, self._size(rows, context_tokens), is_lazy=True)
        self._table = SequenceTable(context, self._sessions.make_room_beside_pool, self._sessions.forget)
        self._measure_cache()
        self.set_drafting(load)

    # --- memory ---------------------------------------------------------------------------------

    @property
    def cache_bytes(self) -> int:
        return sum(self._bytes_at(cache.length) for cache in self._running.values())

    @property
    def batched_rows(self) -> int:
        return len(self._running)

    def read_memory(self) -> MemoryReading:
        saved = self._table.spilled or (self._verification.before if self._verification else None)
        active = self._layers.weight_bytes + self._table.context.buffer_bytes + self.sessions.size_bytes
        active += saved.size_bytes if saved else 0
        active += self.draft.size_bytes if isinstance(self.draft, LlamaDraftModel) else 0
        active += self.mtp.size_bytes if isinstance(self.mtp, LlamaMtpHead) else 0
        active += self.vision.size_bytes if isinstance(self.vision, MtmdEncoder) else 0
        self._peak_bytes = max(self._peak_bytes, active)
        return MemoryReading(active, 0, resident_bytes(), self._peak_bytes)

    def drop_draft(self) -> None:
        if isinstance(self.draft, LlamaDraftModel):
            self.draft.close()
        self.draft = None

    def drop_mtp(self) -> None:
        """Close the MTP head. Its weights stay loaded, because llama.cpp frees only whole models."""
        if isinstance(self.mtp, LlamaMtpHead):
            self.mtp.close()
        self.mtp = None

    def set_vision(self, load: LoadSeat) -> None:
        """Create or close the vision encoder, as the placement requires. Call this before `resize`."""
        directory, self._takes_images = Path(load.model_path), load.placement.vision
        projector = Projector.stored_in(directory) if self._takes_images else None
        self._bidirectional_tokens = projector.bidirectional_tokens if projector else 0
        if not self._takes_images:
            if isinstance(self.vision, MtmdEncoder):
                self.vision.close()
            self.vision = None
        elif self._layers.is_first and self.vision is None:
            offload = load.placement.seats[load.seat_index].offload
            self.vision = MtmdEncoder(directory, self._layers, offload, self._files_pending)

    def set_drafting(self, load: LoadSeat) -> None:
        """Let several sessions draft at once if all stages compute only on GPUs, which have arithmetic to spare."""
        placement, traits = load.placement, self._traits
        is_all_on_gpus = all(
            placement.engine_of(each) == LLAMA_ENGINE and each.offload.uses_only_gpus(each.layers)
            for each in placement.seats
        )
        is_suited = traits.shares_pool and (traits.is_truncatable or self._table.context.replays_rows)
        self.parallel_drafts = _PARALLEL_DRAFTS * (is_all_on_gpus and is_suited)

    def set_kv_format(self, kv_format: KvFormat) -> None:
        """Set the KV format for the next `resize`. A change drops the prefix cache, which cannot be converted."""
        if kv_format != self._kv_format:
            self.clear()
            self._kv_format = kv_format

    def resize(self, max_rows: int, context_tokens: int) -> None:
        if isinstance(self.draft, LlamaDraftModel):
            self.draft.resize(self._draft_tokens or context_tokens, self._kv_format)
        before, size = self._table.context.size, self._size(max_rows, context_tokens)
        if size == before:
            return
        self.sessions.evict_to_fit()
        growth_bytes = max(0, self._bytes_at(size.cells) - self._bytes_at(before.cells))
        make = partial(Context, self._layers, size, is_lazy=True)
        self._table.replace_context(make, (available_bytes() - growth_bytes) // 2)
        for kept in self.sessions.entries:
            if not self._table.fits(kept.caches):
                self.sessions.forget(kept.caches)
        if size.kv_format != before.kv_format:
            self._measure_cache()
        self._sessions.bytes_beside_pool = host_cache_bytes(self._bytes_at(size.cells))

    def _size(self, max_rows: int, context_tokens: int) -> ContextSize:
        traits = self._traits
        is_listed = self._layers.header.architecture in profile_of(LLAMA_ENGINE).rolling_back
        has_spare_id = traits.shares_pool and not traits.is_truncatable
        sequences = max_rows + CACHED_SEQUENCES * traits.is_truncatable if traits.shares_pool else 1
        return ContextSize(
            cells=max_rows * context_tokens,
            sequences=min(sequences, MOST_SEQUENCES - has_spare_id),
            step_tokens=max(self.chunk_tokens, RECORDED_TOKENS, self._bidirectional_tokens),
            logit_rows=RECORDED_TOKENS,
            kv_format=self._kv_format,
            has_spare_id=has_spare_id,
            takes_images=self._takes_images,
            expert_cache_bytes=self._expert_cache_bytes,
            replays=self._layers.gpus > 0 and is_listed and not traits.window_tokens,
        )

    def _measure_cache(self) -> None:
        """Find the sizes and the layout of the KV cache by running two tokens. The sizes are sums over all layers."""
        cache, context = KvSequence(self._table), self._table.context
        sizes: list[tuple[int, int]] = []
        for _ in range(min(SAMPLE_TOKENS, context.size.cells)):
            self._table.run([cache], *self._dummy_input(1), "last")
            assert cache.seq_id is not None
            sizes.append((context.saved_bytes(cache.seq_id), context.saved_bytes(cache.seq_id, only_state=True)))
        self._codec = BlockCodec.detect(cache)
        self.block_format = self._codec.format if self._codec else ""
        cache.shorten(0)
        (whole, state), (longer_whole, longer_state) = sizes[0], sizes[-1]
        window_bytes = longer_state - state
        self.cache_sizes = [
            CacheSize(longer_whole - whole - window_bytes, state_bytes=(state - window_bytes) * self._traits.has_state),
            CacheSize(window_bytes, self._traits.window_tokens),
        ]
        self._sessions.bytes_beside_pool = host_cache_bytes(self._bytes_at(context.size.cells))

    def _bytes_at(self, length: int) -> int:
        """Return the size of a KV cache of `length` tokens."""
        sizes = self.cache_sizes
        return sum(each.state_bytes + each.token_bytes * min(length, each.window_tokens or length) for each in sizes)

    # --- steps ----------------------------------------------------------------------------------

    def warm_up(self, tokens: int) -> None:
        cache = KvSequence(self._table)
        self._table.run([cache], *self._dummy_input(min(tokens, self._table.context.size.cells)), "last")
        self.wait()
        cache.shorten(0)

    def wait(self) -> None:
        self._table.context.wait()

    def take_device_seconds(self) -> float:
        return self._table.context.take_device_seconds()

    def prepare_ahead(self, control: StepControl) -> Callable[[Array], None] | None:
        sessions = [number for number, _, _ in control.rows]
        caches = [self._running[number] for number in sessions]
        if (run := self._table.prepare_decode(caches, self._images(sessions))) is None:
            return None
        rows = [(number, position + 1, 1) for number, position, _ in control.rows]

        def submit(tokens: list[int]) -> None:
            self._ahead = rows, run(tokens)

        return submit

    def forward(self, control: StepControl, tokens: Array, carried: Sequence[Array]) -> Any:
        if self._ahead:
            (rows, results), self._ahead = self._ahead, None
            if list(control.rows) != rows:
                raise ProtocolError(f"rows {control.rows}", expected=f"{rows}, which were submitted ahead")
            self._feed_head(control, slice(None))
            return results
        accepted, self._accepted = self._accepted, None
        repeated = accepted.tokens.shape[1] if accepted else 0
        caches = [self._cache_of(number, position - repeated) for number, position, _ in control.rows]
        if len(set(caches)) < len(caches):
            raise ProtocolError(f"rows {control.rows}", expected="one for each session")
        hidden = carried[0] if carried else None
        if self._verification and self._verification.control.cache == control.cache:
            self._confirm()
        if any(count != tokens.shape[1] for _, _, count in control.rows):
            return self._run_padded(control, caches, tokens, hidden)
        if accepted:
            tokens = np.concatenate((accepted.tokens, tokens), axis=1)
            hidden = None if accepted.hidden is None or hidden is None else np.concatenate((accepted.hidden, hidden), 1)
        count, images = tokens.shape[1], self._images(row[0] for row in control.rows)
        if control.has_draft_tokens and tokens.size > RECORDED_TOKENS:
            raise ProtocolError(f"a speculative step of {tokens.size} tokens", expected=f"at most {RECORDED_TOKENS}")
        if control.has_draft_tokens and self._table.context.replays:
            results = self._table.verify(caches, tokens, hidden, images)
        else:
            if control.has_draft_tokens:
                self._begin_verification(_Verification(control, accepted.before if accepted else None, tokens, hidden))
            logits = "all" if control.needs_all_logits else "last" if control.samples else "none"
            results = self._table.run(caches, tokens, hidden, logits, images)
        own = slice(repeated, count)
        self._feed_head(control, own)
        if self.outputs:
            return (results[:, own],)
        if control.has_draft_tokens and len(caches) == 1:
            return results[own]
        return results if control.needs_logits else None

    def _feed_head(self, control: StepControl, tokens: slice) -> None:
        context = self._table.context
        if control.feeds_head and isinstance(self.mtp, LlamaMtpHead) and context.final_states is not None:
            sessions = [number for number, _, _ in control.rows]
            self.mtp.take(sessions, context.final_states[:, tokens], self._running.keys(), context.thread_count)

    def _run_padded(
        self, control: StepControl, caches: Sequence[KvSequence], tokens: Array, hidden: Array | None
    ) -> Any:
        """Prefill rows of different lengths without computing their padding."""
        if control.samples:
            raise ProtocolError(f"rows {control.rows} in a step that samples", expected="no padding")
        sessions, counts = [row[0] for row in control.rows], np.array([row[2] for row in control.rows])
        if not (self._traits.has_state or self._images(sessions)):
            outputs = self._table.run(caches, tokens, hidden, "none", counts=counts.tolist())
            return (outputs,) if self.outputs else None
        outputs = np.zeros((*tokens.shape, self._layers.output_width), np.float32)
        done = np.zeros_like(counts)
        while (left := counts - done).any():
            # Recurrent layers take only rows of equal length. Choosing the length that covers the most tokens needs far
            # fewer graphs than there are rows.
            length = max(left.tolist(), key=lambda each, left=left: each * (left >= each).sum())
            rows: Array = np.flatnonzero(left >= length)
            part = rows[:, None], done[rows, None] + np.arange(length)
            own, images = None if hidden is None else hidden[part], self._images(sessions[row] for row in rows)
            results = self._table.run([caches[row] for row in rows], tokens[part], own, "none", images)
            if self.outputs:
                outputs[part] = results
            done[rows] += length
        return (outputs,) if self.outputs else None

    def _images(self, sessions: Iterable[int]) -> ImageBatch | None:
        by_row = [self.images_of(session) for session in sessions]
        return ImageBatch(by_row, self.image_features) if any(by_row) else None

    def _cache_of(self, session: int, position: int) -> KvSequence:
        if self._sessions.running(session) is None:
            raise ProtocolError(f"a step of session {session}", expected="one that has started")
        cache = self._running.get(session) or self._running.setdefault(session, self.new_cache())
        cache.is_attached = True
        if cache.length != position:
            raise ProtocolError(f"session {session} at {position} tokens", expected=str(cache.length))
        return cache

    def _dummy_input(self, length: int) -> tuple[Array, Array | None]:
        hidden = np.ones((1, length, self._layers.input_width), np.float32) if self.inputs else None
        return np.zeros((1, length), np.int32), hidden

    # --- rollback -------------------------------------------------------------------------------

    def _begin_verification(self, step: _Verification) -> None:
        if self.is_truncatable:
            return
        (session, _, _), *others = step.control.rows
        if others:
            raise ProtocolError(f"draft tokens in the rows {step.control.rows}", expected="them in one row")
        self._confirm()
        cache = self._running[session]
        self._table.prepare([cache], 0)
        if self._traits.shares_pool:
            self._table.pin_window(cache)
            step = replace(step, before=None)
        elif step.before is None:
            step = replace(step, before=self._table.snapshot(cache))
        # Copy the inputs, because they may lie in a receive buffer that the next frame overwrites.
        hidden = None if step.hidden is None else step.hidden.copy()
        self._verification = replace(step, tokens=step.tokens.copy(), hidden=hidden)

    def _confirm(self) -> None:
        self._verification = None
        self._table.pin_window(None)

    def _drop_drafts(self, session: int, count: int, lengths: dict[int, int]) -> None:
        """Drop the last `count` tokens of a step that `SequenceTable.verify` has run."""
        cache = self._running.get(session)
        if cache is None or not 0 < count < len(self._table.verified.get(cache, ())):
            raise ProtocolError(
                f"a rollback of {count} tokens", expected="it directly after a step with so many drafts"
            )
        self._table.go_back(cache, cache.length - count)
        if session in lengths:
            lengths[session] -= count

    def _roll_back(self, count: int, lengths: dict[int, int], following: StepControl | None = None) -> None:
        """Drop the last `count` tokens of the latest speculative step. `following` is the step that runs next."""
        step = self._verification
        assert step is not None
        ((session, position, length),) = step.control.rows
        if not 0 < count < length or session not in self._running:
            raise ProtocolError(f"a rollback of {count} tokens", expected=f"1 to {length - 1} of a running session")
        cache, end, accepted = self._running[session], position + length - count, step.without(count)
        if step.before:
            step.before.restore(cache)
        elif self._traits.has_state:
            self._table.restore_pinned()
        else:
            self._table.go_back(cache, end)
        if cache.length < end:
            if following and _can_take(following, session, end, accepted.tokens.shape[1]):
                self._accepted = accepted
            else:
                self._table.run([cache], accepted.tokens, accepted.hidden, "none", self._images([session]))
        self._confirm()
        if session in lengths:
            lengths[session] -= count

    # --- arrays ---------------------------------------------------------------------------------

    def token_array(self, rows: Sequence[Sequence[int]]) -> Array:
        return np.array(rows, np.int32)

    def to_tensors(self, arrays: Sequence[Array], encoding: ActivationEncoding = "exact") -> tuple[Tensor, ...]:
        return to_tensors([np.asarray(each) for each in arrays], encoding)

    def from_tensors(self, tensors: Sequence[Tensor]) -> Sequence[Array]:
        return from_tensors(tensors)

    # --- KV caches ------------------------------------------------------------------------------

    def new_cache(self) -> KvSequence:
        return KvSequence(self._table)

    def attach(self, session: int, cache: KvSequence, length: int, batch: int) -> None:
        del batch
        cache.shorten(length)
        cache.is_attached, self._running[session] = True, cache
        if length:
            self._table.prepare([cache], 0)

    def truncate(self, session: int, length: int) -> None:
        self._running[session].shorten(length)

    def detach(self, control: StepControl, lengths: dict[int, int], keep: Collection[int]) -> Mapping[int, KvSequence]:
        for operation in () if self.is_truncatable else control.operations:
            step = self._verification
            is_affected = step is not None and step.control.cache in (operation.cache, *operation.sources)
            if operation.kind == "trim" and self._table.context.replays:
                self._drop_drafts(operation.session or 0, sum(operation.rows), lengths)
            elif operation.kind == "trim":
                if not is_affected or len(operation.rows) != 1:
                    raise ProtocolError("a rollback", expected="it directly after a speculative step of one session")
                self._roll_back(operation.rows[0], lengths, control)
            elif is_affected:
                self._confirm()
        return self._detach({number: lengths[number] for number in keep}, control.ended)

    def detach_all(self, lengths: Mapping[int, int]) -> Mapping[int, KvSequence]:
        lengths = dict(lengths)
        step = self._verification
        if step and lengths:
            self._roll_back(step.control.rows[0][2] - 1, lengths)
        for session, cache in self._running.items():
            if session in lengths and cache in self._table.verified:
                self._drop_drafts(session, len(self._table.verified[cache]) - 1, lengths)
        self._confirm()
        self._accepted = self._ahead = None
        return self._detach(lengths, list(self._running))

    def _detach(self, kept_lengths: Mapping[int, int], sessions: Sequence[int]) -> dict[int, KvSequence]:
        kept: dict[int, KvSequence] = {}
        for number in sessions:
            if (cache := self._running.pop(number, None)) is not None:
                cache.is_attached = False
                if kept_lengths.get(number) == cache.length > 0:
                    self._table.confirm([cache])
                    kept[number] = cache
                else:
                    cache.shorten(0)
        return kept

    def take_snapshot(self, session: int, length: int) -> StateSnapshot:
        del length
        return self._table.snapshot(self._running[session])

    def restore_snapshot(self, session: int, snapshot: StateSnapshot) -> None:
        snapshot.restore(self._running[session])

    def export_block(self, source: KvSequence | int, length: int, end: int, *, with_state: bool) -> list[Pieces] | None:
        cache = self._running.get(source) if isinstance(source, int) else source
        if self._codec is None or cache is None or not 0 < end <= length <= cache.length:
            return None
        return (
            None if with_state and end < cache.length else self._codec.export_block(cache, end, with_state=with_state)
        )

    def exporting(self, tokens: int, end: int) -> AbstractContextManager[None]:
        return self._codec.reading_ahead(tokens, end) if self._codec else nullcontext()

    def prefill_layers(self, layers: range, tokens: int) -> LlamaLayerPrefill:
        del tokens  # No reservation is needed: the prefix cache is evicted as cells are needed.
        assert self._codec is not None
        return LlamaLayerPrefill(self._table, self._codec, layers)

    def import_blocks(self, blocks: Iterable[KvBlock]) -> KvSequence:
        if self._codec is None:
            raise ProtocolError("blocks of KV cache", expected="none for this model")
        cache = self.new_cache()
        try:
            self._codec.import_blocks(cache, blocks)
        except BaseException:
            cache.shorten(0)
            raise
        return cache


def _can_take(control: StepControl, session: int, position: int, repeated: int) -> bool:
    """Whether the step continues only `session`, and can also recompute its last `repeated` tokens."""
    if not control.samples or control.parts or [row[:2] for row in control.rows] != [(session, position)]:
        return False
    return not control.has_draft_tokens or repeated <= min(_MOST_REPEATED, 1 + MOST_GUESSED - control.rows[0][2])
