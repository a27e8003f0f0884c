"""Fault scenarios. Pure.

    Scenario ──► executed on simulated agents (`chaos_simulation`) or on real processes (`chaos_agents`)
                     │ one `ObservedAnswer` per client, one `Reading` per node before and after
                     ▼
                 `meshinfer.extras.simulator.guarantees`: the same checks for both

A scenario does not say how its faults are made, so the same list works for both. The run's seed determines which node
plays which part and at which token it is hit; a failed run prints its seed.

A run fails if a fault could not be made (`faults_not_made`), for example because no node played its part: such a run
proves nothing, whatever its clients saw.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Literal

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.guarantees import ObservedAnswer
from meshinfer.topology.placement import DIRECT, RING, ChannelKind, Placement, Seat, Strategy

HOUR_SECONDS = 3600.0
"""Error of a wrong clock."""
FREED_SECONDS = 12.0
"""An origin that stops or is cut off leaves the view after 3 s, or 7 s on a slow network. Then it has another 5 s to come
back (`seats.held_runner`)."""
LEAST_SLEEP_SECONDS = 10.0
"""Between two wakes of a closed Mac."""
UNNOTICED_SECONDS = 8.0
"""A dormant mesh notices a silent node within this time."""
WAKES = (2, 12), (2, 29), (10, 29), (45, 80), (45, 120)
"""Their lengths and intervals in seconds."""

Deed = Literal[
    "kill",
    "leave",
    "stop",
    "kill runner",
    "hang runner",
    "freeze runner",
    "cut off",
    "deafen",
    "mute",
    "cut from origin",
    "cut from next",
    "mute to next",
    "deafen to next",
    "split",
    "plug cable",
    "improve path",
    "flap cable",
    "step clocks",
    "lose blocks",
    "damage blocks",
    "delay blocks",
    "fill cache",
    "break disk",
    "starve runner",
    "refuse memory",
    "slow down",
    "fill disk",
    "delay connections",
    "throttle connections",
    "corrupt connections",
    "stall connections",
    "drop connections",
    "half-close connections",
    "reset connections",
    "delay channels",
    "throttle channels",
    "corrupt channels",
    "stall channels",
    "drop channels",
    "half-close channels",
    "reset channels",
]
"""What is done to a node.

Processes:
- kill: agent and runners die at once. leave: the agent is asked to leave (SIGTERM). stop: agent and runners are stopped
  (SIGSTOP), and their sockets stay open.
- kill runner: only the runner dies. hang runner: it stops computing but still sends heartbeats. freeze runner: only the
  runner is stopped.

Network partitions:
- cut off: the node can neither send nor receive. deafen: it cannot receive. mute: it cannot send.
- cut from origin: the node and the request's origin cannot reach each other; all other nodes reach both.
- cut from next: the node and the holder of the next seat (for the last stage, the first) cannot reach each other; all other
  nodes reach both. mute to next: only from the node to the next. deafen to next: only from the next to the node.
- split: the mesh is split into the origin with as many other nodes as the model needs, and the rest.

Better paths, in simulations only:
- plug cable: all nodes get a second address with a faster path. improve path: the present path becomes that fast.
- flap cable: the cable comes and goes. Each time that it goes, the node's connections stall for a moment.

Disks:
- fill disk: the node's home is full. In a simulation, a node without a seat also lacks the model's files.

Clocks:
- step clocks: the node's wall clock jumps by an hour, forwards or back.

The prefix cache on disk, in simulations only:
- lose blocks, damage blocks: about half of the node's files vanish, or get a wrong byte. Its index still lists them.
- delay blocks: each of its fetches takes 5 s longer. fill cache: its disk has no room for further blocks.
- break disk: experts cannot be read from it, by running seats or by new ones.

On real machines only:
- starve runner: the kernel's out-of-memory killer ends the runner. refuse memory: the runner's next allocation fails.
- slow down: the node's link is limited to 200 kbit/s.
- … connections: a fault proxy disturbs the agent's control connections in both directions.
- … channels: a fault proxy disturbs the connections of its runners, and those that carry its own clients' answers. (The
  simulation has only "stall channels".)
"""
OF_RUNNERS: frozenset[Deed] = frozenset(
    ("kill runner", "freeze runner", "hang runner", "starve runner", "refuse memory")
)
"""Faults that need a runner with a seat."""
Part = Literal["origin", "first", "middle", "last", "planner", "replacement", "holder", "bystander", "backup"]
"""The role of the node that is hit.

