"""Finds the changes to a mesh that would make a model faster, or make it fit, and describes their effect. Pure.

These searches use only the planner's best plan, and ignore the previous split and context headroom (`settling`). So the
results are candidates: the caller confirms each with a full preview, and reports that preview's figures.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from meshinfer.base.units import MIB, format_bytes, format_list, format_rate, format_seconds
from meshinfer.planning.capacity.pool_sizes import context_limit, with_pool
from meshinfer.planning.changes import Cable, Change, ClosedPrograms, FurtherLaptop, MoreMemory, with_changes
from meshinfer.planning.costs.cost import worth_moving
from meshinfer.planning.costs.measured import SPEED_UNMEASURED
from meshinfer.planning.model_card import with_scaled_weights
from meshinfer.planning.plan import Plan, Preview
from meshinfer.planning.planner import best_plan, plan_for
from meshinfer.planning.query import PlanQuery
from meshinfer.topology.arithmetic import Arithmetic
from meshinfer.topology.card import NodeCard

Changes = tuple[Change, ...]
OFFERABLE_SHARE = 0.8
"""Largest share of its RAM that a laptop is advised to offer. The OS needs the rest, and RAM is rarely upgradable."""
MOST_TRIED = 5
"""Maximum number of laptops to try with more memory, and of absent laptops to try adding. Each costs a search."""
WORKING_TOKENS = 32_768
"""The context at which advice aims: enough for a coding agent or a long document. Raising it advises more memory."""
_FOUR_BITS = 4.5
"""Bits per weight of a 4-bit file, with its scales."""
NEAR_BEST = 1.05
"""Users are advised to add the least memory that brings the request time within this factor of the best possible."""


def to_speed_up(
    queries: Sequence[PlanQuery], now: Plan, away: Sequence[FurtherLaptop]
) -> Iterator[tuple[float, Changes]]:
    """Yield the changes that promise a clearly faster plan than `now`, with their gains, the largest first.

    `queries` are the planner inputs that loading the model would try, in order. The first that fits is used.
    """
    topology = queries[0].topology

    def planned(*changes: Change) -> Plan | None:
        return next(filter(None, (_best(each, changes) for each in queries)), None)

    def gain_with(*changes: Change) -> float:
        return gain(now, then) if (then := planned(*changes)) else 0.0

    tried: list[Change] = [*away[:MOST_TRIED]]
    tried += (MoreMemory.on(topology, each.node_id, _reach(queries[0], each)) for each in _with_reach(queries[0]))
    found = [(gain_with(each), each) for each in tried]
    busy, closing = [each.node_id for each in queries[0].allowed_nodes if each.slowdown > 1], 1.0
    quiet = planned(ClosedPrograms.on(topology, busy)) if busy else None
    if quiet and (used := [each for each in busy if each in quiet.placement.node_ids]):
        closing = max(1.0, gain(now, quiet))
        found.append((closing, ClosedPrograms.on(topology, used)))
    # A new laptop is assumed idle, so advise buying one only if it clearly beats closing other programs.
    bought = FurtherLaptop.bought(topology, queries[0].card)
    if is_clear((buying := gain_with(bought)) / closing):
        found.append((buying, bought))
    wired = planned(Cable.between(topology, [*topology.by_id])) if topology.nodes[1:] else None
    if wired and wired.placement.node_ids[1:]:
        found.insert(0, (gain(now, wired), Cable.between(topology, wired.placement.node_ids)))
    for factor, change in sorted(found, key=lambda each: -each[0]):
        if not is_clear(factor):
            return
        if isinstance(change, MoreMemory):
            more = partial(MoreMemory.on, topology, change.node_id)
            sizes = _sizes(queries[0], change.more_bytes)
            least = bisect_left(sizes[:-1], True, key=lambda size: NEAR_BEST * gain_with(more(size)) >= factor)
            yield factor, (more(sizes[least]),)
        else:
            yield factor, (change,)


def to_fit(query: PlanQuery, away: Sequence[FurtherLaptop], *, has_context: bool = False) -> Iterator[Changes]:
    """Yield changes with which `query` fits, the smallest first: a laptop's return, more memory, a new laptop.

    Unless the user has chosen the context, the advised memory also holds `WORKING_TOKENS` if the laptops have that much.
    """
    topology, roomy = query.topology, query
    tokens = min(WORKING_TOKENS, context_limit(query.card))
    if not (has_context or query.card.embedder) and tokens > query.workload.pool_tokens:
        roomy = replace(query, workload=with_pool(query.workload, tokens, tokens))
    yield from ((each,) for each in away[:MOST_TRIED] if _best(query, (each,)))
    if more := _least_memory(roomy) or (roomy is not query and _least_memory(query)):
        yield more
    if len(away) > 1 and _best(query, together := tuple(away[:MOST_TRIED])):
        yield together

    def bought(size: int) -> Changes:
        return (FurtherLaptop.bought(topology, query.card, size),)

    alone = _best(roomy, bought(2**50))
    if alone and (size := _smallest(roomy, 2 * sum(each.need_bytes for each in alone.memory), bought)):
        yield bought(size)


def smaller_file(query: PlanQuery) -> str:
    """Advise a 4-bit file of a refused model that has more bits, if that would fit as things are. Otherwise empty."""
    card = query.card
    quantised = re.match(r"i?q(\d)", card.weight_kind)
    bits = (
        int(quantised[1]) + 0.5
        if quantised
        else {"float32": 32, "bfloat16": 16, "float16": 16}.get(card.weight_kind, 0)
    )
    if bits <= _FOUR_BITS or not _best(
        replace(query, card=(smaller := with_scaled_weights(card, _FOUR_BITS / bits))), ()
    ):
        return ""
    size = format_bytes(smaller.weight_bytes(0, card.layer_count, Arithmetic.FLOAT32_OVER_STORED))
    return f"A 4-bit file of this model, about {size}, would fit as things are. `meshinfer models search` finds one."


def _smallest(query: PlanQuery, most_bytes: int, changes: Callable[[int], Changes]) -> int:
    sizes = _sizes(query, most_bytes)
    if not (sizes and _best(query, changes(sizes[-1]))):
        return 0
    return sizes[bisect_left(sizes[:-1], True, key=lambda size: bool(_best(query, changes(size))))]


def _least_memory(query: PlanQuery) -> Changes:
    """The least memory that the present laptops must add for `query` to fit. Empty if they do not have it."""
    topology, nodes = query.topology, _with_reach(query)

    def spread(order: Sequence[NodeCard], size: int) -> Changes:
        """Spread `size` more bytes over `order`, filling each laptop first, so that few users must close programs."""
        if not (order and size > 0):
            return ()
        more_bytes = min(size, _reach(query, order[0]))
        return MoreMemory.on(topology, order[0].node_id, more_bytes), *spread(order[1:], size - more_bytes)

    # Layers are indivisible, so the memory needed depends on which laptop adds it. Try starting with each laptop.
    most_bytes, best = sum(_reach(query, each) for each in nodes), ()
    for first in nodes:
        order = [first, *(each for each in nodes if each is not first)]
        if size := _smallest(query, most_bytes, partial(spread, order)):
            most_bytes, best = size - 1, spread(order, size)
        elif not best:
            break
    return best


def _best(query: PlanQuery, changes: Sequence[Change]) -> Plan | None:
    query = replace(query, topology=with_changes(query.topology, changes), running=None)
    asked = query.constraints
    if query.card.embedder or query.workload.objective != "latency" or asked.strategy or asked.channel:
        return next(iter(plan_for(query).plans), None)
    return best_plan(query.within_memory_limits())


def _step(query: PlanQuery) -> int:
    """The unit of advised memory: a power of two near a hundredth of the weights, at most half a GiB."""
    return min(512 * MIB, max(MIB, 1 << (query.card.least_weight_bytes // 128).bit_length()))


def _sizes(query: PlanQuery, most_bytes: int) -> range:
    return range(_step(query), most_bytes + 1, _step(query))


def _reach(query: PlanQuery, node: NodeCard) -> int:
    """How much more memory a node could offer, if its programs were closed or its limit were raised."""
    most_bytes = int(OFFERABLE_SHARE * node.memory_total_bytes)
    if node.memory_ceiling_bytes > node.memory_usable_bytes:
        most_bytes = min(most_bytes, node.memory_ceiling_bytes)
    return max(0, most_bytes - node.memory_usable_bytes) // _step(query) * _step(query)


def _with_reach(query: PlanQuery) -> list[NodeCard]:
    nodes = (each for each in query.allowed_nodes if not each.takes_nothing and _reach(query, each))
    return sorted(nodes, key=lambda each: -_reach(query, each))[:MOST_TRIED]


def why_gain_is_unknown(plan: Plan) -> str:
    """What `plan` had to assume, for users; empty if all is measured.

    The assumed figures are very slow. With them, a cable's gain of 2.5 was predicted as 1.2.
    """
    assert plan.prediction is not None
    if any(hop.assumed.endswith("not measured yet") for hop in plan.prediction.hops):
        return "The links are not measured yet. Ask again in a minute."
    if any(stage.assumed == SPEED_UNMEASURED for stage in plan.prediction.stages):
        return "A laptop has not measured its speed yet. Ask again after a minute without requests."
    return ""


def gain(now: Plan, then: Plan) -> float:
    """The speedup of `then` over `now`. Times are per token, because a small KV pool shortens the assumed request."""

    def seconds(plan: Plan) -> float:
        assert plan.prediction is not None
        requests = plan.prediction.concurrency if plan.prediction.objective == "throughput" else 1
        return plan.objective_seconds / (requests * (plan.prediction.prompt_tokens + plan.prediction.output_tokens))

    return seconds(now) / seconds(then)


def is_clear(factor: float) -> bool:
    """Whether a predicted speedup `factor` exceeds the prediction error."""
    return worth_moving(factor, 1.0)


def effect(changes: Sequence[Change], before: Preview, after: Preview) -> str:
    """Describe how `changes` to the mesh would affect the model's speed, or whether it would fit."""
    given = f"With {format_list(each.text for each in changes)}"
    if not after.plans:
        return f"{given}, the model would {'' if before.plans else 'still '}not fit."
    then = after.plans[0]
    new, tokens = then.prediction, then.placement.pool_tokens
    assert new is not None
    rate, is_embedder = format_rate(new.tokens_per_second_alone), then.placement.embedder
    if not before.plans:
        figures = "" if is_embedder else f": about {rate} tokens/s, and a context of {tokens:,} tokens"
        return f"{given}, the model would fit{figures}."
    now = before.plans[0]
    if why := why_gain_is_unknown(now):
        return f"{given}, the gain cannot be predicted. {why}"
    old, factor = now.prediction, gain(now, then)
    assert old is not None
    verdict = f"{factor:.1f} times as fast" if is_clear(factor) or is_clear(1 / factor) else "about as fast"
    figures = (
        (rate, format_rate(old.tokens_per_second_alone), "{} instead of {} tokens/s"),
        (format_seconds(new.ttft_seconds), format_seconds(old.ttft_seconds), "a first token after {} instead of {}"),
        (f"{tokens:,}", f"{now.placement.pool_tokens:,}", "a context of {} instead of {} tokens"),
    )
    listed = ", ".join(text.format(one, other) for one, other, text in figures if one != other and not is_embedder)
    return f"{given}, a request would be {verdict}{listed and ': '}{listed}."
