"""Speed with GGUF files, compared with llama.cpp, for each type of tensors; and whether both give the same text.

    python -m scripts.bench.gguf_files [--threads 2] [Q4_0 Q4_K]

Speed: a model of Llama's shape with random weights, all of one type. Both programs take the same file, one after the other,
`--rounds` times. A row has medians and ranges, and is printed as soon as it is measured; all rows of a type take about a
minute. A quiet machine is assumed. On one with other work, `--busy` counts the processor time of one thread.

`--text` instead compares greedy answers of SmolLM2-135M, which `llama-quantize` brings into each type.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any

import numpy as np

from scripts.bench import assets
from scripts.bench.cpu import small_gguf
from scripts.bench.tables import header, row, spread

PROMPT_TOKENS, ANSWER_TOKENS = 128, 40
KINDS = ("Q4_0", "Q4_K", "Q5_K", "Q6_K", "Q8_0", "IQ4_XS", "F16", "BF16")
HIDDEN, INNER, LAYERS, HEADS, KEPT_HEADS, VOCABULARY = 2048, 5632, 8, 32, 4, 32000
TEXT_TOKENS = 20
"""llama.cpp rounds activations to 8 bits, so long answers differ where two tokens are almost equally likely."""
PROMPT = "The first ten numbers are one, two, three,"
SCALES = {"Q4_1": 2, "Q5_1": 2, "Q2_K": 2, "Q4_K": 2, "Q5_K": 2}
"""The number of float16 scales in a block; other types have one."""
MEANS = {"Q4_K": 7.5, "Q5_K": 15.5}
"""The mean of a random integer of these types."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kinds", nargs="*", metavar="TYPE", help=f"of {', '.join(KINDS)}; default: all")
    parser.add_argument("--llama", type=Path, help="the directory of another build of llama.cpp")
    parser.add_argument("--threads", default="1,2")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--busy", action="store_true", help="count processor time, with one thread")
    parser.add_argument("--text", action="store_true", help="compare answers instead of speed")
    parser.add_argument("--directory", type=Path, default=Path("/tmp/meshinfer-bench-gguf"))
    parser.add_argument("--prepare", action="store_true", help="only make the files")
    parser.add_argument("--answer", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.answer:
        print(answer(options.answer, PROMPT, TEXT_TOKENS))
        return
    options.directory.mkdir(parents=True, exist_ok=True)
    kinds: list[str] = options.kinds or list(KINDS)
    if unknown := set(kinds) - set(KINDS):
        parser.error(f"unknown type {', '.join(unknown)}; known are {', '.join(KINDS)}")
    if options.text:
        compare_texts(options.llama or assets.llama_cpp("llama-completion", "llama-quantize"), kinds, options.directory)
        return
    files = {kind: random_model(options.directory / f"random.{kind}.gguf", kind) for kind in kinds}
    if not options.prepare:
        with tempfile.TemporaryDirectory() as scratch:
            clock = processor_clock(Path(scratch)) if options.busy else None
            llama = options.llama or assets.llama_cpp("llama-bench")
            compare_speeds(llama, files, ["1"] if clock else options.threads.split(","), options.rounds, clock)


# --- speed ----------------------------------------------------------------------------------------


CLOCK = """#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t, timespec* now) noexcept { return syscall(SYS_clock_gettime, CLOCK_PROCESS_CPUTIME_ID, now); }
"""
"""Makes every clock of a program count its processor time; `llama-bench` knows none that does."""


def processor_clock(directory: Path) -> Path:
    source, library = directory / "clock.cpp", directory / "clock.so"
    source.write_text(CLOCK, encoding="utf-8")
    _run("g++", "-shared", "-fPIC", "-o", str(library), str(source))
    return library


def compare_speeds(llama: Path, files: dict[str, Path], threads: list[str], rounds: int, clock: Path | None) -> None:
    header("type", "threads", "engine", f"prefill of {PROMPT_TOKENS} tokens, tokens/s", "decode, tokens/s")
    for kind, file in files.items():
        for count in threads:
            measured: dict[str, list[dict[str, float]]] = {"llama.cpp": [], "meshinfer": []}
            for _ in range(rounds):
                measured["llama.cpp"].append(llama_cpp(llama, file, count, clock))
                measured["meshinfer"].append(meshinfer(file, count, clock))
            for engine, runs in measured.items():
                row(kind, count, engine, *(spread(run[phase] for run in runs) for phase in ("prefill", "decode")))


def llama_cpp(llama: Path, file: Path, threads: str, clock: Path | None) -> dict[str, float]:
    sizes = ["-p", str(PROMPT_TOKENS), "-n", str(ANSWER_TOKENS), "-r", "1"]
    preloaded = ["env", f"LD_PRELOAD={clock}"] if clock else []
    tests = json.loads(
        _run(*preloaded, str(llama / "llama-bench"), "-m", str(file), "-t", threads, *sizes, "-o", "json")
    )
    return {"prefill" if test["n_prompt"] else "decode": test["avg_ts"] for test in tests}


def meshinfer(file: Path, threads: str, clock: Path | None) -> dict[str, float]:
    os.environ["MESHINFER_THREADS"] = threads
    arguments = ["--context", str(PROMPT_TOKENS), "--child", "meshinfer", str(taken(file))]
    if clock:
        arguments.append("--processor-time")
    return json.loads(_run(sys.executable, "-m", "scripts.bench.cpu", *arguments).splitlines()[-1])


def taken(file: Path) -> Path:
    """The directory that `meshinfer models pull` makes of a GGUF file."""
    folder = file.with_suffix("")
    if not (folder / "config.json").exists():
        folder.mkdir(exist_ok=True)
        (folder / "model.gguf").unlink(missing_ok=True)
        (folder / "model.gguf").symlink_to(file.resolve())
        _run(sys.executable, "-m", "meshinfer.runner", "derive", str(folder), str(file))
    return folder


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)
    if done.returncode:
        sys.exit(f"{' '.join(command)}: {done.stderr[-1500:]}")
    return done.stdout


