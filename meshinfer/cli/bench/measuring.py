"""Measures one placement, or two alternately: warm-up, repeated runs, predictions and peak memory.

Every round runs each sweep point once, so slow drift (a laptop heating up, another program's load) affects all points
equally.

Two placements alternate as A B, B A, A B, and so on. Each thus runs first equally often, and the model needs no reload
between rounds.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from meshinfer import __version__
from meshinfer.base.errors import BadInput, PeerLost
from meshinfer.base.ids import digest_hex
from meshinfer.cli.agent_client import get
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.bench.figures import Figures, MeasuredAnswer, figures_of, summarise
from meshinfer.cli.bench.placing import Need, Workbench
from meshinfer.cli.bench.points import Point
from meshinfer.cli.bench.report import FORMAT, Measured, NodeMemory, Report
from meshinfer.cli.bench.requests import ask_at_once
from meshinfer.cli.bench.steps import Timeline, mean_timeline
from meshinfer.cli.output.mesh_texts import name_of
from meshinfer.cli.output.terminal import err, printable

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import PlacementAnswer, PredictionAnswer
    from meshinfer.api.admin.schemas import InstanceAnswer

WARM_UP_TOKENS = 8
"""Number of tokens in a warm-up response: enough to compile kernels and to allocate buffers."""
OWN_CARD_SECONDS = 2.5
OTHER_CARDS_SECONDS = 6.5
"""Maximum age of the memory figures that an agent reports for other nodes."""


@dataclass
class _Side:
    """One placement and its results so far."""

    name: str
    """The label `A` or `B` when two placements are compared, otherwise empty."""
    placement: PlacementAnswer | None
    """The placement to measure. None accepts any placement that is large enough."""
    runs: dict[Point, list[Figures]] = field(default_factory=dict[Point, list[Figures]])
    predictions: dict[Point, tuple[dict[str, float], bool]] = field(
        default_factory=dict[Point, tuple[dict[str, float], bool]]
    )
    steps: dict[Point, list[Timeline | None]] = field(default_factory=dict[Point, list[Timeline | None]])
    memory: tuple[NodeMemory, ...] = ()
    uses_mesh: bool = False
    node_ids: set[str] = field(default_factory=set[str])
    """All nodes that took part in this side's requests."""


