"""Keeps *followed* models, those imported from another program's store without a pull, in sync with their sources.

    the source was    the stored model
    ────────────────  ───────────────────────────────────────────────────────────────────────────────
    changed           is replaced, and requests wait for the update
    removed           is deleted, unless a model made by `create` or `cp` needs its weights
    made unusable     is refused if it is Ollama's. Otherwise it still serves: the source may be mid-download.

The node that holds a followed model polls its source. Each request also triggers a check there, from any origin.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from meshinfer.agent.services import Services
from meshinfer.agent.stored_models.deletions import IDLE_SECONDS, ModelDeletions
from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import FileInUse, MeshinferError, Refused, cause_of
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.base.polling import wait_until
from meshinfer.base.ticks import move_on_at_tick, sleep_to_tick
from meshinfer.models.deletion import delete_here, has_own_models, readable_manifest
from meshinfer.models.manifest import FollowedSource, Manifest
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.pull_process import follow_in_process, pull_in_process
from meshinfer.models.sources.followed import source_now
from meshinfer.models.sources.ollama import lacks_recipe
from meshinfer.models.sources.ollama_store import present_manifest, read_ollama_manifest
from meshinfer.models.sources.other_stores import OLLAMA
from meshinfer.models.store import ModelStore
from meshinfer.models.transfer.whole_files import cancellable
from meshinfer.models.versions import versions_in
from meshinfer.node.model_files.pulls import Transfer, Transfers
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ModelInfoRequest
from meshinfer.wire.model_copies import CHECK_SOURCE, SourceChecked

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
_CHECKS_PER_POLL = 3
"""Number of imported models whose sources are checked per poll, in rotation. This bounds the idle CPU use.

Each request also checks its own model.
"""
FRESH_SECONDS = 0.5
"""How long to trust another node's check that an imported model still matches its source, such as Ollama's store.

Raising it saves round trips, but lets an old version serve for longer.
"""
REPLY_SECONDS = 0.5
"""Timeout for asking a node whether an imported model's source has changed. It bounds the delay of a request."""
RETRY_SECONDS = 60.0
"""Delay before retrying a failed update of an imported model. It doubles with each failure.

If the model's source changes again, the update is retried at once.
"""
_COPY_RETRY_SECONDS = 3600.0
_ANNOUNCE_SECONDS = 5.0
_POLL_SECONDS = 0.2


@dataclass(frozen=True, slots=True)
class _Failure:
    source: FollowedSource | None
    refusal: str
    retry_at: float
    repeats: int
    """The number of earlier consecutive failures to import this version of the model."""


def _has_arrived(checked: SourceChecked, announced_ms: int) -> bool:
    """Whether a node's gossiped card has caught up with the model version in its reply `checked`.

    `announced_ms` is the pull time on the card. A later time also counts, because the node may store parts of a newer
    version.
    """
    return announced_ms >= checked.pulled_at_ms if checked.pulled_at_ms else not announced_ms


def _without_recipe(store: ModelStore) -> list[Manifest]:
    """List the stored models that an earlier release imported from Ollama without their template. This call blocks."""
    found: list[Manifest] = []
    for held in store.manifests():
        if held.source.startswith("ollama ") and not held.provenance.reason:
            with suppress(MeshinferError, OSError, IndexError):  # skip the model if Ollama no longer has it
                if (path := present_manifest(Path(held.origin))) and (model := read_ollama_manifest(path)):
                    found += [held] if lacks_recipe(model, held.info, store.path(held.info.card.model_id)) else []
    return found


