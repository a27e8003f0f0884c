"""The inputs of `CopyLedger` (its view of the mesh) and its outputs (effects for the driver to perform). Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple

from meshinfer.base.ids import NodeId
from meshinfer.jobs.store import RequestCopy

_NO_NODE = NodeId("")


class CopyPeer(NamedTuple):
    incarnation: int
    may_be_backup: bool


@dataclass(frozen=True, slots=True)
class CopyView:
    """The time and the mesh's state, as input to the replication state machine. The defaults describe a lone node."""

    now: float
    wall_time: float
    node_id: NodeId = _NO_NODE
    incarnation: int = 0
    connected: frozenset[NodeId] = frozenset()
    unresponsive: frozenset[NodeId] = frozenset()
    hung_up: frozenset[NodeId] = frozenset()
    is_leaving: bool = False
    is_departing: bool = False
    """Whether this node is being removed from the mesh."""
    is_resuming: bool = False
    has_met_peers: bool = True
    """False just after a start or a wake, when live peers still look dead."""
    laptop_id: str = ""


class CopyEffect(NamedTuple):
    """An action that the replication state machine requests for this node's copy of a request.

    run            start a worker that resumes from the journal
    stop           stop its worker
    changed        send it to its followers, and wake its readers
    acknowledged   commit what the followers have, and wake its readers
    altered        save it, because a result file or its header has changed
    dropped        stop its worker, and wake its readers
    """

    kind: Literal["run", "stop", "changed", "acknowledged", "altered", "dropped"]
    copy: RequestCopy


class SendJournal(NamedTuple):
    copy: RequestCopy
    only: NodeId | None = None
    is_urgent: bool = True


class SendTombstones(NamedTuple):
    nodes: list[NodeId]
    names: list[str]


class PruneSealed(NamedTuple):
    """Apply a new tombstone to the sealed copy with this handle, if there is one."""

    handle: str


CopySignal = Literal["copies", "unconfirmed", "deletions", "freed", "refusals"]
"""Names the background task to wake.

`copies` expires copies, `unconfirmed` looks for origins, `deletions` saves tombstones, `freed` saves the store, and
`refusals` offers refused copies again.
"""

LedgerEffect = CopyEffect | SendJournal | SendTombstones | PruneSealed | CopySignal
