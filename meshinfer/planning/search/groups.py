"""Tensor groups worth considering: sets of nodes that could run one stage together, one rank each.

The ranks wait for each other twice per layer, so a group needs fast links: two equal ranks are slower than one of them
alone unless the one-way latency is below T / (4 L), for a step of time T over L layers (`cost.all_reduces_seconds`).

In a small mesh every set of nodes of a supported size is a candidate. In a larger one, each node forms a group with the
nodes to which it has the fastest links, and the group is kept if it is faster than the slowest of its nodes alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

from meshinfer.planning.costs.all_reduce import can_add_up, machine_of
from meshinfer.planning.problem import Problem
from meshinfer.planning.search.stage_hosts import StageHost
from meshinfer.topology.card import NodeCard

EVERY_GROUP_NODES = 6
"""With at most this many nodes, every possible tensor group is a candidate."""
MOST_GROUPS = 16
"""Maximum number of candidate tensor groups in a mesh of more than `EVERY_GROUP_NODES` nodes."""
MOST_NODES = 24
"""In a large mesh, only this many of the fastest nodes are considered for tensor groups."""


def groups(problem: Problem) -> list[StageHost]:
    """The candidate tensor groups, in an order that is the same on every node."""
    able = [index for index, node in enumerate(problem.nodes) if can_add_up(node, problem.channel)]
    degrees = [degree for degree in problem.card.tensor_degrees if degree <= len(able)]
    if len(able) <= EVERY_GROUP_NODES:
        sets = [members for degree in degrees for members in combinations(able, degree)]
        return [problem.group(members) for members in sets if _can_form_group(problem, members)]
    last = len(problem.bounds) - 1
    fastest = sorted(able, key=lambda index: (problem.host(index).run[last], index))[:MOST_NODES]
    found: dict[tuple[int, ...], StageHost] = {}
    for seed in fastest:
        nearest = sorted(
            (other for other in fastest if other != seed), key=lambda other: (_round_trip(problem, seed, other), other)
        )
        for degree in degrees:
            members = tuple(sorted((seed, *nearest[: degree - 1])))
            if len(members) == degree and members not in found and _can_form_group(problem, members):
                found[members] = problem.group(members)
    useful = [
        host for host in found.values() if host.run[last] < max(problem.host(index).run[last] for index in host.nodes)
    ]
    # If no tensor group beats its slowest node alone, keep the fastest group so that users can see its prediction.
    chosen = useful or sorted(found.values(), key=lambda host: (host.run[last], host.nodes))[:1]
    return sorted(chosen, key=lambda host: (host.run[last], host.nodes))[:MOST_GROUPS]


def _can_form_group(problem: Problem, members: Sequence[int]) -> bool:
    """Whether these nodes can all-reduce together, and are different machines.

    Agents on one machine share its processor, so a group of them would gain nothing. Such a group is allowed only if
    the user requests the strategy `tensor` or `hybrid`.
    """
    nodes = [problem.nodes[index] for index in members]
    machines = {machine_of(node) for node in nodes}
    return same_floats(nodes) and (len(machines) == len(nodes) or problem.strategy in {"tensor", "hybrid"})


def same_floats(nodes: Sequence[NodeCard]) -> bool:
    """Whether the activations of these nodes have the same type: an all-reduce cannot mix them."""
    return len({node.main_device.is_cpu for node in nodes}) == 1


def _round_trip(problem: Problem, one: int, other: int) -> float:
    there, back = problem.link(one, other).speed, problem.link(other, one).speed
    return there.latency_seconds + there.message_seconds + back.latency_seconds + back.message_seconds
