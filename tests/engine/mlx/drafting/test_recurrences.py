"""A rollback gives the logits of steps without draft tokens: for every model type, and in tensor groups."""

from __future__ import annotations

from pathlib import Path

import mlx.core as mx
import pytest

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.wire.steps import CacheOperation, StepControl
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.every_model import SKIPPED, model_types, write_weights
from tests.engine.mlx.rank_threads import Meeting, load_rank, on_all_ranks
from tests.pipeline.local_pipeline import stepper_of

STEPS = ((2, 1), (0, 0), (0, 3), (3, 0), (1, 3), (0, 0), (0, 0), (0, 0), (0, 2), (0, 0))
"""The accepted and the rejected draft tokens of each step. Windows of 6 tokens wrap in the first one."""


def logits_of(stepper: MlxStage, *, speculates: bool) -> mx.array | None:
    """The logits of a fixed text after a prompt of four tokens. None on further ranks."""
    stepper.clear()
    operations = (CacheOperation("new", 1), CacheOperation("merge", 2, (1,)))
    stepper.run(StepControl(operations, 2, ((1, 0, 4),)), mx.array([[1, 2, 3, 4]]))
    steps = STEPS if speculates else [(0, 0)] * sum(1 + accepted for accepted, _ in STEPS)
    position, logits = 4, list[mx.array]()
    for accepted, rejected in steps:
        tokens = [*range(position, position + 1 + accepted), *[77] * rejected]
        control = StepControl((), 2, ((1, position, len(tokens)),), samples=True)
        if (outputs := stepper.run(control, mx.array([tokens]))) is not None:
            logits.append(outputs[: 1 + accepted])
        if rejected:
            trim = CacheOperation("trim", 2, rows=(rejected,))
            stepper.detach(StepControl((trim,)), {1: position + len(tokens)}, ())
        position += 1 + accepted
    return mx.concatenate(logits) if logits else None


def is_exact(stepper: MlxStage) -> bool:
    found, expected = logits_of(stepper, speculates=True), logits_of(stepper, speculates=False)
    return found is None or expected is None or bool(mx.allclose(found, expected, atol=1e-3, rtol=1e-3))


def test_draft_tokens_attend_to_the_first_token_in_a_window_that_another_session_has_filled(tmp_path: Path):
    write_weights(tmp_path, "gpt_oss")
    stepper = stepper_of(load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=True))

    def prefill(session: int, tokens: list[int]) -> None:
        operations = (CacheOperation("new", 10 + session), CacheOperation("merge", session, (10 + session,)))
        stepper.run(StepControl(operations, session, ((session, 0, len(tokens)),)), mx.array([tokens]))

    prefill(1, [1, 2])
    expected = stepper.run(StepControl((), 1, ((1, 2, 3),), samples=True), mx.array([[3, 4, 5]]))[1:]
    stepper.clear()
    prefill(1, [1, 2])
    prefill(2, [7] * 9)
    joins, leaves = CacheOperation("extend", 1, (2,)), CacheOperation("filter", 1, rows=(0,))
    stepper.run(StepControl((joins,), 1, ((1, 2, 1), (2, 9, 1)), samples=True), mx.array([[3], [7]]))
    found = stepper.run(StepControl((leaves,), 1, ((1, 3, 2),), samples=True), mx.array([[4, 5]]))
    assert mx.allclose(found, expected, atol=1e-5).item()


def test_a_tensor_group_rolls_back_without_an_all_reduce(tmp_path: Path):
    write_weights(tmp_path, "qwen3_5", vocab_size=96)

    def work(rank: int, meeting: Meeting) -> bool:
        stepper = stepper_of(load_rank(tmp_path, 0, None, rank, meeting))
        was_exact = is_exact(stepper)
        stepper.run(StepControl((), 2, ((1, 20, 3),), samples=True), mx.array([[1, 2, 3]]))
        if rank == 0:  # alone, as after the loss of the other rank
            assert stepper.detach_all({1: 23})[1].length == 21
        return was_exact

    assert on_all_ranks(2, work) == [True, True]


@pytest.mark.parametrize(("name", "expected"), [("lfm2", True), ("baichuan_m1", False)])
def test_the_card_says_whether_a_model_can_speculate(tmp_path: Path, name: str, expected: bool):
    write_weights(tmp_path, name)
    assert describe_model(tmp_path, ModelId("tests/tiny")).can_speculate == expected


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_every_model_type_rolls_back_exactly_or_does_not_speculate(tmp_path: Path):
    exact, different, off = list[str](), list[str](), list[str]()
    for name in sorted({*model_types()} - {*SKIPPED}):
        try:
            write_weights(tmp_path, name)
            stepper = stepper_of(load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=True))
        except MeshinferError, LookupError, RuntimeError, SystemExit, TypeError, ValueError:
            continue  # it does not load (test_every_model.py)
        if not stepper.is_truncatable:
            (off if not stepper.can_speculate else exact if is_exact(stepper) else different).append(name)
    assert not different
    assert {"qwen3_5", "qwen3_5_moe", "qwen3_next", "nemotron_h", "lfm2", "gemma4", "gpt_oss"} <= {*exact}
    assert {"llama4", "plamo3"} <= {*off}
