"""Five households with Macs and GPUs, and models of 15 to 150 GB, as simulated meshes that count bytes.

Chips have their published speeds with Llama 7B Q4_0 (llama.cpp, discussions 4167 and 15013), and models the shapes of their
config.json. Steps take the cost model's time, so compare runs, and do not trust absolute speeds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import trio

from meshinfer.base.ids import NodeId
from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import card_with, model_card
from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS
from meshinfer.planning.costs.cost import StageSpeed, decode_time, prefill_time
from meshinfer.planning.costs.measured import node_rates
from meshinfer.planning.costs.stage_speeds import offload_stage
from meshinfer.planning.costs.work import model_work
from meshinfer.planning.failover.replicas import spare_layers
from meshinfer.planning.model_card import LayerCard, ModelCard, TensorBytes, with_kv_format
from meshinfer.planning.workload import Workload
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.placement import Placement
from meshinfer.topology.speed import KindSpeed, NodeSpeed, RecurrenceSpeed
from meshinfer.wire.records import PromptOutline
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import StepControl
from tests.tools.machine_cards import as_gguf, cpu, gpu, with_llama
from tests.tools.timed_mesh import HOME_WIFI, SimLan, SimLaptop, TimedMesh, TimedResponse

_CHIPS = {
    "M4": (221, 24.1),
    "M4 Pro": (440, 50.7),
    "M4 Max, 32 cores": (714, 70),
    "M4 Max": (886, 83.1),
    "M5": (723, 31.9),
    "M5 Pro": (1621, 66.3),
    "RTX 3060": (2138, 75.6),
    "CPU": (60, 13),
}
"""Prefill and decode in tokens/s. The CPU's are an estimate."""


def _speeds(chip: str) -> tuple[KindSpeed, ...]:
    prefill, decode = _CHIPS[chip]
    flops, stream = prefill * 13e9, 3.8e9 / (1 / decode - 0.002)
    delta = RecurrenceSpeed("delta", 1e-4, 8 / stream, 0.0, 20 / flops)
    speed = NodeSpeed(stream, flops, 5e-4, 3e-4, 6e-5, pass_bytes_per_second=stream, attention_flops_per_second=flops)
    return tuple(KindSpeed(kind, replace(speed, recurrences=(delta,))) for kind in ("q4g64", "q4_k"))


