"""What-if changes to a mesh, for previews: a cable, more memory, closed programs, or an additional laptop. Pure.

Each change rewrites the topology, and the planner runs as usual. `spec` is the change as `--assume` takes it, and `text`
completes "With …".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import permutations

from meshinfer.base.ids import NodeId
from meshinfer.base.units import MIB, format_bytes
from meshinfer.planning.devices.engines import engines_on
from meshinfer.planning.files.expected_mesh import WIFI_BYTES_PER_SECOND, WIFI_RTT_SECONDS, idle
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.reports.preview_texts import name, names
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import MAIN_POOL, EngineDevice
from meshinfer.topology.graph import Topology
from meshinfer.topology.link import Link

CABLE_LATENCY_SECONDS, CABLE_BYTES_PER_SECOND = 2.5e-4, 117e6
"""Gigabit Ethernet with USB adapters: half of a typical ping, and TCP's payload rate."""
MOST_WIRED = 32
"""Up to this many nodes, an assumed cable links every pair. In a larger mesh, it changes only the measured links."""


@dataclass(frozen=True, slots=True)
class Cable:
    """A what-if change that assumes Gigabit Ethernet between some nodes."""

    node_ids: tuple[NodeId, ...]
    spec: str
    text: str

    @classmethod
    def between(cls, topology: Topology, node_ids: Sequence[NodeId]) -> Cable:
        ordered = tuple(sorted(node_ids, key=topology.called))
        is_all = len(ordered) == len(topology.nodes)
        spec = "cable" if is_all else f"cable={','.join(_typed(topology, each) for each in ordered)}"
        what = "a cable between" if len(ordered) == 2 else "cables and a switch for"
        return cls(ordered, spec, f"{what} {names(topology, ordered)}")

    def applied(self, topology: Topology) -> Topology:
        links, wired = dict(topology.link_between), topology.by_id.keys() & self.node_ids
        pairs = permutations(wired, 2) if len(wired) <= MOST_WIRED else [it for it in links if {*it} <= wired]
        for pair in pairs:
            links[pair] = _wired(links.get(pair) or Link(*pair, WIFI_RTT_SECONDS))
        return Topology.of(topology.nodes, links.values())


def _wired(link: Link) -> Link:
    """Return `link` at Gigabit Ethernet's speed, with the same software overhead. Faster links are unchanged."""
    is_wide = link.bandwidth_bytes_per_second > CABLE_BYTES_PER_SECOND * 0.8
    if is_wide and link.latency_seconds < 2 * CABLE_LATENCY_SECONDS and not link.loss:
        return link
    rtt_seconds = 2 * (min(link.latency_seconds, CABLE_LATENCY_SECONDS) + link.message_seconds)
    return Link(
        link.source,
        link.target,
        rtt_seconds,
        bandwidth_bytes_per_second=max(link.bandwidth_bytes_per_second, CABLE_BYTES_PER_SECOND),
        channel_rtt_seconds=rtt_seconds,
        message_seconds=link.message_seconds,
    )


@dataclass(frozen=True, slots=True)
class MoreMemory:
    """Assumes that a node offers more memory in its main pool."""

    node_id: NodeId
    more_bytes: int
    spec: str
    text: str

    @classmethod
    def on(cls, topology: Topology, node_id: NodeId, more_bytes: int) -> MoreMemory:
        spec = f"memory={_typed(topology, node_id)}+{_size(more_bytes)}"
        return cls(node_id, more_bytes, spec, f"{format_bytes(more_bytes)} more memory on {name(topology, node_id)}")

    def applied(self, topology: Topology) -> Topology:
        nodes = (
            _offering(each, each.memory_usable_bytes + self.more_bytes) if each.node_id == self.node_id else each
            for each in topology.nodes
        )
        return Topology.of(nodes, topology.links)


def _offering(node: NodeCard, usable_bytes: int) -> NodeCard:
    """Return `node` with `usable_bytes` of memory. The CPU and Metal can use it all; other GPUs keep their limits."""

    def raised(device: EngineDevice) -> EngineDevice:
        follows = device.pool == MAIN_POOL and (device.is_cpu or device.backend == "Metal")
        return replace(device, memory_bytes=max(device.memory_bytes, usable_bytes)) if follows else device

    total_bytes = max(node.memory_total_bytes, usable_bytes)
    return replace(node.with_each_device(raised), memory_usable_bytes=usable_bytes, memory_total_bytes=total_bytes)


