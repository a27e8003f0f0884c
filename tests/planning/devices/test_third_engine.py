"""An engine that exists only here is planned for, from its profile and its devices alone."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.base.units import GIB
from meshinfer.config import Settings
from meshinfer.engine.interface.library import find_engine
from meshinfer.extras.simulator.cards import node_card
from meshinfer.extras.simulator.exact_engine import ExactEngine
from meshinfer.planning.failover.repair import repairs
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan
from meshinfer.planning.reports.engine_texts import runs_on
from meshinfer.planning.search.placement_check import validate_placement
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.engines import PROFILES, EngineProfile, parse_engine_choice
from tests.planning.planning_cases import mesh
from tests.tools.machine_cards import BOTH, gaming_pc, gguf_model, speeds, with_fault

THIRD = EngineProfile("third", "Third", f"{ExactEngine.__module__}:ExactEngine", max_slots=2)
SMALL, LARGE = (gguf_model(*shape, engines=(*BOTH, "third")) for shape in ((32, 4096, 14_336), (80, 8192, 28_672)))
TURN = Workload(4096, 1)


@pytest.fixture(autouse=True)
def third_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PROFILES, THIRD.name, THIRD)


def pc(gpu_gb: float, name: str = "pc") -> NodeCard:
    """A PC with all three engines. llama.cpp reads 350 GB/s on its GPU, and the third engine `gpu_gb`."""
    node = gaming_pc(name)
    cpu, gpu = (replace(each, engine="third") for each in node.devices_of("llama"))
    gpu = replace(gpu, device_id="gpu:0", speeds=speeds(gpu_gb, 40 * gpu_gb))
    return replace(node.with_devices("third", (cpu, gpu)), engines=(*BOTH, "third"))


@pytest.mark.parametrize(("gpu_gb", "runs"), [(900, "Third on Radeon"), (100, "llama.cpp on Radeon")])
def test_the_fastest_engine_on_a_gpu_gets_the_layers(gpu_gb: float, runs: str) -> None:
    topology = mesh(pc(gpu_gb))
    placement = plan(topology, SMALL, TURN, Constraints()).plans[0].placement
    assert len(topology.nodes[0].devices) == 2
    assert [runs_on(topology, placement, seat) for seat in placement.seats] == [runs]
    assert isinstance(validate_placement(placement, topology, SMALL), Plan)


def test_it_shares_a_pipeline_and_takes_over_a_lost_seat() -> None:
    mlx = node_card("mlx", 20 * GIB, speeds=speeds(90, 3000, "q4g32"))
    first, second = (replace(pc(900, name), engines=("third",), memory_usable_bytes=16 * GIB) for name in "ab")
    placement = plan(mesh(mlx, first), LARGE, TURN, Constraints()).plans[0].placement
    assert {seat.node_id: placement.engine_of(seat) for seat in placement.seats} == {"mlx": "mlx", "a": "third"}
    repaired = repairs(placement, [placement.node_ids.index(first.node_id)], mesh(mlx, second), LARGE)[0].placement
    assert {seat.node_id: repaired.engine_of(seat) for seat in repaired.seats} == {"mlx": "mlx", "b": "third"}


def test_its_profile_is_its_only_registration() -> None:
    assert Settings(home=Path()).offered_engines(["llama"]) == (*BOTH, "third")
    assert isinstance(find_engine("third"), ExactEngine)


def test_its_limits_and_verdicts_hold() -> None:
    def engines(node: NodeCard, workload: Workload) -> tuple[str, ...]:
        return plan(mesh(node), SMALL, workload, Constraints()).plans[0].placement.engines

    assert engines(with_fault(pc(900), "gpu:0", SMALL.digest), TURN) == ("llama",)
    assert engines(pc(900), Workload(1024, 3)) == ("llama",)
    refused = plan(mesh(pc(900)), SMALL, Workload(1024, 3), Constraints(engine=parse_engine_choice("Third")))
    assert refused.refusals[0].explanation.startswith("Third runs at most 2 sessions")
