"""The planner chooses engine and devices for each seat."""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import combinations, pairwise, permutations
from random import Random
from typing import Any

import pytest

from meshinfer.base.errors import BadInput
from meshinfer.base.ids import InstanceId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import card_with, model_card, node_card
from meshinfer.placement.leasing import refusal_error
from meshinfer.planning.capacity.offload_memory import OffloadNeeds
from meshinfer.planning.capacity.pool_sizes import longest_context
from meshinfer.planning.costs.chunks import chunk_cost
from meshinfer.planning.costs.measured import UNMEASURED_WITHOUT_KERNELS
from meshinfer.planning.devices.offloads import Offloads
from meshinfer.planning.failover.losses import PlacedModel, losses
from meshinfer.planning.failover.repair import repairs
from meshinfer.planning.model_card import EngineCard, ModelCard, with_draft
from meshinfer.planning.plan import Plan, Preview, Refusal
from meshinfer.planning.planner import plan, validate_placement
from meshinfer.planning.prediction import Prediction
from meshinfer.planning.problem import Problem
from meshinfer.planning.reports.engine_texts import runs_on
from meshinfer.planning.search.placement_check import predict_placement
from meshinfer.planning.search.rows import IMPOSSIBLE
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import BackupReport, NodeCard
from meshinfer.topology.devices import EngineDevice, MemoryPool
from meshinfer.topology.placement import DeviceLayers, Offload, Placement, Seat
from tests.planning.planning_cases import mesh
from tests.tools.machine_cards import (
    BOTH,
    LLAMA_ALONE,
    cpu,
    gaming_pc,
    gguf_model,
    gpu,
    macbook,
    old_laptop,
    speeds,
    with_fault,
    with_llama,
)

SMALL, MEDIUM, LARGE = gguf_model(32, 4096, 14_336), gguf_model(64, 5120, 27_648), gguf_model(80, 8192, 28_672)
"""4.2, 17 and 37 GiB."""
EXPERTS = gguf_model(48, 2048, 768, experts=128, used=8)
"""16 GiB."""
HUGE = gguf_model(36, 2880, 2880, experts=128, used=4, engines=LLAMA_ALONE)
"""61 GiB."""
MAC, PC, LAPTOP = macbook(), gaming_pc(), old_laptop()


def preview(card: ModelCard, *nodes: NodeCard, **constraints: Any) -> Preview:
    return plan(mesh(*nodes), card, Workload(), Constraints(**constraints))


def best(card: ModelCard, *nodes: NodeCard, **constraints: Any) -> Plan:
    found = preview(card, *nodes, **constraints)
    assert found.plans, found.refusals[0].explanation
    return found.plans[0]


def seats(card: ModelCard, *nodes: NodeCard, **constraints: Any) -> dict[str, str]:
    placement = best(card, *nodes, **constraints).placement
    return {seat.node_id: runs_on(mesh(*nodes), placement, seat) for seat in placement.seats}


def refusal(card: ModelCard, *nodes: NodeCard, **constraints: Any) -> str:
    found = preview(card, *nodes, **constraints)
    assert not found.plans
    return found.refusals[0].explanation


def without_extra(node: NodeCard) -> NodeCard:
    return replace(node, engines=("mlx",), extras=(), pools=()).with_devices("llama", ())


def with_metal(factor: float) -> NodeCard:
    """The MacBook, if llama.cpp is this many times as fast as MLX."""
    return MAC.with_devices(
        "llama",
        (MAC.devices_of("llama")[0], replace(MAC.devices_of("llama")[1], speeds=speeds(90 * factor, 3000 * factor))),
    )


def test_a_gaming_pc_fills_its_vram_first_and_keeps_attention_there():
    assert seats(SMALL, PC) == {"pc": "llama.cpp on Radeon"}
    assert seats(MEDIUM, PC) == {"pc": "llama.cpp on Radeon (30 layers) and CPU (34 layers)"}
    assert seats(EXPERTS, PC) == {"pc": "llama.cpp on Radeon, experts of 28 layers in RAM"}


