"""The MLX half of a stage: it runs the layers on mlx-lm's caches. `pipeline.stage` has the engine-independent half.

Sessions that decode together share one padded batch cache (`engine.mlx.caches.kv_cache`). A decode step runs in one of four ways:

    CPU   a captured graph (`captured_steps`), a graph that was built ahead (`next_step`), or a new graph
    GPU   submitted without waiting, perhaps before the scheduler has issued it (`gpu_steps`)
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import mlx.core as mx
from mlx_lm.models.cache import (
    ArraysCache,
    BatchKVCache,
    BatchRotatingKVCache,
    CacheList,
    ChunkedKVCache,
    KVCache,
    RotatingKVCache,
)

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.engine.interface.arrays import MemoryReading
from meshinfer.engine.interface.caches import CacheSize
from meshinfer.engine.mlx.caches.cache_entry import Entry, cut_entry
from meshinfer.engine.mlx.caches.cache_parts import is_truncatable
from meshinfer.engine.mlx.caches.kv_cache import CacheTable
from meshinfer.engine.mlx.caches.kv_export import (
    Layout,
    block_format_of,
    export_payloads,
    import_chain,
    layout_of,
    lazily_filled,
)
from meshinfer.engine.mlx.caches.kv_format import narrow
from meshinfer.engine.mlx.caches.snapshots import MlxSnapshot, needs_snapshots, take_snapshot
from meshinfer.engine.mlx.cpu.fallbacks import FallbackLog
from meshinfer.engine.mlx.distributed.activations import decode_activations, encode_activations
from meshinfer.engine.mlx.distributed.all_reduce import MlxSums, open_mlx_sums
from meshinfer.engine.mlx.distributed.buffers import from_bytes, spec_of, to_bytes
from meshinfer.engine.mlx.distributed.tensor_group import Exchange
from meshinfer.engine.mlx.drafting.draft_model import DraftModel
from meshinfer.engine.mlx.drafting.mtp_head import MlxMtpHead
from meshinfer.engine.mlx.experts.expert_cache import without_reads
from meshinfer.engine.mlx.loading.loader import LoadedSeat
from meshinfer.engine.mlx.machine.memory import read_memory, reporting_out_of_memory
from meshinfer.engine.mlx.machine.platform import uses_gpu_path
from meshinfer.engine.mlx.sampling import MlxSampler
from meshinfer.engine.mlx.steps.captured_steps import CapturedSteps
from meshinfer.engine.mlx.steps.gpu_steps import GpuSteps
from meshinfer.engine.mlx.steps.layer_prefill import MlxLayerPrefill
from meshinfer.engine.mlx.steps.next_step import NextStep
from meshinfer.engine.mlx.steps.step_images import StepImages
from meshinfer.engine.mlx.vlm.caches import WrappedCache
from meshinfer.engine.mlx.vlm.model import BaseVlmModel
from meshinfer.pipeline.connections.all_reduce import RankExchange
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.stage import PipelineStage
from meshinfer.prefix_cache.blocks import KvBlock
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.kv_format import KvFormat, largest_format
from meshinfer.topology.placement import ChannelKind
from meshinfer.wire.frames import Tensor
from meshinfer.wire.steps import StepControl

_STEPS_PER_CLEARING = 512
"""Decode steps between two releases of MLX's freed buffers, as in mlx-lm. Each release costs new allocations afterwards."""


