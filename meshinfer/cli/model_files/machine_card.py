"""Estimates this machine's node card (memory, devices, engines), so that commands can plan without an agent."""

from __future__ import annotations

import platform
from dataclasses import replace
from functools import partial
from pathlib import Path

from meshinfer.base.ids import NodeId
from meshinfer.cli.agents.agent_lookup import store_of
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.model_files.model_fit import THIS_MACHINE
from meshinfer.config import Settings
from meshinfer.models.formats.extras import installed_extras
from meshinfer.planning.devices.engines import offloading
from meshinfer.system.hardware import nvidia
from meshinfer.system.hardware.cpu import usable_cores
from meshinfer.system.hardware.gpu_drivers import largest_gpu_bytes
from meshinfer.system.hardware.memory import available_bytes, total_bytes
from meshinfer.system.host import gpu_api, has_symbol_interposition
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import (
    MAIN_POOL,
    RAM_POOL,
    EngineDevice,
    MemoryPool,
    cpu_device,
    listed,
    main_device,
)


def own_card(home: Path | None) -> NodeCard:
    """Estimate the node card that this machine's agent would publish.

    No engine is started, because that can take half a minute.
    """
    settings, extras = settings_of(home), installed_extras()
    engines, uses_gpus = settings.offered_engines(extras), nvidia.CPU not in settings.gpus
    has_gpu, total = gpu_api() == "metal" or (uses_gpus and bool(nvidia.cuda_build())), total_bytes()
    devices: list[EngineDevice] = []
    for engine in offloading(engines):
        from meshinfer.cli.engine.install import installed_backend  # noqa: PLC0415 - slow, and rarely needed

        devices.append(cpu_device(engine, total))
        # Assume a GPU, because a GPU build is installed only if it finds one.
        if uses_gpus and installed_backend() not in {None, "cpu"}:
            devices.append(EngineDevice("GPU", "", "", total, shares_ram=True, engine=engine))
    # Our CPU kernels keep weights in their stored format, but need symbol interposition.
    main = main_device("", Arithmetic.of(not has_gpu, has_symbol_interposition()), platform.system())
    card = NodeCard(
        node_id=NodeId(THIS_MACHINE),
        incarnation=0,
        version=0,
        name=THIS_MACHINE,
        agent_version="",
        addresses=(),
        api_url="",
        platform=platform.system(),
        cpu_cores=usable_cores(),
        memory_total_bytes=total,
        memory_usable_bytes=settings.memory_limit_bytes or int(available_bytes() * (1 - settings.memory_reserve)),
        memory_promised_bytes=0,
        runner_overhead_bytes=settings.runner_overhead_bytes,
        load=0.0,
        models=store_of(home).held(),
        engines=engines,
        extras=extras,
        fails_over_to_disk=settings.failover_to_disk,
        devices=listed([main, *devices]),
        expert_cache_bytes=settings.expert_cache_bytes,
        speculates=settings.speculative_decoding,
        uses_mtp=settings.mtp and settings.speculative_decoding,
        prefill_chunk_tokens=settings.prefill_chunk_tokens,
        idle_gpu_bytes=largest_gpu_bytes() if uses_gpus and not has_gpu else None,
    )
    return _with_vram(card, settings) if card.main_device.is_discrete or len(devices) > 1 else card


def _with_vram(card: NodeCard, settings: Settings) -> NodeCard:
    """Add the VRAM to a card that lists only RAM, treating all discrete GPUs as one device."""
    try:
        gpus = nvidia.choose_gpus(settings.gpus).used if card.main_device.is_discrete else nvidia.list_gpus()
    except nvidia.NoDriver:
        gpus = ()
    total, free = sum(gpu.total_bytes for gpu in gpus), sum(gpu.free_bytes for gpu in gpus)
    if not total and not card.main_device.is_discrete:
        total = free = card.idle_gpu_bytes or 0
    if not total:
        return card
    usable = min(int(free * (1 - settings.memory_reserve)), settings.memory_limit_bytes or total)
    if card.main_device.is_discrete:  # MLX runs on the GPU, so VRAM is the main memory pool
        cpu_pool, gpu_pool = RAM_POOL, MAIN_POOL
        further = MemoryPool(RAM_POOL, card.memory_total_bytes, card.memory_usable_bytes)
        card = replace(card, memory_total_bytes=total, memory_usable_bytes=usable, idle_ram_bytes=further.usable_bytes)
    else:
        cpu_pool, gpu_pool, further = MAIN_POOL, "GPU", MemoryPool("GPU", total, usable)
    on_gpu = partial(replace, memory_bytes=total, shares_ram=False, pool=gpu_pool)
    devices = [
        replace(each, pool=cpu_pool) if each.is_cpu else on_gpu(each)
        for engine in offloading(card.engines)
        for each in card.devices_of(engine)
    ]
    return replace(card, devices=listed([card.main_device, *devices]), pools=(further,) if devices else ())