def test_several_gpus_are_used_from_the_fastest_on_and_only_if_needed():
    two = with_llama(
        PC, PC.devices_of("llama")[0], gpu(0, 16 * GIB, speeds(150, 5000)), gpu(1, 12 * GIB, speeds(350, 12_000))
    )
    assert best(SMALL, two).placement.seats[0].offload == Offload((DeviceLayers("Vulkan1", 32),))
    slow, fast = best(MEDIUM, two).placement.seats[0].offload.gpus
    assert (slow.device_id, fast.device_id, slow.layers + fast.layers) == ("Vulkan0", "Vulkan1", 64)


def test_a_gpu_that_is_slower_than_the_cpu_stays_unused():
    integrated = EngineDevice(
        "Vulkan0", "UHD", "Vulkan", 6 * GIB, shares_ram=True, speeds=speeds(3, 20), engine="llama"
    )
    assert seats(
        SMALL, with_llama(replace(LAPTOP, memory_usable_bytes=7 * GIB), *LAPTOP.devices_of("llama"), integrated)
    ) == {"laptop": "llama.cpp on CPU"}


def test_a_faulty_gpu_leaves_its_model_to_the_cpu_or_is_named_in_the_refusal():
    def faulty(card: ModelCard) -> NodeCard:
        return with_fault(PC, "Vulkan0", card.digest)

    assert "Radeon" not in seats(SMALL, faulty(SMALL))["pc"]
    on_gpu = best(SMALL, PC).placement
    posted = validate_placement(on_gpu, mesh(faulty(SMALL)), SMALL)
    assert isinstance(posted, Refusal)
    assert "engine trust" in posted.explanation
    split = best(MEDIUM, MAC, PC).placement
    for node, uses_gpu in (PC, True), (faulty(MEDIUM), False):
        repaired = repairs(split, [split.node_ids.index(PC.node_id)], mesh(MAC, node), MEDIUM)
        assert any(seat.offload.gpus for each in repaired for seat in each.placement.seats) == uses_gpu
    less_ram = {"memory_usable_bytes": 14 * GIB}
    assert best(MEDIUM, replace(PC, **less_ram))
    assert refusal_error(preview(MEDIUM, replace(faulty(MEDIUM), **less_ram)).refusals[0]).reason == "faulty_gpu"
    assert "wrongly" not in refusal(HUGE, faulty(HUGE)), "it would not fit with the GPU either"


def test_a_pipeline_mixes_engines_only_where_the_model_allows_it():
    assert seats(MEDIUM, MAC, PC, LAPTOP) == {"macbook": "MLX on Apple M3", "pc": "llama.cpp on Radeon"}
    assert best(replace(MEDIUM, mixes_engines=False), MAC, PC).placement.engines == LLAMA_ALONE
    few_cuts = replace(MEDIUM, engines=(MEDIUM.engines[0], EngineCard("llama", (16, 40))))
    assert best(few_cuts, MAC, PC).placement.seats[1].start in {16, 40}


def test_mlx_stays_unless_measurements_of_both_engines_differ_clearly():
    assert [best(SMALL, with_metal(factor)).placement.engines for factor in (0.9, 1.1, 1.4)] == [
        ("mlx",),
        ("mlx",),
        ("llama",),
    ]
    mac = with_metal(1.4)
    unmeasured = tuple(replace(each, speeds=()) for each in mac.devices_of("llama"))
    for node in (card_with(mac, speeds=()), mac.with_devices("llama", unmeasured)):
        assert best(SMALL, node).placement.engines == ("mlx",)


@pytest.mark.parametrize("speeds", [(), PC.main_device.speeds], ids=["nothing measured", "MLX measured"])
@pytest.mark.parametrize(("is_integrated", "engine"), [(False, "llama"), (True, "mlx")])
def test_a_discrete_gpu_beside_mlx_on_the_cpu_is_used_before_it_is_measured(speeds, is_integrated: bool, engine: str):
    devices = tuple(
        replace(each, speeds=(), shares_ram=each.shares_ram or is_integrated) for each in PC.devices_of("llama")
    )
    assert best(SMALL, card_with(PC, speeds=speeds).with_devices("llama", devices)).placement.engines == (engine,)


