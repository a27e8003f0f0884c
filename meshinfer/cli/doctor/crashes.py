"""The finding about an agent of this laptop that has crashed or was killed."""

from __future__ import annotations

import time
from functools import partial
from itertools import takewhile
from pathlib import Path

from meshinfer.base.units import format_wait
from meshinfer.cli.agents.log_pages import pages
from meshinfer.cli.doctor.finding import Finding
from meshinfer.node.logs.log_file import read_log
from meshinfer.node.logs.wording import milestone_of
from meshinfer.wire.logs import LogQuery

_TOLD_SECONDS = 24 * 3600.0
"""How long after the next start a crash is still reported."""
_REMEDIES = {
    "memory": "close programs, or offer less memory with `meshinfer config set memory`",
    "restarted": "if nobody switched it off, check its battery and the system's log",
    "killed": "if nobody killed it, check the system's log",
}
"""Each remedy by a word of its cause."""
_OF_BUGS = "please report this, with the file that `meshinfer report` writes"


def last_crash(home: Path) -> Finding | None:
    """A notice if the last agent that has ended did not end in order."""
    entries = (entry for page in pages(partial(read_log, home), LogQuery()) for entry in page.entries)
    events = [(kind, each) for each in entries if (kind := milestone_of(each.text)) in {"start", "end", "crash"}]
    recent = list(takewhile(lambda event: event[0] != "end", reversed(events)))
    crashes, now = [entry for kind, entry in recent if kind == "crash"], time.time()
    if not crashes or (recent[0][0] == "start" and now - recent[0][1].time > _TOLD_SECONDS):
        return None
    last = crashes[0]
    message, _, cause = last.text.partition("\n")[0].removesuffix(".").partition(": ")
    cause = f"it crashed ({cause})" if message.endswith("crashed") else cause
    when = f"{time.strftime('%Y-%m-%d %H:%M', time.localtime(last.time))}, {format_wait(max(0.0, now - last.time))} ago"
    count = f" {len(crashes)} times in a row, last" if crashes[1:] else ""
    remedy = next((remedy for word, remedy in _REMEDIES.items() if word in cause), _OF_BUGS)
    return Finding("last run", f"this laptop's agent ended abruptly{count} at {when}: {cause}", remedy, "notice")
