"""The planner compared with brute force: all orders, cuts and tensor groups of random small meshes."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import chain, combinations, pairwise, permutations

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import card_with, model_card, node_card
from meshinfer.planning.costs.cost import hop_seconds
from meshinfer.planning.costs.measured import link_rates
from meshinfer.planning.plan import Plan
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.problem import Problem
from meshinfer.planning.search import placement_search
from meshinfer.planning.search.fastest_cuts import quickest_cuts
from meshinfer.planning.search.groups import groups
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.search.placement_search import Pipeline, quickest, quickest_with_groups
from meshinfer.planning.search.stage_hosts import StageHost
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from meshinfer.topology.speed import KindSpeed, NodeSpeed, is_plausible
from tests import examples, slow_except
from tests.planning.planning_cases import models, topologies, workloads

pytestmark = pytest.mark.ci

ANYTHING = Constraints()
CLOSE = 1.01
"""The planner promises to be within 1 % of the optimum. The searches are more accurate."""


def random_problem(seed: int, nodes: int, layers: int) -> Problem:
    """Speeds and links that differ by up to a factor of 100, with plenty of memory or hardly enough."""
    rng = random.Random(seed)
    low, high = rng.choice([(150, 450), (100, 1200), (250, 300), (200, 700)])
    cards = [
        node_card(
            f"n{index}",
            int(rng.uniform(low, high) * MIB),
            runner_overhead_bytes=rng.choice([0, 20 * MIB]),
            computes_float32=rng.random() < 0.2,
            addresses=(f"192.0.2.{index}:4001",),
            speeds=(
                KindSpeed(
                    "q4g64",
                    NodeSpeed(
                        10 ** rng.uniform(9.5, 11.5),
                        10 ** rng.uniform(11.5, 13.5),
                        rng.choice([5e-4, 2e-3]),
                        2e-4,
                        rng.choice([0.0, 5e-5]),
                        rng.choice([0.0, 1e11]),
                    ),
                ),
            ),
        )
        for index in range(nodes)
    ]
    links = [
        Link(
            a.node_id,
            b.node_id,
            10 ** rng.uniform(-4.5, -1.7),
            bandwidth_bytes_per_second=10 ** rng.uniform(6.5, 9.5),
            message_seconds=rng.choice([0.0, 5e-5]),
        )
        for a in cards
        for b in cards
        if a is not b and rng.random() < 0.95
    ]
    card = model_card(
        [rng.choice([100, 100, 120, 60]) * MIB for _ in range(layers)],
        kv_elements_per_token=1024,
        hidden_size=2048,
        intermediate_size=5632,
        attention_heads=32,
        vocab_size=32_000,
        weight_kind="q4g64",
        embedding_bytes=60 * MIB,
        head_bytes=80 * MIB,
        activation_elements_per_token=2048,
        tensor_degrees=rng.choice([(2, 4), (2, 3)]),
        head_flops_per_token=2 * 2048 * 32_000,
        tied_embeddings=rng.random() < 0.3,
    )
    workload = Workload(
        context_tokens=4096,
        concurrency=rng.choice([1, 4]),
        prompt_tokens=rng.choice([100, 2000, 3000]),
        output_tokens=rng.choice([16, 200]),
        objective=rng.choice(["latency", "throughput"]),
    )
    return Problem(Topology.of(cards, links), card, workload, ANYTHING, Topology.of(cards, links).nodes, 512)


def chain_cost(hosts: list[StageHost], positions: tuple[int, ...], hops: int, slowest_transfer: int, k: int) -> int:
    """J of given cuts with `k` further chunks, whether they fit or not."""
    stages = [(host, start, end) for host, (start, end) in zip(hosts, pairwise(positions), strict=True)]
    slowest_chunk = max(host.chunk_cost(start, end) for host, start, end in stages)
    return sum(host.cost(start, end) for host, start, end in stages) + hops + k * max(slowest_transfer, slowest_chunk)


def by_brute_force(
    problem: Problem, hosts: list[StageHost], least_stages: int = 1, *, grouped: bool = False
) -> int | None:
    """Least J over all orders of hosts that share no node, and all cuts."""
    last, further = len(problem.bounds) - 1, problem.terms.further_chunks
    best: int | None = None
    for size in range(least_stages, len(problem.nodes) + 1):
        for order in permutations(hosts, size):
            members = [node for host in order for node in host.nodes]
            if len(set(members)) < len(members) or (grouped and len(members) == size):
                continue
            pairs = list(pairwise(order))
            hops = sum(problem.hop(*pair) for pair in pairs) + (problem.back(order[-1], order[0]) if pairs else 0)
            slowest = max((problem.transfer(*pair) for pair in pairs), default=0) if further else 0
            for cuts in combinations(range(1, last), size - 1):
                positions = (0, *cuts, last)
                if all(host.allows(*ends) for host, ends in zip(order, pairwise(positions), strict=True)):
                    cost = chain_cost(list(order), positions, hops, slowest, further)
                    best = cost if best is None else min(best, cost)
    return best


def check(found: list[Pipeline], best: int | None) -> None:
    if best is None:
        assert not found
        return
    assert found
    assert best <= found[0].cuts.cost <= best * CLOSE


@pytest.mark.parametrize("seed", slow_except(range(150), range(20)))
def test_pipelines_of_up_to_five_nodes_are_optimal(seed: int):
    problem = random_problem(seed, 2 + seed % 4, 7)
    check(quickest(problem), by_brute_force(problem, [problem.host(i) for i in range(len(problem.nodes))]))


@pytest.mark.parametrize("seed", slow_except(range(50), range(5)))
def test_pipelines_of_six_nodes_are_optimal(seed: int):
    problem = random_problem(1000 + seed, 6, 6)
    check(quickest(problem), by_brute_force(problem, [problem.host(i) for i in range(6)]))


@pytest.mark.parametrize("seed", slow_except(range(16), range(3)))
def test_deep_models_with_long_prompts_are_optimal(seed: int):
    """These are too large for the exact search. Compared with all orders, each with its best cuts."""
    shallow = random_problem(7000 + seed, 3 + seed % 2, layers := 90 - 20 * (seed % 2))
    cards = [replace(node, memory_usable_bytes=node.memory_usable_bytes * layers // 7) for node in shallow.nodes]
    topology = Topology.of(cards, shallow.topology.links)
    workload = replace(shallow.workload, prompt_tokens=3000)
    problem = Problem(topology, shallow.card, workload, ANYTHING, topology.nodes, 512)
    assert len(cards) * len(problem.bounds) > placement_search.EXACT_CHUNKED_WORK
    best: int | None = None
    hosts = [problem.host(index) for index in range(len(cards))]
    for size in range(1, len(cards) + 1):
        for order in permutations(hosts, size):
            pairs = list(pairwise(order))
            hops = sum(problem.hop(*pair) for pair in pairs) + (problem.back(order[-1], order[0]) if pairs else 0)
            slowest = max((problem.transfer(*pair) for pair in pairs), default=0)
            cuts = quickest_cuts(order, hops, slowest, problem.terms.further_chunks)
            if cuts is not None and (best is None or cuts.cost < best):
                best = cuts.cost
    check(quickest(problem), best)


def all_groups(problem: Problem) -> list[StageHost]:
    """Every tensor group of nodes that send the same type."""
    sizes = (combinations(range(len(problem.nodes)), degree) for degree in problem.card.tensor_degrees)
    return [
        problem.group(members)
        for members in chain.from_iterable(sizes)
        if len({problem.nodes[index].main_device.is_cpu for index in members}) == 1
    ]


@pytest.mark.parametrize("seed", slow_except(range(100), range(15)))
def test_tensor_groups_are_optimal(seed: int):
    problem = random_problem(2000 + seed, 2 + seed % 5, 6)
    every = all_groups(problem)
    whole = len(problem.bounds) - 1
    priced = [
        chain_cost([group], (0, whole), 0, 0, problem.terms.further_chunks) for group in every if group.allows(0, whole)
    ]
    check(quickest_with_groups(problem, groups(problem), (), 1), min(priced, default=None))


@pytest.mark.parametrize("seed", slow_except(range(60), range(8)))
def test_hybrids_are_optimal(seed: int):
    problem = random_problem(3000 + seed, 3 + seed % 2, 5)
    singles = [problem.host(i) for i in range(len(problem.nodes))]
    every = all_groups(problem)
    best = by_brute_force(problem, [*every, *singles], 2, grouped=True)
    check(quickest_with_groups(problem, groups(problem), singles, 2), best)


def test_local_search_alone_is_nearly_optimal(monkeypatch: pytest.MonkeyPatch):
    """Larger meshes use it without the exact search."""
    ratios: list[float] = []
    for seed in range(40):
        problem = random_problem(4000 + seed, 5, 7)
        best = by_brute_force(problem, [problem.host(i) for i in range(5)])
        with monkeypatch.context() as patched:
            patched.setattr(placement_search, "EXACT_NODES", 0)
            found = plan(problem.topology, problem.card, problem.workload, Constraints(strategy="pipeline")).plans
        # It finds a plan whenever there is one.
        assert bool(found) == (best is not None)
        if best is not None:
            ratios.append(found[0].prediction.objective_seconds * 1e12 / best)
    assert max(ratios) < 1.25
    assert sum(ratios) / len(ratios) < 1.02


@pytest.mark.parametrize("seed", slow_except(range(40), range(6)))
def test_minimised_cost_equals_the_prediction(seed: int):
    """The searches use integer picoseconds, the cost model uses seconds. For pipelines, groups and hybrids."""
    problem = random_problem(5000 + seed, 4, 6)
    singles = [problem.host(i) for i in range(4)]
    for found in (
        quickest(problem),
        quickest_with_groups(problem, groups(problem), (), 1),
        quickest_with_groups(problem, groups(problem), singles, 2),
    ):
        for each in found[:3]:
            placement = problem.placement(each.stages, each.cuts.positions)
            predicted = predict_placement(placement, problem.topology, problem.card, problem.workload)
            if predicted.micro_batches == 1 or problem.workload.objective == "latency":
                assert predicted.objective_seconds == pytest.approx(each.cuts.cost / 1e12, rel=1e-6)
            else:  # J is that of a single micro-batch in flight
                assert predicted.objective_seconds < each.cuts.cost / 1e12


# --- faster hardware is never worse -------------------------------------------------------------


def seconds(topology: Topology, card, workload: Workload) -> float:
    plans = plan(topology, card, workload, ANYTHING).plans
    assert all(each.prediction is not None for each in plans)
    return plans[0].prediction.objective_seconds if plans else float("inf")


timed = workloads.map(lambda w: replace(w, objective="latency" if w.objective == "fit" else w.objective))
# The exact search may miss improvements below this factor.
SLACK = 1.003


@given(
    st.builds(
        Link,
        st.just(NodeId("ada")),
        st.just(NodeId("bea")),
        st.floats(0, 3600),
        bandwidth_bytes_per_second=st.floats(0, exclude_min=True, allow_infinity=False),
        loss=st.floats(0, 1),
        channel_rtt_seconds=st.floats(0, 3600),
        message_seconds=st.floats(0, 3600),
    ),
    st.floats(0, exclude_min=True, allow_infinity=False),
    st.floats(0, 1e12),
)
def test_more_bandwidth_is_never_slower_for_any_message(link, rate, message_bytes):
    low, high = sorted((link.bandwidth_bytes_per_second, rate))
    slow, quick = (
        Topology.of([node_card("ada"), node_card("bea")], [replace(link, bandwidth_bytes_per_second=each)])
        for each in (low, high)
    )
    assert hop_seconds(link_rates(quick, link.source, link.target).speed, message_bytes) <= hop_seconds(
        link_rates(slow, link.source, link.target).speed, message_bytes
    )


@settings(max_examples=examples(60))
@given(topologies(), models(), timed, st.floats(1, 20), st.data())
def test_more_bandwidth_never_predicts_worse(topology, card, workload, factor, data):
    if not topology.links:
        return
    chosen = data.draw(st.sampled_from(topology.links))
    if not chosen.bandwidth_bytes_per_second:
        return
    quicker = replace(chosen, bandwidth_bytes_per_second=chosen.bandwidth_bytes_per_second * factor)
    after = Topology.of(topology.nodes, [quicker if link is chosen else link for link in topology.links])
    assert seconds(after, card, workload) <= seconds(topology, card, workload) * SLACK


@settings(max_examples=examples(60))
@given(topologies(), models(), timed, st.data())
def test_a_faster_machine_never_predicts_worse(topology, card, workload, data):
    node = data.draw(st.sampled_from(topology.nodes))
    if not node.main_device.speeds:
        return
    speed = node.main_device.speeds[0].speed
    faster = replace(
        speed,
        stream_bytes_per_second=speed.stream_bytes_per_second * data.draw(st.floats(1, 10)),
        flops_per_second=speed.flops_per_second * data.draw(st.floats(1, 10)),
    )
    assume(
        is_plausible("q4g64", faster, node.main_device.arithmetic, node.cpu_cores)
    )  # the planner ignores other speeds
    cards = [card_with(n, speeds=(KindSpeed("q4g64", faster),)) if n is node else n for n in topology.nodes]
    after = Topology.of(cards, topology.links)
    assert seconds(after, card, workload) <= seconds(topology, card, workload) * SLACK


@settings(max_examples=examples(60))
@given(topologies(), models(), timed, st.data())
def test_dropping_a_node_never_improves_on_the_optimum_with_it(topology, card, workload, data):
    gone = data.draw(st.sampled_from(topology.nodes))
    after = Topology.of([node for node in topology.nodes if node is not gone], topology.links)
    assert seconds(topology, card, workload) <= seconds(after, card, workload) * SLACK


@settings(max_examples=examples(60))
@given(topologies(most=4), models(), timed)
def test_declined_nodes_would_slow_down_the_plan(topology, card, workload):
    preview = plan(topology, card, workload, ANYTHING)
    for each in preview.declined:
        assert each.node_id not in preview.plans[0].placement.node_ids
        assert each.with_it >= each.without_it * (2 - SLACK)
        assert each.without_it == preview.plans[0].prediction.objective_seconds


# --- running placements ---------------------------------------------------------------------------


@settings(max_examples=examples(60))
@given(topologies(), models(), timed, st.data())
def test_running_placement_stays_unless_the_gain_is_clear(topology, card, workload, data):
    free = plan(topology, card, workload, ANYTHING)
    if not free.plans:
        return
    running = data.draw(st.sampled_from(free.plans))
    best, now = free.plans[0].prediction.objective_seconds, running.prediction.objective_seconds
    kept = plan(topology, card, workload, ANYTHING, running=running.placement)
    stays = kept.plans[0].placement == running.placement
    assert stays or now - best > 0.15 * now
    assert not stays or running == free.plans[0] or now - best <= 0.15 * now
    if stays:
        assert "already running" in kept.plans[0].reason
    more = replace(workload, concurrency=workload.concurrency + 1)
    larger = plan(topology, card, more, ANYTHING, running=running.placement)
    assert not larger.plans or larger.plans[0].placement.concurrency == more.concurrency


# --- constraints ----------------------------------------------------------------------------------


@settings(max_examples=examples(60))
@given(topologies(), models(), workloads, st.data())
def test_layers_set_by_the_operator_are_respected(topology, card, workload, data):
    free = plan(topology, card, workload, ANYTHING)
    if not free.plans:
        return
    wanted = data.draw(st.sampled_from(free.plans)).placement
    pins = tuple((seat.node_id, seat.layers) for seat in wanted.seats if data.draw(st.booleans()))
    pinned = plan(topology, card, workload, Constraints(layers=pins))
    if workload.objective != "fit":
        assert pinned.plans, "the placement that the numbers come from is possible"
    for each in pinned.plans:
        held = {seat.node_id: seat.layers for seat in each.placement.seats}
        assert all(held.get(node_id) == layers for node_id, layers in pins)
        assert isinstance(validate_placement(each.placement, topology, card), Plan)


@settings(max_examples=examples(40))
@given(topologies(), models(), workloads, st.integers(0, 30))
def test_memory_limits_are_respected(topology, card, workload, mib):
    node = topology.nodes[0]
    preview = plan(topology, card, workload, Constraints(memory_limits=((node.node_id, mib * MIB),)))
    for each in preview.plans:
        for seat in each.memory:
            assert seat.node_id != node.node_id or seat.need_bytes <= mib * MIB


def test_impossible_layers_are_refused_with_their_numbers():
    card = model_card([100 * MIB] * 8)
    topology = Topology.of([node_card("ada"), node_card("bea")], [])
    pins = ((topology.nodes[0].node_id, 5), (topology.nodes[1].node_id, 4))
    refused = plan(topology, card, Workload(256, 1), Constraints(layers=pins))
    assert refused.plans == ()
    assert refused.refusals[0].constraint == "layers"
    assert "The 8 layers of phantom/model cannot be placed with --layers ada=5, bea=4: these are 9. Set fewer." in (
        refused.refusals[0].explanation
    )
