"""Which log messages are for users, and what of a message may leave this laptop.

Any error can quote a prompt, a file's name or a client's address, and no pattern finds those. So a message keeps its
arguments only if it comes from code that handles nothing but laptops and models. Other messages keep only their format
string and numeric arguments. A traceback keeps its frames and the error's type.
"""

from __future__ import annotations

import logging
import traceback
from pathlib import Path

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
