"""Errors that reach other nodes and HTTP clients. Each states what was wrong, what was expected and what to do.

Catch the classes that you can act on (`PeerLost`: plan again; `NoRoom`: respond with 503 and the reason), and let
the others propagate. `code` identifies the class between nodes and for HTTP clients, and never changes.

Programs decide by `code` and `reason`, never by an error's text. To reword an error, pass on its `**error.facts`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, ClassVar, TypedDict

from meshinfer.base.node_names import with_names

_COMMAND = re.compile(r"`(meshinfer [^`]+)`")
_PLACEHOLDER = re.compile(r"[ =][A-Z_]{3,}(?![^ =])|…")


class ErrorFacts(TypedDict, total=False):
    """The structured fields of an error, for programs and short displays. See `MeshinferError`."""

    reason: str
    node: str
    summary: str
    command: str


class MeshinferError(Exception):
    """An error that a person or a caller can act on. A node's id in its texts is replaced by the node's name.

    Args:
        what: what was wrong, with its numbers or names.
        expected: what would have been correct.
        do: what the reader can do about it.
        reason: a keyword that refines `code`, and never changes.
        node: the name of the laptop that the error is about.
        summary: the cause in one short sentence for users, if `what` has arithmetic or internal terms.
        command: the command that applies the remedy. Defaults to the sole `meshinfer` command in backticks in `do`.
    """

    code: ClassVar[str] = "internal"
    default_reason: ClassVar[str] = ""

    def __init__(
        self,
        what: str,
        *,
        expected: str = "",
        do: str = "",
        reason: str = "",
        node: str = "",
        summary: str = "",
        command: str = "",
    ) -> None:
        self.what, self.expected, self.do = map(with_names, (what, expected, do))
        self.reason, self.node = reason or self.default_reason, node
        self._summary, self._command = with_names(summary), command
        super().__init__(str(self))

    @property
    def summary(self) -> str:
        """The cause in one short sentence for users."""
        return self._summary or self.what

    @property
    def command(self) -> str:
        """The one command that applies the remedy. Empty if there is none, or if it has a placeholder to fill in."""
        if self._command:
            return self._command
        marked = _COMMAND.findall(self.do)
        return marked[0] if len(marked) == 1 and not _PLACEHOLDER.search(marked[0]) else ""

    @property
    def facts(self) -> ErrorFacts:
        """Keyword arguments that copy this error's structured fields to another error, without derived values."""
        return facts_in({"reason": self.reason, "node": self.node, "summary": self._summary, "command": self._command})

    def __str__(self) -> str:
        expected = f"; expected {self.expected}" if self.expected else ""
        # Omit the remedy if `what` already contains it, as a planner's explanation does.
        is_new = self.do and f" {self.do}.".casefold() not in f"{self.what}.".casefold()
        advice = f". {self.do[:1].upper()}{self.do[1:]}." if is_new else ""
        # `what` may be a whole sentence (a planner's explanation): drop its full stop where more text follows.
        what = self.what.removesuffix(".") if expected or advice else self.what
        return f"{what}{expected}{advice}"


def cause_of(error: BaseException) -> str:
    """What went wrong, without a remedy, for use inside another sentence."""
    return error.what if isinstance(error, MeshinferError) else str(error)


class BadInput(MeshinferError):
    """The input is invalid and will stay so: a retry cannot help."""

    code = "bad_input"


class NoChatTemplate(BadInput):
    """The model has no chat template, so it supports only text completion."""

    code = "no_chat_template"


class MissingExtra(BadInput):
    """The model needs an optional extra of meshinfer that this node lacks."""

    code = "missing_extra"


class NotFound(BadInput):
    """The requested HTTP path or resource does not exist."""

    code = "not_found"


class UnknownModel(MeshinferError):
    """No live node has this model, and it cannot be downloaded automatically."""

    code = "model_not_found"


class UnknownInstance(MeshinferError):
    """No live node announces this instance."""

    code = "instance_not_found"


class NoRoom(MeshinferError):
    """The request is valid, but the mesh has no capacity for it now (memory, disk, requests in flight)."""

    code = "no_room"


class OutOfMemory(NoRoom):
    """The engine could not allocate memory. Its node then advertises less memory, so a retry may succeed."""

    code = "out_of_memory"
    default_reason = "memory"
    peak_bytes = 0
    """Peak memory of the engine's arrays; 0 if unknown."""


class NodeLeaving(MeshinferError):
    """The receiving node is shutting down: it accepts no new requests, or could not finish this one in time."""

    code = "node_leaving"


class QueueFull(MeshinferError):
    """The request queue is full. A slot becomes free as soon as a request finishes."""

    code = "queue_full"
    default_reason = "busy"


class Refused(MeshinferError):
    """A node refused a lease, a command or a frame. The text has its reason, such as a stale epoch."""

    code = "refused"


class FileInUse(Refused):
    """Windows cannot replace or delete a file, because a process has it open."""

    code = "file_in_use"
    model_id = ""
    """The model whose runner may have the file open. This field is not sent to other processes."""


class PeerLost(MeshinferError):
    """A node, runner or channel in use is gone or makes no progress."""

    code = "peer_lost"


class DeadlineExceeded(MeshinferError):
    """The deadline passed before the result arrived."""

    code = "deadline_exceeded"


class ProtocolError(MeshinferError):
    """Another node or a client sent bytes that violate the protocol."""

    code = "protocol_error"


class CorruptModel(MeshinferError):
    """A model's files are missing, truncated or do not match their digest."""

    code = "corrupt_model"


class EngineFault(MeshinferError):
    """An engine has crashed, hung or computed a wrong result. Another device may work."""

    code = "engine_fault"


class Forbidden(MeshinferError):
    """The request comes from a web page of another origin, or the client lacks permission."""

    code = "forbidden"


ERRORS_BY_CODE: dict[str, type[MeshinferError]] = {
    error.code: error
    for error in (
        MeshinferError,
        BadInput,
        NoChatTemplate,
        MissingExtra,
        NotFound,
        UnknownModel,
        UnknownInstance,
        NoRoom,
        OutOfMemory,
        NodeLeaving,
        QueueFull,
        Refused,
        FileInUse,
        PeerLost,
        DeadlineExceeded,
        ProtocolError,
        CorruptModel,
        EngineFault,
        Forbidden,
    )
}
"""Maps each error code to its class, to rebuild an exception that was received from another process."""


def facts_in(fields: Mapping[str, Any]) -> ErrorFacts:
    """Extract the structured fields from a decoded error."""
    facts = ErrorFacts()
    for name in ("reason", "node", "summary", "command"):
        if (value := fields.get(name)) and isinstance(value, str):
            facts[name] = value
    return facts


def only_error_in(group: BaseExceptionGroup[BaseException]) -> MeshinferError | None:
    """The group's first MeshinferError, or None if the group contains any other type of exception."""
    ours, others = group.split(MeshinferError)
    while isinstance(ours, BaseExceptionGroup) and others is None:
        ours = ours.exceptions[0]
    return ours if isinstance(ours, MeshinferError) else None
