"""The later decision wins, also over a node that was away. Whole agents in virtual time, with wrong clocks.

Simulated nodes have no model store, so `tests/e2e/model_files/test_deletion.py` tests pulls and deletions.
"""

from __future__ import annotations

import json
import math
import os
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import msgspec
import pytest
import trio

from meshinfer.agent.backend import AgentBackend
from meshinfer.api.admin.unloading import unload_everywhere
from meshinfer.api.security.client_keys import hash_of, valid_keys
from meshinfer.base.ids import ModelId
from meshinfer.base.units import MIB
from meshinfer.extras.simulator.cards import model_card
from meshinfer.extras.simulator.clocks import EPOCH_SECONDS, NodeClocks, later_clock, separate_clocks, shared_time
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.witness import SPEED
from meshinfer.placement.remembered_loads import FILE_NAME
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.wire.messages import Place
from meshinfer.wire.model_records import CLIENT_KEY, OWN, ModelRecord
from tests import slow_except
from tests.rotation import rotating_seeds

A, B = ModelId("a"), ModelId("b")
MODELS = [model_card((8 * MIB,) * 4, model_id=name, digest=f"{index:02x}" * 24) for index, name in enumerate((A, B))]
HOUR = 3600.0
SETTLE_SECONDS = 20.0
KEEP_ALIVE_SECONDS = {"expire": 0.0, "keep briefly": 15.0, "keep": math.inf}


@dataclass
class Room:
    """Laptops, by their index, and what their users do."""

    cluster: Cluster
    away: dict[int, str] = field(default_factory=dict)

    def node(self, at: int) -> SimNode:
        return next(each for each in reversed(self.cluster.nodes) if each.name == f"node{at}")

    async def do(self, at: int, command: str, subject: str = A, size: int = 512) -> None:
        node, model_id = self.node(at), ModelId(subject)
        backend = AgentBackend(node.services, node.services.this_node.model_path)
        with node.clocks.worn():
            if command in {"load", "choose"}:
                constraints = Constraints(nodes=(node.node_id,) if command == "choose" else ())
                place = Place(model_id, Workload(size, 1), constraints, replaces=True, is_fixed=command == "choose")
                await backend.place(place)
                await backend.remember(place)
            elif command == "unload":
                await unload_everywhere(backend, model_id)
            elif command == "ask":
                await self.cluster.ask(node, self.cluster.request((1, 2), 2, model_id=model_id))
            elif command in KEEP_ALIVE_SECONDS:
                await backend.keep_loaded(model_id, KEEP_ALIVE_SECONDS[command])
            elif command in {"cache on", "cache off"}:
                await backend.cache.switch_mesh(on=command == "cache on")
            elif command in {"add key", "remove key"}:
                label = subject if command == "add key" else ""
                await backend.registry.put([ModelRecord(CLIENT_KEY, hash_of(subject), label=label)])
            else:
                await backend.registry.put([ModelRecord(OWN, "mine", model_id if command == "name" else "")])
        await trio.sleep(3)

    async def leave(self, at: int, how: str) -> None:
        node = self.node(at)
        self.away[at] = how
        if how == "apart":
            self.cluster.network.cut([node.node_id], [each.node_id for each in self.cluster.live() if each is not node])
        else:
            (self.cluster.kill if how == "off" else self.cluster.stop)(node)
        await trio.sleep(SETTLE_SECONDS)

    async def come_back(self, at: int) -> None:
        how = self.away.pop(at)
        if how == "off":
            await self.cluster.restart(self.node(at))
        elif how == "apart":
            self.cluster.network.heal()
        else:
            self.cluster.resume(self.node(at))
        await trio.sleep(SETTLE_SECONDS)

    async def restart(self, *indices: int) -> None:
        for at in indices:
            self.cluster.kill(self.node(at))
        for at in indices:
            await self.cluster.restart(self.node(at))
        await trio.sleep(SETTLE_SECONDS)

    def loaded(self) -> dict[ModelId, int]:
        """The context length of each model of which any node has layers."""
        cards = (node.services.this_node.own_card() for node in self.cluster.live())
        return {each.model_id: each.context_tokens for card in cards for each in card.placements}


def play[T](
    scenario: Callable[[Room], Awaitable[T]],
    memory_mib: tuple[int, ...],
    ahead_seconds: tuple[float, ...] = (),
    **settings: Any,
) -> T:
    """Run `scenario` with one node for each of `memory_mib`."""

    def equip(card: NodeCard) -> NodeCard:
        at = int(card.name.removeprefix("node"))
        return replace(card, memory_usable_bytes=memory_mib[at] * MIB)

    async def main() -> T:
        clocks = {f"node{at}": NodeClocks(wall_ahead_seconds=each) for at, each in enumerate(ahead_seconds)}
        cluster = Cluster(
            random.Random(1),
            memory_bytes=max(memory_mib) * MIB,
            model=MODELS[0],
            others=MODELS[1:],
            speed=SPEED,
            clocks=clocks,
            equip=equip,
            settings=settings,
        )
        cluster.keeps_addresses = True
        async with cluster.running(len(memory_mib)):
            result = await scenario(Room(cluster))
        assert cluster.network.failures == []
        return result

    with separate_clocks():
        return trio.run(main, clock=later_clock())