@dataclass
class Measurement:
    """Settings of a measurement, and the state of the running instance."""

    bench: Workbench
    points: tuple[Point, ...]
    repeats: int
    seed: int
    tell: Callable[[str], None]
    _running: tuple[str, int, str] | None = None
    """Instance id, epoch and placement id of the instance that ran last. A change requires a new warm-up."""
    _warm: set[Point] = field(default_factory=set[Point])
    """The sweep points that have been warmed up on the running instance."""

    def of(self, placements: Sequence[PlacementAnswer | None]) -> list[Report]:
        """Measure each placement and return the reports. None stands for any placement that is large enough.

        Raises:
            MeshinferError: a placement cannot be loaded, a request failed, or a node was lost meanwhile.
        """
        names = "AB" if len(placements) > 1 else ("",)
        return self._alternate([_Side(name, placement) for name, placement in zip(names, placements, strict=True)])

    def of_mesh(self) -> list[Report]:
        """Measure the model on its node alone, and with help from idle nodes. Raises the same errors as `of`."""
        placement = self.bench.ready(Need.of(self.points), None)["placement"]
        if len(placement["seats"]) > 1 or placement.get("is_fixed"):
            raise BadInput(
                f"{self.bench.model} is split or was placed by hand, so idle nodes do not help it",
                do="measure it without --mesh, or unload it first if it fits one node",
            )
        alone, mesh = _Side("A", placement), _Side("B", placement, uses_mesh=True)
        reports = self._alternate([alone, mesh])
        nodes = get(self.bench.agent.url, self.bench.agent.api_key, "/topology")["nodes"]
        names = ", ".join(sorted(name_of(each, nodes) for each in mesh.node_ids - alone.node_ids))
        nobody = "No other node helped. They would gain too little, are busy or on battery, or still fetch the model."
        err.print(printable(f"Helped in B: {names}") if names else nobody, markup=False, soft_wrap=True)
        return reports

    def _alternate(self, sides: Sequence[_Side]) -> list[Report]:
        for turn in range(self.repeats):
            for side in sides if turn % 2 == 0 else reversed(sides):
                self._visit(side, turn)
        return [self._report(side) for side in sides]

    def _visit(self, side: _Side, turn: int) -> None:
        """Measure every sweep point once on this side's placement. Points are warmed up after each model load."""
        instance = self.bench.ready(Need.of(self.points), side.placement)
        side.placement = placement = instance["placement"]
        if self._running != _identity(instance):
            self._running = _identity(instance)
            self._warm.clear()
        grown_at = 0.0
        for point in self.points:
            progress = f"{side.name} {point.label} · run {turn + 1} of {self.repeats}".strip()
            if point not in side.predictions:
                side.predictions[point] = (
                    ({}, False) if side.uses_mesh else predicted(self.bench.agent, placement, point)
                )
            if point not in self._warm:
                self.tell(f"{progress} · warming up")
                short = Point(point.prompt_tokens, min(point.output_tokens, WARM_UP_TOKENS), point.concurrency)
                self._run(instance, short, side, "warm-up", turn)
            self.tell(progress)
            answers = self._run(instance, point, side, "run", turn)
            side.runs.setdefault(point, []).append(figures_of(answers))
            side.steps.setdefault(point, []).append(answers[0].steps if point.concurrency == 1 else None)
            if point not in self._warm:
                self._warm.add(point)
                grown_at = time.monotonic()
        if turn == self.repeats - 1:
            side.memory = self._memory(instance, grown_at)

    def _run(self, instance: InstanceAnswer, point: Point, side: _Side, *names: str | int) -> list[MeasuredAnswer]:
        agent = self.bench.agent
        # Use a random seed with `--mesh`, because a repeated prompt would hit the prefix cache.
        seed = secrets.randbits(32) if side.uses_mesh else self.seed
        seeds = [seed_of(seed, point.label, side.name, *names, request) for request in range(point.concurrency)]
        answers = ask_at_once(agent.url, agent.api_key, self.bench.model, point, seeds, mesh=side.uses_mesh)
        side.node_ids.update(node_id for answer in answers for node_id in answer.node_ids)
        now = get(agent.url, agent.api_key, f"/instance/{instance['instance_id']}")
        if _identity(now) != _identity(instance):
            raise PeerLost(
                "the model was placed again during the measurement",
                do="`meshinfer logs` says why; measure again",
            )
        return answers

    def _memory(self, instance: InstanceAnswer, grown_at: float) -> tuple[NodeMemory, ...]:
        """Peak memory of each node.

        Waits until the agent's figures are newer than `grown_at`, when memory last grew.
        """
        agent = self.bench.agent
        nodes = get(agent.url, agent.api_key, "/topology")["nodes"]
        here = get(agent.url, agent.api_key, "/node_id")
        is_alone = {seat["node_id"] for seat in instance["seats"]} == {here}
        self.tell("reading peak memory")
        age = time.monotonic() - grown_at
        time.sleep(max(0.0, (OWN_CARD_SECONDS if is_alone else OTHER_CARDS_SECONDS) - age))
        seats = get(agent.url, agent.api_key, f"/instance/{instance['instance_id']}")["seats"]
        return tuple(
            NodeMemory(
                node_id=node_id,
                name=nodes[node_id]["name"] if node_id in nodes else node_id,
                accelerator=nodes[node_id]["accelerator"] if node_id in nodes else "",
                layers=tuple((seat["start"], seat["end"]) for seat in seats if seat["node_id"] == node_id),
                peak_engine_bytes=_sum(seats, node_id, "peak_engine_bytes"),
                peak_process_bytes=_sum(seats, node_id, "peak_process_bytes"),
            )
            for node_id in dict.fromkeys(seat["node_id"] for seat in seats)
        )

    def _report(self, side: _Side) -> Report:
        assert side.placement is not None
        return Report(
            meshinfer_bench=FORMAT,
            version=__version__,
            measured_at=datetime.now(UTC).isoformat(timespec="seconds"),
            model_id=self.bench.model,
            placement_id=side.placement["placement_id"],
            placement=dict(side.placement),
            repeats=self.repeats,
            seed=self.seed,
            nodes=side.memory,
            points=tuple(
                Measured(
                    prompt_tokens=point.prompt_tokens,
                    output_tokens=point.output_tokens,
                    concurrency=point.concurrency,
                    measured=summarise(side.runs[point]),
                    predicted=side.predictions[point][0],
                    prediction_is_measured=side.predictions[point][1],
                    steps=mean_timeline(side.steps[point]),
                )
                for point in self.points
            ),
        )


