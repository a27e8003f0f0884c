"""A simulated household that is asked for plans through its HTTP API, and whose hardware can then really change."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlencode

from meshinfer.base.ids import NodeId
from meshinfer.extras.simulator.cards import card_with
from meshinfer.extras.simulator.cluster import Cluster, SimNode
from meshinfer.extras.simulator.phantoms import WEIGHT_KIND
from meshinfer.planning.model_card import ModelCard
from meshinfer.topology.card import NodeCard
from meshinfer.topology.speed import KindSpeed, LinkSpeed
from tests.tools.product.laptops import HouseholdLaptop, HttpReply, app_of
from tests.tools.timed_mesh import USUAL_SPEED, SimLaptop

SOFTWARE_SECONDS = 1e-4
PROBE_ERROR = 0.02
ETHERNET = LinkSpeed(2.5e-4, 117e6, SOFTWARE_SECONDS)


class PlanningHousehold(Cluster):
    """Laptops on one Wi-Fi. Each also has an Ethernet port, whose address works once a cable is plugged in."""

    def __init__(self, seed: int, laptops: Sequence[SimLaptop], wifi: LinkSpeed, model: ModelCard, **more: Any) -> None:
        self.laptops, self._wifi, self._wired = list(laptops), wifi, set[NodeId]()
        super().__init__(random.Random(seed), model=model, truth=self._truth, equip=self._equipped, **more)
        self._first_count = len(laptops)
        assert self.probes is not None
        self.probes.spread = PROBE_ERROR

    def _truth(self, source: NodeId, target: NodeId, host: str) -> LinkSpeed | None:
        if not host.startswith("169.254."):
            return self._wifi
        return ETHERNET if {source, target} <= self._wired else None

    def _equipped(self, card: NodeCard) -> NodeCard:
        index = int(card.name.removeprefix("node"))
        laptop, models = self.laptops[index], card.models if index < self._first_count else ()  # a new one has no files
        speeds = (KindSpeed(WEIGHT_KIND, USUAL_SPEED.slower(1 / laptop.speed)),)
        memory = {"memory_usable_bytes": laptop.memory_bytes, "memory_total_bytes": 2 * laptop.memory_bytes}
        return card_with(card, speeds=speeds, models=models, **memory)

    async def get(self, path: str, **query: Any) -> HttpReply:
        return await self.call("GET", f"{path}?{urlencode(query, doseq=True)}")

    async def call(self, method: str, path: str, body: Any = None) -> HttpReply:
        return await HouseholdLaptop(self.nodes[0], app_of(self.nodes[0])).call(method, path, body)

    async def plan(self, **options: Any) -> Any:
        reply = await self.get("/instance/previews", model_id=self.model.model_id, **options)
        assert reply.status == 200, reply.body
        return reply.json

    async def measured(self) -> None:
        """Wait until the first laptop sees all running ones, with their links as they are."""

        def is_measured() -> bool:
            mesh, count = self.nodes[0].mesh.topology(), len(self.live())
            fast = (each for each in mesh.links if {each.source, each.target} <= self._wired)
            is_whole = len(mesh.nodes) == count and sum(bool(each.speed) for each in mesh.links) == count * (count - 1)
            return is_whole and all(each.bandwidth_bytes_per_second > 1e8 for each in fast)

        await self.until(is_measured, 300)

    def named(self, name: str) -> SimNode:
        return next(each for each in reversed(self.nodes) if each.name == name)

    def plug_cable(self, nodes: Sequence[SimNode]) -> None:
        self._wired = {each.node_id for each in nodes}
        for node in nodes:
            addresses = (*node.transport.addresses(), f"169.254.0.{self.nodes.index(node) + 1}:7000")
            self.network.readdress(node.transport, addresses)
            node.services.this_node.announce(addresses=addresses)

    def add_memory(self, node: SimNode, more_bytes: int) -> None:
        this_node = node.services.this_node
        this_node.announce(memory_usable_bytes=this_node.own_card().memory_usable_bytes + more_bytes)

    async def add_laptop(self, laptop: SimLaptop) -> None:
        name = f"node{len(self.laptops)}"
        self.laptops.append(laptop)
        await self.start(name, self.nodes[0].home.with_name(name))
