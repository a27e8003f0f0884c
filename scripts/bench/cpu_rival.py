"""Each kind of file in the catalogue, against the last release, llama.cpp, ik_llama.cpp and this machine's limits.

    python -m scripts.bench.cpu_rival [IK_LLAMA_BENCH] [--kinds Q4_K_M MLX-4bit] [--tokens 64 1024] [--rounds 3]
                                      [--shape hybrid-moe] [--layers 8] [--experts 256] [--engine mlx]

All sides take the same file with random weights, and alternate. MLX's files stand against Q4_K_M and Q3_K_M. For each kind, our
agent starts in a fresh home and chooses its engine. It answers over HTTP and samples, without speculative decoding. `llama-bench`
does not sample, and gets its best flags for each column. Decode is measured behind the prompt.

Each ratio is the median of the ratios within a round, because a machine's speed drifts. An idle machine is assumed.
With few layers, the LM head weighs more than in the real model. `--layers 40 --experts 32` has the real depth, and a token
reads the real model's bytes.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import gguf
import numpy as np

from meshinfer.base.ids import ModelId
from meshinfer.base.units import GIB
from meshinfer.engine.kernels.build import compiler_options
from meshinfer.engine.llama.cpu.build import usable_library
from meshinfer.engine.mlx.cpu.build import targets
from meshinfer.models.formats.gguf import read_header
from meshinfer.models.formats.gguf_mlx import BLOCKS, mlx_config
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.system.native.kernel_compiler import ARITHMETIC, FLAGS
from scripts.bench import assets
from scripts.bench.gguf_shapes import EXPERTS_PER_TOKEN, TYPES, WHOLE_DEPTH, Shape, whole_depth_gguf
from scripts.bench.llama_bench import LlamaBench, Rates, shown
from scripts.bench.llama_engine import answer
from scripts.bench.tables import header, note, processor, row, spread
from tests.releases.code import LAST_RELEASE, unpack_release
from tests.tools.real_agents.agent_group import AgentGroup, agent_group, instances
from tests.tools.real_agents.machines import OneMachine

ANSWER_TOKENS, TEMPERATURE = 64, 0.7
MLX_KINDS = {"MLX-4bit": (4, "Q4_K_M"), "MLX-3bit": (3, "Q3_K_M")}
"""The bits of each, and the kind that the rivals get instead."""
OURS, EARLIER = "meshinfer", "earlier"
CLOSE = 0.85
"""A rival below this share of the other's rates runs only in the first round."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", nargs="?", type=Path, help="the llama-bench of ik_llama.cpp")
    parser.add_argument("--kinds", nargs="+", default=[*TYPES, *MLX_KINDS], choices=[*TYPES, *MLX_KINDS])
    parser.add_argument("--shape", default="hybrid-moe", choices=WHOLE_DEPTH)
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--experts", type=int, help="the number of stored experts; by default the real number")
    parser.add_argument("--tokens", nargs="+", type=int, default=[64, 1024], help="the prompts' lengths, such as 32768")
    parser.add_argument("--threads", default="2")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--engine", choices=("mlx", "llama"), help="instead of the agent's own choice")
    parser.add_argument("--against", default=LAST_RELEASE, help="a commit, or ''; by default the last release")
    parser.add_argument("--flags", nargs=2, metavar=("PREFILL", "DECODE"), help="for PROGRAM, instead of trials")
    parser.add_argument("--no-llama-cpp", action="store_true")
    parser.add_argument("--delete", action="store_true", help="each file after its rows; all have 50 GB together")
    given = parser.parse_args()
    given.experts = given.experts or {"hybrid-moe": 256, "moe": 128}.get(given.shape, 0)
    os.environ["MESHINFER_THREADS"] = given.threads
    if not usable_library():
        raise SystemExit("The CPU kernels for llama.cpp are not built. Run `meshinfer engine install`.")
    machine = machine_limits(given.threads)
    print("{}: {:.1f} GB/s; {:.0f} and {:.0f} billion products/s in int8 and float32.\n".format(processor(), *(each / 1e9 for each in machine)))  # fmt: skip
    programs = [given.program] if given.program else []
    programs += [] if given.no_llama_cpp else [assets.llama_cpp("llama-bench") / "llama-bench"]
    flags = {LlamaBench.at(each, ("-t", given.threads), ANSWER_TOKENS): tuple[str, ...]() for each in programs}
    columns = "tokens/s", "against the better rival", "against the last release", "of the machine's limit"
    header(f"{given.layers} layers of {WHOLE_DEPTH[given.shape].title}", "prompt", *(f"{phase}: {each}" for phase in ("prefill", "decode") for each in columns))  # fmt: skip
    with tempfile.TemporaryDirectory() as earlier:
        codes = {OURS: assets.ROOT}
        if given.against:
            unpack_release(given.against, codes.setdefault(EARLIER, Path(earlier)))
        for kind in given.kinds:
            measure_kind(kind, codes, flags, machine, given)


