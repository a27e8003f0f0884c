"""Runs every tiny model whole and at every legal cut, and writes the results to the package and to docs/reference/models.md.

    python -m tests.engine.llama.architectures            write both files
    python -m tests.engine.llama.architectures NAME …     print the results for these recipes

The reference is llama.cpp's own `llama_decode` on the whole file. A stage must give the same bits, from a file that has only
the tensors which its node would fetch. The models run in a child process, because llama.cpp aborts on errors.
"""

# pyright: basic

from __future__ import annotations

import ctypes
import itertools
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from meshinfer.engine.llama.layer_range import load_range
from meshinfer.engine.llama.library import ggml_function, lc
from meshinfer.engine.llama.loading import cuts
from meshinfer.engine.llama.range_context import RangeContext
from meshinfer.models.formats.gguf import GgufHeader, read_header
from meshinfer.models.formats.gguf_architectures import GGUF_EMBEDDERS, NOT_TEXT, VERDICTS_FILE, Verdict
from meshinfer.models.pieces import ENDS, EVERY, FIRST, LAST
from tests.engine.llama.tiny_models import tiny_model
from tests.engine.llama.tiny_recipes import RECIPES, VOCABULARY

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "reference" / "models.md"
TABLE = re.compile(r"^\| runs \| splits \| GGUF architectures \|\n(\|.*\n)+", re.MULTILINE)
ROWS: dict[Verdict, str] = {
    "splits": "yes | yes", "whole": "yes | no", "differs": "yes | no", "untested": "untested | no", "fails": "no | no",
}  # fmt: skip
POPULAR = {
    "deepseek2": "DeepSeek-V3, Kimi K2", "deepseek4": "DeepSeek-V4-Flash", "deepseek41": "DeepSeek-V4.1-Flash",
    "gemma4": "Gemma 4", "glm5-next": "GLM-5.3-Flash", "gpt-oss": "gpt-oss", "inkling2_loop": "Inkling-2-Mini",
    "lfm2": "LFM2, 2.5", "llama": "Llama 2 and 3, Mistral, SmolLM2", "muse-glimmer": "Muse Glimmer",
    "nemotron_h_moe": "Nemotron 3", "qwen35": "Qwen3.5 to 3.8", "qwen35moe": "Qwen3.6-35B-A3B",
    "qwen3moe": "Qwen3-Coder", "qwen3next": "Qwen3-Coder-Next", "qwen4exp": "Qwen3.8-Flash-Next",
}  # fmt: skip
UNIMPLEMENTED = ("gptj",)
"""llama.cpp has only their names."""

STEPS = (((0, 1), 24), ((1,), 60), ((1,), 47), ((0, 1), 1), ((0, 1), 1), ((0,), 1))
"""Sequences and tokens of each step. One sequence passes 128 tokens, DeepSeek-V4's largest compression ratio."""
ALL_PAIRS_CUTS = 12
"""With more cuts, the middle stages are those between neighbouring cuts and those of a third of the model."""


@dataclass(frozen=True)
class Result:
    """What one tiny model has shown."""

    verdict: Verdict
    detail: str = ""


# --- in the child process -------------------------------------------------------------------------


def check(name: str, directory: Path) -> Iterator[Result]:
    """Before each part of the check, the result if the process ends in it. The last one is the result."""
    yield Result("fails", "whole")
    file = tiny_model(name, directory, weight_type="Q4_0" if "+" in name else "F32")  # quantised weights are repacked
    header, expected = read_header(file), _reference(file)
    count, points = cuts.layer_count(header), cuts.legal_cuts(header)

    def run(start: int, end: int, inputs: Sequence[Any] | None = None) -> list[np.ndarray]:
        return run_steps(part_of(file, header, start, end), start, end, inputs)

    if not all(np.isfinite(step).all() and step.std() > 0.01 for step in expected) or not _equal(
        run(0, count), expected
    ):
        return
    hidden: dict[int, list[np.ndarray]] = {}
    for cut in points:
        yield Result("differs", f"cut at {cut}")
        hidden[cut] = run(0, cut)
        if hidden[cut][0].shape[-1] != cuts.carried_width(header, cut):
            return
        if not _equal(run(cut, count, hidden[cut]), expected):
            return
    for start, end in _middle_stages(points):
        yield Result("differs", f"middle stage [{start}, {end})")
        output = run(start, end, hidden[start])
        if not _equal(output, hidden[end]) and not _equal(run(end, count, output), expected):
            return
    yield Result("splits", f"cuts {list(points)} of {count}") if points else Result("whole", cuts.whole_reason(header))


