"""Both engines on our CPU kernels, against the last release, llama.cpp, ik_llama.cpp and this machine's limits.

    python -m scripts.bench.cpu_rival [IK_LLAMA_BENCH] [--shapes hybrid-moe moe] [--tokens 128] [--rounds 7] [--threads 2]

All sides take the same Q4_K_M file with random weights, and alternate. It has the real model's depth and vocabulary, but fewer
stored experts (`gguf_shapes.WHOLE_DEPTH`). Our agents answer over HTTP and sample, without speculative decoding. `llama-bench`
does not sample, and gets its best flags for each column. They are chosen on eight layers.

Each ratio is the median of the ratios within a round, because a machine's speed drifts. An idle machine is assumed.
With `--layers`, prefill compares only our own commits fairly: engines skip different parts of a prompt's last layer.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import gguf
import numpy as np

from meshinfer.base.units import GIB
from meshinfer.engine.kernels.build import compiler_options
from meshinfer.engine.llama.cpu.build import usable_library
from meshinfer.engine.mlx.cpu.build import targets
from meshinfer.system.native.kernel_compiler import ARITHMETIC, FLAGS
from scripts.bench import assets
from scripts.bench.gguf_shapes import (
    EXPERTS_PER_TOKEN,
    WHOLE_DEPTH,
    Shape,
    whole_depth_gguf,
)
from scripts.bench.llama_bench import LlamaBench, Rates, shown
from scripts.bench.llama_engine import answer
from scripts.bench.tables import header, note, row, spread
from tests.releases.code import LAST_RELEASE, unpack_release
from tests.tools.real_agents import agent_group as agents
from tests.tools.real_agents.agent_group import AgentGroup, agent_group
from tests.tools.real_agents.machines import OneMachine

ANSWER_TOKENS, TEMPERATURE = 32, 0.7
TRIAL_LAYERS, TRIAL_TOKENS = 8, 96
OURS = {"mlx": "meshinfer on MLX", "llama": "meshinfer on llama.cpp"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", nargs="?", type=Path, help="the llama-bench of ik_llama.cpp")
    parser.add_argument("--shapes", nargs="+", default=["hybrid-moe"], choices=WHOLE_DEPTH)
    parser.add_argument("--layers", type=int, default=0, help="fewer layers, for a long prompt")
    parser.add_argument("--experts", type=int, default=0, help="the number of stored experts")
    parser.add_argument("--tokens", nargs="+", type=int, default=[128])
    parser.add_argument("--threads", default="2")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--against", default=LAST_RELEASE, help="a commit; by default the last release")
    parser.add_argument("--no-llama-cpp", action="store_true")
    parser.add_argument("--flags", nargs=2, metavar=("PREFILL", "DECODE"), help="for PROGRAM, instead of trials")
    given = parser.parse_args()
    os.environ["MESHINFER_THREADS"] = given.threads
    files = {name: whole_depth_gguf(name, given.layers, given.experts) for name in given.shapes}
    models = {name: assets.imported(file)[0] for name, file in files.items()}
    machine = machine_limits(given.threads)
    note("Limits: {:.1f} GB/s; {:.0f} and {:.0f} billion products/s in int8 and float32.".format(*(each / 1e9 for each in machine)))  # fmt: skip
    agents.CONCURRENCY, agents.CONTEXT_TOKENS = 1, max(given.tokens) + 256
    if not usable_library():
        raise SystemExit("The CPU kernels for llama.cpp are not built. Run `meshinfer engine install`.")
    with tempfile.TemporaryDirectory() as earlier:
        unpack_release(given.against, Path(earlier))
        with agent(assets.ROOT) as new, agent(assets.ROOT, "llama") as llama, agent(Path(earlier)) as old:
            groups = {OURS["mlx"]: new, OURS["llama"]: llama, f"{OURS['mlx']} at {given.against[:8]}": old}
            for name, model in models.items():
                for group in groups.values():
                    group.free()
                    group.add(group.node_ids(), model)
                    answer(group, model, 64, 4)
                for tokens in given.tokens:
                    sides = {
                        title: partial(answer, group, model, tokens, ANSWER_TOKENS, TEMPERATURE)
                        for title, group in groups.items()
                    } | dict(rivals(name, files[name], tokens, given))
                    depth = f"{given.layers} layers of " if given.layers else ""
                    compare(f"{depth}{WHOLE_DEPTH[name].title}, {tokens:,} tokens", sides, given.rounds)
                    prefill, decode = limits(WHOLE_DEPTH[name], files[name], tokens, machine)
                    row("the machine's limit", f"{prefill:.1f}", "", "", f"{decode:.1f}", "", "")
                    print()


@contextmanager
def agent(code: Path, engine: str = "mlx") -> Generator[AgentGroup[OneMachine]]:
    """A lone agent that runs the package in `code`."""

    class Machine(OneMachine):
        def prefix(self, name: str) -> tuple[str, ...]:
            return (*super().prefix(name), "env", f"PYTHONPATH={code}", "PYTHONSAFEPATH=1")

    with agent_group(Machine, assets.STORE, 0, 7 * GIB) as group:
        group.options, group.engines = ("--set", "standby=false", "--engine", engine), (engine,)
        group.start("n0")
        group.wait_for_probes()
        yield group


def rivals(name: str, file: Path, tokens: int, given: argparse.Namespace) -> Iterator[tuple[str, partial[Rates]]]:
    """The title of each `llama-bench`, and a function that measures it once."""
    programs = [given.program] if given.program else []
    programs += [] if given.no_llama_cpp else [assets.llama_cpp("llama-bench") / "llama-bench"]
    for program in programs:
        rival = LlamaBench.at(program, ("-t", given.threads), ANSWER_TOKENS)
        chosen = given.flags if program == given.program else None
        flags = chosen or replace(rival, answer_tokens=TRIAL_TOKENS).best_flags(
            whole_depth_gguf(name, given.layers or TRIAL_LAYERS), tokens
        )
        yield f"{'ik_' * rival.is_ik}llama.cpp, {shown(flags)}", partial(rival.rates, file, tokens, flags)


def compare(title: str, sides: Mapping[str, Callable[[], Rates]], rounds: int) -> None:
    rates = {name: list[Rates]() for name in sides}
    for turn in range(rounds):
        for name in list(sides)[:: -1 if turn % 2 else 1]:
            rates[name].append(sides[name]())
            note(f"  round {turn}, {name}: {rates[name][-1]}")
    gains = "speed-up on MLX", "on llama.cpp"
    header(title, "prefill, tokens/s", *gains, "decode, tokens/s", *gains)
    for name, found in rates.items():
        cells: list[str] = []
        for column, own in enumerate(np.transpose(found)):
            cells.append(spread(own))
            cells += (
                "" if name == ours else spread(np.array(rates[ours])[:, column] / own, 2) for ours in OURS.values()
            )
        row(name, *cells)


def limits(shape: Shape, file: Path, tokens: int, machine: Sequence[float]) -> Rates:
    """Prefill as arithmetic allows it, with attention in float32, and decode as the memory does, with a KV cache of 16 bits."""
    bytes_per_second, narrow_rate, float_rate = machine
    weights = read_bytes = context = 0.0
    for tensor in gguf.GGUFReader(file).tensors:
        share = EXPERTS_PER_TOKEN / tensor.shape[-1] if "_exps" in tensor.name else tensor.name != "token_embd.weight"
        weights += tensor.n_elements * share * tensor.name.startswith("blk.")
        read_bytes += tensor.n_bytes * share
        context += tokens * shape.head_width * tensor.name.endswith(".attn_k.weight")
    prefill = weights / narrow_rate + context * shape.heads / float_rate
    return 1 / prefill, bytes_per_second / (read_bytes + 4 * context * shape.kv_heads)


def machine_limits(threads: str) -> list[float]:
    with tempfile.TemporaryDirectory() as scratch:
        program, source = Path(scratch, "limits"), Path(__file__).with_name("machine_limits.cpp")
        assets.run(
            "g++",
            *FLAGS,
            *compiler_options(targets()[0].level),
            f"-I{ARITHMETIC}",
            source,
            "-o",
            program,
        )
        return [float(each) for each in subprocess.check_output([program, threads]).split()]


if __name__ == "__main__":
    main()
