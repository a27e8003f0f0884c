"""Memory that a seat of an offloading engine needs on each device and in each pool (`topology.devices`).

    each device   its layers' weights as stored, their KV caches and states, a compute buffer, and any expert cache
    last device   also the LM head and its logits, and the draft model, MTP head and vision encoder
    the RAM       also the embedding, experts that the CPU computes, snapshots, replay logs and parked conversations

The engine allocates all of it when it loads the layers. The buffers are modelled on llama.cpp's, and sized by the
engine's profile. The planner tries thousands of offloads, so layer sizes are
stored as prefix sums, which give any range's size in constant time.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from meshinfer.base.units import MIB
from meshinfer.planning.model_card import (
    CACHE_BLOCK_TOKENS,
    MTP_SESSIONS,
    MTP_SHARED_WINDOW_TOKENS,
    MTP_WINDOW_TOKENS,
    RECORDED_TOKENS,
    STATE_ELEMENT_BYTES,
    EmbedderCard,
    LayerCard,
    ModelCard,
    TensorBytes,
    without_mtp,
)
from meshinfer.planning.plan import PoolMemory, SeatMemory
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import CPU_DEVICE, MAIN_POOL, EngineDevice, cpu_device
from meshinfer.topology.engines import profile_of
from meshinfer.topology.kv_format import GROUP, KvFormat, stored_bytes_per_element
from meshinfer.topology.placement import Offload

ARITHMETIC = Arithmetic.FLOAT32_OVER_STORED
"""On every device, an offloading engine keeps weights as they are in the file, and its activations are float32."""
MTP_TOKENS = MTP_WINDOW_TOKENS + (MTP_SESSIONS - 1) * MTP_SHARED_WINDOW_TOKENS
"""The windows of all sessions together."""
MTP_CHUNK_TOKENS = 128
"""Chunk size with which an MTP head fills its KV cache. A larger chunk would need a larger compute buffer."""
_FLOAT_BYTES = 4


def host_cache_bytes(pool_bytes: int) -> int:
    """RAM to reserve for replay logs and idle conversations' saved KV caches, given the KV pool's size."""
    return max(32 * MIB, pool_bytes // 8)


def known_devices(node: NodeCard, engine: str) -> tuple[EngineDevice, ...]:
    """An engine's devices on the node, or only the CPU if it has not listed them yet."""
    return node.devices_of(engine) or (cpu_device(engine, node.memory_total_bytes),)


def devices_for(node: NodeCard, card: ModelCard, engine: str) -> tuple[EngineDevice, ...]:
    """An engine's devices on the node, without the GPUs that compute this model wrongly."""
    return tuple(each for each in known_devices(node, engine) if not each.avoids(card.digest))


def ram_pool(node: NodeCard, engine: str) -> str | None:
    """The memory pool of the node's CPU. None if the engine does not use it, as on the node of an additional GPU."""
    return next((each.pool for each in known_devices(node, engine) if each.is_cpu), None)


def offload_kv_format(card: ModelCard, wanted: KvFormat) -> KvFormat:
    """The KV cache format that llama.cpp uses when `wanted` is requested.

    8 bits need a head size that is a multiple of the quantisation group, and flash attention, which llama.cpp lacks for
    Grok.
    """
    pair = 4 * GROUP * max(1, card.attention_heads)
    has_odd_heads = any(layer.attention_flops_per_pair % pair for layer in card.layers)
    return "f16" if wanted == "q8" and (has_odd_heads or card.model_type == "grok") else wanted


@dataclass(frozen=True, slots=True)
class DeviceBytes:
    """The bytes that a seat holds on one device, in the categories of `SeatMemory`."""

    weights: int = 0
    cache: int = 0
    activations: int = 0
    overhead: int = 0

    @property
    def total(self) -> int:
        return self.weights + self.cache + self.activations + self.overhead


