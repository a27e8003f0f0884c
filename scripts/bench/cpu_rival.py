"""The MLX engine's CPU kernels against any `llama-bench`, such as that of ik_llama.cpp, and against this machine's limits.

    python -m scripts.bench.cpu_rival [LLAMA_BENCH] [--shapes moe hybrid-moe] [--tokens 512 16000] [--rounds 3] [--threads 2]

Both sides take the same Q4_K_M files with random weights, and alternate. Ours answers over HTTP, without speculative decoding.
`llama-bench` gets its best flags for each column. Without a path, llama.cpp's is compiled. An idle machine is assumed.

Engines skip different parts of a prompt's last layer, and a short model's head weighs too much. So each shape runs at two
depths. Their difference gives the time of a layer, from which the whole model's rates are extrapolated.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import NamedTuple

import gguf

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.engine.mlx.cpu.build import FLAGS, HERE, compiler_options, targets
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer_testing.real_agents import agent_group as agents
from meshinfer_testing.real_agents.agent_group import AgentGroup, agent_group
from meshinfer_testing.real_agents.machines import OneMachine
from scripts.bench import assets
from scripts.bench.cpu import DIRECTORY
from scripts.bench.gguf_shapes import EXPERTS_PER_TOKEN, HYBRID_MOE, INTERVAL, SHAPES, Shape, write_gguf
from scripts.bench.llama_bench import LlamaBench, Rates, shown
from scripts.bench.llama_engine import answer, predicted
from scripts.bench.tables import header, note, row, spread


class Family(NamedTuple):
    """A whole model, and two depths that differ by whole periods of its layers."""

    whole: Shape
    depths: tuple[int, int]


FAMILIES = {
    "moe": Family(replace(SHAPES["moe"], title="Qwen3-30B-A3B", layers=48), (1, 3)),
    "hybrid-moe": Family(HYBRID_MOE, (4, 8)),
    "dense": Family(SHAPES["dense"], (2, 10)),
}
ANSWER_TOKENS = 128
"""With fewer, the noise of a short model's decode can exceed the difference between the depths."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", nargs="?", type=Path)
    parser.add_argument("--shapes", nargs="+", default=["moe", "hybrid-moe"], choices=FAMILIES)
    parser.add_argument("--tokens", nargs="+", type=int, default=[512, 16000])
    parser.add_argument("--threads", default="2")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--flags", nargs=2, metavar=("PREFILL", "DECODE"), help="instead of trials, in quotes")
    given = parser.parse_args()
    os.environ["MESHINFER_THREADS"] = given.threads
    program = given.program or assets.llama_cpp("llama-bench") / "llama-bench"
    rival = LlamaBench.at(program, ("-t", given.threads), ANSWER_TOKENS)
    for name in given.shapes:
        for layers in FAMILIES[name].depths:
            pull(str(file_of(name, layers)), ModelStore(assets.STORE), lambda _: None, model_of(name, layers))
    machine = machine_limits(given.threads)
    print("Limits: {:.1f} GB/s; {:.0f} and {:.0f} billion products/s in int8 and float32.\n".format(*(each / 1e9 for each in machine)))  # fmt: skip
    header(f"{given.threads} threads", "", "prefill, tokens/s", "decode, tokens/s")
    agents.CONCURRENCY, agents.CONTEXT_TOKENS = 1, max(given.tokens) + 256
    with agent_group(OneMachine, assets.STORE, 0, 12 * GIB) as group:
        group.options = ("--set", "standby=false", "--set", "speculative_decoding=false")
        group.start("n0")
        group.wait_for_probes()
        for name in given.shapes:
            for tokens in given.tokens:
                rows = [*compare(group, rival, name, tokens, given), ("limit", *limits(name, tokens, machine))]
                for index, cells in enumerate(rows):
                    row("" if index else f"{FAMILIES[name].whole.title}, {tokens:,} tokens", *cells)


def compare(
    group: AgentGroup[OneMachine], rival: LlamaBench, name: str, tokens: int, given: argparse.Namespace
) -> Iterator[tuple[str, ...]]:
    family, nodes = FAMILIES[name], group.node_ids()
    models, files = [model_of(name, each) for each in family.depths], [file_of(name, each) for each in family.depths]
    group.free()
    expected = predicted(group, models[1], "mlx", nodes[0], tokens)
    flags = given.flags or rival.best_flags(files[1], tokens)
    group.engines = ("mlx",)
    for model, file in zip(models, files, strict=True):
        group.add(nodes, model)
        answer(group, model, 64, 4)
        rival.rates(file, 64, flags)

    theirs, ours = list[Rates](), list[Rates]()
    for _ in range(given.rounds):
        their_depths = [rival.rates(each, tokens, flags) for each in files]
        our_depths = [answer(group, each, tokens, ANSWER_TOKENS) for each in models]
        note(f"  at {family.depths} layers: {their_depths} against our {our_depths}; `plan` predicts {expected}")
        theirs.append(of_whole(family, their_depths))
        ours.append(of_whole(family, our_depths))
    yield shown(flags), *map(spread, zip(*theirs, strict=True))
    columns = zip(zip(*ours, strict=True), zip(*theirs, strict=True), strict=True)
    yield "meshinfer", *(f"{spread(own)}, {median(own) / median(other):.2f} times" for own, other in columns)


def of_whole(family: Family, rates: Sequence[Rates]) -> Rates:
    """The rates of the whole model, from those at its two depths."""
    (few, many), layers = family.depths, family.whole.layers
    times = ((1 / shallow, 1 / deep) for shallow, deep in zip(*rates, strict=True))
    prefill, decode = (1 / (shallow + (layers - few) * (deep - shallow) / (many - few)) for shallow, deep in times)
    return prefill, decode


def limits(name: str, tokens: int, machine: Sequence[float]) -> tuple[str, str]:
    """Prefill as arithmetic allows it, with attention in float32, and decode as the memory does, with a KV cache of 16 bits."""
    family, (bytes_per_second, narrow_rate, float_rate) = FAMILIES[name], machine
    shape, rates = family.whole, list[Rates]()
    for layers in family.depths:
        weights = read_bytes = 0.0
        for tensor in gguf.GGUFReader(file_of(name, layers)).tensors:
            share = EXPERTS_PER_TOKEN / shape.experts if "_exps" in tensor.name else tensor.name != "token_embd.weight"
            weights += tensor.n_elements * share * tensor.name.startswith("blk.")
            read_bytes += tensor.n_bytes * share
        context = (layers // INTERVAL if shape.value_heads else layers) * tokens * shape.head_width
        prefill = weights / narrow_rate + context * shape.heads / float_rate
        rates.append((1 / prefill, bytes_per_second / (read_bytes + 4 * context * shape.kv_heads)))
    prefill, decode = of_whole(family, rates)
    return f"{prefill:.1f}", f"{decode:.1f}"


def machine_limits(threads: str) -> list[float]:
    with tempfile.TemporaryDirectory() as scratch:
        program, source = Path(scratch, "limits"), Path(__file__).with_name("machine_limits.cpp")
        assets.run("g++", *FLAGS, *compiler_options(targets()[0].level), f"-I{HERE}", source, "-o", program)
        return [float(each) for each in subprocess.check_output([program, threads]).split()]


def model_of(name: str, layers: int) -> ModelId:
    return ModelId(f"bench/{name}-{layers}")


def file_of(name: str, layers: int) -> Path:
    path = DIRECTORY / f"{name}-{layers}-layers.even.gguf"
    return path if path.exists() else write_gguf(path, replace(FAMILIES[name].whole, layers=layers, routes_evenly=True))


if __name__ == "__main__":
    main()
