"""llama.cpp builds few graphs, because CUDA captures only a graph that is computed again unchanged."""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.base.ids import SessionId
from meshinfer.engine.llama import ggml
from meshinfer.engine.llama.caches.state_replay import StateReplay
from meshinfer.engine.llama.graphs.graph_cut import GraphHook
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.loading.cuts import legal_cuts
from meshinfer.models.formats.gguf import read_header
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.topology.engines import LLAMA_ENGINE, profile_of
from meshinfer.wire.steps import CacheOperation, SessionStart, StepControl
from tests import slow_except
from tests.engine.llama.faulty_gpu import linux_only
from tests.engine.llama.stage_kit import write_gguf_model, write_predicting_gguf
from tests.engine.llama.test_stage import conversations, prompt_of
from tests.engine.llama.tiny_recipes import RECIPES
from tests.engine.test_conformance import GREEDY, PROMPT, SUBJECTS, WITH_STATE, Model, Pipeline, llama_subject, wanted
from tests.pipeline.draft_kit import fix_draft_length, look_up


@pytest.fixture
def built(monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """The number of graphs that each context has built."""
    counts, create = Counter[int](), GraphHook.__init__

    def counting(hook: GraphHook, on_graph: Any, resources: Any) -> None:
        create(hook, lambda graph: (counts.update([id(hook)]), on_graph(graph)), resources)

    monkeypatch.setattr(GraphHook, "__init__", counting)
    return counts


def guess(monkeypatch: pytest.MonkeyPatch, texts: list[list[int]], lengths: list[int]) -> None:
    """Draft one of these `lengths` in every step, of which any number is right."""
    chance = random.Random(0)

    def draft(lookup: PromptLookup) -> list[int]:
        known, length = len(lookup.tokens), chance.choice(lengths)
        text = next(text for text in texts if text[:known] == list(lookup.tokens))
        return [*text[known : known + chance.randint(0, length)], *[0] * length][:length]

    look_up(monkeypatch, draft)


class Steps:
    """Runs steps of single sessions through a pipeline's stages."""

    def __init__(self, pipeline: Pipeline) -> None:
        self.stages, self.lengths = pipeline.stages, Counter[int]()

    def run(self, sessions: list[int], tokens: list[int], rejected: int = 0) -> Any:
        """A session's first step is its prompt. `rejected` tokens of the first session's latest step are dropped."""
        new = [each for each in sessions if each not in self.lengths]
        self.lengths[sessions[0]] -= rejected
        control = StepControl(
            (CacheOperation("trim", sessions[0], rows=(rejected,), session=sessions[0]),) if rejected else (),
            sessions[0],
            tuple((each, self.lengths[each], len(tokens)) for each in sessions),
            samples=not new,
            started=tuple(SessionStart(each, SessionId(str(each)), "origin", 1, 0, 99, (), GREEDY) for each in new),
        )
        self.lengths.update(dict.fromkeys(sessions, len(tokens)))
        results: Any = ()
        for stage in self.stages:
            results = stage.run(control, stage.token_array([tokens] * len(sessions)), results)
        return None if new else np.array(results)


@pytest.mark.parametrize("cuts", [(), (2, 4)])
@pytest.mark.parametrize("recipe", slow_except(["llama", "step35", "glm4moe"], ["llama"]))
def test_alternating_sessions_share_a_graph(recipe: str, cuts: tuple[int, ...], tmp_path: Path, built: Counter[int]):
    model = Model(llama_subject(recipe), write_gguf_model(recipe, tmp_path, layers=6))
    steps, texts = Steps(Pipeline(model, cuts)), {each: prompt_of(each, 5 + each) for each in (1, 2)}
    expected = {each: text + model.greedy(text, 20) for each, text in texts.items()}
    for each, text in texts.items():
        steps.run([each], text[:-1])
    built.clear()
    for each in [1, 2] * 20:
        texts[each].append(int(steps.run([each], texts[each][-1:]).argmax()))
    assert texts == expected
    assert list(built.values()) == [1] * len(steps.stages)


@pytest.mark.gpu
@linux_only
@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("recipe", slow_except(sorted(profile_of(LLAMA_ENGINE).rolling_back), ["qwen35"]))
def test_drafts_of_a_hybrid_model_share_a_graph(
    recipe: str, is_split: bool, gpu: str, tmp_path: Path, built: Counter[int], monkeypatch: pytest.MonkeyPatch
):
    model = Model(llama_subject(recipe), write_gguf_model(recipe, tmp_path), RECIPES[recipe].layers)
    cuts = tuple(legal_cuts(read_header(tmp_path / "model.gguf")))[:is_split]
    pipeline, expected = Pipeline(model, cuts, gpu=gpu), model.greedy(PROMPT, 100)
    guess(monkeypatch, [[*PROMPT, *expected]], [3])
    pipeline.run(wanted(1, PROMPT, 100, GREEDY), until=lambda: any(step.has_draft_tokens for step in pipeline.steps))
    built.clear()
    pipeline.steps.clear()
    assert pipeline.finish() == [expected]
    assert (built, sum(step.has_draft_tokens for step in pipeline.steps) > 20) == ({}, True)


@pytest.mark.gpu
@linux_only
def test_an_mtp_head_drafts_the_same_text_through_a_failover(gpu: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    model = Model(SUBJECTS["llama"], write_predicting_gguf(tmp_path, keys={"full_attention_interval": 2}), 5)
    pipeline, expected = Pipeline(model, (2,), mtp=True, gpu=gpu), model.greedy(PROMPT, 30)
    fix_draft_length(monkeypatch, 3)
    pipeline.run(wanted(1, PROMPT, 30, GREEDY), until=lambda: sum(step.samples for step in pipeline.steps) > 3)
    assert pipeline.fail_over(0) == [expected]
    assert sum(step.samples for step in pipeline.steps) < 20


@pytest.mark.gpu
@linux_only
@pytest.mark.parametrize("recipe", slow_except(sorted(profile_of(LLAMA_ENGINE).rolling_back), ["qwen35"]))
def test_replayed_states_give_the_logits_and_blocks_of_plain_steps(recipe: str, gpu: str, tmp_path: Path):
    """Short and long drafts follow each other. In the end, a batch of new sessions runs before a verdict."""
    model = Model(llama_subject(recipe), write_gguf_model(recipe, tmp_path), RECIPES[recipe].layers)

    def results(pipeline: Pipeline, rejections: list[int]) -> list[Any]:
        steps, found, rejected = Steps(pipeline), list[Any](), 0
        for each in (1, 2):  # The second session's state lies between the cells of later sessions.
            steps.run([each], prompt_of(each, 20))
        pipeline.stages[0].run(StepControl((CacheOperation("free", 1),), ended=(1,), forgotten=(1,)), None)
        for kept, count in zip((1, 2, 1, 7, 2, 1, 2, 1), rejections, strict=True):
            found.append(steps.run([2], [*PROMPT[:kept], *[9] * count], rejected)[:kept])
            rejected = count
        steps.run([3, 4], prompt_of(3, 9))
        found += steps.run([3, 4], [5]), steps.run([2], [5, 6], rejected)
        block = pipeline.stages[0].export_block(2, steps.lengths[2], steps.lengths[2], with_state=True)
        assert block
        return [*found, steps.run([2], [7]), [*map(bytes, block)]]

    *logits, block = results(Pipeline(model, (), chunk=64, gpu=gpu), [3, 1, 29, 0, 0, 1, 4, 2])
    *expected, plain_block = results(Pipeline(model, (), chunk=64, gpu=gpu), [0] * 8)
    np.testing.assert_allclose(np.concatenate(logits), np.concatenate(expected), atol=1e-3)
    for payload, plain in zip(block, plain_block, strict=True):
        np.testing.assert_allclose(np.frombuffer(payload, np.float32), np.frombuffer(plain, np.float32), atol=1e-3)


@pytest.mark.gpu
@linux_only
@pytest.mark.parametrize("recipe", slow_except(sorted(profile_of(LLAMA_ENGINE).rolling_back), ["qwen35"]))
def test_a_rejection_computes_no_layer_again(recipe: str, gpu: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    model = Model(llama_subject(recipe), write_gguf_model(recipe, tmp_path), RECIPES[recipe].layers)
    steps, batches, decode = Steps(Pipeline(model, (), chunk=64, gpu=gpu)), list[int](), lc.llama_decode
    steps.run([1], PROMPT)
    steps.run([1], PROMPT[:20])
    monkeypatch.setattr(lc, "llama_decode", lambda own, batch: batches.append(batch.n_tokens) or decode(own, batch))
    steps.run([1], [5, 6], rejected=9)
    assert batches == [2]


@pytest.mark.gpu
@linux_only
def test_a_gpu_that_lacks_a_recurrence_rolls_back_without_it(gpu: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    model = Model(WITH_STATE["llama"], WITH_STATE["llama"].write_model(tmp_path), gpu=gpu)
    monkeypatch.setattr(ggml, "supports", lambda *_: False)
    monkeypatch.delattr(StateReplay, "commit")
    guess(monkeypatch, [[*PROMPT, *(expected := model.greedy(PROMPT, 20))]], [3])
    assert Pipeline(model, ()).run(wanted(1, PROMPT, 20, GREEDY)) == [expected]


@pytest.mark.gpu
@linux_only
def test_a_hybrid_model_grows_to_as_many_slots_as_a_chunk_has_tokens(gpu: str, tmp_path: Path):
    model = Model(WITH_STATE["llama"], WITH_STATE["llama"].write_model(tmp_path), gpu=gpu)
    (pipeline := Pipeline(model, ())).rebind(concurrency=32)
    assert pipeline.run(wanted(1, PROMPT, 5, GREEDY)) == [model.greedy(PROMPT, 5)]


@pytest.mark.slow
@pytest.mark.gpu
@linux_only
@pytest.mark.parametrize("seed", range(4))
def test_conversations_with_replayed_states_get_the_right_tokens(
    seed: int, gpu: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    model, rounds = Model(WITH_STATE["llama"], WITH_STATE["llama"].write_model(tmp_path)), conversations(seed)
    answers = {each.session_id: model.greedy(each.token_ids, 14) for records in rounds for each in records}
    guess(monkeypatch, [[*each.token_ids, *answers[each.session_id]] for one in rounds for each in one], [1, 2, 3, 8])
    pipeline = Pipeline(model, (2,), context=64, gpu=gpu)
    for records in rounds:
        assert pipeline.run(*records) == [answers[each.session_id][: each.max_new_tokens] for each in records]
