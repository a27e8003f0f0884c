"""Compares the choice of a form with an exhaustive search, on seeded households of one to four machines.

    python -m tests.planning.files.regret [HOUSEHOLDS [FIRST_SEED]]

The choice sees the machines as their installers leave them. Both sides are then placed by the whole planner, on the devices and
speeds that the machines really have. The *regret* is the ratio of their times for a coding agent's turn.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from dataclasses import dataclass, replace
from itertools import combinations, permutations, product
from math import inf
from random import Random
from statistics import median

from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import card_with, node_card
from meshinfer.models.catalogue import CHOICES
from meshinfer.models.forms import chosen_form
from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP, pool_sizes
from meshinfer.planning.devices.engines import free_for
from meshinfer.planning.files.form_prices import SHORT_TURN, turn_seconds
from meshinfer.planning.files.model_form import ModelForm
from meshinfer.planning.planner import plan
from meshinfer.planning.workload import Constraints
from meshinfer.topology.card import HeldModel, NodeCard
from meshinfer.topology.devices import RAM_POOL, EngineDevice, MemoryPool
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link
from tests.tools.machine_cards import cpu, gpu, speeds, with_llama, without_llama

# ruff: noqa: T201 - it is also a command

MOST_REGRET = 1.15
WIFI = 5e-3, 3.7e7
LINKS = WIFI, WIFI, (2e-2, 8e6), (3e-4, 1.17e8), (2e-4, 2e9)
"""Round trips in seconds, and bytes per second."""
KINDS = "Mac", "Mac", "Mac", "Windows CPU", "Windows iGPU", "Windows GPU", "Windows CUDA", "Linux CPU", "Linux iGPU", "Linux GPU", "Linux CUDA"  # fmt: skip


def machine(name: str, kind: str, random: Random) -> tuple[NodeCard, NodeCard]:
    """A machine as its installer leaves it, and with llama.cpp."""
    system, _, device = kind.partition(" ")
    ram, cores = random.choice([8, 16, 16, 16, 24, 32, 32, 48, 64, 128]) * GIB, random.choice([4, 6, 8, 12])
    usable, vram = int(0.9 * (ram - random.uniform(2, 5) * GIB)), random.choice([6, 8, 12, 16, 24]) * GIB
    ram_gb, gflops = min(cores, 10) * random.uniform(3.5, 7), cores * random.uniform(25, 60)
    processor = cpu(ram, speeds(ram_gb, gflops))
    discrete = speeds(rate := random.uniform(200, 800), rate * random.uniform(40, 100))
    node = card_with(
        node_card(name, usable, uses_mtp=True),
        platform=system,
        addresses=(f"{name}:1",),
        memory_total_bytes=ram,
        cpu_cores=cores,
        runner_overhead_bytes=200 * MIB,
        prefill_chunk_tokens=512,
        disk_bytes_per_second=(disk := random.uniform(4e8, 2e9)),
        disk_read_bytes_per_second=2 * disk,
    )
    if system == "Mac":
        metal, limit = speeds(rate := random.choice([60, 95, 200, 380]), 30 * rate), ram * 2 // 3
        node = card_with(node, platform="Darwin", memory_usable_bytes=min(usable, limit * 9 // 10), speeds=metal)
        node = with_llama(
            node, processor, EngineDevice("MTL0", "", "Metal", limit, shares_ram=True, speeds=metal, engine="llama")
        )
    elif device == "CUDA":
        node = card_with(node, memory_total_bytes=vram, memory_usable_bytes=vram * 9 // 10, speeds=discrete)
        devices = (
            replace(processor, pool=RAM_POOL),
            EngineDevice("CUDA0", "", "CUDA", vram, False, speeds=discrete, engine="llama"),
        )
        node = replace(with_llama(node, *devices), pools=(MemoryPool(RAM_POOL, ram, usable),), idle_ram_bytes=usable)
    else:
        has_kernels = system == "Linux"
        mlx = processor.speeds if has_kernels else speeds(0.4, 2)
        integrated = speeds(ram_gb * random.uniform(0.9, 1.4), gflops * random.uniform(2, 6))
        gpus = {
            "GPU": [gpu(0, vram, discrete)],
            "iGPU": [EngineDevice("Vulkan0", "", "Vulkan", ram * 3 // 4, True, speeds=integrated, engine="llama")],
        }
        node = card_with(node, computes_float32=True, keeps_weights=has_kernels, speeds=mlx)
        node = with_llama(node, processor, *gpus.get(device, ()))
    return node if system == "Windows" or device.endswith("GPU") else without_llama(node), node


def connected(nodes: Collection[NodeCard], link: tuple[float, float] = WIFI) -> Topology:
    pairs, (rtt, rate) = permutations([node.node_id for node in nodes], 2), link
    return Topology.of(nodes, [Link(*pair, rtt, 0, rate, channel_rtt_seconds=rtt) for pair in pairs])


@dataclass(frozen=True)
class Case:
    """A household and the model that it wants."""

    machines: tuple[tuple[NodeCard, NodeCard], ...]
    link: tuple[float, float]
    alias: str

    @classmethod
    def of(cls, seed: int) -> Case:
        random = Random(seed)
        kinds = random.choices(KINDS, k=random.randint(1, 4))
        machines = tuple(machine(f"{kind}-{at}".replace(" ", "-"), kind, random) for at, kind in enumerate(kinds))
        room = sum(node.memory_usable_bytes + sum(it.usable_bytes for it in node.pools) for _, node in machines)
        # The choice is hardest where memory is tight, so such models are drawn more often.
        weights = [4 if 0.4 < forms[0].size_bytes / room < 1.5 else 1 for forms in CHOICES.values()]
        return cls(machines, random.choice(LINKS), random.choices(list(CHOICES), weights)[0])

    @property
    def mesh(self) -> Topology:
        return connected([node for node, _ in self.machines], self.link)

    def seconds(self, form: ModelForm, installers: Collection[str], tokens: int) -> float:
        """The time of a turn after a load for a context of `tokens`. Infinite if that load is refused."""
        card = replace(form.card, vision=None)
        nodes = [
            (replace(plain, extras=(*plain.extras, "vlm")) if card.extra == "vlm" else equipped)
            if plain.node_id in installers
            else plain
            for plain, equipped in self.machines
        ]
        mesh = connected(
            [replace(node, models=(HeldModel(card.model_id, card.digest, 0),)) for node in nodes], self.link
        )
        pools = pool_sizes(replace(SHORT_TURN, context_tokens=tokens), tokens, card.max_context_tokens)
        last_resorts = Constraints(), Constraints(kv_cache="auto"), Constraints(kv_cache="auto", disk_experts="now")
        if sum(free_for(node, card) for node in nodes) < card.least_weight_bytes:  # each refusal takes a second
            last_resorts = last_resorts[-1:]
        for constraints, workload in product(last_resorts, pools):
            if plans := plan(mesh, card, workload, constraints).plans:
                return turn_seconds(plans[0].placement, mesh, card)
        return inf

    def best_seconds(self, least_bits: float, tokens: int) -> float:
        """The least time of any form with these bits, with its extra installed on any set of machines."""
        times = [inf]
        for form in (each for each in CHOICES[self.alias] if each.bits >= least_bits):
            lacking = [node.node_id for node, _ in self.machines if form.useful_extra not in {"", *node.extras}]
            subsets = (each for count in range(len(lacking) + 1) for each in combinations(lacking, count))
            times += (self.seconds(form, each, tokens) for each in subsets)
        return min(times)

    def regret(self) -> float:
        """The default's regret, with its offer accepted. Infinite if it refuses what could run, or takes what cannot."""
        chosen = chosen_form(self.alias, self.mesh)
        if not chosen.node_ids:
            return 1.0 if self.best_seconds(0, CONTEXT_STEP) == inf else inf
        form = next(each for each in CHOICES[self.alias] if each.model_id == chosen.model_id)
        tokens = SHORT_TURN.context_tokens if chosen.context_tokens >= SHORT_TURN.context_tokens else CONTEXT_STEP
        seconds = self.seconds(form, (*chosen.needs_llama, *chosen.needs_vlm), tokens)
        return seconds / self.best_seconds(form.bits, tokens) if seconds < inf else inf


def main(count: int = 300, first_seed: int = 0) -> None:
    regrets = []
    for seed in range(first_seed, first_seed + count):
        regrets.append((case := Case.of(seed)).regret())
        if regrets[-1] > MOST_REGRET:
            print(f"seed {seed}: {regrets[-1]:.2f} for {case.alias} on {', '.join(case.mesh.by_id)}", flush=True)
    slower = sum(each > MOST_REGRET for each in regrets)
    print(
        f"{count} households: median regret {median(regrets):.2f}, largest {max(regrets):.2f}, {slower} above {MOST_REGRET}"
    )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
