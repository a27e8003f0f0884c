"""The topology: an immutable snapshot of live cards and their links, with a digest.

Equal inputs give equal digests on every node, so a plan can state what it was computed from. Nodes are sorted by id.
The digest covers measurements rounded to two significant digits, so that noise does not change it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any

from meshinfer.base.ids import NodeId, digest_hex
from meshinfer.base.node_names import called
from meshinfer.topology.card import NodeCard
from meshinfer.topology.devices import EngineDevice
from meshinfer.topology.link import Coordinate, Link, distance_seconds
from meshinfer.topology.speed import KindSpeed, NodeSpeed


def quantise(value: float) -> float:
    """`value` to two significant digits."""
    return float(f"{value:.1e}")


def _quantised(speed: NodeSpeed) -> tuple[object, ...]:
    """A node's speeds, rounded for the digest."""
    recurrences = ((each.name, *map(quantise, each.times)) for each in speed.recurrences)
    return (*map(quantise, speed.numbers), *recurrences)


def _to_milliseconds(seconds: float) -> int:
    """Round a network coordinate for the digest, as it changes with each probe and is accurate to 1 ms at best."""
    return round(seconds * 1e3)


def _offsets(coordinate: Coordinate) -> tuple[float, float]:
    return coordinate.height_seconds, coordinate.adjustment_seconds


@dataclass(frozen=True)
class Topology:
    """Live nodes and the links between them."""

    nodes: tuple[NodeCard, ...]
    """The newest card of each live node, sorted by node id."""
    links: tuple[Link, ...]
    """The measured links between the nodes in `nodes`, sorted by (source, target)."""

    @classmethod
    def of(cls, cards: Iterable[NodeCard], links: Iterable[Link]) -> Topology:
        """Keep the newest card of each node and the newest link of each pair, whatever the order of the arguments."""
        latest = {card.node_id: card for card in sorted(cards, key=lambda card: card.order)}
        nodes = tuple(sorted(latest.values(), key=lambda card: card.node_id))
        # Key each link by the indexes of its ends in `nodes`, because integers sort much faster than pairs of ids.
        places = {card.node_id: place for place, card in enumerate(nodes)}
        newest: dict[int, Link] = {}
        for link in links:
            source, target = places.get(link.source), places.get(link.target)
            if source is None or target is None or source == target:
                continue
            pair = source * len(nodes) + target
            other = newest.get(pair)
            if other is None or (-link.age_seconds, link.rtt_seconds) >= (-other.age_seconds, other.rtt_seconds):
                newest[pair] = link
        return cls(nodes, tuple(newest[pair] for pair in sorted(newest)))

    @cached_property
    def by_id(self) -> dict[NodeId, NodeCard]:
        return {card.node_id: card for card in self.nodes}

    def without(self, nodes: Collection[NodeId]) -> Topology:
        return Topology.of((card for card in self.nodes if card.node_id not in nodes), self.links) if nodes else self

    def called(self, node: NodeId) -> str:
        """A node's display name, even if the node is not in this topology."""
        card = self.by_id.get(node)
        return card.name if card else called(node)

    @cached_property
    def link_between(self) -> dict[tuple[NodeId, NodeId], Link]:
        return {(link.source, link.target): link for link in self.links}

    @cached_property
    def blocked(self) -> frozenset[tuple[NodeId, NodeId]]:
        """Pairs (source, target) where the source cannot reach the runners of the target. The reverse may work."""
        return frozenset((card.node_id, node) for card in self.nodes for node in card.blocked if node in self.by_id)

    @cached_property
    def _access(self) -> dict[NodeId, tuple[float, float]]:
        """Each node's best measured (outgoing, incoming) bandwidth, as a lower bound on its network interface's speed."""
        best: dict[NodeId, tuple[float, float]] = {}
        for link in self.links:
            bandwidth = link.bandwidth_bytes_per_second
            sent, received = best.get(link.source, (0.0, 0.0))
            best[link.source] = (max(sent, bandwidth), received)
            sent, received = best.get(link.target, (0.0, 0.0))
            best[link.target] = (sent, max(received, bandwidth))
        return best

    def link_or_estimate(self, source: NodeId, target: NodeId) -> Link | None:
        """The measured link, or one estimated from the nodes' coordinates (`Link.estimated`). None if neither is known.

        Links are estimated on demand: a thousand nodes have a million pairs, and a plan uses a few of them.
        """
        link = self.link_between.get((source, target))
        if link is not None or source == target:
            return link
        cards = (self.by_id.get(source), self.by_id.get(target))
        coordinates = [card.coordinate for card in cards if card and card.coordinate]
        if len(coordinates) < 2:
            return None
        unknown = (0.0, 0.0)
        sent, received = self._access.get(source, unknown)[0], self._access.get(target, unknown)[1]
        rtt_seconds = quantise(min(3600.0, distance_seconds(*coordinates)))
        bandwidth = quantise(min(sent, received))
        return Link(source, target, rtt_seconds, bandwidth_bytes_per_second=bandwidth, estimated=True)

    @cached_property
    def digest(self) -> str:
        """A hash (32 hex digits) of every fact that planning depends on. Names, progress and link ages are excluded."""
        parts = [
            repr(
                (
                    card.node_id,
                    card.incarnation,
                    card.memory_usable_bytes,
                    card.memory_promised_bytes,
                    card.runner_overhead_bytes,
                    card.takes_nothing,
                    card.blocked,
                    tuple((model.model_id, model.digest) for model in card.models),
                    tuple((seat.instance_id, seat.epoch, seat.seat_index, seat.state) for seat in card.seats),
                    card.slowdown,
                    card.engine_channels,
                    card.engines,
                    *card.extras,
                    *_device_facts(card),
                    *_disk_facts(card),
                    *card.group_delays,
                    card.coordinate
                    and tuple(map(_to_milliseconds, (*card.coordinate.position, *_offsets(card.coordinate)))),
                )
            ).encode()
            for card in self.nodes
        ]
        # Round to two significant digits by formatting, which is faster than `quantise`. A mesh of 1000 nodes has about
        # 30,000 links.
        parts += [
            f"{link.source} {link.target} {link.latency_seconds:.1e} {link.message_seconds:.1e} "
            f"{link.bandwidth_bytes_per_second:.1e} {link.loss:.1e}".encode()
            for link in self.links
        ]
        return digest_hex(*parts)

    def to_json(self) -> dict[str, Any]:
        """The response of `GET /topology`: for each node its memory, accelerator, speeds and outgoing links."""
        links: dict[NodeId, dict[NodeId, Any]] = {card.node_id: {} for card in self.nodes}
        for link in self.links:
            links[link.source][link.target] = self.link_to_json(link)
        nodes = {card.node_id: {**card_to_json(card), "links": links[card.node_id]} for card in self.nodes}
        return {"digest": self.digest, "nodes": nodes}

    def link_to_json(self, link: Link) -> dict[str, Any]:
        """One link's measurements, as they appear in the JSON of `GET /topology`."""
        return {
            "latency_us": round(link.rtt_seconds / 2 * 1e6, 1),
            "bandwidth_gbps": round(link.bandwidth_bytes_per_second * 8 / 1e9, 9)
            if link.bandwidth_bytes_per_second
            else None,
            "jitter_us": round(link.jitter_seconds * 1e6, 1),
            "loss": link.loss,
            "age_seconds": round(link.age_seconds, 1),
            "channel_rtt_us": round(link.channel_rtt_seconds * 1e6, 1) or None,
            "message_us": round(link.message_seconds * 1e6, 1) or None,
            "estimated": link.estimated,
            "degraded": link.degraded,
            "blocked": (link.source, link.target) in self.blocked,
            "relay": link.relay,
            "interface": link.interface or None,
        }


