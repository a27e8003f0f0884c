"""A simulated household: laptops whose agents serve the real API, and the HTTP calls of their clients."""

from __future__ import annotations

import hashlib
import json
import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import trio
from starlette.types import ASGIApp, Message

from meshinfer.agent.backend import AgentBackend
from meshinfer.api.app import make_app
from meshinfer.api.backend import MemberEntry
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.clocks import shared_time
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeSpeed
from meshinfer.extras.simulator.exact_embedder import embedder_card
from meshinfer.jobs.quotas import ResponseTable
from meshinfer.node.dormancy import wake_for_request
from meshinfer.planning.model_card import ModelCard
from meshinfer.system.network.peer_account import PeerAccount
from meshinfer.text.library import TextLibrary
from meshinfer.text.model import TextModel
from meshinfer.transport.mesh_key import join
from tests.tools.sim_gpu import SimGpu
from tests.tools.text import write_tiny_text

HOME_CODE, OTHER_CODE = "asleep-stood-surface-apache-cane-robotics", "roast-squeegee-outing-seclusion-geiger-enactment"
MAX_CONTEXT_TOKENS = 1024
STORE_BYTES = 3 * MIB
"""The limit for files and batches. It is small enough for one guest's batch to fill it."""
BUDGET_BYTES = 6 * MIB
"""A laptop's owner's budget for responses. A key's half holds 15 short ones, so only a flood exceeds it."""
QUEUE_LIMIT = 16
NODE_WAIT_SECONDS = 15.0
STEP_SECONDS = 0.25
"""One stage's time for a token. Slow steps make long responses cheap to simulate."""
OWNER = PeerAccount("1000", is_own=True)
EMBEDDER = embedder_card()


def _language_model(name: str, layer_bytes: int) -> ModelCard:
    """A model whose whole context takes 16 MiB, so that a long prompt can need a second laptop."""
    return model_card(
        (layer_bytes,) * 4,
        kv_elements_per_token=2048,
        model_id=ModelId(f"phantom/{name}"),
        digest=hashlib.sha256(name.encode()).hexdigest(),
        max_context_tokens=MAX_CONTEXT_TOKENS,
    )


MODELS = _language_model("one", 8 * MIB), _language_model("other", 8 * MIB), _language_model("small", 2 * MIB)


@cache
def shared_text() -> tuple[TemporaryDirectory[str], TextModel]:
    """The tokenizer of all models, which all runs of a process share."""
    directory = TemporaryDirectory()
    return directory, TextModel.load(write_tiny_text(Path(directory.name), max_context_tokens=MAX_CONTEXT_TOKENS))


@dataclass(slots=True)
class HttpReply:
    """What a client has received. The status is 0 if its laptop was unreachable, or was lost before the end."""

    status: int = 0
    body: bytes = b""
    cookie: str = ""
    """The name and the value of the cookie that it sets."""

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def code(self) -> str:
        """The error's code; empty after a success."""
        if self.status < 400:
            return "" if self.status else "disconnected"
        return self.json.get("code") or self.json["error"]["code"]


class HttpExchange(NamedTuple):
    key: str
    request: bytes
    """The path and the body."""
    reply: HttpReply


@dataclass(eq=False)
class HouseholdLaptop:
    """A home, and the agent that runs in it at present."""

    node: SimNode
    app: ASGIApp
    code: str = HOME_CODE
    """The join code with which its agent starts."""
    is_member: bool = True
    """Whether it belongs to the household's mesh."""
    is_up: bool = True
    is_taken: bool = False
    """Whether a fault or a command is acting on it."""
    is_disk_full: bool = False
    gpu: SimGpu = field(default_factory=SimGpu)
    connections: set[trio.CancelScope] = field(default_factory=set[trio.CancelScope])
    exchanges: list[HttpExchange] = field(default_factory=list[HttpExchange])
    """All that its callers have sent and received."""

    @property
    def name(self) -> str:
        return self.node.name

    def disconnect(self) -> None:
        self.is_up = False
        for connection in self.connections:
            connection.cancel()

    async def call(
        self,
        method: str,
        path: str,
        body: Any = None,
        key: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        account: PeerAccount = OWNER,
        is_complete: bool = True,
        on_data: Callable[[bytes], None] = lambda _: None,
    ) -> HttpReply:
        """Send a request with bytes or JSON. A cancellation disconnects. So does the end of an incomplete body."""
        reply, left, ended = HttpReply(), trio.Event(), trio.Event()
        if not self.is_up or self.node.nursery is None:
            return reply
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        fields = {"host": "localhost", "content-length": str(len(data) + (not is_complete)), **(headers or {})}
        fields |= {"authorization": f"Bearer {key}"} if key else {}
        self.exchanges.append(HttpExchange(key, path.encode() + data, reply))
        path, _, query = path.partition("?")
        scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": "1.1",
            "method": method,
            "scheme": "http",
            "path": path,
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in fields.items()],
            "client": ("127.0.0.1", 1),
            "state": {"peer_account": account},
        }
        unread, status = [{"type": "http.request", "body": data, "more_body": not is_complete}], 0

        async def receive() -> Message:
            if unread:
                return unread.pop()
            with trio.move_on_after(math.inf if is_complete else 1):
                await left.wait()
            return {"type": "http.disconnect"}

        async def send(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)
            reply.cookie += dict(message.get("headers", ())).get(b"set-cookie", b"").decode().partition(";")[0]
            if not left.is_set() and (piece := message.get("body")):
                reply.body += piece
                on_data(piece)
            if message["type"] == "http.response.body" and not message.get("more_body"):
                ended.set()

        with self.node.clocks.worn():
            self.node.nursery.start_soon(self.app, scope, receive, send, name="HTTP request")
        self.connections.add(connection := trio.CancelScope())
        try:
            with connection:
                await ended.wait()
                reply.status = status
        finally:
            self.connections.remove(connection)
            left.set()
        return reply


