"""Which form of a model a mesh gets, and what is said about nodes that would only slow it down."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import card_with
from meshinfer.models.catalogue import CHOICES, FORMS
from meshinfer.models.forms import chosen_form, listed_form
from meshinfer.planning.files.form_choice import FormChoice, best_form
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.planner import plan
from meshinfer.planning.reports.slow_nodes import remarks
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.devices import MAIN_POOL, RAM_POOL, MemoryPool
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from tests.planning.files.regret import MOST_REGRET, Case
from tests.planning.planning_cases import mesh
from tests.tools.machine_cards import (
    gaming_pc,
    gguf_model,
    macbook,
    speeds,
    unmeasured,
    windows_laptop,
    without_llama,
)

MAC, WIN, PC = macbook(), windows_laptop(), gaming_pc()
LINUX = replace(PC, name="linux", pools=()).with_devices("llama", PC.devices_of("llama")[:1])
FAST_METAL = MAC.with_devices(
    "llama", (MAC.devices_of("llama")[0], replace(MAC.devices_of("llama")[1], speeds=speeds(150, 5000)))
)
LARGE_MAC = replace(without_llama(MAC), memory_total_bytes=32 * GIB, memory_usable_bytes=22 * GIB)
CUDA_PC = card_with(
    PC,
    platform="Linux",
    computes_float32=False,
    memory_usable_bytes=int(9.7 * GIB),
    pools=(MemoryPool(RAM_POOL, 32 * GIB, 22 * GIB),),
).with_devices(
    "llama", (replace(PC.devices_of("llama")[0], pool=RAM_POOL), replace(PC.devices_of("llama")[1], pool=MAIN_POOL))
)
AIR = replace(without_llama(MAC), memory_usable_bytes=9 * GIB)
BOTH_ENGINES, ONLY_LLAMA, MIXTURE = "qwen3-8b", "qwen3.5-9b", "qwen3.6-35b-a3b"


def choice(alias: str, *nodes: NodeCard, at_hand: tuple[int, ...] = ()) -> FormChoice:
    forms = FORMS[alias]
    return best_form(Topology.of(nodes, ()), forms, [forms[index].model_id for index in at_hand])


MESHES = {
    "a Mac": ([MAC], "mlx"),
    "a Mac without llama.cpp": ([without_llama(MAC)], "mlx"),
    "a Linux CPU": ([LINUX], "mlx"),
    "a Linux CPU of which only llama.cpp is measured": ([card_with(LINUX, speeds=())], "mlx"),
    "a Windows CPU": ([WIN], "gguf"),
    "an AMD GPU": ([PC], "gguf"),
    "a Mac beside Windows": ([MAC, WIN], "mlx"),
    "a new Mac beside Windows": ([unmeasured(without_llama(MAC)), WIN], "mlx"),
    "Windows beside a Mac that leaves": ([replace(MAC, draining=True), WIN], "gguf"),
}


@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("alias", [BOTH_ENGINES, ONLY_LLAMA, "lfm2.5-8b-a1b"])
def test_a_mesh_gets_the_same_form_before_and_after_it_is_measured(mesh: str, alias: str) -> None:
    nodes, form = MESHES[mesh]
    assert choice(alias, *nodes).form.name == choice(alias, *map(unmeasured, nodes)).form.name == form


def test_a_mac_gets_the_gguf_form_only_if_that_is_clearly_faster() -> None:
    assert [choice(BOTH_ENGINES, each).form.name for each in (MAC, FAST_METAL)] == ["mlx", "gguf"]


def test_cuda_gets_the_gguf_form_of_affine_experts() -> None:
    roomy = card_with(CUDA_PC, memory_usable_bytes=23 * GIB, speeds=speeds(350, 12_000, "q4g64"))
    roomy = roomy.with_devices(
        "llama", (roomy.devices_of("llama")[0], replace(roomy.devices_of("llama")[1], memory_bytes=24 * GIB))
    )
    forms = [choice(alias, roomy).form.name for alias in ("qwen3-30b-a3b", "gpt-oss-20b", BOTH_ENGINES)]
    assert forms == ["gguf", "mlx", "mlx"]


def test_a_mac_beside_windows_is_named_for_llama_cpp_before_the_download() -> None:
    chosen = chosen_form("gemma-4-26b-a4b", Topology.of([AIR, WIN], ()))
    assert (chosen.form, chosen.needs_llama, chosen.unasked_id) == ("gguf", ("macbook",), chosen.model_id)
    assert "many times faster with llama.cpp on macbook (`meshinfer engine install` there)" in chosen.offer


@pytest.mark.parametrize(("idle_gpu_bytes", "needs_llama"), [(None, ()), (0, ("pc",)), (16 * GIB, ("pc",))])
def test_llama_cpp_is_offered_beside_an_idle_gpu(idle_gpu_bytes: int | None, needs_llama: tuple[str, ...]) -> None:
    node = replace(without_llama(LINUX), idle_gpu_bytes=idle_gpu_bytes)
    assert choice("gpt-oss-20b", node).needs_llama == needs_llama
    assert bool(placed(SMALL, node)[1]) == bool(needs_llama)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("gib", "tag", "bits", "from_disk"),
    [
        (14, "UD-Q4_K_M", 0, False),
        (9.5, "UD-Q3_K_M", 3, False),
        (7.5, "UD-IQ3_XXS", 3, False),
        (5, "UD-Q4_K_M", 0, True),
    ],
)
def test_less_memory_gets_fewer_bits_and_then_the_disk(gib: float, tag: str, bits: int, from_disk: bool) -> None:
    topology = mesh(*(replace(windows_laptop(name), memory_usable_bytes=int(gib * GIB)) for name in "ab"))
    chosen = chosen_form(MIXTURE, topology)
    assert (chosen.model_id.partition("__")[2], chosen.reduced_bits, chosen.from_disk) == (tag, bits, from_disk)
    assert bool(chosen.unasked().refusal) == bool(chosen.offer) == chosen.is_compromise
    assert listed_form(MIXTURE, topology).runs


@pytest.mark.parametrize(
    ("alias", "stored"),
    [(MIXTURE, CHOICES[MIXTURE][-1].model_id), ("inkling-2-mini", "unsloth/Inkling-2-Mini-GGUF__UD-Q4_K_XL")],
)
def test_a_stored_file_is_never_replaced(alias: str, stored: str) -> None:
    chosen = chosen_form(alias, Topology.of([replace(PC, models=(HeldModel(stored, "d", 1),))], ()))
    assert (chosen.model_id, chosen.offer) == (stored, "")


@pytest.mark.parametrize("uses_mtp", [True, False])
def test_a_file_with_an_mtp_head_is_taken_where_that_is_faster(uses_mtp: bool) -> None:
    node = replace(PC, uses_mtp=uses_mtp)
    assert ("MTP" in chosen_form(ONLY_LLAMA, Topology.of([node], ())).model_id) == uses_mtp


def test_a_mesh_without_a_serving_node_refuses() -> None:
    assert chosen_form(MIXTURE, Topology.of([replace(MAC, draining=True)], ())).refusal


def is_quick(seed: int) -> bool:
    """The exhaustive search takes up to a minute for four machines."""
    return seed < 24 and len(Case.of(seed).machines) <= 2


def marks_of(seed: int) -> pytest.MarkDecorator:
    return pytest.mark.ci if is_quick(seed) else pytest.mark.slow


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [pytest.param(it, marks=marks_of(it)) for it in range(300)])
def test_the_default_is_nearly_as_fast_as_the_best_of_an_exhaustive_search(seed: int) -> None:
    assert Case.of(seed).regret() <= MOST_REGRET


def test_a_mac_is_asked_to_install_llama_cpp_if_only_that_makes_the_model_fit() -> None:
    chosen = choice("qwen3-coder-next", LARGE_MAC, CUDA_PC)
    assert (chosen.form.name, chosen.needs_llama, chosen.fits, chosen.fallback) == ("gguf", ("macbook",), True, None)


def test_the_ram_beside_a_gpu_counts_before_llama_cpp_is_installed() -> None:
    pc = replace(without_llama(CUDA_PC), pools=(), idle_ram_bytes=22 * GIB)
    chosen = choice("qwen3.6-35b-a3b", pc)
    assert (chosen.form.name, chosen.needs_llama, chosen.fits) == ("gguf", ("pc",), True)
    assert not choice("qwen3-coder-next", pc).fits


def test_loaded_models_do_not_change_the_form() -> None:
    assert choice(BOTH_ENGINES, replace(MAC, memory_promised_bytes=MAC.memory_usable_bytes), WIN).form.name == "mlx"


def test_without_llama_cpp_windows_gets_a_form_that_runs_and_the_advice_to_install() -> None:
    both, only = (chosen_form(alias, Topology.of([without_llama(WIN)], ())) for alias in (BOTH_ENGINES, "gemma-4-e4b"))
    assert (both.unasked_id, only.unasked_id) == (FORMS[BOTH_ENGINES][1].model_id, FORMS["gemma-4-e4b"][0].model_id)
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


def test_a_node_is_not_called_needless_if_the_user_chose_or_a_node_is_lost() -> None:
    placement, _ = placed(LARGE, MAC, without_llama(WIN))
    both, second = (MAC, without_llama(WIN)), macbook("second")
    chosen = remarks(Topology.of((*both, second), ()), LARGE, replace(placement, is_fixed=True))
    assert any(each.explanation.startswith("second has no layers in the placement that you") for each in chosen)
    (waiting,) = remarks(Topology.of((MAC, second), ()), LARGE, placement)
    assert waiting.explanation.startswith("second has no layers. ")


@pytest.mark.parametrize("node", [unmeasured(WIN), card_with(unmeasured(WIN), speeds=WIN.main_device.speeds)])
def test_windows_runs_a_gguf_form_on_llama_cpp_before_that_is_measured(node: NodeCard) -> None:
    assert placed(SMALL, node)[0].engines == ("llama",)
    assert placed(SMALL, node, unmeasured(without_llama(MAC)))[0].node_ids == ("macbook",)


def test_a_node_with_llama_is_not_rated_at_the_speed_of_mlx_without_kernels():
    topology = mesh(MAC, WIN)
    preview = plan(topology, SMALL, Workload(concurrency=1), Constraints())
    assert preview.plans[0].placement.node_ids == (MAC.node_id,)
    assert all(each.with_it < 3 * each.without_it for each in preview.declined)
