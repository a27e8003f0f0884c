"""The rows of a trial's table, and the comparison of two responses on which most of them rest. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.cli.doctor.self_test.report import SelfTestReport

TOLERANCE = 1.0
"""The largest accepted difference between two log-probabilities of the likeliest token.

With SmolLM2, the two engines differ by up to 0.3. Raising it hides faults that change only a few layers.
"""
_LIMITS = frozenset({"memory", "busy", "pinned", "engine", "model", "cut", "context", "layers", "unsupported"})
"""The reasons of errors that show a limit of the laptops or the model, and no fault."""

Result = Literal["passed", "failed", "not tested"]
PartResult = tuple[Result, str]
ScoredToken = tuple[str, Mapping[str, float]]
"""A token, with the log-probabilities of the likeliest tokens in its place."""


@dataclass(frozen=True, slots=True)
class TrialRow:
    """One part of a trial. `text` has its figures if it has passed, and otherwise the reason."""

    part: str
    result: Result
    text: str


def outcome_of(error: Exception) -> PartResult:
    if not isinstance(error, MeshinferError):
        return "failed", f"{type(error).__name__}: {error}"
    return "not tested" if isinstance(error, Refused) or error.reason in _LIMITS else "failed", error.what


def compared(found: Sequence[ScoredToken], expected: Sequence[ScoredToken], source: str) -> PartResult:
    """Compare two responses, up to and including their first different token. `source` describes the second.

    Correct responses may part at a near tie, but their probabilities agree there too.
    """
    differences: list[float] = []
    for (token, one), (wanted, other) in zip(found, expected, strict=False):
        differences.append(max(_excess(one, other), _excess(other, one)))
        if token != wanted:
            break
    else:
        if len(found) != len(expected) or not found:
            return "failed", f"the response has {len(found)} tokens instead of {len(expected)}"
    worst = max(differences)
    text = f"the log-probabilities of {len(differences)} tokens differ from those {source} by up to {worst:.2f}"
    return ("passed", text) if worst <= TOLERANCE else ("failed", f"wrong results: {text}; {TOLERANCE:g} is accepted")


def _excess(one: Mapping[str, float], other: Mapping[str, float]) -> float:
    """At least how much likelier `one` rates its best token than `other` does."""
    best, *_ = ranked = sorted(one, key=one.__getitem__, reverse=True)
    # `other` also lists its sampled token, which may be far less likely than the tokens that it leaves out.
    bound = sorted(other.values(), reverse=True)[: max(1, len(ranked) - 1)][-1]
    excess = one[best] - other.get(best, bound)
    return math.inf if math.isnan(excess) else excess


def self_test_row(report: SelfTestReport) -> TrialRow:
    part = "self-test of this laptop"
    if bad := [f"{each.about}: {each.text}" for each in report.findings if each.state == "bad"]:
        return TrialRow(part, "failed", "; ".join(bad[:3]))
    good = dict.fromkeys(each.about for each in report.findings if each.state == "good")
    return TrialRow(part, "passed", ", ".join(good))
