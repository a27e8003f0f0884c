"""Remembers the highest epoch that this node has seen for each instance, and which instances were deleted.

No epoch is used twice. A lease for a stale epoch is refused, and the refusal (`StaleEpoch`) reports the newest epoch. A
planner that was suspended therefore cannot restore an old placement.

A deletion consumes the epoch after the instance's last one. One placement attempt may try several epochs, so each lease
also carries the attempt's first epoch. If that epoch is not above the deletion's, the lease is refused
(`DeletedMeanwhile`), because the attempt may be repairing the deleted instance. A request made after the deletion
starts at a higher epoch.

A deletion expires once the attempts that were in progress have ended. It must expire because nodes that start later
have no record of it, and may place the instance again with an old epoch.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from meshinfer.base.errors import Refused
from meshinfer.base.ids import InstanceId
from meshinfer.seats.held_seat import SeatKey
from meshinfer.wire.messages import Deletion

REMEMBERED_EPOCHS = 1024
"""Maximum number of instances whose highest epoch this node remembers. Each takes about 200 bytes."""
DELETED_SECONDS = 15.0
"""How long a deleted instance's older placement attempts are refused, counted from the last deletion or refusal.

It exceeds the 10 s between two repairs of an instance. Raising it delays the use of an instance that other nodes have
since reloaded.
"""


class StaleEpoch(Refused):
    """The lease is for an old epoch; `newest` is the newest that this node has seen."""

    def __init__(self, key: SeatKey, newest: int) -> None:
        self.newest = newest
        super().__init__(
            f"epoch {key.epoch} of instance {key.instance_id} is stale",
            expected=f"an epoch above {newest}",
            do="plan again with a higher epoch",
            summary="another laptop has placed the model meanwhile",
        )


class DeletedMeanwhile(Refused):
    """Raised when an instance was deleted during an attempt to place it. `deletion` describes the deletion."""

    def __init__(self, key: SeatKey, void: int, is_automatic: bool = False) -> None:
        self.deletion = Deletion(key.instance_id, void - 1, is_automatic)
        super().__init__(
            f"instance {key.instance_id} was deleted while it was being placed",
            expected=f"an attempt that begins above epoch {void}",
            do="ask for the model again",
            summary="the model was unloaded meanwhile",
        )


@dataclass(slots=True)
class _History:
    """What this node remembers about the past epochs of one instance."""

    highest: int = 0
    """The highest epoch known to have been used, on this node or any other."""
    deleted: int = 0
    """The epoch consumed by the latest deletion, or 0. Placement attempts that began at or below it are refused."""
    deleted_until: float = 0.0
    """When the deletion expires and stops blocking placement attempts from older epochs."""
    is_automatic: bool = False
    """Whether the instance was last unloaded for being idle, rather than by a user."""


class EpochBook:
    """Records each instance's highest known epoch and its latest deletion, so that stale leases can be refused."""

    def __init__(self) -> None:
        self._histories: OrderedDict[InstanceId, _History] = OrderedDict()
        """The epoch history of each instance, ordered by last change so that the oldest can be dropped."""

    def saw(self, instance_id: InstanceId, epoch: int) -> None:
        """Record that the instance has used `epoch`, so that its next placement needs a higher one."""
        self._remember(instance_id, epoch)

    def delete(self, instance_id: InstanceId, epoch: int, now: float, is_automatic: bool = False) -> int:
        """Record the deletion of an instance whose last epoch was `epoch`.

        Returns the epoch that the deletion consumes. Placement attempts that began at or below it are invalid.
        """
        history = self._remember(instance_id, epoch + 1)
        # Keep the higher epoch, because another node may already have reported a later deletion.
        history.deleted = max(history.deleted, epoch + 1)
        history.deleted_until = now + DELETED_SECONDS
        history.is_automatic = is_automatic
        return history.deleted

    def is_deleted(self, instance_id: InstanceId, begun_epoch: int, now: float) -> bool:
        """Whether a deletion of the instance has voided a placement attempt that began at `begun_epoch`."""
        history = self._histories.get(instance_id)
        return history is not None and begun_epoch <= history.deleted and now < history.deleted_until

    def was_automatic(self, instance_id: InstanceId) -> bool:
        """Whether the instance was last unloaded for being idle, rather than by a user."""
        history = self._histories.get(instance_id)
        return history is not None and history.is_automatic

    def next(self, instance_id: InstanceId) -> int:
        """Return the epoch after the highest one that this node has seen.

        If another node has seen a higher epoch, it reports that epoch when it refuses the lease.
        """
        history = self._histories.get(instance_id)
        return history.highest + 1 if history else 1

    def _remember(self, instance_id: InstanceId, epoch: int) -> _History:
        history = self._histories.setdefault(instance_id, _History())
        history.highest = max(history.highest, epoch)
        self._histories.move_to_end(instance_id)
        while len(self._histories) > REMEMBERED_EPOCHS:
            self._histories.popitem(last=False)
        return history
