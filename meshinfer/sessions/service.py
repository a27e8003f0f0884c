"""All requests that entered the mesh at this node, each in a task of its own (`answering`).

Leaving the context of `Sessions.generate` cancels the request on every stage.
"""

from __future__ import annotations

import logging
import math
import uuid
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial

import trio

from meshinfer.base.errors import BadInput, DeadlineExceeded, MeshinferError, NodeLeaving, NoRoom
from meshinfer.base.ids import ModelId, SessionId
from meshinfer.base.polling import wait_until
from meshinfer.failover.replicas.awaiting import BlockWaits
from meshinfer.node.reachability import naming_missing_paths
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.claims import model_bytes
from meshinfer.placement.request_routing import RequestRouting
from meshinfer.placement.services import PlacementServices
from meshinfer.planning.workload import Workload
from meshinfer.sessions.answering import Answering
from meshinfer.sessions.embeddings.service import EmbedRequests
from meshinfer.sessions.events import EventStream
from meshinfer.sessions.idle_prefill import IdlePrefills
from meshinfer.sessions.image_layouts import ImageSize, LayoutCache, LayoutQuery, version_of
from meshinfer.sessions.loading import Load, LoadAttempts
from meshinfer.sessions.runner_channels import RunnerChannels
from meshinfer.sessions.shared_prefill.sharing import PrefillSharing
from meshinfer.sessions.shared_prefill.stages import PrefillCalls
from meshinfer.wire.embeddings import EmbedRequest
from meshinfer.wire.images import ImageLayout
from meshinfer.wire.records import Sampling, priority_class
from meshinfer.wire.requests import GenerateRequest, GenerationFailed, Waiting

log = logging.getLogger(__name__)

EVENT_BUFFER = 16
"""Number of events buffered between a session and its HTTP response. The session's own queue holds the overflow."""
DRAIN_SECONDS = 15.0
"""How long a leaving node waits for running responses after handing over its seats.

It waits for its own clients' responses, and for those on seats that no other node could take over. Together with the 20
s hand-over, this fits within the agent's 45 s shutdown limit. Raising it makes stopping the agent slower.
"""
CANCEL_SECONDS = 2.0
"""Maximum wait for a cancelled request's task to finish. The task may have to close a half-opened channel."""
READY_SECONDS = 1.0
"""Time limit for the trivial task of the readiness check. Exceeding it means that the event loop is blocked."""
EMBEDDINGS_PER_REQUEST = 16
"""The limit of embedding requests in flight, as a multiple of `request_queue_limit`.

The limit is higher because some clients send a request for each chunk of a document, all at once.
"""
_USUAL_STALL_BYTES = 40e9
"""Size of the largest model whose first step can page in its weights within the default `request_stall_seconds`.

Larger models get proportionally more time.
"""
_ASK_ANOTHER_NODE = "try again at another node"