@dataclass(frozen=True, slots=True)
class HouseholdMachine:
    """A Mac, or a PC with a GPU of 12 GB."""

    chip: str
    ram_gib: int
    is_mac: bool = True

    def equip(self, card: NodeCard, *, has_llama: bool) -> NodeCard:
        ram, speeds = self.ram_gib * GIB, _speeds(self.chip)
        card = card_with(card, accelerator=self.chip, memory_total_bytes=ram, runner_overhead_bytes=200 * MIB)
        if self.is_mac:
            usable = ram * 3 // 4 if self.ram_gib > 32 else ram * 2 // 3
            card = card_with(card, platform="Darwin", speeds=speeds, extras=("vlm",))
            device = EngineDevice("MTL0", self.chip, "Metal", usable, shares_ram=True, speeds=speeds, engine="llama")
        else:
            usable, device = ram - 4 * GIB, gpu(0, 12 * GIB, speeds)
            card = card_with(card, computes_float32=True, keeps_weights=True, speeds=_speeds("CPU"))
        card = replace(card, memory_usable_bytes=usable * 9 // 10)
        return with_llama(card, cpu(ram, _speeds("CPU")), device) if has_llama else card


def _stored(weights: int, bits: float = 4.5) -> TensorBytes:
    return TensorBytes(int(weights * bits / 8))


def _layer(
    dense: int,
    kv_elements: int,
    pair_flops: int,
    moe: tuple[int, int, int] = (0, 0, 0),
    bits: tuple[float, float] = (4.5, 4.5),
) -> LayerCard:
    """`moe` is the number of experts, of those for a token, and of each one's weights. `bits`: of `dense` weights and of experts."""
    experts, used, weights = moe
    expert = _stored(weights, bits[1])
    return LayerCard(
        TensorBytes(_stored(dense, bits[0]).packed_bytes + experts * expert.packed_bytes),
        kv_elements,
        flops_per_token=2 * (dense + used * weights),
        attention_flops_per_pair=pair_flops,
        experts=experts,
        experts_per_token=used,
        expert=expert,
    )


def _model(layers: Sequence[LayerCard], hidden: int, vocabulary: int, heads: int, inner: int, **more: Any) -> ModelCard:
    card = replace(
        model_card((0,) * len(layers)),
        layers=tuple(layers),
        embedding=_stored(vocabulary * hidden),
        head=_stored(vocabulary * hidden),
        hidden_size=hidden,
        vocab_size=vocabulary,
        attention_heads=heads,
        intermediate_size=inner,
        activation_elements_per_token=hidden,
        weight_kind="q4g64",
    )
    return replace(card, **more)


def _qwen(
    count: int, hidden: int, heads: int, kv_heads: int, value_heads: int, inner: int, experts: int = 0
) -> ModelCard:
    mlp, channels = 3 * hidden * inner, 4096 + 128 * value_heads
    moe = (experts, 8, mlp) if experts else (0, 0, 0)
    linear = replace(
        _layer(hidden * (channels + 256 * value_heads) + mlp, 0, 0, moe),
        convolution_channels=channels,
        state_elements=value_heads * 128 * 128 + 3 * channels,
        recurrence="delta",
        state_heads=value_heads,
    )
    full = _layer(hidden * 256 * (3 * heads + 2 * kv_heads) + mlp, 512 * kv_heads, 1024 * heads, moe)
    layers = [linear, linear, linear, full] * (count // 4)
    return _model(layers, hidden, 248_320, heads, inner * (moe[1] + 1), max_context_tokens=262_144)


def _gpt_oss() -> ModelCard:
    layer = _layer(2880 * 9216, 1024, 16_384, (128, 4, 3 * 2880**2), (8.5, 4.25))
    layers = [replace(layer, kv_tokens_limit=128), layer] * 18
    return as_gguf(_model(layers, 2880, 201_088, 64, 4 * 2880, weight_kind="q4_k"), (LLAMA_ENGINE,))


def _deepseek() -> ModelCard:
    """Its compressed, sparse attention is averaged over the layers, and its windows count as a state."""
    layer = _layer(140_000_000, 82, 2560, (256, 6, 3 * 4096 * 2048), (4.5, 4.25))
    card = _model([replace(layer, state_elements=100_000, recurrence="none")] * 43, 4096, 129_280, 64, 7 * 2048)
    return replace(card, activation_elements_per_token=4 * 4096, extra="vlm", has_own_caches=True)


_LLAMA = _model([_layer(8192 * (18_432 + 3 * 28_672), 2048, 32_768)] * 80, 8192, 128_256, 64, 28_672)
HOUSEHOLDS = {
    "Qwen3.6-35B-A3B": (
        [HouseholdMachine("M4 Pro", 24), HouseholdMachine("M4", 16)],
        _qwen(40, 2048, 16, 2, 32, 512, 256),
    ),
    "gpt-oss-120b": (
        [HouseholdMachine("M4 Max, 32 cores", 36), HouseholdMachine("RTX 3060", 64, is_mac=False)],
        _gpt_oss(),
    ),
    "DeepSeek-V4-Flash": ([HouseholdMachine("M4 Max", 128)] * 2, _deepseek()),
    "Qwen3.6-27B": ([HouseholdMachine("M5", 16)] * 3, _qwen(64, 5120, 24, 4, 48, 17_408)),
    "Llama-70B": ([HouseholdMachine("M4 Max, 32 cores", 36), *[HouseholdMachine("M5 Pro", 24)] * 2], _LLAMA),
}
"""The machines and the card, by the model's name."""


class Household(TimedMesh):
    """One of `HOUSEHOLDS`, with the conversation of a coding agent."""

    def __init__(self, name: str, lan: SimLan = HOME_WIFI, **settings: Any) -> None:
        self._machines, model = HOUSEHOLDS[name]
        super().__init__([SimLaptop()] * len(self._machines), lan, model, **settings)
        self.workload, self.fetches_batches = Workload(), True
        self.fabric.seat_seconds, self.fabric.cache_sizes = self._seat_seconds, self.cache_sizes
        self.placements: list[Placement] = []
        """Those that have run steps, in this order."""
        self.decoded_at: list[float] = []
        """When stages began their decode steps."""
        self.conversation: list[int] = []
        self._turns: list[int] = []
        self._cards: dict[NodeId, NodeCard] = {}
        self._stages: dict[tuple[str, int, range], StageSpeed] = {}

    async def turn(self, new_tokens: int, output_tokens: int) -> TimedResponse:
        """Continue the conversation. Its first turn is nearly all system prompt."""
        self.conversation += self.text(new_tokens)
        self._turns.append(len(self.conversation) - 3)
        outline = PromptOutline(self._turns[0] - 200, self._turns[0], tuple(self._turns[-16:]))
        response = await self.respond(self.conversation, output_tokens, outline=outline)
        self.conversation += [each.token_id for each in response.tokens]
        return response

    def moved_bytes(self) -> int:
        """The weights that have changed their node since the first placement."""
        owners = ([seat.node_id for seat in each.seats for _ in range(seat.layers)] for each in self.placements)
        moves = (zip(self.model.layers, *pair, strict=True) for pair in pairwise(owners))
        return sum(layer.weights.packed_bytes for move in moves for layer, old, new in move if old != new)

    def spare_bytes(self) -> int:
        """The weights that the nodes would store beside their own. Simulated nodes have all files."""
        cards = self.nodes[0].mesh.topology().nodes
        terms = self.model, cards, (), PREFILL_CHUNK_TOKENS
        spans = (span for card in cards for span in spare_layers(self.placements[-1], card.node_id, *terms))
        return sum(self.model.weight_bytes(*span, Arithmetic.AS_STORED) for span in spans)

    def _equipped(self, card: NodeCard) -> NodeCard:
        machine = self._machines[int(card.name.removeprefix("node"))]
        card = self._cards[card.node_id] = machine.equip(card, has_llama=bool(self.model.engines))
        return card

    def _seat_seconds(self, load: LoadSeat, layers: range, control: StepControl) -> float:
        if (key := (load.placement.placement_id, load.seat_index, layers)) not in self._stages:
            self._stages[key] = self._stage_speed(load, layers)
        stage = self._stages[key]
        assert stage.work is not None
        if control.cache and not layers.start and load.placement not in self.placements[-1:]:
            self.placements.append(load.placement)
            self._work = stage.work
        if control.samples:
            self.decoded_at.append(trio.current_time())
        tokens, context = sum(count for *_, count in control.rows), max(at + count / 2 for _, at, count in control.rows)
        return (decode_time if control.samples else prefill_time)(stage.work, stage, tokens, context).seconds

    def _stage_speed(self, load: LoadSeat, layers: range) -> StageSpeed:
        placement, seat = load.placement, load.placement.seats[load.seat_index]
        node, card = self._cards[seat.node_id], with_kv_format(self.model, placement.kv_format)
        if card.engines:
            assert len(layers) == seat.layers, "shared prefills on llama.cpp are not modelled"
            return offload_stage(node, self.model, placement, seat).speed
        work = model_work(card, node.main_device.arithmetic, placement.activations)
        return StageSpeed(layers.start, layers.stop, (node_rates(node, card).layers,), work=work)