def card_to_json(card: NodeCard) -> dict[str, Any]:
    """A node's entry in the JSON of `GET /topology`, without its links."""
    main = card.main_device
    return {
        "name": card.name,
        "memory_bytes": card.memory_usable_bytes,
        "memory_total_bytes": card.memory_total_bytes,
        "version": card.agent_version,
        "memory_free_bytes": card.memory_free_bytes,
        "platform": card.platform,
        "accelerator": main.name,
        "addresses": list(card.addresses),
        "cpu_cores": card.cpu_cores,
        "load": card.load,
        "overloaded": card.pace == "overloaded",
        "leaving": card.takes_nothing and not card.paused,
        "paused": card.paused,
        **({"paused_until": card.paused_until} if card.paused_until else {}),
        "warning": card.warning,
        "warning_topic": card.warning_topic,
        "speeds": {measured.kind: measured.speed.to_json() for measured in main.speeds},
        "transfers": [asdict(transfer) for transfer in card.transfers],
        "disk_free_bytes": card.disk_free_bytes,
        "disk_use": asdict(card.disk_use) if card.disk_use else None,
        "pinned": list(card.pinned),
        "main_node_id": card.main_node_id or None,
        "extras": list(card.extras),
        "engines": list(card.engines),
        "devices": [_device_to_json(card, device) for device in card.engine_devices if device is not main],
        "device_faults": list(card.device_faults),
        "unchecked_gpus": list(card.unchecked_gpus),
        "model_faults": [
            {**asdict(each), "device_id": "" if device is main else device.device_id}
            for device in card.engine_devices
            for each in device.faults
        ],
        "disk_read_gb": round(card.disk_bytes_per_second / 1e9, 3) or None,
        "disk_parallel_read_gb": round(card.disk_read_bytes_per_second / 1e9, 3) or None,
    }


def _device_to_json(card: NodeCard, device: EngineDevice) -> dict[str, Any]:
    usable = min(card.usable_bytes(device.pool), device.memory_bytes)
    return {
        "id": device.device_id,
        "name": device.name,
        "backend": device.backend,
        "shares_ram": device.shares_ram,
        "memory_bytes": usable,
        "memory_total_bytes": device.memory_bytes,
        "memory_free_bytes": min(usable, card.free_bytes(device.pool)),
        "speeds": {measured.kind: measured.speed.to_json() for measured in device.speeds},
    }


def _speed_facts(measured: KindSpeed) -> tuple[object, ...]:
    slow = ((each.digest, each.factor) for each in measured.slow_models)
    return (measured.kind, *_quantised(measured.speed), *slow)


def _disk_facts(card: NodeCard) -> list[float]:
    rates = card.disk_bytes_per_second, card.disk_read_bytes_per_second
    return list(map(quantise, rates)) if card.disk_read_bytes_per_second else []


def _device_facts(card: NodeCard) -> list[object]:
    """The properties of devices and pools that affect plans, for the digest."""
    facts: list[object] = [(each.pool, each.usable_bytes, card.free_bytes(each.pool)) for each in card.pools]
    for each in card.engine_devices:
        speeds, faults = tuple(map(_speed_facts, each.speeds)), [it.model_digest for it in each.faults]
        facts.append((each.engine, each.device_id, int(each.arithmetic), each.pool, each.memory_bytes, speeds, faults))
    return [*facts, quantise(card.disk_bytes_per_second)] if card.engine_devices[1:] else facts