@pytest.mark.parametrize("is_mlx_measured", [False, True])
def test_a_cpu_without_the_kernels_gets_llama_cpp_before_it_is_measured(is_mlx_measured: bool):
    cpu = tuple(replace(each, speeds=()) for each in PC.devices_of("llama") if each.is_cpu)
    slow = tuple(replace(each, speed=UNMEASURED_WITHOUT_KERNELS) for each in PC.main_device.speeds if is_mlx_measured)
    node = card_with(PC, platform="Windows x86_64", keeps_weights=False, speeds=slow, pools=()).with_devices(
        "llama", cpu
    )
    assert best(SMALL, node).placement.engines == ("llama",)


def test_a_running_placement_keeps_its_engine_within_the_noise():
    running = best(SMALL, with_metal(1.4)).placement
    for factor, engine in ((0.95, "llama"), (0.7, "mlx")):
        found = plan(mesh(with_metal(factor)), SMALL, Workload(), Constraints(), running=running)
        assert found.plans[0].placement.engines == (engine,)


def test_placements_of_mlx_keep_the_id_and_the_json_of_earlier_releases():
    placement = best(SMALL, MAC).placement
    plain = best(replace(SMALL, engines=()), without_extra(MAC)).placement
    assert (placement.placement_id, placement.to_json()) == (plain.placement_id, plain.to_json())
    assert list(plain.to_json()["seats"][0]) == ["node_id", "start", "end", "rank", "ranks"]
    assert best(SMALL, MAC, engine="mlx").placement.placement_id == plain.placement_id
    assert best(SMALL, MAC, engine="llama").placement.placement_id != plain.placement_id


def test_a_model_that_cannot_be_split_runs_whole_and_the_texts_say_why():
    def whole(card: ModelCard) -> ModelCard:
        return replace(card, extra="llama", engines=(EngineCard("llama", (), "its layers share a cache"),))

    found = preview(whole(MEDIUM), MAC, PC)
    assert found.plans[0].placement.node_ids == ("pc",)
    assert "phantom/model runs whole on one node, because its layers share a cache." in [
        each.explanation for each in found.refusals
    ]
    assert "cannot be cut into stages, because its layers share a cache. So one node must hold" in refusal(
        whole(LARGE), MAC, PC
    )
    assert refusal(whole(SMALL), MAC, PC, layers=(("pc", 1),)).endswith("share a cache. Leave out --layers.")


def test_the_error_for_a_missing_extra_has_the_command_that_installs_it():
    def command(card: ModelCard, *nodes: NodeCard, **constraints: Any) -> str:
        return refusal_error(preview(card, *nodes, **constraints).refusals[0]).command

    assert command(HUGE, without_extra(MAC), without_extra(PC)) == "meshinfer engine install"
    assert command(MEDIUM, MAC, without_extra(PC), engine="llama") == "meshinfer engine install"
    assert command(model_card(extra="vlm"), MAC) == "meshinfer extras install vlm"
    assert command(HUGE, PC, engine="mlx") == ""


def test_impossible_wishes_get_one_sentence_with_the_remedy():
    install = "needs llama.cpp, which macbook and pc lack. Run `meshinfer engine install` there."
    bare = without_extra(MAC), without_extra(PC)
    assert refusal(HUGE, *bare).startswith(f"phantom/model {install}")
    assert refusal(SMALL, *bare, engine="llama") == f"--engine llama {install}"
    assert "which pc lacks. Run `meshinfer engine install`" in refusal(MEDIUM, MAC, bare[1], engine="llama")
    assert refusal(HUGE, PC, engine="mlx") == "MLX cannot run phantom/model: only llama.cpp does. Leave out --engine."
    assert "it is not stored as a GGUF file" in refusal(model_card(), PC, engine="llama")
    assert "no tensor groups" in refusal(SMALL, MAC, PC, engine="llama", strategy="tensor")
    assert "channels of MLX" in refusal(HUGE, MAC, PC, channel="mlx-ring")
    for_mlx = with_draft(HUGE, replace(model_card(), digest="other"))
    assert "Choose a draft model for the same engine" in refusal(for_mlx, PC)


