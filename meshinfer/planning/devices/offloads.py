"""Divides the layers of an offloaded seat among a node's GPUs, its RAM and its disk. Pure.

Every token reads all of a layer's attention, but only a few of its experts. So when memory is short, weights are moved
in this order:

    1. experts go from the GPUs to the RAM, starting with the first layer
    2. whole layers go from the GPUs to the CPU
    3. experts go from the RAM to the disk, if a user allows it
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence

from meshinfer.planning.capacity.offload_memory import OffloadNeeds, devices_for, ram_pool
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import MAIN_POOL, EngineDevice
from meshinfer.topology.placement import DeviceLayers, Offload


class Offloads:
    """Finds the ways to divide one model's layers among one node's GPUs, RAM and disk.

    Args:
        needs: the model's memory needs with the engine.
        node: the node's card, which gives its free memory.
        allows_disk: whether experts may stay on the disk.
        gpus: the node's GPUs, the fastest first. By default, in the order of its card.
    """

    def __init__(
        self,
        needs: OffloadNeeds,
        node: NodeCard,
        *,
        allows_disk: bool = False,
        gpus: Sequence[EngineDevice] | None = None,
    ) -> None:
        devices = devices_for(node, needs.card, needs.engine)
        self._needs = needs
        self._gpus = tuple(each for each in devices if not each.is_cpu) if gpus is None else tuple(gpus)
        self._ram = ram_pool(node, needs.engine)
        self._allows_disk = allows_disk and self._ram is not None and bool(needs.experts[-1])
        self._free = Counter[str]({pool: node.free_bytes(pool) for pool in (MAIN_POOL, *(d.pool for d in devices))})
        self.free_bytes = self._free.total()
        """The node's free memory, summed over all its pools."""
        self._free[MAIN_POOL] -= node.runner_overhead_bytes

    def fitting(self, start: int, end: int) -> Iterator[Offload]:
        """Yield the device assignments that fit, from all GPUs down to none. The disk is only a last resort."""
        found: set[Offload] = set()
        for uses_disk in (False, True) if self._allows_disk else (False,):
            for count in range(len(self._gpus), -1, -1):
                offload, fits = self._filled(start, end, self._gpus[:count], uses_disk=uses_disk)
                if fits and offload not in found:
                    found.add(offload)
                    yield offload
            if found:
                return

    def fits(self, start: int, end: int) -> bool:
        return any(True for _ in self.fitting(start, end))

    def fullest(self, start: int, end: int) -> Offload:
        """The assignment of layers to devices that needs the least RAM, whether or not it fits."""
        offload, _ = self._filled(start, end, self._gpus, uses_disk=self._allows_disk)
        if self._ram is None and self._gpus and offload.gpu_layers < end - start:
            return Offload((DeviceLayers(self._gpus[0].device_id, end - start),))
        return offload

    def _filled(self, start: int, end: int, gpus: Sequence[EngineDevice], *, uses_disk: bool) -> tuple[Offload, bool]:
        """Put as many layers as possible on `gpus`. Return that assignment, and whether the seat then fits."""
        needs, layers, ram = self._needs, end - start, self._ram
        free = dict(self._free)
        anyway = needs.in_ram_anyway(start, end).total
        if ram is not None:
            free[ram] -= anyway + (needs.page_cache_bytes if uses_disk else 0)
        shares, left = self._on_gpus(start, end, gpus, free, 0, has_cpu_work=False)
        offload = Offload(shares)
        if offload.gpu_layers == layers or ram is None:
            return offload, offload.gpu_layers == layers and min(left.values()) >= 0

        def holds_all(moved: int) -> bool:
            return sum(each.layers for each in self._on_gpus(start, end, gpus, free, moved)[0]) == layers

        has_experts = needs.experts[end] > needs.experts[start]
        moved = bisect_left(range(layers), True, key=holds_all) if gpus and has_experts else 0
        shares, left = self._on_gpus(start, end, gpus, free, moved)
        cpu_layers = layers - sum(each.layers for each in shares)
        offload = Offload(shares, moved if moved > cpu_layers else 0)
        left[ram] -= needs.on_cpu(start, end, offload).total - anyway
        if uses_disk and left[ram] < 0:
            most = start + max(moved, cpu_layers)
            on_disk = bisect_left(needs.experts, needs.experts[start] - left[ram], start, most)
            left[ram] += needs.experts[on_disk] - needs.experts[start]
            offload = Offload(shares, offload.cpu_expert_layers, on_disk - start)
        return offload, min(left.values()) >= 0

    def _on_gpus(
        self,
        start: int,
        end: int,
        gpus: Sequence[EngineDevice],
        free: dict[str, int],
        moved: int,
        *,
        has_cpu_work: bool = True,
    ) -> tuple[tuple[DeviceLayers, ...], dict[str, int]]:
        """Fill the GPUs backwards from the seat's last layer, without the experts of its first `moved` layers.

        Returns each GPU's number of layers, in model order, and the memory that is left in each pool.
        """
        needs, left, last = self._needs, dict(free), end
        shares: list[DeviceLayers] = []
        for gpu in gpus:
            beside = needs.beside_gpu_layers(start, end, gpu, is_last=last == end, has_cpu_work=has_cpu_work).total
            room, kept = min(left[gpu.pool], gpu.memory_bytes) - beside, min(last, start + moved)
            first = bisect_left(needs.whole, needs.whole[last] - room, kept, last)
            size = needs.whole[last] - needs.whole[first]
            if first == kept:
                sums = needs.without_experts
                first = bisect_left(sums, sums[kept] - (room - size), start, kept)
                size += sums[kept] - sums[first]
            if first == start < last:
                size += (placeholders := needs.placeholder_bytes(start, end)[0])
                if size > room:
                    sums, first = needs.without_experts if moved else needs.whole, start + 1
                    size -= placeholders + sums[first] - sums[start]
            if first < last:
                shares.insert(0, DeviceLayers(gpu.device_id, last - first))
                left[gpu.pool] -= beside + size
                last = first
        return tuple(shares), left
