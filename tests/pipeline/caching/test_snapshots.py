"""Models with recurrent states or sliding windows get cache hits from snapshots, and the same tokens as without them."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import Any

import pytest

from meshinfer.base.sequences import shared_length
from meshinfer.wire.records import PromptOutline, Sampling
from tests.engine.mlx.tiny_models import VOCABULARY
from tests.pipeline.resume_kit import FragilePipeline, Loss, wanted

GREEDY = Sampling(seed=0, temperature=0)
FAMILIES = ("qwen3_5", "qwen3_next", "gemma4_text", "gpt_oss", "nemotron_h", "lfm2")
OTHER_CACHES = ("llama4", "falcon_h1", "baichuan_m1", "mamba2", "recurrent_gemma")
"""Chunked attention, lists of caches, only states, and states beside windows."""
THINK = (95, 96)


def text(length: int, seed: int) -> tuple[int, ...]:
    return tuple((seed * n + seed) % VOCABULARY for n in range(length))


SYSTEM, QUESTION = text(35, 3), text(9, 5)
FIRST = ((*SYSTEM, *QUESTION, *THINK), PromptOutline(35, 44, (44,)))
SECOND = ((*SYSTEM, *QUESTION, *text(6, 7), *THINK), PromptOutline(35, 50, (44, 50)))
"""The first response is rendered without its reasoning."""
NEW_CHAT = ((*SYSTEM, *text(4, 11), *THINK), PromptOutline(35, 39, (39,)))
Prompt = tuple[tuple[int, ...], PromptOutline]


def ask(pipeline: FragilePipeline, prompt: Prompt, *, shares_caches: bool = True) -> tuple[list[int], int]:
    """The response, and the number of cached tokens."""
    record = wanted(pipeline.steps + 1, prompt[0], 4, GREEDY)
    (answer,) = pipeline.run(
        [replace(record, epoch=pipeline.load.epoch, outline=prompt[1], shares_caches=shares_caches)]
    )
    pipeline.assert_free()
    return answer, pipeline.origin.cached[record.session_id]


@cache
def uncached(name: str) -> dict[Prompt, list[int]]:
    pipeline = FragilePipeline(name, is_whole=True)
    return {prompt: ask(pipeline, prompt, shares_caches=False)[0] for prompt in (FIRST, SECOND, NEW_CHAT)}


def assert_branches_hit(pipeline: FragilePipeline) -> None:
    """After `FIRST`: regenerate, a second turn, and a new chat."""
    for prompt in (FIRST, SECOND, NEW_CHAT):
        answer, cached = ask(pipeline, prompt)
        assert answer == uncached(pipeline.name)[prompt]
        assert cached >= 0.9 * shared_length(prompt[0], FIRST[0])


def slow(*values: object, **options: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.slow, **options)


@pytest.mark.parametrize("is_whole", [pytest.param(True, id="whole"), slow(False, id="split")])
@pytest.mark.parametrize("name", [*FAMILIES, "llama4", *map(slow, OTHER_CACHES[1:])])
def test_branches_of_a_chat_hit_the_prefix_cache(name: str, is_whole: bool):
    pipeline = FragilePipeline(name, is_whole=is_whole)
    assert ask(pipeline, FIRST) == (uncached(name)[FIRST], 0)
    assert_branches_hit(pipeline)


@pytest.mark.parametrize("victim", [slow(0), 1, slow(2)])
@pytest.mark.parametrize("name", ["lfm2", *(slow(name) for name in FAMILIES[:-1])])
def test_a_replaced_stage_regains_the_snapshots_of_a_running_session(name: str, victim: int):
    pipeline = FragilePipeline(name, [Loss(11, victim, 1)])
    assert ask(pipeline, FIRST)[0] == uncached(name)[FIRST]
    assert pipeline.load.epoch == 2
    assert_branches_hit(pipeline)


def test_a_snapshot_has_only_the_states_and_windows():
    for name in ("lfm2", "gpt_oss"):
        pipeline = FragilePipeline(name, is_whole=True)
        ask(pipeline, FIRST)
        (stage,) = pipeline.stages
        entry = stage.sessions.find(list(FIRST[0]))
        assert entry is not None
        size_bytes = sum(size.state_bytes + size.token_bytes * size.window_tokens for size in stage.cache_sizes)
        assert {position: each.size_bytes for position, each in entry.snapshots.items()} == {
            44: size_bytes,
            35: size_bytes,
        }


def test_plain_models_take_no_snapshots():
    pipeline = FragilePipeline("llama", is_whole=True)
    ask(pipeline, FIRST)
    assert [start.snapshots for step in pipeline.log for start in step.started] == [()]
    assert [step.rows[0][2] for step in pipeline.log if step.rows and not step.samples] == [8, 8, 8, 8, 8, 5]
