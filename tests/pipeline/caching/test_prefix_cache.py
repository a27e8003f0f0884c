"""Caches of ended sessions serve later ones: answers are the same as without them, and little is computed again."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from mlx_lm.utils import load_tokenizer

from meshinfer.base.sequences import shared_length
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.wire.records import OpenSession, Sampling
from tests import slow_except
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.resume_kit import CONCURRENCY, CONTEXT, FragilePipeline, Loss, wanted

GREEDY = Sampling(seed=0, temperature=0)
PENALISED = Sampling(seed=7, temperature=0.9, repetition_penalty=1.2, frequency_penalty=0.4)
CAN_BE_CUT = ("llama", "deepseek_v3")
"""Their caches serve any beginning of a sequence. The others have sliding windows or recurrent states."""
FAMILIES = (*CAN_BE_CUT, "gemma3_text", "gpt_oss", "gemma3n", "falcon_h1", "rwkv7", "nemotron_h", "qwen3_next")


def prompt(length: int, seed: int = 7) -> list[int]:
    return [(seed * n) % VOCABULARY for n in range(length)]


def ask(pipeline: FragilePipeline, token_ids: list[int], number: int = 1, sampling: Sampling = GREEDY) -> list[int]:
    record = replace(wanted(number, token_ids, 8, sampling), epoch=pipeline.load.epoch)
    (answer,) = pipeline.run([record])
    pipeline.assert_free()
    return answer


def cached_tokens(pipeline: FragilePipeline) -> list[int]:
    return list(pipeline.origin.cached.values())


@pytest.mark.parametrize("sampling", [GREEDY, PENALISED], ids=["greedy", "penalised"])
@pytest.mark.parametrize("name", slow_except(FAMILIES, ("llama", "gemma3_text", "qwen3_next")))
def test_next_turn_of_a_chat_computes_only_its_new_tokens(name: str, sampling: Sampling):
    pipeline = FragilePipeline(name)
    first = prompt(50)
    turn = [*first, *ask(pipeline, first, sampling=sampling), 3, 1, 4]
    assert cached_tokens(pipeline) == [0]
    answer = ask(pipeline, turn, 2, sampling)
    assert cached_tokens(pipeline) == [57]  # the last token of an answer is not in the caches
    assert answer == ask(FragilePipeline(name), turn, sampling=sampling)


@pytest.mark.parametrize("name", slow_except(FAMILIES, ("llama", "gemma3_text", "qwen3_next")))
def test_the_same_beginning_is_used_where_caches_can_be_cut(name: str):
    pipeline = FragilePipeline(name)
    first, second = prompt(60), [*prompt(45), *prompt(20, 5)]
    before = ask(pipeline, first)
    assert ask(pipeline, second, 2) == ask(FragilePipeline(name), second)
    assert cached_tokens(pipeline) == [45 if name in CAN_BE_CUT else 0]
    # The first session's caches were not changed by the second one.
    assert ask(pipeline, first, 3) == before
    assert cached_tokens(pipeline) == [59]


def test_short_beginnings_are_not_asked_for():
    pipeline = FragilePipeline("llama")
    ask(pipeline, prompt(60))
    ask(pipeline, [*prompt(31), *prompt(20, 5)], 2)
    assert not any(control.recalls for control in pipeline.log)


def test_parallel_sessions_share_a_beginning():
    pipeline = FragilePipeline("llama")
    ask(pipeline, prompt(50))
    branches = [wanted(number, [*prompt(50), number], 8, GREEDY) for number in range(2, 2 + CONCURRENCY)]
    assert pipeline.run(branches) == [ask(FragilePipeline("llama"), list(one.token_ids)) for one in branches]
    assert cached_tokens(pipeline) == [50] * CONCURRENCY


def test_old_caches_are_dropped_before_running_sessions_lack_memory():
    pipeline = FragilePipeline("llama")
    for number in range(1, 12):
        ask(pipeline, prompt(100, number), number)  # checks the memory
    assert 2 < pipeline.stages[0].sessions.kept < 11
    ask(pipeline, [*prompt(100, 11), 1], 12)
    assert cached_tokens(pipeline) == [100]  # the newest is still there
    ask(pipeline, [*prompt(100, 1), 1], 13)
    assert cached_tokens(pipeline) == [0]  # the oldest is not
    full = [wanted(20 + number, prompt(CONTEXT - 10, 20 + number), 8, GREEDY) for number in range(CONCURRENCY)]
    pipeline.run(full)
    pipeline.assert_free()


def test_failed_sessions_are_not_kept():
    """Their caches may contain what is not a number."""
    pipeline = FragilePipeline("llama")
    record: OpenSession = wanted(1, prompt(50), 8, GREEDY)
    model: Any = pipeline.stages[2].stage.model
    model.lm_head.weight = model.lm_head.weight * math.nan
    assert pipeline.run([record]) == [[]]
    assert [one.sessions.kept for one in pipeline.stages] == [0, 0, 0]


@pytest.mark.parametrize("victim", [0, 1, 2], ids=["first", "middle", "last"])
def test_next_turn_after_a_loss(victim: int):
    pipeline = FragilePipeline("llama", [Loss(40, victim, 1)])
    turns = prompt(50)
    for number in range(1, 7):
        answer = ask(pipeline, turns, number)
        assert answer == ask(FragilePipeline("llama"), turns)
        turns = [*turns, *answer, number]
    assert pipeline.load.epoch == 2
    assert cached_tokens(pipeline) == [len(turns) - 11]


class RealPipeline(FragilePipeline):
    """The small real model on three seats."""

    def __init__(self, directory: Path) -> None:
        super().__init__("llama")
        self.edges = [0, 10, 20, 30]
        self.load_layers = partial(load_seat, directory, computes_float32=True)  # type: ignore[method-assign]
        self.stages = [self.new_stage(seat) for seat in range(3)]


@pytest.mark.slow
def test_the_real_model_gives_the_same_tokens(smollm2: Path):
    tokenizer: Any = load_tokenizer(smollm2)
    pipeline = RealPipeline(smollm2)
    talk = [{"role": "user", "content": "Tell me something about rivers and the cities beside them."}]
    for number in range(1, 5):
        turn = list(tokenizer.apply_chat_template(talk, add_generation_prompt=True))
        answer = ask(pipeline, turn, number)
        assert answer == ask(RealPipeline(smollm2), turn)
        assert (cached_tokens(pipeline)[0] >= len(turn) - 24) == (number in {2, 4})
        talk += [{"role": "assistant", "content": tokenizer.decode(answer)}, {"role": "user", "content": "And then?"}]
        if number == 2:
            pipeline.repair(1)  # this seat reads the next turn again


def test_shared_length():
    for same in (0, 1, 255, 256, 257, 700):
        assert shared_length([1] * same + [2], [1] * same + [3, 3]) == same
        assert shared_length([1] * same, [1] * (same + 5)) == same
