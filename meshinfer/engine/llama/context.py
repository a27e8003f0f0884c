"""A llama.cpp context for a range of layers: its size, its memory, and the operations on its sequences.

The KV cache is *unified*: all sequences share one pool of cells, as the sessions of an instance share their KV pool.
With flash attention, a step reads only the cells of its own sequences, so other cached sequences cost no time. The
exceptions are Vulkan, which masks the whole used pool, and q8 on CUDA, which converts it to F16 in each step.
"""

from __future__ import annotations

import ctypes
import re
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any, Self

import numpy as np

from meshinfer.base.errors import MissingExtra
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.engine.interface.arrays import Array
from meshinfer.engine.llama.caches.state_format import State, logged_memories
from meshinfer.engine.llama.graphs.graph_window import GraphWindow
from meshinfer.engine.llama.layer_range import LayerRange
from meshinfer.engine.llama.library import ggml_function, lc, logged_lines
from meshinfer.engine.llama.loading.describe import card_of
from meshinfer.engine.llama.loading.layer_shapes import has_unlike_heads
from meshinfer.engine.llama.machine.threads import DecodeThreads
from meshinfer.engine.llama.machine.tuning import thread_counts
from meshinfer.engine.llama.micro_batches import ImageBatch
from meshinfer.engine.llama.range_context import Logits, RangeContext
from meshinfer.planning.capacity.offload_memory import offload_kv_format
from meshinfer.system.hardware.cpu import waited_seconds
from meshinfer.system.native.c_runtime import set_variables
from meshinfer.topology.kv_format import KvFormat

MOST_SEQUENCES = 255
"""Maximum number of sequences in a context, which is one less than llama.cpp's limit.

The last id is reserved as a scratch sequence. Attention caches accept that id even above `n_seq_max`, and allocate no
memory for it.
"""
_ONE_SEQUENCE = ("deepseek4", "deepseek41", "minimax-m3")
"""Architectures that are limited to one sequence per context, because they cannot share a KV pool.

With several sequences, each would allocate a whole pool, or sparse attention would become dense.
"""
_COMPRESSING = ("deepseek4", "deepseek41")
"""Architectures whose KV compressors have state, although llama.cpp does not report them as recurrent."""
_TYPES = {"f32": lc.GGML_TYPE_F32, "f16": lc.GGML_TYPE_F16, "q8": lc.GGML_TYPE_Q8_0}
_RECURRENT_MEMBER = 3
"""Pointer index of the recurrent cache, `mem_recr`, in `llama_memory_hybrid` and `llama_memory_hybrid_iswa`.

It follows the vtable, `hparams` and `mem_attn`. Check this index for each new version of llama.cpp.
"""
_NEW_CONTEXT = "constructing llama_context"
_BUFFER = re.compile(r"(?:buffer|MoE cache) size = +([\d.]+) MiB")


class _Cell(ctypes.Structure):
    """The first members of `llama_memory_recurrent::mem_cell`. The `tail` of cell n is the cell of sequence n."""

    _fields_ = tuple((name, ctypes.c_int32) for name in ("pos", "src", "src0", "tail"))


