"""What is special about stages on llama.cpp: few sequence ids, a pool that is allocated at once, rollback of windows."""

from __future__ import annotations

import random
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.base.ids import ModelId, SessionId
from meshinfer.base.units import MIB
from meshinfer.engine.llama import stage as llama_stage
from meshinfer.engine.llama.context import Context, ContextSize
from meshinfer.engine.llama.layer_range import load_range
from meshinfer.pipeline.speculation.prompt_lookup import PromptLookup
from meshinfer.planning.capacity.offload_memory import ARITHMETIC, OffloadNeeds
from meshinfer.topology.placement import NO_OFFLOAD
from meshinfer.wire.records import OpenSession, PromptOutline
from meshinfer.wire.steps import CacheOperation, SessionStart, StepControl
from tests import slow_except
from tests.engine.llama.stage_kit import write_gguf_model
from tests.engine.llama.tiny_recipes import RECIPES
from tests.engine.test_conformance import GREEDY, PROMPT, SUBJECTS, WITH_STATE, Model, Pipeline, llama_subject, wanted
from tests.pipeline.draft_kit import look_up

KINDS = {"dense": SUBJECTS["llama"], "window": WITH_STATE["llama-window"], "state": WITH_STATE["llama"]}


@pytest.fixture(params=KINDS)
def model(request: pytest.FixtureRequest, tmp_path: Path) -> Model:
    return Model(KINDS[request.param], KINDS[request.param].write_model(tmp_path))


def quick_for(kind: str) -> pytest.MarkDecorator:
    """The test is marked as slow for the other kinds of models."""
    kinds = [name if name == kind else pytest.param(name, marks=pytest.mark.slow) for name in KINDS]
    return pytest.mark.parametrize("model", kinds, indirect=True)


def prompt_of(seed: int, length: int) -> list[int]:
    return random.Random(seed).choices(range(3, 90), k=length)


def guess_partly_right(monkeypatch: pytest.MonkeyPatch, texts: list[list[int]]) -> None:
    """Draft eight tokens in every step, of which up to two are right."""

    def guess(lookup: PromptLookup) -> list[int]:
        known = len(lookup.tokens)
        text = next(text for text in texts if text[:known] == list(lookup.tokens))
        return [*text[known : known + known % 3], *[0] * 8][:8]

    look_up(monkeypatch, guess)


def cached(pipeline: Pipeline) -> list[int]:
    return list(pipeline.origin.cached.values())