first, middle, last: the first, a middle and the last stage of the placement before any fault. replacement: the node that
has taken over the first layer of the first lost seat, in a newer epoch. holder: any node with a seat. bystander: a node
without a seat that is not the origin. backup: the node with the replica of the middle stage's blocks.
"""
Moment = Literal["prefill", "first token", "token k", "repair", "placing", "dormant"]
"""When the fault is made, relative to the first client's request.

token k: at any token except the first and the last. repair: after the origin has noticed an earlier fault, before the
session is open again. placing: between the first lease and the last commit of the next epoch, or just after. dormant:
up to `UNNOTICED_SECONDS` before any client asks, in a scenario that `is_dormant`.
"""


@dataclass(frozen=True, slots=True)
class Wakes:
    """A closed Mac's brief returns. The run's seed draws each length and each interval from these bounds."""

    seconds: tuple[float, float] = 2.0, 45.0
    interval_seconds: tuple[float, float] = 12.0, 120.0
    """From the start of one to the start of the next."""

    @classmethod
    def every(cls, interval_seconds: float, seconds: float) -> Wakes:
        return cls((seconds, seconds), (interval_seconds, interval_seconds))

    def draw(self, rng: random.Random) -> tuple[float, float]:
        """The seconds of one sleep, and of the wake after it."""
        interval = rng.uniform(*self.interval_seconds)
        least, most = self.seconds
        awake = rng.uniform(least, max(least, min(most, interval - LEAST_SLEEP_SECONDS)))
        return interval - awake, awake


@dataclass(frozen=True, slots=True)
class Fault:
    deed: Deed
    part: Part
    moment: Moment = "token k"
    seconds: float = math.inf
    """Time until the fault is undone: a killed node is restarted, a stopped one resumed, a cut healed. Infinite: never."""
    later_seconds: float = 0.0
    """Time from its moment until it is made. Only the simulation has it."""
    wakes: Wakes | None = None
    """For `stop`, in the simulation."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """Faults, and the mesh and requests that they hit."""

    name: str
    faults: tuple[Fault, ...]
    nodes: int = 5
    stages: int = 3
    """The minimum number of nodes for the model."""
    fresh: bool = False
    """The instance has served no request yet, so the usual duration of its steps is unknown."""
    skew_seconds: float = 0.0
    """How far the clocks of one node, chosen by the seed, are ahead from the start."""
    outlasts: bool = False
    """The answers of the first two clients are longer than the faults."""
    ends: Literal["success", "error", "either"] = "success"
    """The result that clients of live origins must get. either: the fault lasts longer than a request waits, or hits the
    origin itself."""
    clients: int = 3
    """Number of concurrent clients."""
    firewalls: int = field(default=0, kw_only=True)
    """Number of nodes, chosen by the seed, that accept no connections. Only the simulation has them."""
    grows: bool = False
    """The KV cache pool is too small at first, and grows while other answers run."""
    evicts: bool = False
    """Every other client, the first among them, asks for a second model. Memory holds only one of the two."""
    has_blocks: bool = False
    """The prompts have several blocks of KV cache, and share the first ones."""
    is_recurrent: bool = False
    """The model's caches cannot be truncated, so it needs snapshots."""
    has_images: bool = False
    """The prompts begin with two images, of which they share the first. The second is bidirectional."""
    refuses_new: bool = False
    """Requests that arrive during the fault may be refused. The first client's has begun by then."""
    has_experts: bool = False
    """The model is a mixture of experts with slow steps, so it can go on from a disk, and return during an answer."""
    is_measured: bool = False
    """Nodes probe their links and announce their speeds, so the model may move for speed."""
    is_dormant: bool = False
    """The mesh is dormant until the clients ask."""


@dataclass(frozen=True, slots=True)
class Form:
    """How the model is divided among the nodes of a scenario."""

    title: str
    strategy: Strategy = "pipeline"
    channel: ChannelKind = DIRECT
    mixes_engines: bool = False
    """Whether the nodes differ in engines and devices. Only in simulations."""
    drafter: Literal["", "model", "head"] = ""
    """A stored draft model, or the model's MTP head. Only in simulations."""


