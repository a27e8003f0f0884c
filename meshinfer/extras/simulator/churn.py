"""Measures the cost of churn on simulated agents, with two figures that can be compared with those of other systems.

    goodput   tokens per second of correct responses, while nodes die and restart in a Poisson process
    gaps      time between the tokens of a response, with and without the failure of an unrelated node

A third figure, the speed of a response while its stages fail, is in `tests.tools.failing_stages`.

Time is virtual: it consists of the protocol's waiting times and the assumed times for steps, loading and prompts
(`witness.SPEED`). Measurements with real processes are separate.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import pairwise

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.guarantees import ObservedAnswer, answer_violations
from meshinfer.extras.simulator.witness import NODE_BYTES, SPEED, StepWitness, come_to_rest, read_node, run_repeatably
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.wire.messages import Place
from meshinfer.wire.requests import Generated, GenerateRequest

STAGES = 3
"""The number of nodes that the simulated model needs if each node has `NODE_BYTES` of memory."""
CLIENTS = 4
WORKLOAD = Workload(context_tokens=256, concurrency=CLIENTS)
"""Enough concurrency for all clients, so that only churn reduces the goodput."""
TOKENS = 60
DEADLINE_SECONDS = 60.0
DEAD_SECONDS = 10.0


@dataclass(slots=True)
class Goodput:
    """The results of a goodput run, in which clients send requests continuously."""

    seconds: float
    answers: int = 0
    errors: dict[str, int] = field(default_factory=dict[str, int])
    """Number of errors by code, without requests whose origin died."""
    with_their_origin: int = 0
    """Number of requests whose origin died."""
    tokens: int = 0
    """Number of tokens in correct responses."""
    wrong: int = 0
    deaths: int = 0
    pauses: list[float] = field(default_factory=list[float])
    """The longest wait for a token in each completed response, including the wait for the first token."""
    violations: list[str] = field(default_factory=list[str])
    """Violations of `extras.simulator.guarantees`, checked for each response and, at the end, for all nodes.

    A failed request is not a violation if too few nodes were alive, or if its origin had just restarted and discovered
    too few nodes.
    """

    @property
    def tokens_per_second(self) -> float:
        return self.tokens / self.seconds


def goodput(
    mean_life_seconds: float, seed: int, *, seconds: float = 300.0, nodes: int = 8, clients: int = CLIENTS
) -> Goodput:
    """Measure the goodput of clients that continuously request TOKENS tokens, while nodes die and restart.

    Args:
        mean_life_seconds: mean time until a node dies; infinite for no deaths. It restarts after DEAD_SECONDS.
        seed: determines the deaths.
        seconds: duration in virtual time.
        nodes: number of nodes. The model needs STAGES of them.
        clients: number of concurrent clients.
    """
    rng = random.Random(f"{mean_life_seconds} {seed}")  # noqa: S311 - it replays
    found = Goodput(seconds)

    async def main() -> None:
        cluster = Cluster(rng, memory_bytes=NODE_BYTES, speed=SPEED)
        # Let restarted nodes keep their addresses. Simulated nodes have no discovery, so a node with stale peer
        # addresses and a dead seed node would stay isolated.
        cluster.keeps_addresses = True
        async with cluster.running(nodes):
            await _Churn(cluster, rng, mean_life_seconds, found).play(clients)

    run_repeatably(main, seed)
    return found


class _Churn:
    def __init__(self, cluster: Cluster, rng: random.Random, mean_life_seconds: float, found: Goodput) -> None:
        self._cluster, self._rng, self._mean_life_seconds, self._found = cluster, rng, mean_life_seconds, found
        self._connections: dict[SimNode, set[trio.CancelScope]] = defaultdict(set)
        """Connections of clients, by origin."""
        self._few_until = -math.inf
        """The last time at which fewer than STAGES nodes lived; infinite while that is so."""

    async def play(self, clients: int) -> None:
        cluster, found = self._cluster, self._found
        witness = StepWitness(cluster)
        cluster.fabric.witness = witness
        names = [node.name for node in cluster.nodes]
        # Warm up first, so that connections that stay open after a request are in the baseline and not reported as
        # leaks.
        for node in cluster.nodes:
            await cluster.ask(node, cluster.request((1, 2), 1, workload=WORKLOAD))
        before = [read_node(cluster, node) for node in cluster.nodes]
        async with trio.open_nursery() as watching:
            watching.start_soon(witness.watch_memory)
            with trio.move_on_after(found.seconds):
                async with trio.open_nursery() as nursery:
                    for number in range(clients):
                        nursery.start_soon(self._client, number)
                    if math.isfinite(self._mean_life_seconds):
                        for name in names:
                            nursery.start_soon(self._die_and_rise, name)
            for node in [self._last(name) for name in names]:
                if node not in cluster.live():
                    await cluster.restart(node)
            _, rest = await come_to_rest(cluster, before, cluster.live)
            found.violations += [*rest, *witness.violations]
            watching.cancel_scope.cancel()

    async def _client(self, number: int) -> None:
        for count in itertools.count(1):
            while not self._cluster.live():  # noqa: ASYNC110 - nobody can be asked until a node restarts
                await trio.sleep(1)
            origin = self._rng.choice(self._cluster.live())
            prompt, seed = (number, count % 200), number * 1000 + count
            expected = exact_answer(prompt, seed, TOKENS)
            answer = ObservedAnswer(f"{number} ({count})", expected, DEADLINE_SECONDS, trio.current_time())
            has_met_few = len(origin.sees()) < STAGES
            with trio.CancelScope() as connection:
                self._connections[origin].add(connection)
                request = self._cluster.request(prompt, TOKENS, seed, DEADLINE_SECONDS, workload=WORKLOAD)
                await self._ask(origin, request, answer)
            self._connections[origin].discard(connection)
            answer.origin_was_lost = connection.cancelled_caught
            self._count(answer, may_fail=has_met_few or self._few_until >= answer.asked_at)
            if answer.error and not answer.origin_was_lost:
                await trio.sleep(1)

    async def _ask(self, origin: SimNode, request: GenerateRequest, answer: ObservedAnswer) -> None:
        answer.error = "connection"  # counts as a lost connection unless the response ends
        try:
            async with origin.services.sessions.generate(request) as events:
                async for event in events:
                    if isinstance(event, Generated):
                        answer.got.append(event.token_id)
                        answer.times.append(trio.current_time())
            answer.error = ""
        except MeshinferError as error:
            answer.error, answer.said = error.code, str(error)
        finally:
            answer.ended_at = trio.current_time()

    def _count(self, answer: ObservedAnswer, *, may_fail: bool) -> None:
        found = self._found
        violations = answer_violations(answer, "either" if may_fail else "success")
        found.violations += violations
        if answer.origin_was_lost:
            found.with_their_origin += 1
        elif answer.error:
            found.errors[answer.error] = found.errors.get(answer.error, 0) + 1
        else:
            found.answers += 1
            found.wrong += bool(violations)
            found.tokens += 0 if violations else len(answer.got)
            found.pauses.append(answer.pause_seconds)

    async def _die_and_rise(self, name: str) -> None:
        cluster = self._cluster
        while True:
            await trio.sleep(self._rng.expovariate(1 / self._mean_life_seconds))
            node = self._last(name)
            self._found.deaths += 1
            for connection in self._connections.pop(node, set()):
                connection.cancel()
            cluster.kill(node)
            if len(cluster.live()) < STAGES:
                self._few_until = math.inf
            await trio.sleep(DEAD_SECONDS)
            await cluster.restart(node)
            if math.isinf(self._few_until) and len(cluster.live()) >= STAGES:
                self._few_until = trio.current_time()

    def _last(self, name: str) -> SimNode:
        """The node of this name that was started last."""
        return [node for node in self._cluster.nodes if node.name == name][-1]


def gaps(seed: int, *, failure: bool) -> list[float]:
    """Seconds between the tokens of a response. With `failure`, a node of another model's instance dies meanwhile."""
    rng = random.Random(seed)  # noqa: S311 - it replays
    other = model_card(layer_bytes=(8 * MIB,) * 8, model_id=ModelId("phantom/other"))
    times: list[float] = []

    async def main() -> None:
        cluster = Cluster(rng, memory_bytes=NODE_BYTES, others=(other,), speed=SPEED)
        async with cluster.running(2 * STAGES + 1):
            nodes = [node.node_id for node in cluster.nodes]
            halves = {cluster.model.model_id: nodes[:STAGES], other.model_id: nodes[STAGES : 2 * STAGES]}
            for model_id, half in halves.items():
                constraints = Constraints(nodes=tuple(half))
                await cluster.nodes[0].services.placer.client.place(Place(model_id, WORKLOAD, constraints))
            await cluster.until(lambda: [i.state for i in cluster.nodes[0].instances()] == ["ready", "ready"])
            here, there = cluster.nodes[0], cluster.nodes[STAGES]
            victim = cluster.nodes[STAGES + 1]

            async def beside() -> None:
                await cluster.ask(there, cluster.request((5,), 80, 5, model_id=other.model_id))

            def on_token(index: int) -> None:
                times.append(trio.current_time())
                if failure and index == 20:
                    cluster.kill(victim)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(beside)
                await cluster.ask(here, cluster.request((1,), 120, 3), on_token)

    run_repeatably(main, seed)
    return [after - before for before, after in pairwise(times)]
