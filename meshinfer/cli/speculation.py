"""Texts about an instance's speculative decoding, from the JSON of an agent."""

from __future__ import annotations

from typing import Any

from meshinfer.cli.terminal import printable
from meshinfer.topology.speculation import NO_ROLLBACK, NOT_FASTER, NOT_LOADED, SEVERAL_SESSIONS, SWITCHED_OFF

_OBSTACLES = {
    SWITCHED_OFF: "a node has the setting speculative_decoding off",
    NO_ROLLBACK: "a node cannot roll back rejected tokens of this model",
    NOT_LOADED: "the {drafter} could not be loaded",
    NOT_FASTER: "the {drafter} is paused, since it saved no time",
    SEVERAL_SESSIONS: "the {drafter} is paused during parallel requests",
}


def drafts_text(instance: Any) -> str:
    """Each source of draft tokens with its acceptance rate, and why one is missing. Empty if the agent does not say."""
    if not (report := instance.get("speculation")):
        return ""
    placement, sources, obstacle = instance["placement"], report["sources"], report["obstacle"]
    drafter = "MTP head" if placement.get("mtp") else "draft model"
    why = _OBSTACLES[obstacle].format(drafter=drafter) if obstacle in _OBSTACLES else obstacle.replace("_", " ")
    if obstacle == SWITCHED_OFF and (instance.get("from_disk") or _has_expert_slots(placement)):
        why = "each draft token would read its experts from disk"
    lookup = _acceptance(report["lookup_accepted"], report["lookup_proposed"])
    if not sources:
        return printable(f"none; {why}")
    if len(sources) == 1:
        return printable(f"prompt lookup only{lookup}; {why or 'no draft model is placed'}")
    name = drafter if placement.get("mtp") else placement["draft"]
    both = f"{name}{_acceptance(report['model_accepted'], report['model_proposed'])}, prompt lookup{lookup}"
    return printable(f"{both}; {why}" if why else both)


def drafts_advice(instance: Any) -> str:
    """What would add a missing source of draft tokens. Empty if there is nothing to do."""
    if not (report := instance.get("speculation")):
        return ""
    if report["obstacle"] == NO_ROLLBACK:
        return "If the nodes run different versions, updating them may allow drafts."
    if report["obstacle"] == NOT_LOADED:
        return "The log of the node with the first layers has the draft model's error."
    if len(report["sources"]) == 1:
        return (
            "If memory is spare, the next load takes any stored model of the same family as its draft model, "
            "up to an eighth of the active weights."
        )
    return ""


def _acceptance(accepted: int, proposed: int) -> str:
    return f" ({accepted / proposed:.0%} accepted)" if proposed else ""


def _has_expert_slots(placement: Any) -> bool:
    return any(seat.get("offload", {}).get("expert_slots") for seat in placement["seats"])
