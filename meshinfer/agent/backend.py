"""The `Backend` of a real agent: connects the HTTP API to its services."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from meshinfer.agent.services import Services
from meshinfer.agent.stored_models.deletions import ModelDeletions
from meshinfer.agent.stored_models.following import FollowedModels
from meshinfer.api.admin.recent_warnings import Warned
from meshinfer.api.backend import Deleted, MemberEntry, MeshRoster, ModelEntry, RunnerEntry
from meshinfer.api.batch_needs import BatchNeeds
from meshinfer.base.errors import NoRoom, Refused, UnknownModel
from meshinfer.base.ids import InstanceId, ModelId, NodeId, SessionId
from meshinfer.base.shared_work import SharedWork
from meshinfer.failover.losses import losses_now, with_losses
from meshinfer.models.found_descriptions import FoundDescription
from meshinfer.models.progress import Progress
from meshinfer.models.versions import is_superseded
from meshinfer.node.instances import Instance
from meshinfer.node.model_files.files import ModelFiles
from meshinfer.node.model_files.pulls import Pulls, RemotePulls
from meshinfer.planning.changes import Change, FurtherLaptop
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import MeshLosses, Preview
from meshinfer.planning.workload import Workload
from meshinfer.sessions.events import EventStream
from meshinfer.sessions.idle_prefill import IdlePrefill
from meshinfer.sessions.loading import Load
from meshinfer.topology.graph import Topology
from meshinfer.wire.dropouts import Dropout
from meshinfer.wire.embeddings import EmbedRequest
from meshinfer.wire.images import ImageLayout
from meshinfer.wire.interruptions import Interruption
from meshinfer.wire.layer_check import CheckReply
from meshinfer.wire.logs import LogPage, LogQuery
from meshinfer.wire.messages import HubModel, Place
from meshinfer.wire.model_copies import CopiesReport, DeletionReports
from meshinfer.wire.requests import GenerateRequest
from meshinfer.wire.trial import DropReply, SoftwareVersions
from meshinfer.wire.wifi import WifiReport


class AgentBackend:
    """Implements `api.backend.Backend`."""

    def __init__(
        self,
        services: Services,
        text_directory: Callable[[ModelId], Awaitable[Path]],
        members: Callable[[], tuple[MemberEntry, ...]] = tuple,
        join_code: str | None = None,
        pulls: Pulls | None = None,
        remove_model: Callable[[ModelId], Awaitable[None]] | None = None,
        remote_pulls: RemotePulls | None = None,
        warnings: Callable[[], tuple[Warned, ...]] = tuple,
        files: ModelFiles | None = None,
        deletions: ModelDeletions | None = None,
        followed: FollowedModels | None = None,
        roster: MeshRoster | None = None,
        check_wifi: Callable[[], Awaitable[list[WifiReport]]] | None = None,
    ) -> None:
        """Create the backend. Omitting an optional service disables its feature.

        Without `pulls`, models are only copied from other nodes. Without `remove_model`, no model can be removed.
        Without `remote_pulls`, other nodes' pulls cannot be cancelled. Without `deletions`, other nodes keep their
        copies. Without `files` and `followed`, other programs' models are neither described nor kept in sync. `roster`
        holds the current join code, and overrides `join_code`. Without `check_wifi`, no link counts as Wi-Fi.
        """
        self._services = services
        self._this_node = services.this_node
        self._waits, self._choices = services.planner.node_waits, services.placer.choices
        self._text_directory = text_directory
        self._members, self._join_code, self._warnings = members, join_code, warnings
        self._remove_model, self._remote_pulls = remove_model, remote_pulls
        self._files, self._deletions, self._followed = files, deletions, followed
        self._shared = SharedWork[tuple[str, ModelId]]()
        self.pulls = pulls or Pulls(self._copy)
        self.registry, self.usage = services.registry, services.usage
        self.roster, self._check_wifi = roster, check_wifi
        self.cache, self.pausing = services.cache, services.pausing
        self.detached, self.batches = services.detached, services.batches
        self.batch_needs = BatchNeeds()

    @property
    def node_id(self) -> NodeId:
        return self._this_node.node_id

    def topology(self) -> Topology:
        return self._this_node.mesh.topology()

    def instances(self) -> tuple[Instance, ...]:
        return self._this_node.instances()

    def models(self) -> tuple[ModelEntry, ...]:
        states = {instance.placement.model_id: instance.state for instance in self.instances()}
        held: dict[tuple[ModelId, str], tuple[int, list[NodeId]]] = {}
        for card in self.topology().nodes:
            for model in card.models:
                held.setdefault((model.model_id, model.digest), (model.file_bytes, []))[1].append(card.node_id)
        whole = set(held)
        in_part: dict[tuple[ModelId, str], dict[NodeId, int]] = {}
        for card in self.topology().nodes:
            parts = {(part.model_id, part.digest): part for part in (*card.parts, *card.rank_parts)}
            for model, part in parts.items():
                if not any((each.model_id, each.digest) == model for each in card.models):
                    in_part.setdefault(model, {})[card.node_id] = part.file_bytes
                if model not in whole:  # list the model anyway, since partial copies can still serve it
                    held.setdefault(model, (part.model_bytes, []))[1].append(card.node_id)
        return tuple(
            ModelEntry(*model, file_bytes, tuple(nodes), states.get(model[0], ""), in_part.get(model, {}))
            for model, (file_bytes, nodes) in sorted(held.items())
            if not is_superseded(self.topology().nodes, *model)
        )

    def runners(self) -> tuple[RunnerEntry, ...]:
        runners = self._services.seats.runners
        beats = runners.heartbeats()
        shown = self._this_node.own_card().seats
        placements = {(seat.instance_id, seat.epoch, seat.seat_index): seat.placement_id for seat in shown}
        return tuple(
            RunnerEntry(
                pid=pid,
                instance_id=key.instance_id,
                epoch=key.epoch,
                placement_id=placements.get((key.instance_id, key.epoch, key.seat_index), ""),
                seat_index=key.seat_index,
                resident_bytes=beats[key].resident_bytes if key in beats else 0,
                active_bytes=beats[key].active_bytes if key in beats else 0,
                cache_bytes=beats[key].cache_bytes if key in beats else 0,
                kept_bytes=beats[key].kept_bytes if key in beats else 0,
                sessions=beats[key].sessions if key in beats else 0,
                steps=beats[key].steps if key in beats else 0,
                tokens=beats[key].tokens if key in beats else 0,
                recomputed_tokens=beats[key].recomputed_tokens if key in beats else 0,
                peak_engine_bytes=beats[key].peak_engine_bytes if key in beats else 0,
                peak_process_bytes=beats[key].peak_process_bytes if key in beats else 0,
            )
            for key, pid in runners.pids().items()
        )

    def members(self) -> tuple[MemberEntry, ...]:
        members, awaited = {each.node_id: each for each in self._members()}, self._waits.awaited()
        absences = self._waits.absences()
        for node, away in absences.absent.items():
            if away.card.paused and node in self.topology().by_id:
                if node in awaited:
                    cause, waiting = "`meshinfer resume` there ends that", tuple(awaited[node])
                    members[node] = MemberEntry(node, away.card.name, "paused", cause, away.since, waiting)
            # A node that a model is waiting for may be missing from `members`, so create its entry if necessary.
            # Membership tracks only direct neighbours, and forgets absent ones after ten minutes.
            elif node in awaited or (node in members and members[node].state == "dead"):
                entry = members.get(node) or MemberEntry(node, "", "dead", "no node reaches it", away.since)
                waiting, stored = tuple(awaited.get(node, ())), tuple(sorted(absences.models_of(away)))
                members[node] = replace(entry, name=away.card.name, awaited_by=waiting, model_ids=stored)
        return tuple(members.values())

    def away(self) -> dict[NodeId, str]:
        cards = [each.card for each in self._waits.absences().absent.values()]
        if self.roster:  # the saved member list has laptops that are away for days, but no replaced or removed ones
            names = {each.node_id: each.name for each in cards}
            cards = [replace(each, name=names.get(each.node_id) or each.called) for each in self.roster.roster.members]
        live = self.topology().by_id
        return {each.node_id: each.name for each in cards if each.node_id not in live and not each.main_node_id}

    def dropouts(self) -> Sequence[Dropout]:
        return self._this_node.mesh.dropouts()

    def interruptions(self) -> list[Interruption]:
        reports = self._services.placer.interruptions.all()
        reported = {each.model_id for each in reports}
        return reports + [each for each in self._services.chosen_returns.reports() if each.model_id not in reported]

    def warnings(self) -> tuple[Warned, ...]:
        return self._warnings()

    async def read_log(self, node_id: NodeId, query: LogQuery) -> LogPage:
        return await self._services.logs.read(node_id, query)

    def join_code(self) -> str | None:
        return self.roster.roster.code if self.roster else self._join_code

    async def model_card(self, model_id: ModelId) -> ModelCard:
        try:
            return (await self._waits.model_info(model_id)).card
        except UnknownModel as unknown:
            return (await self._found(model_id, unknown)).card

    async def card_for_plan(self, model_id: ModelId) -> ModelCard:
        return (await self._this_node.card_for_plan(model_id))[0]

    async def hub_model(self, model_id: ModelId) -> HubModel:
        if self._this_node.hub_models is None:
            raise UnknownModel(f"this node does not look up {model_id} on the hub")
        return (await self._this_node.hub_models.get(model_id)).model

    async def usable_context(self, model_id: ModelId) -> int:
        return await self._services.placer.growth.usable_context(model_id, await self.model_card(model_id))

    async def context_with_absent(self, model_id: ModelId) -> tuple[int, list[str]]:
        return await self._services.placer.growth.context_with_absent(await self.model_card(model_id))

    async def context_obstacle(self, model_id: ModelId, tokens: int) -> NoRoom | None:
        known = self.topology().by_id.keys() | self._waits.absences().absent.keys()
        members = self.roster.roster.members if self.roster else ()
        unseen = [each.called for each in members if each.node_id not in known and not each.main_node_id]
        return await self._services.placer.growth.obstacle(await self.model_card(model_id), tokens, unseen)

    async def text_directory(self, model_id: ModelId) -> Path:
        try:
            fetch = partial(self._waits.briefly, model_id, self._text_directory)
            return await self._shared.result(("text", model_id), fetch)
        except UnknownModel as unknown:
            return (await self._found(model_id, unknown)).directory

    async def _found(self, model_id: ModelId, unknown: UnknownModel) -> FoundDescription:
        """Describe a model in another program's store, such as Ollama's. Raises `unknown` if no store has it."""
        if self._files:
            describe = partial(self._files.describe_found, model_id)
            if found := await self._shared.result(("description", model_id), describe):
                return found
        raise unknown

    async def fetch(self, model_id: ModelId, progress: Callable[[int, int], None]) -> None:
        await self._this_node.model_path(model_id, progress)

    async def take(self, model_id: ModelId) -> None:
        await self._shared.result(("files", model_id), partial(self.fetch, model_id, lambda _done, _total: None))

    async def _copy(self, model_id: ModelId, progress: Callable[[Progress], None]) -> None:
        what = f"copying {model_id} from the mesh"
        await self.fetch(model_id, lambda done, total: progress(Progress(what, done, total)))

    async def cancel_pull(self, model_id: ModelId, node_id: NodeId) -> bool:
        if node_id == self.node_id:
            return await self.pulls.cancel(model_id)
        return self._remote_pulls is not None and await self._remote_pulls.cancel(model_id, node_id)

    async def remove_model(self, model_id: ModelId) -> None:
        if self._remove_model is None:
            raise Refused("this agent removes no models", do=f"`meshinfer models rm {model_id}`")
        await self._remove_model(model_id)

    async def delete_copies(self, model_id: ModelId) -> DeletionReports:
        if self._deletions:
            return await self._deletions.delete(model_id)
        await self.remove_model(model_id)
        others = (card for card in self.topology().nodes if card.machine_id != self.node_id)
        holders = (card for card in others if any(each.model_id == model_id for each in card.models))
        return [(card.name, CopiesReport(keeps_model=True)) for card in holders]

    async def claim(self, model_id: ModelId) -> None:
        if self._files:
            await self._files.claim(model_id)

    async def wait_until_current(self, model_id: ModelId) -> bool:
        return self._followed is not None and await self._followed.wait_until_current(model_id)

    async def previews(self, place: Place, assumed: Sequence[Change] = ()) -> Preview:
        request = Place(place.model_id, place.workload, place.constraints, replaces=place.replaces)
        return await self._services.placer.eviction.preview(request, assumed)

    async def with_losses(self, preview: Preview, assumed: Sequence[Change]) -> Preview:
        return await with_losses(self._this_node, preview, self._waits.absences(), assumed)

    def absent_laptops(self) -> list[FurtherLaptop]:
        absences = self._waits.absences()
        latest_first = reversed((absences.long_gone | absences.absent).values())
        return [FurtherLaptop.returning(each.card, each.links) for each in latest_first]

    async def losses(self) -> MeshLosses:
        return await losses_now(self._this_node, self._waits.absences())

    async def place(self, place: Place) -> Instance:
        instance = await self._services.placer.loader.load(place)
        await self._choices.placed(place, instance.placement)
        return instance

    async def load(self, load: Load) -> None:
        await self._services.sessions.load(load)

    async def remember(self, place: Place) -> None:
        await self._services.placer.loads.remember(place)
        await self._choices.remember(place)

    async def forget(self, model_id: ModelId) -> bool:
        await self._choices.forget(model_id)
        return await self._services.placer.loader.note_unload(model_id)

    async def delete(self, instance_id: InstanceId) -> Deleted:
        instance = self._this_node.instance(instance_id)
        freed, unconfirmed = await self._services.placer.client.delete(instance_id)
        if instance:
            await self._choices.forget(instance.placement.model_id)
            await self._services.placer.loader.note_unload(instance.placement.model_id, was_loaded=True)
        return Deleted(instance_id, freed, unconfirmed)

    async def keep_loaded(self, model_id: ModelId, seconds: float) -> None:
        await self._services.demand.keep_loaded(model_id, seconds)

    async def seconds_until_unload(self, instance: Instance) -> float:
        return await self._services.demand.seconds_until_unload(instance)

    def generate(self, request: GenerateRequest) -> AbstractAsyncContextManager[EventStream]:
        return self._services.sessions.generate(request)

    def prefill_when_idle(self, prefill: IdlePrefill) -> None:
        self._services.sessions.idle_prefills.add(prefill)

    def drop_idle_prefills(self, model_id: ModelId) -> None:
        self._services.sessions.idle_prefills.drop(model_id)

    async def image_layouts(
        self, model_id: ModelId, workload: Workload, sizes: Sequence[tuple[int, int]], priority: int, key_id: str
    ) -> Sequence[ImageLayout]:
        return await self._services.sessions.image_layouts(model_id, workload, sizes, priority, key_id)

    async def check_wifi(self) -> list[WifiReport]:
        return await self._check_wifi() if self._check_wifi else []

    async def check_layers(self, instance_id: InstanceId, node_id: NodeId) -> CheckReply:
        return await self._services.layer_checks.self_test(instance_id, node_id)

    async def versions(self, node_id: NodeId) -> SoftwareVersions:
        return await self._services.trial_calls.versions(node_id)

    async def drop_stage(self, instance_id: InstanceId, node_id: NodeId) -> DropReply:
        return await self._services.trial_calls.drop_stage(instance_id, node_id)

    async def embed(self, request: EmbedRequest) -> bytes:
        return await self._services.sessions.embed(request)

    async def cancel(self, session_id: SessionId) -> bool:
        await trio.lowlevel.checkpoint()
        return self._services.sessions.cancel(session_id)

    async def ready(self) -> tuple[bool, str]:
        return await self._services.sessions.ready()