class _RecurrentMemory(ctypes.Structure):
    """The first members of `llama_memory_recurrent`. Its C API cannot move a state's position back."""

    _fields_ = (
        ("vtable", ctypes.c_void_p),
        *((name, ctypes.c_uint32) for name in ("head", "size", "used", "n_rs_seq")),
        ("rs_idx", ctypes.c_void_p * 3),
        *((name, ctypes.c_int32) for name in ("n", "rs_z")),
        *((name, ctypes.c_size_t) for name in ("cells", "cells_end")),
    )

    def cell(self, index: int) -> _Cell:
        return _Cell.from_address(self.cells + index * (self.cells_end - self.cells) // self.size)


@dataclass(frozen=True, slots=True)
class CacheTraits:
    """Properties of a model's KV cache, which are the same for every range of its layers."""

    has_state: bool
    window_tokens: int
    """Size of the sliding window, or 0 if the model has none."""
    shares_pool: bool
    """Whether a context can hold several sequences."""

    @classmethod
    def of(cls, layers: LayerRange) -> Self:
        model, architecture = layers.model, layers.header.architecture
        has_state = lc.llama_model_is_recurrent(model) or lc.llama_model_is_hybrid(model)
        return cls(
            has_state or architecture in _COMPRESSING, lc.llama_model_n_swa(model), architecture not in _ONE_SEQUENCE
        )

    @property
    def is_truncatable(self) -> bool:
        return not (self.has_state or self.window_tokens)

    def is_truncatable_at(self, length: int) -> bool:
        return self.is_truncatable or (not self.has_state and length < self.window_tokens)


@dataclass(frozen=True, slots=True)
class ContextSize:
    cells: int
    sequences: int
    step_tokens: int
    """Maximum number of tokens in one llama.cpp batch. Longer steps are split."""
    logit_rows: int
    kv_format: KvFormat
    has_spare_id: bool = False
    """Whether to allocate one extra sequence id.

    The extra sequence preserves sliding windows and recurrent states for a rollback. Recurrent models also use it as
    scratch space.
    """
    takes_images: bool = False
    expert_cache_bytes: int = 0
    """Size of the MoE expert cache (see `Offload`). The cache is empty in a new context."""
    replays: bool = False
    """Whether rejected draft tokens are dropped by a `StateReplay`, if the devices support it."""


class Context:
    """The KV cache and the compute buffers for `layers`. Raises OutOfMemory if they cannot be allocated.

    `is_lazy` is passed to `RangeContext`.
    """

    def __init__(self, layers: LayerRange, size: ContextSize, *, is_lazy: bool = False) -> None:
        self.layers, self.size, self.traits = layers, size, CacheTraits.of(layers)
        # Disable the KV cache's Hadamard rotation if only some layers' head sizes allow it. llama.cpp reads this
        # variable whenever it creates a context.
        set_variables({"LLAMA_ATTN_ROT_DISABLE": str(int(has_unlike_heads(layers.header)))})
        self.kv_format: KvFormat = _usable_format(layers, size.kv_format)
        with logged_lines() as lines:
            parameters = _parameters(size, self.kv_format)
            self._range = RangeContext(
                layers, parameters, takes_images=size.takes_images, is_lazy=is_lazy, replays=size.replays
            )
        # Parse only the last context in the log: earlier contexts only probed the graph.
        first = max(index for index, line in enumerate(lines) if _NEW_CONTEXT in line)
        self.memories = logged_memories(lines[first:])
        self._scratch_id = size.sequences if self.traits.has_state else MOST_SEQUENCES
        self._pointer: Any = self._range.context
        self._memory: Any = lc.llama_get_memory(self._pointer)
        self.most_tokens: int = lc.llama_n_ubatch(self._pointer)
        self.use_variant, self.wait, self._replay = self._range.use_variant, self._range.wait, self._range.replay
        self.replays = self._replay is not None
        self.replays_rows = self._replay is not None and self._replay.takes_rows
        """Whether a step may record the draft tokens of several sequences."""
        self.thread_count = 0
        """Number of threads that the latest step used."""
        self.buffer_bytes = logged_buffer_bytes(lines[first:]) + (self._replay.size_bytes if self._replay else 0)
        """Total size of the KV cache, states, compute buffers, outputs and expert cache, on all devices."""

    def close(self) -> None:
        self._range.close()
        self._pointer = self._memory = None

    def run(
        self,
        seq_ids: Sequence[int],
        positions: Sequence[int],
        tokens: Array,
        hidden: Array | None,
        logits: Logits,
        images: ImageBatch | None = None,
        counts: Sequence[int] = (),
        recorded_at: int | None = None,
    ) -> Array:
        """Call `RangeContext.run` with the thread count chosen for this step."""
        with self._step(tokens.size):
            return self._range.run(seq_ids, positions, tokens, hidden, logits, images, counts, recorded_at)

    def prepare_decode(
        self, seq_ids: Sequence[int], positions: Sequence[int], images: ImageBatch | None
    ) -> Callable[[list[int]], Array] | None:
        """See `RangeContext.prepare_decode`."""
        return self._range.prepare_decode(seq_ids, positions, images)

    def commit(self, seq_id: int, recorded: range, length: int) -> None:
        """Add `recorded` tokens to a sequence's recurrent states, and truncate the sequence to `length`, where they end."""
        assert self._replay is not None
        self.wait()
        memory = _RecurrentMemory.from_address(ctypes.cast(self._recurrent_memory(), ctypes.c_void_p).value or 0)
        if memory.size != lc.llama_n_seq_max(self._pointer) or (memory.cells_end - memory.cells) % memory.size:
            raise MissingExtra("this version of llama.cpp has other caches", do="run `meshinfer engine install`")
        cell = memory.cell(seq_id).tail
        self._replay.commit(cell, recorded.start, len(recorded))
        memory.cell(cell).pos = length - 1
        self.remove(seq_id, length)

    def take_device_seconds(self) -> float:
        seconds, self._range.device_seconds = self._range.device_seconds, 0.0
        return seconds

    @property
    def final_states(self) -> Array | None:
        """The latest step's final hidden states, for the MTP head (see `RangeContext.final_states`)."""
        return self._range.final_states

    def run_window(
        self, window: GraphWindow, seq_id: int, position: int, ids: list[int], hidden: Array | None
    ) -> Array:
        """Call `RangeContext.run_window` with the thread count for prefill."""
        # Count the step as a full batch, so that it is never timed as a decode step.
        with self._step(self.most_tokens):
            return self._range.run_window(window, seq_id, position, ids, hidden)

    @contextmanager
    def _step(self, tokens: int) -> Generator[None]:
        threads, began = step_threads(), time.monotonic()
        if (count := threads.begin_step(tokens)) != self.thread_count:
            lc.llama_set_n_threads(self._pointer, count, count)
            self.thread_count = count
        yield
        now = time.monotonic()
        threads.end_step(now - began, now)

    def length(self, seq_id: int) -> int:
        return lc.llama_memory_seq_pos_max(self._memory, seq_id) + 1

    def remove(self, seq_id: int, start: int = 0) -> bool:
        """Remove a sequence's positions from `start` on. Returns False if its recurrent state prevents that."""
        return lc.llama_memory_seq_rm(self._memory, seq_id, start or -1, -1)

    def share(self, source: int, target: int, start: int = 0) -> None:
        """Let `target` use the cells of `source` from position `start` on."""
        lc.llama_memory_seq_cp(self._memory, source, target, start or -1, -1)

    def share_state(self, source: int, target: int) -> None:
        """Let `target` share the recurrent state of `source`, copy-on-write.

        In a hybrid model, only the recurrent cache is touched. Sharing through the whole hybrid cache would be costly
        if it has a sparse attention indexer: it can then share only whole sequences, and would pool all their keys
        again.
        """
        lc.llama_memory_seq_cp(self._recurrent_memory(), source, target, -1, -1)

    def _recurrent_memory(self) -> Any:
        assert any(each.kind == "recurrent" for each in self.memories)
        if len(self.memories) == 1:
            return self._memory
        return ctypes.cast(self._memory, ctypes.POINTER(ctypes.c_void_p))[_RECURRENT_MEMBER]

    def saved_bytes(self, seq_id: int, *, only_state: bool = False) -> int:
        return lc.llama_state_seq_get_size_ext(self._pointer, seq_id, _flags(only_state))

    def save(self, seq_id: int, *, only_state: bool = False) -> State:
        self.wait()
        state = np.empty(self.saved_bytes(seq_id, only_state=only_state), np.uint8)
        lc.llama_state_seq_get_data_ext(self._pointer, _address(state), len(state), seq_id, _flags(only_state))
        return state

    def load(self, seq_id: int, state: State, *, only_state: bool = False) -> bool:
        """Load `state` into a sequence. Returns False if `state` does not match this context.

        With `only_state`, only the recurrent states and sliding windows are replaced.
        """
        self.wait()
        read = lc.llama_state_seq_set_data_ext(self._pointer, _address(state), len(state), seq_id, _flags(only_state))
        return read == len(state) > 0

    def save_range(self, seq_id: int, start: int, end: int) -> State:
        """Serialise a sequence's positions `[start, end)`, without copying other positions or a recurrent state.

        A running batch is not waited for, unless it computes some of these positions.
        """
        scratch, has_state = self._scratch_id, self.traits.has_state
        if self._range.running.get(seq_id, end) < end:
            self.wait()
        # If a hybrid model has an indexer cache (listed after the recurrent cache), llama.cpp aborts on sharing a
        # range. So share the whole sequence, and trim it below.
        shares_all = has_state and self.memories[-1].kind != "recurrent"
        lc.llama_memory_seq_cp(self._memory, seq_id, scratch, *((-1, -1) if shares_all else (start, end)))
        try:
            if has_state:  # llama.cpp shares the recurrent state regardless of the range
                lc.llama_memory_seq_rm(self._recurrent_memory(), scratch, -1, -1)
            if shares_all:
                lc.llama_memory_seq_rm(self._memory, scratch, 0, start)
                self.remove(scratch, end)
            state = np.empty(self.saved_bytes(scratch), np.uint8)
            _save_at_once()(self._pointer, scratch, _address(state), len(state), 0)
            return state
        finally:
            self.remove(scratch)

    def append(self, seq_id: int, state: State) -> bool:
        """Append the cells of `state` to a sequence, and replace the sequence's recurrent state.

        Returns False if `state` does not match this context.
        """
        is_loaded = self.load(self._scratch_id, state)
        if is_loaded:
            self.share(self._scratch_id, seq_id)
        self.remove(self._scratch_id)
        return is_loaded


@cache
def step_threads() -> DecodeThreads:
    """Return the process's thread count controller, shared by the stage, its draft model and its MTP head."""
    counts = thread_counts()
    return DecodeThreads(counts.decode, waited_seconds, counts.prefill)


@cache
def _save_at_once() -> Callable[[Any, int, Any, int, int], int]:
    """`llama_context::state_seq_get_data`. Its C function first waits for the GPU, but Windows exports only that."""
    types = ctypes.c_size_t, ctypes.c_void_p, ctypes.c_int32, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_uint32
    try:
        return ggml_function("_ZN13llama_context18state_seq_get_dataEiPhmj", *types)
    except AttributeError:
        return lambda context, seq_id, data, size, flags: lc.llama_state_seq_get_data_ext(
            context, data, size, seq_id, flags
        )


def _usable_format(layers: LayerRange, wanted: KvFormat) -> KvFormat:
    """Return the KV format to use. As in the planner, q8 is replaced if the model's heads do not support it."""
    return offload_kv_format(card_of(layers.header, ModelId("model"), ""), wanted) if wanted == "q8" else wanted


def _parameters(size: ContextSize, kv_format: KvFormat) -> Any:
    parameters = lc.llama_context_default_params()
    parameters.n_ctx, parameters.n_seq_max = size.cells, size.sequences + size.has_spare_id
    # `StateReplay` must see a graph with two tokens of each sequence.
    parameters.n_batch = parameters.n_ubatch = max(size.step_tokens, (1 + size.replays) * parameters.n_seq_max)
    parameters.n_outputs_max = max(size.logit_rows, parameters.n_seq_max)
    parameters.n_threads = parameters.n_threads_batch = step_threads().pool_size
    parameters.kv_unified, parameters.swa_full, parameters.no_perf = True, False, True
    parameters.type_k = parameters.type_v = _TYPES[kv_format]
    parameters.moe_cache_size = size.expert_cache_bytes
    if kv_format == "f32":  # disable flash attention, which would convert the whole KV pool to 16 bits in each step
        parameters.flash_attn_type = lc.LLAMA_FLASH_ATTN_TYPE_DISABLED
    return parameters


def logged_buffer_bytes(lines: list[str]) -> int:
    """Sum the buffer sizes in llama.cpp's log, since the C API offers no other way to read them.

    If a compute buffer is logged several times, only its last size is counted.
    """
    sizes = [(line[: found.start()], float(found[1])) for line in lines if (found := _BUFFER.search(line))]
    caches = sum(size for name, size in sizes if "compute" not in name)
    return int(MIB * (caches + sum({name: size for name, size in sizes if "compute" in name}.values())))


def _flags(only_state: bool) -> int:
    return lc.LLAMA_STATE_SEQ_FLAGS_PARTIAL_ONLY if only_state else 0


def _address(state: State) -> Any:
    return state.ctypes.data_as(ctypes.POINTER(ctypes.c_uint8))
