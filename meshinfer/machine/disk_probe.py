"""Measures the disk of the model store, and keeps its rates on the node's card and in `disk-speed.json`.

A measurement takes about two seconds and needs no engine. Unlike a speed probe, it does not wait for idle runners: a node that is
busy from its start must still know whether it can fail over to its disk. Other reads and writes can only lower the result, so the
best of a few measurements is kept.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import trio

from meshinfer.base.bounds import at_least, finite
from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import digest_hex
from meshinfer.machine.speed_book import FAILED_AGAIN_SECONDS
from meshinfer.machine.speed_process import ProbeQuestion, ask_process
from meshinfer.seats.probe_gate import ProbeGate
from meshinfer.system.files import read_state, write_atomically
from meshinfer.topology.card_changes import CardUpdate
from meshinfer.wire.speed_probe import SpeedReport

log = logging.getLogger(__name__)

FILE_NAME = "disk-speed.json"
REPEAT_SECONDS = (600.0, 3600.0)
"""Delays before the second and third measurement of the disk. Each measurement writes 128 MiB, so there are few."""
GATE_SECONDS = 0.5
"""How often the disk measurement retries while it is blocked by another probe or a starting runner.

With an interval above 2 s, the speed probes of all devices would get their turn first.
"""


@dataclass(frozen=True, slots=True)
class DiskRates:
    """The content of `disk-speed.json`."""

    place: str
    """A digest of the model store's resolved path, so that a moved store is measured again."""
    mapped_bytes_per_second: Annotated[float, finite(0)] = 0.0
    read_bytes_per_second: Annotated[float, finite(0)] = 0.0
    measurements: Annotated[int, at_least(0)] = 0

    def best_with(self, report: SpeedReport) -> DiskRates:
        mapped = max(self.mapped_bytes_per_second, report.disk_bytes_per_second)
        read = max(self.read_bytes_per_second, report.disk_read_bytes_per_second)
        return DiskRates(self.place, mapped, read, self.measurements + 1)


@dataclass(frozen=True, slots=True)
class DiskProbe:
    """Measures the disk of `store_root`, or that of `home` while the store does not exist."""

    home: Path
    store_root: Path
    announce: CardUpdate
    probe_gate: ProbeGate
    ask: Callable[[ProbeQuestion], Awaitable[SpeedReport]] = ask_process

    async def run(self) -> None:
        """Publish the disk's saved rates, then run and publish the remaining measurements. Return after the last."""
        rates = await trio.to_thread.run_sync(self._stored)
        while True:
            if rates.measurements:
                self.announce(
                    disk_bytes_per_second=rates.mapped_bytes_per_second,
                    disk_read_bytes_per_second=rates.read_bytes_per_second,
                )
                if rates.measurements > len(REPEAT_SECONDS):
                    return
                await trio.sleep(REPEAT_SECONDS[rates.measurements - 1])
            rates = rates.best_with(await self._measure())
            await trio.to_thread.run_sync(self._store, rates)

    async def _measure(self) -> SpeedReport:
        """Measure the disk, retrying until it works.

        A full or read-only disk causes no warning here, because downloads report that problem.
        """
        back_offs = iter(FAILED_AGAIN_SECONDS)
        while True:
            directory = self.store_root if await trio.to_thread.run_sync(os.path.isdir, self.store_root) else self.home
            try:
                report = await self.probe_gate.probe(partial(self.ask, ProbeQuestion((), 0, disk=directory)))
            except MeshinferError as error:
                why = str(error)
            else:
                if report is None:
                    await trio.sleep(GATE_SECONDS)
                    continue
                if report.disk_bytes_per_second and report.disk_read_bytes_per_second:
                    return report
                why = "it is full or read-only"
            again = next(back_offs, FAILED_AGAIN_SECONDS[-1])
            log.debug("the disk of %s could not be measured (%s); trying again in %.0f s", directory, why, again)
            await trio.sleep(again)

    def _stored(self) -> DiskRates:
        # Identify the disk by the resolved path: a store is moved with a symlink, and device numbers can change on
        # reboot.
        place = digest_hex(os.fsencode(os.path.realpath(self.store_root)))
        rates = read_state(self.home / FILE_NAME, DiskRates)
        return rates if rates and rates.place == place else DiskRates(place)

    def _store(self, rates: DiskRates) -> None:
        try:
            write_atomically(self.home / FILE_NAME, msgspec.json.encode(rates), make_directory=False)
        except OSError as error:
            log.warning("cannot write %s (%s); the next start will measure again", self.home / FILE_NAME, error)
