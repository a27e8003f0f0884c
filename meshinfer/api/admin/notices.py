"""Notices that `meshinfer up` prints while it runs: which nodes joined or left, and which models are ready where. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from meshinfer.base.ids import InstanceId, NodeId
from meshinfer.base.node_names import called
from meshinfer.base.units import format_list
from meshinfer.failover.absences import LOST_SECONDS, STAY_SECONDS
from meshinfer.node.instances import Instance, instances
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.wire.interruptions import Interruption


@dataclass(frozen=True, slots=True)
class _Seen:
    """An instance as it was last reported."""

    model: str
    state: str
    """`loading`, `ready` or `broken`."""
    nodes: tuple[NodeId, ...]
    pool_tokens: int
    has_been_ready: bool
    error: str
    """Why it last broke, unless it has been ready since."""


class News:
    """Produces notices for the user by comparing each topology with the previous one."""

    def __init__(self) -> None:
        self.own: NodeId | None = None
        """This node, whose own arrival is not reported."""
        self._cards: dict[NodeId, NodeCard] = {}
        """The last card of each node that has been reported as present."""
        self._silent_since: dict[NodeId, float] = {}
        self._lost: set[NodeId] = set()
        self._instances: dict[InstanceId, _Seen] = {}
        self._interruptions: dict[tuple[object, ...], float] = {}
        """The time at which each announced interruption was last seen to be active."""

    def update(self, topology: Topology, left: Collection[NodeId], now: float) -> list[str]:
        """Notices about what has changed since the last call. Call it at least every LOST_SECONDS.

        Args:
            topology: the live nodes.
            left: nodes that left deliberately.
            now: in seconds.
        """
        names = _names([*self._cards.values(), *topology.nodes])
        return [*self._nodes(topology, left, now, names), *self._models(topology, names)]

    def of_interruptions(self, reports: Collection[Interruption], now: float) -> list[str]:
        """Return the texts of new interruptions, which the agent has already logged. Call this after `update`.

        An interruption is withheld until `update` has reported its node as lost. An interruption that ends briefly and
        recurs is reported only once. This happens when a Mac wakes with its lid closed.
        """
        known = {key: at for key, at in self._interruptions.items() if now < at + STAY_SECONDS}
        certain = [
            report
            for report in reports
            if not any(each.state == "lost" and each.node_id in self._cards for each in report.nodes)
        ]
        self._interruptions = known | {each.key: now for each in certain}
        return [each.text for each in certain if each.key not in known]

    def _nodes(
        self, topology: Topology, left: Collection[NodeId], now: float, names: Mapping[NodeId, str]
    ) -> Iterable[str]:
        for card in topology.nodes:
            node = card.node_id
            if node not in self._cards and node != self.own:
                yield f"{names[node]} {'is back' if node in self._lost else 'joined'}."
            elif node in self._cards and card.paused != self._cards[node].paused:
                yield f"{names[node]} {'is paused' if card.paused else 'has resumed'}."
            self._cards[node] = card
            self._lost.discard(node)
            self._silent_since.pop(node, None)
        for node in [node for node in self._cards if node not in topology.by_id]:
            if self._cards[node].takes_nothing or node in left:
                yield f"{names[node]} left."
            elif now - self._silent_since.setdefault(node, now) >= LOST_SECONDS:
                # Guess no cause: it can take a minute to tell a link that stalls from a laptop that sleeps.
                yield f"{names[node]} was lost. `meshinfer doctor` says what to check."
                self._lost.add(node)
            else:
                continue
            del self._cards[node]
            self._silent_since.pop(node, None)

    def _models(self, topology: Topology, names: Mapping[NodeId, str]) -> Iterable[str]:
        found = {each.instance_id: each for each in instances(topology)}
        known, working = self._instances, {card.node_id for card in topology.nodes if not card.paused}
        self._instances = {key: _seen(each, known.get(key), names) for key, each in found.items()}
        for key, last in known.items():
            now = self._instances.get(key)
            if (now is None or now.state == "broken") and any(node in self._silent_since for node in last.nodes):
                self._instances[key] = last  # report nothing until the silent node counts as lost
        for key, now in self._instances.items():
            last = known.get(key)
            is_new = last is None or (now.state, now.nodes) != (last.state, last.nodes)
            if now.state == "broken" and (not working.issuperset(now.nodes) or _was_only_cut(found[key])):
                # No notice is needed. Either an `Interruption` reports the lost node, or the node is back and the
                # instance is about to be repaired.
                continue
            if is_new:
                yield _sentence(now, names)
            elif last and now.state == "ready" and now.pool_tokens != last.pool_tokens:
                change = "grew" if now.pool_tokens > last.pool_tokens else "shrank"
                yield f"The KV cache of {now.model} {change} to {now.pool_tokens} tokens."
        for key, last in known.items():
            if key not in self._instances:
                if any(each.placement.embedder and each.placement.model_id == last.model for each in found.values()):
                    yield f"{last.model} no longer runs on {called(last.nodes[0])}."
                    continue
                gone = [names.get(node, called(node)) for node in last.nodes if node not in topology.by_id]
                yield _farewell(last, gone)


def _seen(instance: Instance, known: _Seen | None, names: Mapping[NodeId, str]) -> _Seen:
    state = "loading" if instance.state == "placing" else instance.state
    nodes = tuple(dict.fromkeys(instance.placement.node_ids))
    pool_tokens = instance.placement.pool_tokens
    if known is not None and known.nodes == nodes and known.state == "ready":
        # Report a resize of the KV pool only when it is complete.
        is_resizing = state == "loading" and pool_tokens != known.pool_tokens
        # A seat that is being replaced may be missing for a moment: do not report that for a running model.
        if instance.state == "placing" or is_resizing:
            return known
    has_been_ready = state == "ready" or bool(known and known.has_been_ready)
    error = "" if state == "ready" else _reason(instance, names) or (known.error if known else "")
    return _Seen(instance.placement.model_id, state, nodes, pool_tokens, has_been_ready, error)


def _farewell(last: _Seen, gone: list[str]) -> str:
    """The notice for an instance that has vanished. `gone` are those of its nodes that are away."""
    why = f"{format_list(gone)} {'are' if gone[1:] else 'is'} gone" if gone else last.error
    if not last.has_been_ready:
        return f"{last.model} could not be loaded: {why}." if why else f"The load of {last.model} was cancelled."
    if gone:
        return f"{last.model} stopped, because {why}. Running or new requests load it again."
    return f"{last.model} is unloaded, after it had stopped: {why}." if why else f"{last.model} is unloaded."


def _reason(instance: Instance, names: Mapping[NodeId, str]) -> str:
    """Why an instance has failed, with the names of its nodes instead of seat numbers."""
    text = instance.error.rstrip(".")
    for index, seat in reversed(list(enumerate(instance.placement.seats))):  # replace `seat 12` before `seat 1`
        if seat.node_id in names:
            text = text.replace(f"seat {index}", names[seat.node_id])
    return text


def _sentence(now: _Seen, names: Mapping[NodeId, str]) -> str:
    where = format_list(names.get(node, called(node)) for node in now.nodes)
    if now.state == "ready":
        return f"{now.model} is ready on {where}."
    if now.state == "loading":
        return f"{now.model} is loading on {where}."
    if not now.has_been_ready:
        return f"A load of {now.model} on {where} has failed: {now.error}."
    return f"{now.model} stopped: {now.error}. It is loaded again for running responses and new requests."


def _names(cards: Iterable[NodeCard]) -> dict[NodeId, str]:
    """Return the name of each node. The end of the node's id is appended to duplicate names."""
    by_id = {card.node_id: card.name for card in cards}
    count = Counter(by_id.values())
    return {node: name if count[name] == 1 else f"{name} (…{node[-8:]})" for node, name in by_id.items()}


def _was_only_cut(instance: Instance) -> bool:
    """Whether the instance broke only through a lost node or connection, with no failed seat."""
    return all(each is None or each.state != "failed" for each in instance.reports)
