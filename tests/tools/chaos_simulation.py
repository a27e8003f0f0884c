"""Runs fault scenarios on simulated agents, in virtual time.

    outcome = play(scenario, seed)

Agents, planner, membership and sessions are the product's own code (`extras.simulator.cluster`). The runners are the exact engine
(`extras.simulator.engine`), so every token of every answer is known in advance. At least three clients ask at once. The progress of
the first determines when faults are made; the others use origins that no fault hits. When all answers and faults have
ended, the state of the nodes is checked.
"""

from __future__ import annotations

import logging
import math
import random
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import combinations
from typing import Any, cast

import trio

from meshinfer.base.errors import CorruptModel, MeshinferError, NoRoom
from meshinfer.base.ids import ModelId, NodeId, SessionId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card, with_experts
from meshinfer.extras.simulator.clocks import (
    NodeClocks,
    later_clock,
    separate_clocks,
    shared_time,
    sleep_until_shared,
)
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.engine import FakeRunner
from meshinfer.extras.simulator.exact_answers import exact_answer
from meshinfer.extras.simulator.exact_images import SMALL_ENCODER, exact_image, exact_prompt, with_prompt
from meshinfer.extras.simulator.fake_channel import certificate_of
from meshinfer.extras.simulator.guarantees import ObservedAnswer, Reading, answer_violations
from meshinfer.extras.simulator.witness import (
    NODE_BYTES,
    SPEED,
    StepWitness,
    come_to_rest,
    meet,
    read_node,
    run_repeatably,
)
from meshinfer.planning.failover.replicas import replica_node
from meshinfer.planning.model_card import MtpCard, TensorBytes
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.placement import DIRECT
from meshinfer.topology.speed import KindSpeed, LinkSpeed, NodeSpeed
from meshinfer.transport.certificates import fingerprint
from meshinfer.wire.images import Image
from meshinfer.wire.messages import LEASE, Place
from meshinfer.wire.requests import Finished, Generated, Waiting
from meshinfer.wire.runner_control import RunnerFailed
from tests.tools.chaos import (
    FREED_SECONDS,
    HOUR_SECONDS,
    PIPELINE,
    UNNOTICED_SECONDS,
    Fault,
    Form,
    Outcome,
    Scenario,
    Wakes,
    faults_not_made,
)
from tests.tools.damaged_blocks import damage_block
from tests.tools.machine_cards import announce_main, as_gguf, with_mixed_engines
from tests.tools.roles import Roles

log = logging.getLogger(__name__)

CLIENTS = ("first", "second", "third", "fourth", "fifth", "sixth", "seventh", "eighth", "ninth")
TOKENS = 60
LONG_TOKENS = 600
"""About 20 s: if a stage still computes this answer after its origin has died, the checks at the end find it."""
PROMPT_TOKENS = 8
WORKLOAD = Workload(context_tokens=PROMPT_TOKENS + LONG_TOKENS, concurrency=3)
"""Enough concurrency for all clients of most scenarios. With four, no plan has three stages."""
SMALL_WORKLOAD = Workload(context_tokens=8, concurrency=3)
"""The pool with which a scenario that `grows` begins: it holds a prompt, and no answer."""
LONG_PROMPT_TOKENS = 800
"""The first prompt of such a scenario. The pool grows for it from any size that the other answers need."""
BLOCKS_PROMPT_TOKENS = 600
"""The prompts of a scenario that `has_blocks`: four full blocks and a partial one."""
BLOCKS_WORKLOAD = replace(WORKLOAD, context_tokens=BLOCKS_PROMPT_TOKENS + LONG_TOKENS)
LATE_SECONDS = 5.0
WIFI, CABLE = LinkSpeed(0.001, 3e7), LinkSpeed(0.0001, 1e9)
CABLE_NETWORK = "169.254.0."
NODE_SPEED = NodeSpeed(24 * MIB / SPEED.step_seconds, 1e13, 0.0)
"""Three layers take as long as a step of the simulated engine."""
SECOND_MODEL = ModelId("phantom/second")
DEADLINE_SECONDS = 120.0
DISK_DEADLINE_SECONDS = 600.0
"""For a scenario that `has_experts`. It covers the return too."""
PLACING_SECONDS = 10.0
"""Time limit for a fault to be noticed and for a new placement to begin."""


