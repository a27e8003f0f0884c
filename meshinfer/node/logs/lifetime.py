"""Logs an agent's start, a change of its release, its end, and the abrupt end of the agent before it."""

from __future__ import annotations

import logging
from collections.abc import Generator
from contextlib import contextmanager

import trio

from meshinfer.base.build import build_version
from meshinfer.base.errors import MeshinferError, only_error_in
from meshinfer.config import Settings
from meshinfer.node.logs.abrupt_ends import SIGN_OF_LIFE_SECONDS, RunTrace, abrupt_end, tracing_run
from meshinfer.node.logs.log_file import entries_in, writing_log
from meshinfer.node.logs.wording import LIFETIME, START

log = logging.getLogger(LIFETIME)


@contextmanager
def logging_lifetime(settings: Settings) -> Generator[RunTrace]:
    """Write the log of the agent that runs in this context. The caller holds the lock on the home."""
    home, version, earlier = settings.home, build_version(), entries_in(settings.home)
    if end := abrupt_end(home, holds_lock=True):
        with writing_log(home, (), ()):  # flushed before its trace is replaced
            record = log.makeRecord(log.name, end.level, "", 0, end.text, (), None)
            record.created = max(end.time, earlier[-1].time if earlier else 0.0)
            log.handle(record)
    with writing_log(home, [settings.models_path], [settings.api_key]), tracing_run(home) as trace:
        log.info("meshinfer %s starts.", version)
        last = next((found[1] for each in reversed(earlier) if (found := START.match(each.text))), version)
        if last != version:
            log.info("meshinfer was changed from %s to %s.", last, version)
        try:
            yield trace
        except Exception as failure:
            _log_failure(failure)
            raise
        except BaseException:  # a cancellation is the request to end
            log.info("meshinfer ends.")
            raise
        log.info("meshinfer ends.")


def _log_failure(failure: Exception) -> None:
    error = only_error_in(failure) if isinstance(failure, ExceptionGroup) else failure
    while isinstance(failure, ExceptionGroup):
        failure = failure.exceptions[0]
    if isinstance(error, MeshinferError):
        log.error("meshinfer has failed: %s", error)
    else:
        log.error("meshinfer has crashed", exc_info=failure)


async def show_signs_of_life(trace: RunTrace) -> None:
    """Renew `trace` until cancelled, which is how the agent is asked to end."""
    try:
        while True:
            await trio.sleep(SIGN_OF_LIFE_SECONDS)
            await trio.to_thread.run_sync(trace.note_alive)
    finally:
        trace.note_stopping()
