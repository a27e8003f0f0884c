"""A placement: which node runs which layers of a model. Immutable and content-addressed.

The id of a placement is the digest of its content. So equal placements have equal ids on every node, also after one was
deleted and posted again, and a changed placement has another id.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, field, replace
from functools import cached_property
from typing import Annotated, Any, Final, Literal

import msgspec

from meshinfer.base.bounds import between, sized
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import NodeId, PlacementId, digest_hex
from meshinfer.base.wire_ids import EngineName, OptionalModelId, WireModelId, WireNodeId
from meshinfer.topology.activation_encoding import ActivationEncoding
from meshinfer.topology.devices import PoolBytes
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES, EngineProfile, profile_of
from meshinfer.topology.kv_format import DEFAULT_KV_FORMAT, KvFormat

PREFILL_CHUNK_TOKENS = 512
"""The default prefill chunk size, both for the planner and in `config.Settings`."""

Strategy = Literal["pipeline", "tensor", "hybrid"]
ChannelKind = Literal["libp2p", "mlx-ring", "mlx-jaccl"]
DIRECT: Final = "libp2p"
"""The channel kind for direct TLS connections between runners. It must stay "libp2p": placement ids hash this value."""
RING: Final = "mlx-ring"
"""MLX runs the all-reduce of a tensor group, over connections of its own between neighbouring ranks. Not encrypted."""
JACCL: Final = "mlx-jaccl"
"""MLX runs the all-reduce of a tensor group over RDMA, on Thunderbolt cables between Macs. Not encrypted."""

# An upper bound for input: 1024 layers is four times the deepest published model.
LayerIndex = Annotated[int, between(0, 1024)]
MAX_SEATS = 256


@dataclass(frozen=True, slots=True)
class DeviceLayers:
    """A number of consecutive layers on one GPU."""

    device_id: Annotated[str, sized(1, 64)]
    layers: Annotated[int, between(1, 1024)]


@dataclass(frozen=True, slots=True)
class Offload:
    """How a seat's weights are divided between its node's GPUs, RAM and disk.

    By default, all are in memory: on MLX's device, or on llama.cpp's CPU.

    An MLX seat's only option is to leave all its experts on disk. A llama.cpp seat divides its layers as follows:

    ```
    layers     | CPU     | gpus[0]          | gpus[1]         | the LM head is with the last layer, the embedding in RAM
    experts    | disk | RAM         | with their layers       |
               0      ^ disk_expert_layers
                                    ^ cpu_expert_layers
    ```
    """

    gpus: Annotated[tuple[DeviceLayers, ...], sized(0, 16)] = ()
    """The GPUs that run the seat's last layers, in order. The CPU runs the earlier layers."""
    cpu_expert_layers: LayerIndex = 0
    """The number of leading layers whose experts run on the CPU, even if a GPU runs the rest of those layers."""
    disk_expert_layers: LayerIndex = 0
    """The number of leading layers whose experts stay on disk. llama.cpp memory-maps them and runs them on the CPU."""
    expert_slots: Annotated[int, between(0, 65_536)] = 0
    """The number of experts that each layer caches in memory when MLX reads experts from disk.

    It must be at least the number of experts that one token uses.
    """
    expert_cache_bytes: Annotated[int, between(0, 2**53)] = 0
    """Size of llama.cpp's GPU cache for experts held in RAM (`planning.devices.expert_cache`). Single GPU only."""

    @property
    def gpu_layers(self) -> int:
        return sum(each.layers for each in self.gpus)

    def uses_only_gpus(self, layers: int) -> bool:
        """Whether llama.cpp computes all of a seat's `layers` on GPUs, with their experts."""
        return self.gpu_layers == layers and not (self.cpu_expert_layers or self.disk_expert_layers)

    def max_decode_rows(self, layers: int) -> int:
        """The largest decode batch for a llama.cpp seat with this many `layers`, or 0 for no limit (`_UPLOAD_ROWS`)."""
        return _UPLOAD_ROWS - 1 if self.gpus and not self.uses_only_gpus(layers) else 0


