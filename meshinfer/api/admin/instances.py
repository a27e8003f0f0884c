"""Endpoints to inspect and control the mesh: topology, previews and instances.

A call that changes something responds when the change is complete: with 201 and the instance, or with a refusal and the
figures that explain it.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import asdict
from functools import partial
from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.admin.instance_json import instance_for_guest, instance_to_json
from meshinfer.api.admin.place_options import (
    AwaitedInstance,
    PlaceOptions,
    PlaceParser,
    PreviewQuery,
    WithPlacement,
    parse_download_rate,
    query_to_object,
    workload_of,
)
from meshinfer.api.admin.placements import placement_to_json
from meshinfer.api.admin.previews import (
    declined_to_json,
    download_to_json,
    layers_to_json,
    losses_to_json,
    preview_to_json,
    refusal_to_json,
)
from meshinfer.api.admin.schemas import (
    AwaitedNode,
    DeletedInstance,
    ForgottenLoad,
    InstanceAnswer,
    InstancesAnswer,
    LatestPlacements,
    LossesAnswer,
    PreviewsAnswer,
    RemarksAnswer,
    SharedPrefillPreview,
    StateAnswer,
    TopologyAnswer,
)
from meshinfer.api.admin.unloading import batches_needing, waiting_requests
from meshinfer.api.admin.what_if import WhatIf, compared
from meshinfer.api.backend import Backend, MemberEntry
from meshinfer.api.errors import BadParameter, headers_of, openai_body
from meshinfer.api.http.body import read_json_object
from meshinfer.api.http.response import ProgressLines, json_made_in_thread
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.http.validation import validated
from meshinfer.api.naming.model_lookup import model_with_id
from meshinfer.api.naming.models import entry_to_json, facts_in_time
from meshinfer.api.security.client_keys import client_key_id
from meshinfer.api.spec.endpoints import JSON, LINES
from meshinfer.base.errors import DeadlineExceeded, MeshinferError, NoRoom, Refused
from meshinfer.base.ids import InstanceId, ModelId
from meshinfer.config import Settings
from meshinfer.models.catalogue import alias_of
from meshinfer.node.instances import Instance, is_extra_among, unknown_instance
from meshinfer.node.records.laptops import last_known
from meshinfer.placement.fallback_steps import preview_first
from meshinfer.planning.capacity.pool_sizes import context_limit
from meshinfer.planning.changes import FurtherLaptop, with_changes
from meshinfer.planning.files.downloads import load_seconds
from meshinfer.planning.files.model_form import GGUF_FORM
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Plan
from meshinfer.planning.reports.slow_nodes import remarks
from meshinfer.planning.reports.tensor_verdict import tensor_verdict
from meshinfer.planning.shared_prefill import PrefillQuery, plan_prefill
from meshinfer.planning.workload import Constraints
from meshinfer.sessions.loading import Load
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement
from meshinfer.wire.messages import Place
from meshinfer.wire.requests import Waiting

LONG_PROMPT_TOKENS = 4096
MOST_SHOWN = 256
"""Number of preview placements to cache; each takes about 2 KB."""

_MAX_BODY_BYTES = 2**20
"""Size limit for a request body. It fits a preview with the maximum number of seats."""


class ControlApi(Endpoints):
    """Serves GET /node_id, /topology and /state, and the routes for previews and instances."""

    def __init__(self, backend: Backend, settings: Settings) -> None:
        self._backend = backend
        self._settings = settings
        self._parser = PlaceParser(backend, settings)
        self._shown: OrderedDict[str, Placement] = OrderedDict()
        """The placements of the latest previews, by id.

        An id depends on all planning options, so a client could not reconstruct the placement from the id alone.
        """

    @route("GET", "/node_id", answer=str)
    async def _node_id(self, request: Request) -> Response:
        """The id of this node."""
        del request
        return JSONResponse(self._backend.node_id)

    @route("GET", "/topology", answer=TopologyAnswer)
    async def _topology(self, request: Request) -> Response:
        """Live nodes, the links between them, and the laptops that are away."""
        del request
        topology, away = self._backend.topology(), self._backend.away()
        known = {node: facts for node in away if (facts := last_known(self._backend.registry, node))}
        absent = {name: value for name, value in (("away", away), ("last_known", known)) if value}
        return await json_made_in_thread(lambda: topology.to_json() | absent)

    @route("GET", "/topology/losses", answer=LossesAnswer)
    async def _losses(self, request: Request) -> Response:
        """Predict the effect of losing each node, and list the layers that no live node has."""
        del request
        found = await self._backend.losses()
        return await json_made_in_thread(
            lambda: {
                "losses": losses_to_json(found.of_nodes),
                "lost_layers": layers_to_json(found.lost_layers),
                "failovers": found.failovers,
            }
        )

    @route("GET", "/topology/remarks", answer=RemarksAnswer)
    async def _remarks(self, request: Request) -> Response:
        """For each instance, why some nodes run none of its layers or run them slowly, and what would help."""
        del request
        # Skip models that are about to move back to their chosen placement. Otherwise a node that has just returned
        # would be reported as unneeded.
        returning = {each.model_id for each in self._backend.interruptions() if each.next_step == "restore"}
        settled = (each for each in self._backend.instances() if each.placement.model_id not in returning)
        placements = {each.instance_id: each.placement for each in settled}
        cards = await facts_in_time(self._backend.model_card, {each.model_id for each in placements.values()})
        topology = self._backend.topology()
        return await json_made_in_thread(
            lambda: {
                "remarks": {
                    instance_id: _remarks_to_json(topology, cards[placement.model_id], placement)
                    for instance_id, placement in placements.items()
                    if placement.model_id in cards
                }
            }
        )

    @route("GET", "/state", answer=StateAnswer)
    async def _state(self, request: Request) -> Response:
        """Everything that this node knows about the mesh, without prompts and secrets."""
        del request
        topology, instances = self._backend.topology(), self._backend.instances()
        runners, models = self._backend.runners(), self._backend.models()
        return await json_made_in_thread(
            lambda: {
                "node_id": self._backend.node_id,
                "topology": topology.to_json(),
                "instances": [instance_to_json(instance, topology) for instance in instances],
                "runners": [asdict(runner) for runner in runners],
                "models": [entry_to_json(entry) for entry in models],
            }
        )

    @route("GET", "/instance/previews", answer=PreviewsAnswer, query=PreviewQuery)
    async def _previews(self, request: Request) -> Response:
        """Every placement of a model with its prediction, and every refusal."""
        options = validated(PreviewQuery, query_to_object(request.query_params))
        stated_rate = parse_download_rate(options.download_rate)
        places = await self._parser.places_for(await self._parser.with_form(options), self._backend.card_for_plan)
        what_if = WhatIf(self._backend, places)
        changes = await what_if.parse(options.assume) if options.assume else ()
        now = await what_if.outcome()
        outcome = await what_if.outcome(changes) if changes else now
        advice = await what_if.advice(outcome, has_context=bool(options.context)) if options.advise else None
        place, preview = outcome.place, await self._backend.with_losses(outcome.preview, changes)
        model_id, topology = place.model_id, with_changes(self._backend.topology(), changes)
        further = (each.card for each in (*self._backend.absent_laptops(), *changes) if isinstance(each, FurtherLaptop))
        for plan in () if changes else preview.plans:
            self._shown[plan.placement.placement_id] = plan.placement
            self._shown.move_to_end(plan.placement.placement_id)
        while len(self._shown) > MOST_SHOWN:
            self._shown.popitem(last=False)
        cards = await facts_in_time(self._backend.card_for_plan, [model_id] if preview.plans else [])
        card, source = cards.get(model_id), "recent" if preview.recent_workload else "default"
        return await json_made_in_thread(
            lambda: {
                "previews": preview_to_json(model_id, preview, topology),
                "declined": [declined_to_json(declined) for declined in preview.declined],
                "losses": losses_to_json(preview.losses),
                "disk_failovers": preview.disk_failovers,
                "download": preview.download and download_to_json(preview.download, stated_rate),
                "load_seconds": load_seconds(preview.plans[0], topology) if preview.plans else None,
                "evicts": list(preview.evicts),
                "workload": "requested" if place.workload.has_chosen_sizes else source,
                "shared_prefill": card and self._shared_prefill(place, preview.plans[0], card, topology),
                "remarks": _remarks_to_json(topology, card, preview.plans[0].placement) if card else [],
                "tensor_parallelism": preview.query and tensor_verdict(preview.query, preview),
                "assumed": compared(now, outcome) if changes else None,
                "advice": advice,
                "further_nodes": {each.node_id: each.name for each in further},
            }
        )

    def _shared_prefill(
        self, place: Place, plan: Plan, card: ModelCard, topology: Topology
    ) -> SharedPrefillPreview | None:
        """Predict the prefill time if idle nodes compute some of the layers.

        The prediction uses the requested prompt length, or a long prompt if no length was requested.
        """
        if place.is_fixed or plan.prediction is None or not self._settings.shared_prefill:
            return None
        tokens = plan.prediction.prompt_tokens
        if not place.workload.has_chosen_sizes:
            tokens = max(tokens, min(LONG_PROMPT_TOKENS, plan.placement.pool_tokens, context_limit(card)))
        shared = plan_prefill(
            PrefillQuery(plan.placement, card, topology, self._backend.node_id, range(tokens)), may_load=True
        )
        return shared and {
            "prompt_tokens": tokens,
            "seconds": shared.seconds,
            "alone_seconds": shared.alone_seconds,
            "helper_ids": [seat.node_id for seat in shared.helpers],
        }

    @route("GET", "/instance/previews/latest", answer=LatestPlacements)
    async def _latest(self, request: Request) -> Response:
        """Placements that this node has shown in previews, the latest last."""
        del request
        placements = list(self._shown.values())
        return await json_made_in_thread(lambda: {"placements": [placement_to_json(each) for each in placements]})

    @route("GET", "/instance", answer=InstancesAnswer)
    async def _instances(self, request: Request) -> Response:
        """All instances, with the state of each seat, and the nodes that models wait for."""
        found, topology = self._backend.instances(), self._backend.topology()
        awaited = [_awaited_to_json(each) for each in self._backend.members() if each.awaited_by]
        extras = [each.instance_id for each in found if is_extra_among(each, found)]
        reports = [each.to_json() for each in self._backend.interruptions()]
        optional = {"waiting_for": awaited, "extra_ids": extras, "interruptions": reports}
        more = {name: value for name, value in optional.items() if value}
        to_json = instance_for_guest if client_key_id(request) else partial(instance_to_json, topology=topology)
        return await json_made_in_thread(lambda: {"instances": [to_json(each) for each in found], **more})

    @route("POST", "/instance", answer=InstanceAnswer, body=PlaceOptions | WithPlacement | Placement, status=201)
    async def _place(self, request: Request) -> Response:
        """Place a model: as the planner chooses, or as in a preview."""
        body = await read_json_object(request, min(_MAX_BODY_BYTES, self._settings.api_body_limit_bytes))
        try:
            places = await self._parser.places_from(body)
        except BadParameter as error:
            # 422, because the body is valid JSON but its content is invalid.
            return JSONResponse(openai_body(error), 422, headers_of(error))
        place = places[0]
        deadline = self._settings.request_deadline_seconds or self._settings.request_stall_seconds or math.inf
        try:
            with trio.fail_after(deadline):
                place = await self._first_that_fits(places)
                instance = await self._backend.place(place)
        except (NoRoom, Refused) as error:
            refusals = await self._refusals(place)
            return JSONResponse({**openai_body(error), "refusals": refusals}, 409, headers_of(error))
        except trio.TooSlowError:
            raise DeadlineExceeded(f"not placed after {deadline:.0f} s", do="see `meshinfer status`") from None
        if body.get("remember"):
            await self._backend.remember(place)
        return JSONResponse(
            instance_to_json(instance, self._backend.topology()), 201, {"location": f"/instance/{instance.instance_id}"}
        )

    @route("GET", "/instance/{instance_id}", answer=InstanceAnswer)
    async def _instance(self, request: Request) -> Response:
        """An instance, with the state of each seat."""
        instance = self._instance_named(request.path_params["instance_id"])
        return JSONResponse(instance_to_json(instance, self._backend.topology()))

    @route("POST", "/loads", body=PlaceOptions | WithPlacement | AwaitedInstance, media_types=(JSON, LINES))
    async def _load(self, request: Request) -> Any:
        """Place a model, or follow an instance, until the model is ready; the response streams the progress."""
        body = await read_json_object(request, min(_MAX_BODY_BYTES, self._settings.api_body_limit_bytes))

        async def place(asked: Place) -> Instance:
            instance = await self._backend.place(asked)
            if body.get("remember"):
                await self._backend.remember(asked)
            return instance

        if body.keys() == {"instance_id"}:
            instance = self._instance_named(str(body["instance_id"]))
            load = Load(
                Place(instance.placement.model_id, workload_of(instance.placement), Constraints()), None, instance
            )
        else:
            load = Load(await self._first_that_fits(await self._parser.places_from(body)), place)
        last: dict[str, Any] = {}

        def line() -> dict[str, Any]:
            sign, topology = load.sign or Waiting("planning", 0.0), self._backend.topology()
            instance = load.instance and instance_to_json(load.instance, topology)
            return {"phase": sign.phase, "waits_for": sign.waits_for, "instance": instance}

        async def job() -> None:
            await self._backend.load(load)
            last.update(line(), phase="ready")

        return ProgressLines(job, line, last)

    def _instance_named(self, named: str) -> Instance:
        for instance in self._backend.instances():
            if instance.instance_id == named:
                return instance
        raise unknown_instance(named)

    async def _first_that_fits(self, places: list[Place]) -> Place:
        return (await preview_first(places, self._backend.previews))[0] if places[1:] else places[0]

    @route("DELETE", "/instance/{instance_id}", answer=DeletedInstance)
    async def _delete(self, request: Request) -> Response:
        """Free an instance's memory on all nodes."""
        instance_id = InstanceId(request.path_params["instance_id"])
        found = [each.placement.model_id for each in self._backend.instances() if each.instance_id == instance_id]
        deleted = await self._backend.delete(instance_id)
        return JSONResponse(
            {
                "instance_id": deleted.instance_id,
                "freed_bytes": deleted.freed_bytes,
                # These nodes keep the memory until they learn of the deletion.
                "unconfirmed": list(deleted.unconfirmed),
                **(await self._needed_by(found[0]) if found else {}),
            }
        )

    @route("DELETE", "/loads/{model_id:path}", answer=ForgottenLoad)
    async def _forget(self, request: Request) -> Response:
        """Do not load a model again after a restart of any node, and forget the options of its load."""
        resolved = await model_with_id(self._backend, name := request.path_params["model_id"])
        model_id = resolved.model_id if resolved else ModelId(name)
        is_forgotten = await self._backend.forget(model_id)
        return JSONResponse({"model_id": model_id, "forgotten": is_forgotten, **await self._needed_by(model_id)})

    async def _needed_by(self, model_id: ModelId) -> dict[str, Any]:
        batches, waiting = await batches_needing(self._backend, model_id), waiting_requests(self._backend, model_id)
        return {**({"needed_by": batches} if batches else {}), **({"warning": str(waiting)} if waiting else {})}

    async def _refusals(self, place: Place) -> list[dict[str, Any]]:
        """The planner's refusals for this model; empty if they are not available."""
        try:
            preview = await self._backend.previews(place)
        except MeshinferError:  # these refusals are only additional information
            return []
        return [refusal_to_json(place.model_id, refusal) for refusal in preview.refusals]


def _awaited_to_json(member: MemberEntry) -> AwaitedNode:
    seconds = round(trio.current_time() - member.since, 1)
    return {
        "node_id": member.node_id,
        "name": member.name,
        "missing_seconds": seconds,
        "model_ids": [*member.awaited_by],
    }


def _remarks_to_json(topology: Topology, card: ModelCard, placement: Placement) -> list[dict[str, Any]]:
    if card.digest != placement.model_digest:  # a pull has replaced the model
        return []
    alias = alias_of(card.model_id)
    return [asdict(each) for each in remarks(topology, card, placement, alias and f"{alias}:{GGUF_FORM}")]