def _middle_stages(points: Sequence[int]) -> list[tuple[int, int]]:
    if len(points) <= ALL_PAIRS_CUTS:
        return list(itertools.combinations(points, 2))
    return [*itertools.pairwise(points), *zip(points[::5], points[len(points) // 3 :: 5], strict=False)]


def _equal(some: Sequence[np.ndarray], others: Sequence[np.ndarray]) -> bool:
    return all(np.array_equal(one.ravel(), other.ravel()) for one, other in zip(some, others, strict=True))


def part_of(file: Path, header: GgufHeader, start: int, end: int) -> Path:
    """A stored model with holes for the tensors that a stage with these layers does not fetch."""
    needed = {EVERY, *range(start, end)}
    needed |= ({FIRST, ENDS} if start == 0 else set()) | ({LAST, ENDS} if end == cuts.layer_count(header) else set())
    target = file.parent / "part" / "model.gguf"
    target.parent.mkdir(exist_ok=True)
    target.unlink(missing_ok=True)
    with file.open("rb") as source, target.open("wb") as part:
        part.write(source.read(header.header_bytes))
        part.truncate(file.stat().st_size)
        for tensor in header.tensors.values():
            if cuts.tensor_use(header, tensor.name) in needed:
                part.seek(source.seek(tensor.offset))
                part.write(source.read(tensor.size_bytes))
    return target.parent


def _steps() -> Iterator[tuple[tuple[int, ...], list[int], np.ndarray]]:
    """Sequences, their first positions, and their tokens."""
    rng, lengths = np.random.default_rng(0), [0, 0]
    for sequences, length in STEPS:
        positions = [lengths[each] for each in sequences]
        yield sequences, positions, rng.integers(0, VOCABULARY, (len(sequences), length), np.int32)
        for each in sequences:
            lengths[each] += length


def context_params() -> Any:
    """Two sequences in one KV cache, on one thread."""
    params = lc.llama_context_default_params()
    params.n_ctx, params.n_batch, params.n_ubatch, params.n_seq_max = 256, 64, 64, 2
    params.n_threads = params.n_threads_batch = 1
    params.kv_unified, params.swa_full = True, False
    return params


def _reference(file: Path) -> list[np.ndarray]:
    """All logits of each step, from llama.cpp alone."""
    params = lc.llama_model_default_params()
    params.n_gpu_layers = 0
    model = lc.llama_model_load_from_file(bytes(file), params)
    context, batch = lc.llama_init_from_model(model, context_params()), lc.llama_batch_init(64, 0, 1)
    logits: list[np.ndarray] = []
    for sequences, positions, tokens in _steps():
        batch.n_tokens = tokens.size
        for index, ((row, column), token) in enumerate(np.ndenumerate(tokens)):
            batch.token[index], batch.pos[index], batch.logits[index] = token, positions[row] + column, True
            batch.n_seq_id[index], batch.seq_id[index][0] = 1, sequences[row]
        assert lc.llama_decode(context, batch) == 0
        logits.append(np.ctypeslib.as_array(lc.llama_get_logits(context), (tokens.size, VOCABULARY)).copy())
    lc.llama_batch_free(batch)
    lc.llama_free(context)
    lc.llama_model_free(model)
    return logits


def run_steps(
    directory: Path, start: int, end: int, inputs: Sequence[Any] | None, kernels: Any = None, params: Any = None
) -> list[np.ndarray]:
    """The output of a stage for each of `STEPS`."""
    with (
        closing(load_range(directory, start, end, kernels=kernels)) as layers,
        closing(RangeContext(layers, params or context_params())) as context,
    ):
        return [
            np.array(context.run(sequences, positions, tokens, inputs[step] if inputs else None, logits="all"))
            for step, (sequences, positions, tokens) in enumerate(_steps())
        ]


def _work(names: Sequence[str]) -> None:
    for name in names:
        with tempfile.TemporaryDirectory(dir=Path.cwd()) as directory:
            for result in check(name, Path(directory)):
                print(json.dumps([name, result.verdict, result.detail]), flush=True)  # noqa: T201


# --- in the parent --------------------------------------------------------------------------------


def results_of(names: Sequence[str]) -> dict[str, Result]:
    """The result for each of these recipes."""
    results: dict[str, Result] = {}
    while rest := [name for name in names if name not in results]:
        with tempfile.TemporaryDirectory() as scratch:
            code = f"import sys; sys.path.insert(0, {str(ROOT)!r}); import {__spec__.name} as a; a._work({rest!r})"
            done = subprocess.run(
                [sys.executable, "-c", code], capture_output=True, text=True, cwd=scratch, check=False
            )
        lines = [json.loads(line) for line in done.stdout.splitlines()]
        assert lines, done.stderr
        results |= {name: Result(verdict, detail) for name, verdict, detail in lines}
        if done.returncode:
            name, _, detail = lines[-1]
            ending = done.stderr.strip()[-300:] or f"exit code {done.returncode}"
            results[name] = Result(results[name].verdict, f"{detail}: {ending.splitlines()[-1]}")
    return results


def verdicts_of(results: Mapping[str, Result]) -> dict[str, Verdict]:
    """By architecture. Its worst variant counts, except that one without a legal cut does not keep the others whole."""
    order: tuple[Verdict, ...] = ("whole", "splits", "differs", "fails")
    ranked = sorted(results, key=lambda name: order.index(results[name].verdict))
    return {name.partition("+")[0]: results[name].verdict for name in ranked}


def known_architectures() -> list[str]:
    """All that llama.cpp has a name for. The function has C++ linkage, so this works with GCC's and Clang's names only."""
    name_of = ggml_function("_Z15llama_arch_name8llm_arch", ctypes.c_char_p, ctypes.c_int)
    return list(itertools.takewhile("(unknown)".__ne__, (name_of(number).decode() for number in itertools.count())))


def all_verdicts(results: Mapping[str, Result]) -> dict[str, Verdict]:
    """For every text architecture of llama.cpp."""
    tested: dict[str, Verdict] = {**dict.fromkeys(UNIMPLEMENTED, "fails"), **verdicts_of(results)}
    return {
        name: tested.get(name, "untested")
        for name in sorted(set(known_architectures()) - GGUF_EMBEDDERS - NOT_TEXT.keys())
    }


def table_of(verdicts: Mapping[str, Verdict]) -> str:
    """The table of the models page."""
    lines = ["| runs | splits | GGUF architectures |", "|---|---|---|"]
    for row in dict.fromkeys(ROWS.values()):
        names = [name for name, verdict in verdicts.items() if ROWS[verdict] == row]
        if names:
            cells = (f"**{name}** ({POPULAR[name]})" if name in POPULAR else name for name in names)
            lines.append(f"| {row} | {', '.join(cells)} |")
    return "\n".join(lines) + "\n"


def main(names: Sequence[str]) -> None:
    results = results_of(names or list(RECIPES))
    for name, result in results.items():
        print(f"{name:20} {result.verdict:8} {result.detail}")  # noqa: T201
    if not names:
        verdicts = all_verdicts(results)
        VERDICTS_FILE.write_text(json.dumps(verdicts, indent=0) + "\n", encoding="utf-8")
        page = TABLE.sub(lambda _: table_of(verdicts), PAGE.read_text(encoding="utf-8"))
        PAGE.write_text(page, encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