ON_FIRST, ON_SECOND, SPLIT = (100, 1), (1, 100), (30, 30)


@pytest.mark.ci
@pytest.mark.parametrize("how", slow_except(["off", "asleep", "apart"], ["off", "asleep"]))
@pytest.mark.parametrize("memory_mib", slow_except([ON_FIRST, ON_SECOND, SPLIT], [ON_SECOND]))
def test_an_unload_reaches_a_node_that_was_away(how: str, memory_mib: tuple[int, ...]) -> None:
    async def scenario(room: Room) -> None:
        await room.do(1, "load")
        await room.do(1, "ask")
        await room.leave(1, how)
        await room.do(0, "unload")
        await room.restart(0)
        await room.come_back(1)
        assert room.loaded() == {}
        await room.restart(1)
        assert room.loaded() == {}

    play(scenario, memory_mib, (0.0, HOUR))


@pytest.mark.ci
def test_a_load_repeated_in_ignorance_of_an_unload_ends_when_the_nodes_meet() -> None:
    async def scenario(room: Room) -> None:
        await room.do(1, "load")
        await room.leave(1, "off")
        await room.do(0, "unload")
        await room.leave(0, "off")
        await room.come_back(1)
        assert A in room.loaded()
        await room.come_back(0)
        assert room.loaded() == {}

    play(scenario, ON_SECOND, (0.0, HOUR))


@pytest.mark.ci
@pytest.mark.parametrize("command", ["ask", "load"])
@pytest.mark.parametrize("ahead_seconds", [-HOUR, HOUR])
def test_a_later_wish_of_a_node_that_was_apart_keeps_the_model(command: str, ahead_seconds: float) -> None:
    async def scenario(room: Room) -> None:
        await room.do(1, "load")
        await room.leave(1, "apart")
        await room.do(0, "unload")
        await room.do(1, command)
        await room.come_back(1)
        assert A in room.loaded()
        await room.do(0, "unload")
        assert room.loaded() == {}

    play(scenario, ON_SECOND, (0.0, ahead_seconds))


@pytest.mark.ci
def test_a_later_load_replaces_the_options_of_an_absent_node() -> None:
    async def scenario(room: Room) -> None:
        await room.do(1, "load", size=512)
        await room.leave(1, "off")
        await room.do(0, "load", size=1024)
        await room.come_back(1)
        await room.leave(0, "off")
        await room.restart(1)
        assert room.loaded() == {A: 1024}

    play(scenario, (100, 100), (0.0, HOUR))


@pytest.mark.ci
def test_a_model_that_expired_meanwhile_returns_only_with_a_restart() -> None:
    async def scenario(room: Room) -> None:
        await room.do(1, "load")
        await room.leave(1, "asleep")
        await room.do(0, "expire")
        await room.come_back(1)
        assert room.loaded() == {}
        await room.restart(1)
        assert A in room.loaded()

    play(scenario, ON_FIRST, (0.0, HOUR))


@pytest.mark.ci
@pytest.mark.parametrize("command", slow_except(["unload", "load"], ["unload"]))
def test_a_split_that_was_chosen_apart_yields_to_a_later_command(command: str) -> None:
    async def scenario(room: Room) -> None:
        await room.leave(1, "apart")
        await room.do(1, "choose")
        await room.do(0, command)
        await room.come_back(1)
        for node in room.cluster.live():
            assert node.services.chosen_returns
            assert node.services.chosen_returns.choices.latest[A].placement is None

    play(scenario, (100, 100))


@pytest.mark.ci
@pytest.mark.parametrize("ahead_seconds", slow_except([HOUR, -HOUR], [HOUR]))
def test_a_keep_alive_reaches_an_instance_that_was_away(ahead_seconds: float) -> None:
    async def scenario(room: Room) -> None:
        await room.do(1, "ask")
        await room.leave(1, "asleep")
        await room.do(0, "keep briefly")
        await room.come_back(1)
        assert room.loaded() == {}
        await room.do(1, "ask")
        await trio.sleep(SETTLE_SECONDS)
        assert A in room.loaded(), "a new instance has no keep-alive"

    play(scenario, ON_SECOND, (0.0, ahead_seconds))


@pytest.mark.slow
@pytest.mark.parametrize("ahead_seconds", [HOUR, -HOUR])
@pytest.mark.parametrize("command", ["keep", "load"])
def test_a_later_wish_overrides_a_missed_keep_alive(command: str, ahead_seconds: float) -> None:
    async def scenario(room: Room) -> None:
        await room.do(1, "load")
        await room.leave(1, "apart")
        await room.do(0, "keep briefly")
        await room.do(1, command)
        await room.come_back(1)
        assert A in room.loaded()

    play(scenario, ON_SECOND, (0.0, ahead_seconds))


