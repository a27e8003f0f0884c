"""Types for the JSON of placements, previews and failovers, used by the OpenAPI document and the CLI."""

from __future__ import annotations

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from pydantic import GetPydanticSchema

from meshinfer.planning.plan import Failover
from meshinfer.planning.prediction import Prediction
from meshinfer.planning.reports.slow_nodes import NodeRemark
from meshinfer.topology.placement import Placement


def documented_as(source: type) -> GetPydanticSchema:
    """Return an annotation that makes OpenAPI document a TypedDict with all fields of the dataclass `source`.

    The TypedDict itself declares only the fields that the CLI reads.
    """
    return GetPydanticSchema(lambda _, handler: handler.generate_schema(source))


class LayersAnswer(TypedDict):
    """The layers `[start, end)` on one node."""

    node_id: str
    start: int
    end: int


class _Placement(TypedDict):
    placement_id: str
    model_id: str
    layer_count: int
    strategy: str
    channel: str
    context_tokens: int
    concurrency: int
    seats: list[dict[str, Any]]
    activations: NotRequired[str]
    kv_cache: NotRequired[str]
    draft: NotRequired[str]
    auto_draft: NotRequired[bool]
    mtp: NotRequired[bool]
    vision: NotRequired[bool]
    embedder: NotRequired[bool]
    forced_engine: NotRequired[str]
    allows_disk_experts: NotRequired[bool]
    max_concurrency: NotRequired[int]
    extra_slots: NotRequired[int]


class _Prediction(TypedDict):
    objective: str
    objective_seconds: float
    prompt_tokens: int
    output_tokens: int
    concurrency: int
    ttft_seconds: float
    tpot_seconds: float
    request_seconds: float
    compute_seconds: float
    link_seconds: float
    overhead_seconds: float
    tokens_per_second: float
    tokens_per_second_alone: float
    served_tokens_per_second: float
    is_measured: bool
    micro_batches: NotRequired[int]
    stages: list[dict[str, Any]]
    hops: list[dict[str, Any]]


class _Failover(TypedDict):
    model_id: str
    node_id: str
    seats: list[dict[str, Any]]
    pause_seconds: float | None
    wait_seconds: NotRequired[float]
    evicts: NotRequired[list[str]]
    shrinks_cache: NotRequired[bool]
    tokens_per_second: NotRequired[float]
    speeds: NotRequired[str]
    from_disk: NotRequired[dict[str, Any] | None]


class _Remark(TypedDict):
    node_id: str
    has_layers: bool
    is_slow: bool
    explanation: str
    needs_llama: NotRequired[bool]


PlacementAnswer = Annotated[_Placement, documented_as(Placement)]
PredictionAnswer = Annotated[_Prediction, documented_as(Prediction)]
FailoverAnswer = Annotated[_Failover, documented_as(Failover)]
RemarkAnswer = Annotated[_Remark, documented_as(NodeRemark)]


class SeatMemoryAnswer(TypedDict):
    """The memory that a seat needs, by purpose, and its node's free memory.

    `kv_bytes` includes recurrent states and their snapshots.
    """

    node_id: str
    weight_bytes: int
    kv_bytes: int
    kv_cache: NotRequired[str]
    state_bytes: NotRequired[int]
    snapshot_bytes: NotRequired[int]
    activation_bytes: int
    overhead_bytes: int
    need_bytes: int
    free_bytes: int
    pools: NotRequired[list[dict[str, Any]]]


class FetchAnswer(TypedDict):
    """Files that a node must fetch before it can load its layers."""

    node_id: str
    file_bytes: int
    seconds: float


class DownloadAnswer(TypedDict):
    """The download of a model that no node has."""

    address: str
    file_bytes: int
    bytes_per_second: float
    rate_is: Literal["stated", "measured", "assumed"]
    seconds: float
    is_offline: NotRequired[bool]
    """No laptop reaches the hub, so the plans are estimates from the catalogue."""


class PreviewAnswer(TypedDict):
    """A plan if `error` is null, and a refusal otherwise. Only a refusal has `summary` and `remedy`."""

    model_id: str
    error: str | None
    reason: str
    sharding: str
    instance_meta: str
    nodes: list[str]
    seats: list[LayersAnswer]
    memory: list[SeatMemoryAnswer]
    placement: PlacementAnswer | None
    prediction: PredictionAnswer | None
    kv_cache: NotRequired[str]
    runs_on: NotRequired[list[str]]
    on_disk: NotRequired[str | None]
    binds: NotRequired[str]
    predicted_hop_seconds: NotRequired[float]
    fetches: NotRequired[list[FetchAnswer]]
    summary: NotRequired[str]
    remedy: NotRequired[str]
    fitting_context_tokens: NotRequired[int | None]


class DeclinedNode(TypedDict):
    """A node that the best plan does not use."""

    node_id: str
    explanation: str


class WhatIfAnswer(TypedDict):
    """The effect of changes to the mesh. `assume` has them as values of that parameter; it is empty if none would help."""

    assume: list[str]
    text: str
    gain: NotRequired[float]
    """How many times as fast a typical request becomes. Needs measured speeds, and a model that fits before and after."""