def _identity(instance: InstanceAnswer) -> tuple[str, int, str]:
    return instance["instance_id"], instance["epoch"], instance["placement"]["placement_id"]


def _sum(seats: list[Any], node_id: str, name: str) -> int:
    return sum(seat.get(name, 0) for seat in seats if seat["node_id"] == node_id)


def seed_of(seed: int, *names: str | int) -> int:
    """Derive a reproducible 63-bit seed for one request from the run's seed and the request's `names`."""
    return int(digest_hex(str(seed).encode(), *(str(name).encode() for name in names), length_bytes=8), 16) >> 1


def predicted(agent: Agent, placement: PlacementAnswer, point: Point) -> tuple[dict[str, float], bool]:
    """Return the planner's predicted metrics for `point`, which are empty if it has no prediction.

    The second value is True if the prediction is based only on measured node speeds and links.
    """
    layers: dict[str, int] = {}
    for seat in placement["seats"]:
        layers[seat["node_id"]] = layers.get(seat["node_id"], 0) + seat["end"] - seat["start"]
    query = {
        "model_id": placement["model_id"],
        "context": placement["context_tokens"],
        "concurrency": point.concurrency,
        "prompt_tokens": point.prompt_tokens,
        "output_tokens": point.output_tokens,
        "nodes": list(layers),
        "layers": [f"{node_id}={count}" for node_id, count in layers.items()],
        "strategy": placement["strategy"],
        "channel": placement["channel"],
        "activations": placement.get("activations", "exact"),
    }
    for preview in get(agent.url, agent.api_key, "/instance/previews", query)["previews"]:
        candidate, prediction = preview.get("placement"), preview.get("prediction")
        if prediction and candidate and _seats(candidate) == _seats(placement):
            return predicted_figures(prediction, point), prediction["is_measured"]
    return {}, False


def _seats(placement: PlacementAnswer) -> list[tuple[Any, ...]]:
    """The placement's seats, sorted for comparison: a tensor group's rank order can change with each speed probe."""
    return sorted((seat["start"], seat["end"], seat["node_id"]) for seat in placement["seats"])


def predicted_figures(prediction: PredictionAnswer, point: Point) -> dict[str, float]:
    """Convert a planner's prediction into benchmark metrics. Concurrent requests get no time to first token."""
    if point.concurrency > 1:
        together = prediction["tokens_per_second"]
        return {
            "generated_tokens_per_second": together,
            "served_tokens_per_second": prediction["served_tokens_per_second"],
            **({"itl_p50_seconds": point.concurrency / together} if together else {}),
        }
    ttft = prediction["ttft_seconds"]
    return {
        **({"prompt_tokens_per_second": point.prompt_tokens / ttft} if ttft else {}),
        "generated_tokens_per_second": prediction["tokens_per_second_alone"],
        "served_tokens_per_second": point.output_tokens / prediction["request_seconds"],
        "ttft_seconds": ttft,
        "itl_p50_seconds": prediction["tpot_seconds"],
    }
