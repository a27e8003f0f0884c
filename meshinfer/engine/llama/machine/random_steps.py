"""Loads a random model as a seat would, and runs steps that can be repeated for timing."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from typing import Any

import numpy as np

from meshinfer.base.units import GIB
from meshinfer.engine.llama.cpu.weights import KernelChoice
from meshinfer.engine.llama.layer_range import LayerRange, load_range
from meshinfer.engine.llama.library import failure, lc
from meshinfer.engine.llama.machine.random_model import RandomModel
from meshinfer.engine.llama.machine.threads import ThreadCounts
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.models.formats.gguf import stored_gguf_names
from meshinfer.system.files import temporary_directory
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.placement import DeviceLayers, Offload

CHUNK_TOKENS = 256
BATCH_ROWS = 4
"""Batch size for measuring `row_bytes_per_second`. llama.cpp's repacked weights process four rows at once."""
CONTEXT_TOKENS = 4096


class RandomSteps:
    """Runs repeatable steps on a random model for timing. Each step starts from the same KV cache."""

    def __init__(self, layers: LayerRange, cells: int, threads: ThreadCounts, callback: Any = None) -> None:
        parameters = lc.llama_context_default_params()
        parameters.n_ctx, parameters.n_seq_max, parameters.n_ubatch = cells, BATCH_ROWS, CHUNK_TOKENS
        parameters.n_threads = parameters.n_threads_batch = max(threads)
        parameters.kv_unified = True
        if callback is not None:
            parameters.cb_eval = callback
        self.layers, self.context = layers, RangeContext(layers, parameters)
        # Lift the size limit of `copy_by_head`, so that the probe copies keys and values as a real model does. A narrow
        # test model's compute buffer would be too small for that.
        if self.context.cpu_buffer_bytes:
            self.context.cpu_buffer_bytes = GIB
        self._memory = lc.llama_get_memory(self.context.context)
        self._length = 0
        self.threads = threads
        """Thread counts for the next steps. They must not exceed the count with which the context was created."""

    def close(self) -> None:
        self.context.close()

    def run(self, tokens: int = 1, rows: int = 1) -> None:
        """Run one step, then undo it. All tokens get logits, since the last layer would otherwise skip them."""
        self.append(tokens, rows)
        for row in range(rows):
            lc.llama_memory_seq_rm(self._memory, row, self._length, -1)

    def append(self, tokens: int, rows: int) -> None:
        count = self.threads.prefill if tokens > 1 else self.threads.decode
        lc.llama_set_n_threads(self.context.context, count, count)
        self.context.run(range(rows), [self._length] * rows, np.ones((rows, tokens), np.int32), logits="all")

    def fill(self) -> None:
        """Fill the sequence's KV cache with `CONTEXT_TOKENS` tokens.

        The cache comes from a second context that aborts each graph at its first node, which saves seconds.
        """
        stop = lc.ggml_backend_sched_eval_callback(_stops_graph)
        with closing(RandomSteps(self.layers, lc.llama_n_ctx(self.context.context), self.threads, stop)) as other:
            other.append(CONTEXT_TOKENS, 1)
            state = (ctypes.c_uint8 * lc.llama_state_seq_get_size(other.context.context, 0))()
            lc.llama_state_seq_get_data(other.context.context, state, len(state), 0)
        if not lc.llama_state_seq_set_data(self.context.context, state, len(state), 0):
            raise failure("llama.cpp cannot restore a KV cache")
        self._length = CONTEXT_TOKENS


def _stops_graph(_node: int, is_question: bool, _user_data: object) -> bool:
    """An evaluation callback that aborts a graph after its first node."""
    return is_question


@contextmanager
def random_steps(
    model: RandomModel,
    cells: int,
    device_id: str,
    threads: ThreadCounts,
    repacks: Callable[[str], bool],
    kernels: KernelChoice | None = None,
) -> Generator[RandomSteps]:
    """Load `model` on one device, and yield its `RandomSteps`. `repacks` and `kernels` are passed to `load_range`."""
    layers = model.layers + bool(model.attention)
    offload = Offload(() if device_id == CPU_DEVICE else (DeviceLayers(device_id, layers),))
    with temporary_directory("meshinfer-speed-") as directory:
        model.write(directory.joinpath(*stored_gguf_names(1)))
        with (
            closing(load_range(directory, 0, layers, offload, repacks=repacks, kernels=kernels)) as loaded,
            closing(RandomSteps(loaded, cells, threads)) as steps,
        ):
            yield steps
