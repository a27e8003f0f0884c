"""What guessed tokens gain on a slow link: real runners, with a proxy between them that delays everything.

    python -m scripts.bench.slow_link --delay 0.05 --rounds 3
    python -m scripts.bench.slow_link --delay 0.05 --model openai-community/gpt2 --draft distilbert/distilgpt2 --only own

The runners are two stages with one thread each. They answer with texts of this repository (`scripts/bench/guesses.py`), to which
a grammar holds them, so the result does not depend on how well a small model copies. With a draft model there is also *own*, a
text that the model writes itself. Rounds with and without guesses alternate; the table shows medians and the range. A quiet
machine is assumed.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import time
from collections.abc import Sequence
from typing import Any, cast

import platformdirs
from tokenizers import Tokenizer

from meshinfer.models.pull import pull
from meshinfer.models.store import ModelStore
from meshinfer.wire.records import GrammarReady, Sampling, UseGrammar
from scripts.bench.guesses import code, edited, prose
from scripts.bench.micro_batches import Pipeline, Setup, TimedOrigin, session

PROMPT_TOKENS = 600
TEXTS = {
    "own": "",
    "prose after other prose": prose("mesh.md"),
    "new code after other code": code("cli/status.py"),
    "code with a few edits": edited(code("pipeline/scheduler.py")),
}


def rate(origin: TimedOrigin, prompt: Sequence[int], text: str, tokens: int, seed: int, *, guesses: bool) -> float:
    """Tokens per second after the first one."""
    sampling = Sampling(seed=seed, temperature=0.0 if text else 0.7)
    record = session(prompt, tokens, sampling=sampling, has_grammar=bool(text), guesses=guesses)
    if text:
        origin.send(UseGrammar(record.session_id, f"start: {json.dumps(text)}"), to_last=True)
        assert isinstance(ready := origin.next_record(record), GrammarReady), ready
    origin.send(record)
    times: list[float] = []
    while True:
        token = origin.next_token(record)
        times.append(time.monotonic())
        if token.finish:
            return (len(times) - 1) / (times[-1] - times[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--delay", type=float, default=0.05, help="seconds from one runner to another")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=50)
    parser.add_argument("--model", default="smollm2-135m")
    parser.add_argument("--draft", default="")
    parser.add_argument("--only", default="", help="texts whose names contain this")
    options = parser.parse_args()
    os.environ["MESHINFER_THREADS"] = "1"
    store = ModelStore(platformdirs.user_cache_path("meshinfer", appauthor=False) / "bench-assets" / "models")
    for name in filter(None, (options.model, options.draft)):
        pull(name, store, lambda _: None)
    directory = store.path(options.model)
    config: Any = json.loads((directory / "config.json").read_text(encoding="utf-8"))
    layers = config.get("num_hidden_layers") or config["n_layer"]
    tokenizer = Tokenizer.from_file(str(directory / "tokenizer.json"))
    setup = Setup((layers // 2,), delay_seconds=options.delay, has_cores=False)
    pipeline = Pipeline(directory, setup, 1, layers, str(store.path(options.draft)) if options.draft else "")
    origin = cast("TimedOrigin", pipeline.origin())
    print("| answer | without guesses, tokens/s | with guesses | gain |\n|---|---|---|---|", flush=True)
    try:
        for name, text in TEXTS.items():
            if options.only not in name or (name == "own" and not options.draft):
                continue
            prompt = tokenizer.encode(
                prose("failures.md") if "prose" in name or not text else code("pipeline/scheduler.py")
            )
            rates: list[list[float]] = [[], []]
            for number in range(options.rounds):
                for guesses, found in zip((False, True), rates, strict=True):
                    found.append(
                        rate(origin, prompt.ids[:PROMPT_TOKENS], text, options.tokens, number, guesses=guesses)
                    )
            gains = [b / a for a, b in zip(*rates, strict=True)]
            shown = (f"{statistics.median(each):.2f} ({min(each):.2f} to {max(each):.2f})" for each in (*rates, gains))
            print(f"| {name} | {' | '.join(shown)} |", flush=True)
    finally:
        pipeline.close()


if __name__ == "__main__":
    main()
