"""What `GET /events` shows: this node's knowledge of the mesh as small items that change one by one. Pure.

Each section maps an id to a JSON object. `difference` finds the items that changed, so that a page receives little and
always shows what the API reports. There are no prompts, answers and secrets in it.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import asdict
from typing import Any

from meshinfer.api.admin.instances import instance_to_json
from meshinfer.api.admin.models import pull_json
from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.backend import Backend, MemberEntry
from meshinfer.api.models import entry_to_json
from meshinfer.base.ids import InstanceId
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology, card_to_json

State = dict[str, dict[str, Any]]
"""Section → id → item."""

MOST_LINKED_NODES = 32
"""Links are left out in larger meshes: nobody can read a picture of a thousand links."""


def live_state(backend: Backend, requests: RecentRequests, clock_offset: float) -> State:
    """`clock_offset` is Unix time minus this node's monotonic time."""
    topology = backend.topology()
    pinned = {model_id for card in topology.nodes for model_id in card.pinned}
    instances = backend.instances()
    staying = {one.instance_id for one in instances if one.placement.model_id in pinned}
    return {
        "nodes": {card.node_id: _node(card, staying) for card in topology.nodes},
        "links": _links(topology) if len(topology.nodes) <= MOST_LINKED_NODES else {},
        "members": _members(backend.members(), clock_offset),
        "instances": {one.instance_id: instance_to_json(one) for one in instances},
        "models": {entry.model_id: entry_to_json(entry) for entry in backend.models()},
        "pulls": {pull.model_id: pull_json(pull) for pull in backend.pulls.all()},
        "warnings": {one.text: asdict(one) for one in backend.warnings()},
        "requests": {one.request_id: one.to_json(clock_offset) for one in requests.all()},
    }


def difference(before: State, after: State) -> dict[str, Any]:
    """`changed` has the new and changed items of each section, `gone` the ids of the others."""
    changed: State = {}
    gone: dict[str, list[str]] = {}
    for section, items in after.items():
        known = before.get(section, {})
        if news := {key: item for key, item in items.items() if known.get(key) != item}:
            changed[section] = news
        if lost := [key for key in known if key not in items]:
            gone[section] = lost
    return {"changed": changed, "gone": gone} if changed or gone else {}


def _node(card: NodeCard, staying: Container[InstanceId]) -> dict[str, Any]:
    """`model_room_bytes` is the memory for one more model, after eviction of all but the instances in `staying`."""
    kept = sum(seat.promised_bytes for seat in card.seats if seat.instance_id in staying)
    room = max(0, card.memory_usable_bytes - kept - card.runner_overhead_bytes)
    return {**card_to_json(card), "model_room_bytes": room}


def _links(topology: Topology) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for link in topology.links:
        about = topology.link_to_json(link)
        del about["age_seconds"]  # changes all the time
        found[f"{link.source} {link.target}"] = {"source": link.source, "target": link.target, **about}
    return found


def _members(members: Iterable[MemberEntry], clock_offset: float) -> dict[str, Any]:
    """The nodes whose state is not `alive`."""
    return {
        member.node_id: {
            "name": member.name,
            "state": member.state,
            "cause": member.cause,
            "since": round(member.since + clock_offset),
        }
        for member in members
        if member.state != "alive"
    }