@pytest.mark.ci
def test_a_pin_yields_to_an_unload_until_its_node_starts_again() -> None:
    async def scenario(room: Room) -> None:
        await trio.sleep(SETTLE_SECONDS)
        await room.leave(1, "asleep")
        await room.do(0, "unload")
        await room.come_back(1)
        assert room.loaded() == {}
        await room.restart(1)
        await trio.sleep(SETTLE_SECONDS)
        assert A in room.loaded()

    play(scenario, ON_SECOND, (0.0, HOUR), pinned_models=(A,))


@pytest.mark.ci
@pytest.mark.parametrize("is_later", [False, True])
def test_a_load_of_an_earlier_release_dates_from_its_file(is_later: bool) -> None:
    async def scenario(room: Room) -> None:
        await room.leave(1, "off")
        await room.do(0, "unload")
        path, place = room.node(1).home / FILE_NAME, Place(A, Workload(512, 1), Constraints())
        path.write_text(json.dumps([msgspec.to_builtins(place)]))
        os.utime(path, (written_at := EPOCH_SECONDS + shared_time() - (0 if is_later else HOUR), written_at))
        await room.come_back(1)
        assert (A in room.loaded()) == is_later

    play(scenario, ON_FIRST, (0.0, 0.0))


NODES = 3
COMMANDS = [
    *["load", "unload", "unload"] * 3,
    *["expire", "keep"] * 2,
    "ask",
    "cache on",
    "cache off",
    "add key",
    "remove key",
    "name",
    "remove name",
]
Step = tuple[int, str, str, int]


def random_steps(rng: random.Random) -> list[Step]:
    """Commands on present nodes, departures and returns. One node always stays, and all return in the end."""
    steps, away = list[Step](), set[int]()
    for index in range(7):
        at = rng.choice(sorted(set(range(NODES)) - away))
        command = rng.choice(COMMANDS) if index else "load"
        steps.append((at, command, rng.choice([A, A, A, B]), rng.choice([256, 512, 1024])))
        if away and rng.random() < 0.25:
            away.remove(back := rng.choice(sorted(away)))
            steps.append((back, "back", A, 0))
        # Conflicts need a node that leaves with a decision of its own.
        if len(away) < NODES - 1 and rng.random() < 0.5:
            away.add(at)
            steps.append((at, rng.choice(["off", "asleep"]), A, 0))
    return steps + [(at, "back", A, 0) for at in sorted(away)]


def guaranteed(steps: list[Step], pinned: tuple[str, ...]) -> dict[str, bool]:
    """Whether each model is loaded after the steps, as far as its last command decides that."""
    off, last = set[int](), dict[str, str]()
    for at, action, subject, _ in steps:
        if action in {"load", "unload", "ask"} or (action == "expire" and subject not in pinned):
            last[subject] = action
        elif action == "off":
            off.add(at)
        elif action == "back" and at in off:
            off.remove(at)
            # A start loads the pinned models, and the remembered loads that have only expired.
            last = {
                model: each
                for model, each in last.items()
                if each != "expire" and (each == "load" or model not in pinned)
            }
    return {model: each == "load" for model, each in last.items() if each != "ask"}  # that may end with its node


async def outcome(room: Room, steps: list[Step], pinned: tuple[str, ...], *, has_absences: bool) -> object:
    """Play the steps. Without `has_absences`, no node sleeps, and one that was off restarts when it would return."""
    off = set[int]()
    await trio.sleep(SETTLE_SECONDS if pinned else 0)
    for at, action, subject, size in steps:
        if action not in {"back", "off", "asleep"}:
            await room.do(at, action, subject, size)
        elif has_absences:
            await (room.come_back(at) if action == "back" else room.leave(at, action))
        elif action == "off":
            off.add(at)
        elif at in off:
            off.remove(at)
            await room.restart(at)
    await trio.sleep(SETTLE_SECONDS)
    expected = guaranteed(steps, pinned)
    assert {model: model in room.loaded() for model in expected} == expected, steps
    rules = [
        (
            node.services.this_node.own_card().cache_rules.is_off,
            sorted(each.label for each in valid_keys(node.services.registry.records)),
            [each.model_id for each in node.services.registry.records if each.kind == OWN],
        )
        for node in map(room.node, range(NODES))
    ]
    await room.restart(*range(NODES))
    await trio.sleep(SETTLE_SECONDS if pinned else 0)
    return rules, room.loaded()


@pytest.mark.ci
@pytest.mark.parametrize("seed", rotating_seeds(range(20)))
def test_absences_do_not_change_the_outcome_of_any_commands(seed: int) -> None:
    rng = random.Random(seed)
    steps, ahead_seconds = random_steps(rng), tuple(rng.choice([-HOUR, 0.0, HOUR]) for _ in range(NODES))
    pinned = (A,) if seed % 4 == 3 else ()
    away, present = (
        play(
            partial(outcome, steps=steps, pinned=pinned, has_absences=each),
            (100,) * NODES,
            ahead_seconds,
            pinned_models=pinned,
        )
        for each in (True, False)
    )
    assert away == present, steps
