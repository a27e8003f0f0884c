"""Serves this node's embedding requests: obtains a ready instance, then passes the request to `lanes`.

The loss of a node interrupts a request only if that node ran the model's last instance. The model is then placed again,
and finished vectors are kept. They are also kept if more urgent work for another model preempts the request.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

import trio

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.ids import ModelId, NodeId
from meshinfer.failover.absences import NodeAway
from meshinfer.node.instances import Instance
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.claims import ModelUse
from meshinfer.placement.eviction import MemoryInUse
from meshinfer.placement.instance_choice import Begun
from meshinfer.placement.services import PlacementServices
from meshinfer.planning.embedders import EMBEDDER_WORKLOAD
from meshinfer.planning.model_card import EmbedderCard
from meshinfer.sessions.attempts import Retries
from meshinfer.sessions.embeddings.dispatch import EmbedJob
from meshinfer.sessions.embeddings.lanes import Lanes
from meshinfer.sessions.runner_channels import RunnerChannels
from meshinfer.topology.placement import Placement
from meshinfer.wire.embeddings import EmbedRequest
from meshinfer.wire.records import priority_class
from meshinfer.wire.requests import GenerationFailed, Waiting


class EmbedRequests:
    """Serves embedding requests, with one dispatcher (`Lanes`) per model version, whose tasks run in `nursery`."""

    def __init__(
        self, this_node: ThisNode, placer: PlacementServices, channels: RunnerChannels, nursery: trio.Nursery
    ) -> None:
        self._this_node = this_node
        self._placer = placer
        self._channels = channels
        self._nursery = nursery
        self._lanes: dict[tuple[ModelId, str], Lanes] = {}
        """The batch dispatcher of each model version in use, by model id and digest."""

    async def embed(self, request: EmbedRequest, progressed: Callable[[], None]) -> bytes:
        """The vectors of all inputs, in their order. `progressed` is called for each sign of progress."""
        card = (await self._placer.node_waits.model_info(request.model_id)).card.embedder
        if card is None:
            raise BadInput(f"{request.model_id} is not an embedding model")
        if not request.inputs:
            return b""
        job, claims = EmbedJob(request), self._placer.claims
        retries = Retries(self._this_node.settings.node_wait_seconds)
        with claims.using(request.model_id, priority_class(request.priority), is_guest=request.is_guest) as use:
            while job.missing:
                with await claims.await_turn(use, progressed):
                    await self._attempt_until_done(job, card, retries, use, progressed)
                retries.has_yielded = True
                job.restart()
        return b"".join(job.vectors)

    async def _attempt_until_done(
        self, job: EmbedJob, card: EmbedderCard, retries: Retries, use: ModelUse, progressed: Callable[[], None]
    ) -> None:
        model_id, mesh, claims = job.request.model_id, self._this_node.mesh, self._placer.claims
        watch, avoid = mesh.changes(), frozenset[NodeId]()
        begun = Begun(job.model_digest, 0, None) if job.model_digest else None
        lanes: Lanes | None = None

        def waiting(sign: Waiting) -> None:
            if sign.phase != "planning":
                progressed()

        with ExitStack() as at_end:
            while True:
                instance = None
                try:
                    instance = await self._placer.loader.ready_instance(
                        model_id, EMBEDDER_WORKLOAD, waiting, avoid, 0, begun
                    )
                    claims.begin(use)
                    begun = _begun_on(instance, begun)
                    job.model_digest = begun.model_digest
                    if lanes is None:
                        lanes = self._lanes_of(instance.placement, card)
                        lanes.add(job, progressed)
                        at_end.callback(lanes.remove, job)
                    await lanes.complete(job, instance)
                except MeshinferError as error:
                    if isinstance(error, MemoryInUse | NodeAway):
                        claims.claim(use, error.models if isinstance(error, MemoryInUse) else ())
                        progressed()
                    retries.done = len(job.vectors) - job.missing
                    retries.has_begun = begun is not None
                    try:
                        pause = retries.failed(error, trio.current_time(), had_instance=instance is not None)
                    except MeshinferError as last:
                        if not await self._placer.node_waits.may_be_stall(last, model_id):
                            raise
                        pause = retries.stalled(last, trio.current_time())
                else:
                    return
                if pause is not None:
                    await claims.pause(use, progressed)
                    await trio.sleep(pause.seconds)
                    with trio.move_on_after(pause.news_seconds):
                        await watch.changed()
                    avoid = mesh.out_of_reach()
                    if instance and retries.failures > 1:
                        avoid |= self._this_node.blocked_ends(instance.placement)

    def _lanes_of(self, placement: Placement, card: EmbedderCard) -> Lanes:
        key = placement.model_id, placement.model_digest

        async def run(lanes: Lanes) -> None:
            await lanes.run()
            del self._lanes[key]

        if key not in self._lanes:
            self._lanes[key] = Lanes(self._this_node, self._placer, self._channels, placement, card, self._nursery)
            self._nursery.start_soon(run, self._lanes[key])
        return self._lanes[key]


def _begun_on(instance: Instance, before: Begun | None) -> Begun:
    """Record the instance and the weights on which a request runs.

    Raises GenerationFailed if the request began on other weights, because their vectors are not comparable.
    """
    digest = instance.placement.model_digest
    if before is not None and before.model_digest != digest:
        raise GenerationFailed(f"a pull has replaced {instance.placement.model_id} during the request", do="try again")
    return Begun(digest, 0, instance)