class SimHousehold(Cluster):
    """Two to four laptops, whose memory is usually too small for all models."""

    def __init__(self, rng: random.Random) -> None:
        self.count = rng.choice((2, 2, 2, 3, 3, 4))
        settings = {
            "context_tokens": 128,
            "concurrency": rng.choice((1, 2, 4)),
            "request_queue_limit": QUEUE_LIMIT,
            "node_wait_seconds": NODE_WAIT_SECONDS,
            "dormant_after_seconds": 5.0,
        }
        super().__init__(
            rng,
            memory_bytes=rng.choice((26, 26, 44, 44, 70) if self.count > 2 else (30, 30, 42, 42, 70)) * MIB,
            model=MODELS[0],
            others=(*MODELS[1:], EMBEDDER),
            speed=FakeSpeed(0.5, 1.0, STEP_SECONDS, prefill_seconds_per_token=0.001),
            settings=settings,
            join_code=HOME_CODE,
        )
        self.keeps_addresses = True
        self.laptops: list[HouseholdLaptop] = []
        self.last_step_at = 0.0
        self.fabric.overlaps_steps = lambda node_id: random.Random(node_id).random() < 0.7
        self.fabric.parallel_drafts = 3
        self.fabric.witness = lambda _: setattr(self, "last_step_at", shared_time())

    @property
    def members(self) -> list[HouseholdLaptop]:
        return [each for each in self.laptops if each.is_member]

    async def start(self, name: str, home: Path) -> SimNode:
        code = self.join_code  # another laptop may start meanwhile, with another code
        node = await super().start(name, home)
        app = app_of(node)
        if laptop := next((each for each in self.laptops if each.node.home == home), None):
            laptop.node, laptop.app, laptop.is_up = node, app, True
        else:
            self.laptops.append(laptop := HouseholdLaptop(node, app, code, code == HOME_CODE))
        laptop.gpu.plug_into(node)
        for other in self.laptops:  # in place of discovery
            if other is not laptop and other.is_member == laptop.is_member and other.is_up:
                node.mesh.invite(other.node.transport.addresses())
        return node

    async def boot(self, laptop: HouseholdLaptop, name: str = "") -> None:
        """Start a laptop's agent again. With a new `name`, it has a new identity."""
        await laptop.node.ended.wait()
        self.join_code = laptop.code
        await self.start(name or laptop.name, laptop.node.home)

    async def join(self, laptop: HouseholdLaptop, code: str, name: str = "") -> None:
        """Run `meshinfer join` and `meshinfer up` on a laptop whose agent has ended."""
        join(laptop.node.home, code)
        laptop.code, laptop.is_member = code, code != OTHER_CODE
        await self.boot(laptop, name)

    def crash(self, laptop: HouseholdLaptop) -> None:
        laptop.disconnect()
        self.kill(laptop.node)

    async def quit(self, laptop: HouseholdLaptop) -> None:
        """End an agent gracefully, as Ctrl-C does."""
        with laptop.node.clocks.worn():
            with trio.move_on_after(45):
                await laptop.node.services.leave("it left")
            await laptop.node.mesh.leave()
        self.crash(laptop)


def app_of(node: SimNode) -> ASGIApp:
    this_node, (directory, text) = node.services.this_node, shared_text()

    async def text_directory(_: ModelId) -> Path:
        return Path(directory.name)

    async def remove_model(model_id: ModelId) -> None:
        this_node.announce(models=tuple(each for each in this_node.own_card().models if each.model_id != model_id))

    def members() -> tuple[MemberEntry, ...]:
        now = trio.current_time()
        return tuple(
            MemberEntry(each.node_id, each.name, each.state, each.cause, now - each.since_seconds)
            for each in node.mesh.members()
        )

    assert node.services.batches is not None
    node.services.batches.store.limit_bytes = STORE_BYTES
    responses = node.services.detached.store
    assert isinstance(responses, ResponseTable)
    responses.budgets.owners_bytes = BUDGET_BYTES
    backend = AgentBackend(node.services, text_directory, members, remove_model=remove_model, roster=node.roster)
    return make_app(backend, this_node.settings, TextLibrary(lambda _: text), partial(wake_for_request, this_node))
