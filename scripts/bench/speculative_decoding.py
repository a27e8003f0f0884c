"""What speculative decoding gains on a slow link: real runners, with a proxy between them that delays everything.

    python -m scripts.bench.speculative_decoding [--delay 0.05] [--rounds 3]
    python -m scripts.bench.speculative_decoding --model hybrid [--stages 1]
    python -m scripts.bench.speculative_decoding --model openai-community/gpt2 --draft distilbert/distilgpt2 --only own

The runners have one thread each. A grammar forces their output to be a text of this repository, so the result
does not depend on how well a small model copies. With a draft model there is also *own*, a text that the model writes itself.
In the *worst case*, prompt lookup drafts as often as it can and is always wrong. `hybrid` is a Qwen 3.5 with recurrent states, which
every rejection rolls back.

Rounds with and without speculation alternate; the table shows medians and the range. Its last column is computed, for the whole
text and not only its beginning: the tokens that one step yields with prompt lookup. An idle machine is assumed.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import time
from collections.abc import Sequence
from typing import Any, cast

from tokenizers import Tokenizer

from meshinfer.base.sequences import shared_length
from meshinfer.pipeline.speculation.draft_policy import DraftPolicy, Proposal
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.wire.records import GrammarReady, Sampling, UseGrammar
from meshinfer.wire.runner_control import StepsInFlight
from scripts.bench import assets, linear_attention
from scripts.bench.micro_batches import Pipeline, Setup, TimedOrigin, session
from scripts.bench.tables import header, row, spread

PROMPT_TOKENS = 600


def prose(name: str) -> str:
    lines = (assets.ROOT / "docs" / "internals" / name).read_text(encoding="utf-8").splitlines()
    return "\n".join(line for line in lines if line and line[0] not in "|`#")


def code(name: str) -> str:
    return (assets.ROOT / "meshinfer" / name).read_text(encoding="utf-8")[:6000]


def texts() -> dict[str, tuple[str, str]]:
    """The prompt and the output of each row."""
    source = code("pipeline/scheduling/scheduler.py")
    edited = re.sub(r"\bsession\b", "request", source, count=12).replace("number", "index", 6)
    words = list(dict.fromkeys(re.findall(r"\b[a-z]{4,6}\b", prose("mesh.md"))))
    traps = [f" one two three four five {word}" for word in words[:200]]
    return {
        "own": (prose("cache-and-failover.md"), ""),
        "new prose": (prose("cache-and-failover.md"), prose("mesh.md")),
        "new code": (source, code("cli/commands/status.py")),
        "the prompt's code with a few edits": (source, edited),
        "the same in a tool call's JSON": (source, json.dumps(edited)),
        "worst case": ("".join(traps[:10]), "".join(traps[10:])),
    }


def tokens_per_step(prompt: Sequence[int], output: Sequence[int]) -> float:
    """The mean number of tokens that a step of prompt lookup yields for this output."""
    policy, lookup, steps, position = DraftPolicy(), PromptLookup(prompt), 0, 0
    while position < len(output):
        draft = policy.choose(lookup, Proposal(), is_shared=False)
        accepted = shared_length(list(draft.tokens), list(output[position:]))
        policy.learn(draft, sampled := output[position : position + accepted + 1])
        lookup.extend(sampled)
        position += accepted + 1
        steps += 1
    return len(output) / steps


def rate(origin: TimedOrigin, prompt: Sequence[int], text: str, tokens: int, seed: int, *, speculates: bool) -> float:
    """Tokens per second after the first one."""
    sampling = Sampling(seed=seed, temperature=0.0 if text else 0.7)
    record = session(prompt, tokens, sampling=sampling, has_grammar=bool(text), guesses=speculates)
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
    parser.add_argument("--stages", type=int, choices=(1, 2), default=2)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=32)
    parser.add_argument("--model", default=assets.SMALL)
    parser.add_argument("--draft", default="")
    parser.add_argument("--only", default="", help="texts whose names contain this")
    options = parser.parse_args()
    os.environ["MESHINFER_THREADS"] = "1"
    directory = linear_attention.stored_model()[0] if options.model == "hybrid" else assets.pulled(options.model)
    config: Any = json.loads((directory / "config.json").read_text(encoding="utf-8"))
    layers = config.get("text_config", config).get("num_hidden_layers") or config["n_layer"]
    tokenizer = Tokenizer.from_file(str(directory / "tokenizer.json"))
    in_flight = StepsInFlight(options.stages, options.stages)
    setup = Setup((layers // 2,) * (options.stages - 1), in_flight, options.delay, has_cores=False)
    pipeline = Pipeline(directory, setup, 1, layers, str(assets.pulled(options.draft)) if options.draft else "")
    origin = cast("TimedOrigin", pipeline.origin())
    title = {assets.SMALL: "SmolLM2-135M", "hybrid": "12 layers of Qwen3.5-2B"}.get(options.model, options.model)
    link = f"two stages, {1000 * options.delay:g} ms each way" if options.stages == 2 else "one stage"
    header(f"{title}, {link}", "plain, tokens/s", "speculative, tokens/s", "speedup", "tokens per step")
    try:
        for name, (before, text) in texts().items():
            if options.only not in name or (name == "own" and not options.draft):
                continue
            prompt = tokenizer.encode(before).ids
            rates: list[list[float]] = [[], []]
            for seed in range(options.rounds):
                for speculates, found in zip((False, True), rates, strict=True):
                    found.append(
                        rate(origin, prompt[:PROMPT_TOKENS], text, options.tokens, seed, speculates=speculates)
                    )
            speedups = [b / a for a, b in zip(*rates, strict=True)]
            per_step = f"{tokens_per_step(prompt, tokenizer.encode(text).ids):.2f}" if text else "–"
            row(name, *map(spread, rates), spread(speedups, 2), per_step)
    finally:
        pipeline.close()


if __name__ == "__main__":
    main()
