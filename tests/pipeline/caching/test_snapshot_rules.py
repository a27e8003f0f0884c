"""Where snapshots are taken, and how they are shared and evicted. The exact engine checks every restored state."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.pipeline.caching.resume import plan_resuming
from meshinfer.pipeline.caching.snapshots import MOST_SNAPSHOTS, choose_snapshots
from meshinfer.wire.records import OpenSession, PromptOutline
from meshinfer.wire.steps import Kept
from tests.engine.test_conformance import WITH_STATE, Model, Pipeline
from tests.pipeline.pipeline_kit import GREEDY, VOCABULARY
from tests.pipeline.resume_kit import wanted

MODEL = Model(WITH_STATE["exact"], Path())


def text(length: int, seed: int) -> list[int]:
    return random.Random(seed).choices(range(VOCABULARY), k=length)


def record(pipeline: Pipeline, prompt: list[int], outline: PromptOutline | None = None, count: int = 5) -> OpenSession:
    return replace(wanted(len(pipeline.steps) + 1, prompt, count, GREEDY), outline=outline or PromptOutline())


def cached(pipeline: Pipeline, prompt: list[int], outline: PromptOutline | None = None) -> int:
    assert pipeline.run(record(pipeline, prompt, outline)) == [MODEL.greedy(prompt, 5)]
    (count,) = pipeline.origin.cached.values()
    return count


# --- positions ------------------------------------------------------------------------------------


def test_the_last_turn_also_serves_regenerate():
    assert choose_snapshots(200, PromptOutline(50, 196, (196,))) == (196, 50)
    assert choose_snapshots(200, PromptOutline(50, 100, (100,))) == (199, 50, 100)


def test_positions_outside_the_prompt_are_ignored():
    assert choose_snapshots(100, PromptOutline(100, 5000, (3, 100, 7000))) == (99,)
    assert choose_snapshots(20, PromptOutline(5, 18, (18,))) == ()


def test_a_long_prompt_gets_snapshots_at_growing_distances_from_its_end():
    positions = choose_snapshots(100_001, PromptOutline())
    assert [100_000 - position for position in positions] == [0, 160, 1696, 7840, 32416, 99488]


def test_a_long_chat_keeps_few_snapshots_at_all_distances():
    held: tuple[int, ...] = ()
    for end in range(1000, 100_001, 300):
        held = choose_snapshots(end + 3, PromptOutline(700, end, (end - 300, end)), held, end - 300, end - 298)
        assert len(held) <= MOST_SNAPSHOTS
    assert held[:3] == (100_000, 700, 99_700)
    assert sum(700 < position < 99_000 for position in held) >= 2


def test_a_stage_without_outputs_goes_back_to_its_snapshot():
    plan = plan_resuming([Kept(90, 90, snapshots=(40, 70)), Kept(60, 60)], 2, 100, 100)
    assert [(step.start, step.end, step.parts) for step in plan.steps] == [
        (40, 60, ("compute", "skip")),
    ]
    plan = plan_resuming([Kept(90, 90, snapshots=(60,)), Kept(60, 60)], 2, 100, 100)
    assert [(step.start, step.end, step.parts) for step in plan.steps] == [(60, 61, ("compute", "compute"))]


# --- in a pipeline --------------------------------------------------------------------------------


def test_a_raw_prompt_whose_end_changes_is_cached_from_its_third_use():
    pipeline = Pipeline(MODEL)
    assert [cached(pipeline, [*text(70, 0), end, *text(20, end)]) for end in range(1, 5)] == [0, 0, 70, 70]


def test_the_end_of_a_response_becomes_a_snapshot_when_the_chat_continues():
    pipeline, first = Pipeline(MODEL), text(50, 0)
    cached(pipeline, first)
    history = [*first, *MODEL.greedy(first, 5)]
    assert [cached(pipeline, [*history, *text(20, edit)]) for edit in (1, 2)] == [54, 54]


def test_the_snapshot_after_a_question_outlasts_many_tool_calls():
    pipeline, prompt = Pipeline(MODEL, context=256), text(100, 0)
    turns: list[int] = []
    for call in range(1, 20):
        turns.append(len(prompt) - 2)
        cached(pipeline, prompt, PromptOutline(40, 98, tuple(turns)))
        prompt = [*prompt, *text(30, call)]
    assert cached(pipeline, [*prompt[:98], *text(60, 99)]) == 98


def test_a_cancelled_prompt_leaves_its_snapshots():
    pipeline, prompt = Pipeline(MODEL), text(100, 0)
    pipeline.run(record(pipeline, prompt, PromptOutline(40)), until=lambda: len(pipeline.steps) == 8)
    assert pipeline.cancel() == [[]]
    assert cached(pipeline, [*prompt[:45], *text(20, 1)]) == 40


def test_snapshots_outlast_preemption():
    pipeline, prompts = Pipeline(MODEL, context=80), (text(50, 0), text(50, 1))
    records = [wanted(number, prompt, 130, GREEDY) for number, prompt in enumerate(prompts, 100)]
    assert pipeline.run(*records) == [MODEL.greedy(prompt, 130) for prompt in prompts]
    assert sum(len(step.started) for step in pipeline.steps) > len(records)
    assert cached(pipeline, prompts[1]) == 49


def test_an_evicted_conversation_loses_its_end_before_its_system_prompt():
    pipeline, prompt = Pipeline(MODEL, (), context=64), text(200, 0)
    cached(pipeline, prompt, PromptOutline(40))
    cached(pipeline, text(230, 1))
    assert cached(pipeline, prompt) == 40


def test_earlier_turns_are_evicted_before_another_conversation():
    pipeline, chats = Pipeline(MODEL, (), context=70), [text(100, 0), text(100, 1)]
    assert [cached(pipeline, chat) for chat in chats] == [0, 0]
    assert [cached(pipeline, [*chat, *text(10, 2)]) for chat in chats] == [99, 99]


def test_sessions_share_a_snapshot_and_it_counts_once():
    pipeline, system = Pipeline(MODEL, ()), text(40, 0)
    (stage,) = pipeline.stages
    for seed in (1, 2):
        cached(pipeline, [*system, *text(10, seed)], PromptOutline(40))
    sessions = stage.sessions
    assert sessions.size_bytes == 2 * 54 * sessions.token_bytes + (2 + 3) * sessions.fixed_bytes


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_random_chats_with_failovers_keep_their_tokens_and_their_memory(seed: int):
    rng = random.Random(seed)
    pipeline = Pipeline(MODEL, (1, 5), context=rng.choice([50, 100]), snapshots=rng.choice([0, 3]))
    known = [text(60, seed)]
    for turn in range(25):
        records: list[OpenSession] = []
        for number in range(rng.randint(1, 4)):
            base = rng.choice(known[-6:])
            prompt = [*base[: rng.choice([150, rng.randint(30, 150)])], *text(rng.choice([0, 1, 20]), turn)]
            turns = sorted(rng.choices(range(len(prompt)), k=3))
            one = wanted(10 * turn + number, prompt, rng.choice([1, 2, 20]), GREEDY)
            records.append(replace(one, epoch=pipeline.epoch, outline=PromptOutline(35, turns[1], tuple(turns))))
        last_step = len(pipeline.steps) + rng.choice([rng.randrange(30), 10**6])
        pipeline.run(*records, until=lambda: len(pipeline.steps) >= last_step)  # noqa: B023 - called at once
        answers = pipeline.fail_over(rng.randrange(3)) if len(pipeline.steps) >= last_step else pipeline.finish()
        assert answers == [MODEL.greedy(one.token_ids, one.max_new_tokens) for one in records]
        known += [[*one.token_ids, *answer] for one, answer in zip(records, answers, strict=True)]
        for table in (stage.sessions for stage in pipeline.stages):
            assert (
                table.size_bytes <= table.pool_tokens * table.token_bytes + 4 * table.fixed_bytes + table.snapshot_bytes
            )


def test_with_large_chunks_a_short_turn_takes_only_the_snapshot_at_its_end() -> None:
    held: tuple[int, ...] = ()
    for end in range(1000, 40_000, 700):
        chosen = choose_snapshots(end + 1, PromptOutline(), held, end - 600, end - 600, spacing=2048)
        assert set(chosen) - set(held) == {end}
        held = chosen
    assert any(end - 8192 < position <= end - 2048 for position in held), "an edit further back still finds one"
