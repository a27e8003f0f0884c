"""The time of single steps on the CPU kernels, against an earlier commit, and where decode steps spend it.

    python -m scripts.bench.cpu_steps [--model hybrid-moe] [--against COMMIT] [--rounds 9] [--context 32] [--layers 4]
                                      [--experts 256] [--steps 1x1 1x4 4x1 16x1]

Each side holds the model in a process of its own, and the sides alternate. A step includes sampling. `4x1` decodes four
sessions, and `1x4` verifies three draft tokens of one session. The speed-up is the median of the ratios within each round. An idle machine is assumed.
For the same model over HTTP and against other engines, see `cpu_rival`.
"""

# ruff: noqa: PLC0415 - the CPU kernels are loaded before MLX, and the earlier commit lacks the other benchmarks' imports

from __future__ import annotations

import argparse
import ctypes
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from meshinfer.engine.interface.sampling import SampleInput
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.system.hardware.cpu import PREFILL_VARIABLE
from meshinfer.wire.records import Sampling
from meshinfer.wire.steps import CacheOperation

SAMPLING = Sampling(seed=1, temperature=0.7, top_k=20, top_p=0.8)
"""Qwen's recommended settings."""
REPEATS, CHUNK_TOKENS = 5, 512
MOST_ROWS, SCRATCH = 32, 100
LEAST_SHOWN_SECONDS = 3e-4


class Steps:
    """Runs the steps of a batch as `MlxStage` does, on random tokens."""

    def __init__(self, directory: Path, context: int) -> None:
        self._library = ctypes.CDLL(str(prepare_process(build=True, only_models=True).kernels.path))
        import mlx.core as mx

        from meshinfer.engine.mlx.caches.kv_cache import CacheTable
        from meshinfer.engine.mlx.cpu.precision import choose_decode_precision
        from meshinfer.engine.mlx.loading.loader import load_seat
        from meshinfer.engine.mlx.steps.captured_steps import CapturedSteps

        mx.set_cache_limit(64 * 1024**2)
        self._stage = load_seat(directory, 0, None, computes_float32=True, keeps_weights=True, kv_format="f16").stage
        choose_decode_precision(self._stage.model)
        self._caches, self._captured = CacheTable(self._stage, MOST_ROWS), CapturedSteps(self._stage)
        self._random, self._batches = np.random.default_rng(0), {1}
        self._caches.apply([CacheOperation("new", SCRATCH), CacheOperation("merge", 1, (SCRATCH,))], {})
        for start in range(0, context, CHUNK_TOKENS):
            self._step(1, min(CHUNK_TOKENS, context - start), samples=False)

    def seconds(self, rows: int, tokens: int) -> tuple[float, float]:
        """The median time of a step, and of its part outside the thread pool."""
        shared: Any = self._library.meshinfer_shared_seconds
        shared.restype = ctypes.c_double
        wholes, serials = list[float](), list[float]()
        for _ in range(REPEATS):
            began, before = time.perf_counter(), shared()
            self._step(rows, tokens)
            wholes.append(time.perf_counter() - began)
            serials.append(wholes[-1] - (shared() - before))
        return median(wholes), median(serials)

    def profile(self, rows: int, steps: int) -> dict[str, tuple[float, float]]:
        """The seconds of each operation of a decode step, outside the thread pool and inside it."""
        found: dict[str, tuple[float, float]] = {}

        @ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_double, ctypes.c_double)
        def report(name: bytes, serial: float, shared: float) -> None:
            found[name.decode()] = serial / steps, shared / steps

        self.seconds(rows, 1)  # captures the step
        self._library.meshinfer_profile_begin()
        began = time.perf_counter()
        for _ in range(steps):
            self._step(rows, 1)
        whole = (time.perf_counter() - began) / steps
        self._library.meshinfer_profile_end(report)
        return found | {"Python, sampling and profiling": (whole - sum(map(sum, found.values())), 0.0)}

    def _step(self, rows: int, count: int, *, samples: bool = True) -> None:
        """Run a step on the batch of this size, whose cache has that number. It begins with copies of the lone session."""
        import mlx.core as mx

        from meshinfer.engine.mlx.sampling import sample_tokens

        if rows not in self._batches:
            self._batches.add(rows)
            self._caches.apply(
                [CacheOperation("copy", rows, (1,)), *[CacheOperation("extend", rows, (1,))] * (rows - 1)], {}
            )
        tokens = mx.array(self._random.integers(100, 30_000, (rows, count), np.int32))
        cache = self._caches.cache_for(rows, [1] * rows)
        with self._caches.stepping(rows, (count - 1) * samples):
            logits = self._captured.run(rows, tokens, (), cache) if count == 1 else self._captured.drop(rows)
            if logits is None:
                logits = self._stage(tokens, (), cache).reshape(rows * count, -1)
                mx.eval(logits if samples else (), self._stage.state_arrays(cache))
        if samples:
            sample_tokens(logits, [SampleInput(SAMPLING, index) for index in range(rows * count)])


