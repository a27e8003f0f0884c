"""Which log messages are for users, and what of a message may leave this laptop.

Any error can quote a prompt, a file's name or a client's address, and no pattern finds those. So a message keeps its
arguments only if it comes from code that handles nothing but laptops and models. Other messages keep only their format
string and numeric arguments. A traceback keeps its frames and the error's type.
"""

from __future__ import annotations

import logging
import re
import traceback
from pathlib import Path
from typing import Literal

NOTICES = "meshinfer.cli.commands.up"
"""The logger for the messages about mesh changes, which `api.admin.notices` formats."""
LIFETIME = "meshinfer.lifetime"
"""The logger for the agent's start and end. Only the log file has its messages."""

_NEWS = frozenset(
    (
        NOTICES,
        LIFETIME,
        "meshinfer.agent.parts",
        "meshinfer.mesh.dropouts",
        "meshinfer.mesh.roster_keeper",
        "meshinfer.machine.facts",
        "meshinfer.node.model_files.files",
        "meshinfer.failover.interruptions",
        "meshinfer.sessions.loading",
    )
)
"""Loggers whose INFO messages are shown to users: mesh changes and slow operations."""
_IMPERSONAL = (
    NOTICES,
    LIFETIME,
    "meshinfer.agent.main",
    "meshinfer.agent.parts",
    "meshinfer.agent.card",
    *(f"meshinfer.mesh.{each}" for each in ("mesh", "membership", "dropouts", "live_topology", "links", "stalls")),
    *(f"meshinfer.mesh.{each}" for each in ("routes", "connection_warnings", "lan_access", "roster_keeper")),
    *(f"meshinfer.{each}" for each in ("placement", "failover", "seats", "machine", "sessions.shared_prefill")),
    *(f"meshinfer.node.{each}" for each in ("reachability", "cache_control", "cache_upkeep")),
    "meshinfer.node.model_files.files",
    "meshinfer.sessions.answering",
    "meshinfer.sessions.loading",
    "meshinfer.models.transfer",
    "meshinfer.transport.router",
)
"""Name prefixes of the loggers whose messages contain no user data, and so need no redaction of their arguments."""
_RELAYING = "meshinfer.machine.gpu_nodes"
"""The logger that forwards all messages of this machine's other GPU nodes. Its arguments are always redacted."""
_LEFT_OUT = "<private>"

Milestone = Literal["start", "update", "end", "crash", "loss"]
START = re.compile(r"meshinfer (\S+) starts\.")
_MILESTONES: dict[Milestone, re.Pattern[str]] = {
    "start": START,
    "update": re.compile(r"meshinfer was changed from "),
    "end": re.compile(r"meshinfer (ends|has failed)\b"),
    "crash": re.compile(r"meshinfer (ended abruptly|has crashed)\b"),
    "loss": re.compile(r".{1,140}? (was lost\. |was away for |(joined|is back|left)\.$)|the mesh has a new join code"),
}
"""They match the redacted text, so that they also apply to the logs of earlier releases."""


def milestone_of(text: str) -> Milestone | None:
    """What a message tells, if it is one that outlasts a flood of others. A `loss` includes a laptop's arrival."""
    return next((kind for kind, pattern in _MILESTONES.items() if pattern.match(text)), None)


def is_for_people(record: logging.LogRecord) -> bool:
    """Whether this log record is shown to users even without `--verbose`."""
    return record.levelno >= logging.WARNING or record.name in _NEWS


def shared_text(record: logging.LogRecord) -> str:
    """The log message, redacted for other nodes and bug reports: without text from clients, documents or strangers."""
    if record.name.startswith(_IMPERSONAL) and record.name != _RELAYING:
        text = record.getMessage()
    else:
        arguments = tuple(each if isinstance(each, int | float) else _LEFT_OUT for each in record.args or ())
        text = f"{record.name.removeprefix('meshinfer.')}: {str(record.msg) % arguments if arguments else record.msg}"
    kind, _, frames = record.exc_info or (None, None, None)
    if kind is None:
        return text
    places = (f"{Path(each.filename).name}:{each.lineno} {each.name}" for each in traceback.extract_tb(frames))
    return "\n  ".join((f"{text}: {kind.__name__}", *places))
