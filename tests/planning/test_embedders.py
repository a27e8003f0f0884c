"""An embedder is placed whole, on the fastest device that holds it."""

from __future__ import annotations

from dataclasses import replace
from io import StringIO
from typing import Any

import pytest
from rich.console import Console

from meshinfer.api.admin.previews import preview_to_json
from meshinfer.base.ids import InstanceId
from meshinfer.base.units import GIB, MIB
from meshinfer.cli.commands.plan import explanation, previews
from meshinfer.planning.failover.failovers import failovers
from meshinfer.planning.failover.losses import PlacedModel, losses
from meshinfer.planning.model_card import EmbedderCard, ModelCard
from meshinfer.planning.plan import Plan, Preview, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.reports.engine_texts import runs_on
from meshinfer.planning.reports.slow_nodes import remarks
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from tests.planning.planning_cases import mesh
from tests.tools.machine_cards import gaming_pc, gguf_model, macbook, old_laptop, with_fault


def embedder(layers: int, hidden: int) -> ModelCard:
    card = gguf_model(layers, hidden, 4 * hidden)
    return replace(card, max_context_tokens=512, embedder=EmbedderCard("embed", hidden, working_bytes=200 * MIB))


SMALL, LARGE = embedder(12, 768), embedder(48, 4096)
MAC, PC, LAPTOP = macbook(), gaming_pc(), old_laptop()


def preview(card: ModelCard, *nodes: NodeCard, **constraints: Any) -> Preview:
    return plan(mesh(*nodes), card, Workload(), Constraints(**constraints))


def test_each_node_gets_one_plan_with_its_best_device() -> None:
    plans = preview(SMALL, MAC, PC, LAPTOP).plans
    shown = [runs_on(mesh(MAC, PC, LAPTOP), each.placement, each.placement.seats[0]) for each in plans]
    assert shown == ["llama.cpp on Radeon", "MLX on Apple M3", "llama.cpp on CPU"]
    for each in plans:
        (memory,) = each.memory
        assert (memory.cache_bytes, memory.activation_bytes) == (0, 200 * MIB)
        assert each.placement.embedder


def test_a_full_gpu_leaves_the_model_to_the_cpu() -> None:
    full = replace(PC, pools=tuple(replace(each, usable_bytes=100 * MIB) for each in PC.pools))
    assert not preview(SMALL, full).plans[0].placement.seats[0].offload.gpus


def test_a_faulty_gpu_leaves_the_model_to_the_cpu() -> None:
    faulty = with_fault(PC, "Vulkan0", SMALL.digest)
    assert not preview(SMALL, faulty).plans[0].placement.seats[0].offload.gpus


def test_a_forced_engine_is_kept() -> None:
    placement = preview(SMALL, PC, engine="mlx").plans[0].placement
    assert (placement.engines, placement.forced_engine) == (("mlx",), "mlx")


def test_it_is_not_split_over_nodes_that_hold_it_together() -> None:
    found = preview(LARGE, LAPTOP, old_laptop("other"))
    assert not found.plans
    assert found.refusals[0].constraint == "memory"
    assert "runs whole on one node" in found.refusals[0].explanation


@pytest.mark.parametrize("constraints", [{"strategy": "tensor"}, {"layers": (("pc", 6),)}])
def test_options_for_split_models_are_refused(constraints: dict[str, Any]) -> None:
    assert "Leave out --layers, --strategy" in preview(SMALL, MAC, PC, **constraints).refusals[0].explanation


def test_a_posted_placement_must_be_whole() -> None:
    placement = preview(SMALL, MAC).plans[0].placement
    verdict = validate_placement(replace(placement, embedder=False), mesh(MAC, PC), SMALL)
    assert isinstance(verdict, Plan)
    assert verdict.placement.embedder
    (seat,) = placement.seats
    halves = replace(seat, end=6), replace(seat, node_id=PC.node_id, start=6)
    verdict = validate_placement(replace(placement, seats=halves), mesh(MAC, PC), SMALL)
    assert isinstance(verdict, Refusal)
    assert "runs whole on one device" in verdict.explanation


def test_status_warns_only_if_no_other_node_could_run_it() -> None:
    placed = PlacedModel(LARGE, preview(LARGE, MAC).plans[0].placement, InstanceId("i"))
    assert not losses(mesh(MAC, PC), (placed,))
    assert not list(failovers(placed, mesh(MAC, PC)))
    assert not remarks(mesh(MAC, LAPTOP), LARGE, placed.placement)
    (loss,) = losses(mesh(MAC, LAPTOP), (placed,))
    assert loss.instances[0].need_bytes > loss.instances[0].free_bytes == 5 * GIB


def test_the_command_shows_inputs_per_second_and_no_kv_cache() -> None:
    shown, nodes = preview_to_json(SMALL.model_id, preview(SMALL, MAC, PC)), mesh(MAC, PC).to_json()["nodes"]
    console = Console(width=200, file=StringIO(), record=True)
    console.print(previews(shown, nodes), explanation(shown, nodes))
    text = console.export_text()
    assert "inputs/s of 256 tokens each" in text
    assert "KV" not in text
    assert "first token" not in text