def test_nodes_with_mlx_on_cuda_count_their_gpu_once():
    cuda = EngineDevice("CUDA0", "RTX", "CUDA", 12 * GIB, shares_ram=False, speeds=speeds(350, 12_000), engine="llama")
    ram = replace(cpu(32 * GIB, speeds(40, 400)), pool="RAM")
    main = node_card("main", 11 * GIB, platform="Linux", speeds=speeds(350, 12_000, "q4g32"))
    main = replace(with_llama(main, ram, cuda), pools=(MemoryPool("RAM", 32 * GIB, 27 * GIB),))
    further = replace(main, node_id="second", name="second", main_node_id="main", pools=()).with_devices(
        "llama", (cuda,)
    )
    assert best(SMALL, main).placement.engines == ("mlx",)
    assert [(each.name, each.free_bytes) for each in best(MEDIUM, main).memory[0].pools] == [
        ("RTX", 11 * GIB),
        ("RAM", 27 * GIB),
    ]
    assert "the mesh has 11.00 GiB free" in refusal(EXPERTS, further, disk_experts="now", engine="llama")
    assert seats(EXPERTS, main, further, engine="llama") == dict.fromkeys(("main", "second"), "llama.cpp on RTX")


def on_a_gpu(platform: str, name: str = "gpu") -> NodeCard:
    """24 GB, with equal speeds of dense layers in both engines."""
    device = EngineDevice("GPU0", "RTX", "CUDA", 24 * GIB, shares_ram=False, speeds=speeds(900, 70_000), engine="llama")
    more: dict[str, Any] = {"fails_over_to_disk": True, "disk_read_bytes_per_second": 3e9}
    node = node_card(name, 23 * GIB, platform=platform, speeds=speeds(900, 70_000, "q4g32"), **more)
    node = with_llama(node, replace(cpu(32 * GIB, speeds(40, 400)), pool="RAM"), device)
    return replace(node, pools=(MemoryPool("RAM", 32 * GIB, 27 * GIB),))


def predicted(card: ModelCard, placement: Placement, *nodes: NodeCard) -> Prediction:
    return predict_placement(placement, mesh(*nodes), card, Workload(8192, 1, prompt_tokens=4096), 512)


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    ("card", "kind", "is_slow"),
    [(EXPERTS, "q4_k", True), (EXPERTS, "q8g64", True), (EXPERTS, "mxfp4", False), (SMALL, "q4_k", False)],
)
def test_cuda_prefills_affine_experts_token_by_token(card: ModelCard, kind: str, is_slow: bool, ranks: int):
    card = replace(card, weight_kind=kind)
    pcs, macs = ([on_a_gpu(platform, f"n{rank}") for rank in range(ranks)] for platform in ("Linux", "Darwin"))
    own = tuple(Seat(node.node_id, 0, card.layer_count, rank, ranks) for rank, node in enumerate(pcs))
    placement = replace(best(card, pcs[0], engine="mlx").placement, seats=own, chunk_tokens=0)
    cuda, metal = (predicted(card, placement, *nodes).stages[0] for nodes in (pcs, macs))
    assert cuda.compute_seconds == pytest.approx(metal.compute_seconds), "calibration already covers a decode step"
    expected = 512 * (card.layer_count - 1) * 8 * card.layers[0].expert.packed_bytes / 900e9 / ranks if is_slow else 0
    assert cuda.chunk_seconds - metal.chunk_seconds == pytest.approx(expected, rel=0.05)
    token_seconds = [chunk_cost(card, placement, nodes).token_seconds for nodes in (pcs, macs)]
    assert (token_seconds[0] > 5 * token_seconds[1]) == is_slow


