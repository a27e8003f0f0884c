"""What Macs and discrete GPUs offer and what models need there, with the platforms' facts faked."""

from __future__ import annotations

import ctypes
import mmap
import re
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import psutil
import pytest

from meshinfer.base.units import GIB, MIB
from meshinfer.cli.configuration.settings import with_values
from meshinfer.cli.configuration.settings_file import FILE_NAME, settings_of
from meshinfer.cli.doctor.machine import engine
from meshinfer.config import Settings
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.machine import facts
from meshinfer.machine.facts import EngineFacts, MachineFacts, measure_machine, settings_on
from meshinfer.machine.usable_memory import children_bytes
from meshinfer.models.catalogue import KNOWN, KnownModel
from meshinfer.models.catalogue_cards import catalogue_card
from meshinfer.planning.capacity.memory import activation_bytes, fuses_attention
from meshinfer.planning.capacity.offload_memory import OffloadNeeds
from meshinfer.planning.capacity.pool_sizes import fits_in_order
from meshinfer.planning.model_card import LayerCard, ModelCard, TensorBytes
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.seats.runner_orders import _in_flight
from meshinfer.system.hardware import memory as available_memory
from meshinfer.system.hardware.memory import peak_resident_bytes, resident_bytes
from meshinfer.system.hardware.nvidia import DEVICE_VARIABLE, Gpu
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.graph import Topology
from tests.tools.machine_cards import gguf_model, gpu, with_llama

# --- a Mac ------------------------------------------------------------------------------------------

PAGE_BYTES = 16384
MACS = {8: (2 / 3, 4.5), 16: (2 / 3, 6), 24: (2 / 3, 7), 32: (2 / 3, 8), 36: (3 / 4, 8), 64: (3 / 4, 10)}
"""By GiB of memory: Metal's share of it on macOS 14 and 15, and an estimate of the GiB that macOS and a few programs take."""


