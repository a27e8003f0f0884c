"""The input of the planner, as one value. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from meshinfer.planning.capacity.memory import PREFILL_CHUNK_TOKENS, with_draft_window, with_usable
from meshinfer.planning.devices.engines import DEFAULT_ALONE, Engines
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.problem import Problem
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import Topology
from meshinfer.topology.placement import Placement


@dataclass(frozen=True, slots=True)
class PlanQuery:
    """All inputs of the planner. The module `fallbacks` runs searches on modified copies of a query."""

    topology: Topology
    """The live nodes and their links."""
    card: ModelCard
    """The model to place. A node's stored files are usable only if they have this card's digest."""
    workload: Workload
    constraints: Constraints
    may_fetch: bool = False
    """Also use nodes that have to fetch the files from a peer first."""
    prefill_chunk_tokens: int = PREFILL_CHUNK_TOKENS
    """The prefill chunk size from the nodes' settings. Peak activation memory depends on it."""
    running: Placement | None = None
    """The loaded placement of this model. It is chosen again unless another one is better by more than `cost.HYSTERESIS`.
    Its memory must be free in `topology`."""
    engines: Engines = DEFAULT_ALONE
    """The engines that seats may use in one search. The planner sets this; callers use `Constraints.engine`."""
    snapshots: int = 0
    """Number of recurrent-state snapshots for which each stage reserves memory in one search. Set by the planner."""
    expert_slots: int = 0
    """Number of experts per layer that MLX seats must hold in memory in one search; 0 means all.

    The planner sets this.
    """

    @property
    def allowed_nodes(self) -> list[NodeCard]:
        """The nodes that the operator has not left out."""
        only, excluded = self.constraints.nodes, self.constraints.exclude
        return [
            node for node in self.topology.nodes if (not only or node.node_id in only) and node.node_id not in excluded
        ]

    def constrained(self, **changes: Any) -> PlanQuery:
        return replace(self, constraints=replace(self.constraints, **changes))

    def within_memory_limits(self) -> PlanQuery:
        """Return the query with each node's memory pools capped at `constraints.memory_limits`."""
        limits = dict(self.constraints.memory_limits)
        if not limits:
            return self

        def limited(node: NodeCard) -> NodeCard:
            return with_usable(node, lambda _, usable: min(usable, limits.get(node.node_id, usable)))

        return replace(self, topology=Topology.of(map(limited, self.topology.nodes), self.topology.links))

    def problem_on(self, nodes: Sequence[NodeCard]) -> Problem:
        """Build the search problem for this query on `nodes`, which must be sorted by id."""
        return Problem(
            self.topology,
            with_draft_window(self.card),
            self.workload,
            self.constraints,
            nodes,
            self.prefill_chunk_tokens,
            snapshots=self.snapshots,
            engines=self.engines,
            expert_slots=self.expert_slots,
        )