def test_llama_cpp_gets_affine_experts_on_cuda():
    assert best(EXPERTS, on_a_gpu("Linux")).placement.engines == ("llama",)
    assert best(replace(EXPERTS, weight_kind="mxfp4_gguf"), on_a_gpu("Linux")).placement.engines == ("mlx",)
    assert best(SMALL, on_a_gpu("Linux")).placement.engines == ("mlx",)


def before_its_probes(gpu_gib: int) -> NodeCard:
    """A PC whose NVIDIA GPU both engines can use, just after its first start."""
    device = EngineDevice("GPU0", "RTX", "CUDA", gpu_gib * GIB, shares_ram=False, engine="llama")
    node = with_llama(
        node_card("pc", (gpu_gib - 1) * GIB, platform="Linux"), replace(cpu(32 * GIB, ()), pool="RAM"), device
    )
    return replace(node, pools=(MemoryPool("RAM", 32 * GIB, 27 * GIB),))


def test_the_faster_engine_is_chosen_before_any_speed_is_measured():
    assert best(EXPERTS, before_its_probes(24)).placement.engines == ("llama",)
    assert best(SMALL, before_its_probes(24)).placement.engines == ("mlx",)


@pytest.mark.parametrize("gpu_gib", [8, 12])
def test_a_gaming_pc_keeps_experts_in_ram_and_prefills_large_chunks_from_its_first_load(gpu_gib: int):
    placement = plan(mesh(before_its_probes(gpu_gib)), EXPERTS, Workload(32_768, 1), Constraints()).plans[0].placement
    assert placement.seats[0].offload.cpu_expert_layers
    assert placement.chunk_tokens >= 2048


def test_experts_from_the_disk_cost_waits_uploads_and_conversions():
    def beyond_reading(node: NodeCard, kind: str) -> float:
        """Seconds per layer of a decode step, with half of the experts in slots."""
        card = replace(EXPERTS, weight_kind=kind)
        resident = best(card, node, engine="mlx").placement
        seat = replace(resident.seats[0], offload=Offload(disk_expert_layers=48, expert_slots=64))
        on_disk, in_memory = (predicted(card, each, node) for each in (replace(resident, seats=(seat,)), resident))
        return (on_disk.tpot_seconds - in_memory.tpot_seconds) / 48 - 4 * card.layers[0].expert.packed_bytes / 3e9

    mac, pc = on_a_gpu("Darwin"), on_a_gpu("Linux")
    with_kernels = replace(PC, disk_read_bytes_per_second=3e9)
    assert beyond_reading(with_kernels, "q4_k") == pytest.approx(0, abs=1e-4)
    assert beyond_reading(card_with(with_kernels, keeps_weights=False, speeds=()), "q4_k") > 0.01
    assert 48 * beyond_reading(mac, "q4g32") == pytest.approx(0.035 * 48 / 40, rel=0.1), "as published for 40 layers"
    assert beyond_reading(mac, "q4_k") > beyond_reading(mac, "q4g32") + 1e-3
    assert beyond_reading(pc, "q4_k") > beyond_reading(pc, "q4g32") + 1e-3 > beyond_reading(mac, "q4g32") + 2e-3


@pytest.mark.ci
def test_experts_stay_on_the_disk_only_on_request_and_only_as_many_as_needed():
    assert "It would run with --experts-on-disk" in refusal(HUGE, MAC, PC, LAPTOP)
    assert "--experts-on-disk" not in refusal(LARGE, PC)
    only_for_llama = replace(EXPERTS, has_resident_experts=True)
    assert "after `meshinfer engine install` on macbook" in refusal(only_for_llama, without_extra(MAC))
    assert not best(EXPERTS, PC, disk_experts="now").on_disk
    found = best(HUGE, MAC, PC, LAPTOP, disk_experts="now", engine="llama")
    assert len(found.memory) == 3
    assert 10 * GIB < sum(seat.disk_bytes for seat in found.memory) < 17 * GIB
    assert re.search(r"of experts stay on the disk of \w+: 0\.5\d* tokens/s, instead of 1\d", found.on_disk)
    for fast, other in ((MAC, PC), (PC, MAC)):
        found = best(HUGE, replace(fast, disk_bytes_per_second=3e9), other, LAPTOP, disk_experts="now", engine="llama")
        assert [seat.node_id for seat in found.memory if seat.disk_bytes] == [fast.node_id]