@dataclass
class Mac:
    """The system calls of a Mac whose file cache has filled the memory that programs leave."""

    gib: int = 16
    wired_limit_mb: int = 0

    def pages(self) -> tuple[int, int, int, int]:
        """Free, wired, anonymous and file-backed pages."""
        total, taken = self.gib * GIB // PAGE_BYTES, int(MACS[self.gib][1] * GIB) // PAGE_BYTES
        free, wired = total // 100, taken // 3
        return free, wired, taken - wired, total - taken - free

    def virtual_memory(self) -> SimpleNamespace:
        """psutil counts free and inactive pages, and xnu keeps half of the pageable ones inactive."""
        free, _, anonymous, files = self.pages()
        return SimpleNamespace(total=self.gib * GIB, available=(free + (anonymous + files) // 2) * PAGE_BYTES)

    def mach_host_self(self) -> int:
        return 1

    def host_statistics64(self, _host: int, flavor: int, words: Any, _count: Any) -> int:
        assert flavor == 4
        free, wired, anonymous, files = self.pages()
        half = (anonymous + files) // 2
        struct.pack_into("=4I9Q2I4Q4IQ", words, 0, free, half, half, wired, *[0] * 17, files, anonymous, 0)
        return 0

    def sysctlbyname(self, name: bytes, value: Any, *_more: Any) -> int:
        assert name == b"iogpu.wired_limit_mb"
        struct.pack_into("=i", value, 0, self.wired_limit_mb)
        return 0

    def proc_pid_rusage(self, _pid: int, flavor: int, words: Any) -> int:
        """`rusage_info_v4` is a UUID and 35 numbers. The 7th is the resident set, the 8th the footprint, the 29th its peak."""
        assert flavor == 4
        struct.pack_into("=16s35Q", words, 0, b"", *[0] * 6, GIB, 5 * GIB, *[0] * 20, 6 * GIB, *[0] * 6)
        return 0

    async def ask_engine(self, *_more: Any) -> EngineFacts:
        return EngineFacts("Apple M3", False, self.wired_limit_mb * MIB or int(self.gib * GIB * MACS[self.gib][0]))


@pytest.fixture
def mac(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mac]:
    mac = Mac()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(mmap, "PAGESIZE", PAGE_BYTES)
        patch.setattr(ctypes, "CDLL", lambda _name: mac)
        patch.setattr(psutil, "virtual_memory", mac.virtual_memory)
        patch.setattr(available_memory, "_mach_host", lambda: (mac, 1))
        patch.setattr(available_memory, "_limited_groups", lambda *_: [])
        patch.setattr(facts, "_ask_engine", mac.ask_engine)
        yield mac


async def offer(home: Path, limit_bytes: int = 0) -> int:
    return (await measure_machine(home, limit_bytes, 0.1)).memory_usable_bytes


@pytest.mark.parametrize(("gib", "offered_gib"), [(8, 3.15), (16, 9.0), (24, 14.4), (32, 19.2), (64, 43.2)])
async def test_a_mac_offers_its_file_cache_up_to_metals_limit(
    gib: int, offered_gib: float, mac: Mac, tmp_path: Path
) -> None:
    mac.gib = gib
    assert await offer(tmp_path) == pytest.approx(offered_gib * GIB, abs=MIB)


async def test_a_raised_wired_limit_counts_until_a_restart(
    mac: Mac, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    usual = 16 * GIB * 2 // 3
    assert await offer(tmp_path, 13 * GIB) == usual
    assert "sudo sysctl iogpu.wired_limit_mb=13312" in caplog.text
    mac.wired_limit_mb = 13_312
    assert await offer(tmp_path, 13 * GIB) == 13 * GIB
    mac.wired_limit_mb = 0
    assert await offer(tmp_path, 13 * GIB) == usual


def test_doctor_names_metals_limit(mac: Mac, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DEVICE_VARIABLE, "")  # doctor sets it
    assert engine(tmp_path).text == "computes on Apple M3, which may use 10.67 GiB of the memory"


def test_the_memory_of_a_process_includes_metals_buffers(mac: Mac, monkeypatch: pytest.MonkeyPatch) -> None:
    child = SimpleNamespace(pid=2, memory_info=lambda: SimpleNamespace(rss=GIB))
    monkeypatch.setattr(psutil.Process, "children", lambda _self, recursive: [child])
    assert (resident_bytes(), peak_resident_bytes(), children_bytes()) == (5 * GIB, 6 * GIB, 5 * GIB)


def test_missing_system_calls_leave_psutils_figures(mac: Mac, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("host_statistics64", "sysctlbyname", "proc_pid_rusage"):
        monkeypatch.delattr(Mac, name)
    assert available_memory.available_bytes() == mac.virtual_memory().available
    assert available_memory.wired_limit_bytes() == 0
    assert resident_bytes() == pytest.approx(psutil.Process().memory_info().rss, rel=0.1)


# --- a discrete GPU ---------------------------------------------------------------------------------


async def on_a_card(monkeypatch: pytest.MonkeyPatch, settings: Settings, ram_gib: int, card_gib: int) -> MachineFacts:
    """The facts of a machine whose desktop takes 1 GiB of the card."""
    gpu = Gpu(0, "GPU-a", "NVIDIA", card_gib * GIB, (card_gib - 1) * GIB, capability=7.5)

    async def ask(_home: Path) -> EngineFacts:
        return EngineFacts(gpu.name, False, gpu.free_bytes)

    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "linux")
        patch.setattr(facts, "engine_facts", ask)
        patch.setattr(facts, "own_gpu", lambda: gpu)
        patch.setattr(facts, "total_bytes", lambda: ram_gib * GIB)
        patch.setattr(facts, "available_bytes", lambda: ram_gib * GIB // 2)
        limit, follows, share = settings.memory_limit_bytes, settings.memory_limit_follows, settings.memory_limit_share
        return await measure_machine(settings.home, limit, 0.1, limit_follows=follows, limit_share=share)


@pytest.mark.parametrize(
    ("memory", "ram_gib", "card_gib", "offered_gib"),
    [
        ("0", 16, 24, 20.7),
        ("20GiB", 16, 24, 20),
        ("50%", 16, 24, 12),
        ("0", 32, 8, 6.3),
        ("16GiB", 32, 8, 8),
        ("50 %", 32, 8, 4),
        ("100%", 32, 8, 6.3),
    ],
)
async def test_a_discrete_gpu_offers_its_own_memory(
    memory: str, ram_gib: int, card_gib: int, offered_gib: float, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / FILE_NAME).write_text('memory = "25%"')
    machine = await on_a_card(monkeypatch, with_values(settings_of(tmp_path), [f"memory={memory}"]), ram_gib, card_gib)
    assert (machine.memory_total_bytes, machine.compute_capability) == (card_gib * GIB, 7.5)
    assert machine.memory_usable_bytes == pytest.approx(offered_gib * GIB, abs=MIB)


async def test_a_stored_share_and_a_runners_overhead_are_those_of_the_card(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / FILE_NAME).write_text('memory = "25%"')
    stored = settings_of(tmp_path)
    machine = await on_a_card(monkeypatch, stored, 32, 8)
    fitted = settings_on(machine, stored)
    assert (fitted.memory_limit_bytes, fitted.memory_limit_follows) == (2 * GIB, True)
    assert fitted.runner_overhead_bytes == 512 * MIB
    assert settings_on(machine, replace(stored, runner_overhead_bytes=GIB)).runner_overhead_bytes == GIB


# --- the catalogue ----------------------------------------------------------------------------------

NUMBERS = ("one", "two", "three", "four", "five", "six", "seven", "eight")
FOR_CLAUDE_CODE = ("gemma-4-26b-a4b", "qwen3.8-27b", "qwen3.6-35b-a3b")
"""General models that coding agents use. Their wide heads have no fused attention, so scores compete with the KV cache."""


def laptops_of(known: KnownModel) -> list[tuple[int, int]]:
    """Each (number, GiB) that its line names. A line without any promises the smallest laptop."""
    named = re.findall(rf"({'|'.join(NUMBERS)}) (?:laptops? )?of (\d+)", known.about)
    assert len(named) == len(re.findall(r"of \d+", known.about))
    return [(NUMBERS.index(number) + 1, int(gib)) for number, gib in named] or [(1, 8)]


def macs_for(card: ModelCard, count: int, offered_bytes: int) -> list[NodeCard]:
    """With the extra that the model needs."""
    common: dict[str, Any] = {
        "platform": "Darwin",
        "runner_overhead_bytes": 192 * MIB,
        "models": (HeldModel(card.model_id, card.digest, 0),),
        "extras": ("vlm",),
    }
    nodes = [node_card(f"mac{number}", offered_bytes, **common) for number in range(count)]
    metal = EngineDevice("MTL0", "Apple M3", "Metal", offered_bytes * 10 // 9, shares_ram=True, engine="llama")
    return [with_llama(node, metal) for node in nodes] if card.on_engine("llama") else nodes


@pytest.mark.ci
@pytest.mark.parametrize("known", KNOWN, ids=lambda known: known.alias)
async def test_a_known_model_plans_on_the_laptops_that_its_line_names(
    known: KnownModel, mac: Mac, tmp_path: Path
) -> None:
    """With the usual context for one conversation, or with Claude Code's in an 8-bit KV cache."""
    card, workload, constraints = catalogue_card(known.model_id), Workload(4096, 1), Constraints()
    if known.alias in FOR_CLAUDE_CODE or "for coding agents" in known.about:
        workload, constraints = Workload(65_536, 1), Constraints(kv_cache="q8")
    for count, mac.gib in laptops_of(known):
        home = tmp_path / str(mac.gib)
        home.mkdir()
        nodes = macs_for(card, count, await offer(home))
        preview = plan(Topology.of(nodes, ()), card, workload, constraints)
        assert preview.plans, (count, mac.gib, preview.refusals[0])
        assert not fits_in_order(card, 65_536, 1, nodes[1:], 512, "q8"), "fewer laptops are enough"


# --- attention scores -------------------------------------------------------------------------------


class Shape(NamedTuple):
    """From a model's config.json."""

    layers: int
    hidden: int
    inner: int
    heads: int
    kv_heads: int
    head_width: int
    vocabulary: int
    tied: bool


def card_of(shape: Shape) -> ModelCard:
    attention = 2 * shape.hidden * (shape.heads + shape.kv_heads) * shape.head_width
    mlp = 3 * shape.hidden * shape.inner
    table = int(shape.vocabulary * shape.hidden * 4.5 / 8)
    layer = LayerCard(
        TensorBytes(int((attention + mlp) * 4.5 / 8)),
        2 * shape.kv_heads * shape.head_width,
        attention_flops_per_pair=4 * shape.heads * shape.head_width,
    )
    return model_card(
        [0] * shape.layers,
        layers=(layer,) * shape.layers,
        embedding_bytes=table,
        head_bytes=0 if shape.tied else table,
        tied_embeddings=shape.tied,
        hidden_size=shape.hidden,
        activation_elements_per_token=shape.hidden,
        intermediate_size=shape.inner,
        attention_heads=shape.heads,
        vocab_size=shape.vocabulary,
    )


@pytest.mark.parametrize(
    ("head_width", "changes", "is_fused"),
    [
        (64, {}, True),
        (128, {}, True),
        (192, {}, False),
        (256, {}, False),
        (128, {"float_bytes_per_element": 4}, False),
        (128, {"model_type": "gemma2"}, False),
    ],
)
def test_attention_scores_count_where_gpus_compute_them_whole(
    head_width: int, changes: dict[str, Any], is_fused: bool
) -> None:
    card = replace(card_of(Shape(4, 1024, 4096, 16, 1, head_width, 1000, True)), **changes)
    scores = 16 * 512 * 32_768 * 2
    assert fuses_attention(card, Arithmetic.AS_STORED) == is_fused
    assert (activation_bytes(card, 32_768, 1, Arithmetic.AS_STORED, 512) < scores) == is_fused
    assert fuses_attention(card, Arithmetic.FLOAT32_OVER_STORED)
    assert not fuses_attention(card, Arithmetic.FLOAT32)


@pytest.mark.parametrize(
    ("capability", "changes", "is_fused"),
    [
        (7.5, {}, False),
        (8.0, {}, True),
        (0.0, {}, True),
        (7.5, {"computes_float32": True, "keeps_weights": True}, True),  # its GPU has failed
    ],
)
def test_a_gpu_before_ampere_reserves_attention_scores_and_limits_its_chunks(
    capability: float, changes: dict[str, Any], is_fused: bool
) -> None:
    card, workload = card_of(Shape(4, 1024, 4096, 32, 1, 128, 1000, True)), Workload(32_768, 4)
    node = node_card("pc", 6 * GIB, platform="Linux", compute_capability=capability, **changes)
    topology = Topology.of([node], ())
    found = plan(topology, card, workload, Constraints()).plans[0]
    assert (found.memory[0].activation_bytes < 2 * GIB) == is_fused

    small = replace(node, memory_usable_bytes=2 * GIB)
    assert bool(plan(Topology.of([small], ()), card, workload, Constraints()).plans) == is_fused
    assert fits_in_order(card, 32_768, 4, [small], 512) == is_fused

    this_node: Any = SimpleNamespace(
        mesh=SimpleNamespace(topology=lambda: topology),
        settings=Settings(),
        own_card=lambda: node,
        speculates=lambda _placement: False,
    )
    held: Any = SimpleNamespace(placement=found.placement, card=card, key=SimpleNamespace(seat_index=0))
    assert (steps := _in_flight(this_node, held)) is not None
    assert steps.fuses_attention == is_fused, "the scheduler limits tokens × position by this"


def test_sampling_on_a_gpu_counts_where_it_exceeds_a_prefill_chunk() -> None:
    card = catalogue_card("mlx-community/gemma-3-1b-it-4bit")
    assert activation_bytes(card, 256, 16, Arithmetic.AS_STORED, 512) > 24 * card.vocab_size * 16


@pytest.mark.parametrize(
    ("backend", "kv_format", "tokens", "mib"),
    [
        ("CUDA", "q8", 32_768, 128),
        ("CUDA", "q8", 131_072, 512),
        ("CUDA", "f16", 131_072, 0),
        ("Metal", "f16", 131_072, 512),
        ("Metal", "q8", 32_768, 128),
        ("Metal", "f32", 32_768, 0),
    ],
)
def test_llama_cpps_attention_holds_one_layers_cache_in_16_bits(
    backend: str, kv_format: Any, tokens: int, mib: int
) -> None:
    needs = OffloadNeeds("llama", gguf_model(36, 4096, 12_288), tokens, 1, 512, kv_format)  # as Qwen3-8B
    gpus = (replace(gpu(0, 24 * GIB), backend=each) for each in (backend, "Vulkan"))
    own, plain = (needs.beside_gpu_layers(0, 36, each, is_last=True, has_cpu_work=False).total for each in gpus)
    assert own - plain == mib * MIB
