"""The running transfers of models and layers to this node, so that every node can show their progress."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import TypeVar

import trio

from meshinfer.base.ids import ModelId
from meshinfer.models.progress import Progress, TransferMeter
from meshinfer.topology.card import TransferReport


class Transfer:
    """A transfer of a model's files to this node."""

    def __init__(self, model_id: ModelId) -> None:
        self.model_id = model_id
        self._meter = TransferMeter()

    def note(self, progress: Progress) -> None:
        self._meter.measure(progress, trio.current_time())

    @property
    def progress(self) -> Progress:
        return self._meter.progress

    @property
    def bytes_per_second(self) -> float:
        """0 if the rate is not known yet."""
        return self._meter.bytes_per_second

    def report(self) -> TransferReport:
        return self._meter.report(self.model_id)


_T = TypeVar("_T", bound=Transfer)


class Transfers:
    """All transfers to this node that run in its agent."""

    def __init__(self) -> None:
        self._running: list[Transfer] = []

    @contextmanager
    def running(self, transfer: _T) -> Generator[_T]:
        """Show `transfer` while this context is open."""
        self._running.append(transfer)
        try:
            yield transfer
        finally:
            self._running.remove(transfer)

    def reports(self) -> tuple[TransferReport, ...]:
        """The transfers that have received bytes, one per model."""
        found = {each.model_id: each.report() for each in self._running if each.progress.total_bytes}
        return tuple(found.values())
