"""Kills, suspends and partitions the origin and the backup of a detached request, in virtual time.

One client reads the response, and moves to another node whenever it loses its own, and sometimes without a reason. It
reaches both sides of a partition. In half of the runs, every takeover changes all later tokens, which is the worst
that a near tie can do. Each event has a checksum of the tokens up to it, so the client notices a spliced stream.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec
import trio

from meshinfer.base.errors import MeshinferError, NodeLeaving, NotFound, PeerLost
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.witness import SPEED, run_repeatably
from meshinfer.jobs.journal import value_of
from meshinfer.jobs.replay import RecordedSessions
from meshinfer.jobs.replication import ReplicatedRequests
from meshinfer.jobs.requests import JournalWriter
from meshinfer.jobs.store import RequestCopy
from meshinfer.sessions.events import EventStream
from meshinfer.wire.detached import RequestHeader
from meshinfer.wire.requests import Finished, Generated, GenerateRequest

_Deed = Literal["kill", "restart", "leave", "suspend", "partition"]
_DEEDS: tuple[_Deed, ...] = ("kill", "restart", "leave", "suspend", "partition")
PROMPT, TOKENS, SEED = tuple(range(40)), 120, 7
LIFE_SECONDS = 3600.0


@dataclass
class TokenWorker:
    """Writes one event for each token. With `has_ties`, each new origin samples with another seed."""

    node: SimNode
    has_ties: bool = False

    def is_same(self, one: bytes, other: bytes) -> bool:
        return one == other

    async def resume(self, writer: JournalWriter) -> None:
        request = msgspec.msgpack.decode(*writer.read("request"), type=GenerateRequest)
        checksum, outcome, last = 0, "cancelled", b"cancelled"
        writer.add_event(b"created")
        try:
            with writer.cancellation:
                async with RecordedSessions(self._generate, writer).generate(request) as events:
                    while not isinstance(event := await events.receive(), Finished):
                        if isinstance(event, Generated):
                            checksum = zlib.crc32(bytes([event.token_id]), checksum)
                            writer.add_event(b"%d %d" % (event.token_id, checksum))
                        else:
                            writer.note(event)
                outcome, last = "complete", b"complete"
        except MeshinferError as error:
            outcome, last = "failed", f"failed: {error}".encode()
        writer.end(outcome, last)

    def _generate(self, request: GenerateRequest) -> AbstractAsyncContextManager[EventStream]:
        if self.has_ties and request.takeover:
            seed = zlib.crc32(f"{self.node.name} {request.takeover.epoch}".encode())
            request = replace(request, sampling=replace(request.sampling, seed=seed))
        return self.node.services.sessions.generate(request)


def requests_of(node: SimNode) -> ReplicatedRequests:
    assert node.services.detached is not None
    return node.services.detached


def start(node: SimNode, request: GenerateRequest, *, has_ties: bool = False, key_id: str = "") -> RequestCopy:
    header = RequestHeader(request.session_id, "tokens", key_id, request.model_id, LIFE_SECONDS, LIFE_SECONDS)
    values = {"request": [value_of(msgspec.msgpack.encode(request))]}
    return requests_of(node).start(header, values, TokenWorker(node, has_ties).resume, is_copied=True)


@asynccontextmanager
async def mesh(seed: int, nodes: int, *, has_ties: bool = False) -> AsyncGenerator[Cluster]:
    """Nodes that can continue each other's requests. The model needs two of them."""
    async with Cluster(random.Random(seed), speed=SPEED).running(nodes) as cluster:
        for node in cluster.nodes:
            requests_of(node).use(TokenWorker(node, has_ties))
        yield cluster
    assert cluster.network.failures == []


def tokens_in(events: list[bytes]) -> tuple[int, ...]:
    """The tokens of a stream. Raises AssertionError if it has a gap or a repetition, or joins two versions."""
    tokens, checksum = list[int](), 0
    assert events[:1] in ([], [b"created"])
    for event in events[1:]:
        if event[:1].isdigit():
            token, expected = map(int, event.split())
            checksum = zlib.crc32(bytes([token]), checksum)
            assert checksum == expected, f"token {len(tokens)} follows another history than the client has"
            tokens.append(token)
        else:
            assert event is events[-1], f"{event!r} is not the last event"
    return tuple(tokens)


