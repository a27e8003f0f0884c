"""Response bodies of the control endpoints, as types for OpenAPI and the CLI. Tests compare them with real responses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, NotRequired, TypedDict

from meshinfer.api.admin.plan_schemas import (
    DeclinedNode,
    DownloadAnswer,
    FailoverAnswer,
    LayersAnswer,
    PlacementAnswer,
    PreviewAnswer,
    RemarkAnswer,
    WhatIfAnswer,
)
from meshinfer.api.backend import ModelEntry, RunnerEntry
from meshinfer.api.batch_needs import NeedingBatch
from meshinfer.api.errors import OpenAiDetails
from meshinfer.models.catalogue import KnownModel
from meshinfer.models.progress import PullPhase
from meshinfer.wire.interruptions import AbsentNode, FailoverStep


class SeatAnswer(LayersAnswer):
    """The state of the seat that runs layers `[start, end)` on one node.

    `runs_on` names its engine and devices. Progress, memory and load are present only while the node is live.
    """

    seat_index: int
    engine: NotRequired[str]
    runs_on: NotRequired[str]
    state: str
    progress: NotRequired[float]
    promised_bytes: NotRequired[int]
    resident_bytes: NotRequired[int]
    peak_engine_bytes: NotRequired[int]
    peak_process_bytes: NotRequired[int]
    sessions: NotRequired[int]
    micro_batches: NotRequired[int]
    step_seconds: NotRequired[float]
    error: NotRequired[str]


class SpeculationAnswer(TypedDict):
    """Speculative decoding counts since the instance was last placed.

    The `model_*` fields refer to the draft model or MTP head.

    `obstacle` is empty, or says why a source of draft tokens is missing or paused: `switched_off`, `no_rollback`,
    `not_loaded`, `not_faster` or `several_sessions`.
    """

    sources: list[Literal["prompt_lookup", "draft_model", "mtp_head"]]
    lookup_proposed: int
    lookup_accepted: int
    model_proposed: int
    model_accepted: int
    obstacle: str


class InstanceAnswer(TypedDict):
    """A placed model. If `from_disk` is set, it reads experts from disk until the mesh has enough memory again.

    `reduced` describes what it has given up for lack of memory: `kv_cache`, `slots`, `context`, `drafts` or `experts`.
    """

    instance_id: str
    model_id: str
    epoch: int
    state: Literal["placing", "loading", "ready", "broken"]
    progress: float
    seconds_left: NotRequired[int]
    from_disk: NotRequired[bool]
    chosen_by_user: NotRequired[bool]
    """A user chose the nodes, layers, strategy or objective, so the model is not moved for speed."""
    reduced: NotRequired[dict[str, str]]
    error: str
    error_code: NotRequired[str]
    error_reason: NotRequired[str]
    error_node_id: NotRequired[str | None]
    seats: list[SeatAnswer]
    placement: PlacementAnswer
    outlived: NotRequired[list[dict[str, Any]]]
    speculation: NotRequired[SpeculationAnswer]


class AwaitedNode(TypedDict):
    """A node that is away, and the models that wait for it."""

    node_id: str
    name: str
    missing_seconds: float
    model_ids: list[str]


class InterruptionAnswer(TypedDict):
    """An interrupted model: its missing nodes, its `next_step` and the `seconds` until that step.

    `text` is a human-readable summary.
    """

    model_id: str
    nodes: list[AbsentNode]
    next_step: FailoverStep
    seconds: float | None
    needs_request: bool
    taken_by: list[str]
    context_tokens: int
    conversation_tokens: int
    not_from_disk: NotRequired[str]
    delayed_by: NotRequired[str]
    text: str


class InstancesAnswer(TypedDict):
    instances: list[InstanceAnswer]
    extra_ids: NotRequired[list[str]]
    waiting_for: NotRequired[list[AwaitedNode]]
    interruptions: NotRequired[list[InterruptionAnswer]]


class LatestPlacements(TypedDict):
    placements: list[PlacementAnswer]


class DeletedInstance(TypedDict):
    """A deleted instance, with the bytes freed on each node.

    The nodes in `unconfirmed` keep the memory until they learn of the deletion.
    """

    instance_id: str
    freed_bytes: dict[str, int]
    unconfirmed: list[str]
    needed_by: NotRequired[list[NeedingBatch]]
    warning: NotRequired[str]


class ForgottenLoad(TypedDict):
    """The result of DELETE /loads, which stops a model from being reloaded after a restart.

    `forgotten` is false if the model was not set to reload on this node.
    """

    model_id: str
    forgotten: bool
    needed_by: NotRequired[list[NeedingBatch]]
    warning: NotRequired[str]


class LinkAnswer(TypedDict):
    """A link from one node to another.

    `latency_us` is the one-way latency. `channel_rtt_us` is the round-trip time on the path that activations take.
    """

    latency_us: float
    bandwidth_gbps: float | None
    channel_rtt_us: NotRequired[float | None]
    loss: NotRequired[float]
    estimated: NotRequired[bool]
    degraded: NotRequired[bool]
    blocked: NotRequired[bool]
    relay: NotRequired[str | None]
    interface: NotRequired[str | None]


class NodeAnswer(TypedDict):
    """A node's card. `memory_bytes` is what it offers to the mesh.

    `load` is other programs' share of its processor. An `overloaded` node gets too little of it to respond in time.
    """

    name: str
    version: str
    platform: str
    accelerator: str
    addresses: list[str]
    memory_bytes: int
    memory_free_bytes: int
    cpu_cores: NotRequired[int]
    load: float
    overloaded: NotRequired[bool]
    links: dict[str, LinkAnswer]
    leaving: bool
    paused: NotRequired[bool]
    paused_until: NotRequired[int]
    """The Unix time at which a timed pause ends."""
    warning: NotRequired[str]
    warning_topic: NotRequired[str]
    main_node_id: NotRequired[str | None]
    extras: NotRequired[list[str]]
    engines: NotRequired[list[str]]
    pinned: NotRequired[list[str]]
    devices: NotRequired[list[dict[str, Any]]]
    device_faults: NotRequired[list[str]]
    unchecked_gpus: NotRequired[list[str]]
    model_faults: NotRequired[list[dict[str, Any]]]
    disk_use: NotRequired[dict[str, int] | None]
    transfers: NotRequired[list[dict[str, Any]]]


Nodes = dict[str, NodeAnswer]
"""Node cards by node id."""


class TopologyAnswer(TypedDict):
    """The mesh topology. `nodes` maps the id of each live node to its card and links.

    `away` has the names of the laptops that belong to the mesh but are not live, by id. `last_known` has their
    release and hardware, in the fields of `nodes`.
    """

    digest: str
    nodes: Nodes
    away: NotRequired[dict[str, str]]
    last_known: NotRequired[dict[str, dict[str, Any]]]


class StateAnswer(TypedDict):
    node_id: str
    topology: TopologyAnswer
    instances: list[InstanceAnswer]
    runners: list[RunnerEntry]
    models: list[ModelEntry]


class LostModels(TypedDict):
    models: list[str]
    layers: dict[str, list[tuple[int, int]]]
    instances: list[dict[str, Any]]


class LossesAnswer(TypedDict):
    losses: dict[str, LostModels]
    lost_layers: dict[str, list[tuple[int, int]]]
    failovers: list[FailoverAnswer]


class SharedPrefillPreview(TypedDict):
    """The predicted prefill time of a prompt, with and without idle nodes that compute some of the layers."""

    prompt_tokens: int
    seconds: float
    alone_seconds: float
    helper_ids: list[str]


class PreviewsAnswer(TypedDict):
    """The planner's result for a model. `previews` lists the plans, best first, and then the refusals."""

    previews: list[PreviewAnswer]
    declined: list[DeclinedNode]
    losses: dict[str, LostModels]
    disk_failovers: NotRequired[list[FailoverAnswer]]
    download: DownloadAnswer | None
    evicts: NotRequired[list[str]]
    workload: NotRequired[Literal["requested", "recent", "default"]]
    load_seconds: NotRequired[float | None]
    shared_prefill: NotRequired[SharedPrefillPreview | None]
    remarks: NotRequired[list[RemarkAnswer]]
    tensor_parallelism: NotRequired[str | None]
    assumed: NotRequired[WhatIfAnswer | None]
    advice: NotRequired[WhatIfAnswer | None]
    further_nodes: NotRequired[dict[str, str]]
    """The names of the laptops that are away or assumed, by id."""


