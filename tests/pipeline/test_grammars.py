"""Answers that follow a grammar, with the real process and a tiny vocabulary. Logits are random, so any model would do."""

from __future__ import annotations

import json
import queue
import random
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from meshinfer.base.ids import SessionId
from meshinfer.engine.interface.library import find_engine
from meshinfer.pipeline.grammars import REMEMBERED_SECONDS, GrammarPrepared, GrammarProcess, were_used
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.text.grammar.compiler import grammar_of
from meshinfer.text.model import TextModel
from meshinfer.wire.records import GrammarReady, RunnerRecord, Sampling, SessionFailed, Token, UseGrammar
from meshinfer.wire.steps import SessionStart, StepControl
from tests.tools.text import write_tiny_text

SCHEMA = {
    "type": "object",
    "properties": {
        "name": {"type": "string", "maxLength": 12},
        "age": {"type": "integer", "maximum": 150, "minimum": 0},
    },
    "required": ["name", "age"],
    "additionalProperties": False,
}
GRAMMAR = grammar_of("json_schema", json.dumps(SCHEMA))


@pytest.fixture(scope="module")
def text(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_text(tmp_path_factory.mktemp("model") / "tiny")


class Last:
    """A last stage with its grammar process, and what it sends to the origin."""

    def __init__(self, text: Path) -> None:
        self.model = TextModel.load(text)
        self.size = self.model.vocab_size
        self.mail: queue.Queue[GrammarPrepared] = queue.Queue()
        command = (sys.executable, "-m", "meshinfer.runner", "grammar", "--fd", "{fd}", "--vocabulary", str(self.size))
        self.grammars = GrammarProcess((*command, str(text)), self.mail.put)
        self.heard: dict[str, list[RunnerRecord]] = {}
        self.stage = LastStage(self.hear, self.size, 4, find_engine().sampler(), self.grammars)
        self.numbers = 0
        self.begun: set[int] = set()

    def hear(self, _origin: str, record: RunnerRecord) -> bool:
        self.heard.setdefault(record.session_id, []).append(record)
        return True

    def open(self, name: str, grammar: str | None, emitted: tuple[int, ...] = (), **changed: Any) -> SessionStart:
        """Open a session, with its grammar ready."""
        session_id = SessionId(name * 32)
        if grammar is not None:
            record = UseGrammar(session_id, grammar, emitted, self.model.stop_token_ids)
            self.stage.use_grammar("origin", record)
            self.stage.prepared(self.mail.get(timeout=60))
        self.numbers += 1
        fields: dict[str, Any] = {"max_new_tokens": 200, "sampling": Sampling(seed=5)} | changed
        stops = self.model.stop_token_ids
        return SessionStart(
            self.numbers, session_id, "origin", 3 + len(emitted), len(emitted), stop_token_ids=stops,
            has_grammar=grammar is not None, **fields,
        )  # fmt: skip

    def run(self, *starts: SessionStart, steps: int = 200) -> None:
        """Run the sessions until all have ended, or for this many steps."""
        running = {start.number: start for start in starts}
        started = tuple(start for start in starts if start.number not in self.begun)
        self.begun |= running.keys()
        for _ in range(steps):
            rows = tuple((number, 0, 1) for number in running)
            control = StepControl(cache=1, rows=rows, samples=True, started=started)
            logits = mx.stack([self.logits(start) for start in running.values()])
            answer = self.stage.finish_step(control, [[1]] * len(rows), logits)
            started = ()
            for token in answer.tokens:
                if token.finish:
                    del running[token.session]
            if not running:
                return

    def logits(self, start: SessionStart) -> mx.array:
        """Random, and the same at the same position of a session."""
        position = max((token.index + 1 for token in self.tokens(start)), default=start.emitted)
        return 4 * mx.random.normal((self.size,), key=mx.random.key(position))

    def tokens(self, start: SessionStart) -> list[Token]:
        return [record for record in self.heard.get(start.session_id, []) if isinstance(record, Token)]

    def ids(self, start: SessionStart) -> tuple[int, ...]:
        return tuple(token.token_id for token in self.tokens(start))

    def answer(self, token_ids: tuple[int, ...]) -> str:
        return b"".join(self.model.token_text(token_id)[1] for token_id in token_ids).decode()


@pytest.fixture(scope="module")
def last(text: Path) -> Iterator[Last]:
    last = Last(text)
    yield last
    last.grammars.stop()


@pytest.mark.parametrize(
    ("names", "grammar"), [("wx", GRAMMAR), ("yz", 'start: word " " word " " word\nword[max_tokens=20]: /[a-z]{9,12}/')]
)
def test_draft_tokens_are_verified_and_rolled_back_inside_a_grammar(last: Last, names: str, grammar: str):
    last.run(plain := last.open(names[0], grammar))
    expected, start, chance = last.ids(plain), last.open(names[1], grammar), random.Random(0)
    started, steps = (start,), 0
    while (done := len(last.ids(start))) < len(expected):
        right = expected[done : min(done + chance.randrange(6), len(expected) - 1)]
        ids = [1, *right, *chance.choices([*expected, *range(last.size)], k=chance.randrange(3))]
        control = StepControl(cache=1, rows=((start.number, 0, len(ids)),), samples=True, started=started)
        rows = [4 * mx.random.normal((last.size,), key=mx.random.key(done + at)) for at in range(len(ids))]
        last.stage.finish_step(control, [ids], mx.stack(rows))
        started, steps = (), steps + 1
        assert len(last.ids(start)) > done, last.heard[start.session_id]
    assert last.ids(start) == expected
    assert steps < len(expected) / 2


def test_a_preempted_session_keeps_its_grammar(last: Last):
    last.heard.clear()
    whole, begun = last.open("a", GRAMMAR), last.open("b", GRAMMAR)
    last.run(whole)
    last.run(begun, steps=5)
    last.stage.finish_step(StepControl(ended=(begun.number,)), [], None)
    last.run(replace(last.open("b", None, last.ids(begun), resumed=True), has_grammar=True))
    assert last.ids(begun) == last.ids(whole)


def test_free_and_constrained_sessions_share_steps(last: Last):
    last.heard.clear()
    starts = [
        last.open("a", GRAMMAR),
        last.open("b", None, max_new_tokens=30),
        last.open("c", grammar_of("regex", "(yes|no), [0-9]{3}"), sampling=Sampling(seed=1, temperature=0)),
        last.open("d", GRAMMAR, max_new_tokens=4),
    ]
    last.run(*starts)
    schema, free, regex, short = starts
    found = json.loads(last.answer(last.ids(schema)))
    assert set(found) == {"name", "age"}
    assert 0 <= found["age"] <= 150
    assert last.answer(last.ids(regex))[:2] in ("ye", "no")
    assert [last.tokens(one)[-1].finish for one in (schema, regex, short)] == ["stop", "stop", "length"]
    alone = last.open("e", None, max_new_tokens=30)
    last.run(alone)
    assert last.ids(alone) == last.ids(free), "a free session has the same tokens next to constrained ones"


def test_answer_continues_validly_in_another_process(last: Last, text: Path):
    """As after the loss of the last stage: another process gets the grammar and the emitted tokens."""
    last.heard.clear()
    whole = last.open("a", GRAMMAR)
    last.run(whole)
    expected = last.ids(whole)
    other = Last(text)
    emitted = expected[: len(expected) // 2]
    rest = other.open("a", GRAMMAR, emitted)
    other.run(rest)
    other.grammars.stop()
    assert emitted + other.ids(rest) == expected


def test_logprobs_are_those_of_all_tokens(last: Last):
    last.heard.clear()
    start = last.open("a", grammar_of("regex", "x"), sampling=Sampling(seed=1, temperature=0, top_logprobs=2))
    logits = last.logits(start)
    last.run(start, steps=1)
    (token,) = last.tokens(start)
    every = logits - mx.logsumexp(logits)
    assert last.answer((token.token_id,)) == "x"
    assert token.logprob == pytest.approx(every[token.token_id].item(), abs=1e-4)
    assert token.top_logprobs[0][0] == mx.argmax(logits).item()


def test_grammar_that_does_not_compile_is_refused(last: Last):
    last.heard.clear()
    last.stage.use_grammar("origin", UseGrammar(SessionId("f" * 32), "start: nothing"))
    last.stage.prepared(last.mail.get(timeout=60))
    (failed,) = last.heard["f" * 32]
    assert isinstance(failed, SessionFailed)
    assert failed.code == "bad_input"


def test_node_remembers_for_a_month_which_models_answer_with_grammars(last: Last, text: Path, tmp_path: Path):
    last.open("a", GRAMMAR)
    assert were_used(text, time.time())
    assert not were_used(text, time.time() + REMEMBERED_SECONDS)
    assert not were_used(tmp_path, time.time())


def test_process_that_dies_is_replaced(last: Last):
    """The origin opens the session again, as after any loss."""
    last.heard.clear()
    start = last.open("a", GRAMMAR)
    last.run(start, steps=2)
    last.grammars.stop()
    last.run(start)
    failed = last.heard["a" * 32][-1]
    assert isinstance(failed, SessionFailed)
    assert failed.code == "refused"
    emitted = last.ids(start)
    again = last.open("a", GRAMMAR, emitted)
    assert isinstance(last.heard["a" * 32][-1], GrammarReady)
    last.run(again)
    assert json.loads(last.answer(last.ids(again)))
