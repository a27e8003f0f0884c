"""Tensor groups: each rank has a part of every weight, and together they compute what the whole model does."""

from __future__ import annotations

import gc
import importlib
from itertools import pairwise
from pathlib import Path

import mlx.core as mx
import pytest

from meshinfer.base.ids import ModelId
from meshinfer.engine.mlx.loading.loader import load_seat
from tests import slow_except
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.every_model import model_types, tiny_config, write_weights
from tests.engine.mlx.gguf.mlx_folder import write_mlx_folder
from tests.engine.mlx.rank_threads import Meeting, greedy, load_rank, on_all_ranks
from tests.pipeline.pipeline_kit import plain_greedy

PROMPT = [5, 17, 3, 42, 8, 1, 90, 11]
TOKENS = 6


def assert_group_agrees(directory: Path, ranks: int, cuts: tuple[int, ...] = (), layers: int | None = None) -> None:
    """The ranks generate the model's own tokens, from the same bits."""

    def work(rank: int, meeting: Meeting) -> tuple[list[int], list[bytes]]:
        bounds = pairwise((0, *cuts, layers))
        answer, logits = greedy([load_rank(directory, a, b, rank, meeting) for a, b in bounds], PROMPT, TOKENS)
        return answer, [bytes(memoryview(row)) for row in logits]

    answers = on_all_ranks(ranks, work)
    assert answers[0][0] == plain_greedy(directory, PROMPT, TOKENS)
    assert all(answer == answers[0] for answer in answers)


@pytest.mark.parametrize("model_type", slow_except(["llama", "qwen3_moe"], ["qwen3_moe"]))
@pytest.mark.parametrize("cuts", [(), (2,)], ids=["tensor", "hybrid"])
def test_two_ranks_generate_the_tokens_of_the_whole_model(tmp_path: Path, model_type: str, cuts: tuple[int, ...]):
    write_weights(tmp_path, model_type)
    assert_group_agrees(tmp_path, 2, cuts)


def test_a_rank_holds_its_part_of_the_layers_only(tmp_path: Path):
    write_weights(tmp_path, "llama")
    whole = load_seat(tmp_path, 1, 3, computes_float32=True).weight_bytes
    halves = [load_seat(tmp_path, 1, 3, computes_float32=True, rank=rank, ranks=2).weight_bytes for rank in (0, 1)]
    norms = 2 * 2 * tiny_config("llama")["hidden_size"] * mx.float32.size
    assert halves == [(whole - norms) // 2 + norms] * 2


def test_a_rank_keeps_no_whole_weights_in_memory(tmp_path: Path):
    write_weights(tmp_path, "llama", hidden_size=256, intermediate_size=512)  # of small arrays, MLX copies no parts
    gc.collect()
    gc.disable()  # a search for garbage may come late
    try:
        before = mx.get_active_memory()
        seat = load_seat(tmp_path, 1, 3, computes_float32=True, rank=1, ranks=2)
        assert mx.get_active_memory() - before < 1.2 * seat.weight_bytes
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.parametrize("model_type", model_types())
def test_every_model_that_claims_to_be_shardable_is(tmp_path: Path, model_type: str):
    try:
        if not hasattr(importlib.import_module(f"mlx_lm.models.{model_type}").Model, "shard"):
            pytest.skip("mlx-lm cannot shard it")
        write_weights(tmp_path, model_type, vocab_size=96)  # some models divide it, too
        card = describe_model(tmp_path, ModelId("tests/tiny"))
    except (Exception, SystemExit) as error:  # noqa: BLE001 - test_every_model says which models load
        pytest.skip(f"does not load: {error}")
    if 2 not in card.tensor_degrees:
        pytest.skip(f"can be sharded over {card.tensor_degrees} ranks")
    assert_group_agrees(tmp_path, 2)
    if card.cut_points:
        assert_group_agrees(tmp_path, 2, (card.cut_points[len(card.cut_points) // 2],))


@pytest.mark.slow
def test_three_ranks_share_the_three_key_value_heads_of_smollm2(smollm2: Path, tmp_path: Path):
    assert describe_model(smollm2, ModelId("tests/smollm2")).tensor_degrees == (3,)
    assert_group_agrees(write_mlx_folder(smollm2 / "model.gguf", tmp_path), 3)