class MlxStage(PipelineStage):
    """A stage of the loaded layers of `seat`. It runs steps on the thread that loaded them."""

    def __init__(
        self, seat: LoadedSeat, *, max_rows: int, max_tokens: int, context_tokens: int, model_name: str = ""
    ) -> None:
        self.stage = stage = seat.stage
        self.vocab_size = seat.vocab_size
        self.experts = seat.experts
        """The cache of experts that are read from disk, or None if all experts are in memory.

        With such a cache, each layer waits for its router's result, so steps cannot be captured, built ahead or
        submitted ahead.
        """
        self.sampler = MlxSampler()
        self.leads, self.is_rank = seat.leads, seat.group is not None
        self.needs_snapshots = any(map(needs_snapshots, stage.make_cache()))
        self.block_format = block_format_of(stage)
        self.can_batch = stage.structure.batches
        self.can_speculate = stage.recurrences is not None
        self.is_truncatable = is_truncatable(stage.make_cache())
        carried = stage.structure.carried_arrays
        self.inputs = carried[stage.start]
        self.outputs = () if stage.is_last else carried[stage.end]
        super().__init__(max_rows=max_rows, max_tokens=max_tokens, context_tokens=context_tokens)
        self.caches = CacheTable(stage, max_rows)
        self.group = seat.group
        """The tensor group of this stage, or None. Every rank runs the same steps on its own part of the caches."""
        self._without_all_reduce = seat.group.disconnected if seat.group else nullcontext
        """A context that disables all-reduce, for rollbacks and other layer calls outside a step."""
        self._layout: Layout = ()
        """The cache layout that imported KV blocks must match. Empty until the first import."""
        self._steps = 0
        self._is_in_step = False
        """True while the layers run. It stays true if a lost rank interrupts the step."""
        self._decodes: dict[int, list[int]] = {}
        """Maps the id of each recently decoded batch to its sessions, least recent batch first.

        Micro-batches run round-robin, so the first entry predicts the next step. The map is cleared whenever the
        batches change.
        """
        self._next: NextStep | None = None
        """The next decode step, built ahead of its input. While it is set, its caches hold lazy results."""
        self._gpu = GpuSteps(stage, has_results=self.leads, is_rank=seat.group is not None) if uses_gpu_path() else None
        """Submits steps to the GPU. None on the CPU path."""
        self.is_asynchronous = self._gpu is not None and seat.group is None and not self.experts
        # Whether to build the next step's graph in advance. A tensor group cannot, because its all-reduces run while
        # the graph is built. Nor can mlx-vlm models, because their caches cannot be restored in place.
        self._builds_ahead = self._gpu is None and seat.group is None and not isinstance(stage.model, BaseVlmModel)
        self._captured = CapturedSteps(stage, has_results=self.leads)
        if self.experts:
            self._builds_ahead = False
            self._captured.disable()
        self._fallbacks = FallbackLog(model_name or seat.model_type)

    @property
    def cache_bytes(self) -> int:
        return self.caches.size_bytes

    @property
    def batched_rows(self) -> int:
        return self.caches.rows

    def read_memory(self) -> MemoryReading:
        return read_memory()

    def token_array(self, rows: Sequence[Sequence[int]]) -> mx.array:
        return mx.array([list(row) for row in rows], mx.int32)

    def to_tensors(self, arrays: Sequence[mx.array], encoding: ActivationEncoding = "exact") -> tuple[Tensor, ...]:
        return as_tensors(encode_activations(arrays, encoding))

    def from_tensors(self, tensors: Sequence[Tensor]) -> tuple[mx.array, ...]:
        return decode_activations([from_bytes(t.spec, t.data) for t in tensors])

    def release_buffers(self) -> None:
        mx.clear_cache()

    def least_of_ranks(self, value: int) -> int:
        return value if self.group is None else self.group.least([value])[0]

    def set_exchange(self, exchange: Exchange | None) -> None:
        if self.group is not None:
            self.group.exchange, self.group.mlx_group = exchange, None

    def open_channel(
        self,
        kind: ChannelKind,
        rank: int,
        others: Sequence[Channel],
        exchange: RankExchange,
        progress: RunnerCounters,
        check: Callable[[], None],
    ) -> MlxSums:
        opened = open_mlx_sums(kind, rank, others, exchange, progress, check)
        if self.group is not None:
            self.group.mlx_group = opened.group
        return opened

    def resize(self, max_rows: int, context_tokens: int) -> None:
        self.caches = CacheTable(self.stage, max_rows)
        if isinstance(self.draft, DraftModel):
            self.draft.set_limit(self._draft_tokens or context_tokens)

    def set_kv_format(self, kv_format: KvFormat) -> None:
        """Switch to an epoch's KV format while no session runs.

        The prefix cache is converted if the new format is smaller, and dropped otherwise.
        """
        if kv_format == self.stage.kv_format:
            return
        if largest_format((kv_format, self.stage.kv_format)) == kv_format:
            self.clear()
        narrowed: dict[Any, MlxSnapshot] = {}  # convert each snapshot once, as entries share them
        for kept in self.sessions.entries:
            narrow(kept.caches.distinct, kv_format)
            for each in {*kept.snapshots.values()} - narrowed.keys():
                narrowed[each] = _narrowed(each, kv_format)
            kept.snapshots = {position: narrowed[each] for position, each in kept.snapshots.items()}
        self.stage.kv_format, self._layout, self.cache_sizes = kv_format, (), []
        self.block_format = block_format_of(self.stage)
        if isinstance(self.draft, DraftModel):
            self.draft.set_kv_format(kv_format)

    def warm_up(self, tokens: int) -> None:
        entry = self.new_cache()
        with without_reads(self.experts):
            self.stage.warm_up(tokens, entry.full())
        self._measure(entry.full())
        del entry
        mx.clear_cache()

    # --- KV caches ------------------------------------------------------------------------------

    def new_cache(self) -> Entry:
        return self.caches.fresh()

    def attach(self, session: int, cache: Entry, length: int, batch: int) -> None:
        self._take_next()
        cut_entry(cache, length, self.caches.fresh)
        self.caches.adopt(batch, cache, session)

    def truncate(self, session: int, length: int) -> None:
        self.caches.cut(self.batches().get(session, 0), length)

    def detach(self, control: StepControl, lengths: dict[int, int], keep: Collection[int]) -> dict[int, Entry]:
        if control.operations:
            self._forget_decodes({number for each in control.operations for number in (each.cache, *each.sources)})
        with self._without_all_reduce():
            return self.caches.apply(control.operations, lengths, keep)

    def detach_all(self, lengths: Mapping[int, int]) -> dict[int, Entry]:
        self._forget_decodes()
        # Discard all caches if none is wanted, or if an interrupted step has updated only some layers.
        if self._is_in_step or not lengths:
            self._is_in_step = False
            self.caches.clear()
        with self._without_all_reduce():
            return self.caches.take_apart(lengths)

    def take_snapshot(self, session: int, length: int) -> MlxSnapshot:
        entry = self.caches.of_session(session)
        return take_snapshot(entry, length, entry.sessions.index(session))

    def restore_snapshot(self, session: int, snapshot: MlxSnapshot) -> None:
        snapshot.restore(self.caches.single(self.batches().get(session, 0), session))

    def export_block(self, source: Entry | int, length: int, end: int, *, with_state: bool) -> list[bytes] | None:
        assert end == length if with_state else end <= length
        if not self.block_format:
            return None
        if isinstance(source, Entry):
            entry, row = source, 0
        elif self._is_in_step or source not in self.batches():
            return None
        else:
            self._take_next()  # undo any step built ahead: its lazy caches depend on a future input
            entry = self.caches.of_session(source)
            row = entry.sessions.index(source)
        with reporting_out_of_memory():
            return export_payloads(self.stage, entry, row, length, end, with_state=with_state)

    def import_blocks(self, blocks: Iterable[KvBlock]) -> Entry:
        if not self._layout:
            with self._without_all_reduce(), without_reads(self.experts):
                example = lazily_filled(self.stage)
            self._layout = layout_of(example)
            self._measure(example.full())
        entry = self.new_cache()
        with reporting_out_of_memory():
            import_chain(self.stage, entry, blocks, self._layout)
        mx.clear_cache()
        return entry

    def prefill_layers(self, layers: range, tokens: int) -> MlxLayerPrefill:
        # A standby runner has run no step, so its cache sizes may not have been measured yet.
        self._count_cache_sizes()
        self.sessions.evict_to_fit(further_bytes=self.sessions.cache_bytes(tokens))
        return MlxLayerPrefill(self, layers)

    def batches(self) -> dict[int, int]:
        return self.caches.caches_by_session()

    def _forget_decodes(self, batches: Collection[int] | None = None) -> None:
        """Discard the prebuilt decode step, and the captured steps of `batches` (None: all), which are about to change."""
        self._take_next()
        self._decodes.clear()
        if batches is None:
            self._captured.clear()
        for batch in batches or ():
            self._captured.drop(batch)

    # --- steps ----------------------------------------------------------------------------------

    def forward(self, control: StepControl, tokens: mx.array, carried: Sequence[mx.array]) -> Any:
        """Run a step. The CPU path blocks until the result is computed; the GPU path blocks only when it is read."""
        counts = [count for _, _, count in control.rows]
        with self.caches.padded(control.cache, counts, tokens.shape[1]), self._fallbacks.step():
            outputs = self._forward(control, tokens, carried)
        return self.mtp.split(control, tokens.shape[1], outputs) if isinstance(self.mtp, MlxMtpHead) else outputs

    def _forward(self, control: StepControl, tokens: mx.array, carried: Sequence[mx.array]) -> Any:
        prepared = self._take_next(control)
        if control.parts:
            return self._run_resumed(control, tokens, carried)
        numbers, length = [number for number, _, _ in control.rows], tokens.shape[1]
        cache = self.caches.cache_for(control.cache, numbers)
        self._is_in_step = True
        try:
            with self.caches.stepping(control.cache, length - 1 if control.samples else 0):
                if self._gpu is None:
                    outputs = self._run_layers(control, tokens, carried, cache, prepared)
                else:
                    outputs = self._submit(self._gpu, control, tokens, carried)
        except BadInput as error:
            self._is_in_step = False
            raise ProtocolError(str(error)) from error
        self._is_in_step = False
        self.caches.ran(control.cache, numbers)
        self._decodes.pop(control.cache, None)
        if control.samples:
            self._decodes[control.cache] = numbers
        self._measure(cache)
        self._steps += 1
        if not control.samples or self._steps % _STEPS_PER_CLEARING == 0:
            mx.clear_cache()
        return outputs

    def _run_resumed(self, control: StepControl, tokens: mx.array, carried: Sequence[mx.array]) -> Any:
        """Run a step of a session that has not joined a batch yet."""
        ((number, position, count),) = control.rows
        entry = self.caches.single(control.cache, number)
        if entry.length != position:
            raise ProtocolError(f"session {number} computes from {position}", expected=f"from {entry.length}")
        self._is_in_step = True
        outputs = self._evaluate(control, tokens, carried, entry.full(), self._images(control, tokens))
        self._is_in_step = False
        entry.length += count
        self._measure(entry.full())
        return outputs

    def _measure(self, cache: Any) -> None:
        """Set `cache_sizes` after the warm-up or the first step.

        The sizes include the dummy (shadow) caches, because the prefix cache counts those too.
        """
        if not self.cache_sizes:
            self.cache_sizes = [size for own in {id(own): own for own in cache}.values() for size in _sizes(own)]

    def _submit(self, gpu: GpuSteps, control: StepControl, tokens: mx.array, carried: Sequence[mx.array]) -> Any:
        """Submit a step to the GPU, or return its logits if it was already submitted ahead."""
        entry = self.caches.batch(control.cache)
        if not control.samples:
            entry.rewind()
        logits = entry.take_ahead(tokens)
        if logits is not None:
            return logits
        return gpu.submit(control, tokens, carried, entry.full(), self._images(control, tokens))

    def _images(self, control: StepControl, tokens: mx.array) -> StepImages | None:
        images = [self.images_of(number) for number, _, _ in control.rows]
        features = self.image_features if self.stage.is_first and self.leads else None
        return StepImages.of_step(images, control.rows, tokens.shape[1], features, self.group)

    def _decode_images(self, sessions: Iterable[int]) -> StepImages | None:
        return StepImages.of_decode([self.images_of(number) for number in sessions])

    def prepare_ahead(self, control: StepControl) -> Callable[[mx.array], None] | None:
        """The step needs memory for a second copy of any recurrent states, so that it can be undone."""
        gpu, entry = self._gpu, self.caches.batch(control.cache)
        if gpu is None or not entry.can_run_ahead:
            return None
        if entry.state_bytes and not self.sessions.make_room(self.caches.state_bytes):
            return None
        images = self._decode_images(number for number, _, _ in control.rows)

        def submit(tokens: mx.array) -> None:
            self._is_in_step = True
            gpu.submit_ahead(control, tokens, entry, images)
            self._is_in_step = False

        return submit

    def _run_layers(
        self, control: StepControl, tokens: mx.array, carried: Sequence[mx.array], cache: Any, prepared: NextStep | None
    ) -> Any:
        """Compute a step: by a captured graph, by one that was built ahead, or by a new one."""
        images = self._images(control, tokens)
        if not control.samples or tokens.shape[1] > 1:
            self._captured.drop(control.cache)
        elif (results := self._captured.run(control.cache, tokens, carried, cache, images)) is not None:
            return results if self.leads else None
        if prepared:
            if prepared.fill(tokens, carried):
                mx.eval(prepared.outputs, prepared.state)
                return prepared.outputs
            prepared.undo()
            self._builds_ahead = False
        return self._evaluate(control, tokens, carried, cache, images)

    def _evaluate(
        self, control: StepControl, tokens: mx.array, carried: Sequence[mx.array], cache: Any, images: StepImages | None
    ) -> Any:
        outputs: Any = self.stage(tokens, carried, cache, images=images)
        # Drop unneeded logits, such as a prefill chunk's, before evaluation. MLX then skips the LM head, the largest
        # matrix.
        if not self.leads or (self.stage.is_last and not control.needs_logits):
            outputs = None
        elif self.stage.is_last:
            outputs = outputs[:, -1, :] if control.parts or tokens.shape[1] == 1 else outputs[0]
        mx.eval(outputs, self.stage.state_arrays(cache))
        return outputs

    def build_ahead(self) -> None:
        if self._builds_ahead and self._decodes and not self._next:
            number, sessions = next(iter(self._decodes.items()))
            if not self._captured.can_capture(len(sessions)):
                cache = self.caches.cache_for(number, sessions)
                self._next = NextStep(self.stage, cache, len(sessions), self._decode_images(sessions))

    def _take_next(self, control: StepControl | None = None) -> NextStep | None:
        """Return the step that was built ahead if it matches `control`. Otherwise undo it and return None."""
        following, self._next = self._next, None
        matches = False
        if following and control and control.samples and not (control.operations or control.parts):
            decoded = control.cache, [number for number, _, _ in control.rows]
            matches = not control.has_draft_tokens and next(iter(self._decodes.items())) == decoded
        if following and not matches:
            following.undo()
        return following if matches else None