class RemarksAnswer(TypedDict):
    """For each instance, the reasons why some nodes run none of its layers or run them slowly."""

    remarks: dict[str, list[RemarkAnswer]]


class ModelModalities(TypedDict):
    input_modalities: list[Literal["text", "image"]]


class Support(TypedDict):
    supported: bool


class Capabilities(TypedDict):
    image_input: Support


class ModelAnswer(TypedDict):
    """A model, with the fields of both OpenAI's and Anthropic's API."""

    id: str
    object: Literal["model"]
    created: int
    owned_by: str
    type: Literal["model"]
    display_name: str
    created_at: str
    context_length: NotRequired[int]
    max_model_len: NotRequired[int]
    max_input_tokens: NotRequired[int]
    root: NotRequired[str]
    architecture: NotRequired[ModelModalities]
    capabilities: NotRequired[Capabilities]


class ModelsAnswer(TypedDict):
    object: Literal["list"]
    data: list[ModelAnswer]
    has_more: bool
    first_id: str | None
    last_id: str | None


class TransferAnswer(TypedDict):
    """Files of a model on their way to a node. `total_bytes` is 0 if it is not known."""

    node_id: str
    node_name: str
    model_id: str
    step: str
    phase: NotRequired[str]
    done_bytes: int
    total_bytes: int
    bytes_per_second: int


