"""Searches which nodes, in which order, serve a typical request in the least time.

That time is J (`objective`). A *host* is a node or a tensor group. `fastest_cuts` and `rows` find the cuts of each
order: which layers each host gets. There are three searches:

- `by_moves`, local search for meshes of any size. It starts with a greedy pipeline from each host, and repeatedly
  applies the best move: remove, replace or insert a host, or rearrange a part of the order. Three costs of increasing
  accuracy rank the moves: a lower bound, an estimate (`cost_estimate`), and J with real cuts for the most promising
  ones. It runs in polynomial time, and its results are within a few per mille of the optimum.
- `all_worth_it`, which tries every order whose lower bound is below the best result so far. It is used in the smallest
  meshes when J has a bottleneck term (see below). The bounds of all 1,957 orders of six nodes take a few milliseconds,
  and few are low enough.
- `exactly`, dynamic programming for small meshes, which improves on the result of the moves. A *state* is (nodes used,
  first host, last host) and holds *rows*, each of which lists J by the layer position reached. A row is dropped if it
  is dominated: at every position, another row of the same state is at least as cheap. This is the algorithm of Held and
  Karp (1962) with a row instead of a number: 2ⁿ·n² states instead of n! orders. A full mesh of 12 nodes has 119 million
  directed cycles; none of them is enumerated. States that cannot beat the best result by 1/WORTH_IT are dropped too,
  based on the least cost of the remaining blocks on the fastest remaining hosts.

If a prompt has several chunks, each further chunk adds the time of the slowest stage or transfer (the bottleneck) to J.
`by_moves` includes this term in its estimates, but `exactly` does not. Instead, the caller of `exactly` sets a *cap* on
the chunk time, and repeats the search with lower caps while J can still improve.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise, permutations
from operator import lt, sub

from meshinfer.planning.search.cost_estimate import CostEstimator
from meshinfer.planning.search.fastest_cuts import Cuts, cuts_near
from meshinfer.planning.search.rows import IMPOSSIBLE, Row, first_row, grow, joined, last_row
from meshinfer.planning.search.stage_hosts import StageHost

STARTS = 4
"""Number of greedy pipelines from which the local search starts. Twice as many take twice as long."""
GREEDY_LEVELS = (2, 4, 8)
"""Pipeline lengths for which the greedy search builds balanced starting points, by capping each stage's chunk time.

For each count n, the cap is the chunk time per stage if the n fastest hosts shared the model in perfect balance. The
caps apply only if the slowest stage limits the objective, as it does with long prompts or parallel requests.
"""
LEVEL_HEADS = 8
"""Number of fastest hosts that are tried as the first stage of greedy pipelines with a capped chunk time."""
LEAST_MOVES, MOST_MOVES, CUT_BLOCKS = 3, 20, 40_000
"""Limits on how many moves are evaluated with a full layer split in each round of the local search.

The number is CUT_BLOCKS / (stages × blocks × hosts), clamped to LEAST_MOVES and MOST_MOVES. Larger problems get fewer
moves, because cuts take time in proportion to stages × blocks, and estimates in proportion to the hosts.
"""
ENOUGH = 1.003
"""The search for a layer split stops once its cost is within this factor of the estimated optimum.

Real splits rarely reach the estimate, which treats layers as divisible.
"""
MOST_ROUNDS = 40
"""Maximum number of improving moves that the local search applies to one starting pipeline."""
WORTH_IT = 500
"""The exact search ignores improvements smaller than 1/`WORTH_IT` of the best cost.