@dataclass(frozen=True, slots=True)
class ClosedPrograms:
    """Assumes that no other program uses the processors of some nodes."""

    node_ids: tuple[NodeId, ...]
    spec: str
    text: str

    @classmethod
    def on(cls, topology: Topology, node_ids: Sequence[NodeId]) -> ClosedPrograms:
        ordered = tuple(sorted(node_ids, key=topology.called))
        spec = f"idle={','.join(_typed(topology, each) for each in ordered)}"
        return cls(ordered, spec, f"the busy programs on {names(topology, ordered)} closed")

    def applied(self, topology: Topology) -> Topology:
        nodes = (replace(each, load=0.0) if each.node_id in self.node_ids else each for each in topology.nodes)
        return Topology.of(nodes, topology.links)


@dataclass(frozen=True, slots=True)
class FurtherLaptop:
    """Assumes one more laptop, returning or new. Pairs that `links` does not cover get the mesh's median link."""

    card: NodeCard
    links: tuple[Link, ...]
    spec: str
    text: str

    @classmethod
    def returning(cls, card: NodeCard, links: Sequence[Link]) -> FurtherLaptop:
        """Assume that an absent or paused laptop is back. The packet loss that its departure caused is reset."""
        card = replace(card.emptied, seats=(), placements=(), blocked=(), leaving=False, draining=False, paused=False)
        sound = tuple(replace(each, loss=0.0) for each in links if each.speed)
        return cls(card, sound, f"laptop={card.name}", f"{card.name} back")

    @classmethod
    def bought(cls, topology: Topology, model: ModelCard, usable_bytes: int = 0) -> FurtherLaptop:
        """Assume an idle copy of the fastest laptop that can run the model, with `usable_bytes` if that is set."""

        def rank(node: NodeCard) -> tuple[bool, float, int]:
            speeds = (speed for device in node.engine_devices for speed in device.speeds)
            rate = max((each.speed.stream_bytes_per_second for each in speeds), default=0.0)
            return bool(engines_on(node, model)), rate, node.memory_usable_bytes

        like = max(topology.nodes, key=rank)
        usable_bytes = usable_bytes or max(MIB, like.memory_usable_bytes // MIB * MIB)
        count = 1 + sum(node.startswith("assumed-") for node in topology.by_id)
        card = replace(
            _offering(idle(cls.returning(like, ()).card), usable_bytes),
            node_id=NodeId(f"assumed-{count}"),
            name="new" if count == 1 else f"new{count}",
            main_node_id="",
            addresses=(),
            on_battery=False,
            backups=(),
        )
        text = f"a further, idle laptop like {name(topology, like.node_id)} that offers {format_bytes(usable_bytes)}"
        return cls(card, (), f"laptop={_size(usable_bytes)}", text)

    def applied(self, topology: Topology) -> Topology:
        node_id = self.card.node_id
        others = [each for each in topology.nodes if each.node_id != node_id]
        measured = sorted((each for each in topology.links if each.speed), key=lambda each: each.latency_seconds)
        wifi = Link(node_id, node_id, WIFI_RTT_SECONDS, bandwidth_bytes_per_second=WIFI_BYTES_PER_SECOND)
        usual = measured[len(measured) // 2] if measured else wifi
        pairs = (pair for each in others for pair in ((node_id, each.node_id), (each.node_id, node_id)))
        links = {pair: replace(usual, source=pair[0], target=pair[1], relay=None) for pair in pairs}
        links |= {(each.source, each.target): each for each in (*self.links, *topology.links)}
        return Topology.of((*others, self.card), links.values())


Change = Cable | MoreMemory | ClosedPrograms | FurtherLaptop


def with_changes(topology: Topology, changes: Sequence[Change]) -> Topology:
    for change in changes:
        topology = change.applied(topology)
    return topology


def _typed(topology: Topology, node_id: NodeId) -> str:
    """A node's name or, if that is not unique, the end of its id."""
    return called if (called := topology.called(node_id)) == name(topology, node_id) else node_id[-8:]


def _size(count: int) -> str:
    """A size as a user would type it, exact to a MiB."""
    mebibytes = -(-count // MIB)
    return f"{mebibytes / 1024:g}GiB" if mebibytes >= 1024 and mebibytes % 256 == 0 else f"{mebibytes}MiB"