@dataclass(frozen=True, slots=True, kw_only=True)
class _ModelEntry(ModelEntry):
    """A model of the mesh. `capabilities` is empty, and `context_length` null, if its nodes did not respond in time."""

    context_length: int | None
    capabilities: list[str]
    """The model's capabilities as in Ollama's API, such as `vision` if it accepts images."""


class _NameRecord(TypedDict):
    kind: str
    key: str
    model_id: str
    at_ms: int


class CatalogueAnswer(ModelsAnswer):
    models: list[_ModelEntry]
    transfers: list[TransferAnswer]
    known: list[KnownModel]
    away: NotRequired[list[str]]
    names: NotRequired[list[_NameRecord]]
    suggested: NotRequired[str]


class PullAnswer(TypedDict):
    model_id: str
    step: str
    done_bytes: int
    total_bytes: int
    phase: NotRequired[PullPhase]
    progress: NotRequired[float | None]
    step_done_bytes: NotRequired[int]
    step_total_bytes: NotRequired[int]
    bytes_per_second: int
    failure: str | None
    failure_code: NotRequired[str | None]
    error: NotRequired[OpenAiDetails | None]
    notes: NotRequired[list[str]]


class PullsAnswer(TypedDict):
    pulls: list[PullAnswer]
    interrupted: list[str]
    """The models of which a pull that no longer runs has left files on this node."""
    interrupted_bytes: dict[str, int]
    """The size of those files, by model."""


class CancelledPull(TypedDict):
    model_id: str
    cancelled: Literal[True]


class RemainingCopy(TypedDict):
    node_name: str
    what: str


class DeletedModel(TypedDict):
    model_id: str
    deleted: bool
    """False after a dry run."""
    remains: NotRequired[list[RemainingCopy]]
    weights_kept_for: NotRequired[list[str]]


class InvitationAnswer(TypedDict):
    """The details that another machine needs to join the mesh.

    `invitation` combines the join code and `addresses` in one string. `qr` has the rows of a QR code, with `1` for
    dark.
    """

    join_code: str | None
    command: str
    invitation: NotRequired[str]
    addresses: NotRequired[list[str]]
    qr: list[str]
