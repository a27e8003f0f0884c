"""GET /events: the state of the mesh, and then each change, as server-sent events.

The first event has the full state. Later ones have the changes (`difference`) and messages that explain them
(`notices`):

    data: {"node_id": "…", "version": "…", "time": 1797966405.5, "key_needed": false,
           "changed": {"nodes": {…}, "instances": {…}, …}, "gone": {}, "news": []}
    data: {"changed": {"members": {"12D3…": {"state": "dead", …}}}, "gone": {"nodes": ["12D3…"]},
           "news": ["bob no longer responds. …"]}

Each section maps an id to a small JSON object, and only the objects that changed are sent. They contain no prompts,
responses or secrets, so requests have their handles in place of their ids. Without changes, an empty event is sent
every HEARTBEAT_SECONDS, so that a page notices a lost node.

A caller with a client key receives only what the chat page needs: models, instances, node names and the caller's own
requests.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import AsyncGenerator, Container, Iterable
from dataclasses import asdict
from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

import meshinfer
from meshinfer.api.admin.instance_json import instance_for_guest, instance_to_json
from meshinfer.api.admin.members import other_releases
from meshinfer.api.admin.models import pull_json
from meshinfer.api.admin.notices import News
from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.backend import Backend, MemberEntry
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.sse import CONTENT_TYPE, UNBUFFERED, data_event
from meshinfer.api.naming.model_lookup import names_in
from meshinfer.api.naming.model_names import MeantModel, ModelNames
from meshinfer.api.naming.models import entry_to_json
from meshinfer.api.security.client_keys import caller_name, client_key_id, hash_by_id
from meshinfer.api.security.sign_outs import SignIn, is_signed_out
from meshinfer.api.spec.endpoints import EVENTS
from meshinfer.base.errors import QueueFull
from meshinfer.base.ids import InstanceId, ModelId, handle_of
from meshinfer.jobs.ownership import ANONYMOUS
from meshinfer.models.forms import pinned_in
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology, card_to_json
from meshinfer.wire.model_records import PRIVATE
from meshinfer.wire.warning_topics import LASTING_TOPICS

LOOK_SECONDS = 0.5
"""Interval for polling the mesh state while a client is connected.

Token rates and loading progress change constantly, so waiting for a change signal would save no work.
"""
HEARTBEAT_SECONDS = 5.0
MOST_LINKED_NODES = 32
"""Above this number of nodes, events omit the links, because a diagram of a thousand links is unreadable."""
_MOST_STREAMS_OF_KEY = 64
"""Maximum number of open event streams for one client key.

Each stream computes the mesh state twice a second, so thousands would occupy the event loop.
"""

State = dict[str, dict[str, Any]]
"""The mesh state that /events sends, indexed by section and then by item id."""


class EventsApi(Endpoints):
    """Serves GET /events, the stream of changes to the mesh state."""

    def __init__(self, backend: Backend, requests: RecentRequests, *, key_needed: bool) -> None:
        self._backend, self._requests, self._key_needed = backend, requests, key_needed
        self._streams = Counter[str]()
        """The number of open streams, by the id of the client's key."""

    @route("GET", "/events", media_types=(EVENTS,))
    async def _events(self, request: Request) -> ASGIApp:
        """The state of the mesh, then each change with its reason."""
        key_id = client_key_id(request)
        state = request.state
        events = () if request.method == "HEAD" else self._stream(key_id, state.has_cookie, state.sign_in)

        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            if key_id and self._streams[key_id] >= _MOST_STREAMS_OF_KEY:
                raise QueueFull(f"this key has {_MOST_STREAMS_OF_KEY} streams of events", do="close some pages")
            self._streams[key_id] += 1
            try:
                await StreamingResponse(events, media_type=CONTENT_TYPE, headers=UNBUFFERED)(scope, receive, send)
            finally:
                self._streams[key_id] -= 1

        return respond

    async def _stream(self, key_id: str, has_cookie: bool, sign_in: SignIn | None) -> AsyncGenerator[bytes]:
        has_key = bool(key_id) and not key_id.startswith(ANONYMOUS)
        clock_offset = time.time() - trio.current_time()
        own, news = self._backend.node_id, News()
        news.own = own
        news.update(self._backend.topology(), (), trio.current_time())  # the initial state produces no notices
        news.of_interruptions(self._backend.interruptions(), trio.current_time())
        state: State = live_state(self._backend, self._requests, clock_offset, key_id)
        yield data_event(
            {
                "node_id": own,
                "version": meshinfer.__version__,
                "time": time.time(),
                "key_needed": self._key_needed or has_key,
                "is_client": bool(key_id),
                "is_signed_in": has_cookie,
                "changed": state,
                "gone": {},
                "news": [],
            }
        )
        sent_at = trio.current_time()
        while not self._is_leaving():  # an open response would delay the agent's shutdown
            await trio.sleep(LOOK_SECONDS)
            if has_key and not hash_by_id(self._backend.registry, key_id):
                return
            if sign_in and is_signed_out(self._backend.registry, sign_in):
                return
            before, state = state, live_state(self._backend, self._requests, clock_offset, key_id)
            left = [one.node_id for one in self._backend.members() if one.state == "left"]
            sentences = [] if key_id else news.update(self._backend.topology(), left, trio.current_time())
            sentences += [] if key_id else news.of_interruptions(self._backend.interruptions(), trio.current_time())
            changes = difference(before, state)
            if changes or sentences or trio.current_time() >= sent_at + HEARTBEAT_SECONDS:
                sent_at = trio.current_time()
                yield data_event({**changes, "news": sentences} if changes or sentences else {})

    def _is_leaving(self) -> bool:
        card = self._backend.topology().by_id.get(self._backend.node_id)
        return card is None or card.leaving