PIPELINE = Form("a pipeline")
OTHER_FORMS = (
    Form("a tensor group", "tensor"),
    Form("a tensor group over MLX's ring", "tensor", RING),
    Form("a pipeline over MLX's ring", "pipeline", RING),
)
MIXED_ENGINES = Form("a pipeline of mixed engines and devices", mixes_engines=True)
IN_OTHER_FORMS = (
    "kill first at token k",
    "kill last at prefill",
    "kill runner of middle at token k",
    "hang runner of last",
    "freeze runner of first",
    "stop middle for 10 s",
)
"""Names of scenarios that are also played with `OTHER_FORMS`. In a tensor group their stages are its ranks."""

NEIGHBOURS: tuple[tuple[Part, Part], ...] = (("first", "middle"), ("middle", "last"), ("last", "first"))
BETWEEN: dict[Deed, str] = {
    "cut from next": "cut between {} and {}",
    "mute to next": "nothing passes from {} to {}",
    "deafen to next": "nothing passes to {} from {}",
}
"""Faults between two neighbouring stages, with their descriptions. Neither node is the origin."""


def scenarios() -> tuple[Scenario, ...]:
    """All faults that meshinfer must survive, except those of `machine_scenarios`."""
    found: list[Scenario] = []
    moments: tuple[Moment, ...] = ("prefill", "first token", "token k")
    parts: tuple[Part, ...] = ("first", "middle", "last", "planner")
    for part in parts:
        found += [Scenario(f"kill {part} at {moment}", (Fault("kill", part, moment),)) for moment in moments]
    # The middle node is already dead during the repair; `replacement` is the node that has taken over its seat.
    during: tuple[Part, ...] = ("first", "last", "planner", "replacement")
    first = Fault("kill", "middle")
    for part in during:
        found.append(Scenario(f"kill middle, and {part} during the repair", (first, Fault("kill", part, "repair"))))
    found.append(
        Scenario("kill middle, and origin during the repair", (first, Fault("kill", "origin", "repair")), nodes=6)
    )
    ends: tuple[Part, ...] = ("first", "last")
    for part in ends:
        name = f"kill middle, and runner of {part} during the repair"
        found.append(Scenario(name, (first, Fault("kill runner", part, "repair"))))
    for planner in (Fault("kill", "planner", "placing"), Fault("stop", "planner", "placing", seconds=10.0)):
        name = f"kill middle, and {planner.deed} planner between lease and commit"
        found.append(Scenario(name, (Fault("kill", "middle"), planner), nodes=8))
    found.append(Scenario("kill first and middle at once", (Fault("kill", "first"), Fault("kill", "middle"))))
    found.append(Scenario("kill middle and last at once", (Fault("kill", "middle"), Fault("kill", "last"))))
    for part in ("first", "middle", "last"):
        found += [Scenario(f"kill runner of {part} at {m}", (Fault("kill runner", part, m),)) for m in moments]
        found.append(Scenario(f"hang runner of {part}", (Fault("hang runner", part),)))
        found.append(Scenario(f"freeze runner of {part}", (Fault("freeze runner", part),)))
        newly = Fault("hang runner", part, "first token")
        found.append(Scenario(f"hang runner of {part} at the first token of a fresh instance", (newly,), fresh=True))
    newly = Fault("freeze runner", "middle", "first token")
    found.append(Scenario("freeze runner of middle at the first token of a fresh instance", (newly,), fresh=True))
    found.append(
        Scenario(
            "hang runner of middle at prefill of a fresh instance",
            (replace(newly, deed="hang runner", moment="prefill"),),
            fresh=True,
        )
    )
    stalls: tuple[Deed, ...] = ("hang runner", "freeze runner")
    for deed in stalls:
        again = (Fault("kill", "middle"), Fault(deed, "replacement", "repair"))
        found.append(Scenario(f"kill middle, and {deed} of replacement during the repair", again))
    # The replacement may be on the same node or on another.
    again = (Fault("kill runner", "middle"), Fault("kill runner", "replacement", "repair"))
    found.append(Scenario("kill runner of middle, again during the repair", again))
    for seconds in (2.0, 10.0, 60.0):
        for part in parts:
            found.append(Scenario(f"stop {part} for {seconds:.0f} s", (Fault("stop", part, seconds=seconds),)))
        origin = (Fault("stop", "origin", seconds=seconds),)
        found.append(Scenario(f"stop origin for {seconds:.0f} s", origin, ends="either"))
    origin = (Fault("stop", "origin", seconds=10.0),)
    found.append(Scenario("stop origin for 10 s in a long answer", origin, nodes=6, outlasts=True))
    origin = (Fault("cut off", "origin", seconds=15.0),)
    found.append(Scenario("cut off origin for 15 s in a long answer", origin, nodes=6, outlasts=True, ends="either"))
    for moment in moments:
        found.append(Scenario(f"kill origin at {moment}", (Fault("kill", "origin", moment),), nodes=6))
    # A node that leaves has its seats loaded elsewhere and lets its own clients' answers end, so no client sees an error.
    leavers: tuple[Part, ...] = (*parts, "origin")
    found += [Scenario(f"{part} leaves", (Fault("leave", part),)) for part in leavers]
    both: tuple[tuple[Part, Part], ...] = (("first", "middle"), ("middle", "last"))
    for one, other in both:
        found.append(
            Scenario(f"{one} and {other} leave at once", (Fault("leave", one), Fault("leave", other)), nodes=6)
        )
    found.append(Scenario("kill a bystander", (Fault("kill", "bystander"),)))
    for part in ("first", "middle"):
        name = f"kill {part} while more clients ask than there are places"
        found.append(Scenario(name, (Fault("kill", part),), clients=9))
    found.append(Scenario("kill and restart middle", (Fault("kill", "middle", seconds=1.0),)))
    split = (Fault("split", "origin", seconds=10.0),)
    found.append(Scenario("split for 10 s", split, nodes=6))
    found.append(Scenario("split for 10 s in a long answer", split, nodes=6, outlasts=True))
    found.append(Scenario("cut off middle for 10 s", (Fault("cut off", "middle", seconds=10.0),)))
    for part in ("first", "last"):
        found.append(Scenario(f"deafen {part} for 10 s", (Fault("deafen", part, seconds=10.0),)))
        found.append(Scenario(f"mute {part} for 10 s", (Fault("mute", part, seconds=10.0),)))
        bridge = (Fault("cut from origin", part, seconds=10.0),)
        found.append(Scenario(f"bridge: {part} and origin cannot reach each other for 10 s", bridge))
    # After only a few steps the first stage waits half a minute for an answer. So the mesh has to notice this cut, not the
    # data path.
    again = (Fault("kill runner", "last", "prefill"), Fault("cut from next", "first", "first token", seconds=10.0))
    found.append(Scenario("kill runner of last at prefill, then cut between first and middle for 10 s", again))
    for part, following in NEIGHBOURS:
        for deed, how in BETWEEN.items():
            found.append(Scenario(f"{how.format(part, following)} for 10 s", (Fault(deed, part, seconds=10.0),)))
    for part in ("first", "last"):  # like a firewall that allows agents but blocks runners
        stalled = (Fault("stall channels", part, seconds=10.0),)
        found.append(Scenario(f"stall channels of {part} for 10 s", stalled))
        found.append(Scenario(f"stall channels of {part} for 10 s in a long answer", stalled, nodes=6, outlasts=True))
    lost = (Fault("kill", "middle"),)
    for part in ("middle", "planner"):
        for way, skew in (("ahead", HOUR_SECONDS), ("behind", -HOUR_SECONDS)):
            name = f"kill {part}, one node's clocks an hour {way}"
            found.append(Scenario(name, (Fault("kill", part),), skew_seconds=skew))
    found.append(Scenario("step clocks of origin", (Fault("step clocks", "origin"),)))
    step = Fault("step clocks", "planner", "first token")
    found.append(Scenario("step clocks of planner, and kill last", (step, Fault("kill", "last"))))
    found.append(Scenario("kill middle, and the model fits nowhere", lost, nodes=3, ends="error"))
    lost = (Fault("kill", "first"), Fault("kill", "middle"))
    found.append(Scenario("kill first and middle at once, and the model fits nowhere", lost, nodes=3, ends="error"))
    return tuple(found)


