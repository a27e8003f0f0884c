"""Traffic of a node in meshes of different sizes, and how soon all nodes know of a change.

    python -m scripts.bench.gossip [--sizes 10 30] [--crowds 100 1000 --whole 10] [--settle 40] [--seconds 60]

`--sizes` simulates whole meshes: the agents' own code (membership, gossip, link probes, coordinates, connections) in virtual
time, on a simulated network with forty sites. All nodes start at once, and each knows one that started earlier. Measured per size:

    known      from the last start until each node has each other's card
    per node   bytes and messages received per second in the steady state, by kind; about as much is sent
    changed    from one node's changed card until all have it
    dead       from one node's `kill -9` until it is in no node's topology

A hundred whole agents in one process take more than seven minutes. So `--crowds` simulates a few whole agents among nodes that
only send and answer what a node in the steady state does (`gossip_crowd`). The whole agents' traffic is that of a mesh of this
size. The others do not react, so changes and deaths are measured with `--sizes` only.

Every node has every card, so a mesh ten times as large brings each node ten times as many changes. All other traffic should not
grow: links (16 in a full mesh, 8 wanted in a larger one), pings (one per link and half second), announcements without a change,
and repairs of what was lost.

Link probes have a limit per hour, of which the first minutes take more than their share.

Bytes are payloads. A real ping has some 150 bytes more (Yamux, Noise, TCP; `idle.py` measures those), and real gossip arrives 2
to 3 times, because the overlay's degree is 3. An announcement is checked once for all simulated agents, or a thousand of them
would decode a million.

Last line: the result as JSON.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import trio
from trio.testing import MockClock

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.network import GOSSIP, SimNetwork
from meshinfer.extras.simulator.phantoms import forty_sites
from meshinfer.extras.simulator.probes import SimProbes
from meshinfer.mesh import announcement, gossip
from meshinfer.wire.messages import PING, PING_FOR_ME, PULL_VIEW, VIEW_DIGESTS
from scripts.bench.gossip_crowd import Crowd, CrowdNetwork
from tests.sim.simulated_mesh import SimulatedMesh

LOOK_SECONDS = 0.25
"""Precision of the times until all nodes know something."""
HOMES = "/dev/shm" if Path("/dev/shm").is_dir() else None
PATIENCE_SECONDS = 120.0
LATENCY_SECONDS = 0.01
"""Of control messages, one way. Link probes measure the properties of the invented network instead."""


@dataclass(frozen=True)
class Counted:
    """What all counted nodes together have received so far."""

    gossip_bytes: int
    gossip_messages: int
    pull_bytes: int
    ping_bytes: int
    pings: int
    probe_bytes: int
    """Of link probes: their calls, and the data in their channels."""

    @classmethod
    def now(cls, network: SimNetwork, probes: SimProbes, nodes: Collection[NodeId]) -> Counted:
        """Count what `nodes` have received."""

        def total(counts: dict[tuple[NodeId, str], int], *kinds: str) -> int:
            return sum(n for (node, kind), n in counts.items() if kind in kinds and node in nodes)

        calls = {kind for _, kind in network.received_bytes if kind.startswith("link")}
        # Both ends count each byte of a probe.
        spent = sum(door.spent_bytes for node, door in probes.doors.items() if node in nodes) // 2
        return cls(
            total(network.received_bytes, GOSSIP),
            total(network.received_messages, GOSSIP),
            total(network.received_bytes, PULL_VIEW, VIEW_DIGESTS),
            total(network.received_bytes, PING, PING_FOR_ME),
            total(network.received_messages, PING, PING_FOR_ME),
            total(network.received_bytes, *calls) + spent,
        )

    def rates(self, later: Counted, seconds: float, nodes: int) -> dict[str, float]:
        """The difference to `later`, per node and second."""
        return {
            name: round((getattr(later, name) - getattr(self, name)) / seconds / nodes, 2)
            for name in self.__dataclass_fields__
        }


async def _steady_cost(
    network: SimNetwork, probes: SimProbes, nodes: Collection[NodeId], settle_seconds: float, seconds: float
) -> dict[str, Any]:
    """Traffic of `nodes`, which know all others by now: until now, and for `seconds` after a pause of `settle_seconds`."""
    joined = Counted.now(network, probes, nodes)
    await trio.sleep(settle_seconds)
    begun, before = trio.current_time(), Counted.now(network, probes, nodes)
    await trio.sleep(seconds)
    elapsed, after = trio.current_time() - begun, Counted.now(network, probes, nodes)
    links = sorted(len(network.neighbours(node)) for node in nodes)
    return {
        "links_median": links[len(links) // 2],
        "links_most": links[-1],
        "joining_bytes": (joined.gossip_bytes + joined.pull_bytes) // len(nodes),
        "per_node_and_second": before.rates(after, elapsed, len(nodes)),
    }


def simulate(count: int, settle_seconds: float, seconds: float) -> dict[str, Any]:
    rng = Random(count)
    phantom = forty_sites(rng, count)
    network = SimNetwork(rng, LATENCY_SECONDS)
    probes = SimProbes(lambda source, target, _host: phantom.link(source, target), rng)
    names = sorted(phantom.by_id)

    async def run(home: Path) -> dict[str, Any]:
        async with trio.open_nursery() as nursery:
            sim = SimulatedMesh(network, nursery, home, probes)
            for name in names:
                earlier = [sim.transports[rng.choice(sorted(sim.transports))]] if sim.transports else []
                await sim.start(name, seeds=tuple(address for each in earlier for address in each.addresses()))
            known = await _until(sim, lambda node: len(sim.meshes[node].topology().nodes) == count)
            cost = await _steady_cost(network, probes, names, settle_seconds, seconds)

            changing, dying = rng.sample(names, 2)
            sim.cards[NodeId(changing)].update(memory_usable_bytes=1)
            changed = await _until(
                sim, lambda node: sim.meshes[node].topology().by_id[NodeId(changing)].memory_usable_bytes == 1
            )
            network.kill(NodeId(dying))
            dead = await _until(sim, lambda node: NodeId(dying) not in sim.meshes[node].topology().by_id)
            nursery.cancel_scope.cancel()
        assert network.failures == []
        return {
            "nodes": count,
            "known_seconds": round(known, 2),
            "changed_seconds": round(changed, 2),
            "dead_seconds": round(dead, 2),
            **cost,
        }

    return _timed(run, seconds)


def in_a_crowd(count: int, whole: int, settle_seconds: float, seconds: float) -> dict[str, Any]:
    """Simulate `whole` agents in a mesh of `count` nodes. The others are a `Crowd`."""
    rng = Random(count)
    phantom = forty_sites(rng, count)
    network = CrowdNetwork(rng, LATENCY_SECONDS)
    probes = SimProbes(lambda source, target, _host: phantom.link(source, target), rng)
    names = sorted(phantom.by_id)
    chosen = sorted(rng.sample(names, whole))
    network.whole = set(chosen)

    async def run(home: Path) -> dict[str, Any]:
        async with trio.open_nursery() as nursery:
            crowd = Crowd(network, phantom, [name for name in names if name not in network.whole], probes)
            await nursery.start(crowd.run)
            sim = SimulatedMesh(network, nursery, home, probes)
            for name in chosen:
                contact = crowd.transports[rng.choice(sorted(crowd.transports))]
                await sim.start(name, seeds=contact.addresses())
            known = await _until(sim, lambda node: len(sim.meshes[node].topology().nodes) == count)
            cost = await _steady_cost(network, probes, chosen, settle_seconds, seconds)
            assert all(len(mesh.topology().nodes) == count for mesh in sim.meshes.values())
            nursery.cancel_scope.cancel()
        assert network.failures == []
        return {
            "nodes": count,
            "whole": whole,
            "known_seconds": round(known, 2),
            **cost,
        }

    return _timed(run, seconds)


def _timed(run: Callable[[Path], Awaitable[dict[str, Any]]], seconds: float) -> dict[str, Any]:
    before = time.process_time()
    with tempfile.TemporaryDirectory(dir=HOMES) as home:
        result: dict[str, Any] = trio.run(run, Path(home), clock=MockClock(autojump_threshold=0))
    return result | {"virtual_seconds": seconds, "cpu_seconds": round(time.process_time() - before, 1)}


async def _until(sim: SimulatedMesh, is_so: Callable[[NodeId], bool]) -> float:
    """Wait until `is_so` holds for each running node, and return the seconds."""
    begun, waiting = trio.current_time(), set(sim.meshes)
    while waiting := {node for node in waiting & sim.meshes.keys() if not is_so(node)}:
        if trio.current_time() - begun > PATIENCE_SECONDS:
            raise SystemExit(f"{len(waiting)} of {len(sim.meshes)} nodes do not know after {PATIENCE_SECONDS:g} s")
        await trio.sleep(LOOK_SECONDS)
    return trio.current_time() - begun


def share_what_is_checked() -> None:
    """Check each announcement once for all simulated agents. They can share the result, because it is frozen."""
    checked: dict[bytes, announcement.Heard] = {}

    def check(signed: announcement.SignedAnnouncement, verify: announcement.Verify) -> announcement.Heard:
        known = checked.get(signed.signature)
        if known is None or known.signed != signed:
            if len(checked) > 20_000:
                checked.clear()
            known = checked[signed.signature] = announcement.check(signed, verify)
        return known

    gossip.check = check


def _print_row(told: dict[str, Any]) -> None:
    per = told["per_node_and_second"]
    seconds = [
        f"{told[name]:.2f} s" if name in told else "–" for name in ("known_seconds", "changed_seconds", "dead_seconds")
    ]
    links = f"{told['links_median']} to {told['links_most']}"
    print(
        f"{told['nodes']:>6} {seconds[0]:>8} {seconds[1]:>8} {seconds[2]:>8} {links:>9} "
        f"{per['gossip_bytes']:>9.0f} B ({per['gossip_messages']:>6.1f}) {per['pull_bytes']:>7.0f} B "
        f"{per['ping_bytes']:>6.0f} B ({per['pings']:>5.1f}) {per['probe_bytes']:>7.0f} B {told['joining_bytes']:>8} B "
        f"{told['cpu_seconds']:>6.0f} s",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="*", default=[10, 30])
    parser.add_argument(
        "--crowds", type=int, nargs="*", default=[100, 300, 1000], help="sizes of meshes with a few whole agents"
    )
    parser.add_argument("--whole", type=int, default=10, help="number of whole agents in each of --crowds")
    parser.add_argument("--settle", type=float, default=40.0, help="virtual seconds from joining to the measurement")
    parser.add_argument("--seconds", type=float, default=60.0, help="virtual seconds of the measurement")
    options = parser.parse_args()
    share_what_is_checked()
    print((__doc__ or "").split("\n\n")[0])
    print("\nBytes and messages are those that one node receives in one second.\n")
    print(
        f"{'nodes':>6} {'known':>8} {'changed':>8} {'dead':>8} {'links':>9} {'gossip':>20} {'repair':>9} "
        f"{'pings':>16} {'probes':>9} {'joining':>10} {'CPU':>8}"
    )
    results: list[dict[str, Any]] = []
    for count in options.sizes:
        results.append(simulate(count, options.settle, options.seconds))
        _print_row(results[-1])
    if options.crowds:
        print(f"\n{options.whole} of these nodes are whole agents and are measured:")
    for count in options.crowds:
        results.append(in_a_crowd(count, options.whole, options.settle, options.seconds))
        _print_row(results[-1])
    print()
    print(json.dumps({"bench": "gossip", "meshes": results}))


if __name__ == "__main__":
    main()