@dataclass
class ChaosRun:
    """One seeded run, and what its client saw."""

    seed: int
    faults: list[str] = field(default_factory=list[str])
    events: list[bytes] = field(default_factory=list[bytes])
    error: str = ""
    """The clear failure with which the response has ended, if any."""

    def __post_init__(self) -> None:
        self._rng = random.Random(self.seed)
        self.has_ties, self._fault_count = self._rng.random() < 0.5, self._rng.choice((1, 1, 2, 3))
        self._away: set[SimNode] = set()
        self._connection: tuple[SimNode | None, trio.CancelScope] = None, trio.CancelScope()
        self._was_partitioned = False

    def play(self) -> ChaosRun:
        """Raises AssertionError if a promise is broken."""
        run_repeatably(self._play, self.seed)
        tokens, story = tokens_in(self.events), f"seed {self.seed}, {', '.join(self.faults)}"
        assert self.error or len(tokens) == TOKENS, story
        assert self.has_ties or tokens == exact_answer(PROMPT, SEED, len(tokens)), story
        # A client that reads on both sides of a partition can have seen two versions, which has to fail.
        may_fail = len(self.faults) > 1 or (self.has_ties and self._was_partitioned)
        assert may_fail or not self.error, f"{story}: {self.error}"
        return self

    async def _play(self) -> None:
        async with mesh(self.seed, self._rng.choice((3, 4)), has_ties=self.has_ties) as cluster:
            self._cluster, request = cluster, cluster.request(PROMPT, TOKENS, SEED, 0)
            cluster.network.latency_seconds = self._rng.choice((0.001, 0.005, 0.03))
            origin = self._rng.choice(cluster.nodes)
            copy, self._id = start(origin, request, has_ties=self.has_ties), request.session_id
            await requests_of(origin).until(copy, lambda: copy.events, 10)
            with trio.fail_after(2000):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._read, origin)
                    for _ in range(self._fault_count):
                        await trio.sleep(self._rng.uniform(0, 4))
                        await nursery.start(self._fault)
            await self._check_rest()

    async def _fault(self, task_status: trio.TaskStatus[None]) -> None:
        cluster, rng = self._cluster, self._rng
        copies = [(node, requests_of(node).store.get(self._id)) for node in cluster.live() if node not in self._away]
        role, deed = rng.choice(("origin", "origin", "backup")), rng.choice(_DEEDS)
        chosen = [node for node, copy in copies if copy and copy.is_origin == (role == "origin")]
        task_status.started()
        if not chosen or len(copies) < 2:
            return None
        node, seconds = rng.choice(chosen), rng.choice((0.3, 1.5, 3, 8, 30))
        self.faults.append(f"{deed} {role} {node.name} at event {len(self.events)} for {seconds} s")
        if deed == "partition":
            self._was_partitioned = True
            side = [node, *rng.sample([each for each, _ in copies], rng.choice((0, 0, 1)))]
            cluster.network.cut(
                {each.node_id for each in side}, {each.node_id for each in cluster.live() if each not in side}
            )
            await trio.sleep(seconds)
            return cluster.network.heal()
        self._away.add(node)
        if deed == "leave":
            await node.services.leave("it left")
            await node.mesh.leave()
        if self._connection[0] is node:
            self._connection[1].cancel()
        if deed == "suspend":
            cluster.stop(node)
            await trio.sleep(seconds)
            cluster.resume(node)
            return self._away.remove(node)
        cluster.kill(node)
        if deed == "restart":
            await trio.sleep(seconds)
            node = await cluster.restart(node)
            requests_of(node).use(TokenWorker(node, self.has_ties))
        return None

    async def _read(self, node: SimNode) -> None:
        """Read to the end. A request that no reachable node knows for two minutes is lost."""
        known_at = trio.current_time()
        while True:
            scope = trio.move_on_after(self._rng.choice((0.5, 2, 1000)))
            self._connection = node, scope
            try:
                with scope:
                    return await self._read_at(requests_of(node))
                known_at = trio.current_time()
            except (PeerLost, NodeLeaving, NotFound) as error:
                if trio.current_time() > known_at + 120:
                    self.error = str(error)
                    return None
            except MeshinferError as error:
                self.error = str(error)
                return None
            await trio.sleep(self._rng.choice((0.05, 0.5, 3)))
            node = self._rng.choice([each for each in self._cluster.live() if each not in self._away])

    async def _read_at(self, requests: ReplicatedRequests) -> None:
        if (copy := await requests.find(self._id, "")) is None:
            raise NotFound("no node has the response")
        await requests.admit(copy, len(self.events))
        async with aclosing(requests.read(copy, len(self.events))) as batches:
            async for batch in batches:
                self.events += batch if isinstance(batch, list) else ()
        self.error = "" if self.events[-1] == b"complete" else self.events[-1].decode()

    async def _check_rest(self) -> None:
        """The nodes agree on the response, and have restored its copies. No session is left."""
        live = self._cluster.live()

        def is_at_rest() -> bool:
            copies = [copy for node in live if (copy := requests_of(node).store.get(self._id))]
            is_one = len({(each.version, bytes(each.journal.data)) for each in copies}) == 1
            is_restored = is_one and len(copies) >= min(2, len(live)) and sum(each.is_origin for each in copies) == 1
            return (is_restored or not copies) and not any(node.services.sessions.count for node in live)

        for _ in range(800):
            if is_at_rest():
                break
            await trio.sleep(1)
        assert is_at_rest(), f"seed {self.seed}, {', '.join(self.faults)}: the copies have not settled"
        for node in live:
            copy = requests_of(node).store.get(self._id)
            if copy and not (self.error or copy.journal.abort):
                assert [*map(copy.journal.event, range(copy.journal.events))] == self.events, (
                    f"seed {self.seed}: another version stays"
                )
