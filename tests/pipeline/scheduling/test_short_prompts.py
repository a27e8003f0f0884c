"""Short prompts share their prefill steps, and get the tokens that each gets alone."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import pytest

from meshinfer.pipeline.connections.channel import Channel
from meshinfer.planning.costs.chunks import _SKIP_PADDING
from meshinfer.wire.records import OpenSession, PromptOutline
from meshinfer.wire.runner_control import StepsInFlight
from meshinfer.wire.steps import StepControl
from tests import slow_except
from tests.engine.mlx.every_model import model_types
from tests.engine.mlx.tiny_models import CONFIGS
from tests.pipeline import resume_kit
from tests.pipeline.caching.test_prefix_cache import GREEDY, prompt
from tests.pipeline.resume_kit import FragilePipeline, Loss, wanted
from tests.pipeline.scheduling.test_kv_pool import resize
from tests.pipeline.timed_pipeline import SMALL_MODEL, TimedPipeline

RECURRENT = ("mamba2", "rwkv7", "falcon_h1", "lfm2", "nemotron_h", "recurrent_gemma")
PADDED = sorted({*CONFIGS, *_SKIP_PADDING.intersection(model_types())} - {*RECURRENT, "afm7"})
UNEQUAL = [wanted(number, prompt(length, 2 + number), 6, GREEDY) for number, length in enumerate((9, 3, 14, 8), 1)]


def sharing(name: str, padding: int = 64, losses: tuple[Loss, ...] = ()) -> FragilePipeline:
    pipeline = FragilePipeline(name, losses)
    in_flight = StepsInFlight(1, 3, fuses_attention=True, prompt_padding=padding)
    pipeline.load = replace(pipeline.load, prefill_chunk_tokens=256, in_flight=in_flight)
    for stage in pipeline.stages:
        stage.set_limits(max_rows=4, max_tokens=1024, context_tokens=256, snapshots=10)
    return pipeline


def chunks(pipeline: FragilePipeline) -> list[list[int]]:
    """The number of tokens in each row of each prefill step."""
    prefills = (each for each in pipeline.log if each.rows and not (each.samples or each.recalls))
    return [[count for _, _, count in each.rows] for each in prefills]


def alone(name: str, records: list[OpenSession]) -> list[list[int]]:
    return FragilePipeline(name, is_whole=True).run(records)


@pytest.mark.parametrize("name", slow_except(PADDED, ("llama", "gemma3_text", "qwen3_next", "qwen3_5")))
def test_prompts_of_different_lengths_share_one_step(name: str):
    pipeline = sharing(name)
    assert pipeline.run(UNEQUAL) == alone(name, UNEQUAL)
    assert chunks(pipeline) == [[8, 2, 13, 7]]
    pipeline.assert_free()


@pytest.mark.parametrize("name", slow_except(RECURRENT, ("nemotron_h",)))
def test_without_padding_only_equal_prompts_share_a_step(name: str):
    records = [*UNEQUAL[:3], wanted(4, prompt(9, 11), 6, GREEDY)]
    pipeline = sharing(name, padding=0)
    assert pipeline.run(records) == alone(name, records)
    assert chunks(pipeline) == [[8, 8], [2], [13]]


def test_a_prompt_runs_alone_if_it_is_long_or_needs_much_padding():
    records = [*UNEQUAL[:3], wanted(4, prompt(200, 11), 6, GREEDY)]
    pipeline = sharing("llama", padding=5)
    assert pipeline.run(records) == alone("llama", records)
    assert chunks(pipeline)[:2] == [[8, 13], [2]]
    assert all(len(each) == 1 for each in chunks(pipeline)[2:])


@pytest.mark.parametrize("name", ["llama", "gemma3_text", "qwen3_next"])
@pytest.mark.ci
def test_chats_share_steps_after_a_cache_hit_and_keep_their_snapshots(name: str):
    system = prompt(40)

    def chat(number: int, question: list[int]) -> OpenSession:
        turn = len(system) + len(question)
        outline = PromptOutline(system_end=len(system), turns=(turn,))
        return replace(wanted(number, [*system, *question, 1, 2, 3], 4, GREEDY), outline=outline)

    questions = [[50 + length] * length for length in (5, 12, 9)]
    chats = [chat(number, each) for number, each in enumerate(questions, 2)]
    follow_ups = [chat(number, [*each, 4, 4]) for number, each in enumerate(questions, 5)]
    pipeline = sharing(name)
    pipeline.run([chat(1, [9] * 4)])
    pipeline.log.clear()
    assert pipeline.run(chats) == alone(name, chats)
    assert chunks(pipeline) == ([[7, 14, 11]] if name == "llama" else [[5, 12, 9], [2, 2, 2]])
    assert pipeline.run(follow_ups) == alone(name, follow_ups)
    assert list(pipeline.origin.cached.values()) == [len(system) + len(each) for each in questions]
    pipeline.assert_free()


def with_two_steps(number: int, length: int) -> OpenSession:
    """A prompt whose prefill stops for a snapshot, if it has at least 36 tokens."""
    return replace(wanted(number, prompt(length, 2 + number), 4, GREEDY), outline=PromptOutline(turns=(length - 4,)))


STAGGERED = [with_two_steps(1, 40), with_two_steps(2, 20), with_two_steps(3, 44), with_two_steps(4, 38)]


def test_a_prompt_leaves_its_group_when_it_is_prefilled_or_cancelled():
    pipeline = sharing("qwen3_next")

    def cancel(control: StepControl) -> StepControl:
        pipeline.head.cancel(STAGGERED[2].session_id, cast("Channel", pipeline.origin))
        return control

    pipeline.meddle = cancel
    first, second, _, fourth = alone("qwen3_next", STAGGERED)
    assert pipeline.run(STAGGERED) == [first, second, [], fourth]
    assert chunks(pipeline) == [[36, 19, 40, 34], [3, 3]]
    pipeline.assert_free()


@pytest.mark.parametrize("step", [1, 2, 3])
@pytest.mark.ci
def test_a_stage_is_lost_during_a_shared_prefill(step: int):
    pipeline = sharing("qwen3_next", losses=(Loss(step, victim=2, reach=2),))
    assert pipeline.run(STAGGERED) == alone("qwen3_next", STAGGERED)


def test_padding_does_not_overfill_a_small_pool():
    pipeline = sharing("llama")
    resize(pipeline, 10)
    assert pipeline.run(UNEQUAL) == alone("llama", UNEQUAL)
    assert 1 < max(map(len, chunks(pipeline))) < 4
    assert max(len(each) * max(each) for each in chunks(pipeline)) <= 40


@pytest.mark.parametrize("stages", [1, 2])
def test_a_chat_keeps_its_pace_beside_a_large_batch(stages: int):
    chat = (20.0, 64, 60)
    (by_itself,) = TimedPipeline(SMALL_MODEL, stages, 32).run([chat])
    *batch, beside = TimedPipeline(SMALL_MODEL, stages, 32).run([*[(0.0, 32, 300)] * 24, chat], [*[100] * 24, 0])
    assert beside[0] - by_itself[0] < 1.0
    assert beside[-1] - beside[0] < 1.3 * (by_itself[-1] - by_itself[0])
    assert {len(each) for each in batch} == {300}


@pytest.mark.ci
def test_large_states_survive_sessions_that_join_and_leave(monkeypatch: pytest.MonkeyPatch):
    sizes = {"linear_key_head_dim": 128, "linear_value_head_dim": 160, "num_hidden_layers": 3}
    monkeypatch.setitem(CONFIGS, "qwen3_next", CONFIGS["qwen3_next"] | sizes)
    monkeypatch.setattr(resume_kit, "CONCURRENCY", 10)
    records = [wanted(number, prompt(3 + number, number), 14 + number * 5 % 13, GREEDY) for number in range(1, 15)]
    pipeline = FragilePipeline("qwen3_next", is_whole=True)
    pipeline.load = replace(pipeline.load, in_flight=StepsInFlight(1, 1, prompt_padding=4))
    together = pipeline.run(records)
    assert max(len(each.rows) for each in pipeline.log) == 10
    lone = FragilePipeline("qwen3_next", is_whole=True)
    assert together == [lone.run([each])[0] for each in records]
