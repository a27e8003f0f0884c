"""Provides the masks of allowed tokens for the sessions that use structured output.

A separate process tracks each grammar's state (`text.grammar.process`). It starts with the first grammar, or as soon as
the model is loaded if this node has used a grammar with the model in the last month (`were_used`). It is a separate
process for two reasons:

- Building the vocabulary holds the GIL for 0.5 to 2.5 s (50,000 and 150,000 tokens on two busy
  cores). In the runner's process, no step would run meanwhile, and the first stage would time out.
- It computes the token masks while the layers compute the next step, also those after each draft token.

Only the engine thread calls the methods. A thread of this object reads the process's replies.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.base.ids import SessionId
from meshinfer.models.formats.filenames import FORMATS_USED
from meshinfer.system.processes import Child, MessageSocket, kill_child, start_child
from meshinfer.wire.grammar_process import GRAMMAR_ANSWERS, GRAMMAR_ORDERS, Advance, Allowed, Follow, Forget
from meshinfer.wire.records import MAX_RECORD_BYTES, UseGrammar

log = logging.getLogger(__name__)

SLOW_SECONDS = 1.0
"""How long a step waits for the mask of allowed tokens, which takes 0.01 to 20 ms and is usually ready in advance.

The limit must stay short: the step's other sessions wait too, and after 2 s the first stage would declare the pipeline
broken.
"""

REMEMBERED_SECONDS = 30 * 86400.0
"""If a model was used with a grammar within this time, the grammar process starts as soon as the model loads.

The first structured response then starts 1 to 2 s sooner. The process is not always started, because it takes 100 MB or
more.
"""

Key = tuple[str, SessionId]
"""Identifies a session by the fingerprint of its origin's certificate and its session id."""


class Grammars(Protocol):
    """The interface through which the last stage applies grammars for structured output."""

    def use(self, origin: str, record: UseGrammar) -> None:
        """Start compiling a session's grammar in the background. A `GrammarPrepared` message reports the result."""
        ...

    def allowed(self, key: Key, index: int) -> bytes:
        """The tokens that the grammar allows as token `index` of the response, one bit for each id, lowest first.

        Raises:
            Refused: the grammar is not here, its process has ended, or it is too slow. The origin can send it again.
            BadInput: the grammar does not work.
        """
        ...

    def expect(self, key: Key, token_ids: Sequence[int]) -> None:
        """Start computing the masks after these draft tokens."""
        ...

    def advance(self, key: Key, token_id: int) -> None:
        """Advance the session's grammar by the token that was just sampled."""
        ...

    def forget(self, key: Key) -> None: ...

    def forget_origin(self, origin: str) -> None: ...

    def clear(self) -> None: ...


def were_used(directory: Path, now: float) -> bool:
    """Whether the model in `directory` was recently used with a grammar on this node. `now` is Unix time."""
    try:
        return now - (directory / FORMATS_USED).stat().st_mtime < REMEMBERED_SECONDS
    except OSError:
        return False


@dataclass(frozen=True, slots=True)
class GrammarPrepared:
    """Reports that a session's grammar is ready, or that preparing it failed with `error`."""

    key: Key
    error: MeshinferError | None


@dataclass(slots=True)
class _Followed:
    key: Key
    number: int
    index: int
    """Index, within the response, of the next token."""
    is_prepared: bool = False
    masks: dict[int, bytes] = field(default_factory=dict[int, bytes])
    """By index. An empty one means that the grammar fails there."""
    expected: list[int] = field(default_factory=list[int])
    """The draft tokens from `index` on."""
    revision: int = 0
    error: MeshinferError | None = None