@quick_for("state")
def test_more_conversations_than_sequence_ids_stay_cached(model: Model, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(llama_stage, "CACHED_SEQUENCES", 0)
    pipeline, prompts = Pipeline(model, ()), [prompt_of(seed, 36) for seed in range(6)]
    for number, prompt in enumerate(prompts, 1):
        pipeline.run(wanted(number, prompt, 2, GREEDY))
    assert any(kept.caches.size_bytes for kept in pipeline.stages[0].sessions.entries)
    assert pipeline.run(wanted(9, prompts[0], 4, GREEDY)) == [model.greedy(prompts[0], 4)]
    assert cached(pipeline) == [35]


@quick_for("dense")
def test_the_prefix_cache_takes_no_more_ram_than_is_planned(model: Model, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(llama_stage, "CACHED_SEQUENCES", 0)
    monkeypatch.setattr(llama_stage, "host_cache_bytes", lambda _: 20_000)  # pyright: ignore[reportUnknownLambdaType]
    pipeline, prompts = Pipeline(model, (2,), snapshots=1), [prompt_of(seed, 36) for seed in range(6)]
    for number, prompt in enumerate(prompts, 1):
        pipeline.run(wanted(number, prompt, 2, GREEDY))
        assert all(each.sessions.size_bytes <= 20_000 + each.sessions.snapshot_bytes for each in pipeline.stages)
    longer = [*prompts[-1], *model.greedy(prompts[-1], 2), 7]
    assert pipeline.run(wanted(9, longer, 4, GREEDY)) == [model.greedy(longer, 4)]
    assert cached(pipeline) == [37]


@pytest.mark.ci
@quick_for("window")
def test_draft_tokens_are_dropped_after_another_prompt_has_run(model: Model):
    """The prompt takes all cells that have left a window."""

    def logits_after(rejected: list[int]) -> Any:
        (stage,) = Pipeline(model, ()).stages
        starts = tuple(SessionStart(number, SessionId(str(number)), "origin", 1, 0, 9, (), GREEDY) for number in (1, 2))

        def run(session: int, position: int, tokens: list[int], **options: Any) -> Any:
            control = StepControl(cache=session, rows=((session, position, len(tokens)),), **options)
            return stage.run(control, stage.token_array([tokens]))

        run(1, 0, PROMPT, started=starts)
        run(1, 40, [1, 2, *rejected], samples=True)
        run(2, 0, prompt_of(1, 400))
        trims = (CacheOperation("trim", 1, rows=(len(rejected),)),) if rejected else ()
        return run(1, 42, [3], samples=True, operations=trims)

    np.testing.assert_allclose(logits_after([9] * 8), logits_after([]), atol=1e-4)


@pytest.mark.ci
@pytest.mark.parametrize("exports", [False, True])
@pytest.mark.parametrize(
    "recipe", slow_except(["qwen35", "qwen4exp", "glm5-next", "lfm3", "inkling2_loop", "mamba2", "rwkv7"], ["qwen4exp"])
)
def test_recurrent_states_roll_back_without_a_copy(
    recipe: str, exports: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Before each verdict, a batch of two other sessions moves the states' cells. An exported block needs the id that pins."""
    model = Model(llama_subject(recipe), write_gguf_model(recipe, tmp_path), RECIPES[recipe].layers)

    def logits_with(rejected: list[int]) -> Any:
        (stage,) = Pipeline(model, (), chunk=64).stages
        lengths, logits, trims = {1: 0, 2: 0, 3: 0}, list[Any](), ()

        def run(sessions: list[int], tokens: list[int], **options: Any) -> Any:
            rows = tuple((each, lengths[each], len(tokens)) for each in sessions)
            lengths.update({each: lengths[each] + len(tokens) for each in sessions})
            control = StepControl(cache=sessions[0], rows=rows, **options)
            return stage.run(control, stage.token_array([tokens] * len(rows)))

        for each in lengths:
            start = SessionStart(each, SessionId(str(each)), "origin", 1, 0, 99, (), GREEDY)
            run([each], prompt_of(each, 20), started=(start,))
        with monkeypatch.context() as patch:
            if not exports:
                patch.delattr(Context, "save")
            for kept, count in zip((1, 2, 1, 7, 3, 1), rejected, strict=True):
                logits.append(run([2], [*PROMPT[:kept], *[9] * count], samples=True, operations=trims)[:kept].copy())
                logits.append(run([3, 1], [kept], samples=True).copy())
                assert not exports or stage.export_block(1, lengths[1], lengths[1], with_state=True)
                trims = (CacheOperation("trim", 2, rows=(count,)),) if count else ()
                lengths[2] -= count
        return np.concatenate(logits)

    np.testing.assert_allclose(logits_with([15, 1, 3, 0, 4, 0]), logits_with([0] * 6), atol=1e-3)


@quick_for("state")
def test_a_stage_takes_the_memory_that_is_planned(model: Model):
    card, _ = model.subject.make().describe(model.directory, ModelId("tiny/model"))
    needs = OffloadNeeds("llama", card, 4096, 4, 8, "f32", snapshots=4)
    for stage, (start, end) in zip(Pipeline(model, (2,), context=4096).stages, [(0, 2), (2, 6)], strict=True):
        most = stage.read_memory().active + (stage.sessions.bytes_beside_pool or 0) + stage.sessions.snapshot_bytes
        assert most == pytest.approx(needs.on_cpu(start, end, NO_OFFLOAD).total, abs=4 * MIB)


@pytest.mark.parametrize("context", [32, pytest.param(256, marks=pytest.mark.slow)])
@quick_for("window")
def test_the_prefix_cache_moves_to_the_pool_of_a_new_epoch(model: Model, context: int):
    pipeline = Pipeline(model, ())
    pipeline.run(wanted(1, PROMPT, 2, GREEDY))
    pipeline.rebind(context_tokens=context)
    long = prompt_of(1, 4 * context - 10)
    assert pipeline.run(replace(wanted(2, PROMPT, 4, GREEDY), epoch=pipeline.epoch)) == [model.greedy(PROMPT, 4)]
    assert cached(pipeline) == [39]
    assert pipeline.run(wanted(3, long, 4, GREEDY)) == [model.greedy(long, 4)]


@quick_for("dense")
def test_smaller_kv_formats_take_less_memory_and_give_the_same_first_token(model: Model):
    pipeline, sizes = Pipeline(model, (), context=512), list[int]()
    for number, kv_format in enumerate(("f32", "f16", "q8"), 1):
        pipeline.rebind(kv_cache=kv_format)
        sizes.append(pipeline.stages[0].read_memory().active)
        assert pipeline.run(wanted(number, PROMPT, 1, GREEDY)) == [model.greedy(PROMPT, 1)]
    assert sizes[0] > sizes[1] > sizes[2]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("recipe", "keys", "used"),
    [
        ("grok", {}, "f16"),
        ("gemma4", {}, "q8"),
        ("llama", {"attention.key_length": 48, "attention.value_length": 48}, "f16"),
    ],
)
def test_a_model_that_does_not_suit_8_bits_is_served(recipe: str, keys: dict[str, int], used: str, tmp_path: Path):
    model = Model(llama_subject(recipe), write_gguf_model(recipe, tmp_path, layers=6, keys=keys))
    card, _ = model.subject.make().describe(model.directory, ModelId("tiny/model"))
    assert OffloadNeeds("llama", card, 128, 4, 8, "q8").kv_format == used
    pipeline = Pipeline(model, (2,))
    pipeline.rebind(kv_cache="q8")
    assert pipeline.run(wanted(1, PROMPT, 1, GREEDY)) == [model.greedy(PROMPT, 1)]


@pytest.mark.parametrize(("recipe", "start"), [("llama", 0), ("gemma2", 2)])
def test_a_second_copy_of_a_tied_embedding_is_planned(recipe: str, start: int, tmp_path: Path):
    """CPUs repack a head in Q4_0. Gemma 2 has no head of its own, so its last stage loads the embedding too."""
    write_gguf_model(recipe, tmp_path, layers=4, tied=True, weight_type="Q4_0")
    card, _ = llama_subject(recipe).make().describe(tmp_path, ModelId("tiny/model"))
    needs, embedding = OffloadNeeds("llama", card, 128, 4, 8, "f16"), card.embedding.resident(ARITHMETIC)
    with closing(load_range(tmp_path, start, 4)) as layers:
        assert needs.on_cpu(start, 4, NO_OFFLOAD).weights == layers.weight_bytes + embedding
    assert needs.in_ram_anyway(start, 4).weights == embedding


@pytest.mark.ci
@pytest.mark.parametrize(
    ("ngram_layer", "start", "end"), [(1, 2, 8), pytest.param(5, 0, 4, marks=pytest.mark.slow)], ids=["after", "before"]
)
def test_a_stage_of_qwen4exp_without_the_ngram_layer_loads_what_it_saves(
    ngram_layer: int, start: int, end: int, tmp_path: Path
):
    write_gguf_model("qwen4exp", tmp_path, layers=8, keys={"ple.layers": [ngram_layer]})
    size, tokens = ContextSize(256, 2, 64, 2, "f32"), np.array([PROMPT], np.int32)
    with closing(load_range(tmp_path, start, end)) as layers, closing(Context(layers, size)) as context:
        hidden = np.random.default_rng(0).standard_normal((1, 40, layers.input_width), np.float32) if start else None
        context.run([0], [0], tokens, hidden, "none")
        assert context.load(1, context.save(0))
        kept, loaded = (context.run([seq_id], [40], tokens, hidden, "last") for seq_id in (0, 1))
    np.testing.assert_allclose(loaded, kept, atol=1e-4)


def conversations(seed: int) -> list[list[OpenSession]]:
    """Rounds of sessions whose prompts continue, repeat or edit earlier ones."""
    chance, prompts, rounds = random.Random(seed), [prompt_of(seed, 50)], list[list[OpenSession]]()
    for _ in range(5):
        rounds.append([])
        for _ in range(chance.randint(1, 5)):
            base = chance.choice(prompts)
            prompts.append(
                [*base[: chance.choice([0, 34, len(base)])], *prompt_of(len(prompts), chance.randint(1, 40))]
            )
            record = wanted(len(prompts), prompts[-1], chance.randint(1, 14), GREEDY)
            rounds[-1].append(replace(record, outline=PromptOutline(system_end=min(34, len(prompts[-1]) - 1))))
    return rounds


def converse(model: Model, seed: int, monkeypatch: pytest.MonkeyPatch, **options: Any) -> None:
    rounds = conversations(seed)
    answers = {each.session_id: model.greedy(each.token_ids, 14) for records in rounds for each in records}
    guess_partly_right(monkeypatch, [[*each.token_ids, *answers[each.session_id]] for one in rounds for each in one])
    pipeline = Pipeline(model, context=64, **options)
    for records in rounds:
        assert pipeline.run(*records) == [answers[each.session_id][: each.max_new_tokens] for each in records]
    assert any(step.has_draft_tokens for step in pipeline.steps)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_conversations_in_a_small_pool_get_the_right_tokens(model: Model, seed: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(llama_stage, "CACHED_SEQUENCES", seed % 2)
    if seed % 3 == 0:
        monkeypatch.setattr(llama_stage, "host_cache_bytes", lambda _: 0)  # pyright: ignore[reportUnknownLambdaType]
    converse(model, seed, monkeypatch, cuts=(2,))


@pytest.mark.slow
@pytest.mark.parametrize(
    "recipe",
    [
        "gpt-oss",
        "llama4",
        "gemma4+e4b",
        "mamba2",
        "rwkv7",
        "lfm2",
        "nemotron_h_moe",
        "deepseek2",
        "deepseek32",
        "deepseek4",
        "deepseek41",
        "minimax-m3",
        "qwen4exp",
        "glm5-next",
        "inkling2_loop",
    ],
)
def test_every_kind_of_cache_serves_conversations(recipe: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    # Two random indexer heads often score 0, and llama.cpp breaks such ties by the order of its cells.
    keys = {"attention.indexer.top_k": 512} if recipe == "deepseek32" else {}
    model = Model(llama_subject(recipe), write_gguf_model(recipe, tmp_path, keys=keys), RECIPES[recipe].layers)
    converse(model, 1, monkeypatch, cuts=())
