"""Converts an instance to JSON, in full for the owner and in part for a guest. Pure."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from meshinfer.api.admin.placements import placement_to_json
from meshinfer.api.admin.previews import (
    NO_NODES,
)
from meshinfer.node.instances import Instance
from meshinfer.planning.capacity.reductions import reductions
from meshinfer.planning.reports.engine_texts import runs_on
from meshinfer.topology.graph import Topology
from meshinfer.topology.speculation import NO_ROLLBACK, NOT_LOADED, SWITCHED_OFF


def instance_to_json(instance: Instance, topology: Topology = NO_NODES) -> dict[str, Any]:
    """An instance, with the state of each seat. `topology` gives the names of devices."""
    seats: list[dict[str, Any]] = []
    for index, (seat, report) in enumerate(zip(instance.placement.seats, instance.reports, strict=True)):
        about: dict[str, Any] = {"seat_index": index, "node_id": seat.node_id, "start": seat.start, "end": seat.end}
        about |= {"engine": instance.placement.engine_of(seat), "runs_on": runs_on(topology, instance.placement, seat)}
        if report is None:
            about["state"] = "missing"
        else:
            about |= {
                "state": report.state,
                "progress": report.progress,
                "promised_bytes": report.promised_bytes + sum(size for _, size in report.pool_bytes),
                "resident_bytes": report.resident_bytes,
                "peak_engine_bytes": report.peak_engine_bytes,
                "peak_process_bytes": report.peak_process_bytes,
                "sessions": report.sessions,
                "micro_batches": report.micro_batches,
                "step_seconds": report.step_seconds,
                "error": report.error,
            }
        seats.append(about)
    return {
        "instance_id": instance.instance_id,
        "model_id": instance.placement.model_id,
        "epoch": instance.epoch,
        # Placements that were superseded after a network partition and are still finishing their running responses.
        "outlived": [{"epoch": epoch, "placement_id": key} for epoch, key in sorted(instance.superseded)],
        "state": instance.state,
        "progress": instance.progress,
        **({"seconds_left": instance.seconds_left} if instance.seconds_left else {}),
        **({"from_disk": True} if instance.placement.stands_in_for else {}),
        **({"chosen_by_user": True} if instance.placement.is_fixed else {}),
        **({"reduced": reduced} if (reduced := reductions(instance.placement)) else {}),
        "error": instance.error,
        **(_error_fields(instance) if instance.error else {}),
        "seats": seats,
        "placement": placement_to_json(instance.placement),
        **_speculation_field(instance),
    }


def _error_fields(instance: Instance) -> dict[str, Any]:
    return {
        "error_code": instance.error_code,
        "error_reason": instance.error_reason,
        "error_node_id": instance.failed_node_id,
    }


def _speculation_field(instance: Instance) -> dict[str, Any]:
    first, placement = instance.reports[0], instance.placement.as_run
    if instance.state != "ready" or first is None or (report := first.speculation) is None:
        return {}
    sources = [] if report.obstacle in {SWITCHED_OFF, NO_ROLLBACK} else ["prompt_lookup"]
    if sources and (placement.mtp or placement.draft) and report.obstacle != NOT_LOADED:
        sources.append("mtp_head" if placement.mtp else "draft_model")
    return {"speculation": {"sources": sources, **asdict(report)}}


def instance_for_guest(instance: Instance) -> dict[str, Any]:
    """Return an instance as JSON for a guest: without devices, memory, load, or error text, which may name files."""

    def only(fields: dict[str, Any], *names: str) -> dict[str, Any]:
        return {name: fields[name] for name in names if name in fields}

    whole = instance_to_json(instance)
    return {
        **only(whole, "instance_id", "model_id", "epoch", "state", "progress", "seconds_left", "reduced"),
        "error": "",
        "seats": [only(seat, "seat_index", "node_id", "start", "end", "state") for seat in whole["seats"]],
        "placement": {
            **only(
                whole["placement"], "placement_id", "model_id", "model_digest", "layer_count", "strategy", "channel"
            ),
            **only(whole["placement"], "context_tokens", "concurrency", "kv_cache", "embedder"),
            "seats": [only(seat, "node_id", "start", "end") for seat in whole["placement"]["seats"]],
        },
    }
