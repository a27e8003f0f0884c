"""The entries of a node's log, and the call that reads another node's log (`node.logs`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from meshinfer.base.bounds import between, finite, sized
from meshinfer.base.wire_ids import WireModelId

READ_LOG = "log/1"
MAX_TEXT_CHARACTERS = 4000
_Count = Annotated[int, between(0, 2**53)]


@dataclass(frozen=True, slots=True)
class LogEntry:
    """One message. `number` rises with each, and `time` is a Unix time on the writer's clock."""

    number: _Count
    time: Annotated[float, finite(0)]
    level: Literal["detail", "info", "warning", "error"]
    text: Annotated[str, sized(0, MAX_TEXT_CHARACTERS)]
    names: Annotated[tuple[Annotated[str, sized(0, 128)], ...], sized(0, 64)] = ()
    """The laptop names that occur in `text`, so that a bug report can redact them even after a rename or removal."""
    models: Annotated[tuple[WireModelId, ...], sized(0, 64)] = ()
    """The model ids that occur in `text`, so that a bug report can redact them."""


@dataclass(frozen=True, slots=True)
class LogQuery:
    """Selects log entries: those numbered above `after` and not older than `since`, limited to the last `tail`."""

    after: _Count = 0
    since: Annotated[float, finite(0)] = 0.0
    tail: _Count | None = None
    details: bool = False


@dataclass(frozen=True, slots=True)
class LogPage:
    """The first of the selected entries. To go on, ask for those after `last`, without a `tail`."""

    entries: tuple[LogEntry, ...]
    last: _Count
    has_more: bool = False
