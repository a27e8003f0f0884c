"""Finds the placements with the lowest request time (objective J): pipelines, tensor groups, and hybrids of both.

    pools of nodes ─► local search over orders (`orders`) ─► exact search in small meshes ─► ranking
                           └─ cuts of each order (`fastest_cuts`) ─┘

Up to POOL nodes are searched together. A larger mesh is searched in several pools of nodes. Each pool is a
neighbourhood: a promising node for the first stage, plus the nodes to which it has measured links. The best nodes that
hold the whole model alone are in every pool. So the time for a plan hardly grows with the mesh.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, permutations

from meshinfer.planning.problem import Problem
from meshinfer.planning.search.fastest_cuts import Cuts, quickest_cuts
from meshinfer.planning.search.orders import STARTS, OrderSearch, PairPrices
from meshinfer.planning.search.rows import IMPOSSIBLE, alone
from meshinfer.planning.search.stage_hosts import StageHost

EXACT_NODES = 7
"""Maximum number of nodes for which the exact search runs.

With 80 layers it takes up to 0.1 s, and each further node triples that.
"""
EXACT_CHUNKED_WORK = 240
"""Largest problem, in candidate hosts × layer blocks, for which the exact search runs if prompts have several chunks.

Such prompts make the search repeat for a dozen caps on the bottleneck time, which takes 0.5 s.
"""
EVERY_ORDER_HOSTS = 6
"""Up to this many nodes or tensor groups, all orders are enumerated if the exact search would take too long."""
EXACT_GROUP_NODES = 5
"""Maximum number of nodes for the exact search with tensor groups.

It is lower than `EXACT_NODES`, because the possible groups give the search up to six candidates per node.
"""
POOL = 40
"""Number of nodes that are searched together. A larger mesh is searched by neighbourhoods."""
POOLS = 3
"""Number of neighbourhoods that are searched in a large mesh.