@contextmanager
def side(code: Path, directory: Path, context: int) -> Generator[Callable[[str, int, int], Any]]:
    """A function that calls a method of `Steps` in a process with the package from `code`."""
    command = [sys.executable, "-P", __file__, "--serve", str(directory), str(context)]
    environment = {PREFILL_VARIABLE: "auto", **os.environ, "PYTHONPATH": str(code)}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as child:

        def call(method: str, *arguments: int) -> Any:
            assert child.stdout
            print(method, *arguments, file=child.stdin, flush=True)
            return json.loads(child.stdout.readline())

        call("seconds", 1, 1)
        yield call


def serve(directory: str, context: str) -> None:
    steps = Steps(Path(directory), int(context))
    for method, *arguments in map(str.split, sys.stdin):
        print(json.dumps(getattr(steps, method)(*map(int, arguments))), flush=True)
    os._exit(0)  # MLX's threads may abort an orderly exit


def main() -> None:
    from scripts.bench import assets
    from scripts.bench.gguf_shapes import WHOLE_DEPTH, whole_depth_gguf
    from scripts.bench.tables import header, row, spread
    from tests.releases.code import LAST_RELEASE, unpack_release

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="hybrid-moe", help=f"a GGUF file, or one of: {', '.join(WHOLE_DEPTH)}")
    parser.add_argument("--layers", type=int, default=0, help="fewer layers, for a long context")
    parser.add_argument("--experts", type=int, default=0, help="the number of stored experts")
    parser.add_argument("--steps", nargs="+", default=["1x1", "1x4", "4x1", "16x1"], help="each as SESSIONSxTOKENS")
    parser.add_argument("--against", default=LAST_RELEASE, help="a commit; by default the last release")
    parser.add_argument("--context", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=9)
    given = parser.parse_args()
    file = (
        whole_depth_gguf(given.model, given.layers, given.experts) if given.model in WHOLE_DEPTH else Path(given.model)
    )
    _, directory = assets.imported(file)
    with tempfile.TemporaryDirectory() as code:
        unpack_release(given.against, Path(code))
        with side(Path(code), directory, given.context) as old, side(assets.ROOT, directory, given.context) as new:
            header("step", f"{given.against[:8]}, ms", "this commit, ms", "speed-up")
            steps = {title: tuple(map(int, title.split("x"))) for title in given.steps}
            for title, shape in steps.items():
                times = {old: list[Any](), new: list[Any]()}
                for turn in range(given.rounds):
                    for call in (old, new)[:: -1 if turn % 2 else 1]:
                        times[call].append(call("seconds", *shape))
                for index, name in enumerate((title, f"{title}, outside the thread pool")):
                    before, after = (1000 * np.array(each)[:, index] for each in times.values())
                    known = ~np.isnan(before)
                    row(name, spread(before[known]), spread(after), spread((before / after)[known], 2))
            print()
            profiles = {rows: new("profile", rows, 5) for rows, tokens in steps.values() if tokens == 1}
            header("operation: ms outside the thread pool + inside", *(f"{rows}x1" for rows in profiles))
            for name, seconds in (
                sorted(profiles[max(profiles)].items(), key=lambda item: -sum(item[1])) if profiles else ()
            ):
                if sum(seconds) >= LEAST_SHOWN_SECONDS:
                    found = (each.get(name, (0, 0)) for each in profiles.values())
                    row(name, *(f"{1000 * serial:.1f} + {1000 * shared:.1f}" for serial, shared in found))


if __name__ == "__main__":
    serve(*sys.argv[2:]) if sys.argv[1:2] == ["--serve"] else main()
