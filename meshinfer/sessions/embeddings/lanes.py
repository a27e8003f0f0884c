"""Sends embedding batches to a model's instances, as `dispatch` decides, and requests more instances (`scaling`)."""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import ERRORS_BY_CODE, BadInput, MeshinferError, PeerLost
from meshinfer.base.ids import InstanceId, SessionId
from meshinfer.node.instances import Instance, keeping_order
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.services import PlacementServices
from meshinfer.planning.model_card import EmbedderCard
from meshinfer.sessions.answering import SILENCE_SECONDS
from meshinfer.sessions.embeddings.dispatch import Dispatch, EmbedJob, Flight, Lane
from meshinfer.sessions.embeddings.scaling import Scaling
from meshinfer.sessions.runner_channels import RunnerChannels
from meshinfer.topology.placement import Placement
from meshinfer.wire.records import BatchVectors, EmbedBatch, SessionFailed
from meshinfer.wire.requests import GenerationFailed

log = logging.getLogger(__name__)

POLL_SECONDS = 0.1
"""Interval at which instances and late batches are checked while there are jobs."""
IDLE_SECONDS = 60.0
"""After this long without jobs, a model's dispatcher exits and discards its instances' measured speeds."""
RETRY_SECONDS = 5.0
"""An instance whose channel broke is not used for this long, unless no other is left."""

_Key = tuple[InstanceId, int]


@dataclass(slots=True)
class _Waiter:
    progressed: Callable[[], None]
    woken: ChangeSignal = field(default_factory=ChangeSignal)


