"""Cards of typical machines with both engines, and of large GGUF models. Their speeds are plausible, not measured."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from meshinfer.base.units import GIB, MIB
from meshinfer.extras.simulator.cards import card_with, model_card, node_card
from meshinfer.node.this_node import ThisNode
from meshinfer.planning.capacity.offload_memory import host_cache_bytes
from meshinfer.planning.model_card import EngineCard, LayerCard, ModelCard, TensorBytes
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE, EngineDevice, MemoryPool, ModelFault
from meshinfer.topology.engines import DEFAULT_ENGINE, LLAMA_ENGINE, profile_of
from meshinfer.topology.speed import KindSpeed, NodeSpeed

KIND = "q4_k"
LLAMA_ALONE, BOTH = (LLAMA_ENGINE,), (DEFAULT_ENGINE, LLAMA_ENGINE)
_BYTES_PER_WEIGHT = 4.5 / 8


def speeds(stream_gb: float, gflops: float, kind: str = KIND) -> tuple[KindSpeed, ...]:
    """Those of a device that reads this many GB of weights per second."""
    flops = gflops * 1e9
    return (KindSpeed(kind, NodeSpeed(stream_gb * 1e9, flops, 3e-4, 2e-4, 3e-5, attention_flops_per_second=flops)),)


def cpu(ram_bytes: int, measured: tuple[KindSpeed, ...] = ()) -> EngineDevice:
    return EngineDevice(CPU_DEVICE, "CPU", "CPU", ram_bytes, shares_ram=True, speeds=measured, engine="llama")


def with_llama(node: NodeCard, *devices: EngineDevice) -> NodeCard:
    """The node with llama.cpp on these devices. Nine tenths of a discrete GPU are usable."""
    own = (each for each in devices if not each.shares_ram)
    pools = tuple(MemoryPool(each.pool, each.memory_bytes, each.memory_bytes * 9 // 10) for each in own)
    return replace(node, engines=(DEFAULT_ENGINE, LLAMA_ENGINE), extras=(LLAMA_ENGINE,), pools=pools).with_devices(
        "llama", devices
    )


def gpu(index: int, memory_bytes: int, measured: tuple[KindSpeed, ...] = (), name: str = "Radeon") -> EngineDevice:
    """A discrete GPU."""
    device_id = f"Vulkan{index}"
    return EngineDevice(
        device_id, name, "Vulkan", memory_bytes, shares_ram=False, pool=device_id, speeds=measured, engine="llama"
    )


def _machine(name: str, usable_bytes: int, **more: Any) -> NodeCard:
    return node_card(name, usable_bytes, runner_overhead_bytes=100 * MIB, **more)


def macbook(name: str = "macbook") -> NodeCard:
    """24 GB. Both engines are equally fast on its GPU."""
    node = _machine(name, 14 * GIB, accelerator="Apple M3", platform="Darwin", speeds=speeds(90, 3000, "q4g32"))
    metal = EngineDevice(
        "MTL0", "Apple M3", "Metal", 16 * GIB, shares_ram=True, speeds=speeds(90, 3000), engine="llama"
    )
    return with_llama(node, cpu(24 * GIB, speeds(55, 300)), metal)


def gaming_pc(name: str = "pc") -> NodeCard:
    """12 GB of VRAM, which only llama.cpp can use, and 32 GB of RAM."""
    kernels = {"computes_float32": True, "keeps_weights": True, "accelerator": "CPU"}
    node = _machine(name, 27 * GIB, speeds=speeds(38, 400), **kernels)
    return with_llama(node, cpu(32 * GIB, speeds(40, 400)), gpu(0, 12 * GIB, speeds(350, 12_000)))


def old_laptop(name: str = "laptop") -> NodeCard:
    """8 GB, and MLX without the CPU kernels."""
    node = _machine(name, 5 * GIB, computes_float32=True, accelerator="CPU", speeds=speeds(1.2, 8, "q4g32"))
    return with_llama(node, cpu(8 * GIB, speeds(11, 70)))


def windows_laptop(name: str = "win") -> NodeCard:
    """16 GB. MLX has no CPU kernels there, and computes in one thread."""
    slow = {"computes_float32": True, "accelerator": "CPU", "speeds": speeds(0.4, 2, "q4g64")}
    return with_llama(_machine(name, 11 * GIB, platform="Windows AMD64", **slow), cpu(16 * GIB, speeds(25, 200)))


def without_llama(node: NodeCard) -> NodeCard:
    """The node before `meshinfer engine install`."""
    return replace(node, engines=(DEFAULT_ENGINE,), extras=(), pools=()).with_devices("llama", ())


def unmeasured(node: NodeCard) -> NodeCard:
    """The node right after its first start."""
    return node.with_each_device(lambda each: replace(each, speeds=()))


def announce_main(this_node: ThisNode, **changes: Any) -> None:
    """Change a running node's main device, with the arguments of `card_with`."""
    this_node.announce(devices=card_with(this_node.own_card(), **changes).devices)


