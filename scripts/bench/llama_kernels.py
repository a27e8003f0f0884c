"""The llama.cpp engine with our CPU kernels and with its own: perplexity, a long context, and a busy machine.

    python -m scripts.bench.llama_kernels [--parts perplexity speed] [--types IQ2_S] [--windows 16] [--context 16384] [--rounds 5]

Perplexity takes real weights in each type; quantising them takes an hour. Speed takes four layers of a mixture with random weights, without
an LM head. Both sides stay loaded and alternate. The busy machine has one program that computes without a pause.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
from tokenizers import Tokenizer

from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.cpu.library import loaded_kernels
from meshinfer.engine.llama.cpu.weights import KernelChoice
from meshinfer.engine.llama.engine import LlamaEngine
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.loading.cuts import layer_count
from meshinfer.engine.llama.machine.tuning import repacks
from meshinfer.models.formats.gguf import read_header
from scripts.bench import assets
from scripts.bench.gguf_shapes import HYBRID_MOE, whole_depth_gguf
from scripts.bench.prefill_activations import MODELS, downloaded, log_probabilities, quantised
from scripts.bench.tables import header, row, spread

WINDOW_TOKENS, PROMPT_TOKENS, ANSWER_TOKENS, LAYERS = 512, 128, 32, 4
TOLERANCE = 0.005
MODEL = "granite"
TYPES = (
    "Q4_K",
    "Q4_0",
    "Q8_0",
    "MXFP4",
    "IQ4_NL",
    "IQ4_XS",
    "IQ3_S",
    "IQ3_XXS",
    "IQ2_S",
    "IQ2_XS",
    "IQ2_XXS",
    "IQ1_M",
    "IQ1_S",
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", default=["perplexity", "speed"], choices=["perplexity", "speed"])
    parser.add_argument("--types", nargs="+", default=TYPES)
    parser.add_argument("--windows", type=int, default=16, help=f"of {WINDOW_TOKENS} tokens each")
    parser.add_argument("--context", type=int, default=16384)
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    LlamaEngine().prepare()
    if not loaded_kernels():
        sys.exit("The CPU kernels for llama.cpp are not built. Run `meshinfer engine install`.")
    if "speed" in given.parts:
        compare_speed(given.context, given.rounds)
    if "perplexity" in given.parts:
        header(f"perplexity of {MODELS[MODEL].partition('/')[2]}", "llama.cpp's kernels", "ours", "difference")
        if max(abs(compare_perplexity(each, given.windows)) for each in given.types) > TOLERANCE:
            sys.exit("A difference exceeds the tolerance.")


@contextmanager
def both_sides(file: Path, end: int, cells: int) -> Generator[list[Context]]:
    """A context with llama.cpp's kernels, and one with ours."""
    size, contexts = ContextSize(cells, 1, WINDOW_TOKENS, WINDOW_TOKENS, "f16"), list[Context]()
    with ExitStack() as stack:
        for kernels in (None, KernelChoice(loaded_kernels())):
            layers = load_range(assets.imported(file)[1], 0, end, repacks=repacks, kernels=kernels)
            contexts.append(stack.enter_context(closing(Context(stack.enter_context(closing(layers)), size))))
        yield contexts


def compare_perplexity(type_: str, count: int) -> float:
    file, text = quantised(source := downloaded(MODEL), MODEL, type_), " ".join(topics["specialnames"].split())
    ids = Tokenizer.from_file(str(source / "tokenizer.json")).encode(text).ids[: count * WINDOW_TOKENS]

    def loss(context: Context, window: np.ndarray) -> float:
        context.remove(0)
        found = log_probabilities(context.run([0], [0], window[None], None, "all"))
        return -found[np.arange(WINDOW_TOKENS - 1), window[1:]].mean()

    with both_sides(file, layer_count(read_header(file)), WINDOW_TOKENS) as sides:
        windows = np.array(ids, np.int32).reshape(count, WINDOW_TOKENS)
        own, ours = (np.exp(np.mean([loss(side, window) for window in windows])) for side in sides)
    row(type_, f"{own:.3f}", f"{ours:.3f}", f"{ours / own - 1:+z.2%}")
    return ours / own - 1


def compare_speed(context_tokens: int, rounds: int) -> None:
    header(f"{LAYERS} layers of {HYBRID_MOE.title}: speed-up by our kernels", "prefill", "decode")
    cells = context_tokens + (rounds + 1) * (PROMPT_TOKENS + ANSWER_TOKENS) * 3
    with both_sides(whole_depth_gguf("hybrid-moe", 2 * LAYERS), LAYERS, cells) as sides:
        row("idle, short context", *speed_ups(sides, rounds))
        with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as program:
            try:
                row("busy, short context", *speed_ups(sides, rounds))
            finally:
                program.kill()
        while sides[1].length(0) + WINDOW_TOKENS <= context_tokens:
            seconds(sides[1], WINDOW_TOKENS)
        assert sides[0].load(0, sides[1].save(0))
        row(f"idle, {context_tokens:,} tokens", *speed_ups(sides, rounds))
    print()


def speed_ups(sides: Sequence[Context], rounds: int) -> list[str]:
    def times(side: Context) -> tuple[float, float]:
        return seconds(side, PROMPT_TOKENS), sum(seconds(side, 1) for _ in range(ANSWER_TOKENS))

    found = np.array([[times(side) for side in sides] for _ in range(rounds + 1)])[1:]
    return [spread(each, 2) for each in (found[:, 0] / found[:, 1]).T]


def seconds(context: Context, tokens: int) -> float:
    position, began = context.length(0), time.perf_counter()
    context.run(
        [0], [position], np.random.default_rng(position).integers(100, 30_000, (1, tokens), np.int32), None, "last"
    )
    return time.perf_counter() - began


if __name__ == "__main__":
    main()