def test_a_draft_model_takes_memory_of_the_gpu():
    draft = replace(gguf_model(16, 2048, 8192), digest="other")
    alone, drafted = (best(card, PC).memory[0].needs for card in (SMALL, with_draft(SMALL, draft)))
    assert drafted["Vulkan0"] - alone["Vulkan0"] > draft.weight_bytes(0, 16, False)
    assert drafted[""] == alone[""]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"offload": Offload((DeviceLayers("CUDA7", 3),))}, "pc has no device CUDA7. Its devices are CPU, Vulkan0."),
        ({"offload": Offload((DeviceLayers("Vulkan0", 64),))}, "short in Radeon"),
        ({"offload": Offload((DeviceLayers("Vulkan0", 65),))}, "offloads more layers than it holds"),
        ({"engine": "mlx"}, "names devices for the engine mlx"),
    ],
)
def test_a_posted_placement_is_checked_against_the_devices(change: dict[str, Any], text: str):
    placement = best(MEDIUM, PC).placement
    refused = validate_placement(replace(placement, seats=(replace(placement.seats[0], **change),)), mesh(PC), MEDIUM)
    assert isinstance(refused, Refusal)
    assert text in refused.explanation


def test_a_posted_placement_is_checked_against_the_cuts_of_its_engines():
    mixed = best(MEDIUM, MAC, PC).placement
    for card, text in (
        (replace(MEDIUM, mixes_engines=False), "Stages of MLX and llama.cpp cannot run phantom/model together."),
        (replace(MEDIUM, engines=(MEDIUM.engines[0], EngineCard("llama", (8,)))), "It can cut it before layers 8."),
    ):
        refused = validate_placement(mixed, mesh(MAC, PC), card)
        assert isinstance(refused, Refusal)
        assert text in refused.explanation
    twice = replace(mixed.seats[1], offload=Offload((DeviceLayers("Vulkan0", 1),) * 2))
    with pytest.raises(BadInput, match="names a device twice"):
        replace(mixed, seats=(mixed.seats[0], twice)).validate()


def test_a_repair_keeps_the_engine_on_a_backup_that_can_use_the_blocks():
    old = best(MEDIUM, MAC, PC).placement
    (lost,) = (index for index, seat in enumerate(old.seats) if seat.node_id == "pc")
    report = BackupReport(InstanceId("1" * 16), old.model_id, old.seats[lost], uses_blocks=True)
    new = repairs(old, [lost], mesh(MAC, replace(macbook("spare"), backups=(report,))), MEDIUM)[0].placement
    assert (new.seats[lost].node_id, new.engine_of(new.seats[lost])) == ("spare", "llama")


def test_a_repair_changes_the_engine_unless_it_was_forced():
    spare = macbook("spare")

    def repaired(old: Placement) -> Seat:
        (lost,) = (index for index, seat in enumerate(old.seats) if seat.node_id == "pc")
        new = repairs(old, [lost], mesh(MAC, spare), MEDIUM)[0].placement
        assert new.seats[1 - lost] == old.seats[1 - lost]
        return new.seats[lost]

    assert repaired(best(MEDIUM, MAC, PC).placement).engine == ""
    forced = repaired(best(MEDIUM, MAC, PC, engine="llama").placement)
    assert (forced.engine, [each.device_id for each in forced.offload.gpus]) == ("llama", ["MTL0"])


def test_the_longest_context_and_losses_count_every_pool():
    with_gpu, without = (longest_context(MEDIUM, [node], 512) for node in (PC, without_extra(PC)))
    assert with_gpu > 1.3 * without
    assert plan(mesh(PC), MEDIUM, Workload(with_gpu, 1), Constraints()).plans
    assert not plan(mesh(PC), MEDIUM, Workload(with_gpu + 256, 1), Constraints()).plans
    placed = PlacedModel(SMALL, best(SMALL, PC, engine="llama").placement)
    (loss,) = losses(mesh(PC, without_extra(MAC)), (placed,))
    assert loss.instances[0].explanation == "no other node has an engine for it"
    assert loss.instances[0].free_bytes == 0, "memory of a node without the forced engine does not count"