def gap_scenarios() -> tuple[Scenario, ...]:
    """The model needs every node, and one is away for a while. Only the simulation plays them."""
    deeds: tuple[Deed, ...] = ("cut off", "stop", "kill", "deafen", "mute")
    parts: tuple[Part, ...] = ("first", "middle", "last", "planner")
    faults = [Fault(deed, part, seconds=seconds) for deed in deeds for part in parts for seconds in (3.0, 60.0)]
    faults += [Fault(deed, "origin", seconds=60.0) for deed in deeds[:2]]
    faults += [Fault(deed, "last", "prefill", 30.0) for deed in deeds[:3]]
    named = {f"{each.deed} {each.part} at {each.moment} for {each.seconds:.0f} s": (each,) for each in faults}
    both = {"stop first, and kill last": (Fault("stop", "first", seconds=40.0), Fault("kill", "last", seconds=25.0))}
    return tuple(
        Scenario(f"no spare memory: {name}", made, nodes=3, refuses_new=True) for name, made in (named | both).items()
    )


def disk_scenarios() -> tuple[Scenario, ...]:
    """As `gap_scenarios`, for a model that fails over to experts on a disk. A silent node causes the switch after 30 s, and a
    killed one after 5 s. The return begins 60 s after the node's.
    """
    deeds: tuple[Deed, ...] = ("cut off", "stop", "kill")
    parts: tuple[Part, ...] = ("first", "middle", "last", "planner")
    faults: dict[str, tuple[Fault, ...]] = {
        f"{deed} {part} for {seconds:.0f} s": (Fault(deed, part, seconds=seconds),)
        for deed in deeds
        for part in parts
        for seconds in (20.0, 31.0, 50.0)
    }
    away, holders = Fault("kill", "last", seconds=15.0), parts[:2]

    def of_holders(deed: Deed, seconds: float = math.inf, later_seconds: float = 0.0) -> tuple[Fault, ...]:
        return tuple(Fault(deed, part, "first token", seconds, later_seconds) for part in holders)

    faults |= {
        "kill last for good": (Fault("kill", "last"),),
        "last leaves": (Fault("leave", "last"),),
        "kill last at prefill": (Fault("kill", "last", "prefill", 40.0),),
        "kill last, and then middle": (
            Fault("kill", "last", seconds=60.0),
            Fault("kill", "middle", "token k", 30.0, 20.0),
        ),
        "kill last, and the runner of its replacement": (away, Fault("kill runner", "replacement", later_seconds=10.0)),
        "kill last, and again before the return": (away, replace(away, later_seconds=35.0)),
        "kill last, and again during the return": (away, replace(away, later_seconds=76.5)),
        "kill last, and stop it after the return": (away, Fault("stop", "last", "token k", 70.0, 82.0)),
        "kill last, and all disks are full": (*of_holders("fill cache"), away),
        "kill last, and all disks fail": (*of_holders("break disk"), replace(away, seconds=60.0)),
        "kill last, and all disks fail after the switch": (
            *of_holders("break disk", later_seconds=30.0),
            replace(away, seconds=60.0),
        ),
    }
    return tuple(
        Scenario(
            f"experts on disk: {name}",
            made,
            nodes=3,
            outlasts=True,
            has_blocks=True,
            refuses_new=True,
            has_experts=True,
        )
        for name, made in faults.items()
    )