def measure_kind(
    kind: str,
    codes: Mapping[str, Path],
    flags: dict[LlamaBench, tuple[str, ...]],
    machine: Sequence[float],
    given: argparse.Namespace,
) -> None:
    """Print the rows of one kind of file. `flags` has each rival's best flags for the previous kind, and is updated."""
    bits, gguf_kind = MLX_KINDS.get(kind, (0, kind))
    file = whole_depth_gguf(given.shape, given.layers, given.experts, gguf_kind)
    model = as_mlx(file, bits) if bits else assets.imported(file)[0]
    for rival, known in flags.items():
        chosen = given.flags if rival.program == given.program else None
        flags[rival] = chosen or rival.best_flags(file, max(given.tokens), known)
        note(f"{kind}, {rival.name}: {shown(flags[rival])}")
    with ExitStack() as running:
        groups = dict[str, AgentGroup[OneMachine]]()
        for name, code in codes.items():
            groups[name] = group = running.enter_context(agent(code, given.engine))
            answer(group, model, 8, 2)
            fresh = answer(group, model, min(1024, max(given.tokens)), 2)[0]
            engine = instances(group.agents["n0"])[0]["seats"][0]["engine"]
            note(f"{kind}, {name}: on {engine}; the first prompt in a fresh home has {fresh:.0f} tokens/s")
            group.stop("n0")
        for tokens in given.tokens:
            sides = {name: partial(turn_of, group, model, tokens) for name, group in groups.items()}
            sides |= {rival.name: partial(rival.rates, file, tokens, own) for rival, own in flags.items()}
            first = in_turn(sides, 1)
            rivals = _contenders({each.name: first[each.name] for each in flags})
            later = in_turn({name: sides[name] for name in (*groups, *rivals)}, given.rounds - 1, first_round=1)
            rates, cells = {name: np.hstack((first[name], each)) for name, each in later.items()}, list[str]()
            for column, limit in enumerate(limits(WHOLE_DEPTH[given.shape], file, tokens, machine)):
                ours = rates[OURS][column]
                best = max((rates[each][column] for each in rivals), key=np.median, default=None)
                others = best, rates[EARLIER][column] if EARLIER in rates else None
                cells += spread(ours), *("" if each is None else spread(ours / each, 2) for each in others)
                cells.append(f"{np.median(ours) / limit:.2f}")
            row(kind, f"{tokens:,}", *cells)
    if given.delete:
        file.unlink()
        shutil.rmtree(ModelStore(assets.STORE).path(model))


def turn_of(group: AgentGroup[OneMachine], model: ModelId, tokens: int) -> Rates:
    """The rates of a suspended agent. If it ran between its turns, its speed probes would take a core from the other sides."""
    group.wake("n0")
    answer(group, model, 8, 2)  # ends a probe that began at the wake
    rates = answer(group, model, tokens, ANSWER_TOKENS, TEMPERATURE)
    group.stop("n0")
    return rates


@contextmanager
def agent(code: Path, engine: str | None = None) -> Generator[AgentGroup[OneMachine]]:
    """A lone agent in a fresh home, which runs the package in `code`."""

    class Machine(OneMachine):
        def prefix(self, name: str) -> tuple[str, ...]:
            return (*super().prefix(name), "env", f"PYTHONPATH={code}", "PYTHONSAFEPATH=1")

    with agent_group(Machine, assets.STORE, 0, 9 * GIB) as group:
        group.reserve, group.options = (), ("--set", "keep_alive=-1", *(("--engine", engine) if engine else ()))
        group.start("n0")
        yield group


def as_mlx(file: Path, bits: int) -> ModelId:
    """A model in MLX's format, with the shape and the tokenizer of a GGUF file. The first call makes it."""
    store, model = ModelStore(assets.STORE), ModelId(f"bench/{file.name.partition('.')[0]}.mlx-{bits}bit")
    if not store.info(model):
        config = {key: value for key, value in mlx_config(read_header(file)).items() if key != BLOCKS}
        with tempfile.TemporaryDirectory(dir=assets.ASSETS) as made:
            make = "import json, sys; from scripts.bench.cpu import make_folder; make_folder(*json.loads(sys.argv[1]))"
            assets.run(sys.executable, "-c", make, json.dumps([made, config, bits]))  # it loads MLX
            for name in ("tokenizer.json", "tokenizer_config.json"):
                shutil.copy(assets.imported(file)[1] / name, made)
            pull(made, store, lambda _: None, model)
    return model


def _contenders(rates: Mapping[str, np.ndarray]) -> list[str]:
    """The rivals that come close to the best one in prefill or in decode. The others' slow runs would change no ratio."""
    best = np.max([*rates.values()], axis=0, initial=0)
    return [name for name, own in rates.items() if (own >= CLOSE * best).any()]


def in_turn(sides: Mapping[str, Callable[[], Rates]], rounds: int, first_round: int = 0) -> dict[str, np.ndarray]:
    """Each side's rates of prefill and of decode, by round."""
    rates = {name: list[Rates]() for name in sides}
    for turn in range(first_round, first_round + rounds):
        for name in list(sides)[:: -1 if turn % 2 else 1]:
            rates[name].append(sides[name]())
            note(f"  round {turn}, {name}: {rates[name][-1][0]:.1f} and {rates[name][-1][1]:.1f}")
    return {name: np.reshape(found, (-1, 2)).T for name, found in rates.items()}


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
