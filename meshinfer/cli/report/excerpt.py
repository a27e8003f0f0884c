"""Chooses the lines of a log that a report shows. Pure.

Messages that differ only in numbers and ids are folded. Starts, updates, ends and losses are kept whatever their age.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from meshinfer.cli.output.log_lines import log_line
from meshinfer.node.logs.wording import milestone_of
from meshinfer.wire.logs import LogEntry

_MOST_LINES = 100
"""Limit for each of: starts and ends, losses, warnings and errors, news, details. 100 lines take about 10 KB."""
_SAME_MILESTONES = 20
"""How many of the latest repeats of a start or a loss keep their own line."""
# A number after a colon is a line of a traceback.
_VARYING = re.compile(r"\b[0-9a-f]{8,}\b|(?<![\w:.])\d[\d.,]*( ?(ms|s|min|h|[KMGT]i?B|B)\b)?")


def excerpt(entries: Sequence[LogEntry]) -> list[str]:
    repeats = defaultdict[object, list[LogEntry]](list)
    for entry in entries:
        has_release = milestone_of(entry.text) in {"start", "update"}
        pattern = entry.text if has_release else _VARYING.sub("#", entry.text)
        repeats[entry.level, pattern, entry.names, entry.models].append(entry)
    by_kind = defaultdict[str, list[LogEntry]](list)
    for similar in repeats.values():
        milestone = milestone_of(similar[0].text)
        kind = {None: similar[0].level.replace("error", "warning"), "loss": "loss"}.get(milestone, "lifetime")
        by_kind[kind] += _folded(similar, _SAME_MILESTONES if milestone else 1)
    kept = [each for group in by_kind.values() for each in sorted(group, key=_order)[-_MOST_LINES:]]
    dropped = sum(map(len, by_kind.values())) - len(kept)
    return [f"{dropped} older lines are left out."] * bool(dropped) + [*map(log_line, sorted(kept, key=_order))]


def _folded(similar: list[LogEntry], latest: int) -> list[LogEntry]:
    """The `latest` of similar entries, after the first one, which counts those in between."""
    if len(between := similar[1:-latest]) == 0:
        return similar
    until = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(between[-1].time))
    head, newline, traceback = similar[0].text.partition("\n")
    first = replace(similar[0], text=f"{head} [and {len(between)} more like this, until {until}]{newline}{traceback}")
    return [first, *similar[-latest:]]


def _order(entry: LogEntry) -> int:
    return entry.number
