# ruff: noqa: PLC0415 - MLX is imported in its own process
"""Decode with several sequences in one batch, compared with `llama-batched-bench`.

    python -m scripts.bench.streams [--streams 1,4,8] [--threads 2] [Q4_K | FILE.gguf]

A type stands for the random model of `gguf_files`. Both programs take the same file, one after the other, `--rounds` times.
An idle machine is assumed.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path

from scripts.bench import assets
from scripts.bench.gguf_files import KINDS, random_model, taken
from scripts.bench.tables import header, row, spread

PROMPT_TOKENS, ANSWER_TOKENS = 16, 32


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="*", default=["Q4_K"], help=f"GGUF files, or of {', '.join(KINDS)}")
    parser.add_argument("--streams", default="1,4,8", help="numbers of sequences in a batch")
    parser.add_argument("--threads", default="2")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--llama", type=Path, help="the directory of another build of llama.cpp")
    parser.add_argument("--directory", type=Path, default=Path("/tmp/meshinfer-bench-gguf"))
    parser.add_argument("--batches-of", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.batches_of:
        print(json.dumps(decode_batches(options.batches_of, [int(rows) for rows in options.streams.split(",")])))
        return
    options.directory.mkdir(parents=True, exist_ok=True)
    files: dict[str, Path] = {}
    for model in options.models:
        if model in KINDS:
            files[model] = random_model(options.directory / f"random.{model}.gguf", model)
        elif (file := Path(model)).is_file():
            link = files[file.stem] = options.directory / file.name  # it is converted into a directory beside this
            if not link.exists():
                link.symlink_to(file.resolve())
        else:
            parser.error(f"{model} is neither a file nor one of {', '.join(KINDS)}")
    llama = options.llama or assets.llama_cpp("llama-batched-bench")
    compare_streams(llama, files, options.threads.split(","), options.rounds, options.streams)


def compare_streams(llama: Path, files: dict[str, Path], threads: list[str], rounds: int, streams: str) -> None:
    sizes = ["-npp", str(PROMPT_TOKENS), "-ntg", str(ANSWER_TOKENS), "-npl", streams, "--output-format", "jsonl"]
    header("model", "threads", "engine", *(f"batch of {rows}, tokens/s in total" for rows in streams.split(",")))
    for kind, file in files.items():
        ours = ["-m", "scripts.bench.streams", "--batches-of", str(taken(file)), "--streams", streams]
        for count in threads:
            measured: dict[str, list[list[float]]] = {"llama.cpp": [], "meshinfer": []}
            for _ in range(rounds):
                lines = _output(str(llama / "llama-batched-bench"), "-m", str(file), "-t", count, *sizes).splitlines()
                measured["llama.cpp"].append([json.loads(line)["speed_tg"] for line in lines if line.startswith("{")])
                printed = _output("env", f"MESHINFER_THREADS={count}", sys.executable, *ours)
                measured["meshinfer"].append(json.loads(printed.splitlines()[-1]))
            for engine, runs in measured.items():
                row(kind, count, engine, *map(spread, zip(*runs, strict=True)))


def decode_batches(folder: Path, streams: list[int]) -> list[float]:
    """Tokens per second of a seat's own stage, for each number of rows. It is the mean, as in `llama-batched-bench`."""
    from meshinfer.engine.mlx.machine.platform import prepare_process

    platform = prepare_process(build=True)
    import mlx.core as mx

    from meshinfer.engine.mlx.loading.loader import load_seat
    from meshinfer.engine.mlx.steps.captured_steps import CapturedSteps

    stage = load_seat(
        folder, 0, None, computes_float32=True, keeps_weights=platform.keeps_weights, kv_format="f16"
    ).stage

    def measure(rows: int) -> float:
        cache, captured = [entry.merge([entry] * rows) for entry in stage.make_cache()], CapturedSteps(stage)
        tokens = mx.arange(rows * PROMPT_TOKENS).reshape(rows, -1)
        mx.eval(stage(tokens, (), cache), stage.state_arrays(cache))
        began = time.perf_counter()
        for step in range(ANSWER_TOKENS):
            tokens = mx.array([[step + index] for index in range(rows)])
            if captured.run(1, tokens, (), cache) is None:
                mx.eval(stage(tokens, (), cache), stage.state_arrays(cache))
        return rows * ANSWER_TOKENS / (time.perf_counter() - began)

    return [measure(rows) for rows in streams]


def _output(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)}: {done.stderr[-1500:]}")
    return done.stdout


if __name__ == "__main__":
    main()
