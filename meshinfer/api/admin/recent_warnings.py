"""Records the warnings that `meshinfer up` prints, for the web page and `meshinfer doctor`."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass

from meshinfer.base.node_names import with_names

KEPT_WARNINGS = 20
_CHARACTERS = 1000
_FIGURE = re.compile(r"(?<![\w.:-])[\d.,]+ ?(?:%|(?:ms|s|min|[KMGT]i?B|[kMG]bit|tokens|times)\b)")
"""Matches a measurement in a warning. A unit is required, because names and addresses contain numbers too."""


@dataclass(frozen=True, slots=True)
class Warned:
    """A warning with its remedy. Times are Unix times."""

    text: str
    first: float
    last: float
    count: int = 1
    topic: str = ""
    """The `WarningTopic` with which the warning was logged, if any."""


class RecentWarnings(logging.Handler):
    """Keeps the most recent warnings, without duplicates. A warning with new figures replaces the earlier one."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._by_text: dict[tuple[str, ...], Warned] = {}

    def emit(self, record: logging.LogRecord) -> None:
        """Record one warning. Called from any thread, with this handler's lock held."""
        text = with_names(record.getMessage())[:_CHARACTERS].encode(errors="replace").decode()  # invalid bytes in names
        now = time.time()
        key = tuple(_FIGURE.split(text))
        last = self._by_text.pop(key, None)
        topic = str(getattr(record, "topic", ""))
        self._by_text[key] = Warned(text, last.first if last else now, now, last.count + 1 if last else 1, topic)
        if len(self._by_text) > KEPT_WARNINGS:
            del self._by_text[next(iter(self._by_text))]

    def all(self) -> tuple[Warned, ...]:
        """The warnings, oldest first."""
        self.acquire()
        try:
            return tuple(self._by_text.values())
        finally:
            self.release()

    @contextmanager
    def listening(self) -> Generator[None]:
        """Record the warnings that are logged inside this context."""
        logger = logging.getLogger("meshinfer")
        logger.addHandler(self)
        try:
            yield
        finally:
            logger.removeHandler(self)