That is well within the planner's guarantee of 1 % from the optimum.
"""
REORDERED_STAGES = 24
"""The local search does not reorder pipelines with more stages than this, because there would be too many moves."""


@dataclass(frozen=True, slots=True)
class Order:
    """A pipeline order of nodes or tensor groups, with its layer split."""

    hosts: tuple[int, ...]
    """Indices of the nodes or tensor groups, from the first stage to the last."""
    cuts: Cuts

    @property
    def cost(self) -> int:
        return self.cuts.cost


class OrderSearch:
    """Searches for the fastest pipeline order of *hosts* (nodes or tensor groups), which are identified by index.

    Args:
        hosts: the nodes and tensor groups. Groups may share nodes, but a pipeline uses each node once.
        hop: cost of a hop between two hosts, in the objective J. IMPOSSIBLE if it must not be used.
        back: J of returning the tokens from the last host to the first.
        starts: number of greedy pipelines from which the local search starts.
        transfer: transmission time of a prefill chunk from one host to another. Needed if `further_chunks` is not 0.
        further_chunks: the bottleneck's weight k in J. 0 for the exact search, whose caller caps the bottleneck time instead.
        required: bit set of nodes that every candidate must use.
        least_stages: minimum number of stages of a candidate.
        one_of: every candidate uses at least one of these hosts. Empty: no such condition.
        to_beat: for the exact search: J of the best known candidate. It may fall while the search runs.
        on_better: for the exact search: called for each order that is better.
    """

    def __init__(
        self,
        hosts: Sequence[StageHost],
        hop: Callable[[int, int], int],
        back: Callable[[int, int], int],
        *,
        starts: int = STARTS,
        transfer: Callable[[int, int], int] = lambda _one, _other: 0,
        further_chunks: int = 0,
        required: int = 0,
        least_stages: int = 1,
        one_of: frozenset[int] = frozenset(),
        to_beat: Callable[[], int] = lambda: IMPOSSIBLE,
        on_better: Callable[[tuple[int, ...]], None] = lambda _order: None,
    ) -> None:
        self._hosts = hosts
        self._hop = hop if isinstance(hop, PairPrices) else PairPrices(hop)
        self._back = back if isinstance(back, PairPrices) else PairPrices(back)
        self._starts = starts
        self._transfer = transfer if isinstance(transfer, PairPrices) else PairPrices(transfer)
        self._further_chunks = further_chunks
        self._required = required
        self._least_stages = least_stages
        self._one_of = one_of
        self._to_beat = to_beat
        self._on_better = on_better
        self._last = len(hosts[0].run) - 1 if hosts else 0
        self._estimator = CostEstimator(hosts, further_chunks)
        self._accepts_every_order = not required and not one_of and least_stages == 1
        """Whether no constraint restricts the candidates, so that every order qualifies."""
        self._found: dict[int, Order] = {}
        """The best order evaluated so far for each set of nodes, keyed by the nodes' bit set."""
        self._known_cuts: dict[tuple[int, ...], Cuts | None] = {}

    @property
    def found(self) -> list[Order]:
        """The best order evaluated so far for each set of nodes, cheapest first."""
        return sorted(self._found.values(), key=lambda order: (order.cost, order.hosts))

    def least_cost(self, order: tuple[int, ...]) -> int:
        """The request time (objective J) of `order` with its best layer split. IMPOSSIBLE if no split fits."""
        if order not in self._known_cuts:
            self._known_cuts[order] = cuts = self._cuts(order)
            if cuts is not None:
                self._offer(order, cuts)
        cuts = self._known_cuts[order]
        return cuts.cost if cuts is not None else IMPOSSIBLE

    def _cuts(self, order: tuple[int, ...]) -> Cuts | None:
        hops = self.hops(order)
        if hops >= IMPOSSIBLE:
            return None
        stages = [self._hosts[index] for index in order]
        level = self._estimator.best(_mask(order), order).level if self._further_chunks else 0.0
        enough = self._estimate(order) * ENOUGH if self._further_chunks else 0.0
        return cuts_near(stages, hops, self.slowest_transfer(order), self._further_chunks, level, enough)

    def hops(self, order: tuple[int, ...]) -> int:
        """The total cost of all hops, including the return to the first stage. IMPOSSIBLE if a hop is forbidden."""
        if len(order) == 1:
            return 0
        return min(IMPOSSIBLE, sum(map(self._hop.__getitem__, pairwise(order))) + self._back[order[-1], order[0]])

    def slowest_transfer(self, order: tuple[int, ...]) -> int:
        """Longest transmission time of a prefill chunk. 0 if the objective has no bottleneck term."""
        return max(map(self._transfer.__getitem__, pairwise(order))) if self._further_chunks and len(order) > 1 else 0

    def _offer(self, order: tuple[int, ...], cuts: Cuts) -> None:
        if self._is_candidate(order):
            members = sum(self._hosts[index].members for index in order)
            rival = self._found.get(members)
            if rival is None or (cuts.cost, order) < (rival.cost, rival.hosts):
                self._found[members] = Order(order, cuts)

    def _is_candidate(self, order: Sequence[int]) -> bool:
        if self._accepts_every_order:
            return True
        members = sum(self._hosts[index].members for index in order)
        return (
            not self._required & ~members
            and len(order) >= self._least_stages
            and (not self._one_of or not self._one_of.isdisjoint(order))
        )

    # --- by moves -------------------------------------------------------------------------------

    def by_moves(self, near: tuple[int, ...] = ()) -> None:
        """Run the local search, starting from single hosts and greedy pipelines.

        If `near` gives an order that is close to the optimum, the search starts only from that order.
        """
        for index in range(len(self._hosts)):
            self.least_cost((index,))
        if near:
            self._improve(near)
            return
        count = self._starts
        greedy = [order for index in range(len(self._hosts)) if (order := self._greedy(index, IMPOSSIBLE))]
        for level in self._levels():
            greedy += [
                order for index in self._estimator.by_rate[:LEVEL_HEADS] if (order := self._greedy(index, level))
            ]
        greedy = sorted(dict.fromkeys(greedy), key=lambda order: (self._estimate(order), order))[: 2 * count]
        greedy = sorted(greedy, key=lambda order: (self.least_cost(order), order))[:count]
        found = self.found
        single = [each.hosts for each in found if len(each.hosts) == 1][:1]
        if self._further_chunks and found and len(found[0].hosts) > 1:
            # When prefill chunks overlap across stages, good pipelines are long and resemble the greedy ones. So do not
            # start the local search from a single stage.
            single = []
        for start in dict.fromkeys((*greedy, *single)):
            self._improve(start)

    def _levels(self) -> list[float]:
        """The caps on a stage's prefill chunk time for the greedy pipelines, one for each of `GREEDY_LEVELS`."""
        paces = sorted(self._estimator.paces) if self._further_chunks else []
        return [self._last / sum(1 / each for each in paces[:count]) for count in GREEDY_LEVELS if paces]

    def _greedy(self, first: int, level: float) -> tuple[int, ...]:
        """The pipeline that starts with `first` and always appends the host with the lowest cost per block.

        No stage takes longer than `level` for a prefill chunk. Empty if the model does not fit.
        """
        fill, last = self._estimator, self._last
        rates, paces = fill.rates, fill.paces
        order, members, used = [first], self._hosts[first].members, 1 << first
        most = [last if level >= IMPOSSIBLE else max(1, int(level / pace)) for pace in paces]
        reach = min(self._hosts[first].latest[0], most[first])
        while reach < last or not self._is_candidate(order):
            # If all layers are placed but the constraints require another stage, leave it the last layer block.
            reach = min(reach, last - 1)
            best: tuple[float, int] | None = None
            for index, host in enumerate(self._hosts):
                blocks = min(host.latest[reach] - reach, most[index])
                if blocks > 0 and not used >> index & 1 and not members & host.members:
                    each = (self._hop[order[-1], index] + host.once) / blocks + rates[index]
                    if not self._accepts_every_order and (host.members & self._required or index in self._one_of):
                        each /= 1e6  # prefer the hosts that the constraints require
                    if best is None or (each, index) < best:
                        best = each, index
            if best is None:
                return ()
            order.append(best[1])
            members |= self._hosts[best[1]].members
            used |= 1 << best[1]
            reach = max(reach + 1, min(self._hosts[best[1]].latest[reach], reach + most[best[1]]))
        return tuple(order)

    def _estimate(self, order: tuple[int, ...]) -> float:
        """Estimate the request time (objective J) of `order`, as if all layers were equal and divisible."""
        filled = self._estimator.best(_mask(order), order)
        cost, slowest = filled.cost, self.slowest_transfer(order)
        if slowest > filled.level and cost < IMPOSSIBLE:
            cost = self._estimator.at(order, slowest)
        return min(float(IMPOSSIBLE), cost + self.hops(order) + self._hosts[order[-1]].last_once)

    def _bound(self, order: tuple[int, ...]) -> float:
        """A cheap lower bound on the request time that `_estimate` returns for `order`."""
        bound = self._estimator.bound(_mask(order), order)
        return min(float(IMPOSSIBLE), bound + self.hops(order) + self._hosts[order[-1]].last_once)

    def _improve(self, order: tuple[int, ...]) -> None:
        """Apply the best move to `order` as long as it lowers the objective J."""
        cost = self.least_cost(order)
        for _ in range(MOST_ROUNDS):
            best = cost, order
            for estimate, moved in self._promising(order, cost):
                if estimate >= best[0]:
                    break
                best = min(best, (self.least_cost(moved), moved))
            if best[0] >= cost:
                return
            cost, order = best

    def _promising(self, order: tuple[int, ...], cost: int) -> list[tuple[float, tuple[int, ...]]]:
        """The most promising orders that are one move from `order` and may beat `cost`, with their estimates."""
        count = max(LEAST_MOVES, min(MOST_MOVES, CUT_BLOCKS // (len(order) * self._last * len(self._hosts))))
        best: list[tuple[float, tuple[int, ...]]] = []
        bounds = sorted(
            (bound, moved) for moved in set(self._moves(order)) if (bound := self._bound(moved)) < min(cost, IMPOSSIBLE)
        )
        for bound, moved in bounds:
            if len(best) == count and bound > best[-1][0]:
                break
            estimate = self._estimate(moved)
            if estimate < IMPOSSIBLE:
                best = sorted([*best, (estimate, moved)])[:count]
        return best

    def _moves(self, order: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        """Yield the orders that result from removing, inserting or replacing one host, or from reordering a section."""
        stages = len(order)
        members = sum(self._hosts[index].members for index in order)
        if stages > 1:
            for place in range(stages):
                shorter = (*order[:place], *order[place + 1 :])
                if self._is_candidate(shorter):
                    yield shorter
        for other, host in enumerate(self._hosts):
            if not members & host.members:
                yield self._with(order, other)
            for place, index in enumerate(order):
                # The replacement may share nodes with the host that it replaces, but with no other stage.
                if other != index and not (members & ~self._hosts[index].members) & host.members:
                    moved = (*order[:place], other, *order[place + 1 :])
                    if self._is_candidate(moved):
                        yield moved
        if stages <= REORDERED_STAGES:
            for start in range(stages):
                for end in range(start + 2, stages + 1):
                    yield (*order[:start], *reversed(order[start:end]), *order[end:])
                    # Rotate `order[start:end]` by one host in either direction.
                    yield (*order[:start], *order[start + 1 : end], order[start], *order[end:])
                    yield (*order[:start], order[end - 1], *order[start : end - 1], *order[end:])

    def _with(self, order: tuple[int, ...], other: int) -> tuple[int, ...]:
        """`order` with `other` inserted where it adds the least hop cost."""
        hop, back, last = self._hop, self._back, len(order)
        into = [hop[index, other] for index in order]
        out_of = [hop[other, index] for index in order]
        first, final = order[0], order[-1]
        replaced = back[final, first] if last > 1 else 0
        added = [(out_of[0] + back[final, other] - replaced, 0), (into[-1] + back[other, first] - replaced, last)]
        added += [
            (into[place - 1] + out_of[place] - hop[order[place - 1], order[place]], place) for place in range(1, last)
        ]
        _, place = min(added)
        return (*order[:place], other, *order[place:])

    # --- exhaustive search ----------------------------------------------------------------------

    def all_worth_it(self) -> Iterator[tuple[int, ...]]:
        """Yield every order whose estimated cost beats the best result by 1/WORTH_IT, most promising first.

        All permutations are enumerated, so this suits only a few hosts. If all blocks are equal, the estimate is a
        lower bound on the objective J, so no better order is missed.
        """
        indices = range(len(self._hosts))
        orders = (order for size in range(1, len(indices) + 1) for order in permutations(indices, size))
        possible = (order for order in orders if self._is_candidate(order) and self._uses_nodes_once(order))
        bounds = sorted((self._bound(order), order) for order in possible)
        for bound, order in bounds:
            if bound >= self._limit():
                return
            if self._estimate(order) < self._limit():
                yield order

    def _uses_nodes_once(self, order: Sequence[int]) -> bool:
        nodes = [node for index in order for node in self._hosts[index].nodes]
        return len(set(nodes)) == len(nodes)

    # --- exactly --------------------------------------------------------------------------------

    def exactly(self) -> None:
        """Run the exact search, calling `on_better` for orders that beat the best cost by 1/WORTH_IT.

        It suits only small meshes, because n hosts may need 2ⁿ·n² dynamic programming states.
        """
        hosts, indices = self._hosts, range(len(self._hosts))
        least_hop = min((self._hop[a, b] for a in indices for b in indices if a != b), default=0)
        least_back = min((self._back[a, b] for a in indices for b in indices if a != b), default=0)
        least_once = min(host.once for host in hosts) + least_hop
        ends = [last_row(host) for host in hosts]
        rests: dict[int, Row] = {}
        states: dict[tuple[int, int, int], list[tuple[Row, tuple[int, ...]]]] = {}
        for index, host in enumerate(hosts):
            states[host.members, index, index] = [(first_row(host), (index,))]
        while states:
            following: dict[tuple[int, int, int], list[tuple[Row, tuple[int, ...]]]] = {}
            floors: dict[tuple[int, int, int], Row] = {}
            for (members, first, last), rows in states.items():
                if members not in rests:
                    rests[members] = self._least_rest(members, least_once, least_back)
                rest = rests[members]
                for row, order in rows:
                    limit = self._limit()
                    open_row = [
                        cost if cost + least < limit else IMPOSSIBLE for cost, least in zip(row, rest, strict=True)
                    ]
                    if min(open_row) >= IMPOSSIBLE:
                        continue
                    for index in indices:
                        host = hosts[index]
                        if members & host.members or (hop := self._hop[last, index]) >= IMPOSSIBLE:
                            continue
                        longer = (*order, index)
                        hop_row = [cost + hop if cost < IMPOSSIBLE else IMPOSSIBLE for cost in open_row]
                        closed = joined(hop_row, ends[index]) + self._back[index, first]
                        if closed < limit and self._is_candidate(longer):
                            self._on_better(longer)
                        grown = grow(hop_row, host)
                        key = (members | host.members, first, index)
                        floor = floors.get(key)
                        if floor is None:
                            floors[key], following[key] = grown, [(grown, longer)]
                        elif any(map(lt, grown, floor, strict=False)):
                            floors[key] = list(map(min, grown, floor, strict=False))
                            following[key].append((grown, longer))
            states = following

    def _limit(self) -> int:
        """The cost that a pipeline order must stay below to count as better than the best one so far."""
        best = self._to_beat()
        return best - best // WORTH_IT

    @cached_property
    def _cheapest_blocks(self) -> list[int]:
        """For each host, the cost of its cheapest layer block, excluding the model's last block."""
        return [
            min(map(sub, host.run[1:-1], host.run, strict=False), default=_last_block(host)) for host in self._hosts
        ]

    def _least_rest(self, members: int, least_once: int, least_back: int) -> Row:
        """For each split position, a lower bound on the cost of the remaining layers on nodes outside `members`.

        The bound is IMPOSSIBLE where those layers do not fit.
        """
        free = [index for index in self._estimator.by_rate if not members & self._hosts[index].members]
        # Tensor groups may share nodes, whose memory is then counted twice. The result is still a lower bound.
        blocks = [IMPOSSIBLE] * (self._last + 1)
        blocks[0] = 0
        filled = total = 0
        # The model's last layer block may be cheaper than all others. Subtract that saving once, so that the result
        # stays a lower bound.
        cheapest = self._cheapest_blocks
        least_back -= max([0, *(cheapest[index] - _last_block(self._hosts[index]) for index in free)])
        for rate, index in sorted((cheapest[index], index) for index in free):
            for _ in range(min(self._estimator.max_blocks[index], self._last - filled)):
                filled, total = filled + 1, total + rate
                blocks[filled] = total
        largest = list(accumulate(sorted((self._estimator.max_blocks[index] for index in free), reverse=True)))
        stages = 1
        row = [IMPOSSIBLE] * (self._last + 1)
        for count in range(1, self._last + 1):
            while stages <= len(largest) and largest[stages - 1] < count:
                stages += 1
            if stages > len(largest):
                break
            row[self._last - count] = min(IMPOSSIBLE, blocks[count] + stages * least_once + least_back)
        return row


def _last_block(host: StageHost) -> int:
    return host.run[-1] - host.run[-2]


def _mask(order: Sequence[int]) -> int:
    mask = 0
    for index in order:
        mask |= 1 << index
    return mask


class PairPrices(dict[tuple[int, int], int]):
    """Caches a cost function over pairs of host indices. Searches look up a few thousand pairs a million times."""

    def __init__(self, price: Callable[[int, int], int]) -> None:
        super().__init__()
        self._price = price

    def __missing__(self, pair: tuple[int, int]) -> int:
        self[pair] = price = self._price(*pair)
        return price

    def __call__(self, one: int, other: int) -> int:
        return self[one, other]
