"""What an instance's first stage reports about speculative decoding."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import at_least, sized

SWITCHED_OFF = "switched_off"
NO_ROLLBACK = "no_rollback"
"""Drafting is impossible, because some stage cannot roll back rejected draft tokens."""
NOT_LOADED = "not_loaded"
"""The placement's draft model could not be loaded."""
NOT_FASTER = "not_faster"
"""Drafting is paused, because the draft model or MTP head cost more time than it saved."""
SEVERAL_SESSIONS = "several_sessions"
"""Drafting is paused because several sessions run: a draft model or MTP head serves only a lone session."""


@dataclass(frozen=True, slots=True)
class SpeculationReport:
    """Draft tokens proposed and accepted in this epoch, from prompt lookup and from the draft model or MTP head."""

    lookup_proposed: Annotated[int, at_least(0)] = 0
    lookup_accepted: Annotated[int, at_least(0)] = 0
    model_proposed: Annotated[int, at_least(0)] = 0
    model_accepted: Annotated[int, at_least(0)] = 0
    obstacle: Annotated[str, sized(0, 32)] = ""
    """Why speculative decoding is inactive, such as `NOT_FASTER`; or empty."""