_UPLOAD_ROWS = 32
"""From this many tokens in a step, llama.cpp uploads the weights that a GPU seat keeps in RAM to the GPU.

The threshold is llama.cpp's `GGML_OP_OFFLOAD_MIN_BATCH`.

The upload pays off for a prefill chunk, but a decode step would wait for gigabytes to cross PCIe.
"""
_LATER_FIELDS = ("expert_slots", "expert_cache_bytes")
"""`Offload` fields that placement ids and JSON omit while they are 0, so that stored placements keep their ids."""


def _id_content(offload: Offload) -> tuple[object, ...]:
    return astuple(offload)[: None if offload.expert_cache_bytes else -1 if offload.expert_slots else -2]


NO_OFFLOAD: Final = Offload()
EXPERT_READ_BUFFERS: Final = 32
"""Number of scratch buffers, each for one expert, in a seat that reads experts from disk. All layers share them.

They hold experts that are being read or converted, or that a prefill chunk uses briefly. More buffers leave less memory
for caching experts (`Offload.expert_slots`).
"""


@dataclass(frozen=True, slots=True)
class Seat:
    """One node's part of a placement: layers `[start, end)`, and its rank in the stage's tensor group."""

    node_id: WireNodeId
    start: LayerIndex
    end: LayerIndex
    rank: Annotated[int, between(0, 63)] = 0
    ranks: Annotated[int, between(1, 64)] = 1
    engine: Annotated[str, sized(0, 32)] = ""
    """The seat's engine, or empty to use the placement's. Read it with `Placement.engine_of`."""
    offload: Offload = NO_OFFLOAD

    @property
    def layers(self) -> int:
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class AutoDraft:
    """A draft model or separate MTP head that was chosen automatically rather than by a user."""

    model_id: WireModelId
    is_head: bool = False
    pool_bytes: PoolBytes = ()
    """The memory that the draft model adds to its seat, for each pool.

    It is recorded here so that reserving memory, even in a failover, need not wait for the draft model's metadata.
    """

    def seat_in(self, placement: Placement) -> Seat:
        """The seat that runs this draft: the last stage for an MTP head, the first for a draft model."""
        return placement.leads[-1 if self.is_head else 0]


@dataclass(frozen=True, slots=True)
class Reservation:
    """What a load has asked for, before any fallback for lack of memory (`planning.capacity.reductions`)."""

    context_tokens: Annotated[int, between(1, 2**31 - 1)]
    concurrency: Annotated[int, between(1, 4096)]
    kv_cache: Literal["", KvFormat] = ""
    draft: OptionalModelId = ""
    disk_experts: bool = False
    """Whether a user explicitly placed experts on disk. If so, that is not treated as a fallback for lack of memory."""
    has_drafts: bool = field(default=False, compare=False)
    """Whether the model would have an MTP head or an automatic draft model if there were enough memory."""

    @property
    def pool_tokens(self) -> int:
        return self.context_tokens * self.concurrency