def random_machine(rng: Random, name: str) -> NodeCard:
    ram, memory = rng.choice((3, 6, 12)) * GIB, rng.uniform(10, 60)
    node = node_card(name, ram, runner_overhead_bytes=100 * MIB, speeds=speeds(memory, 300, "q4g32"))
    gpus = [
        gpu(index, rng.choice((2, 4, 6)) * GIB, speeds(rng.uniform(20, 400), 5000)) for index in range(rng.randrange(3))
    ]
    if rng.random() < 0.3:
        gpus.append(
            EngineDevice("Vulkan9", "", "Vulkan", ram // 2, shares_ram=True, speeds=speeds(memory, 900), engine="llama")
        )
    return with_llama(node, cpu(ram, speeds(memory * rng.uniform(0.5, 2), 300)), *gpus) if rng.random() < 0.8 else node


def random_model(rng: Random) -> ModelCard:
    engines, layers = rng.choice((BOTH, LLAMA_ALONE)), rng.randrange(8, 15)
    if rng.random() < 0.5:
        return gguf_model(layers, 8192, rng.choice((28_672, 57_344)), engines=engines)
    return gguf_model(layers, 4096, 2048, experts=rng.choice((32, 64)), used=4, engines=engines)


def test_every_offload_that_is_said_to_fit_does():
    rng, fitting = Random(1), 0
    for _ in range(200):
        node, card = random_machine(rng, "ada"), random_model(rng)
        earlier = tuple(tuple(range(layer)) for layer in range(card.layer_count))
        card = replace(card, engines=(EngineCard("llama", placeholders=rng.choice(((), earlier))),))
        needs = OffloadNeeds("llama", card, 16_384, 2, 512, "f16")
        offloads = Offloads(needs, node, allows_disk=True)
        start, end = sorted(rng.sample(range(card.layer_count + 1), 2))
        for offload in offloads.fitting(start, end):
            fitting += 1
            assert not needs.seat_memory(start, end, offload, node).shortfall_bytes
    assert fitting > 60


def optimum(problem: Problem) -> float:
    """The least predicted time of all orders and cuts."""
    last, nodes = len(problem.bounds) - 1, range(len(problem.nodes))
    times = [float("inf")]
    for order in (each for size in nodes for each in permutations(nodes, size + 1)):
        cuts = ((0, *inner, last) for inner in combinations(range(1, last), len(order) - 1))
        cost, positions = min(
            (sum(problem.stage_cost(index, *ends)[0] for index, ends in zip(order, pairwise(each), strict=True)), each)
            for each in cuts
        )
        if cost < IMPOSSIBLE:
            placement = problem.placement([problem.host(index) for index in order], positions)
            times.append(
                predict_placement(placement, problem.topology, problem.card, problem.workload).objective_seconds
            )
    return min(times)


@pytest.mark.ci
@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 400), marks=pytest.mark.slow)], ids=["some", "many"]
)
def test_plans_are_valid_and_near_the_optimum(seeds: range):
    for seed in seeds:
        rng = Random(seed)
        nodes = [random_machine(rng, name) for name in ("ada", "bea", "cam")]
        card, workload = replace(random_model(rng), mixes_engines=True), Workload(2048, 2)
        wish = Constraints(engine="llama", disk_experts="now")
        topology = mesh(*(each for each in nodes if each.devices_of("llama")))
        found = plan(topology, card, workload, wish)
        for each in found.plans:
            assert isinstance(validate_placement(each.placement, topology, card), Plan), seed
        if found.plans and not found.plans[0].on_disk:
            wish = Constraints(engine="llama")
        least = optimum(Problem(topology, card, workload, wish, topology.nodes, 512, engines=LLAMA_ALONE))
        assert (found.plans[0].objective_seconds if found.plans else float("inf")) <= 1.08 * least, seed