class GrammarProcess:
    """Implements `Grammars` with a child process that computes the token masks.

    Args:
        command: starts the process; `{fd}` stands for its end of the socket pair.
        report: called on another thread with each `GrammarPrepared`.
    """

    def __init__(self, command: Sequence[str], report: Callable[[GrammarPrepared], None]) -> None:
        self._command = command
        self._report = report
        self._changed = threading.Condition()
        """Guards all mutable fields, and is notified when a token mask or an error arrives."""
        self._followed: dict[int, _Followed] = {}
        self._numbers: dict[Key, int] = {}
        self._last_number = 0
        self._unsent: list[bytes] | None = None
        """Messages queued while the grammar process starts. None before it is started, and once it is ready."""
        self._connection: MessageSocket | None = None
        self._process: Child[bytes] | None = None

    def start(self) -> None:
        """Start the grammar process, unless it is already running or starting."""
        with self._changed:
            if self._connection is None and self._unsent is None:
                self._unsent = []
                threading.Thread(target=self._run, name="grammars", daemon=True).start()

    def use(self, origin: str, record: UseGrammar) -> None:
        key = origin, record.session_id
        self.forget(key)
        with self._changed:
            self._last_number = number = self._last_number + 1
            self._followed[number] = _Followed(key, number, len(record.emitted_ids))
            self._numbers[key] = number
        self.start()
        self._send(Follow(number, record.grammar, record.emitted_ids, record.stop_token_ids))

    def allowed(self, key: Key, index: int) -> bytes:
        with self._changed:
            followed = self._followed.get(self._numbers.get(key, 0))
            if followed is None:
                raise Refused(f"the grammar of session {key[1]} is not here")
            if followed.index != index:
                raise Refused(f"the grammar of session {key[1]} is at token {followed.index}, not at {index}")
            if not self._changed.wait_for(lambda: followed.error or index in followed.masks, SLOW_SECONDS):
                # Report a retryable error rather than BadInput, because a busy machine may be the cause.
                followed.error = Refused(f"the grammar took more than {SLOW_SECONDS:.0f} s for one token")
            if followed.error is not None:
                raise followed.error
            if not (bits := followed.masks[index]):
                raise BadInput("the grammar cannot continue the response")
            return bits

    def expect(self, key: Key, token_ids: Sequence[int]) -> None:
        if followed := self._followed.get(self._numbers.get(key, 0)):
            followed.expected = list(token_ids)
            self._send(
                Advance(followed.number, followed.index, tuple(token_ids), is_draft=True, revision=followed.revision)
            )

    def advance(self, key: Key, token_id: int) -> None:
        with self._changed:
            if (followed := self._followed.get(self._numbers.get(key, 0))) is None:
                return
            followed.index += 1
            if followed.expected[:1] == [token_id]:
                del followed.expected[0]
                followed.masks.pop(followed.index - 1, None)
                return
            followed.masks, followed.expected, followed.revision = {}, [], followed.revision + bool(followed.expected)
        self._send(Advance(followed.number, followed.index - 1, (token_id,), revision=followed.revision))

    def forget(self, key: Key) -> None:
        with self._changed:
            number = self._numbers.pop(key, None)
            if number is None:
                return
            del self._followed[number]
        self._send(Forget(number))

    def forget_origin(self, origin: str) -> None:
        for key in [key for key in self._numbers if key[0] == origin]:
            self.forget(key)

    def clear(self) -> None:
        for key in list(self._numbers):
            self.forget(key)

    def stop(self) -> None:
        """Kill the grammar process, which also exits when the runner does. The next grammar starts a new one."""
        if self._process is not None:
            self._process.kill()

    def _send(self, order: Follow | Advance | Forget) -> None:
        data = GRAMMAR_ORDERS.encode(order)
        with self._changed:
            if self._unsent is not None:
                self._unsent.append(data)
                return
            connection = self._connection
        if connection is not None:
            try:
                connection.send_bytes(data)
            except OSError:  # the grammar process has exited, which the reader thread handles
                log.debug("the process for grammars takes nothing")

    # --- the reader thread ----------------------------------------------------------------------

    def _run(self) -> None:
        """Start the grammar process, and read its replies until it exits."""
        ended = "could not be started"
        try:
            # Keep the grammar process in the runner's POSIX session, so that the OS schedules it within the runner's
            # CPU share.
            process, (end,) = start_child(self._command, sockets=1, start_new_session=False)
            self._process, ours = process, MessageSocket(end, MAX_RECORD_BYTES)
            ended = "has ended"
            try:
                ours.recv_bytes()  # wait until the process is ready and reading, so that sends do not block
                while data := self._next_unsent(ours):
                    ours.send_bytes(data)
                    while ours.poll():  # drain the replies, because the process stops reading if they fill the socket
                        self._take(GRAMMAR_ANSWERS.decode(ours.recv_bytes(), MAX_RECORD_BYTES))
                while True:
                    self._take(GRAMMAR_ANSWERS.decode(ours.recv_bytes(), MAX_RECORD_BYTES))
            finally:
                kill_child(process)
                ours.close()
        except (OSError, EOFError) as error:
            log.info("the process for grammars %s: %s", ended, error or type(error).__name__)
        finally:
            self._end(Refused(f"the process for grammars {ended}"))

    def _next_unsent(self, connection: MessageSocket) -> bytes | None:
        """Pop the next message queued during start-up. If none is left, switch to sending directly on `connection`."""
        with self._changed:
            if self._unsent:
                return self._unsent.pop(0)
            self._connection, self._unsent = connection, None
            return None

    def _take(self, answer: object) -> None:
        report = None
        with self._changed:
            followed = self._followed.get(getattr(answer, "number", 0))
            if followed is None:
                return
            if isinstance(answer, Allowed):
                followed.masks |= {answer.index: answer.bits} if answer.revision == followed.revision else {}
            else:
                followed.error = BadInput(getattr(answer, "what", ""))
            if not followed.is_prepared:
                followed.is_prepared = True
                report = GrammarPrepared(followed.key, followed.error)
            self._changed.notify_all()
        if report is not None:
            self._report(report)

    def _end(self, error: MeshinferError) -> None:
        """Fail all sessions with a grammar, because the grammar process has exited. The next grammar restarts it."""
        with self._changed:
            self._connection = self._unsent = None
            lost = list(self._followed.values())
            for followed in lost:
                followed.error = followed.error or error
            self._changed.notify_all()
        for followed in lost:
            if not followed.is_prepared:
                self._report(GrammarPrepared(followed.key, error))