class FollowedModels:
    """Updates this node's imported models when their sources change. `announce` updates the models on its card."""

    def __init__(
        self,
        services: Services,
        store: ModelStore,
        deletions: ModelDeletions,
        transfers: Transfers,
        announce: Callable[[], Awaitable[None]],
    ) -> None:
        self._services, self._node, self._registry = services, services.this_node, services.registry
        self._store, self._deletions, self._transfers, self._announce = store, deletions, transfers, announce
        self._updating: set[ModelId] = set()
        self._failures: dict[ModelId, _Failure] = {}
        self._fresh_until: dict[tuple[NodeId, ModelId], float] = {}
        self._changes, self._to_update = trio.open_memory_channel[tuple[Manifest, FollowedSource | None]](math.inf)
        self._node.transport.serve(CHECK_SOURCE, self._on_request)

    async def run(self) -> None:
        """Poll the imported models' sources in other programs' stores, and apply any changes, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._add_recipes)
            nursery.start_soon(self._secure_own_models)
            due: list[ModelId] = []
            while True:
                own = self._node.own_card()
                due = due or [each.model_id for each in own.versions if each.is_followed and not own.main_node_id]
                for model_id in due[:_CHECKS_PER_POLL]:
                    await self._check(model_id)
                del due[:_CHECKS_PER_POLL]
                with move_on_at_tick(LOOK_SECONDS):
                    async for change in self._to_update:
                        nursery.start_soon(self._update, *change)

    async def _add_recipes(self) -> None:
        """Re-import the models that earlier releases took from Ollama without templates. They serve meanwhile."""
        if self._node.own_card().main_node_id:
            return
        root, extras = self._store.root, self._node.model_cards.mesh_extras
        for held in await trio.to_thread.run_sync(_without_recipe, self._store, abandon_on_cancel=True):
            model_id = held.info.card.model_id
            log.info("adding Ollama's template and settings to %s", model_id)
            try:
                if held.provenance.follows:
                    await follow_in_process(model_id, root, lambda _: None, extras())
                else:
                    await pull_in_process(model_id, root, lambda _: None, mesh_extras=extras())
                await self._announce()
            except (MeshinferError, OSError) as error:
                log.warning("%s stays without Ollama's template until the next start: %s", model_id, error)

    async def _secure_own_models(self) -> None:
        """Copy the symlinked weights that user-defined models need, because `ollama rm` would delete them."""
        failed_at: dict[ModelId, float] = {}
        while not (own := self._node.own_card()).main_node_id:
            for model_id in (version.model_id for version in own.versions if version.is_followed):
                is_due = trio.current_time() > failed_at.get(model_id, -math.inf) + _COPY_RETRY_SECONDS
                if is_due and has_own_models(model_id, self._registry.records):
                    try:
                        await trio.to_thread.run_sync(
                            self._store.copy_borrowed, model_id, cancellable(ProgressObserver())
                        )
                    except (MeshinferError, OSError) as error:
                        log.warning("own models that are made from %s still need Ollama's file: %s", model_id, error)
                        failed_at[model_id] = trio.current_time()
            await sleep_to_tick(LOOK_SECONDS)

    async def wait_until_current(self, model_id: ModelId) -> bool:
        """Wait until an imported model matches its source in the other program's store, then return True.

        Return False at once if no node tracks such a source for the model.

        Raises:
            Refused: the source has changed, and the stored version cannot be replaced.
        """
        followers = self._followers(model_id)
        for node in followers:
            is_fresh = trio.current_time() < self._fresh_until.get((node, model_id), 0.0)
            if not is_fresh and node not in self._node.mesh.doubtful():
                await self._wait_for(node, model_id)
        return bool(followers)

    def _followers(self, model_id: ModelId) -> dict[NodeId, int]:
        """Map each node that keeps this model in sync with another program's store to its copy's pull time.

        Additional GPUs' nodes are omitted, because they share their main node's store.
        """
        cards = (card for card in self._node.mesh.topology().nodes if not card.main_node_id)
        return {node: each.pulled_at_ms for node, each in versions_in(cards, model_id).items() if each.is_followed}

    async def _wait_for(self, node: NodeId, model_id: ModelId) -> None:
        reply = await self._ask(node, model_id, REPLY_SECONDS)
        while reply and reply.is_updating:
            await trio.sleep(_POLL_SECONDS)
            reply = await self._ask(node, model_id, self._node.settings.call_timeout_seconds)
        if reply and reply.refusal:
            raise Refused(reply.refusal, do=f"correct the model in that program on {self._node.called(node)}")
        if checked := reply:
            with trio.move_on_after(_ANNOUNCE_SECONDS):
                await wait_until(lambda: _has_arrived(checked, self._followers(model_id).get(node, 0)), _POLL_SECONDS)
        if node != self._node.node_id:
            self._fresh_until[node, model_id] = trio.current_time() + FRESH_SECONDS

    async def _ask(self, node: NodeId, model_id: ModelId, seconds: float) -> SourceChecked | None:
        with trio.move_on_after(seconds), suppress(MeshinferError):
            if node == self._node.node_id:
                return await self._check(model_id)
            request, timeout_seconds = encode(ModelInfoRequest(model_id)), self._node.settings.call_timeout_seconds
            return decode(SourceChecked, await self._node.mesh.call(node, CHECK_SOURCE, request, timeout_seconds))
        return None

    async def _on_request(self, peer: NodeId, payload: bytes) -> bytes:
        del peer
        return encode(await self._check(decode(ModelInfoRequest, payload).model_id))

    async def _check(self, model_id: ModelId) -> SourceChecked:
        """Compare an imported model with its source in another program's store, and start an update if they differ."""

        def read() -> tuple[Manifest, FollowedSource | None] | None:
            held = readable_manifest(self._store, model_id)
            follows = held and held.provenance.follows
            return (held, source_now(follows, held.digests)) if held and follows else None

        was_updating = model_id in self._updating
        found = None if was_updating else await trio.to_thread.run_sync(read, abandon_on_cancel=True)
        if was_updating or model_id in self._updating:
            return SourceChecked(is_updating=True)
        if found is None:
            return SourceChecked()
        held, source = found
        if source == held.provenance.follows or (source is None and has_own_models(model_id, self._registry.records)):
            return SourceChecked(pulled_at_ms=held.info.pulled_at_ms)
        failure = self._failures.get(model_id)
        if failure and failure.source == source and trio.current_time() < failure.retry_at:
            return SourceChecked(pulled_at_ms=held.info.pulled_at_ms, refusal=failure.refusal)
        self._updating.add(model_id)
        self._changes.send_nowait(found)
        return SourceChecked(is_updating=True)

    async def _update(self, held: Manifest, source: FollowedSource | None) -> None:
        assert held.provenance.follows is not None
        model_id, program = held.info.card.model_id, held.provenance.follows.program
        change = f"{model_id} has changed in {program}" if source else f"{model_id} was removed from {program}"
        log.info("%s", change)
        earlier = self._failures.pop(model_id, None)
        try:
            await (self._replace(model_id) if source else self._remove(model_id))
            await self._announce()
        except (MeshinferError, OSError) as error:
            what = f"{change}, but {cause_of(error)}"
            log.warning("%s", what)
            repeats = earlier.repeats + 1 if earlier and earlier.source == source else 0
            pause = Backoff(RETRY_SECONDS if source else LOOK_SECONDS).seconds(repeats)
            refusal = what[:1024] if program == OLLAMA or source is None else ""
            self._failures[model_id] = _Failure(source, refusal, trio.current_time() + pause, repeats)
        finally:
            self._updating.discard(model_id)

    async def _replace(self, model_id: ModelId) -> None:
        with self._transfers.running(Transfer(model_id)) as transfer:
            extras = self._node.model_cards.mesh_extras()
            update = partial(follow_in_process, model_id, self._store.root, transfer.note, extras)
            try:
                await update()
            except FileInUse:  # on Windows, a runner has the old version open
                await self._free(model_id)
                await update()

    async def _remove(self, model_id: ModelId) -> None:
        await self._free(model_id)
        # Delete only the local copy if other nodes still import the model from their own sources.
        if self._followers(model_id).keys() - {self._node.node_id}:
            await trio.to_thread.run_sync(delete_here, self._store, self._node.settings.home, model_id)
            return
        reports = await self._deletions.delete(model_id)
        if not any(report.keeps_model for _, report in reports):
            await self._services.cache.clear(model_id, None)

    async def _free(self, model_id: ModelId) -> None:
        deadline = trio.current_time() + IDLE_SECONDS
        while not await self._deletions.free(model_id):
            if trio.current_time() > deadline:
                raise Refused("its earlier version is still in use")
            await trio.sleep(_POLL_SECONDS)