def sleep_scenarios() -> tuple[Scenario, ...]:
    """A node sleeps, and wakes briefly again and again. Only the simulation plays them."""
    kinds = {f"of {seconds} s every {interval} s": Wakes.every(interval, seconds) for seconds, interval in WAKES}
    parts: tuple[Part, ...] = ("first", "middle", "last", "planner")
    on_disk, dense, found = disk_scenarios()[0], gap_scenarios()[0], list[Scenario]()
    for (kind, wakes), part in product((*kinds.items(), ("at random", Wakes())), parts):
        name, fault = f"stop {part}, with wakes {kind}", Fault("stop", part, seconds=300.0, wakes=wakes)
        found.append(replace(on_disk, name=f"asleep, experts on disk: {name}", faults=(fault,)))
        found.append(Scenario(f"asleep, spare memory: {name}", (fault,), outlasts=True))
        found.append(replace(dense, name=f"asleep, no spare memory: {name}", faults=(replace(fault, seconds=90.0),)))
    return tuple(found)


def dormant_scenarios() -> tuple[Scenario, ...]:
    """Faults hit a dormant mesh, or the response that wakes it. Only the simulation plays them."""
    moments: tuple[Moment, ...] = ("dormant", "prefill", "token k")
    parts: tuple[Part, ...] = ("first", "middle", "last", "planner")
    lasting: tuple[Deed, ...] = ("kill", "leave", "kill runner", "freeze runner")
    passing: tuple[Deed, ...] = ("stop", "cut off", "deafen", "mute")
    faults = [Fault(*each) for each in product(lasting, parts[:3], moments)]
    faults += [Fault(*each, seconds=20.0) for each in product(passing, parts, moments)]
    return tuple(
        Scenario(f"dormant: {each.deed} {each.part} at {each.moment}", (each,), is_dormant=True) for each in faults
    )