class OffloadNeeds:
    """The memory that an offloading engine needs for any layer range of a model, at a fixed KV pool size."""

    def __init__(
        self,
        engine: str,
        card: ModelCard,
        context_tokens: int,
        concurrency: int,
        prefill_chunk_tokens: int,
        kv_format: KvFormat,
        snapshots: int = 0,
    ) -> None:
        self.engine, self.card = engine, card
        self._profile = profile_of(engine)
        self.kv_format: KvFormat = offload_kv_format(card, kv_format)
        self._snapshots, self._chunk = snapshots, card.step_tokens(prefill_chunk_tokens)
        support = card.on_engine(engine)
        # For some models, llama.cpp allocates a full-size KV cache per sequence. These models run one session at a
        # time.
        self._slots = 1 if support and support.cache_per_sequence else concurrency
        self._pool_tokens = _padded(context_tokens * concurrency)
        sizes = {layer: self._sizes(layer) for layer in dict.fromkeys(card.layers)}
        dense, self.experts, self._kv, self._states, self._snapshot = (
            _prefix_sums(column) for column in zip(*map(sizes.__getitem__, card.layers), strict=True)
        )
        self._dense, self._every_stage, self._embedding = dense, _stored(card.every_stage), _stored(card.embedding)
        listed = support.placeholders[: card.layer_count] if support else ()
        known = [[index for index in each if index < card.layer_count] for each in listed]
        self._placeholders = [
            (
                sum(self._cache(index, index + 1) for index in each),
                sum(self._snapshot[at + 1] - self._snapshot[at] for at in each),
            )
            for each in known
        ]
        """The (cache, snapshot) bytes that a stage must allocate for layers of other stages.

        The list is indexed by the stage's first layer. See `EngineCard.placeholders`.
        """
        self.without_experts = tuple(map(sum, zip(dense, self._kv, self._states, strict=True)))
        """Prefix sums of the bytes that the layers take on their device, excluding experts."""
        self.whole = tuple(map(sum, zip(self.without_experts, self.experts, strict=True)))
        """Prefix sums of the bytes that the layers take on their device, including experts."""
        self.page_cache_bytes = max(each[1] for each in sizes.values())
        """RAM for the largest layer's experts, because experts on disk pass through RAM one layer at a time."""
        self._staging = max(each[0] + each[1] for each in sizes.values()) // 2
        self._logits = max(concurrency + 1, RECORDED_TOKENS) * card.vocab_size * _FLOAT_BYTES
        self._compute = self._compute_bytes(sizes, max(self._chunk, RECORDED_TOKENS), self._pool_tokens)
        self._f16_layer = max(2 * layer.kv_elements_per_token * self._cells(layer) for layer in sizes)
        self._mtp, self._mtp_host_bytes = DeviceBytes(), 0
        """The MTP head's memory on the last stage's last device, and in that stage's RAM (excluding the embedding)."""
        if support and (head := support.mtp):
            cells = MTP_TOKENS + CACHE_BLOCK_TOKENS
            compute = (
                self._compute_bytes(sizes, MTP_CHUNK_TOKENS, cells) + 2 * MTP_SESSIONS * card.vocab_size * _FLOAT_BYTES
            )
            self._mtp = DeviceBytes(_stored(head.weights), 2 * head.kv_elements_per_token * cells, compute)
            # The RAM holds the hidden states of the MTP windows, and three copies of one step's hidden states.
            self._mtp_host_bytes = (MTP_TOKENS + 3 * self._chunk) * head.streams * card.hidden_size * _FLOAT_BYTES
        self._first = DeviceBytes()
        """Memory for the draft model and vision encoder. Only the first stage holds them, on its last device."""
        if (draft := card.draft) is not None:
            tokens = min(context_tokens, draft.max_context_tokens or context_tokens)
            needs = OffloadNeeds(
                engine, replace(without_mtp(draft), vision=None), tokens, 1, prefill_chunk_tokens, kv_format
            )
            self._first = needs.on_cpu(0, draft.layer_count, Offload())
        if (vision := card.vision) is not None:
            weights, activations = self._first.weights + _stored(vision.weights), self._first.activations
            self._first = replace(self._first, weights=weights, activations=activations + vision.working_bytes)

    def _sizes(self, layer: LayerCard) -> tuple[int, int, int, int, int]:
        """Bytes of a layer's (weights without experts, experts, KV cache, states, snapshot)."""
        weights, experts = _stored(layer.weights), layer.experts * _stored(layer.expert)
        experts = experts if experts <= weights else 0
        token = layer.kv_elements_per_token * stored_bytes_per_element(self.kv_format, _FLOAT_BYTES)
        window, tokens = min(layer.kv_tokens_limit, self._pool_tokens), self._cells(layer)
        state = layer.state_elements * STATE_ELEMENT_BYTES
        kv, snapshot = math.ceil(token * tokens), math.ceil(token * window) + state
        if self.card.model_type in self._profile.rolling_back:
            # The record of draft tokens has a convolution's input and output, and up to as much more.
            kv += RECORDED_TOKENS * 3 * layer.convolution_channels * _FLOAT_BYTES
        return weights - experts, experts, kv, (self._slots + 1) * state, snapshot

    def _cells(self, layer: LayerCard) -> int:
        """The tokens for which a layer's KV cache has room."""
        window = layer.kv_tokens_limit or self._pool_tokens
        return min(self._pool_tokens, _padded(window * (self._slots + 1) + self._chunk))

    def _compute_bytes(self, layers: Iterable[LayerCard], chunk: int, pool_tokens: int) -> int:
        """Size of a device's compute buffer for a prefill chunk: the widest layer's arrays and the attention mask."""
        card = self.card
        inner = card.intermediate_size or 4 * card.hidden_size
        widest = max(
            max(3 * inner + 2 * layer.experts_per_token * card.hidden_size, 8 * layer.convolution_channels)
            for layer in layers
        )
        carried = card.activation_elements_per_token or card.hidden_size
        # Flash attention does not support float32. Without it, the attention scores of all heads are in memory.
        pair = _FLOAT_BYTES * (1 + card.attention_heads) if self.kv_format == "f32" else 2
        return chunk * (_FLOAT_BYTES * (6 * carried + widest) + pair * pool_tokens)

    def _has_embedding(self, start: int, end: int) -> bool:
        card = self.card
        is_read_last = self._mtp.weights > 0 or (card.tied_embeddings and card.model_type in self._profile.always_tied)
        return start == 0 or (end == card.layer_count and is_read_last)

    def _ends(self, start: int, end: int, *, has_embedding: bool) -> DeviceBytes:
        """The bytes that the seat's last device holds besides its layers.

        With `has_embedding`, a tied LM head reuses the embedding on that device and needs no copy.
        """
        card, first = self.card, self._first if start == 0 else DeviceBytes()
        if end < card.layer_count:
            return first
        tied = _stored(card.embedding) if card.tied_embeddings and not has_embedding else 0
        weights = first.weights + _stored(card.head) + tied + self._mtp.weights
        activations = first.activations + self._logits + self._mtp.activations
        return DeviceBytes(weights, first.cache + self._mtp.cache, activations, first.overhead)

    def placeholder_bytes(self, start: int, end: int) -> tuple[int, int]:
        """Bytes of (caches, snapshot) that the seat's first device allocates for layers of other stages."""
        is_part = 0 < end - start < self.card.layer_count
        return self._placeholders[start] if is_part and start < len(self._placeholders) else (0, 0)

    def beside_gpu_layers(
        self, start: int, end: int, gpu: EngineDevice, *, is_last: bool, has_cpu_work: bool
    ) -> DeviceBytes:
        """The memory that a seat with layers `[start, end)` needs on a GPU, excluding the layers themselves.

        With `has_cpu_work` this includes a staging buffer, because llama.cpp copies the CPU's weights to a GPU during
        prefill.
        """
        ends = self._ends(start, end, has_embedding=False) if is_last else DeviceBytes()
        activations = ends.activations + self._compute + (self._staging if has_cpu_work else 0)
        activations += self._f16_layer if (gpu.backend, self.kv_format) in self._profile.attends_in_f16 else 0
        # For the node's primary GPU, the driver's context is already counted in the runner's overhead.
        context = 0 if gpu.shares_ram or gpu.pool == MAIN_POOL else self._profile.gpu_context_bytes
        return DeviceBytes(ends.weights, ends.cache, activations, context)

    def in_ram_anyway(self, start: int, end: int) -> DeviceBytes:
        """The RAM that the seat needs regardless of which devices hold its layers."""
        card = self.card
        weights = self._every_stage + (self._embedding if self._has_embedding(start, end) else 0)
        cache = host_cache_bytes(self._kv[end] - self._kv[start]) + self._snapshot_bytes(start, end)
        cache += self._mtp_host_bytes if end == card.layer_count else 0
        logits = 1 if start == 0 else self._profile.last_stage_logits if end == card.layer_count else 0
        return DeviceBytes(weights, cache, self._compute + logits * self._logits)

    def on_cpu(self, start: int, end: int, offload: Offload) -> DeviceBytes:
        """The seat's total RAM use, excluding the runner's overhead and layers on GPUs that share the RAM."""
        cpu_end, on_disk = end - offload.gpu_layers, start + offload.disk_expert_layers
        experts = self.experts[max(cpu_end, start + offload.cpu_expert_layers, on_disk)] - self.experts[on_disk]
        base = self.in_ram_anyway(start, end)
        is_shared = self._has_embedding(start, end) and self.card.head_kind not in self._profile.repacked_kinds
        ends = DeviceBytes() if offload.gpus else self._ends(start, end, has_embedding=is_shared)
        passing = self.page_cache_bytes if offload.disk_expert_layers else 0
        placeholders = self.placeholder_bytes(start, end)[0] if cpu_end > start else 0
        return DeviceBytes(
            base.weights + ends.weights + self._dense[cpu_end] - self._dense[start] + experts + passing,
            base.cache + ends.cache + self._cache(start, cpu_end) + placeholders,
            base.activations + ends.activations,
        )

    def by_device(
        self, start: int, end: int, offload: Offload, node: NodeCard
    ) -> list[tuple[EngineDevice, DeviceBytes]]:
        """Return the seat's memory use on each device.

        If `offload` lists a device that the node lacks, that device is treated as having no memory.
        """
        devices = {each.device_id: each for each in known_devices(node, self.engine)}

        def device(device_id: str) -> EngineDevice:
            return devices.get(device_id) or EngineDevice(
                device_id, device_id, "", 0, False, device_id, engine=self.engine
            )

        if self.card.embedder:
            gpus = [device(each.device_id) for each in offload.gpus[:1]]
            return self._embedder_by_device(self.card.embedder, devices.get(CPU_DEVICE), gpus)
        first, kept = end - offload.gpu_layers, start + max(offload.cpu_expert_layers, offload.disk_expert_layers)
        has_cpu_work = max(first, kept) > start
        found = (
            [(device(CPU_DEVICE), self.on_cpu(start, end, offload))] if has_cpu_work or CPU_DEVICE in devices else []
        )
        for each in offload.gpus:
            gpu, last = device(each.device_id), first + each.layers
            more = self.beside_gpu_layers(start, end, gpu, is_last=last == end, has_cpu_work=has_cpu_work)
            experts = self.experts[max(last, kept)] - self.experts[max(first, kept)] + offload.expert_cache_bytes
            weights = more.weights + self._dense[last] - self._dense[first] + experts
            cache = self._cache(first, last) + (self.placeholder_bytes(start, end)[0] if first == start else 0)
            found.append((gpu, replace(more, weights=weights, cache=more.cache + cache)))
            first = last
        return found

    def _embedder_by_device(
        self, embedder: EmbedderCard, cpu: EngineDevice | None, gpus: Sequence[EngineDevice]
    ) -> list[tuple[EngineDevice, DeviceBytes]]:
        """An embedding model's memory by device. It runs on one device, but its token embeddings stay in RAM."""
        card = self.card
        whole = DeviceBytes(card.weight_bytes(0, card.layer_count, ARITHMETIC), activations=embedder.working_bytes)
        if not gpus:
            return [(cpu or cpu_device(self.engine, 0, CPU_DEVICE), whole)]
        (gpu,), embedding = gpus, _stored(card.embedding)
        context = 0 if gpu.shares_ram or gpu.pool == MAIN_POOL else self._profile.gpu_context_bytes
        in_ram = [(cpu, DeviceBytes(embedding))] if cpu else []
        return [*in_ram, (gpu, replace(whole, weights=whole.weights - embedding, overhead=context))]

    def seat_memory(self, start: int, end: int, offload: Offload, node: NodeCard) -> SeatMemory:
        """The memory that a seat with layers `[start, end)` needs. See `memory.seat_memory`."""
        held = self.by_device(start, end, offload, node)
        needs = Counter[str]({MAIN_POOL: node.runner_overhead_bytes})
        for device, size in held:
            needs[device.pool] += size.total
        pools = [
            PoolMemory(pool, _pool_name(node, self.engine, pool), need, node.free_bytes(pool))
            for pool, need in needs.items()
        ]
        return SeatMemory(
            node_id=node.node_id,
            weight_bytes=sum(size.weights for _, size in held),
            cache_bytes=sum(size.cache for _, size in held),
            activation_bytes=sum(size.activations for _, size in held),
            overhead_bytes=sum(size.overhead for _, size in held) + node.runner_overhead_bytes,
            free_bytes=sum(each.free_bytes for each in pools),
            state_bytes=self._states[end] - self._states[start],
            snapshot_bytes=0 if ram_pool(node, self.engine) is None else self._snapshot_bytes(start, end),
            kv_format=self.kv_format,
            pools=tuple(pools),
            disk_bytes=self.experts[start + offload.disk_expert_layers] - self.experts[start],
        )

    def _cache(self, start: int, end: int) -> int:
        return self._kv[end] - self._kv[start] + self._states[end] - self._states[start]

    def _snapshot_bytes(self, start: int, end: int) -> int:
        return self._snapshots * (self._snapshot[end] - self._snapshot[start] + self.placeholder_bytes(start, end)[1])


def _pool_name(node: NodeCard, engine: str, pool: str) -> str:
    """The display name of a memory pool: `RAM`, or the name of its GPU."""
    device = next((each for each in known_devices(node, engine) if each.pool == pool), None)
    if device is None:
        return pool or node.main_device.name
    return "RAM" if device.shares_ram else device.name or device.device_id


def _stored(tensors: TensorBytes) -> int:
    return tensors.resident(ARITHMETIC)


def _padded(tokens: int) -> int:
    return -(-tokens // CACHE_BLOCK_TOKENS) * CACHE_BLOCK_TOKENS


def _prefix_sums(sizes: Iterable[int]) -> tuple[int, ...]:
    return tuple(accumulate(sizes, initial=0))
