"""The memory that the planner counts for a seat is what its engine needs."""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

import mlx.core as mx
import pytest
from mlx.utils import tree_flatten

from meshinfer.base.ids import ModelId, NodeId
from meshinfer.engine.mlx.loading.loader import load_seat
from meshinfer.engine.mlx.machine.platform import prepare_process
from meshinfer.engine.mlx.stepping import MlxStage, as_tensors
from meshinfer.extras.simulator.cards import node_card
from meshinfer.extras.simulator.first_stage import FirstStage
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.last_stage import LastStage
from meshinfer.pipeline.scheduling.batching import Forward
from meshinfer.pipeline.scheduling.scheduler import max_step_tokens
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, activation_bytes, cache_bytes, seat_memory
from meshinfer.planning.model_card import ModelCard, with_kv_format
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.kv_format import KvFormat
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl
from tests.engine.mlx.cards import describe_model
from tests.engine.mlx.tiny_models import config_of, make_model
from tests.pipeline.local_pipeline import LockstepBatch
from tests.pipeline.pipeline_kit import GREEDY, write_tiny_llama
from tests.pipeline.resume_kit import INSTANCE, Origin, wanted

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("context", "sessions", "kv_format"), [pytest.param(1024, 1, "q8", marks=pytest.mark.slow), (1024, 2, "f16")]
)
def test_the_counted_memory_is_close_to_the_peak(
    tmp_path: Path, context: int, sessions: int, kv_format: KvFormat
) -> None:
    sizes = {"hidden_size": 384, "intermediate_size": 1152, "num_attention_heads": 6, "num_key_value_heads": 6}
    directory = write_tiny_llama(tmp_path / "model", layers=8, **sizes)
    platform = prepare_process()
    if not platform.keeps_weights:
        pytest.skip("measured for the CPU kernels only")
    card = with_kv_format(describe_model(directory, ModelId("tiny/llama")), kv_format)
    terms = (context, sessions, Arithmetic.FLOAT32_OVER_STORED)
    counted = card.weight_bytes(0, card.layer_count, terms[2]) + activation_bytes(card, *terms, PREFILL_CHUNK_TOKENS)
    counted += cache_bytes(card, 0, card.layer_count, *terms, PREFILL_CHUNK_TOKENS)

    mx.clear_cache()
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    seat = load_seat(directory, 0, None, computes_float32=True, keeps_weights=True, kv_format=kv_format)
    limit = sessions * PREFILL_CHUNK_TOKENS
    stepper = MlxStage(seat, max_rows=sessions, max_tokens=limit, context_tokens=context)

    def forward(step: Forward) -> list[int]:
        control = StepControl(batcher.take_operations(), step.cache, step.rows, step.samples)
        outputs: Any = stepper.run(control, *stepper.accept(control, as_tensors([step.tokens])))
        mx.eval(outputs)
        return [1] * len(step.rows)

    batcher = LockstepBatch(forward, prompts_at_once=sessions, chunk_tokens=PREFILL_CHUNK_TOKENS)
    for session in range(1, sessions + 1):
        batcher.insert(session, [7] * (context - 20))
        batcher.advance()  # the next one joins while this one is read
    for _ in range(context // PREFILL_CHUNK_TOKENS + 4):
        batcher.advance()
    # Several sessions are counted with half a block of tokens more, which they need only when others have left.
    peak = mx.get_peak_memory() - before
    assert 0.95 * peak <= counted <= (1.05 if sessions == 1 else 1.1) * peak


def test_unequal_sessions_and_the_prefix_cache_stay_within_the_counted_memory(tmp_path: Path) -> None:
    """Two short sessions run beside one with most of the pool, outgrow it, and are followed by another long one."""
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_attention_heads": 4, "num_key_value_heads": 4}
    directory = write_tiny_llama(tmp_path / "model", layers=4, **sizes)
    if not prepare_process().keeps_weights:
        pytest.skip("measured for the CPU kernels only")
    card = describe_model(directory, ModelId("tiny/llama"))
    terms = (512, 4, Arithmetic.FLOAT32_OVER_STORED, 128)
    placement = Placement(card.model_id, "digest", 4, "pipeline", DIRECT, 512, 4, (Seat(NodeId("node"), 0, 4),))
    load = LoadSeat("", INSTANCE, 1, placement, 0, "127.0.0.1", 128, 0)
    seat = load_seat(directory, 0, None, computes_float32=True, keeps_weights=True)
    stepper = MlxStage(seat, max_rows=4, max_tokens=max_step_tokens(load), context_tokens=512)
    lengths = ((1500, 200), (10, 220), (50, 220), (2000, 8))
    origin = Origin([wanted(n, [n] * prompt, answer, GREEDY) for n, (prompt, answer) in enumerate(lengths, 1)])
    last = LastStage(origin.hear, stepper.vocab_size, 4, stepper.sampler)

    def run_step(step: int, control: StepControl, tokens: Any) -> None:
        control, logits = stepper.step(control, tokens)
        first.answered(step, last.finish_step(control, [] if tokens is None else tokens.tolist(), logits))

    first = FirstStage(load, stepper, run_step, lambda _seconds: False)
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    for record in origin.unfinished(1):
        first.open(record, cast("Channel", origin))
    while first.has_work:
        first.turn()
    assert len(origin.ended) == 4
    counted = activation_bytes(card, *terms) + cache_bytes(card, 0, 4, *terms)
    assert 0.7 * counted < mx.get_peak_memory() - before <= counted


def test_a_stage_with_only_the_last_layer_is_counted_without_an_mlp(tmp_path: Path) -> None:
    sizes = {"hidden_size": 384, "intermediate_size": 3072, "num_attention_heads": 6, "num_key_value_heads": 2}
    directory = write_tiny_llama(tmp_path / "model", layers=2, **sizes)
    if not prepare_process().keeps_weights:
        pytest.skip("measured for the CPU kernels only")
    card = describe_model(directory, ModelId("tiny/llama"))
    terms = (PREFILL_CHUNK_TOKENS, 1, Arithmetic.FLOAT32_OVER_STORED, PREFILL_CHUNK_TOKENS)
    counted = activation_bytes(card, *terms, has_only_last_layer=True) + cache_bytes(card, 1, 2, *terms)
    stage = load_seat(directory, 1, None, computes_float32=True, keeps_weights=True).stage

    before = mx.get_active_memory()
    mx.reset_peak_memory()
    cache = stage.make_cache()
    carried = [mx.ones(spec.shape) for spec in stage.carried_shapes(1, PREFILL_CHUNK_TOKENS)]
    stage(mx.ones((1, PREFILL_CHUNK_TOKENS), mx.int32), carried, cache)
    mx.eval(stage.state_arrays(cache))
    assert mx.get_peak_memory() - before <= 1.05 * counted < activation_bytes(card, *terms) / 2


_WIDE = {"hidden_size": 128, "intermediate_size": 256, "head_dim": 32, "max_position_embeddings": 4096}
HYBRIDS: dict[str, dict[str, Any]] = {
    "qwen3_next": {"num_hidden_layers": 9, "linear_key_head_dim": 64, "linear_value_head_dim": 64},
    "nemotron_h": {"mamba_head_dim": 64, "ssm_state_size": 64, "hybrid_override_pattern": list("M-MM*MM*")},
    "lfm2": {"block_dim": 128, "block_ff_dim": 256, "num_hidden_layers": 8},
    "gemma4_text": {"sliding_window": 128, "global_head_dim": 32},
}


def written_hybrid(directory: Path, name: str) -> ModelCard:
    settings = _WIDE | HYBRIDS[name]
    weights: Any = tree_flatten(make_model(name, **settings).parameters())
    mx.save_safetensors(str(directory / "model.safetensors"), dict(weights), {"format": "mlx"})
    (directory / "config.json").write_text(json.dumps(config_of(name) | settings))
    return describe_model(directory, ModelId("tiny/hybrid"))


@pytest.mark.parametrize(
    "name", ["qwen3_next", *(pytest.param(each, marks=pytest.mark.slow) for each in list(HYBRIDS)[1:])]
)
def test_states_windows_and_snapshots_stay_within_the_counted_memory(tmp_path: Path, name: str) -> None:
    """Four sessions fill the pool together, and are followed by unequal ones. All leave snapshots."""
    if not prepare_process().keeps_weights:
        pytest.skip("measured for the CPU kernels only")
    card = written_hybrid(tmp_path, name)
    seats = (Seat(NodeId("node"), 0, card.layer_count),)
    placement = Placement(card.model_id, "digest", card.layer_count, "pipeline", DIRECT, 512, 4, seats, snapshots=10)
    load = LoadSeat("", INSTANCE, 1, placement, 0, "127.0.0.1", 128, 0)
    seat = load_seat(tmp_path, 0, None, computes_float32=True, keeps_weights=True)
    seat.stage.kv_format = placement.kv_format
    limits = {"max_rows": 4, "max_tokens": max_step_tokens(load), "context_tokens": 512}
    stepper = MlxStage(seat, **limits)
    stepper.set_limits(**limits, snapshots=placement.snapshots)
    lengths = (*[(470, 30)] * 4, (1300, 20), (40, 30), (200, 30), (1900, 8))
    origin = Origin([wanted(n, [n] * prompt, answer, GREEDY) for n, (prompt, answer) in enumerate(lengths, 1)])
    last = LastStage(origin.hear, stepper.vocab_size, 4, stepper.sampler)

    def run_step(step: int, control: StepControl, tokens: Any) -> None:
        control, logits = stepper.step(control, tokens)
        first.answered(step, last.finish_step(control, [] if tokens is None else tokens.tolist(), logits))

    first = FirstStage(load, stepper, run_step, lambda _seconds: False)
    gc.collect()
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    for record in origin.unfinished(1):
        first.open(record, cast("Channel", origin))
    while first.has_work:
        first.turn()
    assert len(origin.ended) == len(lengths)
    node = node_card("node", computes_float32=True, keeps_weights=True)
    memory = seat_memory(card, placement, 0, node, 128)
    counted, sessions = memory.cache_bytes + memory.activation_bytes, stepper.sessions
    assert 0.75 * counted < mx.get_peak_memory() - before <= 1.03 * counted
    assert sessions.snapshot_bytes == memory.snapshot_bytes
    budget = placement.pool_tokens * sessions.token_bytes + 4 * sessions.fixed_bytes + sessions.snapshot_bytes
    assert 0.8 * memory.cache_bytes < budget <= memory.cache_bytes


@pytest.mark.slow
def test_the_unfused_delta_rule_holds_no_state_per_token() -> None:
    """In a process without the kernels, as on a node without a compiler."""
    code = """
from meshinfer.engine.mlx.machine.platform import prepare_process
prepare_process()
import mlx.core as mx
from mlx_lm.models.gated_delta import gated_delta_ops
keys, gates = mx.zeros((1, 100, 2, 128)), mx.zeros((1, 100, 2))
y, state = gated_delta_ops(keys, keys, keys, gates, gates)
mx.eval(y, state)
print(mx.get_peak_memory() // state.nbytes)
"""
    environment = {**os.environ, "MESHINFER_KERNELS": "off"}
    assert (
        int(subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, check=True).stdout) < 40
    )
