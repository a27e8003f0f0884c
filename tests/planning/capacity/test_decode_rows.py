"""A GPU seat with weights in RAM decodes fewer than 32 rows at once, because llama.cpp would upload them in each step."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.pipeline.speculation.draft_length import MOST_DRAFTED
from meshinfer.pipeline.speculation.step_times import MOST_GUESSED
from meshinfer.planning.capacity.extra_slots import best_extra_slots
from meshinfer.planning.costs import stage_speeds
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.planner import plan
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import DeviceLayers, Offload, Placement
from tests.tools.machine_cards import gaming_pc, gguf_model

EXPERTS, DENSE = gguf_model(48, 2048, 768, experts=128, used=8), gguf_model(40, 5120, 20_480)
SMALL = gguf_model(8, 2048, 768, experts=128, used=8)
MESH = Topology.of([gaming_pc()], ())


def placed(card: ModelCard) -> Placement:
    return replace(plan(MESH, card, Workload(), Constraints()).plans[0].placement, max_concurrency=64)


def rate(card: ModelCard, slots: int) -> float:
    return predict_placement(placed(card), MESH, card, Workload(128, slots), 512).tokens_per_second


def test_only_a_gpu_seat_with_weights_in_ram_has_a_limit() -> None:
    gpu = (DeviceLayers("CUDA0", 4),)
    seats = (Offload(), 4), (Offload(disk_expert_layers=4), 4), (Offload(gpu), 4)
    assert [offload.max_decode_rows(layers) for offload, layers in seats] == [0] * 3
    seats = (Offload(gpu), 5), (Offload(gpu, cpu_expert_layers=1), 4), (Offload(gpu, disk_expert_layers=1), 4)
    assert [offload.max_decode_rows(layers) for offload, layers in seats] == [31] * 3


def test_draft_tokens_stay_below_the_limit() -> None:
    """A step verifies the draft tokens of one session."""
    assert 1 + max(MOST_DRAFTED, MOST_GUESSED) <= Offload((DeviceLayers("CUDA0", 1),)).max_decode_rows(2)


@pytest.mark.parametrize(("card", "most"), [(EXPERTS, 31), (SMALL, 64)], ids=["in RAM", "on the GPU"])
def test_slots_grow_only_to_the_limit(card: ModelCard, most: int) -> None:
    placement = placed(card)
    assert placement.concurrency + best_extra_slots(card, placement, MESH, 100, 128, 512) == most


@pytest.mark.parametrize("card", [EXPERTS, DENSE], ids=["experts", "layers"])
def test_more_rows_are_predicted_as_several_parts(card: ModelCard) -> None:
    assert rate(card, 32) < rate(card, 31) == pytest.approx(rate(card, 62))


def test_no_decode_step_is_predicted_with_an_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    placement, workload = placed(EXPERTS), Workload(128, 31)
    usual = predict_placement(placement, MESH, EXPERTS, workload, 512)
    monkeypatch.setattr(stage_speeds, "_UPLOAD_BYTES_PER_SECOND", 1e12)
    fast = predict_placement(placement, MESH, EXPERTS, workload, 512)
    assert fast.tokens_per_second == usual.tokens_per_second
    assert fast.ttft_seconds < usual.ttft_seconds
