"""Connects batches to this node's routes, and to the power state of the laptops that compute them."""

from __future__ import annotations

import logging
import math
from contextlib import suppress

import trio
from starlette.types import ASGIApp, Message

from meshinfer.api.admin.recent_requests import RecentRequests
from meshinfer.api.backend import Backend
from meshinfer.api.batch_needs import ModelsTest, NeedingBatch
from meshinfer.api.errors import meshinfer_error_in
from meshinfer.api.http.budget import RequestBudget
from meshinfer.api.naming.model_lookup import known_model
from meshinfer.api.security.access import ApiRole
from meshinfer.base.display import batch_name
from meshinfer.base.errors import MeshinferError, PeerLost
from meshinfer.extras.batches.api.job import LINES_AT_ONCE, BatchJob
from meshinfer.extras.batches.api.objects import batch_as_seen, models_needed_by
from meshinfer.jobs.ownership import DataRights
from meshinfer.jobs.requests import DetachedRequests, JournalWriter
from meshinfer.wire.detached import RequestHeader, RequestSummary
from meshinfer.wire.records import BATCH_PRIORITY

log = logging.getLogger(__name__)


class BatchWorker:
    """Implements `jobs.requests.JournalWorker`. `app` has the inference routes, without the guard."""

    def __init__(self, backend: Backend, requests: DetachedRequests, app: ASGIApp, recent: RecentRequests) -> None:
        self._recent = recent
        self._backend, self._requests, self._app = backend, requests, app
        self._in_flight = trio.Semaphore(LINES_AT_ONCE + 8)
        """Shared by all batches in turn, and below the default of `request_queue_limit`."""
        self._budget = RequestBudget(wait_seconds=math.inf)
        """A separate memory budget for the batches' lines.

        If they shared the HTTP API's budget, the lines could hold the memory that their own requests are waiting for.
        """

    async def resume(self, writer: JournalWriter) -> None:
        try:
            with self._budget.account(writer.header.client_key_id) as account:
                states = self._on_battery, self._is_displaced, self._is_ready
                job = BatchJob(self._requests, writer, self._send, *states, account, self._identify, self._absent_for)
                await job.run()
        except BaseExceptionGroup as group:
            raise meshinfer_error_in(group) or group from None

    def is_same(self, one: bytes, other: bytes) -> bool:
        """Always true: no client reads a batch's events, so any version may replace another."""
        del one, other
        return True

    async def batches_with(self, matches: ModelsTest) -> list[NeedingBatch]:
        """Implements `api.batch_needs.BatchNeeds.find`."""
        summaries: list[RequestSummary] = []
        with suppress(PeerLost):  # this node has just started, and has not met the others yet
            summaries = await self._requests.listed("", DataRights.PROGRESS)
        needing = (each for each in summaries if matches(models_needed_by(each)))
        batches = (batch_as_seen(each, self._requests.rights(each.header, "")) for each in needing)
        return [
            {"batch_id": each["id"], "name": batch_name(each), "command": f"meshinfer batch cancel {each['id']}"}
            for each in batches
        ]

    def _on_battery(self, model_id: str) -> str:
        cards = self._backend.topology().by_id
        sites = [each.placement.node_ids for each in self._backend.instances() if each.placement.model_id == model_id]
        if not sites:  # the planner may choose any laptop
            sites = [(node,) for node in cards]
        draining = [[cards[node].name for node in site if node in cards and cards[node].on_battery] for site in sites]
        return draining[0][0] if draining and all(draining) else ""

    def _is_ready(self, model_id: str) -> bool:
        return any(each.placement.model_id == model_id and each.state == "ready" for each in self._backend.instances())

    def _is_displaced(self, model_id: str) -> bool:
        claims = (each for card in self._backend.topology().nodes for each in card.claims if each.holders)
        return not self._is_ready(model_id) and any(model_id in (each.model_id, *each.holders) for each in claims)

    def _absent_for(self, model_id: str) -> str:
        running = (each for each in self._recent.all() if each.state == "running" and each.model_id == model_id)
        return next((each.waits_for for each in running if each.waits_for), "")

    async def _identify(self, name: str) -> str:
        with suppress(MeshinferError):
            if model := await known_model(self._backend, name):
                return model.model_id
        return ""

    async def _send(self, batch: RequestHeader, request_id: str, path: str, body: bytes) -> tuple[int, bytes]:
        # After a takeover, the lines must reach neither this owner's private models, nor a namesake of the sender's.
        is_of_other_laptop = self._requests.rights(batch, "") < DataRights.OWN
        if batch.needs_sender and is_of_other_laptop:
            return 503, b'{"error":{"message":"the laptop with its private model is away","code":"peer_lost"}}'
        role = ApiRole.GUEST if batch.client_key_id else ApiRole.OWNER
        headers = {"host": "localhost", "content-length": str(len(body)), "user-agent": "batch"}
        scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "method": "POST",
            "scheme": "http",
            "path": path,
            "query_string": b"",
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "client": (batch.handle, 0),  # fair queueing counts each of the owner's batches as a client
            "state": {
                "request_id": request_id,
                "client_key_id": batch.client_key_id,
                "role": role,
                "is_of_other_laptop": is_of_other_laptop,
                "priority": BATCH_PRIORITY,
            },
        }
        unread, status, pieces = [{"type": "http.request", "body": body}], 500, list[bytes]()

        async def receive() -> Message:
            return unread.pop() if unread else await trio.sleep_forever()

        async def send(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)
            pieces.append(message.get("body", b""))

        async with self._in_flight:
            try:
                await self._app(scope, receive, send)
            except Exception:  # the app has sent its 500, and a bug must fail one line only
                log.exception("request %s of a batch failed", request_id)
                return 500, b'{"error":{"message":"internal error","code":"internal"}}'
        return status, b"".join(pieces)