def with_fault(node: NodeCard, device_id: str, model_digest: str) -> NodeCard:
    """The node after that GPU has computed the model wrongly."""
    faults = (ModelFault(model_digest),)
    return node.with_each_device(lambda each: replace(each, faults=faults) if each.device_id == device_id else each)


def with_mixed_engines(node: NodeCard) -> NodeCard:
    """By the number in its name, in turn: MLX alone, llama.cpp on the CPU, and llama.cpp on a GPU and the CPU.

    Each holds as many layers of 8 MiB as a node with MLX and 30 MiB does.
    """
    kind, beside = int(node.name.removeprefix("node")) % 3, host_cache_bytes(0)
    if kind == 0:
        return node
    devices = (
        (cpu(GIB), gpu(0, (profile_of(LLAMA_ENGINE).gpu_context_bytes + 22 * MIB) * 10 // 9))
        if kind == 2
        else (cpu(GIB),)
    )
    ram = beside + (14 if kind == 2 else 30) * MIB
    return replace(with_llama(node, *devices), engines=(LLAMA_ENGINE,), memory_usable_bytes=ram)


def as_gguf(card: ModelCard, engines: tuple[str, ...] = (DEFAULT_ENGINE, LLAMA_ENGINE)) -> ModelCard:
    """The model as a GGUF file that these engines run, also together."""
    return replace(
        card,
        engines=tuple(EngineCard(engine, card.cut_points) for engine in engines),
        mixes_engines=len(engines) > 1,
        extra="" if DEFAULT_ENGINE in engines else LLAMA_ENGINE,
    )


def gguf_model(
    layers: int,
    hidden: int,
    inner: int,
    *,
    experts: int = 0,
    used: int = 0,
    engines: tuple[str, ...] = (DEFAULT_ENGINE, LLAMA_ENGINE),
) -> ModelCard:
    """A model in Q4_K that `engines` can cut anywhere. With `experts`, each of them has the width `inner`, and a token `used`."""

    def stored(weights: int) -> TensorBytes:
        return TensorBytes(int(weights * _BYTES_PER_WEIGHT))

    vocabulary, kv_width = 128_000, 1024
    attention, mlp = 2 * hidden * (hidden + kv_width), 3 * hidden * inner
    layer = LayerCard(
        weights=stored(attention + max(1, experts) * mlp),
        kv_elements_per_token=2 * kv_width,
        flops_per_token=2 * (attention + max(1, used) * mlp),
        attention_flops_per_pair=4 * hidden,
        experts=experts,
        experts_per_token=used,
        expert=stored(mlp if experts else 0),
    )
    card = replace(
        model_card((0,) * layers),
        layers=(layer,) * layers,
        hidden_size=hidden,
        vocab_size=vocabulary,
        embedding=stored(vocabulary * hidden),
        head=stored(vocabulary * hidden),
        activation_elements_per_token=hidden,
        intermediate_size=max(1, used) * inner,
        attention_heads=hidden // 128,
        weight_kind=KIND,
    )
    return as_gguf(card, engines)
