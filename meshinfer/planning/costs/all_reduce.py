"""All-reduce for tensor parallelism: which nodes support which transport, and the time spent in the engine.

`cost.all_reduce_seconds` adds the time on the links.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence

from meshinfer.planning.costs.cost import SUM_SECONDS, sum_seconds_of
from meshinfer.planning.costs.measured import has_speeds
from meshinfer.topology.card import NodeCard
from meshinfer.topology.graph import quantise
from meshinfer.topology.placement import DIRECT, ChannelKind

RING_SECONDS = 6e-5
"""Time of an all-reduce between two ranks in MLX's ring on one machine, with cores to spare."""
TIGHT_RING_SECONDS = 4.5e-4
"""Time of an all-reduce in MLX's ring when each rank has only one core: 0.2 to 0.7 ms."""
CROWDED_RING_SECONDS = 1e-2
"""Time of an all-reduce in MLX's ring when a machine has more ranks than free cores.

On two cores it takes 6 ms with three ranks and 20 ms with four, because a waiting rank occupies a whole core.
"""


def can_add_up(node: NodeCard, channel: ChannelKind) -> bool:
    """Whether the node can take part in a tensor-parallel all-reduce over this transport."""
    return channel == DIRECT or channel in node.engine_channels


def machine_of(node: NodeCard) -> Hashable:
    """A key that is equal for nodes on the same machine: the set of host addresses that the node advertises."""
    return frozenset(address.rpartition(":")[0] for address in node.addresses) or node.node_id


def sum_seconds(nodes: Sequence[NodeCard], channel: ChannelKind) -> float:
    """Time of one all-reduce among these nodes, without the time on their links."""
    return _expected_seconds(nodes, channel) + group_delay_seconds(nodes)


def group_delay_seconds(nodes: Sequence[NodeCard]) -> float:
    """The longest delay per all-reduce that a tensor group of some or all of these nodes has shown."""
    members = {node.node_id for node in nodes}
    return max((each.seconds for node in nodes for each in node.group_delays if members >= {*each.nodes}), default=0.0)


def _expected_seconds(nodes: Sequence[NodeCard], channel: ChannelKind) -> float:
    """Engine time of one all-reduce. RDMA is unmeasured, so it uses the figures of MLX's ring."""
    if channel == DIRECT:
        return max(*map(_engine_seconds, nodes), *map(_python_seconds, nodes))
    ranks = Counter(map(machine_of, nodes))
    # Discount the cores that other programs use. `slowdown` is rarely exactly 1, so a tolerance of 0.5 keeps a single
    # core from rounding down to none.
    if any(ranks[machine_of(node)] > node.cpu_cores // max(1.0, node.slowdown - 0.5) for node in nodes):
        return CROWDED_RING_SECONDS
    if any(ranks[machine_of(node)] == node.cpu_cores for node in nodes):
        return TIGHT_RING_SECONDS
    return RING_SECONDS if nodes[0].main_device.is_cpu else max(map(_engine_seconds, nodes))


def _engine_seconds(node: NodeCard) -> float:
    """The engine's time for one all-reduce, as measured by the node, or a default if unmeasured.

    The measurement omits socket overhead, so the result is raised to at least `SUM_SECONDS`.
    """
    measured = max((each.speed.all_reduce_seconds for each in node.main_device.speeds), default=0.0)
    return (
        max(SUM_SECONDS, quantise(measured))
        if measured and has_speeds(node)
        else sum_seconds_of(node.main_device.is_cpu)
    )


def _python_seconds(node: NodeCard) -> float:
    """Python's overhead for an all-reduce over direct channels, estimated as one layer's graph building time."""
    return quantise(min((each.speed.graph_seconds for each in node.main_device.speeds), default=0.0))
