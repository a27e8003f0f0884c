"""Creates and runs the services that place a node's models."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import trio

from meshinfer.failover.interruptions import Interruptions
from meshinfer.failover.repairs import HandOvers, Repairs
from meshinfer.failover.to_disk import DiskFailovers
from meshinfer.failover.waiting import NodeWaits
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.node.this_node import ThisNode
from meshinfer.placement.claims import MemoryClaims
from meshinfer.placement.eviction import Eviction
from meshinfer.placement.extra_placing import ExtraPlacing
from meshinfer.placement.instance_choice import InstanceChoice
from meshinfer.placement.known_instances import KnownInstances
from meshinfer.placement.model_loader import ModelLoader
from meshinfer.placement.moves.pool_growth import PoolGrowth
from meshinfer.placement.moves.slot_growth import SlotGrowth
from meshinfer.placement.planner_client import PlannerClient
from meshinfer.placement.planner_service import PlannerService
from meshinfer.placement.remembered_loads import LoadRecords, RememberedLoads
from meshinfer.placement.remembered_placements import ChosenPlacements


class PlacementServices(NamedTuple):
    """The services that place, repair, resize and unload instances. Each class describes its own job."""

    known: KnownInstances
    node_waits: NodeWaits
    client: PlannerClient
    loader: ModelLoader
    choice: InstanceChoice
    eviction: Eviction
    claims: MemoryClaims
    growth: PoolGrowth
    slots: SlotGrowth
    extras: ExtraPlacing
    load_records: LoadRecords
    loads: RememberedLoads
    choices: ChosenPlacements
    repairs: Repairs
    hand_overs: HandOvers
    disk_failovers: DiskFailovers
    interruptions: Interruptions

    @classmethod
    def of(cls, node: ThisNode, planner: PlannerService, registry: ModelRegistry) -> PlacementServices:
        known, waits, client = planner.known, planner.node_waits, PlannerClient(node, planner)
        choice, records = InstanceChoice(node, known.is_deleted), LoadRecords(node, registry, known.is_deleted)
        eviction, disks = Eviction(node, planner, client.place), DiskFailovers(node, planner)
        choices, loads = ChosenPlacements(node, waits), RememberedLoads(node, records)
        growth = PoolGrowth(node, planner, eviction, disks, choices)
        return cls(
            known=known,
            node_waits=waits,
            client=client,
            loader=ModelLoader(node, planner, client, choice, eviction, disks, growth, records, loads),
            choice=choice,
            eviction=eviction,
            claims=eviction.claims,
            growth=growth,
            slots=SlotGrowth(node, planner),
            extras=ExtraPlacing(node, planner),
            load_records=records,
            loads=loads,
            choices=choices,
            repairs=Repairs(node, planner, records.is_unloaded),
            hand_overs=HandOvers(node, planner),
            disk_failovers=disks,
            interruptions=Interruptions(node, waits, disks, growth.present_context),
        )

    def start(self, nursery: trio.Nursery, planner: PlannerService) -> None:
        """Start the services that have a task of their own."""
        nursery.start_soon(self.repairs.run, name="repairs")
        nursery.start_soon(self.loader.placing.run, name="placements for requests")
        nursery.start_soon(self.claims.run, name="claims on memory")
        nursery.start_soon(self.node_waits.run, name="absent nodes")
        nursery.start_soon(self.loads.run, self.loader.restore, name="remembered loads")
        nursery.start_soon(self.load_records.run, partial(planner.delete, is_automatic=True), name="missed unloads")
        nursery.start_soon(self.known.last_placements.run, name="last placements")
        nursery.start_soon(planner.drafts.run, name="draft models")
        nursery.start_soon(self.interruptions.run, name="interruptions")
