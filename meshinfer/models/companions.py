"""Pulls a known model's *companion*: its separate MTP head, or its draft model (`catalogue.toml`).

The companion's download starts when the model's first bytes arrive, so nothing is downloaded if the model is refused. A
companion is at most a tenth of the model's size, so it has usually arrived or failed long before the model is complete.
Its failure is only logged.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from pathlib import Path

import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import ModelId
from meshinfer.base.nurseries import alongside
from meshinfer.base.polling import wait_until
from meshinfer.config import Settings
from meshinfer.models.catalogue import KNOWN_HEADS, companion_of, held_as
from meshinfer.models.progress import Progress
from meshinfer.models.pull_process import pull_in_process

log = logging.getLogger(__name__)

STALL_SECONDS = 5.0
"""After the main model is stored, the download of its draft model or MTP head is cancelled if it stalls this long."""
_POLL_SECONDS = 0.1


def missing_companion(model_id: str, settings: Settings, held: Collection[str]) -> ModelId | None:
    """The draft model or MTP head to pull with a model. None if it is already stored or the settings disable it."""
    companion = companion_of(model_id) if settings.speculative_decoding else None
    is_wanted = companion and not held_as(companion, held) and (settings.mtp or companion not in KNOWN_HEADS)
    return companion if is_wanted else None


@contextmanager
def pulling_beside(
    companion: ModelId | None, root: Path, show: Callable[[Progress], None], *, even_if_stored: bool
) -> Generator[Callable[[Progress], None]]:
    """Yield the progress callback for a model's pull, and pull its draft model or MTP head in the background."""
    if companion is None:
        yield show
        return
    latest, heard_at, allowed_seconds = Progress("", 0, 0), math.inf, math.inf

    def note(progress: Progress) -> None:
        nonlocal latest, heard_at
        is_described = progress.phase == "reading"  # this phase counts no bytes, so any report is progress
        if is_described or (progress.what, progress.done_bytes) != (latest.what, latest.done_bytes):
            latest, heard_at = progress, time.monotonic()

    async def cancel_when_stalled(scope: trio.CancelScope) -> None:
        await wait_until(lambda: time.monotonic() - heard_at >= allowed_seconds, _POLL_SECONDS)
        scope.cancel()

    async def get() -> None:
        nonlocal heard_at
        heard_at = time.monotonic()
        async with alongside(cancel_when_stalled):
            try:
                await pull_in_process(companion, root, note, check_for_update=False)
            except (MeshinferError, OSError) as error:
                log.debug("%s is not pulled: %s", companion, error)

    thread, once = threading.Thread(target=trio.run, args=(get,), name="companion"), threading.Lock()

    def show_model(progress: Progress) -> None:
        if progress.done_bytes and once.acquire(blocking=False):
            thread.start()
        show(progress)

    try:
        yield show_model
        if even_if_stored and once.acquire(blocking=False):
            thread.start()
        allowed_seconds = STALL_SECONDS
        while thread.is_alive():
            if latest.total_bytes:
                show(latest)
            thread.join(_POLL_SECONDS)
    finally:
        allowed_seconds = 0.0
