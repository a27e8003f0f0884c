"""Where a prefill chunk of 1,024 tokens spends its time on the CPU kernels, and how close each product is to its limit.

    python -m scripts.bench.prefill_profile [--threads 1 2] [--rounds 5]

The model has four layers of Qwen3.6-35B-A3B, with all 256 experts and random Q4_K_M weights. The profile needs Linux's `perf`,
and groups its samples by function. Products are timed alone, through ggml. Their limit is a bare loop of byte products.
"""

# ruff: noqa: PLC0415 - each engine runs in a process of its own

from __future__ import annotations

import argparse
import ctypes
import os
import re
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import numpy as np

from meshinfer.base.units import GIB
from meshinfer.system.hardware.cpu import PREFILL_VARIABLE
from scripts.bench import assets
from scripts.bench.cpu_rival import machine_limits
from scripts.bench.gguf_shapes import EXPERTS_PER_TOKEN, whole_depth_gguf
from scripts.bench.prefill_activations import apart
from scripts.bench.tables import header, row, spread

TOKENS, LAYERS, EXPERTS = 1024, 4, 256
GROUPS = {
    "the products' inner loops": r"multiply_sections<",
    "unpacking weights, rounding inputs, storing results": r"QuantisedInputs|round_input|unpack_sections",
    "routers": r"FewInputs|argsort|argpartition",
    "the delta rule and its convolution": r"advance_states|StateRows|convolve|join_by_position",
    "attention": r"QueryPanel|attend|Context::",
    "page faults and other system time": r"^\[k\]",
    "waiting threads": r"Threads::|run_custom|gomp|barrier",
    "norms, activations, copies and the rest": r"",
}
PRODUCTS = (("q4_k", 8192, 2048, 0), ("q4_k", 2048, 4096, 0), ("q4_k", 512, 2048, EXPERTS), ("q4_k", 2048, 512, EXPERTS), ("q6_k", 2048, 512, EXPERTS))  # fmt: skip
"""The kind of weights, and the numbers of rows, columns and experts."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", nargs="+", default=["1", "2"])
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    _, directory = assets.imported(whole_depth_gguf("hybrid-moe", LAYERS + 1, EXPERTS))
    os.environ.update({"MESHINFER_THREADS": given.threads[-1], PREFILL_VARIABLE: "auto"})
    profiles = [apart(profile, engine, directory) for engine in (mlx_chunk, llama_chunk)]
    header(f"share of the time on {given.threads[-1]} threads", "MLX", "llama.cpp")
    for group in GROUPS:
        row(group, *(f"{each[group]:.0f} %" for each in profiles))
    print()
    limits = {int(each): machine_limits(each)[1] for each in given.threads}
    header(
        "share of the limit", *(f"{count} of {limit / count / 1e9:.0f} billion/s" for count, limit in limits.items())
    )
    for kind, rows, columns, experts in PRODUCTS:
        rates = product_rates(kind, (columns, rows, experts or 1), [*limits] * given.rounds).reshape(given.rounds, -1)
        title = f"{kind.upper()}, {rows:,} × {columns:,}{', experts' * bool(experts)}"
        row(title, *(spread(each, 2) for each in (rates / [*limits.values()]).T))


def mlx_chunk(directory: Path, tokens: np.ndarray) -> Callable[[], object]:
    from meshinfer.engine.mlx.machine.platform import prepare_process

    prepare_process(build=True, only_models=True)
    import mlx.core as mx

    from meshinfer.engine.mlx.cpu.precision import choose_decode_precision
    from meshinfer.engine.mlx.loading.loader import load_seat

    mx.set_cache_limit(64 * 1024**2)  # as in a runner
    stage = load_seat(directory, 0, LAYERS, computes_float32=True, keeps_weights=True, kv_format="f16").stage
    choose_decode_precision(stage.model)
    return lambda: mx.eval(stage(mx.array(tokens), (), stage.make_cache()))


def llama_chunk(directory: Path, tokens: np.ndarray) -> Callable[[], object]:
    from meshinfer.engine.llama.context import Context, ContextSize
    from meshinfer.engine.llama.engine import LlamaEngine
    from meshinfer.engine.llama.layer_range import load_range
    from meshinfer.engine.llama.machine.tuning import kernel_choice

    LlamaEngine().prepare()
    context = Context(
        load_range(directory, 0, LAYERS, kernels=kernel_choice()), ContextSize(TOKENS, 1, TOKENS, 1, "f16")
    )
    return lambda: (context.remove(0), context.run([0], [0], tokens, None, "none"))


def profile(engine: Callable[[Path, np.ndarray], Callable[[], object]], directory: Path) -> Counter[str]:
    """The percentage of each of `GROUPS`."""
    run, shares = (
        engine(directory, np.random.default_rng(0).integers(100, 30_000, (1, TOKENS), np.int32)),
        Counter[str](),
    )
    run()
    with tempfile.TemporaryDirectory() as scratch:
        with subprocess.Popen(
            ["perf", "record", "-q", "-e", "cpu-clock", "-p", str(os.getpid()), "-o", "data"], cwd=scratch
        ) as perf:
            time.sleep(1)  # until it has attached
            run()
            perf.send_signal(signal.SIGINT)
        report = subprocess.check_output(
            ["perf", "report", "-i", "data", "--stdio", "--sort", "sym,dso"], cwd=scratch, text=True
        )
    for share, function in re.findall(r"^ +([\d.]+)% +(.*)", report, re.MULTILINE):
        shares[next(group for group, pattern in GROUPS.items() if re.search(pattern, function))] += float(share)
    return shares


def product_rates(kind: str, shape: tuple[int, int, int], thread_counts: list[int]) -> np.ndarray:
    """The multiplications per second of one run with each of `thread_counts`."""
    from meshinfer.engine.llama import ggml
    from meshinfer.engine.llama.cpu.check import TrialGraph, compute
    from meshinfer.engine.llama.cpu.library import loaded_kernels
    from meshinfer.engine.llama.machine.random_model import TYPES

    (columns, rows, experts), seconds = shape, list[float]()
    with closing(TrialGraph(GIB)) as trial:
        weight = ggml.GgmlTensor.from_address(address := trial.node("new_tensor_3d", TYPES[kind], *shape))
        ctypes.memset(weight.data, 0x11, weight.nb[3])  # these bytes are also valid scales
        loaded_kernels().adopt(address)
        inputs, choices = [address, trial.random(columns, 1, TOKENS)], min(experts, EXPERTS_PER_TOKEN)
        if experts > 1:
            inputs.append(trial.constant(ggml.I32, np.random.default_rng(0).integers(0, experts, (TOKENS, choices))))
        ggml.add_to_graph(
            graph := trial.node("new_graph"), trial.node("mul_mat_id" if experts > 1 else "mul_mat", *inputs)
        )
        for threads in (thread_counts[-1], *thread_counts):
            began = time.perf_counter()
            compute(graph, threads)
            seconds.append(time.perf_counter() - began)
    return TOKENS * choices * rows * columns / np.array(seconds[1:])


if __name__ == "__main__":
    main()