class Sessions:
    """All requests that entered the mesh through this node."""

    def __init__(
        self,
        this_node: ThisNode,
        placer: PlacementServices,
        channels: RunnerChannels,
        waits: BlockWaits | None = None,
        calls: PrefillCalls | None = None,
    ) -> None:
        self._this_node = this_node
        self._placer = placer
        self._channels = channels
        self._waits = waits
        self._routing = RequestRouting(this_node, placer)
        self._sharing = calls and PrefillSharing(calls, self._routing.busy_nodes)
        self.idle_prefills = IdlePrefills(this_node, placer, channels, self._routing)
        self._running: dict[SessionId, trio.CancelScope] = {}
        """Exactly the requests in flight, each with the scope that cancels it."""
        self._by_class = Counter[int]()
        """The number of generation requests in flight, by `priority_class`."""
        self._layouts = LayoutCache()
        self._embeddings: EmbedRequests | None = None
        self._embedding = 0
        """How many of `_running` are requests for embeddings."""
        self._nursery: trio.Nursery | None = None
        self._is_drained = False
        """Whether the drain period is over. Requests cancelled after that report that this node is leaving."""

    async def run(self) -> None:
        """Run the tasks of all requests until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._embeddings = EmbedRequests(self._this_node, self._placer, self._channels, nursery)
            nursery.start_soon(self._routing.run)
            nursery.start_soon(self.idle_prefills.run)
            if self._sharing:
                nursery.start_soon(self._sharing.run)
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def ready(self) -> tuple[bool, str]:
        """Return (True, "") if this node accepts requests and its tasks respond; otherwise (False, the reason)."""
        if self._nursery is None:
            return False, "the node is starting"
        if self._this_node.is_leaving:
            return False, "the node is about to leave"
        answered = trio.Event()
        self._nursery.start_soon(_set, answered)
        with trio.move_on_after(READY_SECONDS):
            await answered.wait()
            return True, ""
        return False, f"the request tasks did not answer within {READY_SECONDS:.0f} s"

    async def drain(self, seconds: float = DRAIN_SECONDS) -> None:
        """Wait `seconds` for the requests in flight, then end those that are left with an error that says why.

        A draining node accepts no new requests.
        """
        await self._until_none_runs(seconds)
        self._is_drained = True
        for scope in self._running.values():
            scope.cancel()
        await self._until_none_runs(CANCEL_SECONDS)

    async def _until_none_runs(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            # Polling adds up to 0.1 s, which does not matter at shutdown.
            await wait_until(lambda: not self._running, 0.1)

    @property
    def count(self) -> int:
        return len(self._running)

    def cancel(self, session_id: SessionId) -> bool:
        """End a request by its id; its client gets an error. False if there is no such request."""
        scope = self._running.get(session_id)
        if scope is not None:
            scope.cancel()
        return scope is not None

    async def image_layouts(
        self, model_id: ModelId, workload: Workload, sizes: Sequence[ImageSize], priority: int = 0, key_id: str = ""
    ) -> list[ImageLayout]:
        """Return the token layout for each image size. A cache miss places the model with its vision encoder.

        `priority` and `key_id` are those of the client's request, and decide its claim on other models' memory.

        Raises:
            BadInput: the model does not accept images, or rejects a size. Other errors are those of `generate`.
        """
        info = await self._placer.node_waits.model_info(model_id)
        if info.card.vision is None:
            raise BadInput(f"{model_id} does not accept images")
        version = version_of(info)
        found = self._layouts.find(version, sizes)
        if missing := tuple(dict.fromkeys(size for size in sizes if size not in found)):
            session_id, workload = SessionId(uuid.uuid4().hex), replace(workload, images=True)
            seconds = self._this_node.settings.request_deadline_seconds
            request = GenerateRequest(
                session_id,
                model_id,
                (),
                1,
                (),
                Sampling(seed=0),
                workload,
                seconds,
                cache_salt=key_id,
                priority=priority,
            )
            query = partial(LayoutQuery, sizes=missing, found=found, cache=self._layouts, version=version)
            async with self._serve(request, query) as events:
                async for _ in events:
                    pass
        return [found[size] for size in sizes]

    async def load(self, load: Load) -> None:
        """Load a model as `load` requests, and return when it is ready. Raises the errors of `generate`."""
        place, session_id = load.request, SessionId(uuid.uuid4().hex)
        request = GenerateRequest(
            session_id, place.model_id, (), 1, (), Sampling(seed=0), place.workload, 0.0, cache_salt=""
        )
        async with self._serve(request, partial(LoadAttempts, load=load)) as events:
            async for event in events:
                load.sign = event if isinstance(event, Waiting) else None

    def generate(self, request: GenerateRequest) -> AbstractAsyncContextManager[EventStream]:
        """Run `request`; leaving the context cancels it on every stage.

        Raises:
            NoRoom: this node has reached its request limit, or is still starting.
            NodeLeaving: this node accepts no new requests.
        """
        assert {each.digest for each in request.images} <= {each.digest for each in request.image_files}
        return self._serve(request, Answering)

    async def embed(self, request: EmbedRequest) -> bytes:
        """Return the embedding vectors of all inputs, in order.

        Raises the same errors as `generate`. Cancelling the call cancels its batches.
        """
        settings = self._this_node.settings
        self._admit(self._embedding, EMBEDDINGS_PER_REQUEST * settings.request_queue_limit)
        assert self._embeddings is not None
        scope = self._running[request.session_id] = trio.CancelScope()
        self._embedding += 1
        self._this_node.dormancy.note_activity()
        try:
            limits = self._limits(scope, request.model_id, settings.request_deadline_seconds)
            with self.idle_prefills.paused(), limits as progressed:
                return await self._embeddings.embed(request, progressed)
        finally:
            self._embedding -= 1
            del self._running[request.session_id]

    def _admit(self, running: int, limit: int) -> trio.Nursery:
        if running >= limit:
            raise NoRoom(
                f"this node has {limit} requests in flight",
                do="try again in a moment, or ask another node",
                reason="busy",
            )
        if self._this_node.is_leaving:
            raise NodeLeaving("this node is leaving", do=_ASK_ANOTHER_NODE)
        if self._nursery is None:
            raise NoRoom("this node is starting", do="try again in a moment, or ask another node", reason="busy")
        return self._nursery

    @asynccontextmanager
    async def _serve(self, request: GenerateRequest, kind: Callable[..., Answering]) -> AsyncGenerator[EventStream]:
        nursery = self._nursery
        # A request that continues a response was admitted before, so it skips admission.
        if nursery is None or self._is_drained or not (request.emitted_ids or request.takeover):
            ahead = sum(count for each, count in self._by_class.items() if each <= priority_class(request.priority))
            nursery = self._admit(ahead, self._this_node.settings.request_queue_limit)
        self._this_node.dormancy.note_activity()
        events, scope, done = EventStream(EVENT_BUFFER), trio.CancelScope(), trio.Event()
        self._running[request.session_id] = scope
        self._by_class[priority_class(request.priority)] += 1
        # Use the service's nursery: a local one would wrap the reader's exceptions in an exception group.
        nursery.start_soon(self._run, kind, request, events, scope, done)
        try:
            yield events
        finally:
            del self._running[request.session_id]
            self._by_class[priority_class(request.priority)] -= 1
            scope.cancel()
            with trio.move_on_after(CANCEL_SECONDS, shield=True):
                await done.wait()

    async def _run(
        self,
        kind: Callable[..., Answering],
        request: GenerateRequest,
        events: EventStream,
        scope: trio.CancelScope,
        done: trio.Event,
    ) -> None:
        error: MeshinferError | None = None
        try:
            limits = self._limits(scope, request.model_id, request.deadline_seconds)
            with self.idle_prefills.paused(request), limits as progressed:
                await kind(
                    request,
                    events,
                    self._this_node,
                    self._placer,
                    self._channels,
                    self._routing.warm,
                    progressed,
                    self._waits,
                    self._routing,
                    self._sharing,
                ).run()
        except MeshinferError as failure:
            error = failure
            if request.images and isinstance(failure, BadInput):
                self._layouts.clear()  # the cached layouts may come from the model's previous version
        finally:
            done.set()
        events.end(error)

    @contextmanager
    def _limits(
        self, scope: trio.CancelScope, model_id: ModelId, deadline_seconds: float
    ) -> Generator[Callable[[], None]]:
        """Enforce a request's total and stall timeouts, and turn a cancellation of `scope` into an error.

        Yields a function that reports progress, which resets the stall timeout.
        """
        stall_seconds = self._this_node.settings.request_stall_seconds or math.inf
        stall_seconds *= max(1.0, model_bytes(self._this_node.mesh.topology().nodes, {model_id}) / _USUAL_STALL_BYTES)
        total = trio.move_on_after(deadline_seconds or math.inf)
        stall = trio.move_on_after(stall_seconds)

        def progressed() -> None:
            stall.relative_deadline = stall_seconds

        with scope, total, stall, naming_missing_paths(self._this_node):
            yield progressed
        if scope.cancelled_caught and self._is_drained:
            raise NodeLeaving("this node is leaving, and the response was not complete in time", do=_ASK_ANOTHER_NODE)
        if scope.cancelled_caught:
            raise GenerationFailed("the request was cancelled")
        if total.cancelled_caught:
            raise DeadlineExceeded(
                f"the request took longer than {deadline_seconds:.0f} s",
                do="request fewer tokens, or raise the setting request_deadline_seconds",
            )
        if stall.cancelled_caught:
            raise DeadlineExceeded(
                f"the request made no progress for {stall_seconds:.0f} s", do="run `meshinfer doctor`, then try again"
            )


async def _set(event: trio.Event) -> None:
    await trio.lowlevel.checkpoint()
    event.set()