def play(
    scenario: Scenario,
    seed: int,
    clocks: Mapping[str, NodeClocks] | None = None,
    tell: Callable[[str], None] = lambda _: None,
    form: Form = PIPELINE,
) -> Outcome:
    """Run `scenario` once, in virtual time.

    Args:
        scenario: the faults and their setting.
        seed: determines all random choices.
        clocks: clocks of nodes, by name. The default follows from `scenario`.
        tell: called for each message that arrives and each step of a stage.
        form: how the model is divided.
    """
    if clocks is None and scenario.skew_seconds:
        skewed = random.Random(f"clocks {seed}").randrange(scenario.nodes)
        clocks = {f"node{skewed}": NodeClocks(scenario.skew_seconds, scenario.skew_seconds)}

    async def main() -> Outcome:
        rng = random.Random(f"{scenario.name} {seed}")
        model = model_card((8 * MIB,) * 8, tensor_degrees=(scenario.stages,) if form.strategy == "tensor" else ())
        if scenario.is_recurrent:
            model = replace(model, layers=tuple(replace(layer, state_elements=16) for layer in model.layers))
        model = with_experts(model) if scenario.has_experts else model
        model = replace(model, vision=SMALL_ENCODER) if scenario.has_images else model
        model = as_gguf(model) if form.mixes_engines else model
        channels = () if form.channel == DIRECT else (form.channel,)
        others = [replace(model, model_id=SECOND_MODEL, digest="5e" * 24)] if scenario.evicts else []
        equip = partial(replace, speculates=True, uses_mtp=True) if form.drafter else replace
        if form.drafter == "head":
            model = replace(model, mtp=MtpCard(TensorBytes(MIB // 8), 0))
        elif form.drafter == "model":
            others.append(model_card((MIB // 8,) * 2, model_id=ModelId("phantom/draft"), digest="d" * 48))
        cluster = Cluster(
            rng,
            memory_bytes=NODE_BYTES,
            speed=replace(SPEED, step_seconds=0.1) if scenario.has_experts else SPEED,
            truth=(lambda _source, _target, _host: WIFI) if scenario.is_measured else None,
            clocks=clocks,
            model=model,
            others=others,
            engine_channels=channels,
            settings={"node_wait_seconds": 10.0} if scenario.ends == "error" else {},  # no node returns
            equip=with_mixed_engines if form.mixes_engines else equip,
        )
        cluster.network.tell = tell
        async with cluster.running(scenario.nodes):
            return await _Run(scenario, seed, cluster, rng, form).play()
        raise AssertionError

    with separate_clocks():
        return run_repeatably(main, seed, later_clock())


class _Run:
    def __init__(self, scenario: Scenario, seed: int, cluster: Cluster, rng: random.Random, form: Form) -> None:
        self.scenario, self.seed, self.cluster, self.rng, self.form = scenario, seed, cluster, rng, form
        self.workload = SMALL_WORKLOAD if scenario.grows else BLOCKS_WORKLOAD if scenario.has_blocks else WORKLOAD
        self.deadline_seconds = DISK_DEADLINE_SECONDS if scenario.has_experts else DEADLINE_SECONDS
        self.witness = StepWitness(cluster)
        self.dead: set[NodeId] = set()
        """Killed nodes that were not restarted."""
        self.cast: Roles
        self.origin: SimNode
        self.answers: list[ObservedAnswer] = []
        self.noticed = trio.Event()
        """Set when the first client's origin has noticed a fault."""
        self._is_repaired = False
        """Whether the first client has received a token after that."""
        self.over_at = 0.0
        """When the last fault was undone, or made if it is permanent."""
        self.made: list[Fault] = []
        """Faults in the order in which they were made, including those that were undone."""
        self._k = rng.randrange(1, TOKENS * 3 // 4)
        self._session: SessionId
        """The session of the first client."""
        self._broken_disks: set[NodeId] = set()
        self._violations: set[str] = set()
        """Those that are seen during a fault."""
        self._connections: dict[NodeId, list[tuple[trio.CancelScope, ObservedAnswer]]] = defaultdict(list)
        """Connections of clients, by origin."""

    async def play(self) -> Outcome:
        cluster, rng = self.cluster, self.rng
        cluster.fabric.witness = self.witness
        if self.scenario.firewalls:
            await self._raise_firewalls()
        if self.scenario.is_measured:
            for node in cluster.nodes:
                announce_main(node.services.this_node, speeds=(KindSpeed(cluster.model.weight_kind, NODE_SPEED),))
            await trio.sleep(PLACING_SECONDS)
        serving = cluster.nodes[0].services
        with cluster.nodes[0].clocks.worn():
            constraints = Constraints(strategy=self.form.strategy, channel=self.form.channel)
            preview = await serving.planner.previews.preview(cluster.model.model_id, self.workload, constraints)
            wanted = rng.choice([plan for plan in preview.plans if len(plan.placement.seats) == self.scenario.stages])
            ask = Place(cluster.model.model_id, self.workload, Constraints(), wanted.placement)
            placed = await serving.placer.client.place(ask)
        await cluster.until(lambda: all([i.state for i in n.instances()] == ["ready"] for n in cluster.nodes))
        self.cast = Roles(
            self.scenario,
            placed.placement,
            placed.epoch,
            live=lambda: [node.node_id for node in self._live()],
            placements=lambda: [(instance.epoch, instance.placement) for instance in self.origin.instances()],
            runs=lambda node: bool(cluster.fabric.runners_of(node)),
        )
        if self.scenario.has_blocks:
            with cluster.nodes[0].clocks.worn():
                self.cast.backup = replica_node(placed.placement, 1, cluster.nodes[0].mesh.topology().nodes)
        self._choose_origin()
        before: list[Reading] = []
        async with trio.open_nursery() as watching:
            watching.start_soon(self.witness.watch_memory)
            # One request per node first, because the links and caches that it leaves are part of the normal state. A fresh
            # instance gets none.
            for node in [] if self.scenario.fresh else self._live():
                warm_up = ObservedAnswer(f"of {node.name}", exact_answer((1,), 1, 2), DEADLINE_SECONDS, shared_time())
                await self._ask(warm_up, node, (1,), 1)
                before.append(read_node(cluster, node))
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                if self.scenario.is_dormant:
                    await self._become_dormant()
                for index, (origin, count) in enumerate(self._clients()):
                    nursery.start_soon(self._client, index, origin, count)
                nursery.start_soon(self._prelude)
            await sleep_until_shared(self.over_at)
            stays = await self._await_return()
            settled, rest = await come_to_rest(cluster, before, self._live)
            rest += stays
            rest += await self._serves_again() if self.scenario.ends == "error" else []
            watching.cancel_scope.cancel()
        violations = [v for answer in self.answers for v in answer_violations(answer, self._ends(answer))] + rest
        violations += (
            faults_not_made(self.scenario.faults, self.made) + self.witness.violations + list(self._violations)
        )
        return Outcome(
            self.scenario.name,
            self.seed,
            tuple(sorted(self.answers, key=lambda answer: CLIENTS.index(answer.client))),
            tuple(violations),
            sum(self.witness.recomputed.values()),
            float(self.witness.recompute_seconds[self._session]),
            settled,
        )

    def _ends(self, answer: ObservedAnswer) -> str:
        is_new = answer.client != "first" and not answer.got
        return "either" if is_new and self.scenario.refuses_new else self.cast.ends(answer.client)

    # --- roles ----------------------------------------------------------------------------------

    def _choose_origin(self) -> None:
        """Choose the first client's origin: if possible a node that no fault hits. Bystanders are chosen later."""
        hit = self.cast.hit_by(fault for fault in self.scenario.faults if fault.part != "bystander")
        free = [node for node in self.cluster.nodes if node.node_id not in hit]
        self.origin = self.rng.choice(free or self.cluster.nodes)
        self.cast.origin = self.origin.node_id

    def _clients(self) -> Sequence[tuple[SimNode, int]]:
        """(origin, tokens) of each client. The third one asks for a short answer.

        The first answer is long if its origin will be killed.
        """
        hit = self.cast.hit_by(self.scenario.faults) | {self.origin.node_id}
        others = [node for node in self.cluster.nodes if node.node_id not in hit] or [self.origin]
        is_left = any((fault.deed, fault.part) == ("kill", "origin") for fault in self.scenario.faults)
        first = LONG_TOKENS if is_left or self.scenario.outlasts else TOKENS
        second = LONG_TOKENS if self.scenario.outlasts else TOKENS
        counts = (second, 5, *(TOKENS,) * (self.scenario.clients - 3))[: self.scenario.clients - 1]
        return (self.origin, first), *((self.rng.choice(others), count) for count in counts)

    def _live(self) -> list[SimNode]:
        return [node for node in self.cluster.live() if node.node_id not in self.dead]

    # --- the clients ----------------------------------------------------------------------------

    async def _client(self, index: int, origin: SimNode, count: int) -> None:
        is_long = self.scenario.grows and index == 0
        prompt = tuple(range(index, index + (LONG_PROMPT_TOKENS if is_long else PROMPT_TOKENS)))
        if self.scenario.has_blocks:
            prompt = (*range(BLOCKS_PROMPT_TOKENS // 2), *range(index, index + BLOCKS_PROMPT_TOKENS // 2))
        images = (exact_image(b"all", 70, 3), exact_image(b"%d" % index, 191, 1)) if self.scenario.has_images else ()
        prompt = prompt[-BLOCKS_PROMPT_TOKENS // 4 :] if images else prompt
        seed = self.seed + index
        name = CLIENTS[index]
        if index:
            await trio.sleep(random.Random(seed).uniform(0, 0.5))
        answer = ObservedAnswer(
            name, exact_answer(exact_prompt(*images, prompt)[0], seed, count), self.deadline_seconds, shared_time()
        )
        self.answers.append(answer)
        if origin.node_id in self.dead:  # the connection is refused
            answer.origin_was_lost, answer.error, answer.ended_at = True, "connection", shared_time()
            return
        await self._ask(answer, origin, prompt, seed, images)

    async def _ask(
        self, answer: ObservedAnswer, origin: SimNode, prompt: tuple[int, ...], seed: int, images: Sequence[Image] = ()
    ) -> None:
        """Ask and record the events of the answer, as the HTTP API would."""
        model_id = SECOND_MODEL if self.scenario.evicts and answer.client in CLIENTS[::2] else None
        request = self.cluster.request(
            prompt, len(answer.expected), seed, self.deadline_seconds, model_id=model_id, workload=self.workload
        )
        request = with_prompt(request, *images, prompt)
        if answer.client == "first":
            self._session = request.session_id
        with origin.clocks.worn(), trio.CancelScope() as connection:
            self._connections[origin.node_id].append((connection, answer))
            try:
                async with origin.services.sessions.generate(request) as events:
                    async for event in events:
                        self._take(answer, event)
            except MeshinferError as error:
                answer.error, answer.said = error.code, str(error)
            if not answer.error and math.isnan(answer.ended_at):
                answer.error, answer.said = "internal", "the stream ended without an end"
            answer.ended_at = shared_time()
        if connection.cancelled_caught:
            answer.error, answer.ended_at = "connection", shared_time()

    def _take(self, answer: ObservedAnswer, event: object) -> None:
        match event:
            case Generated():
                if event.index != len(answer.got):
                    answer.ids.add(f"token {event.index} came as number {len(answer.got)}")
                answer.got.append(event.token_id)
                answer.times.append(shared_time())
                if answer.client == "first":
                    self._is_repaired = self.noticed.is_set()
                    self._reached(event.index)
            case Finished():
                answer.ended_at = shared_time()
            case Waiting(phase="repairing") if answer.client == "first":
                self.noticed.set()
            case _:
                pass

    # --- the faults -----------------------------------------------------------------------------

    def _reached(self, index: int) -> None:
        for fault in self.scenario.faults:
            if fault.moment == "first token" and index == 0:
                self._nursery.start_soon(self._do, fault)
            if fault.moment == "token k" and index == self._k:
                self._nursery.start_soon(self._do, fault)

    async def _raise_firewalls(self) -> None:
        cluster, count = self.cluster, self.scenario.nodes
        chosen = self.rng.sample([node.node_id for node in cluster.nodes], self.scenario.firewalls)
        cluster.network.firewall(chosen)
        for pair in () if self.seed % 2 else combinations(chosen, 2):
            cluster.network.disconnect(*pair)
        await cluster.until(lambda: all(len(node.transport.peers()) == count - 1 for node in cluster.nodes))
        await trio.sleep(PLACING_SECONDS)  # until all views have the new links

    async def _become_dormant(self) -> None:
        """Wait until all nodes are dormant and their announcements have slowed, then make the faults of that moment."""
        nodes = self.cluster.nodes
        await self.cluster.until(lambda: all(each.services.this_node.dormancy.is_dormant for each in nodes), 120)
        await trio.sleep(self.rng.uniform(15, 135))
        for fault in self.scenario.faults:
            if fault.moment == "dormant":
                self._nursery.start_soon(self._do, fault)
                await trio.sleep(self.rng.uniform(0, UNNOTICED_SECONDS))

    async def _prelude(self) -> None:
        """Make the faults whose moment does not depend on a token."""
        for fault in self.scenario.faults:
            if fault.moment in {"first token", "token k", "dormant"}:
                continue
            with trio.move_on_after(PLACING_SECONDS * (2 if self.scenario.has_blocks else 1)) as waiting:
                await self._moment_of(fault)
            if not waiting.cancelled_caught:
                await self._do(fault)

    async def _moment_of(self, fault: Fault) -> None:
        match fault.moment:
            case "repair":
                await self.noticed.wait()
                while not self.cast.targets(fault):  # noqa: ASYNC110 - virtual time is free
                    await trio.sleep(self.cluster.network.latency_seconds)
                # The repair takes at least the time for loading the lost layers, so any moment within that time will do.
                await trio.sleep(self.rng.uniform(0, SPEED.load_seconds))
            case "placing":
                await self._next_lease()
                # Three more messages follow: the lease's answer, a commit and its answer.
                await trio.sleep(self.rng.uniform(0, 3 * self.cluster.network.latency_seconds))
            case _:
                prefill = SPEED.prefill_seconds_per_token * PROMPT_TOKENS * self.scenario.stages
                await trio.sleep(self.rng.uniform(0, prefill))

    async def _next_lease(self) -> None:
        def leases() -> int:
            return sum(count for (_, kind), count in self.cluster.network.received_messages.items() if kind == LEASE)

        before = leases()
        while leases() == before:  # noqa: ASYNC110 - virtual time is free
            await trio.sleep(self.cluster.network.latency_seconds / 2)

    async def _do(self, fault: Fault) -> None:
        """Make the fault if it is possible, and undo it when its time is over."""
        if fault.later_seconds:
            await trio.sleep(fault.later_seconds)
        targets = self.cast.targets(fault)
        if not targets or (fault.moment == "repair" and self._is_repaired):
            return
        self.made.append(fault)
        node = self.cluster.node_of(self.rng.choice(targets))
        assert node is not None
        self.cast.strike(node.node_id)
        log.info("%.3f: %s %s (%s)", shared_time(), fault.deed, fault.part, node.node_id)
        network = self.cluster.network
        everyone = [other.node_id for other in self._live() if other is not node]
        self.over_at = max(self.over_at, shared_time())
        if math.isfinite(fault.seconds):
            self.over_at = max(self.over_at, shared_time() + fault.seconds)
        match fault.deed:
            case "kill":
                self._kill(node)
            case "leave":
                await self._leave(node)
            case "stop":
                self.cluster.stop(node)
            case "kill runner":
                for runner in self.cluster.fabric.runners_of(node.node_id):
                    runner.die("killed by SIGKILL")
            case "hang runner" | "freeze runner":
                for runner in self.cluster.fabric.runners_of(node.node_id):
                    runner.hang(frozen=fault.deed == "freeze runner")
            case "step clocks":
                node.clocks.wall_ahead_seconds += self.rng.choice((HOUR_SECONDS, -HOUR_SECONDS))
            case "lose blocks" | "damage blocks" | "delay blocks" | "fill cache":
                self._harm_cache(node, fault)
            case "break disk":
                self._break_disk(node.node_id)
            case "fill disk":
                await self._fill_disk(node, fault)
            case "plug cable" | "flap cable":
                self._set_paths(WIFI, CABLE)
            case "improve path":
                self._set_paths(CABLE, None)
            case "cut off":
                network.cut([node.node_id], everyone)
            case "deafen":
                network.cut(everyone, [node.node_id], one_way=True)
            case "mute":
                network.cut([node.node_id], everyone, one_way=True)
            case "cut from origin":
                network.cut([node.node_id], [self.origin.node_id])
            case "cut from next":
                network.cut([node.node_id], [self.cast.after(node.node_id)])
            case "mute to next":
                network.cut([node.node_id], [self.cast.after(node.node_id)], one_way=True)
            case "deafen to next":
                network.cut([self.cast.after(node.node_id)], [node.node_id], one_way=True)
            case "stall channels":
                network.block_channels([node.node_id], everyone)
            case "split":
                rest = self.rng.sample(everyone, len(everyone) + 1 - self.scenario.stages)
                network.cut(rest, [other for other in (*everyone, node.node_id) if other not in rest])
            case _:
                raise ValueError(f"{fault.deed}: a simulated machine has no such thing")
        if not math.isfinite(fault.seconds):
            return
        if fault.deed in {"stop", "cut off"} and not fault.wakes:
            self._nursery.start_soon(self._check_freed, node, fault.seconds)
        with trio.move_on_after(fault.seconds):
            if fault.wakes:
                await self._wake_briefly(node, fault.wakes)
            while fault.deed == "flap cable":
                await trio.sleep(self.rng.uniform(1, 6))
                await self._pull_cable(node)
                await trio.sleep(self.rng.uniform(0, 3))
                self._set_paths(WIFI, CABLE)
            await trio.sleep_forever()
        if fault.deed == "kill":
            await self.cluster.restart(node)
            self.dead.discard(node.node_id)
        elif fault.deed == "stop":
            self.cluster.resume(node)
        elif fault.deed == "plug cable":
            await self._pull_cable(node)
        else:
            network.heal()
        log.info("%.3f: %s %s is over", shared_time(), fault.deed, fault.part)

    async def _wake_briefly(self, node: SimNode, wakes: Wakes) -> None:
        """Resume and stop a stopped node, until cancelled. No wake may bring the model back to it."""

        def has_moved() -> bool:
            ready = [each for each in self.origin.instances() if each.state == "ready"]
            return bool(ready) and all(node.node_id not in each.placement.node_ids for each in ready)

        while True:
            asleep, awake = wakes.draw(self.rng)
            await trio.sleep(asleep)
            had_moved = has_moved() and node is not self.origin
            self.cluster.resume(node)
            await trio.sleep(awake)
            if had_moved and any(node.node_id in each.placement.node_ids for each in self.origin.instances()):
                self._violations.add(f"5: a wake of {awake:.0f} s has brought the model back")
            self.cluster.stop(node)

    def _set_paths(self, usual: LinkSpeed, cable: LinkSpeed | None) -> None:
        """Probes tell the two paths apart. Simulated channels have no address, and always take the faster one."""
        assert self.cluster.probes is not None

        def truth(_source: NodeId, _target: NodeId, host: str) -> LinkSpeed | None:
            return cable if host.startswith(CABLE_NETWORK) else usual

        self.cluster.probes.truth = truth
        self.cluster.network.latency_seconds = (cable or usual).latency_seconds
        for node in self._live():
            further = (f"{CABLE_NETWORK}{self.cluster.nodes.index(node) + 1}:7000",) if cable else ()
            self.cluster.network.readdress(node.transport, (node.transport.addresses()[0], *further))

    async def _pull_cable(self, node: SimNode) -> None:
        self._set_paths(WIFI, None)
        self.cluster.network.cut([node.node_id], [each.node_id for each in self._live() if each is not node])
        await trio.sleep(self.rng.uniform(0.1, 1.5))
        self.cluster.network.heal()

    async def _fill_disk(self, node: SimNode, fault: Fault) -> None:
        """Loads fail at once, but the node's card shows the reason only later."""
        self._harm_cache(node, replace(fault, deed="fill cache"))
        this_node, fabric = node.services.this_node, self.cluster.fabric
        if lacks_files := not this_node.own_card().seats:
            failure, others = RunnerFailed(NoRoom.code, "the disk is full"), fabric.load_failure
            fabric.load_failure = lambda node_id: failure if node_id == node.node_id else others(node_id)
        await trio.sleep(LATE_SECONDS)
        this_node.announce(disk_free_bytes=0, models=() if lacks_files else this_node.own_card().models)

    def _break_disk(self, node_id: NodeId) -> None:
        fabric, error = self.cluster.fabric, "the experts cannot be read: Input/output error"

        def readers(node: NodeId) -> list[FakeRunner]:
            seats = ((each, each.seat) for each in fabric.runners_of(node) if node in self._broken_disks)
            return [each for each, it in seats if it and it.placement.seats[it.seat_index].offload.disk_expert_layers]

        self._broken_disks.add(node_id)
        fabric.load_failure = lambda node: RunnerFailed(CorruptModel.code, error) if readers(node) else None
        for runner in readers(node_id):
            runner.die(error)

    def _harm_cache(self, node: SimNode, fault: Fault) -> None:
        store, model, sync = node.block_store, self.cluster.model, node.services.cache_sync
        assert sync is not None
        fetch = sync.exchange.fetch

        async def fetch_late(*arguments: Any) -> Any:
            await trio.sleep(LATE_SECONDS)
            return await fetch(*arguments)

        def harm(content: bytes) -> bytes | None:
            return None if fault.deed == "lose blocks" else content[:-1] + bytes([content[-1] ^ 1])

        if fault.deed == "delay blocks":
            cast("Any", sync.exchange).fetch = fetch_late
        elif fault.deed == "fill cache":
            store.set_limits(replace(store.limits, max_bytes=1))
        elif entries := store.entries(model.digest, range(model.layer_count)):
            for entry in self.rng.sample(entries, -(-len(entries) // 2)):
                damage_block(store, entry, harm)
        else:
            self.made.remove(fault)

    async def _check_freed(self, vanished: SimNode, seconds: float) -> None:
        """Check that no runner computes for a node that has been away for FREED_SECONDS."""
        if seconds <= FREED_SECONDS:
            return
        await trio.sleep(FREED_SECONDS)
        origin = fingerprint(certificate_of(vanished.node_id))
        for runner in self.cluster.fabric.runners:
            if origin in runner.sessions.values() and runner.node_id != vanished.node_id:
                self._violations.add(f"4: {runner.node_id} computes for {vanished.node_id}, which has vanished")

    async def _leave(self, node: SimNode) -> None:
        """Let the node leave as the agent does, then end its process."""
        with node.clocks.worn():
            await node.services.leave("node left")
            await node.mesh.leave()
        for connection, _ in self._connections.pop(node.node_id, ()):
            connection.cancel()  # clients whose answers have ended do not notice
        self.dead.add(node.node_id)
        self.cluster.kill(node)
        self.over_at = max(self.over_at, shared_time())

    def _kill(self, node: SimNode) -> None:
        self.dead.add(node.node_id)
        for connection, answer in self._connections.pop(node.node_id, ()):
            if math.isnan(answer.ended_at):
                answer.origin_was_lost = True
                connection.cancel()
        self.cluster.kill(node)

    # --- checks at the end ----------------------------------------------------------------------

    async def _await_return(self) -> list[str]:
        """Wait until no instance stands in for a node that is back, and return the violations."""

        def is_in_memory() -> bool:
            instances = [each for node in self._live() for each in node.instances()]
            return not any(each.placement.stands_in_for or each.state != "ready" for each in instances)

        if self.dead or not self.scenario.has_experts:
            return []
        try:
            await self.cluster.until(is_in_memory, DISK_DEADLINE_SECONDS)
        except trio.TooSlowError:
            return ["5: all nodes are back, but the model does not return to their memory"]
        return []

    async def _serves_again(self) -> list[str]:
        """Restart the dead nodes, ask the origin that had refused its client again, and return the violations."""
        for node in [node for node in self.cluster.nodes if node.node_id in self.dead]:
            await self.cluster.restart(node)
        self.dead.clear()
        await meet(self._live)
        prompt = tuple(range(PROMPT_TOKENS))
        answer = ObservedAnswer("again", exact_answer(prompt, self.seed, TOKENS), DEADLINE_SECONDS, shared_time())
        await self._ask(answer, self.origin, prompt, self.seed)
        return answer_violations(answer, "success")
