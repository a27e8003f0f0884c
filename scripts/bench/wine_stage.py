"""A llama.cpp stage under Wine, compared with the same stage on Linux.

    python -m scripts.bench.wine_stage [--threads 1 2] [--rounds 5]

The stage has eight middle layers of a GGUF file with random Q4_K_M weights. Both sides stay loaded and alternate in each round.
Wine's side is the environment of `./scripts/test-windows`, whose llama.cpp is built by MinGW with the same instructions as
the Linux side. Both use our CPU kernels. Channels and scheduling are not measured. About two minutes on an idle machine, once that environment exists.

MinGW's OpenMP is slow under Wine, and about halves decode with two threads. Microsoft's compiler has another runtime.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from scripts.bench.tables import header, row, spread

# ruff: noqa: PLC0415 - each side imports only what its system has

LAYERS = (7, 15)
PROMPT_TOKENS, ANSWER_TOKENS = 128, 48
PAUSE_SECONDS = 0.3
"""Until the other side's idle threads have stopped spinning."""
Stage = subprocess.Popen[bytes]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", nargs="+", default=["1", "2"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--stage", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.stage:
        be_stage(given.stage)
        return
    from scripts.bench.gguf_shapes import SHAPES, shaped_gguf
    from scripts.windows.environment import make
    from tests.tools.wine import adopting_orphans, windows_path, wine_session

    with adopting_orphans():
        environment = make(with_llama=True)
    file = shaped_gguf("dense")
    title = f"{LAYERS[1] - LAYERS[0]} layers of {SHAPES['dense'].title}, random weights"
    header(title, "", f"prefill of {PROMPT_TOKENS} tokens, tokens/s", "decode, tokens/s")
    with tempfile.TemporaryDirectory(dir=file.parent) as directory, wine_session(environment) as windows:
        Path(directory, "model.gguf").hardlink_to(file)
        module = ("-m", "scripts.bench.wine_stage", "--stage")
        sides = [
            ([sys.executable, *module, directory], os.environ),
            (["wine", str(environment.python), *module, windows_path(directory)], windows.variables),
        ]
        for threads in given.threads:
            with ExitStack() as stack:
                stages = [stack.enter_context(started(*side, threads)) for side in sides]
                linux, wine = zip(*([measure(stage) for stage in stages] for _ in range(given.rounds)), strict=True)
            row(f"{threads} thread{'s' * (threads != '1')}", "Linux", *map(spread, zip(*linux, strict=True)))
            row("", "Wine", *map(spread, zip(*wine, strict=True)))
            ratios = ([ours[column] / its[column] for its, ours in zip(linux, wine, strict=True)] for column in (0, 1))
            row("", "Wine / Linux", *(spread(each, 2) for each in ratios))


@contextmanager
def started(command: Sequence[str], variables: Mapping[str, str], threads: str) -> Generator[Stage]:
    """A loaded and warm stage. It ends with its input."""
    environment = {**variables, "MESHINFER_THREADS": threads}
    # Under Wine 8, Python does not start if its output is a Linux file.
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as stage:
        measure(stage)
        yield stage


def measure(stage: Stage) -> list[float]:
    """Tokens per second of prefill and decode."""
    assert stage.stdin
    assert stage.stdout
    time.sleep(PAUSE_SECONDS)
    stage.stdin.write(b"\n")
    stage.stdin.flush()
    for line in stage.stdout:
        if line.startswith(b"["):
            return json.loads(line)
        sys.stderr.buffer.write(line)
    raise SystemExit("a stage has ended")


def be_stage(directory: Path) -> None:
    """Load the layers as a runner does, and measure once for each line of input."""
    from meshinfer.engine.llama.engine import LlamaEngine

    LlamaEngine().prepare()
    import numpy as np

    from meshinfer.engine.llama.context import Context, ContextSize
    from meshinfer.engine.llama.layer_range import load_range
    from meshinfer.engine.llama.machine.tuning import kernel_choice, repacks

    if not (kernels := kernel_choice()):
        raise SystemExit("the CPU kernels for llama.cpp are not built")
    layers = load_range(directory, *LAYERS, repacks=repacks, kernels=kernels)
    context = Context(layers, ContextSize(512, 1, PROMPT_TOKENS, 1, "f16"))
    hidden = np.random.default_rng(0).standard_normal((1, PROMPT_TOKENS, layers.input_width), np.float32)

    def seconds(position: int, tokens: int) -> float:
        began = time.perf_counter()
        context.run([0], [position], np.ones((1, tokens), np.int32), hidden[:, :tokens], "last")
        return time.perf_counter() - began

    for _ in sys.stdin:
        context.remove(0)
        prefill = seconds(0, PROMPT_TOKENS)
        decode = statistics.fmean(seconds(PROMPT_TOKENS + step, 1) for step in range(ANSWER_TOKENS))
        print(json.dumps([PROMPT_TOKENS / prefill, 1 / decode]), flush=True)


if __name__ == "__main__":
    main()