class Lanes:
    """Runs this node's embedding requests on the instances of one model version. `run` must be running meanwhile.

    Args:
        this_node: the agent.
        placer: places further instances.
        channels: the connections to the runners.
        placement: the placement of any instance of this version.
        card: the embedding model's task and vector size.
        nursery: runs the tasks of the batches in flight.
    """

    def __init__(
        self,
        this_node: ThisNode,
        placer: PlacementServices,
        channels: RunnerChannels,
        placement: Placement,
        card: EmbedderCard,
        nursery: trio.Nursery,
    ) -> None:
        self._this_node = this_node
        self._placer = placer
        self._channels = channels
        self._placement = placement
        self._card = card
        self._nursery = nursery
        self._dispatch = Dispatch(4 * card.dimensions)
        self._scaling = Scaling(this_node, placer, placement)
        self._instances: dict[Lane, Instance] = {}
        self._retry_at: dict[_Key, float] = {}
        self._jobs: dict[EmbedJob, _Waiter] = {}
        self._flights: dict[Flight, trio.CancelScope] = {}
        self._added = ChangeSignal()
        self._numbers = itertools.count()
        self._why_lost = "no instance is ready"

    async def run(self) -> None:
        """Poll the instances, dispatch batches and scale out. Return after `IDLE_SECONDS` without a job."""
        while True:
            added = self._added.watch()
            if not self._jobs:
                with trio.move_on_after(IDLE_SECONDS):
                    await self._added.wait()
                if not added.has_changed:
                    return
            await trio.sleep(POLL_SECONDS)
            self._refresh()
            self._pump()
            if self._scaling.is_due(sum(job.missing for job in self._jobs), self._dispatch.backlog_seconds):
                self._nursery.start_soon(self._scaling.add_instances)

    def add(self, job: EmbedJob, progressed: Callable[[], None]) -> None:
        """Queue a job, which the caller must later `remove`. `progressed` is called after every batch of this model."""
        self._jobs[job] = _Waiter(progressed)
        self._dispatch.add(job)
        self._added.notify()

    def remove(self, job: EmbedJob) -> None:
        """End a job, and cancel its batches."""
        del self._jobs[job]
        self._dispatch.remove(job)
        self._pump()

    async def complete(self, job: EmbedJob, ready: Instance) -> None:
        """Wait for all vectors of the job. The job runs on `ready` and on the model's other ready instances.

        Raises:
            PeerLost: no instance is left. The job keeps the vectors received so far.
            MeshinferError: a batch of the job has failed.
        """
        self._retry_at.pop(_key_of(ready), None)
        if _key_of(ready) not in map(_key_of, self._instances.values()) or len(self._jobs) == 1:
            self._refresh(ready)
        self._pump()
        while job.missing:
            if job.error:
                raise job.error
            if not self._instances:
                raise PeerLost(f"the request was interrupted: {self._why_lost}", do="try again")
            await self._jobs[job].woken.wait()

    def _refresh(self, ready: Instance | None = None) -> None:
        """Update the dispatcher's list of instances to those that are ready and reachable from this node."""
        node, now = self._this_node, trio.current_time()
        self._retry_at = {key: at for key, at in self._retry_at.items() if at > now}
        found = [
            each
            for each in node.instances_of(self._placement.model_id)
            if each.state == "ready" and each.placement.model_digest == self._placement.model_digest
            if each.placement.embedder
            and not self._placer.known.is_deleted(each)
            and _key_of(each) not in self._retry_at
        ]
        lanes = {_key_of(instance): lane for lane, instance in self._instances.items()}
        silent = node.mesh.doubtful() | node.mesh.out_of_reach()

        def answers(instance: Instance) -> bool:
            heard_at = lanes[_key_of(instance)].since if _key_of(instance) in lanes else -math.inf
            is_given = ready is not None and _key_of(instance) == _key_of(ready)
            return is_given or silent.isdisjoint(instance.placement.node_ids) or now < heard_at + SILENCE_SECONDS

        found, staying = sorted(filter(answers, found), key=keeping_order), node.staying()
        found = [each for each in found if staying.issuperset(each.placement.node_ids)] or found
        for key in sorted(lanes.keys() - set(map(_key_of, found))):
            name = node.called(self._instances[lanes[key]].placement.seats[0].node_id)
            self._lose(lanes[key], f"node {name} no longer serves the model")
        self._instances = {lanes.get(_key_of(each)) or Lane(): each for each in found}
        self._dispatch.lanes = list(self._instances)
        self._scaling.saw(found)

    def _lose(self, lane: Lane, why: str) -> None:
        if lane.flights:
            log.info("%d batches of %s are sent again: %s", len(lane.flights), self._placement.model_id, why)
        del self._instances[lane]
        self._why_lost = why
        self._dispatch.lose(lane)

    def _pump(self) -> None:
        """Cancel the batches that the dispatcher has abandoned, and send those that it assigns."""
        for flight in self._dispatch.take_abandoned():
            self._flights.pop(flight).cancel()
        for flight in self._dispatch.assign(trio.current_time()):
            scope = self._flights[flight] = trio.CancelScope()
            self._nursery.start_soon(self._run_batch, flight, self._instances[flight.lane], scope)
        if not self._instances:
            for waiter in self._jobs.values():
                waiter.woken.notify()

    async def _run_batch(self, flight: Flight, instance: Instance, scope: trio.CancelScope) -> None:
        result: bytes | MeshinferError = b""
        with scope:
            try:
                result = await self._compute(flight, instance)
            except MeshinferError as error:
                result = error
        if scope.cancel_called:
            return
        job = flight.batch.job
        if isinstance(result, PeerLost):
            self._retry_at[_key_of(instance)] = trio.current_time() + RETRY_SECONDS
            self._lose(flight.lane, result.what)
        elif isinstance(result, MeshinferError):
            self._dispatch.fail(job, result)
        else:
            self._dispatch.finish(flight, result, trio.current_time())
            if job.error is None:
                del self._flights[flight]
            for waiter in self._jobs.values():
                waiter.progressed()
        if job.error or not job.missing:
            self._jobs[job].woken.notify()
        self._pump()

    async def _compute(self, flight: Flight, instance: Instance) -> bytes:
        channels, job = await self._channels.get(instance), flight.batch.job
        inputs = tuple(job.request.inputs[index] for index in flight.batch.indices)
        batch_id = SessionId(f"batch {next(self._numbers)}")
        # Reranking is never background work: a user waits for it, however many documents it has.
        batch = EmbedBatch(batch_id, inputs, job.request.client, job.is_bulk, self._card.task == "embed")
        record = None
        try:
            node, record = await channels.ask(batch).receive()
        except trio.EndOfChannel:
            if channels.lost_node is not None:
                self._this_node.mesh.blame(channels.lost_node)
            raise PeerLost(channels.lost or "the batch was dropped") from None
        finally:
            channels.end(batch.session_id, cancel=record is None)
        match record:
            case BatchVectors(_, vectors):
                return vectors
            case SessionFailed(_, BadInput.code, what):
                raise BadInput(what)
            case SessionFailed(_, code, what):
                kind = ERRORS_BY_CODE.get(code, GenerationFailed)
                raise kind(f"node {self._this_node.called(node)} could not compute the inputs: {what}")
            case _:
                raise PeerLost(f"node {self._this_node.called(node)} sent a {type(record).__name__} for a batch")


def _key_of(instance: Instance) -> _Key:
    return instance.instance_id, instance.epoch