def memory_scenarios() -> tuple[Scenario, ...]:
    """Faults while pools grow and models are evicted. They need exact sizes of memory, so only the simulation plays them."""
    moments: tuple[Moment, ...] = ("prefill", "placing", "token k")
    parts: tuple[Part, ...] = ("first", "last", "planner")
    faults = [Fault("kill", part, moment) for part in parts for moment in moments]
    faults += [Fault("stop", part, moment, 10.0) for part in parts for moment in moments]
    faults += [Fault("kill runner", "holder"), Fault("leave", "first"), Fault("leave", "middle", "placing")]
    faults += [Fault("cut off", "middle", "placing", 10.0), Fault("kill", "origin", "placing")]
    found: list[Scenario] = []
    for fault in faults:
        name = f"{fault.deed} {fault.part} at {fault.moment}"
        found += [
            Scenario(f"growing pool: {name}", (fault,), grows=True),
            Scenario(f"two models take turns: {name}", (fault,), evicts=True, clients=4),
            Scenario(f"two models with growing pools: {name}", (fault,), grows=True, evicts=True, clients=4),
        ]
    return tuple(found)


def cache_scenarios() -> tuple[Scenario, ...]:
    """Faults of the prefix cache on disk and of its transfers. Only the simulation plays them."""
    kill, leave = Fault("kill", "middle"), Fault("leave", "middle")
    faults: dict[str, tuple[Fault, ...]] = {
        "kill first": (Fault("kill", "first"),),
        "kill middle": (kill,),
        "kill last at prefill": (Fault("kill", "last", "prefill"),),
        "kill middle and its backup": (kill, Fault("kill", "backup")),
        "lost replicas, and kill middle": (Fault("lose blocks", "backup"), kill),
        "damaged replicas, and kill middle": (Fault("damage blocks", "backup"), kill),
        "late replicas, and kill middle": (Fault("delay blocks", "backup", "prefill"), kill),
        "the backup's disk is full, and kill middle": (Fault("fill cache", "backup", "prefill"), kill),
        "damaged blocks of middle, and kill its runner": (
            Fault("damage blocks", "middle"),
            Fault("kill runner", "middle"),
        ),
        "middle leaves": (leave,),
        "middle leaves with a full disk": (Fault("fill cache", "middle", "prefill"), leave),
        "middle leaves with damaged blocks": (
            Fault("delay blocks", "backup", "prefill"),
            Fault("damage blocks", "middle"),
            leave,
        ),
        "middle leaves, and kill first during the move": (leave, Fault("kill", "first", "placing")),
        "middle leaves, and kill its backup during the move": (leave, Fault("kill", "backup", "placing")),
        "middle leaves, and stop its backup during the move": (leave, Fault("stop", "backup", "placing", 10.0)),
    }
    with_images = {name: faults[name] for name in ("kill first", "damaged replicas, and kill middle")} | {
        "kill first at prefill": (Fault("kill", "first", "prefill"),),
        "first leaves": (Fault("leave", "first"),),
    }
    return tuple(
        Scenario(
            f"{kind} {content}: {name}",
            made,
            nodes=6,
            outlasts=any(fault.deed == "leave" for fault in made),
            has_blocks=True,
            is_recurrent=is_recurrent,
            has_images=content == "images",
        )
        for kind, is_recurrent in (("dense", False), ("recurrent", True))
        for content, chosen in (("blocks", faults), ("images", with_images))
        for name, made in chosen.items()
    )


def change_scenarios() -> tuple[Scenario, ...]:
    """Paths that appear, improve and flap, and disks that fill. Only the simulation plays them."""
    kill, full = Fault("kill", "middle"), Fault("fill disk", "bystander", "first token")
    paths = {
        "a cable appears": Fault("plug cable", "first", "first token"),
        "a cable is plugged in for 10 s": Fault("plug cable", "last", "prefill", 10.0),
        "a path improves": Fault("improve path", "first", "first token"),
        "a cable flaps": Fault("flap cable", "last", "first token", 30.0),
    }
    faults: dict[str, tuple[Fault, ...]] = {name: (fault,) for name, fault in paths.items()}
    faults |= {f"{name}, and kill middle": (fault, kill) for name, fault in paths.items()}
    faults |= {
        "a spare disk fills, and kill middle": (full, kill),
        "a spare disk fills, and kill middle later": (full, replace(kill, later_seconds=10.0)),
        "a spare disk fills, and middle leaves": (full, Fault("leave", "middle")),
        "the disk of last fills, and kill its runner": (replace(full, part="last"), Fault("kill runner", "last")),
    }
    return tuple(Scenario(f"changes: {name}", made, outlasts=True, is_measured=True) for name, made in faults.items())


