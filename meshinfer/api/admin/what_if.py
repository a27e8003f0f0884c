"""The what-if of a preview: the changes that a user assumes, and the one that is advised.

Both get their figures from a whole preview, as the plan after a real change does. So they predict that plan.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import trio

from meshinfer.api.admin.plan_schemas import WhatIfAnswer
from meshinfer.api.backend import Backend
from meshinfer.api.http.validation import as_parameter
from meshinfer.base.errors import BadInput
from meshinfer.base.ids import NodeId, nodes_named
from meshinfer.base.units import MIB, parse_bytes
from meshinfer.placement.fallback_steps import preview_first
from meshinfer.planning.changes import Cable, Change, ClosedPrograms, FurtherLaptop, MoreMemory, with_changes
from meshinfer.planning.model_card import ModelCard
from meshinfer.planning.plan import Preview
from meshinfer.planning.reports import advice
from meshinfer.planning.reports.advice import Changes
from meshinfer.topology.graph import Topology
from meshinfer.wire.messages import Place

MOST_CHANGES = 16
MOST_CONFIRMED = 3
"""How many candidates for the advice get a whole preview. Usually the first one holds."""
_FORMS = "cable, cable=NODE,NODE, memory=NODE+SIZE, idle=NODE, laptop=SIZE, or laptop=NODE for one that is away"


class ChangedPreview(NamedTuple):
    """What a load would choose on the mesh with `changes`."""

    changes: Changes
    place: Place
    preview: Preview


class WhatIf:
    """Previews one load, whose requests are `places`, on the mesh as it could be."""

    def __init__(self, backend: Backend, places: Sequence[Place]) -> None:
        self._backend, self._places = backend, places

    async def outcome(self, changes: Changes = ()) -> ChangedPreview:
        return ChangedPreview(
            changes, *await preview_first(self._places, partial(self._backend.previews, assumed=changes))
        )

    async def parse(self, specs: Sequence[str]) -> Changes:
        """Parse the values of `assume`. Laptops come first, so that the other changes can name them."""
        card, changes = await self._backend.card_for_plan(self._places[0].model_id), list[Change]()
        with as_parameter("assume"):
            if len(specs) > MOST_CHANGES:
                raise BadInput(f"{len(specs)} changes are assumed", expected=f"at most {MOST_CHANGES}")
            for spec in sorted(specs, key=lambda each: not each.startswith("laptop")):
                topology = with_changes(self._backend.topology(), changes)
                changes.append(_parse(spec, topology, card, self._away(changes)))
        return tuple(changes)

    def _away(self, changes: Sequence[Change]) -> list[FurtherLaptop]:
        # A laptop that has just fallen silent is absent, but plans still give it layers.
        here = {
            each.node_id for each in with_changes(self._backend.topology(), changes).nodes if not each.takes_nothing
        }
        return [each for each in self._backend.absent_laptops() if each.card.node_id not in here]

    async def advice(self, now: ChangedPreview, *, has_context: bool) -> WhatIfAnswer | None:
        """The further change that gains most, or the smallest that makes the model fit. None if nothing can be said."""
        query, away = now.preview.query, self._away(now.changes)
        if query is None:
            return None
        if not now.preview.plans:
            is_short = now.preview.refusals[0].reason in {"memory", "disk"}
            fitting = advice.to_fit(query, away, has_context=has_context) if is_short else ((each,) for each in away)
            smaller = await trio.to_thread.run_sync(advice.smaller_file, query) if is_short else ""
            for _ in range(MOST_CONFIRMED):
                if (more := await trio.to_thread.run_sync(next, fitting, None)) is None:
                    break
                if (then := await self.outcome((*now.changes, *more))).preview.plans:
                    answer = compared(now, then)
                    answer["text"] = f"{answer['text']} {smaller}".rstrip()
                    return answer
            return {"assume": [], "text": smaller} if smaller else None
        plan = now.preview.plans[0]
        if why := advice.why_gain_is_unknown(plan):
            return {"assume": [], "text": why}
        asks = dict.fromkeys((self._places[0], now.place))
        queries = [replace(query, workload=each.workload, constraints=each.constraints) for each in asks]
        if recent := now.preview.recent_workload:
            sizes = {"prompt_tokens": recent.prompt_tokens, "output_tokens": recent.output_tokens}
            sizes |= {"cached_tokens": recent.cached_tokens, "has_chosen_sizes": True}
            queries = [replace(each, workload=replace(each.workload, **sizes)) for each in queries]
        faster, best, most = advice.to_speed_up(queries, plan, away), None, 1.0
        for _ in range(MOST_CONFIRMED):
            if (found := await trio.to_thread.run_sync(next, faster, None)) is None or found[0] <= most:
                break
            then = await self.outcome((*now.changes, *found[1]))
            if (gain := _gain(now, then) or 0.0) > most and advice.is_clear(gain):
                best, most = then, gain * advice.NEAR_BEST
        if best:
            return compared(now, best)
        return {"assume": [], "text": "No cable, freed memory or further laptop would make a request clearly faster."}


def compared(before: ChangedPreview, after: ChangedPreview) -> WhatIfAnswer:
    """The effect of the changes that `after` adds to those of `before`."""
    answer: WhatIfAnswer = {
        "assume": [each.spec for each in after.changes],
        "text": advice.effect(after.changes[len(before.changes) :], before.preview, after.preview),
    }
    if gain := _gain(before, after):
        answer["gain"] = gain
    return answer


def _gain(before: ChangedPreview, after: ChangedPreview) -> float | None:
    now, then = before.preview.plans, after.preview.plans
    return advice.gain(now[0], then[0]) if now and then and not advice.why_gain_is_unknown(now[0]) else None


def _parse(spec: str, topology: Topology, card: ModelCard, away: Sequence[FurtherLaptop]) -> Change:
    kind, _, value = spec.partition("=")
    if kind in {"cable", "idle"}:
        node_ids = {_present(each, topology, away) for each in value.split(",")} if value else topology.by_id.keys()
        if kind == "idle":
            return ClosedPrograms.on(topology, [*node_ids])
        if len(node_ids) < 2:
            raise BadInput("a cable needs two laptops", do="name two, or also assume laptop=SIZE")
        return Cable.between(topology, [*node_ids])
    if kind == "memory" and "+" in value:
        node, _, size = value.rpartition("+")
        return MoreMemory.on(topology, _present(node, topology, away), _parse_size(size))
    if kind != "laptop" or not value:
        raise BadInput(f"{spec[:64]!r} cannot be assumed", expected=_FORMS)
    absent = {each.card.node_id: each for each in away}
    if found := nodes_named(value, {node_id: each.card.name for node_id, each in absent.items()}):
        return absent[found[0]]
    if nodes_named(value, {each.node_id: each.name for each in topology.nodes}):
        raise BadInput(
            f"{value} is here already", do="for another laptop, assume the memory that it offers: laptop=12GiB"
        )
    if not value[0].isdigit():
        what = f"this laptop has not seen one called {value[:64]!r} in the last 30 days"
        raise BadInput(what, do="assume the memory that it offers instead: laptop=12GiB")
    return FurtherLaptop.bought(topology, card, _parse_size(value))


def _present(text: str, topology: Topology, away: Sequence[FurtherLaptop]) -> NodeId:
    names = {each.node_id: each.name for each in topology.nodes}
    if len(found := nodes_named(text, names)) != 1:
        absent = {each.card.node_id: each.card.name for each in away}
        if not found and (gone := nodes_named(text, absent)):
            raise BadInput(f"{absent[gone[0]]} is away", do=f"also assume laptop={absent[gone[0]]}")
        what = f"{len(found)} laptops are called {text!r}" if found else f"no laptop here is called {text[:64]!r}"
        raise BadInput(what, do=f"name one of {', '.join(sorted(names.values())[:8])}")
    return found[0]


def _parse_size(text: str) -> int:
    if not MIB <= (size := parse_bytes(text)) <= 2**50:
        raise BadInput(
            f"{text[:32]!r} is too {'little' if size < MIB else 'much'} memory", expected="a size such as 8GiB"
        )
    return size
