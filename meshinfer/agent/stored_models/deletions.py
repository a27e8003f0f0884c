"""Deletes a model on this node, and its automatic copies on all others (`models.deletion`).

A deletion is a tombstone in the registry, so it also reaches nodes that are away. The deleting node also calls the
others, so that it can report to the user which copies remain.

Each node applies a tombstone only once, and records that in its home directory. Applying it again would delete new
copies, fetched from a node that kept the model. Versions that were pulled after the tombstone stay. Copies that are in
use are deleted when they are idle. A tombstone that arrives late may affect user-defined models that the deleting node
did not know about. It is then deferred until those models are deleted.

A deleted model may still finish its responses. Unless a node keeps the model, no node copies spare layers meanwhile,
because nothing would delete them.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace

import msgspec
import trio

from meshinfer.agent.services import Services
from meshinfer.base.errors import MeshinferError, Refused, UnknownInstance, UnknownModel, cause_of
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.locks import Locks
from meshinfer.base.polling import wait_until
from meshinfer.models import deletion
from meshinfer.models.store import ModelStore
from meshinfer.models.versions import kept_models, versions_in
from meshinfer.node.instances import Instance
from meshinfer.node.model_files.pulls import Transfers
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.card import NodeCard
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ModelInfo
from meshinfer.wire.model_copies import DELETE_COPIES, CopiesReport, DeleteCopies, DeletionReports

log = logging.getLogger(__name__)

FILE_NAME = "deletions.json"
CALL_SECONDS = 10.0
"""Timeout for asking another node to delete its copies.

Raising it keeps the user waiting for a laptop that fell asleep.
"""
IDLE_SECONDS = 4.5
"""How long a delete request waits for a busy model to become idle. Nodes report their sessions up to 4 s late."""
RETRY_SECONDS = 5.0
_QUIET_SECONDS = 2.0
"""How long a model counts as busy after its last step. A running response has no session while its KV cache grows."""
_CANCEL_SECONDS = 1.0
"""How long a delete request waits for a background copy of the model's layers to notice the deletion and stop."""
_RECENT_MS = 24 * 3600 * 1000
"""How long a deleted model's layers are not copied to backup nodes. If it still runs after that, it counts as kept."""
_ANNOUNCE_SECONDS = 3.0
_POLL_SECONDS = 0.1