def random_model(path: Path, kind: str) -> Path:
    """A GGUF file with random weights of one type, and a vocabulary without meaning."""
    if path.exists():
        return path
    import gguf  # noqa: PLC0415 - only needed once

    half = path.with_suffix(".part")
    writer = gguf.GGUFWriter(str(half), "llama")
    writer.add_context_length(4096)
    writer.add_embedding_length(HIDDEN)
    writer.add_block_count(LAYERS)
    writer.add_feed_forward_length(INNER)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KEPT_HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_dimension_count(HIDDEN // HEADS)
    writer.add_vocab_size(VOCABULARY)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(["t", "0", *(f"t{index}" for index in range(VOCABULARY - 2))])
    writer.add_token_types([1] * VOCABULARY)
    writer.add_token_merges(["t 0"])
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(0)

    def matrix(name: str, rows: int, columns: int) -> None:
        add_random_matrix(writer, name, rows, columns, kind)

    matrix("token_embd.weight", VOCABULARY, HIDDEN)
    writer.add_tensor("output_norm.weight", np.ones(HIDDEN, np.float32))
    matrix("output.weight", VOCABULARY, HIDDEN)
    kept = HIDDEN * KEPT_HEADS // HEADS
    for layer in range(LAYERS):
        for name in ("attn_norm", "ffn_norm"):
            writer.add_tensor(f"blk.{layer}.{name}.weight", np.ones(HIDDEN, np.float32))
        for name, rows in (("attn_q", HIDDEN), ("attn_k", kept), ("attn_v", kept), ("attn_output", HIDDEN)):
            matrix(f"blk.{layer}.{name}.weight", rows, HIDDEN)
        for name, rows, columns in (("gate", INNER, HIDDEN), ("up", INNER, HIDDEN), ("down", HIDDEN, INNER)):
            matrix(f"blk.{layer}.ffn_{name}.weight", rows, columns)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return half.rename(path)


def add_random_matrix(
    writer: Any,
    name: str,
    rows: int,
    columns: int,
    kind: str,
    stack: tuple[int, ...] = (),
    *,
    scale: float = 1e-4,
    centred: bool = False,
) -> None:
    """`scale` is that of each block. Weights of Q4_K and Q5_K have a positive mean unless they are `centred`."""
    import gguf  # noqa: PLC0415 - only needed once

    number = gguf.GGMLQuantizationType[kind]
    per_block, block_bytes = gguf.GGML_QUANT_SIZES[number]
    random = np.random.default_rng(list(name.encode()))
    if per_block == 1:
        numbers = random.standard_normal((*stack, rows, columns), np.float32) / 50
        writer.add_tensor(name, gguf.quantize(numbers, number).view(np.uint8), raw_dtype=number)
        return

    def tofile(file: IO[bytes]) -> None:
        scales = np.full(SCALES.get(kind, 1), scale, np.float16)
        if centred and kind in MEANS:
            scales[1] *= MEANS[kind]  # the scale of the minima
        if kind == "MXFP4":
            scales = np.array([133 + round(math.log2(scale))], np.uint8)
        begin = block_bytes - scales.nbytes if kind in ("Q2_K", "Q3_K", "Q6_K") else 0
        for left in range(math.prod(stack) * rows * columns // per_block, 0, -(2**20)):  # a table has gigabytes
            blocks = random.integers(0, 256, (min(left, 2**20), block_bytes), dtype=np.uint8)
            blocks[:, begin : begin + scales.nbytes] = scales.view(np.uint8)
            file.write(blocks.data)

    # A lazy tensor, so that a file may be larger than the RAM.
    shape = (*stack, rows, columns // per_block * block_bytes)
    lazy = SimpleNamespace(shape=shape, dtype=np.dtype(np.uint8), nbytes=math.prod(shape), tofile=tofile)
    writer.add_tensor(name, lazy, raw_dtype=number)


# --- text -----------------------------------------------------------------------------------------


def compare_texts(llama: Path, kinds: list[str], directory: Path) -> None:
    source = small_gguf(directory)
    for kind in kinds:
        file = directory / f"SmolLM2.{kind}.gguf"
        if not file.exists():
            half = file.with_suffix(".part")
            _run(str(llama / "llama-quantize"), "--allow-requantize", str(source), str(half), kind)
            half.rename(file)
        command = [str(llama / "llama-completion"), "-m", str(file), "-p", PROMPT, "-n", str(TEXT_TOKENS)]
        theirs = (
            _run(*command, "--temp", "0", "-no-cnv", "--no-display-prompt", "--no-warmup").removeprefix(PROMPT).strip()
        )
        ours = _run(sys.executable, "-m", "scripts.bench.gguf_files", "--answer", str(taken(file)))
        print(
            f"{kind}: {'the same' if ours.strip() == theirs else f'{ours.strip()!r} instead of {theirs!r}'}", flush=True
        )


def answer(folder: Path, prompt: str, count: int) -> str:
    """Greedy continuation by a seat's own stage."""
    from meshinfer.engine.mlx.machine.platform import prepare_process  # noqa: PLC0415

    platform = prepare_process(build=True)
    import mlx.core as mx  # noqa: PLC0415
    from tokenizers import Tokenizer  # noqa: PLC0415

    from meshinfer.engine.mlx.loading.loader import load_seat  # noqa: PLC0415

    seat = load_seat(folder, 0, None, computes_float32=True, keeps_weights=platform.keeps_weights)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    cache, tokens, told = seat.stage.make_cache(), tokenizer.encode(prompt).ids, list[int]()
    for _ in range(count):
        logits: Any = seat.stage(mx.array([tokens]), (), cache)
        tokens = [int(mx.argmax(logits[:, -1], -1).item())]
        told += tokens
    return tokenizer.decode(told)


if __name__ == "__main__":
    main()
