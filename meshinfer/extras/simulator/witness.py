"""Observes a simulated cluster for `extras.simulator.guarantees`: every step of its runners, and its state when idle."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any
from unittest import mock

import trio
import trio.testing

from meshinfer.base.ids import InstanceId, NodeId, SessionId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.clocks import (
    shared_time,
)
from meshinfer.extras.simulator.cluster import Cluster, SimNode, at_once
from meshinfer.extras.simulator.engine import FakeSpeed, Step
from meshinfer.extras.simulator.guarantees import Reading, rest_violations, trace_violations
from meshinfer.planning.costs.stage_speeds import layer_runs
from meshinfer.topology.devices import CPU_DEVICE

REST_SECONDS = 5.0
"""Time after the last response and fault within which the nodes must return to their previous state."""
MEET_SECONDS = 30.0
"""How long to wait for nodes to reconnect after a partition. It allows for the back-off between their dials."""
NODE_BYTES = 30 * MIB
"""The memory of each node: enough for three layers of 8 MiB, so the model with eight layers needs three nodes."""
SPEED = FakeSpeed(start_seconds=0.5, load_seconds=0.3, step_seconds=0.01, prefill_seconds_per_token=0.002)
"""The speed of a small model on laptops, with a spare runner and the weights on disk: 32 ms per token over three stages."""


def replays(seed: int) -> None:
    """Make trio's task scheduling deterministic, so that runs with the same seed are identical."""
    # trio has no public interface for this; Hypothesis uses the same one.
    scheduler: Any = import_module("trio._core._run")
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING = True  # noqa: SLF001
    scheduler._r.seed(seed)  # noqa: SLF001


def run_repeatably[T](main: Callable[[], Awaitable[T]], seed: int, clock: trio.abc.Clock | None = None) -> T:
    """Run `main` deterministically in virtual time.

    Work meant for threads runs inline, because their timing would depend on this machine's load.
    """
    replays(seed)
    with mock.patch.object(trio.to_thread, "run_sync", at_once):
        return trio.run(main, clock=clock or trio.testing.MockClock(autojump_threshold=0))


@dataclass
class StepWitness:
    """Checks every step of the runners, and counts recomputed tokens."""

    cluster: Cluster
    stale: Counter[str] = field(default_factory=Counter[str])
    over_budget: set[str] = field(default_factory=set[str])
    recomputed: Counter[SessionId] = field(default_factory=Counter[SessionId])
    recompute_seconds: Counter[SessionId] = field(default_factory=Counter[SessionId])
    _read: dict[tuple[SessionId, int], int] = field(default_factory=dict[tuple[SessionId, int], int])
    """(session, seat) → number of tokens computed so far."""

    def __call__(self, step: Step) -> None:
        self.cluster.network.tell(f"{shared_time()!r} {step}")
        node = self.cluster.node_of(step.node_id)
        if node is None:
            self.stale[f"{step.node_id} ran a step after its death"] += 1
            return
        if (step.instance_id, step.epoch, step.seat_index) not in _held(node):
            self.stale[f"{step.node_id} ran seat {step.seat_index} of epoch {step.epoch}, which it does not hold"] += 1
        before = self._read.get((step.session_id, step.seat_index), 0)
        again = max(0, min(before, step.start + step.tokens) - step.start)
        self._read[step.session_id, step.seat_index] = max(before, step.start + step.tokens)
        self.recomputed[step.session_id] += again
        self.recompute_seconds[step.session_id] += again * self.cluster.fabric.speed.prefill_seconds_per_token  # type: ignore[assignment]

    @property
    def violations(self) -> list[str]:
        """Steps of stale epochs and excess memory use (guarantees 6 and 7), and handler errors, which no client sees."""
        return [
            *(f"6: {what} ({times} times)" for what, times in self.stale.items()),
            *(f"7: {what}" for what in self.over_budget),
            *(f"a handler failed: {bug!r}" for bug in self.cluster.network.failures),
        ]

    async def watch_memory(self) -> None:
        """Compare the memory of runners with what their nodes offer, until cancelled."""
        layers = self.cluster.model.layers
        while True:
            held: Counter[NodeId] = Counter()
            on_gpus: Counter[tuple[NodeId, str]] = Counter()
            contexts: dict[NodeId, int] = {}
            fabric = self.cluster.fabric
            standbys = (runner for node in self.cluster.live() for runner in fabric.standbys_of(node.node_id))
            for runner in (*fabric.runners, *standbys):
                if runner.seat is not None:
                    seat = runner.seat.placement.seats[runner.seat.seat_index]
                    for run in layer_runs(seat.start, seat.end, seat.offload) if seat.offload.gpus else ():
                        size = sum(layer.weights.packed_bytes for layer in layers[run.start : run.end])
                        contexts[runner.node_id] = runner.seat.placement.profile_of(seat).gpu_context_bytes
                        on_gpus[runner.node_id, run.device_id] += size if run.device_id != CPU_DEVICE else 0
                    weights = sum(layer.weights.packed_bytes for layer in layers[seat.start : seat.end])
                    if slots := seat.offload.expert_slots:
                        weights -= sum(
                            (it.experts - slots) * it.expert.packed_bytes for it in layers[seat.start : seat.end]
                        )
                    held[runner.node_id] += weights // seat.ranks
            self.over_budget |= {f"{node} held {size} bytes" for node, size in held.items() if size > NODE_BYTES}
            for (node_id, device_id), size in (+on_gpus).items():
                node = self.cluster.node_of(node_id)
                if node and size + contexts[node_id] > node.services.this_node.own_card().usable_bytes(device_id):
                    self.over_budget.add(f"{node_id} held {size} bytes on {device_id}")
            await trio.sleep(0.05)


