"""Simulation: our planner compared with other planners and with the optimum on the same networks."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from meshinfer.extras.simulator.other_planners import by_flops, by_memory, evenly, fits, in_proportion
from meshinfer.extras.simulator.phantoms import SMALL_PHANTOMS
from meshinfer.extras.simulator.simulate import MODELS, against_best, rounds, table, worse_than
from meshinfer.planning.workload import Workload
from tests import slow_except

pytestmark = pytest.mark.ci

CHAT = Workload(context_tokens=4096, concurrency=1)
LONG = Workload(context_tokens=8192, concurrency=1, prompt_tokens=6000, output_tokens=64)
BATCH = Workload(context_tokens=2048, concurrency=4, objective="throughput")


@pytest.mark.parametrize("name", slow_except(SMALL_PHANTOMS, ["two-rooms"]))
@pytest.mark.parametrize("workload", [CHAT, LONG, BATCH], ids=["chat", "long", "batch"])
def test_ours_is_never_worse_than_another_planner(name: str, workload: Workload):
    # With prompts of several chunks, the optimum takes seconds to compute.
    models = MODELS if workload is CHAT else {"30b": MODELS["30b"]}
    results = rounds(range(2), 0.0, workload, {name: SMALL_PHANTOMS[name]}, models, optimum=workload is CHAT)
    assert worse_than(results, workload.objective) == []
    for each in results:
        ours, optimum = (each.seconds(planner, workload.objective) for planner in ("ours", "optimum"))
        assert ours is not None
        if optimum is not None:
            # The planner rounds measurements to two digits, which may cost 1 %.
            assert ours <= optimum * 1.01


def test_noisy_measurements_cost_no_more_than_the_noise():
    """With similar machines another planner may choose the better one by chance, but not on average."""
    results = rounds(range(6), 0.1, CHAT, optimum=False)
    assert max((by for _, _, by in worse_than(results, "latency")), default=0.0) < 0.1
    better = sum(1 for each in results if each.seconds("ours", "latency") < each.seconds("even", "latency"))
    assert better >= 0.9 * len(results)
    ratios = against_best(results, "latency")
    assert set(ratios) == set(SMALL_PHANTOMS)
    assert all(mean <= 1.0 + 1e-9 for mean, _ in ratios.values())


def test_equal_seeds_give_equal_tables():
    one, two = (table(rounds([3], 0.1, CHAT, models={"30b": MODELS["30b"]}), CHAT) for _ in range(2))
    assert one == two


def test_other_planners_place_complete_models_that_fit():
    for make in SMALL_PHANTOMS.values():
        topology = make(Random(5)).topology
        for rival in (by_memory, evenly, by_flops):
            placement = rival(topology, MODELS["30b"].card, CHAT)
            assert placement is not None
            placement.validate()
            assert fits(placement, topology, MODELS["30b"].card)


def test_other_planners_respect_cut_points():
    card = replace(MODELS["30b"].card, cut_points=(7, 20, 33, 48))
    topology = SMALL_PHANTOMS["two-rooms"](Random(5)).topology
    for rival in (by_memory, evenly, by_flops):
        placement = rival(topology, card, CHAT)
        assert placement is not None
        placement.validate()
        assert {seat.start for seat in placement.seats} <= {0, *card.cut_points}


def test_in_proportion_returns_whole_numbers():
    assert in_proportion(10, [1, 1, 1]) == [4, 3, 3]
    assert in_proportion(10, [100, 1]) == [9, 1]
    assert sum(in_proportion(61, [3, 5, 7, 11])) == 61
