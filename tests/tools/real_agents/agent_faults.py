"""Makes the faults of `tests.tools.chaos` on real agents.

Faults are made from outside the product: with signals, virtual cables, full disks, or the faults of
`machine_faults`. The available faults depend on the environment (`machines`); a partition, for example,
needs virtual cables.
"""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Callable
from contextlib import ExitStack
from itertools import product

from meshinfer.extras.simulator.guarantees import ObservedAnswer
from tests.tools.chaos import BETWEEN, HOUR_SECONDS, Deed
from tests.tools.real_agents.agent_group import CONTEXT_TOKENS, MODEL, AgentGroup, AgentGroupError, get
from tests.tools.real_agents.fault_proxy import Faults
from tests.tools.real_agents.faulty_channels import FaultyChannels
from tests.tools.real_agents.faulty_connections import FaultyConnections
from tests.tools.real_agents.machine_faults import (
    hang,
    kill_for_memory,
    kills_for_memory_work,
    refuse_memory,
    why_not_hang,
)
from tests.tools.real_agents.machines import CabledMachines, OneMachine, SkewedClocks, SmallDisks
from tests.tools.real_agents.stream_client import Question, ask
from tests.tools.roles import Roles

LONG = Question("Say in one word what this is: " + "laptop " * (CONTEXT_TOKENS // 2), 2)
"""A question whose prompt needs more memory than the runner has allocated so far."""
LONG_SECONDS = 120.0
"""Deadline for its answer, which a repair interrupts."""

_PAIRS: frozenset[Deed] = frozenset(("deafen", "mute", "cut from origin", "split", *BETWEEN))
"""Cuts between pairs of agents. Clients still reach all agents."""
_SUFFERED: dict[Deed, Faults] = {
    "delay connections": Faults(delay=0.15, jitter=0.1),
    "throttle connections": Faults(rate=8_000.0),
    "corrupt connections": Faults(corrupt=20_000.0),
    "stall connections": Faults(stall=True),
    "drop connections": Faults(drop=True),
    # A step of three stages passes three or four channels, including the origin's.
    "delay channels": Faults(delay=0.15, jitter=0.1),
    # An activation of the small model (2.3 KB) takes a tenth of a second.
    "throttle channels": Faults(rate=25_000.0),
    "corrupt channels": Faults(corrupt=20_000.0),
    "stall channels": Faults(stall=True),
    "drop channels": Faults(drop=True),
}
"""Settings of the fault proxies, for as long as the fault lasts. (Half-closing and resetting take no time.)"""
_BY_PROXIES: frozenset[Deed] = frozenset(
    (*_SUFFERED, "half-close connections", "reset connections", "half-close channels", "reset channels")
)
_ON: dict[type[OneMachine], frozenset[Deed]] = {
    OneMachine: frozenset(("kill", "leave", "stop", "kill runner", "freeze runner", "refuse memory")),
    CabledMachines: frozenset((*_PAIRS, "cut off", "slow down")),
    FaultyConnections: frozenset(deed for deed in _BY_PROXIES if deed.endswith(" connections")),
    FaultyChannels: frozenset(deed for deed in _BY_PROXIES if deed.endswith(" channels")),
    SmallDisks: frozenset(("fill disk",)),
    SkewedClocks: frozenset(("step clocks",)),
}
"""The faults of each environment. Subclasses have them too."""


def deeds_on(machines: type[OneMachine]) -> frozenset[Deed]:
    """All faults that this user can make in this environment on this system."""
    found: set[Deed] = {deed for kind, deeds in _ON.items() if issubclass(machines, kind) for deed in deeds}
    if kills_for_memory_work():
        found.add("starve runner")
    if not why_not_hang():
        found.add("hang runner")
    return frozenset(found)


class AgentFaults:
    """Makes the faults of one run."""

    def __init__(self, group: AgentGroup[OneMachine], rng: random.Random) -> None:
        self._group = group
        self._rng = rng
        self._struck: set[int] = set()
        """Pids of runners that were hit. Their agent may take a moment to notice."""

    def runners(self, name: str) -> list[int]:
        """Pids of the agent's runners that have a seat and were not hit yet."""
        runners = get(self._group.agents[name], "/state")["runners"]
        return [runner["pid"] for runner in runners if runner["pid"] not in self._struck]

    def make(self, deed: Deed, name: str, cast: Roles) -> Callable[[], object] | None:
        """Make a fault at agent `name`. Returns a function that undoes it; None if only restarting the agents does.

        Raises:
            RoomError: the fault cannot be made.
        """
        group, machines, agent = self._group, self._group.machines, self._group.agents[name]
        match deed, machines:
            case "kill", _:
                group.kill(name)
                return lambda: group.start(name)
            case "leave", _:
                group.leave(name)
            case "stop", _:
                group.stop(name)
                return lambda: group.wake(name)
            case "kill runner" | "freeze runner", _:
                what = signal.SIGKILL if deed == "kill runner" else signal.SIGSTOP
                for pid in self._strike(name):
                    os.kill(pid, what)
            case "hang runner", _:
                hung = ExitStack()
                for pid in self._strike(name):
                    hung.callback(hang(pid))
                return hung.close
            case "starve runner", _:
                for pid in self._strike(name):
                    if not kill_for_memory(pid):
                        raise AgentGroupError(f"the kernel did not kill {pid} of {name}")
            case "refuse memory", _:
                for pid in self._strike(name):
                    refuse_memory(pid)
                ask(agent.url, LONG.body(MODEL), ObservedAnswer("greedy", "", LONG_SECONDS, 0.0))
            case "cut off", CabledMachines():
                machines.pull(name)
                return lambda: machines.plug(name)
            case _, CabledMachines() if deed in _PAIRS:
                pairs = self._pairs(deed, name, cast)
                machines.cut(*pairs)
                return lambda: machines.mend(*pairs)
            case "slow down", CabledMachines():
                machines.slow_down(name)
                return lambda: machines.speed_up(name)
            case "fill disk", SmallDisks():
                machines.fill(name)
                return lambda: machines.empty(name)
            case "step clocks", SkewedClocks():
                machines.set_wall_clock(name, self._rng.choice((HOUR_SECONDS, -HOUR_SECONDS)))
                return lambda: machines.set_wall_clock(name, 0.0)
            case "half-close connections" | "half-close channels", FaultyConnections() | FaultyChannels():
                machines.lines.half_close(name)
            case "reset connections" | "reset channels", FaultyConnections() | FaultyChannels():
                machines.lines.reset(name)
            case _, FaultyConnections() | FaultyChannels() if faults := _SUFFERED.get(deed):
                lines = machines.lines
                lines.suffer(name, faults)
                return lambda: lines.suffer(name, Faults())
            case _:
                raise AgentGroupError(f"{deed} cannot be done to {type(machines).__name__}")
        return None

    def _strike(self, name: str) -> list[int]:
        """Choose the runners to hit, and record them. Raises RoomError if there are none."""
        pids = self.runners(name)
        if not pids:
            raise AgentGroupError(f"{name} has no runner")
        self._struck.update(pids)
        return pids

    def _pairs(self, deed: Deed, name: str, cast: Roles) -> list[tuple[str, str]]:
        """The pairs to cut: (sender, receiver)."""
        live = self._group.live()
        others = [other for other in live if other != name]
        match deed:
            case "deafen":
                return [(other, name) for other in others]
            case "mute":
                return [(name, other) for other in others]
            case "cut from origin":
                assert cast.origin is not None
                origin = self._group.name_of(cast.origin)
                return [(name, origin), (origin, name)]
            case "cut from next" | "mute to next" | "deafen to next":
                following = self._group.name_of(cast.after(live[name].node_id))
                ways = {"mute to next": [(name, following)], "deafen to next": [(following, name)]}
                return ways.get(deed, [(name, following), (following, name)])
            case _:
                apart = self._rng.sample(others, len(others) + 1 - cast.scenario.stages)
                here = [name, *(other for other in others if other not in apart)]
                return [*product(here, apart), *product(apart, here)]
