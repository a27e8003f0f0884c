"""What guessed tokens gain: steps for several kinds of text, and the time of a step with guesses.

    python -m scripts.bench.guesses

The texts are files of this repository. Each is taken as an answer to a prompt that contains another one, and is followed
token by token, so the result depends on the texts and not on how well a small model copies. The time of a step is that of
SmolLM2-135M on three stages in one process, in CPU time.
"""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import platformdirs
from tokenizers import Tokenizer

from meshinfer.engine.mlx.platform import prepare_process
from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.pipeline.prompt_lookup import PromptLookup

ROOT = Path(__file__).resolve().parents[2]
MODEL = "smollm2-135m"
GUESSES = (0, 1, 3, 7, 15)
LINK_STEPS = 3
"""On the slow link, the way through the pipeline takes as long as this many steps with one token."""


def prose(name: str) -> str:
    lines = (ROOT / "docs" / name).read_text().splitlines()
    return "\n".join(line for line in lines if line and line[0] not in "|`#")


def code(name: str) -> str:
    return (ROOT / "meshinfer" / name).read_text()[:6000]


def edited(text: str) -> str:
    return re.sub(r"\bsession\b", "request", text, count=12).replace("number", "index", 6)


def follow(prompt: Sequence[int], answer: Sequence[int]) -> list[int]:
    """The number of guesses in each step."""
    lookup, steps, position = PromptLookup(prompt), list[int](), 0
    while position < len(answer):
        guess = lookup.guess()
        pairs = enumerate(zip(guess, answer[position:], strict=False))
        right = next((index for index, (one, other) in pairs if one != other), len(guess))
        new = answer[position : position + right + 1]
        lookup.extend(new)
        position += len(new)
        steps.append(len(guess))
    return steps


def step_times(directory: Path) -> dict[int, float]:
    """Seconds of CPU time that a step takes, by its number of guesses."""
    prepare_process()
    from tests.pipeline.resume_kit import wanted  # noqa: PLC0415 - after prepare_process
    from tests.pipeline.test_prefix_cache import GREEDY, RealPipeline  # noqa: PLC0415

    pipeline, times = RealPipeline(directory), dict[int, list[float]]()
    run_step = pipeline._run_step  # noqa: SLF001

    def timed(step: int, control: Any, tokens: Any) -> None:
        began = time.process_time()
        run_step(step, control, tokens)
        if control.samples:
            times.setdefault(control.rows[0][2] - 1, []).append(time.process_time() - began)

    pipeline._run_step = timed  # noqa: SLF001
    usual = PromptLookup.guess
    for session in range(3 * len(GUESSES)):
        count = GUESSES[session % len(GUESSES)]
        PromptLookup.guess = lambda _, count=count: [1] * count  # type: ignore[method-assign]
        pipeline.run([wanted(session + 1, [3, 5, 8] * 20, 8, GREEDY)])
    PromptLookup.guess = usual  # type: ignore[method-assign]
    return {count: statistics.median(times[count]) for count in GUESSES}


def main() -> None:
    store = platformdirs.user_cache_path("meshinfer", appauthor=False) / "bench-assets" / "models"
    pull(MODEL, ModelStore(store), lambda _: None)
    seconds = step_times(store / MODEL)
    print("| guesses in a step | 0 | 1 | 3 | 7 | 15 |\n|---|---|---|---|---|---|")
    print("| CPU time | " + " | ".join(f"{1000 * each:.0f} ms" for each in seconds.values()) + " |\n")

    def cost(guesses: int) -> float:
        """The time of a step, in steps without guesses."""
        above = next(count for count in GUESSES if count >= guesses)
        below = max(count for count in GUESSES if count <= guesses)
        share = (guesses - below) / (above - below) if above > below else 0.0
        return (seconds[below] + share * (seconds[above] - seconds[below])) / seconds[0]

    tokenizer = Tokenizer.from_file(str(store / MODEL / "tokenizer.json"))
    source, other = code("pipeline/scheduler.py"), code("cli/status.py")
    texts = {
        "prose after other prose": (prose("failures.md"), prose("mesh.md")),
        "new code after other code": (source, other),
        "code with a few edits": (source, edited(source)),
    }
    print("| answer | tokens per step | speed on one CPU | on a slow link |\n|---|---|---|---|")
    for name, (prompt, answer) in texts.items():
        ids = tokenizer.encode(answer).ids
        steps = follow(tokenizer.encode(prompt).ids, ids)
        computed = sum(cost(guesses) for guesses in steps)
        on_link = (1 + LINK_STEPS) * len(ids) / (computed + LINK_STEPS * len(steps))
        print(f"| {name} | {len(ids) / len(steps):.2f} | {len(ids) / computed:.2f}× | {on_link:.2f}× |")


if __name__ == "__main__":
    main()