async def come_to_rest(
    cluster: Cluster, before: Sequence[Reading], live: Callable[[], Sequence[SimNode]]
) -> tuple[float, list[str]]:
    """Wait until an idle cluster has returned to the state `before`; return (seconds waited, remaining violations)."""

    async def remaining(violations: Callable[[Sequence[Reading]], list[str]], seconds: float) -> list[str]:
        """Poll for up to `seconds` until there are no violations, and return any that remain."""
        found: list[str] = []
        with trio.move_on_after(seconds):
            while found := violations([read_node(cluster, node) for node in live()]):  # noqa: ASYNC110 - as `meet`
                await trio.sleep(0.05)
        return found

    start = shared_time()
    found = await remaining(lambda after: trace_violations(before, after), REST_SECONDS)
    await meet(live)
    found += await remaining(lambda after: rest_violations(before, after), REST_SECONDS)
    return shared_time() - start, list(dict.fromkeys(found))


async def meet(live: Callable[[], Sequence[SimNode]]) -> None:
    """Wait until all live nodes see each other, at most MEET_SECONDS."""
    everyone = frozenset(node.node_id for node in live())
    with trio.move_on_after(MEET_SECONDS):
        while any(node.sees() != everyone for node in live()):  # noqa: ASYNC110 - virtual time is free
            await trio.sleep(0.05)


def _held(node: SimNode) -> frozenset[tuple[InstanceId, int, int]]:
    """(instance, epoch, seat) of the seats that should have a runner now, according to the node's card."""
    with node.clocks.worn():
        seats = node.services.this_node.own_card().seats
    return frozenset(
        (seat.instance_id, seat.epoch, seat.seat_index) for seat in seats if seat.state not in {"leased", "failed"}
    )


def read_node(cluster: Cluster, node: SimNode) -> Reading:
    """The node's current state."""
    services = node.services
    runners = cluster.fabric.runners_of(node.node_id)
    return Reading(
        node=node.node_id,
        members=node.sees(),
        instances=tuple(sorted((i.instance_id, i.epoch, i.placement.placement_id, i.state) for i in node.instances())),
        requests=services.sessions.count,
        sessions=sum(len(runner.sessions) for runner in runners),
        runners=len(runners),
        seats=len(_held(node)),
        tasks=node.tasks("Sessions._run", "RunnerChannels._keep"),
        cache_bytes=sum(sum(runner.held.values()) for runner in runners),
        kept_bytes=sum(runner.kept for runner in runners),
    )
