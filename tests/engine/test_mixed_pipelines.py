"""Pipelines with stages of both engines give the tokens of one engine alone.

The first stage decides for all: the layout of batches, snapshots, draft tokens and their rollback. So each order is tested.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer

from meshinfer.engine.gguf_model import derive_files
from meshinfer.engine.interface.library import find_engine
from meshinfer.engine.llama.loading.cuts import legal_cuts
from meshinfer.models.formats.gguf import read_header
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.system.files import alias
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.kv_format import KvFormat
from meshinfer.wire.records import PromptOutline, Sampling
from meshinfer.wire.runner_control import Heartbeat, StepsInFlight
from tests.engine.llama.stage_kit import LLAMA_VOCABULARY, llama_greedy
from tests.engine.mlx.gguf.stored_kit import HYBRIDS, VARIANTS, tiny_stored
from tests.engine.test_conformance import PROMPT, PROMPTS, Model, Pipeline, Subject, sessions
from tests.pipeline.draft_kit import fix_draft_length, look_up
from tests.pipeline.pipeline_kit import GREEDY, PipelineUnderTest, session
from tests.pipeline.resume_kit import wanted

MLX, LLAMA = "mlx", "llama"
ORDERS = ((MLX, LLAMA), (LLAMA, MLX), (MLX, LLAMA, MLX), (LLAMA, MLX, LLAMA))
OTHER = {MLX: LLAMA, LLAMA: MLX}
slow = pytest.mark.slow


def cases(*quick: tuple[str, tuple[str, ...]]) -> pytest.MarkDecorator:
    every = [(name, order) for name in VARIANTS for order in ORDERS]
    chosen = [
        pytest.param(*case, marks=() if case in quick else slow, id="-".join((case[0], *case[1]))) for case in every
    ]
    return pytest.mark.parametrize(("name", "engines"), chosen)


class Mixed:
    """A tiny model whose stages get `engines`, in the order in which they are loaded."""

    def __init__(self, name: str, directory: Path, engines: Sequence[str]) -> None:
        layers, self.upcoming = (6 if name == "gemma3" else 4 if name in HYBRIDS else 2) * len(engines), list(engines)
        subject = Subject(lambda: find_engine(self.upcoming.pop(0)), Path, llama_greedy)
        self.model = Model(subject, tiny_stored(name, directory, layers=layers), layers)
        self.cuts = legal_cuts(read_header(directory / "model.gguf"))[1 - len(engines) :]
        assert len(self.cuts) == len(engines) - 1

    def pipeline(self, **options: Any) -> Pipeline:
        return Pipeline(self.model, self.cuts, **options)


def draft_partly_right(monkeypatch: pytest.MonkeyPatch, texts: Sequence[Sequence[int]]) -> None:
    """Let prompt lookup draft four tokens of these texts, of which none to all are right."""

    def guess(lookup: PromptLookup) -> list[int]:
        known = list(lookup.tokens)
        following = next((text[len(known) :] for text in texts if text[: len(known)] == known), [])[:4]
        right = random.Random(len(known)).randrange(5)
        return [(token + (index >= right)) % LLAMA_VOCABULARY for index, token in enumerate(following)]

    look_up(monkeypatch, guess)


@pytest.mark.parametrize("name", [name if name == "gemma2" else pytest.param(name, marks=slow) for name in VARIANTS])
def test_both_engines_tell_the_scheduler_the_same(name: str, tmp_path: Path) -> None:
    for index, engines in enumerate(ORDERS[:2]):
        first, last = Mixed(name, tmp_path / str(index), engines).pipeline().stages
        for fact in ("vocab_size", "can_batch", "can_speculate", "is_truncatable", "needs_snapshots"):
            assert getattr(first, fact) == getattr(last, fact), fact
        assert [each.shape(2, 3) for each in first.outputs] == [each.shape(2, 3) for each in last.inputs]


def test_mlx_drafts_with_a_gguf_head_as_llama_cpp_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fix_draft_length(monkeypatch, 3)
    monkeypatch.setattr(PromptLookup, "guess", lambda _: [])
    drafts: list[list[tuple[int, ...]]] = []
    monkeypatch.setattr(LastStage, "head_proposed", lambda _, __, tokens: drafts[-1].append(tokens))
    for last in (LLAMA, MLX):
        drafts.append([])
        mixed = Mixed("qwen35moe+mtp", tmp_path / last, (LLAMA, last))
        assert mixed.pipeline(mtp=True).run(wanted(1, PROMPT, 10, GREEDY)) == [mixed.model.greedy(PROMPT, 10)]
    assert len(drafts[0]) > 5
    assert drafts[0] == drafts[1]


@cases(("llama", (LLAMA, MLX)))
def test_batches_and_prefix_hits(name: str, engines: Sequence[str], tmp_path: Path) -> None:
    mixed = Mixed(name, tmp_path, engines)
    pipeline, greedy = mixed.pipeline(), mixed.model.greedy
    assert pipeline.run(*sessions(10)) == [greedy(prompt, 10) for prompt in PROMPTS]
    assert len(engines) == 3 or max(len(step.rows) for step in pipeline.steps) > 1  # three micro-batches may suffice
    prompt = PROMPT[::-1]
    pipeline.run(replace(wanted(11, prompt, 5, GREEDY), outline=PromptOutline(system_end=36)))
    other = [*prompt[:36], 1, 2, 3]
    assert pipeline.run(wanted(12, other, 5, GREEDY)) == [greedy(other, 5)]
    assert list(pipeline.origin.cached.values()) == [36]


@cases(("gpt-oss", (MLX, LLAMA)))
def test_speculation_and_a_replacement_with_the_other_engine(
    name: str, engines: Sequence[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mixed = Mixed(name, tmp_path, engines)
    pipeline = mixed.pipeline()
    for lost, engine in enumerate(engines):
        prompts = [[lost + 50, *PROMPT], [lost + 60, 4]]
        answers = [mixed.model.greedy(prompt, 24) for prompt in prompts]
        draft_partly_right(monkeypatch, [prompt + answer for prompt, answer in zip(prompts, answers, strict=True)])
        records = [wanted(2 * lost + index + 1, prompt, 24, GREEDY) for index, prompt in enumerate(prompts)]
        pipeline.steps.clear()
        begun = pipeline.run(*records, until=lambda: sum(step.has_draft_tokens for step in pipeline.steps) >= 4)
        assert begun != answers
        mixed.upcoming.append(OTHER[engine])
        assert pipeline.fail_over(lost) == answers


@slow
@pytest.mark.parametrize("engines", ORDERS[:2], ids="-".join)
@pytest.mark.parametrize("name", ["llama", "gpt-oss"])
def test_preempted_sessions_with_seeds(name: str, engines: Sequence[str], tmp_path: Path) -> None:
    sampling, prompts = Sampling(seed=7, temperature=1.5), ([5, 6, 7], [8, 1])
    records = [wanted(number, prompt, 170, sampling) for number, prompt in enumerate(prompts, 1)]
    alone = Mixed(name, tmp_path / "alone", [MLX] * len(engines)).pipeline().run(*records)
    pipeline = Mixed(name, tmp_path / "mixed", engines).pipeline(context=80)
    assert pipeline.run(*records) == alone
    assert sum(len(step.started) for step in pipeline.steps) > len(records)


@slow
@pytest.mark.parametrize("engines", ORDERS[:2], ids="-".join)
def test_a_draft_model_saves_steps(engines: Sequence[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fix_draft_length(monkeypatch, 3)
    mixed = Mixed("llama+3", tmp_path, engines)
    pipeline = mixed.pipeline(drafts=True)
    assert pipeline.run(wanted(1, PROMPT, 30, GREEDY)) == [mixed.model.greedy(PROMPT, 30)]
    assert sum(step.samples for step in pipeline.steps) < 20


# --- real weights, in runner processes ------------------------------------------------------------


@pytest.fixture
def stored_smollm2(smollm2_gguf: Path, tmp_path: Path) -> Path:
    alias(smollm2_gguf, tmp_path / "model.gguf")
    derive_files([tmp_path / "model.gguf"], tmp_path)
    return tmp_path


@slow
@pytest.mark.parametrize(
    ("engines", "encoding", "kv_format"),
    [
        ((MLX, LLAMA), "exact", "f32"),
        ((LLAMA, MLX), "bf16", "f16"),
        ((MLX, LLAMA, MLX), "int8", "f16"),
        ((LLAMA, MLX, LLAMA), "exact", "q8"),
    ],
)
def test_smollm2_answers_as_on_llama_cpp_alone(
    engines: Sequence[str], encoding: ActivationEncoding, kv_format: KvFormat, stored_smollm2: Path
) -> None:
    """The prompts have clear continuations: the engines round quantised products differently, which decides near ties."""
    question = "<|im_start|>user\nWhat is the capital of France?<|im_end|>\n<|im_start|>assistant\n"
    days = "Monday, Tuesday, Wednesday, Thursday, Friday, Saturday, Sunday, " * 3 + "Monday, Tuesday"
    tokenizer = Tokenizer.from_file(str(stored_smollm2 / "tokenizer.json"))
    prompts = [tokenizer.encode(text).ids for text in (question, days)]
    answers = [llama_greedy(stored_smollm2, prompt, count) for prompt, count in zip(prompts, (7, 8), strict=True)]
    pipeline = PipelineUnderTest(
        stored_smollm2,
        (15,) if len(engines) == 2 else (10, 20),
        layers=30,
        activations=encoding,
        in_flight=StepsInFlight(1, 2),
        engines=engines,
        kv_cache=kv_format,
    )
    with closing(pipeline):
        with closing(pipeline.origin()) as origin:
            records = [
                origin.open(session(prompt, len(answer))) for prompt, answer in zip(prompts, answers, strict=True)
            ]
            assert [origin.ids(record) for record in records] == answers
            # The origin can learn of the end before the first stage. A prompt this short would then be prefilled again.
            pipeline.runners[0].wait_for(Heartbeat, lambda beat: beat.sessions == 0)
            again = origin.tokens(origin.open(session(prompts[1], 8)))
            assert ([token.token_id for token in again], again[0].cached_tokens) == (answers[1], len(prompts[1]) - 1)
        pipeline.replace(1, stored_smollm2, OTHER[engines[1]])
        with closing(pipeline.origin()) as origin:
            resumed = session([*prompts[1], *answers[1][:3]], 5, emitted=3, epoch=pipeline.epoch, resumed=True)
            assert origin.ids(origin.open(resumed)) == answers[1][3:]
