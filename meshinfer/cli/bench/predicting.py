"""The planner's prediction for a running placement, in the benchmark's metrics."""

from __future__ import annotations

from typing import Any

from meshinfer.cli.agent_client import get
from meshinfer.cli.bench.agent import Agent
from meshinfer.cli.bench.points import Point
from meshinfer.cli.bench.sides import Placement

_SEAT = ("node_id", "start", "end", "rank", "ranks")


def predicted(agent: Agent, placement: Placement, point: Point) -> tuple[dict[str, float], bool]:
    """The predicted figures, and whether they use only measured speeds and links. Empty if there is no prediction."""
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
        candidate = preview.get("placement")
        if preview.get("prediction") and candidate and _seats(candidate) == _seats(placement):
            return figures_of(preview["prediction"], point), preview["prediction"]["is_measured"]
    return {}, False


def _seats(placement: Placement) -> list[tuple[Any, ...]]:
    return [tuple(seat.get(key) for key in _SEAT) for seat in placement["seats"]]


def figures_of(prediction: dict[str, Any], point: Point) -> dict[str, float]:
    """A planner's prediction in the metrics of a run. With concurrent prefills, no time to first token
    is predicted.
    """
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