def as_tensors(arrays: Sequence[mx.array]) -> tuple[Tensor, ...]:
    """Evaluated arrays as the tensors of a frame. Contiguous arrays are not copied."""
    return tuple(Tensor(spec_of(array), to_bytes(array)) for array in arrays)


def _narrowed(snapshot: Any, kv_format: KvFormat) -> MlxSnapshot:
    saved = [part for own in snapshot.parts for part in own if part is not None]
    narrow(saved, kv_format)
    return replace(snapshot, size_bytes=sum(part.nbytes for part in saved))


def _sizes(cache: Any) -> list[CacheSize]:
    if isinstance(cache, CacheList):
        return [size for part in cache.caches for size in _sizes(part)]
    if isinstance(cache, WrappedCache):  # 4 bytes per state element, because recurrent states are float32.
        return [CacheSize(cache.elements.per_token * cache.element_bytes, state_bytes=4 * cache.elements.fixed)]
    if isinstance(cache, ArraysCache):
        return [CacheSize(state_bytes=sum(one.nbytes // one.shape[0] for one in cache.cache if one is not None))]
    kinds = KVCache | BatchKVCache | RotatingKVCache | BatchRotatingKVCache | ChunkedKVCache
    if not isinstance(cache, kinds) or cache.keys is None:
        return []
    arrays: Any = (cache.keys, cache.values)
    per_token = sum(array.shape[1] * array.shape[3] * array.dtype.size for array in arrays)
    return [CacheSize(per_token, getattr(cache, "max_size", 0) or getattr(cache, "chunk_size", 0))]