@dataclass(frozen=True)
class Placement:
    """The seats of a model, and the context length and number of sessions that they reserve memory for."""

    model_id: WireModelId
    model_digest: Annotated[str, sized(1, 128)]
    layer_count: LayerIndex
    strategy: Strategy
    channel: ChannelKind
    context_tokens: Annotated[int, between(1, 2**31 - 1)]
    """The context length reserved per concurrent session.

    The shared KV cache pool holds `concurrency` times as much.
    """
    concurrency: Annotated[int, between(1, 4096)]
    """The number of concurrent sessions (slots), without `extra_slots`."""
    seats: Annotated[tuple[Seat, ...], sized(1, MAX_SEATS)]
    """The seats in pipeline order. The ranks of one stage are adjacent, in ascending order."""
    draft: OptionalModelId = ""
    """The id of the draft model for speculative decoding, which runs on the first stage's node. Empty if none."""
    activations: ActivationEncoding = "exact"
    """How activations are encoded between stages.

    All-reduces within a tensor group and sampled tokens are always exact.
    """
    is_fixed: bool = field(default=False, compare=False)
    """Whether a user chose the nodes, layers, strategy or objective. If so, the model is never moved to gain speed.

    Not part of the id.
    """
    engine: EngineName = DEFAULT_ENGINE
    """The default engine, for seats that do not specify their own."""
    snapshots: Annotated[int, between(0, 2**16)] = field(default=0, compare=False)
    """The number of snapshots for which each seat reserves memory, in addition to the KV cache pool.

    A snapshot copies recurrent states and sliding windows. The planner derives the number from the free memory
    (`planning.capacity.snapshots`). Not part of the id.
    """
    kv_cache: Literal["", KvFormat] = ""
    """The KV cache format, which later epochs inherit. Empty selects the default, or `q8` if memory runs short.

    Not part of the id.
    """
    mtp: bool = field(default=False, compare=False)
    """Whether the last stage runs a multi-token prediction head. Not part of the id.

    The head is the model's own, unless `draft` is a separate head.
    """
    forced_engine: Annotated[str, sized(0, 32)] = field(default="", compare=False)
    """The engine that a user chose for all seats and later epochs, or empty for any. Not part of the placement's id."""
    allows_disk_experts: bool = field(default=False, compare=False)
    """Whether a user allowed experts to be read from disk, which later epochs inherit. Not part of the id."""
    vision: bool = field(default=False, compare=False)
    """Whether the first seat also runs the model's vision encoder. Not part of the placement's id."""
    embedder: bool = field(default=False, compare=False)
    """Whether the model is an embedding model or a reranker. Not part of the id.

    Such a placement has one seat and no KV cache, and `context_tokens` limits the length of one input.
    """
    copy_depth: Annotated[int, between(0, 2**53)] = field(default=0, compare=False)
    """0 for a model's first instance, and positive for a further instance that was added to serve requests in parallel.

    An added instance has a higher number than the instance that it supplements. Not part of the placement's id.
    """
    needed_tokens: Annotated[int, between(0, 2**63 - 1)] = field(default=0, compare=False)
    """The KV pool size that requests have needed, for which later placements leave memory. Not part of the id."""
    chunk_tokens: Annotated[int, between(0, 65536)] = field(default=0, compare=False)
    """The maximum prefill chunk size, for which every seat reserves memory (`planning.costs.chunks`).

    If 0, each node uses its own setting. Not part of the id.
    """
    auto_draft: AutoDraft | None = field(default=None, compare=False)
    """An automatically chosen draft model or MTP head. Not part of the id.

    It takes only spare memory, and is chosen afresh in each epoch (`planning.companions.auto_draft`).
    """
    stands_in_for: Placement | None = field(default=None, compare=False)
    """The original placement, if this is a temporary failover placement that reads experts from disk.

    The temporary placement serves while a node is missing (`planning.failover.disk_repair`). Not part of the id.
    """
    shrinks_chunks: bool = field(default=False, compare=False)
    """Whether prefill chunks shrink as the context grows, so that attention scores need less memory.

    See `planning.costs.chunk_rule`. Not part of the placement's id.
    """
    max_concurrency: Annotated[int, between(0, 4096)] = field(default=0, compare=False)
    """The limit up to which concurrency may grow with demand, or 0 if a user fixed it. Not part of the id."""
    extra_slots: Annotated[int, between(0, 4096)] = field(default=0, compare=False)
    """Session slots added beyond `concurrency` because requests were waiting. They share the same KV pool.

    They take only spare memory, so planning and failover ignore them (`planning.capacity.extra_slots`). Not part of the
    placement's id.
    """
    wanted: Reservation | None = field(default=None, compare=False)
    """The context, concurrency and formats that were requested, before any reduction to fit. Not part of the id."""

    @property
    def asked(self) -> Reservation:
        """The context, concurrency and formats that were requested (`wanted`), or else those that the placement has."""
        has = self.context_tokens, self.concurrency, self.kv_cache, self.draft, self.has_disk_experts
        return self.wanted or Reservation(*has)

    @property
    def has_drafts(self) -> bool:
        """Whether the placement has a draft model or an MTP head."""
        return bool(self.draft or self.mtp or self.auto_draft)

    @property
    def slots(self) -> int:
        """The number of sessions that run at once."""
        return self.concurrency + self.extra_slots

    @property
    def slot_tokens(self) -> int:
        """Each slot's share of the KV pool."""
        return -(-self.pool_tokens // self.slots)

    @property
    def has_disk_experts(self) -> bool:
        return any(seat.offload.disk_expert_layers for seat in self.seats)

    @property
    def shuns_drafts(self) -> bool:
        """Whether speculative decoding would be slower, because draft tokens' experts would also be read from disk."""
        has_slots = any(seat.offload.expert_slots for seat in self.seats)
        return not self.draft and (has_slots or self.stands_in_for is not None)

    @property
    def as_run(self) -> Placement:
        """The placement as runners get it: an automatically chosen draft model is moved into `draft` and `mtp`."""
        auto = self.auto_draft
        return replace(self, draft=auto.model_id, mtp=auto.is_head, auto_draft=None) if auto else self

    def to_json(self) -> dict[str, Any]:
        """The placement as JSON. Optional fields are omitted at their defaults."""
        fields: dict[str, Any] = msgspec.to_builtins(self)
        fields.pop("auto_draft", None)
        fields.pop("stands_in_for", None)
        fields.pop("shrinks_chunks", None)
        fields.pop("wanted", None)
        defaults = {"engine": DEFAULT_ENGINE, "kv_cache": "", "forced_engine": "", "allows_disk_experts": False}
        defaults |= {"vision": False, "embedder": False, "copy_depth": 0, "needed_tokens": 0, "chunk_tokens": 0}
        defaults |= {"max_concurrency": 0, "extra_slots": 0}
        for seat, each in zip(self.seats, fields["seats"], strict=True):
            if not seat.engine:
                each.pop("engine", None)
            if seat.offload == NO_OFFLOAD:
                each.pop("offload", None)
            else:
                each["offload"] = {name: it for name, it in each["offload"].items() if it or name not in _LATER_FIELDS}
        return {name: value for name, value in fields.items() if name not in defaults or value != defaults[name]}

    def engine_of(self, seat: Seat) -> str:
        return seat.engine or self.engine

    def profile_of(self, seat: Seat) -> EngineProfile:
        return profile_of(self.engine_of(seat))

    @property
    def engines(self) -> tuple[str, ...]:
        """The engines of the seats without duplicates, in pipeline order."""
        return tuple(dict.fromkeys(map(self.engine_of, self.seats)))

    @property
    def kv_format(self) -> KvFormat:
        return self.kv_cache or DEFAULT_KV_FORMAT

    @cached_property
    def placement_id(self) -> PlacementId:
        # Stored placements carry their id, so the digest's input must not change. Defaults are therefore left out.
        seats = tuple((s.node_id, s.start, s.end, s.rank, s.ranks) for s in self.seats)
        content = (self.model_id, self.model_digest, self.layer_count, self.strategy, self.channel)
        encoding = () if self.activations == "exact" else (self.activations,)
        engine = () if self.engine == DEFAULT_ENGINE else (("engine", self.engine),)
        is_plain = all(self.engine_of(s) == self.engine and s.offload == NO_OFFLOAD for s in self.seats)
        offloads = (_id_content(s.offload) for s in self.seats)
        devices = () if is_plain else (tuple(zip(map(self.engine_of, self.seats), offloads, strict=True)),)
        reserved = (self.context_tokens, self.concurrency)
        return PlacementId(digest_hex(repr((*content, *reserved, seats, *encoding, *engine, *devices)).encode()))

    @property
    def pool_tokens(self) -> int:
        """Size of the KV cache pool. Sessions share it, and one may take all of it."""
        return self.context_tokens * self.concurrency

    def serves(self, tokens: int, *, images: bool) -> bool:
        """Whether the KV cache pool can hold `tokens`, and the placement has a vision encoder if `images` is set."""
        return self.pool_tokens >= tokens and (self.vision or not images)

    @cached_property
    def stages(self) -> tuple[tuple[int, ...], ...]:
        """The seat indexes of each stage: a single seat, or all ranks of a tensor group.

        A stage's first seat is its leader, which exchanges activations with the other stages.
        """
        found: list[tuple[int, ...]] = []
        index = 0
        while index < len(self.seats):
            end = min(index + self.seats[index].ranks, len(self.seats))
            found.append(tuple(range(index, end)))
            index = end
        return tuple(found)

    @property
    def leads(self) -> tuple[Seat, ...]:
        """The first seat of each stage: its only seat, or rank 0 of its tensor group."""
        return tuple(self.seats[stage[0]] for stage in self.stages)

    def stage_of(self, seat_index: int) -> int:
        """Index of the stage to which a seat belongs."""
        return next(index for index, stage in enumerate(self.stages) if seat_index in stage)

    @property
    def node_ids(self) -> tuple[NodeId, ...]:
        """All nodes of the placement without duplicates, in pipeline order."""
        return tuple(dict.fromkeys(seat.node_id for seat in self.seats))

    @cached_property
    def is_whole(self) -> bool:
        """Whether the placement is valid: its stages cover all layers in order, with all their tensor ranks."""
        try:
            self.validate()
        except BadInput:
            return False
        return True

    def validate(self) -> None:
        """Check that every layer has exactly one stage, in order, and that no tensor rank is missing.

        Raises:
            BadInput: the text names the first gap, overlap, incomplete tensor group or impossible offload.
        """
        position = 0
        for stage in self.stages:
            index, seat = stage[0], self.seats[stage[0]]
            ranks = [(s.start, s.end, s.rank, s.ranks) for s in (self.seats[each] for each in stage)]
            if ranks != [(seat.start, seat.end, rank, seat.ranks) for rank in range(seat.ranks)]:
                raise BadInput(
                    f"seat {index} starts a tensor group of {seat.ranks} ranks that is incomplete",
                    expected="adjacent seats with ranks 0 to n-1 of the same layer range",
                )
            if seat.start != position or seat.end <= seat.start:
                raise BadInput(
                    f"seat {index} holds layers [{seat.start}, {seat.end})",
                    expected=f"a non-empty range that starts at layer {position}",
                    do="assign every layer to exactly one stage, in order",
                )
            position = seat.end
        for index, seat in enumerate(self.seats):
            self._validate_offload(index, seat)
        if position != self.layer_count:
            raise BadInput(
                f"the seats hold layers [0, {position})",
                expected=f"all {self.layer_count} layers of {self.model_id}",
            )

    def _validate_offload(self, index: int, seat: Seat) -> None:
        offload = seat.offload
        if offload.expert_slots:
            is_plain = offload == Offload(disk_expert_layers=seat.layers, expert_slots=offload.expert_slots)
            if not is_plain or self.engine_of(seat) != DEFAULT_ENGINE or seat.ranks > 1:
                raise BadInput(
                    f"seat {index} cannot have expert slots",
                    expected="a seat of MLX outside a tensor group, with the experts of all its layers on the disk",
                )
        elif offload != NO_OFFLOAD and not self.profile_of(seat).offloads:
            raise BadInput(
                f"seat {index} names devices for the engine {self.engine_of(seat)}",
                expected=f"devices only for the engine {' or '.join(it.name for it in PROFILES.values() if it.offloads)}",
            )
        if max(offload.gpu_layers, offload.cpu_expert_layers, offload.disk_expert_layers) > seat.layers:
            raise BadInput(f"seat {index} offloads more layers than it holds", expected=f"at most {seat.layers}")
        if offload.expert_cache_bytes and len(offload.gpus) != 1:
            raise BadInput(f"seat {index} cannot have an expert cache", expected="a seat of llama.cpp on one GPU")
        if len({each.device_id for each in offload.gpus}) < len(offload.gpus):
            raise BadInput(f"seat {index} names a device twice", expected="one number of layers for each device")
