"""The only writer of this node's own card.

Every part of the agent that knows something about this node (seats, models, memory) reports it here, and gossip
announces the change. The incarnation is stored in the home directory and rises at each start, so that the cards of
this run supersede those of earlier ones. Within an incarnation, versions count the changes.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Unpack

import trio

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.errors import NoRoom
from meshinfer.mesh.model_overflow import without_overflow
from meshinfer.system.files import write_atomically
from meshinfer.topology.card import NodeCard
from meshinfer.topology.card_changes import CardChanges
from meshinfer.wire.codec import encode

log = logging.getLogger(__name__)

MAX_CARD_BYTES = 40 * 1024
"""Size limit of an encoded card.

The card must fit in a 64 KiB announcement together with 15 KiB of other data: 40 links of about 250 bytes, 32 suspects
and the signature.
"""


MAX_OUTBIDS = 4
"""Maximum number of times this node raises its incarnation to supersede another process's card with its id.

A home directory restored from a backup needs one raise. Each network partition that rejoins later may need another.
"""


class OwnCard:
    """Holds this node's card, the state that it gossips about itself, and versions every change to it."""

    def __init__(self, card: NodeCard, home: Path) -> None:
        """Start a new incarnation from `card`, which describes the node at start-up. Blocks briefly on disk I/O."""
        self._path = home / "incarnation"
        self._card = replace(card, incarnation=self._first_incarnation(), version=1)
        self.changes = ChangeSignal()
        """Signals significant changes of the card, which others should learn soon.

        Changes of load and counters are not signalled, and wait for the next periodic announcement.
        """
        self._warnings: dict[str, str] = {}
        self._models_lock = trio.Lock()
        self.outbids = 0
        """How often this process has raised its incarnation above that of another run of this node."""

    @property
    def card(self) -> NodeCard:
        return self._card

    def update(self, **changes: Unpack[CardChanges]) -> NodeCard:
        """Set the named fields of the card. Does nothing if they already have these values.

        Raises:
            NoRoom: the card would be too large to announce; it stays unchanged.
        """
        # Update the free disk space at once: a load that follows an eviction cannot wait for the next poll of the disk.
        if "placements" in changes:
            changes["disk_free_bytes"] = self._card.disk_free_with(changes["placements"])
        if all(getattr(self._card, name) == value for name, value in changes.items()):
            return self._card
        changed = replace(self._card, **changes)
        size = len(encode(without_overflow(changed)))
        if size > MAX_CARD_BYTES:
            raise NoRoom(
                f"this node's card would take {size} bytes",
                expected=f"at most {MAX_CARD_BYTES}",
                do="free seats or remove models here, or use another node",
            )
        is_significant = changed.substance != self._card.substance
        self._card = replace(changed, version=self._card.version + 1)
        if is_significant:
            self.changes.notify()
        return self._card

    @asynccontextmanager
    async def changing_models(self) -> AsyncGenerator[None]:
        """Hold the re-entrant lock that serialises changes and scans of the stored models.

        Keep holding it until the result has been written to the card.
        """
        is_held = self._models_lock.statistics().owner is trio.lowlevel.current_task()
        async with nullcontext() if is_held else self._models_lock:
            yield

    def warn(self, topic: str, text: str) -> None:
        """Set the warning about `topic`, or remove it if `text` is empty. The card shows the newest warning."""
        self._warnings.pop(topic, None)
        if text:
            self._warnings[topic] = text
        newest = next(reversed(self._warnings), "")
        self.update(warning=self._warnings.get(newest, ""), warning_topic=str(newest))

    def next_version(self) -> NodeCard:
        """Give the card a new version. Each announcement has its own, so that it supersedes all earlier ones."""
        self._card = replace(self._card, version=self._card.version + 1)
        return self._card

    def outbid(self, incarnation: int) -> None:
        """Raise this node's incarnation above `incarnation`, which a peer has seen on a card with this node's id.

        This happens at most `MAX_OUTBIDS` times. One raise supersedes an earlier run, but an agent with a copy of this
        node's key would respond with its own raise indefinitely.
        """
        if incarnation >= self._card.incarnation and self.outbids < MAX_OUTBIDS:
            self.outbids += 1
            log.info("another run of this node had incarnation %d; raising ours above it", incarnation)
            self._raise_above(incarnation)

    def refute(self, incarnation: int) -> bool:
        """Refute a suspicion of this node by raising its incarnation. Returns False if `incarnation` is not current."""
        if incarnation != self._card.incarnation:
            return False  # already refuted, or not an incarnation of this run
        self._raise_above(incarnation)
        return True

    def _raise_above(self, incarnation: int) -> None:
        """Set the incarnation to `incarnation` + 1, and store it without an fsync.

        An fsync takes seconds on a busy disk, and the others would declare this node dead meanwhile. If a power failure
        loses the number, `outbid` corrects it.
        """
        self._card = replace(self._card, incarnation=incarnation + 1, version=1)
        self.changes.notify()
        with self._storing(), self._path.open("r+b") as file:  # no truncation, as the number only grows
            file.write(b"%d\n" % self._card.incarnation)

    def _first_incarnation(self) -> int:
        """Return the incarnation after the stored one, and save it to disk."""
        try:
            remembered = int(self._path.read_text("ascii"))
        except FileNotFoundError:
            remembered = 0
        except (OSError, ValueError) as error:
            # Restarting from 0 is safe: `outbid` corrects the counter once a neighbour reports a higher incarnation.
            log.warning("cannot read %s (%s); ignoring the stored incarnation", self._path, error)
            remembered = 0
        incarnation = max(remembered, 0) + 1
        with self._storing():
            write_atomically(self._path, b"%d\n" % incarnation)
        return incarnation

    @contextmanager
    def _storing(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            log.warning("cannot write %s (%s); the next start may have to be outbid", self._path, error)
