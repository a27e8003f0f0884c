"""The priority of a request, from OpenAI's `service_tier` or vLLM's `priority`. Lower is more urgent. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshinfer.wire.records import BATCH_PRIORITY

_INTERACTIVE = -100
"""The priority of the page, the terminal and `service_tier: "priority"`. No client's key ranks higher."""
_FLEX = 100
MOST_INTERACTIVE = 2
"""How many requests of a client's key may overtake others at once. Raising it lets a guest's script take more slots."""

_TIERS = {"priority": _INTERACTIVE, "flex": _FLEX}


def tier_of(body: Mapping[str, Any]) -> str:
    """The `service_tier` that a response reports."""
    return tier if isinstance(tier := body.get("service_tier"), str) and tier in _TIERS else "default"


def priority_of(body: Mapping[str, Any], *, is_guest: bool) -> int:
    """Other tiers and values are ignored, because other servers give these fields other meanings."""
    given = body.get("priority")
    number = given if isinstance(given, int | float) and not isinstance(given, bool) else 0
    priority = number or _TIERS.get(tier_of(body), 0)
    # Convert last, because JSON's 1e999 is infinite.
    return int(min(max(priority, _INTERACTIVE if is_guest else -BATCH_PRIORITY), BATCH_PRIORITY - 1))
