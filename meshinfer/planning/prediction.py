"""A placement's predicted times for each stage and link, as shown to users and sent between nodes.

The breakdown lets users check a prediction: how long each node computes, how long each link takes, and which of the
speeds behind these numbers were not measured (`assumed`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Annotated

from meshinfer.base.bounds import finite, sized
from meshinfer.base.ids import NodeId
from meshinfer.base.wire_ids import WireNodeId
from meshinfer.planning.companions.vision import images_per_objective
from meshinfer.planning.costs import cost
from meshinfer.planning.costs.cost import ModelWork, Rate, Seconds, SpeedSummary, StageSpeed, Tokens
from meshinfer.planning.costs.drafts import drafted_seconds
from meshinfer.planning.costs.measured import LinkRates, NodeRates
from meshinfer.planning.workload import Objective, Workload
from meshinfer.topology.speed import NodeSpeed

Words = Annotated[str, sized(0, 256)]


@dataclass(frozen=True, slots=True)
class StageTerms:
    """Times of one stage: a decode step of one session, and a prefill chunk."""

    nodes: Annotated[tuple[WireNodeId, ...], sized(1, 64)]
    compute_seconds: Seconds
    link_seconds: Seconds
    """Time of the all-reduces within a tensor group."""
    overhead_seconds: Seconds
    chunk_seconds: Seconds
    stream_bytes_per_second: Rate
    """Weight read rate of the stage's slowest node or device. `flops_per_second` is the lowest FLOP rate among them."""
    flops_per_second: Rate
    assumed: Words = ""
    """Text that says which of the stage's speeds are assumed. Empty if all were measured."""

    @property
    def seconds(self) -> float:
        return self.compute_seconds + self.link_seconds + self.overhead_seconds


@dataclass(frozen=True, slots=True)
class HopTerms:
    """Predicted times of one hop. A hop carries activations forwards, or returns a token to the first stage."""

    source: WireNodeId
    target: WireNodeId
    seconds: Seconds
    chunk_seconds: Seconds
    """Time to send one prefill chunk's activations over this hop. 0 for the return hop to the first stage."""
    latency_seconds: Seconds
    message_seconds: Seconds
    bandwidth_bytes_per_second: Rate
    assumed: Words = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction(SpeedSummary):
    """All predicted times of one placement with one workload."""

    objective: Objective
    objective_seconds: Seconds
    """The time by which plans are ranked.

    It is the time of one request or, for the objective `throughput`, of `concurrency` simultaneous requests.
    """
    prompt_tokens: Tokens
    stages: Annotated[tuple[StageTerms, ...], sized(1, 256)]
    hops: Annotated[tuple[HopTerms, ...], sized(0, 256)]
    """The hops from each stage to the next, then from the last to the first. Empty for one stage."""
    image_seconds: Seconds = 0.0
    """Time of the vision encoder for a typical image. 0: the placement has none."""
    draft_gain: Annotated[float, finite(0)] = 1.0
    """How many times as fast one session decodes with the placement's MTP head. The other times are without it."""
    drafted_saving_seconds: Seconds = 0.0
    """By how much that shortens `objective_seconds`."""

    @property
    def tokens_per_second_alone(self) -> float:
        return 1 / self.tpot_seconds if self.tpot_seconds else 0.0

    @property
    def is_measured(self) -> bool:
        """Whether all speeds behind the prediction were measured."""
        return not any(each.assumed for each in (*self.stages, *self.hops))


@dataclass(frozen=True, slots=True)
class StageAt:
    """A stage of a placement with its nodes and their measured speeds."""

    start: int
    end: int
    nodes: tuple[NodeId, ...]
    rates: tuple[NodeRates, ...]
    inner: cost.LinkSpeed | None
    inner_assumed: str
    sum_seconds: float
    work: ModelWork
    in_ring: bool = False
    runs: tuple[cost.DeviceRun, ...] = ()
    max_decode_rows: int = 0

    @property
    def speed(self) -> StageSpeed:
        return StageSpeed(
            self.start,
            self.end,
            tuple(rates.layers for rates in self.rates),
            self.inner,
            work=self.work,
            sum_seconds=self.sum_seconds,
            in_ring=self.in_ring,
            heads=tuple(rates.head for rates in self.rates),
            runs=self.runs,
            experts=tuple(rates.experts for rates in self.rates),
            max_decode_rows=self.max_decode_rows,
        )

    @property
    def layer_speeds(self) -> list[NodeSpeed]:
        """The speeds of the stage's nodes, or of the devices that compute its layers and experts."""
        on_devices = [speed for run in self.runs for speed in (run.speed, run.experts) if speed]
        return on_devices or [rates.layers for rates in self.rates]


@dataclass(frozen=True, slots=True)
class HopAt:
    source: NodeId
    target: NodeId
    rates: LinkRates


def predict(
    stages: Sequence[StageAt],
    hops: Sequence[HopAt],
    workload: Workload,
    chunk_tokens: int,
    image_seconds: float = 0.0,
    *,
    has_head: bool = False,
) -> Prediction:
    """Predict the times of `stages` in pipeline order. `hops` connect each to the next, and the last to the first."""
    prompt, output = workload.typical
    pipeline = stages[0].work, [each.speed for each in stages], [hop.rates.speed for hop in hops]
    times = cost.predict(
        *pipeline,
        prompt_tokens=prompt,
        output_tokens=output,
        concurrency=workload.concurrency,
        chunk_tokens=workload.chunk_tokens or chunk_tokens,
        cached_tokens=workload.cached_tokens,
    )
    chunk_hops = [*times.chunk_hop_seconds, 0.0] if hops else []
    text_seconds = times.all_requests_seconds if workload.objective == "throughput" else times.request_seconds
    drafted = times.tpot_seconds
    if has_head:
        drafted = min(drafted, drafted_seconds(*pipeline, workload.cached_tokens + prompt + output / 2))
    return Prediction(
        draft_gain=times.tpot_seconds / drafted if drafted else 1.0,
        drafted_saving_seconds=(output - 1) * (times.tpot_seconds - drafted) * (workload.objective != "throughput"),
        objective=workload.objective,
        objective_seconds=text_seconds + images_per_objective(workload) * image_seconds,
        image_seconds=image_seconds,
        prompt_tokens=prompt,
        **{field.name: getattr(times, field.name) for field in fields(SpeedSummary)},
        stages=tuple(
            StageTerms(
                nodes=each.nodes,
                compute_seconds=time.compute_seconds,
                link_seconds=time.link_seconds,
                overhead_seconds=time.overhead_seconds,
                chunk_seconds=chunk,
                stream_bytes_per_second=min(speed.stream_bytes_per_second for speed in each.layer_speeds),
                flops_per_second=min(speed.flops_per_second for speed in each.layer_speeds),
                assumed=next((r.assumed for r in each.rates if r.assumed), each.inner_assumed)[:256],
            )
            for each, time, chunk in zip(stages, times.stages, times.chunk_seconds, strict=True)
        ),
        hops=tuple(
            HopTerms(
                source=hop.source,
                target=hop.target,
                seconds=seconds,
                chunk_seconds=chunk,
                latency_seconds=hop.rates.speed.latency_seconds,
                message_seconds=hop.rates.speed.message_seconds,
                bandwidth_bytes_per_second=hop.rates.speed.bandwidth_bytes_per_second,
                assumed=hop.rates.assumed[:256],
            )
            for hop, seconds, chunk in zip(hops, times.hop_seconds, chunk_hops, strict=True)
        ),
    )