Several are needed, since the estimate that ranks them may be wrong.
"""
EXACT_CAP_FACTOR = 0.9
"""Each round of the exact search multiplies its cap on the slowest stage's chunk time by this factor."""
CUT_ORDERS = 12
"""Number of node orders that are kept from the local search. Users are shown fewer plans than this."""
FINELY_CUT = 2
"""Number of best node orders whose layer split is fully optimised when the slowest stage's time matters.

The other orders get a near-optimal split.
"""


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A candidate placement: its stages in pipeline order, and the layer split between them."""

    stages: tuple[StageHost, ...]
    cuts: Cuts

    @property
    def members(self) -> int:
        return sum(stage.members for stage in self.stages)

    @property
    def key(self) -> tuple[int, tuple[tuple[int, ...], ...]]:
        """Sort key: cost, then nodes, so that the order is total."""
        return self.cuts.cost, tuple(stage.nodes for stage in self.stages)


def quickest(problem: Problem) -> list[Pipeline]:
    """Search for the fastest pipelines, and return the best order of each set of nodes, fastest first."""
    best: dict[int, Pipeline] = {}
    for pool in pools(problem):
        hosts = [host for index in pool for host in problem.hosts(index)]
        for pipeline in _search(problem, hosts, is_exact=_is_small(len(pool), len(hosts))):
            _keep(best, pipeline)
    return _best_first(best.values())


def quickest_near(problem: Problem, orders: Sequence[tuple[int, ...]], *, may_be_exact: bool = True) -> list[Pipeline]:
    """Find the best pipelines by local search, starting from `orders[0]`.

    `orders` are the best node orders under a related objective. In a large mesh, only their nodes take part.
    """
    indices: Sequence[int] = range(len(problem.nodes))
    if len(indices) > POOL:
        indices = sorted({index for order in orders for index in order})
    hosts = [host for index in indices for host in problem.hosts(index)]
    start = tuple(hosts.index(problem.host(index)) for index in orders[0])
    is_exact = may_be_exact and _is_small(len(indices), len(hosts))
    return _best_first(_search(problem, hosts, is_exact=is_exact, near=start))


def _is_small(nodes: int, hosts: int) -> bool:
    """Whether the problem is small enough for the exact search.

    llama.cpp nodes with several cost tables (`seat_choice`) slow the search as much as tensor groups do.
    """
    return nodes <= (EXACT_NODES if hosts == nodes else EXACT_GROUP_NODES)


def quickest_with_groups(
    problem: Problem, groups: Sequence[StageHost], singles: Sequence[StageHost], least_stages: int
) -> list[Pipeline]:
    """The fastest placements in which at least one stage is one of the tensor `groups`, best first."""
    if least_stages > 1:
        hosts, exact = [*groups, *singles], len(problem.nodes) <= EXACT_GROUP_NODES
        return _best_first(_search(problem, hosts, is_exact=exact, least_stages=least_stages, groups=len(groups)))
    allowed = (group for group in groups if not problem.required & ~group.members)
    k = problem.terms.bottleneck_weight
    return _best_first(Pipeline((group,), cuts) for group in allowed if (cuts := quickest_cuts([group], 0, 0, k)))


def _best_first(pipelines: Iterable[Pipeline]) -> list[Pipeline]:
    return sorted(pipelines, key=lambda pipeline: pipeline.key)


def _keep(best: dict[int, Pipeline], pipeline: Pipeline) -> None:
    """Store `pipeline` in `best`, unless `best` already holds a better pipeline on the same set of nodes."""
    rival = best.get(pipeline.members)
    if rival is None or pipeline.key < rival.key:
        best[pipeline.members] = pipeline


def _search(
    problem: Problem,
    hosts: Sequence[StageHost],
    *,
    is_exact: bool,
    least_stages: int = 1,
    groups: int = 0,
    near: tuple[int, ...] = (),
) -> Iterable[Pipeline]:
    """Search the orders of `hosts`, and return the best pipeline found for each set of nodes.

    The first `groups` hosts are tensor groups; if there are any, each pipeline must use one. If `near` gives an order
    close to the optimum, the local search starts only from it.
    """
    if sum(host.most_blocks for host in hosts) < len(problem.bounds) - 1:
        return ()  # Even together, the hosts cannot hold the model.
    best: dict[int, Pipeline] = {}
    k = problem.terms.bottleneck_weight
    hop, transfer, back = (_prices(hosts, each) for each in (problem.hop, problem.transfer, problem.back))

    def offer(order: tuple[int, ...], cuts: Cuts) -> None:
        _keep(best, Pipeline(tuple(hosts[index] for index in order), cuts))

    def cut(order: tuple[int, ...]) -> None:
        """Compute the best cuts of `order`, and record the pipeline as a candidate."""
        stages = [hosts[index] for index in order]
        if cuts := quickest_cuts(stages, orders.hops(order), orders.slowest_transfer(order), k, rival=least() + 1):
            offer(order, cuts)

    def least() -> int:
        return min((pipeline.cuts.cost for pipeline in best.values()), default=IMPOSSIBLE)

    search = partial(OrderSearch, required=problem.required, least_stages=least_stages, one_of=frozenset(range(groups)))
    # Use fewer starts if the objective has a bottleneck term: pipelines are then longer and each start is slower, but
    # most starts reach the same result. Tensor groups also slow the search, with up to six times as many hosts.
    starts = STARTS // 2 if k or groups else STARTS
    orders = search(hosts, hop, back, starts=starts, transfer=transfer, further_chunks=k, to_beat=least)
    orders.by_moves(near)
    for place, order in enumerate(orders.found[:CUT_ORDERS]):
        offer(order.hosts, order.cuts)
        if k and place < FINELY_CUT:
            cut(order.hosts)
    if not is_exact:
        return best.values()
    if k and len(hosts) * len(problem.bounds) > EXACT_CHUNKED_WORK:
        if len(hosts) <= EVERY_ORDER_HOSTS:
            for order in orders.all_worth_it():
                cut(order)
        return best.values()

    if not k:
        search(hosts, hop, back, to_beat=least, on_better=cut).exactly()
        return best.values()

    def exactly(cap: int, least_bottleneck: int) -> None:
        def allowed_hop(one: int, other: int) -> int:
            return hop(one, other) if transfer(one, other) <= cap else IMPOSSIBLE

        capped = [host.capped(cap) for host in hosts]
        search(capped, allowed_hop, back, to_beat=lambda: least() - k * least_bottleneck, on_better=cut).exactly()

    cap = max(host.chunk_cost(0, len(host.run) - 1) for host in hosts)
    # On slow links a transfer may take longer than any stage, so also try such transfer times as bottleneck caps.
    transfers = {transfer(*pair) for pair in permutations(range(len(hosts)), 2)}
    for slowest in sorted(each for each in transfers if cap < each < IMPOSSIBLE):
        if least() > k * slowest:
            exactly(slowest, slowest)
    smallest = min(host.chunk_once for host in hosts) + 1
    while cap > smallest:
        # The next round covers pipelines whose slowest stage is faster than `following`. So this round can take
        # `following` as a lower bound on that stage's time.
        following = int(cap * EXACT_CAP_FACTOR)
        if least() > k * following:
            exactly(cap, following)
        cap = following
    return best.values()


def _prices(hosts: Sequence[StageHost], price: Callable[[StageHost, StageHost], int]) -> PairPrices:
    """Wrap `price` in a cache keyed by pairs of host indices. Hosts that share a node cost IMPOSSIBLE."""
    return PairPrices(
        lambda one, other: IMPOSSIBLE if hosts[one].members & hosts[other].members else price(hosts[one], hosts[other])
    )


# --- large meshes -------------------------------------------------------------------------------


def pools(problem: Problem) -> list[list[int]]:
    """Sets of nodes to search together, each ascending by index: all nodes, or the most promising neighbourhoods."""
    count = len(problem.nodes)
    if count <= POOL:
        return [list(range(count))]
    last = len(problem.bounds) - 1
    hosts = [problem.host(index) for index in range(count)]
    blocks = [host.most_blocks for host in hosts]
    rates = [host.run[-1] // last for host in hosts]
    per_message = problem.terms.steps * 10**12
    neighbours: list[list[tuple[float, int]]] = [[] for _ in range(count)]
    for link in problem.topology.links:
        source, target = problem.index_of.get(link.source), problem.index_of.get(link.target)
        if source is not None and target is not None and blocks[target]:
            # Rank neighbours by cost per layer block, including a share of the stage's overhead and of the hop.
            once = hosts[target].once + per_message * link.rtt_seconds / 2
            neighbours[source].append((rates[target] + once / blocks[target], target))
    size = max(POOL, 2 * _fewest(blocks, last))
    ranked: list[tuple[float, int]] = []
    for index in range(count):
        neighbours[index].sort()
        remaining, total = last - blocks[index], float(min(blocks[index], last) * rates[index] + hosts[index].once)
        for cost_per_block, other in neighbours[index]:
            if remaining <= 0:
                break
            total += min(remaining, blocks[other]) * cost_per_block
            remaining -= blocks[other]
        if remaining <= 0:
            ranked.append((total, index))
    ranked.sort()
    required = [index for index in range(count) if problem.required >> index & 1]
    singles = sorted((cost, index) for index in range(count) if (cost := alone(hosts[index])) < IMPOSSIBLE)
    found: list[list[int]] = []
    covered: set[int] = set()
    for _, first in ranked:
        if first in covered:
            continue
        pool = list(dict.fromkeys((*required, first, *(other for _, other in neighbours[first][: size - 1]))))
        covered.update(pool)
        found.append(sorted({*pool, *(index for _, index in singles[:2])}))
        if len(found) == POOLS:
            break
    if not found:
        # No group of nodes with measured links holds the model. Take the largest nodes, and estimate their links.
        largest = sorted(range(count), key=lambda index: (-blocks[index], rates[index], index))
        found.append(sorted({*required, *largest[:size]}))
    return found


def _fewest(blocks: Sequence[int], needed: int) -> int:
    """Lower bound on the number of nodes that hold `needed` layer blocks, given each node's capacity in `blocks`."""
    return min(len(blocks), bisect_left(list(accumulate(sorted(blocks, reverse=True))), needed) + 1)
