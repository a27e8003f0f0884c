"""A change signal that any number of tasks can await.

There is no queue. `notify` only counts: a reader that was busy during several calls wakes up once and then reads the
current state itself.

A reader that awaits something else between reading the state and calling `wait` could miss a change, so it needs a
`Watch`. For something that happens only once, use a `trio.Event`.
"""

from __future__ import annotations

import trio


class ChangeSignal:
    """Notifies any number of readers that some state has changed.

    `notify()` wakes the waiting readers. For a reader that was busy, the next `changed()` returns immediately.
    """

    def __init__(self) -> None:
        self.count = 0
        self.event = trio.Event()
        """The event that readers wait on. `notify` sets it, and replaces it with a new event."""

    def notify(self) -> None:
        self.count += 1
        self.event.set()
        self.event = trio.Event()

    async def wait(self) -> None:
        """Wait for the next `notify`. Earlier ones do not count."""
        await self.event.wait()

    def watch(self, *, from_start: bool = False) -> Watch:
        """Create a reader that wakes only for changes after this call, or with `from_start` also for earlier ones."""
        return Watch(self, from_start=from_start)


class Watch:
    """One reader's subscription to a `ChangeSignal`. Use `await watch.changed()` or `async for _ in watch`."""

    def __init__(self, changes: ChangeSignal, *, from_start: bool) -> None:
        self._changes = changes
        self._seen = 0 if from_start else changes.count

    @property
    def has_changed(self) -> bool:
        """Whether `changed` would return at once."""
        return self._changes.count != self._seen

    async def changed(self) -> None:
        """Return once something has changed since the last return, or since this watch was created."""
        if self.has_changed:
            await trio.lowlevel.checkpoint()
        else:
            await self._changes.wait()
        self._seen = self._changes.count

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> None:
        await self.changed()
