"""The tests of stages, on a GPU. The test's own one computes only when the host waits, so a missing wait gives wrong tokens."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.engine import test_conformance
from tests.engine.llama import test_stage
from tests.engine.llama.faulty_gpu import linux_only
from tests.engine.test_conformance import CUTS, Model

pytestmark = [pytest.mark.ci, pytest.mark.gpu, linux_only]


@pytest.fixture(params=test_stage.KINDS)
def model(request: pytest.FixtureRequest, gpu: str, tmp_path: Path) -> Model:
    subject = test_stage.KINDS[request.param]
    return Model(subject, subject.write_model(tmp_path), gpu=gpu)


def test_batches_seeds_and_drafts(model: Model):
    test_conformance.test_batched_sessions_get_the_tokens_of_the_whole_model(model, CUTS)
    test_conformance.test_a_seed_gives_the_same_tokens_alone_and_in_a_split_batch(model)
    test_conformance.test_speculative_decoding_changes_no_token(model)


def test_failover_and_preemption(model: Model):
    test_conformance.test_sessions_continue_with_the_same_tokens_after_a_failover(model, 1)
    test_conformance.test_preempted_sessions_continue_with_the_same_tokens(model)


@pytest.mark.parametrize("is_running", [False, True])
def test_exported_blocks(model: Model, is_running: bool):
    test_conformance.test_exported_blocks_serve_a_pipeline_with_other_cuts(model, is_running)


def test_the_prefix_cache(model: Model, monkeypatch: pytest.MonkeyPatch):
    test_stage.test_the_prefix_cache_moves_to_the_pool_of_a_new_epoch(model, 32)
    test_stage.test_more_conversations_than_sequence_ids_stay_cached(model, monkeypatch)


@pytest.mark.parametrize("seed", range(2))
def test_conversations_in_a_small_pool(model: Model, seed: int, monkeypatch: pytest.MonkeyPatch):
    test_stage.test_conversations_in_a_small_pool_get_the_right_tokens(model, seed, monkeypatch)
