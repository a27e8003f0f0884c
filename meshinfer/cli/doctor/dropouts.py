"""Findings about overloaded laptops, lossy links and recent losses. Pure: it reads the state of `GET /events`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from meshinfer.base.units import format_list, format_wait
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.output.mesh_texts import name_of, overload

if TYPE_CHECKING:
    from meshinfer.api.admin.schemas import Nodes

_LOSSY_SHARE = 0.05
"""The share of unanswered pings from which a link is reported: two of the last forty."""
_FRESH_SECONDS = 3600.0
"""An older loss is still listed, but no longer counts as a problem."""
_BETTER_LINK = "move the laptops closer to the access point, or connect them with a cable"
_REMEDIES = {
    "asleep": "keep {laptop} open and plugged in while a model needs it",
    "frozen": "if nobody has suspended it, {laptop} is probably short of memory: close programs there",
    "overloaded": "close busy programs on {laptop}; the network is not the cause",
    "ended": "`meshinfer logs {laptop}` may say why",
    "network": _BETTER_LINK,
    "unknown": "check that {laptop} is awake and in this network",
}


def overloads(nodes: Nodes) -> list[Finding]:
    errors = (overload(node_id, nodes) for node_id in nodes)
    return [Finding("load", each.what, each.do, "notice") for each in errors if each]


def lossy_links(links: Iterable[Mapping[str, Any]], nodes: Nodes) -> list[Finding]:
    """A notice for each pair whose pings get lost. The agents do not count those that an overloaded end has missed."""
    worst: dict[tuple[str, ...], float] = defaultdict(float)
    for link in links:
        pair = tuple(sorted(name_of(link[end], nodes) for end in ("source", "target")))
        worst[pair] = max(worst[pair], link.get("loss", 0.0))
    return [
        Finding("link", f"the link between {format_list(pair)} loses {loss:.0%} of its pings", _BETTER_LINK, "notice")
        for pair, loss in worst.items()
        if loss >= _LOSSY_SHARE
    ]


def recent_losses(dropouts: Iterable[Mapping[str, Any]], own_name: str, now: float) -> list[Finding]:
    """A finding for each laptop and cause, about the losses that have ended."""
    groups: dict[tuple[str, str], list[Mapping[str, Any]]] = defaultdict(list)
    for each in dropouts:
        if each["back_at"] is not None:
            groups[each["name"], each["why"]].append(each)
    found: list[Finding] = []
    for (name, why), losses in groups.items():
        last = losses[-1]
        when = f"{_ago(last['lost_at'], now)}, for {format_wait(last['back_at'] - last['lost_at'])}"
        count = f"{len(losses)} times, last " if losses[1:] else ""
        text = f"{name} was lost {count}{when}: {why}"
        is_fresh = now - last["back_at"] < _FRESH_SECONDS
        found.append(Finding("losses", text, remedy(last, own_name), "notice") if is_fresh else Finding("losses", text))
    return found


def remedy(dropout: Mapping[str, Any], own_name: str) -> str:
    return _REMEDIES[dropout["cause"]].format(laptop=own_name if dropout["is_own_fault"] else dropout["name"])


def _ago(moment: float, now: float) -> str:
    return f"{format_wait(max(0.0, now - moment))} ago"