def firewall_scenarios() -> tuple[Scenario, ...]:
    """Faults where links open in one direction, or only through a relay. With odd seeds, the agents have met before."""
    single = [each for each in scenarios() if len(each.faults) == 1 and each.faults[0].deed != "split"]
    # Two nodes stay open, so that a relay is left if one is lost for good.
    chosen = [replace(each, firewalls=each.nodes - 2) for each in single]
    chosen += [replace(each, firewalls=count) for count in (1, 2) for each in gap_scenarios()]
    return tuple(replace(each, name=f"{each.firewalls} behind firewalls: {each.name}") for each in chosen)


def machine_scenarios() -> tuple[Scenario, ...]:
    """Faults of the operating system, which the simulation cannot make."""
    found: list[Scenario] = []
    for part in ("first", "last"):
        found.append(Scenario(f"runner of {part} out of memory", (Fault("starve runner", part),)))
        found.append(Scenario(f"runner of {part} is refused memory", (Fault("refuse memory", part, "prefill"),)))
        found.append(Scenario(f"slow cable of {part} for 10 s", (Fault("slow down", part, seconds=10.0),)))
    full: tuple[Part, ...] = ("first", "last", "planner", "origin", "bystander")
    disks = tuple(Fault("fill disk", part, "first token") for part in full)
    found.append(Scenario("all disks full", disks))
    found.append(Scenario("all disks full, and kill and restart last", (*disks, Fault("kill", "last", seconds=1.0))))
    connections: tuple[Deed, ...] = (
        "delay connections",
        "throttle connections",
        "corrupt connections",
        "stall connections",
        "drop connections",
    )
    found += [Scenario(f"{deed} of last for 10 s", (Fault(deed, "last", "first token", 10.0),)) for deed in connections]
    at_once: tuple[Deed, ...] = ("half-close connections", "reset connections")
    found += [Scenario(f"{deed} of last", (Fault(deed, "last"),)) for deed in at_once]
    channels: tuple[Deed, ...] = (
        "delay channels",
        "throttle channels",
        "corrupt channels",
        "drop channels",
    )
    broken: tuple[Deed, ...] = ("half-close channels", "reset channels")
    for part in ("first", "last"):
        found += [Scenario(f"{deed} of {part} for 10 s", (Fault(deed, part, seconds=10.0),)) for deed in channels]
        found += [Scenario(f"{deed} of {part}", (Fault(deed, part),)) for deed in broken]
    slow = Fault("delay connections", "planner", "prefill", seconds=20.0)
    found.append(Scenario("kill last while the connections of the planner are slow", (slow, Fault("kill", "last"))))
    return tuple(found)


# --- results -----------------------------------------------------------------------------------


def holder_now(lost: Seat, placement: Placement) -> NodeId:
    """The node that now has the first layer of a lost seat. A repair may have fewer seats, or other layer ranges."""
    return next(seat.node_id for seat in placement.seats if seat.start <= lost.start < seat.end)


def faults_not_made(wanted: Iterable[Fault], made: Iterable[Fault]) -> list[str]:
    """Violations for faults that could not be made. Without them the run proves nothing."""
    missing = Counter(wanted) - Counter(made)
    return [f"fault not made: {fault.deed} {fault.part} ({fault.moment})" for fault in missing.elements()]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one run."""

    scenario: str
    seed: int
    answers: tuple[ObservedAnswer, ...]
    violations: tuple[str, ...]
    recomputed_tokens: float = math.nan
    """Tokens that were computed again, summed over all stages."""
    recompute_seconds: float = math.nan
    """How much of the first client's pause this took, if known."""
    settled_seconds: float = 0.0
    """Time from the end of the last fault and answer until guarantees 4 and 5 hold."""
    phases: tuple[tuple[str, float], ...] = ()
    """What happened during the first client's longest pause, with the seconds since the fault, if known."""

    @property
    def replay(self) -> str:
        """The command that repeats this run."""
        return f"./scripts/chaos --only {self.scenario!r} --seed {self.seed}"
