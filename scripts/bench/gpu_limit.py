"""A child process of `scripts.bench.gpu`, which keeps the GPU's driver out of that process. It prints JSON.

Without arguments, it names llama.cpp's first GPU. With a model and lengths of prompts, it measures the GPU's limits: the
rates of llama.cpp's steps if each is queued while the previous one runs.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import ExitStack

import numpy as np

from meshinfer.base.ids import ModelId
from meshinfer.engine.llama.ggml import new_context
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.loading.cuts import layer_count
from meshinfer.engine.llama.loading.describe import check_runs
from meshinfer.engine.llama.machine.devices import find_devices
from meshinfer.engine.llama.token_batch import TokenBatch
from meshinfer.models.store import ModelStore
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.placement import DeviceLayers, Offload
from scripts.bench import assets

CHUNK_TOKENS, DECODE_STEPS = 2048, 128


def limits(model: ModelId, device: str, lengths: list[int]) -> dict[str, float]:
    directory = ModelStore(assets.STORE).path(model)
    count = layer_count(check_runs(directory))
    layers = load_range(directory, 0, count, Offload((DeviceLayers(device, count),)))
    parameters = lc.llama_context_default_params()
    parameters.n_ctx, parameters.n_outputs_max = max(lengths) + CHUNK_TOKENS, 1
    parameters.n_batch = parameters.n_ubatch = CHUNK_TOKENS
    context, batch, position = new_context(layers.model, parameters, ExitStack()), TokenBatch(CHUNK_TOKENS), 0
    tokens = np.random.default_rng(0).integers(layers.vocab_size, size=parameters.n_ctx).tolist()

    def seconds(sizes: list[int]) -> float:
        nonlocal position
        began = time.perf_counter()
        for size in sizes:
            batch.clear()
            batch.add(0, position, tokens[position : position + size], int(size == 1))
            assert not lc.llama_decode(context, batch.fields)
            position += size
        lc.llama_synchronize(context)
        return time.perf_counter() - began

    def decode_rate() -> float:
        seconds([1] * 8)  # CUDA captures the graph
        return DECODE_STEPS / seconds([1] * DECODE_STEPS)

    found, prefilled, prefill_seconds = {"decode": decode_rate()}, 0, 0.0
    seconds([CHUNK_TOKENS])
    lc.llama_memory_clear(lc.llama_get_memory(context), False)
    position = 0
    for length in sorted(lengths):
        chunks, rest = divmod(length - prefilled, CHUNK_TOKENS)
        prefill_seconds += seconds([CHUNK_TOKENS] * chunks + [rest] * bool(rest))
        prefilled = length
        found |= {f"prefill of {length:,}": length / prefill_seconds, f"decode at {length:,}": decode_rate()}
    return found


def main() -> None:
    gpu = next(
        ({"id": each.device_id, "name": each.name} for each in find_devices() if each.device_id != CPU_DEVICE), {}
    )
    print(json.dumps(limits(ModelId(sys.argv[1]), gpu["id"], [*map(int, sys.argv[2:])]) if sys.argv[1:] else gpu))


if __name__ == "__main__":
    main()
