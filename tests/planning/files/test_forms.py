"""Which form of a model a mesh gets, and what is said about nodes that would only slow it down."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.units import GIB
from meshinfer.models.catalogue import FORMS
from meshinfer.planning.files.form_choice import FormChoice, choose_form
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.planner import plan
from meshinfer.planning.reports.slow_nodes import remarks
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import MAIN_POOL, RAM_POOL, MemoryPool
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from meshinfer_testing.machine_cards import (
    gaming_pc,
    gguf_model,
    macbook,
    speeds,
    unmeasured,
    windows_laptop,
    without_llama,
)
from tests.planning.planning_cases import mesh

MAC, WIN, PC = macbook(), windows_laptop(), gaming_pc()
LINUX = replace(PC, name="linux", devices=PC.devices[:1], pools=())
FAST_METAL = replace(MAC, devices=(MAC.devices[0], replace(MAC.devices[1], speeds=speeds(150, 5000))))
LARGE_MAC = replace(without_llama(MAC), memory_total_bytes=32 * GIB, memory_usable_bytes=22 * GIB)
CUDA_PC = replace(
    PC,
    platform="Linux",
    computes_float32=False,
    memory_usable_bytes=int(9.7 * GIB),
    devices=(replace(PC.devices[0], pool=RAM_POOL), replace(PC.devices[1], pool=MAIN_POOL)),
    pools=(MemoryPool(RAM_POOL, 32 * GIB, 22 * GIB),),
)
BOTH_ENGINES, ONLY_LLAMA = "qwen3-8b", "qwen3.5-9b"


def choice(alias: str, *nodes: NodeCard, at_hand: tuple[int, ...] = ()) -> FormChoice:
    forms = FORMS[alias]
    return choose_form(Topology.of(nodes, ()), *forms, [forms[index].model_id for index in at_hand])


MESHES = {
    "a Mac": ([MAC], "mlx"),
    "a Mac with a fast probe of Metal": ([FAST_METAL], "mlx"),
    "a Mac without llama.cpp": ([without_llama(MAC)], "mlx"),
    "a Linux CPU": ([LINUX], "mlx"),
    "a Linux CPU of which only llama.cpp is measured": ([replace(LINUX, speeds=())], "mlx"),
    "a Windows CPU": ([WIN], "gguf"),
    "an AMD GPU": ([PC], "gguf"),
    "a Mac beside Windows": ([MAC, WIN], "mlx"),
    "a new Mac beside Windows": ([unmeasured(without_llama(MAC)), WIN], "mlx"),
    "Windows beside a Mac that leaves": ([replace(MAC, draining=True), WIN], "gguf"),
    "a Mac beside a GPU of an earlier release": ([MAC, replace(without_llama(PC), reads_gguf=False)], "mlx"),
}


@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("alias", [BOTH_ENGINES, ONLY_LLAMA, "lfm2.5-8b-a1b"])
def test_a_mesh_gets_the_same_form_before_and_after_it_is_measured(mesh: str, alias: str) -> None:
    nodes, form = MESHES[mesh]
    assert choice(alias, *nodes).form.name == choice(alias, *map(unmeasured, nodes)).form.name == form


def test_macs_keep_the_mlx_form_of_every_model_and_windows_gets_gguf() -> None:
    mac = replace(MAC, extras=("llama", "vlm"))
    assert {choice(alias, mac).form.name for alias in FORMS} == {"mlx"}
    assert {choice(alias, WIN).form.name for alias in FORMS} == {"gguf"}


def test_cuda_gets_the_gguf_form_of_affine_experts() -> None:
    roomy = replace(CUDA_PC, memory_usable_bytes=23 * GIB, speeds=speeds(350, 12_000, "q4g64"))
    roomy = replace(roomy, devices=(roomy.devices[0], replace(roomy.devices[1], memory_bytes=24 * GIB)))
    forms = [choice(alias, roomy).form.name for alias in ("qwen3-30b-a3b", "gpt-oss-20b", BOTH_ENGINES)]
    assert forms == ["gguf", "mlx", "mlx"]


def test_gguf_is_taken_if_the_memory_of_a_windows_node_is_needed() -> None:
    assert choice("gemma-4-31b", MAC, WIN).why == "it runs many times faster on macbook and win"


def test_a_form_that_does_not_fit_or_cannot_run_loses() -> None:
    assert choice("llama-3.3-70b", replace(WIN, memory_usable_bytes=39 * GIB)).why.startswith("the GGUF form does not")
    assert choice("inkling-2-mini", PC).why == "the MLX form needs the extra vlm, which no node offers"


def test_a_mac_is_asked_to_install_llama_cpp_if_only_that_makes_the_model_fit() -> None:
    chosen = choice("qwen3-coder-next", LARGE_MAC, CUDA_PC)
    assert (chosen.form.name, chosen.needs_llama, chosen.fits, chosen.other_fits) == ("gguf", ("macbook",), True, False)


def test_the_ram_beside_a_gpu_counts_before_llama_cpp_is_installed() -> None:
    pc = replace(without_llama(CUDA_PC), pools=(), idle_ram_bytes=22 * GIB)
    chosen = choice("qwen3.6-35b-a3b", pc)
    assert (chosen.form.name, chosen.needs_llama, chosen.fits) == ("gguf", ("pc",), True)
    assert not choice("qwen3-coder-next", pc).fits


def test_loaded_models_do_not_change_the_form() -> None:
    assert choice(BOTH_ENGINES, replace(MAC, memory_promised_bytes=MAC.memory_usable_bytes), WIN).form.name == "mlx"


def test_without_llama_cpp_windows_gets_a_form_that_runs_and_the_advice_to_install() -> None:
    both, only = (choice(alias, without_llama(WIN)) for alias in (BOTH_ENGINES, ONLY_LLAMA))
    assert (both.form.name, only.form.name) == ("gguf", "mlx")
    assert both.needs_llama == only.needs_llama == ("win",)
    assert not choice(ONLY_LLAMA, without_llama(WIN), MAC).needs_llama


def test_files_at_hand_win_unless_they_are_many_times_slower() -> None:
    assert choice(BOTH_ENGINES, MAC, at_hand=(1,)).form.name == "gguf"
    assert choice(BOTH_ENGINES, WIN, at_hand=(0,)).form.name == "gguf"


# --- slow nodes -----------------------------------------------------------------------------------

SMALL, LARGE = gguf_model(32, 4096, 14_336), gguf_model(64, 5120, 25_600)
MLX_ONLY = replace(SMALL, engines=(), weight_kind="q4g64")


def placed(card: ModelCard, *nodes: NodeCard) -> tuple[Placement, list[str]]:
    topology = Topology.of(nodes, ())
    placement = plan(topology, card, Workload(concurrency=1), Constraints()).plans[0].placement
    return placement, [each.explanation for each in remarks(topology, card, placement, "it:gguf")]


@pytest.mark.parametrize("is_measured", [True, False])
@pytest.mark.parametrize(
    ("card", "slow", "remedy"),
    [
        (SMALL, without_llama(WIN), "on its CPU. Run `meshinfer engine install` there."),
        (SMALL, replace(without_llama(WIN), extras=("llama",)), "Restart meshinfer there with --engine auto."),
        (MLX_ONLY, WIN, "(`meshinfer run it:gguf`), llama.cpp would be many times faster than MLX on its CPU."),
    ],
)
def test_a_slow_node_is_left_out_with_the_reason_and_the_remedy(
    card: ModelCard, slow: NodeCard, remedy: str, is_measured: bool
) -> None:
    placement, (said,) = placed(card, *(node if is_measured else unmeasured(node) for node in (MAC, slow)))
    assert placement.node_ids == ("macbook",)
    assert said.startswith("win has no layers: it would compute them")
    assert said.endswith(remedy)


def test_a_slow_node_whose_memory_is_needed_gets_few_layers() -> None:
    placement, (said,) = placed(LARGE, MAC, without_llama(WIN))
    layers = {seat.node_id: seat.layers for seat in placement.seats}
    assert 0 < layers["win"] < layers["macbook"] / 2
    assert said.startswith("win computes its layers slowly.")


def test_a_node_without_the_engine_or_without_a_use_is_not_called_slow() -> None:
    _, said = placed(gguf_model(32, 4096, 14_336, engines=("llama",)), MAC, macbook("second"), without_llama(WIN))
    assert "has no layers: the model does not need it." in said[0]
    assert said[1].endswith("needs llama.cpp, which win lacks. Run `meshinfer engine install` there.")


@pytest.mark.parametrize("node", [unmeasured(WIN), replace(unmeasured(WIN), speeds=WIN.speeds)])
def test_windows_runs_a_gguf_form_on_llama_cpp_before_that_is_measured(node: NodeCard) -> None:
    assert placed(SMALL, node)[0].engines == ("llama",)
    assert placed(SMALL, node, unmeasured(without_llama(MAC)))[0].node_ids == ("macbook",)


def test_a_node_with_llama_is_not_rated_at_the_speed_of_mlx_without_kernels():
    topology = mesh(MAC, WIN)
    preview = plan(topology, SMALL, Workload(concurrency=1), Constraints())
    assert preview.plans[0].placement.node_ids == (MAC.node_id,)
    assert all(each.with_it < 3 * each.without_it for each in preview.declined)
