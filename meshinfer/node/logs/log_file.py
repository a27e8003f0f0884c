"""Writes and reads `log.jsonl` in the home: one line for each message, however the agent was started.

Each line has a redacted text that may leave this laptop, and the unredacted text for the laptop's owner.
"""

from __future__ import annotations

import logging
import queue
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from logging.handlers import QueueHandler, QueueListener, RotatingFileHandler
from pathlib import Path
from typing import Any

import msgspec

from meshinfer.base.ids import ModelId
from meshinfer.base.node_names import known_models, known_names, with_names
from meshinfer.node.logs.abrupt_ends import abrupt_end, delete_trace
from meshinfer.node.logs.wording import is_for_people, milestone_of, shared_text
from meshinfer.system.files import read_file, remove, write_atomically
from meshinfer.system.privacy import touch_private
from meshinfer.system.redaction import replaced, secret_texts, without_paths_and_ids
from meshinfer.wire.logs import MAX_TEXT_CHARACTERS, LogEntry, LogPage, LogQuery

_NAMES = ("log.jsonl.2", "log.jsonl.1", "log.jsonl")
"""File names of the milestones of older logs, the rotated log and the current log."""
_OLD_MILESTONES = 200
"""How many of each kind outlast their log, so that a laptop that drops out all day displaces no update."""
_FILE_BYTES = 512 * 1024
"""Size at which the log is rotated, about 3,000 messages."""
_PAGE_BYTES = 128 * 1024
"""Size limit of one page of log entries: half of the largest message between nodes."""


@dataclass(frozen=True, slots=True)
class _Line:
    entry: LogEntry
    whole: str = ""
    """The unredacted text, if it differs from the redacted text."""


def read_log(home: Path, query: LogQuery, *, is_for_owner: bool = False) -> LogPage:
    """The entries that `query` selects. They are redacted unless `is_for_owner`. Blocks on disk I/O.

    They include an abrupt end that the next agent has yet to log.
    """
    lines = list(_lines(home))
    last = lines[-1].entry.number if lines else 0
    if end := abrupt_end(home):
        last, time = last + 1, max(end.time, lines[-1].entry.time if lines else 0.0)
        lines.append(_Line(LogEntry(last, time, "error" if end.level == logging.ERROR else "info", _cut(end.text))))
    after = query.after if query.after <= last else 0  # start over if the log was deleted since the last query
    entries = [
        replace(line.entry, text=line.whole) if is_for_owner and line.whole else line.entry
        for line in lines
        if line.entry.number > after and line.entry.time >= query.since
        if query.details or line.entry.level != "detail"
    ]
    if query.tail is not None:
        entries = entries[max(0, len(entries) - query.tail) :]
    size = 0
    for count, entry in enumerate(entries):
        if (size := size + len(msgspec.json.encode(entry))) > _PAGE_BYTES:
            return LogPage(tuple(entries[:count]), entries[count - 1].number, has_more=True)
    return LogPage(tuple(entries), last)


def entries_in(home: Path) -> list[LogEntry]:
    """All that agents have logged, redacted. Blocks."""
    return [line.entry for line in _lines(home)]


def delete_log(home: Path) -> None:
    delete_trace(home)
    for name in _NAMES:
        with suppress(FileNotFoundError):
            remove(home / name)


def _lines(home: Path, names: Iterable[str] = _NAMES) -> Iterator[_Line]:
    decoder = msgspec.json.Decoder(_Line)
    for name in names:
        with suppress(OSError):
            for line in read_file(home / name).splitlines():
                with suppress(msgspec.MsgspecError, UnicodeDecodeError):  # a crash or a full disk can cut a line
                    yield decoder.decode(line)


@contextmanager
def writing_log(home: Path, directories: Iterable[Path], secrets: Iterable[str]) -> Generator[None]:
    """Write meshinfer's messages to the log, in a thread. The caller holds the lock on the home.

    `directories` and `secrets` are redacted from each entry's shareable text.
    """
    records: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    file = _LogFile(home, secret_texts((home, *directories), secrets))
    writer, handler, logger = QueueListener(records, file), _Entries(records), logging.getLogger("meshinfer")
    handler.setLevel(logging.INFO)
    writer.start()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        writer.stop()
        with suppress(OSError):
            file.close()


class _Entries(QueueHandler):
    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        """Format the message at once, because its arguments may change before it is written."""
        prepared = super().prepare(record)
        prepared.__dict__["shared"] = shared_text(record)
        return prepared


class _LogFile(RotatingFileHandler):
    def __init__(self, home: Path, private: Mapping[str, str]) -> None:
        super().__init__(home / _NAMES[-1], maxBytes=_FILE_BYTES, backupCount=1, encoding="utf-8", delay=True)
        self._home, self._private = home, private
        self._number = max((line.entry.number for line in _lines(home)), default=0)

    def _open(self) -> Any:
        touch_private(Path(self.baseFilename))
        file = super()._open()
        file.write("\n" * bool(file.tell()))  # end a line that a crash has cut
        return file

    def doRollover(self) -> None:  # noqa: N802
        """Keep the milestones of the log that is dropped."""
        old = {line.entry.number: line for line in _lines(self._home, _NAMES[:2])}
        kinds: dict[str | None, list[int]] = {}
        for number, line in old.items():
            kinds.setdefault(milestone_of(line.entry.text), []).append(number)
        kept = sorted(number for kind, numbers in kinds.items() if kind for number in numbers[-_OLD_MILESTONES:])
        super().doRollover()
        if kept:
            with suppress(OSError):
                write_atomically(self._home / _NAMES[0], msgspec.json.Encoder().encode_lines(old[it] for it in kept))

    def emit(self, record: logging.LogRecord) -> None:
        self._number += 1
        super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        shared = _cut(without_paths_and_ids(replaced(with_names(record.__dict__["shared"]), self._private)))
        whole = _cut(with_names(record.getMessage()))
        if record.levelno >= logging.WARNING:
            level = "error" if record.levelno >= logging.ERROR else "warning"
        else:
            level = "info" if is_for_people(record) else "detail"
        # A name such as `Ada /home` has lost the part that looks like a path, and the rest must be redacted too.
        spellings = {each for name in known_names().values() for each in (name, without_paths_and_ids(name))}
        names = tuple(sorted(name for name in spellings - {"<path>", "<id>"} if name in shared))[:64]
        models = tuple(ModelId(each) for each in known_models() if each in shared)[:64]
        entry = LogEntry(self._number, record.created, level, shared, names, models)
        return msgspec.json.encode(_Line(entry, "" if whole == shared else whole)).decode()

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        """Ignore a failed write to the log file. The disk is probably full, and the agent still prints the message."""


def _cut(text: str) -> str:
    """Replace unencodable characters, and shorten a long text in the middle, since a traceback ends with its cause."""
    text, half = text.encode(errors="replace").decode(), MAX_TEXT_CHARACTERS // 2
    return text if len(text) <= MAX_TEXT_CHARACTERS else f"{text[: half - 1]}…{text[-half:]}"