class ModelDeletions:
    """Deletes models across the mesh by creating and applying tombstones. `announce` updates this node's card."""

    def __init__(
        self, services: Services, store: ModelStore, transfers: Transfers, announce: Callable[[], Awaitable[None]]
    ) -> None:
        self._node, self._registry, self._placer = services.this_node, services.registry, services.placer
        self._store, self._transfers, self._announce = store, transfers, announce
        self._drop_draft, self._idle_prefills = services.planner.drop_draft_and_slots, services.sessions.idle_prefills
        self._home, self._seats = self._node.settings.home, services.seats
        self._applied: dict[ModelId, int] = read_state(self._home / FILE_NAME, dict[ModelId, int]) or {}
        self._applying, self._writing = Locks[ModelId](), trio.Lock()
        self._node.transport.serve(DELETE_COPIES, self._on_request)

    async def run(self) -> None:
        """Apply new tombstones, until cancelled."""
        watch = self._node.mesh.changes()
        tried_at: dict[tuple[ModelId, int], float] = {}
        loaded: set[ModelId] = set()
        while True:
            self._placer.node_waits.absences().deletions = tombstones = self._registry.deletions
            pending = [each for each in tombstones.items() if not self._is_applied(*each)]
            pending = [each for each in pending if not deletion.has_own_models(each[0], self._registry.records)]
            tried_at = {each: tried_at.get(each, -math.inf) for each in pending}
            for each in pending:
                if trio.current_time() >= tried_at[each] + RETRY_SECONDS:
                    tried_at[each] = trio.current_time()
                    await self._apply(*each)
            was_loaded, loaded = loaded, {each.placement.model_id for each in self._node.instances()}
            # When a deleted model unloads, remove its tokenizer again: the node may have refetched it while it ran.
            for model_id in filter(self.is_being_deleted, was_loaded - loaded):
                await trio.to_thread.run_sync(deletion.delete_texts, self._home, model_id)
            with trio.move_on_after(RETRY_SECONDS if pending else math.inf):
                await watch.changed()

    def is_being_deleted(self, model_id: ModelId) -> bool:
        """Whether this node has yet to apply a model's tombstone, or no node keeps a recently deleted model."""
        deletions = self._registry.deletions
        if model_id not in deletions or deletion.has_own_models(model_id, self._registry.records):
            return False
        if not self._is_applied(model_id, deletions[model_id]):
            return True
        absent = (each.card for each in self._placer.node_waits.absences().absent.values())
        cards = *self._node.mesh.topology().nodes, *absent
        is_kept = any(model_id in kept_models(card, deletions) for card in cards)
        return not is_kept and self._store.clock_ms() < deletions[model_id] + _RECENT_MS

    async def delete(self, model_id: ModelId) -> DeletionReports:
        """Delete a model, and its base model if nothing else needs that. No local runner may be using the model.

        Raises:
            UnknownModel: no node has a copy that may be deleted. For other errors, see `ModelStore.remove`.
        """
        records = self._registry.records
        base_id = await trio.to_thread.run_sync(deletion.unneeded_base, self._store, model_id, records)
        reports: DeletionReports = []
        with trio.CancelScope(shield=True):  # a client's disconnect must not leave the deletion half done
            reports += await self._delete(model_id)
            if base_id and not self._node.instances_of(base_id):
                with suppress(UnknownModel):
                    reports += await self._delete(base_id)
        return reports

    async def free(self, model_id: ModelId) -> bool:
        """Unload the instances that use the model on this machine.

        Return False, unloading nothing, if the model is busy.
        """
        if self._idle_prefills.drop(model_id):
            with trio.move_on_after(_ANNOUNCE_SECONDS):
                await wait_until(lambda: not self._is_busy(model_id), _POLL_SECONDS)
        if self._is_busy(model_id):
            return False
        for instance in self._instances(model_id):
            with suppress(UnknownInstance):  # another node has already unloaded the instance
                await self._placer.client.delete(instance.instance_id)
        await self._stop_drafting(model_id)
        return True

    async def _stop_drafting(self, model_id: ModelId) -> None:
        """Make local runners stop using the model as an automatic draft model.

        This must precede the deletion, because Windows cannot delete open files.
        """
        node = self._node
        for instance in node.instances():
            auto = instance.placement.auto_draft
            if auto and auto.model_id == model_id and auto.seat_in(instance.placement).node_id in self._nodes_here():
                with suppress(MeshinferError):  # fails if the instance was placed again or deleted meanwhile
                    await self._drop_draft(instance)
                    with trio.move_on_after(_ANNOUNCE_SECONDS):
                        watch = node.mesh.changes()
                        while (new := node.instance(instance.instance_id)) and new.state != "ready":
                            await watch.changed()

    async def _delete(self, model_id: ModelId) -> DeletionReports:
        own, absences = self._node.own_card(), self._placer.node_waits.absences()
        away = {node: each.card for node, each in absences.absent.items() if model_id in absences.models_of(each)}
        cards = {**away, **self._node.mesh.topology().by_id}.values()
        others = [card for card in cards if card.machine_id != own.machine_id and _files_on(card, model_id)]
        known_ms = [each.pulled_at_ms for each in versions_in(cards, model_id).values()]
        known_ms.append(self._registry.deletions.get(model_id, 0))
        at_ms = await trio.to_thread.run_sync(deletion.deletion_time_ms, self._store, model_id, known_ms)
        await self._stop_drafting(model_id)
        try:
            here = await trio.to_thread.run_sync(deletion.delete_here, self._store, self._home, model_id)
        except UnknownModel:
            here = CopiesReport(remains=await trio.to_thread.run_sync(deletion.remains_of, self._store, model_id))
        reports = [(own.name, here)]
        if here.deletes or others:
            await self._announce()
            await self._registry.note_deletion(model_id, at_ms)
            if obstacle := await self._apply(model_id, at_ms, IDLE_SECONDS):
                reports = [(own.name, replace(here, remains=(*here.remains, _deleted_later(obstacle))))]
            reports += await self._ask_all(others, away, DeleteCopies(model_id, at_ms))
        if not any(report.deletes for _, report in reports):
            raise deletion.nothing_to_delete(model_id, reports)
        return reports

    async def _ask_all(
        self, cards: Collection[NodeCard], away: Collection[NodeId], request: DeleteCopies
    ) -> DeletionReports:
        reports: DeletionReports = []

        async def ask(card: NodeCard) -> None:
            report = _unreached(card, request.model_id)
            if card.node_id not in away:
                with suppress(MeshinferError):
                    report = await self._ask(card.node_id, request)
            reports.append((card.name, report))

        async with trio.open_nursery() as nursery:
            for card in cards:
                nursery.start_soon(ask, card)
        return sorted(reports, key=lambda each: each[0])

    async def _ask(self, node: NodeId, request: DeleteCopies) -> CopiesReport:
        mesh = self._node.mesh
        report = decode(CopiesReport, await mesh.call(node, DELETE_COPIES, encode(request), CALL_SECONDS))
        if report.keeps_model:
            return report

        def is_announced() -> bool:
            card = mesh.topology().by_id.get(node)
            return card is None or not _files_on(card, request.model_id)

        # Wait for the node's new card, so that the client's next model list omits the model.
        with trio.move_on_after(_ANNOUNCE_SECONDS):
            await wait_until(is_announced, _POLL_SECONDS)
        # Report the copy as deleted even if the node had already applied the tombstone before this call.
        return replace(report, deletes=True)

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        request = decode(DeleteCopies, payload)
        model_id = request.model_id
        await self._registry.note_deletion(model_id, request.at_ms)
        if obstacle := await self._apply(model_id, request.at_ms, IDLE_SECONDS):
            return encode(CopiesReport(remains=(_deleted_later(obstacle),)))
        kept = await trio.to_thread.run_sync(deletion.readable_manifest, self._store, model_id)
        remains = await trio.to_thread.run_sync(deletion.remains_of, self._store, model_id)
        return encode(CopiesReport(keeps_model=kept is not None, remains=remains))

    def _is_applied(self, model_id: ModelId, at_ms: int) -> bool:
        return self._applied.get(model_id, -1) >= at_ms

    async def _apply(self, model_id: ModelId, at_ms: int, wait_seconds: float = 0.0) -> str:
        """Apply a tombstone unless it is already applied. Returns why a retry is needed, or "" on success."""
        async with self._applying.hold(model_id):
            if self._is_applied(model_id, at_ms):
                return ""
            try:
                await self._delete_copies(model_id, at_ms, wait_seconds)
            except (MeshinferError, OSError) as error:
                log.debug("the copies of %s are deleted later: %s", model_id, error)
                return cause_of(error)
            self._applied[model_id] = at_ms
        async with self._writing:
            with suppress(OSError):  # if saving fails, the next start applies the tombstone again
                content = msgspec.json.encode(self._applied)
                await trio.to_thread.run_sync(write_atomically, self._home / FILE_NAME, content)
        return ""

    async def _delete_copies(self, model_id: ModelId, at_ms: int, wait_seconds: float) -> None:
        versions = versions_in(self._node.mesh.topology().nodes, model_id).values()
        pulled_again = tuple(each.digest for each in versions if each.pulled_at_ms > at_ms)

        def is_deleted(info: ModelInfo) -> bool:
            return info.pulled_at_ms <= at_ms and not info.card.digest.startswith(pulled_again)

        await trio.to_thread.run_sync(self._store.directory.require)
        await trio.to_thread.run_sync(self._store.observe_pull_time, at_ms)
        deadline = trio.current_time() + wait_seconds
        with trio.move_on_after(min(wait_seconds, _CANCEL_SECONDS)):
            await wait_until(lambda: not self._transfers.has(model_id), _POLL_SECONDS)
        # Check for running fetches before checking the disk, or a fetch that ends in between would escape both.
        is_arriving = self._transfers.has(model_id) or any(map(_is_loading, self._instances(model_id)))
        if await trio.to_thread.run_sync(deletion.has_automatic_copy, self._store, model_id, is_deleted):
            with trio.move_on_at(deadline):
                await wait_until(lambda: not self._is_busy(model_id), _POLL_SECONDS)
            is_later = all(each.placement.model_digest.startswith(pulled_again) for each in self._instances(model_id))
            if self._transfers.has(model_id) or not (is_later or await self.free(model_id)):
                raise Refused("it is in use")
            await self._stop_drafting(model_id)
            await trio.to_thread.run_sync(self._store.remove_automatic, model_id, is_deleted)
            log.info("deleted this node's copy of %s, which a user has deleted", model_id)
            await self._announce()
        elif is_arriving and not await trio.to_thread.run_sync(deletion.readable_manifest, self._store, model_id):
            raise Refused("it is being fetched")  # the fetch has not created its files yet
        if pulled_again:
            await self._placer.loads.forget_before(model_id, at_ms)
        if pulled_again or await trio.to_thread.run_sync(deletion.readable_manifest, self._store, model_id):
            return
        await trio.to_thread.run_sync(deletion.delete_texts, self._home, model_id)
        absences = self._placer.node_waits.absences()
        if not any(each.state == "ready" for each in self._node.instances_of(model_id)):
            for instance in absences.interrupted(model_id):
                absences.forget(instance.instance_id)
            await self._placer.loads.forget(model_id)

    def _nodes_here(self) -> set[NodeId]:
        machine_id = self._node.own_card().machine_id
        return {card.node_id for card in self._node.mesh.topology().nodes if card.machine_id == machine_id}

    def _instances(self, model_id: ModelId) -> list[Instance]:
        here = self._nodes_here()
        return [
            each
            for each in self._node.instances()
            if model_id in {each.placement.model_id, each.placement.draft} and here & set(each.placement.node_ids)
        ]

    def _is_busy(self, model_id: ModelId) -> bool:
        """Whether the model is loading, has sessions, or serves as a user-chosen draft model on this machine."""
        # The cards show a new session seconds late, so also ask this node's own seats.
        return self._seats.was_used(model_id, trio.current_time() - _QUIET_SECONDS) or any(
            each.sessions or _is_loading(each) or each.placement.model_id != model_id
            for each in self._instances(model_id)
        )


def _is_loading(instance: Instance) -> bool:
    return instance.state in {"placing", "loading"}


def _deleted_later(obstacle: str) -> str:
    return f"a copy that is deleted later, because {obstacle}"


def _files_on(card: NodeCard, model_id: ModelId) -> bool:
    return any(each.model_id == model_id for each in (*card.models, *card.parts, *card.rank_parts))


def _unreached(card: NodeCard, model_id: ModelId) -> CopiesReport:
    """Build the deletion report for a node that is unreachable."""
    is_whole = any(each.model_id == model_id for each in card.models)
    what = "a copy" if is_whole else "some layers"
    unless = ", or for good if it was pulled there" if is_whole else ""
    return CopiesReport(deletes=True, keeps_model=is_whole, remains=(f"{what}, until that laptop is back{unless}",))
