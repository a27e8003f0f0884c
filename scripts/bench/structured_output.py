"""What a grammar costs at the last stage: time to sample a token, and to prepare the grammar.

    python -m scripts.bench.structured_output DIRECTORY [--tokens 200] [--layers-ms 20]

The last stage and the process that follows grammars are real; the logits are random. Only the tokenizer of the model in
DIRECTORY is used. Between two tokens this process waits as long as its layers would compute, since the allowed tokens are found
meanwhile. Free and structured answers take turns.

Last line: the result as JSON.
"""

from __future__ import annotations

import argparse
import json
import queue
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

from meshinfer.base.ids import SessionId
from meshinfer.engine.interface.library import find_engine
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.pipeline.grammars import GrammarPrepared, GrammarProcess
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.model import TextModel
from meshinfer.wire.records import Sampling, UseGrammar
from meshinfer.wire.steps import SessionStart, StepControl

SCHEMA = {
    "type": "object",
    "properties": {"people": {"type": "array", "minItems": 10**6, "items": {"$ref": "#/$defs/person"}}},
    "required": ["people"],
    "$defs": {
        "person": {
            "type": "object",
            "properties": {"name": {"type": "string", "maxLength": 20}, "age": {"type": "integer", "maximum": 150}},
            "required": ["name", "age"],
        }
    },
}
GRAMMARS = {
    "free text": "",
    "JSON schema": grammar_of("json_schema", json.dumps(SCHEMA)),
    "regular expression": grammar_of("regex", "([a-z]+ ){1000000}"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--tokens", type=int, default=200)
    parser.add_argument("--layers-ms", type=float, default=20.0)
    given = parser.parse_args()
    print(json.dumps(measure(given.directory, given.tokens, given.layers_ms / 1000)))


def measure(model: Path, tokens: int, layers_seconds: float) -> dict[str, float]:
    prepare_process()
    import mlx.core as mx  # noqa: PLC0415 - after prepare_process

    from meshinfer.pipeline.last_stage import LastStage  # noqa: PLC0415

    size = TextModel.load(model).vocab_size
    mail: queue.Queue[GrammarPrepared] = queue.Queue()
    runner = (sys.executable, "-P", "-m", "meshinfer.runner", "grammar", "--fd", "{fd}", "--vocabulary", str(size))
    grammars = GrammarProcess((*runner, str(model)), mail.put)
    stage = LastStage(lambda *_: True, size, 16, find_engine().sampler(), grammars)
    logits = [mx.random.normal((1, size)) for _ in range(16)]
    mx.eval(logits)
    result: dict[str, float] = {}

    def prepare(number: int, grammar: str) -> None:
        stage.use_grammar("origin", UseGrammar(SessionId(f"{number:032x}"), grammar))
        stage.prepared(mail.get(timeout=60))

    def tell(what: str, unit: str, value: float) -> None:
        print(f"{what:40} {value:8.2f} {unit}")
        result[what] = value

    tell("first grammar, with its process", "s", timed(lambda: prepare(99, GRAMMARS["JSON schema"])))
    steps: dict[str, tuple[StepControl, list[float]]] = {}
    for temperature in (0.0, 1.0):
        for name, grammar in GRAMMARS.items():
            number = len(steps) + 1
            if grammar:
                seconds = timed(lambda number=number, grammar=grammar: prepare(number, grammar))
                tell(f"next grammar: {name}, {temperature}", "ms", 1000 * seconds)
            sampling = Sampling(seed=1, temperature=temperature)
            session = SessionId(f"{number:032x}")
            start = SessionStart(number, session, "origin", 1, 0, 2**30, (), sampling, has_grammar=bool(grammar))
            stage.finish_step(StepControl(started=(start,)), [], None)
            control = StepControl(cache=1, rows=((number, 0, 1),), samples=True)
            steps[f"{name}, temperature {temperature}"] = control, []
    for step in range(tokens):
        for control, times in steps.values():
            row = logits[step % len(logits)]
            times.append(timed(lambda control=control, row=row: stage.finish_step(control, [[1]], row)))
            time.sleep(layers_seconds)
    for name, (_, times) in steps.items():
        tell(name, "ms/token", 1000 * statistics.median(times))
    grammars.stop()
    return result


def timed(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


if __name__ == "__main__":
    main()