def live_state(backend: Backend, requests: RecentRequests, clock_offset: float, key_id: str = "") -> State:
    """Return the current mesh state for /events.

    `clock_offset` is Unix time minus this node's monotonic time. A non-empty `key_id` limits the state to what that
    client key may see.
    """
    topology = backend.topology()
    pinned = pinned_in(topology)
    instances = backend.instances()
    staying = {one.instance_id for one in instances if one.placement.model_id in pinned}
    visible = [one for one in requests.all() if key_id in {"", one.client_key_id}]
    callers = {each: each and caller_name(backend.registry, each) for each in {one.client_key_id for one in visible}}
    names, models = names_in(backend), {entry.model_id: entry_to_json(entry) for entry in backend.models()}
    for model_id, model in models.items():
        if (name := names.name_of_id(model_id)) != model_id:
            model["name"] = name
    shared: State = {
        "instances": {
            one.instance_id: instance_for_guest(one) if key_id else instance_to_json(one, topology) for one in instances
        },
        "interruptions": {one.model_id: one.to_json() for one in backend.interruptions()},
        "models": {**models},
        "own_models": _own_models(names),
        "requests": {
            handle_of(one.request_id): one.to_json(clock_offset) | {"key": callers[one.client_key_id]}
            for one in visible
        },
    }
    if key_id:
        return {"nodes": {card.node_id: {"name": card.name} for card in topology.nodes}, **shared}
    own = topology.by_id.get(backend.node_id)
    past = () if own and own.warning else LASTING_TOPICS
    return {
        "nodes": {card.node_id: _node(card, staying) for card in topology.nodes},
        "links": _links(topology) if len(topology.nodes) <= MOST_LINKED_NODES else {},
        "members": _members(backend.members(), clock_offset),
        "dropouts": _dropouts(backend, clock_offset),
        "other_releases": {each["node_id"]: each for each in other_releases(backend)},
        "pulls": {pull.model_id: pull_json(pull) for pull in backend.pulls.all()},
        "warnings": {one.text: asdict(one) for one in backend.warnings() if one.topic not in past},
        **shared,
    }


def difference(before: State, after: State) -> dict[str, Any]:
    """Compare two states: `changed` has each section's new and changed items, and `gone` the removed ids."""
    changed: State = {}
    gone: dict[str, list[str]] = {}
    for section, items in after.items():
        known = before.get(section, {})
        if fresh := {key: item for key, item in items.items() if known.get(key) != item}:
            changed[section] = fresh
        if lost := [key for key in known if key not in items]:
            gone[section] = lost
    return {"changed": changed, "gone": gone} if changed or gone else {}


def _node(card: NodeCard, staying: Container[InstanceId]) -> dict[str, Any]:
    """Return a node's card as JSON, with `model_room_bytes` added.

    That field is the memory available for one more model after evicting all instances except those in `staying`.
    """
    kept = sum(
        seat.promised_bytes + sum(size for _, size in seat.pool_bytes)
        for seat in card.seats
        if seat.instance_id in staying
    )
    usable = card.memory_usable_bytes + sum(each.usable_bytes for each in card.pools)
    room = max(0, usable - kept - card.runner_overhead_bytes)
    return {**card_to_json(card), "model_room_bytes": room}


def _own_models(names: ModelNames) -> dict[str, Any]:
    return {
        each.key: {
            "model_id": each.model_id,
            "is_private": each.kind == PRIVATE,
            "hides_weights": names.is_unlisted(each.model_id),
            "deletes_weights": names.after_removal(MeantModel(ModelId(each.model_id), each))[1],
        }
        for each in names.own_models()
    }


def _links(topology: Topology) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for link in topology.links:
        about = topology.link_to_json(link)
        del about["age_seconds"]  # the age changes constantly and would cause an event at every poll
        found[f"{link.source} {link.target}"] = {"source": link.source, "target": link.target, **about}
    return found


def _dropouts(backend: Backend, clock_offset: float) -> dict[str, Any]:
    """The recent losses of other laptops, with their causes."""
    called = backend.topology().called
    return {
        f"{each.node_id} {each.lost_at:.0f}": {
            **asdict(each),
            "lost_at": round(each.lost_at + clock_offset, 1),
            "back_at": None if each.back_at is None else round(each.back_at + clock_offset, 1),
            "name": called(each.node_id),
            "why": each.why(called(backend.node_id)),
        }
        for each in backend.dropouts()
    }


def _members(members: Iterable[MemberEntry], clock_offset: float) -> dict[str, Any]:
    """The nodes whose state is not `alive`."""
    return {
        member.node_id: {
            "name": member.name,
            "state": member.state,
            "cause": member.cause,
            **({"stalls": True} if member.stalls else {}),
            "since": round(member.since + clock_offset),
            "awaited_by": member.awaited_by,
        }
        for member in members
        if member.state != "alive"
    }
