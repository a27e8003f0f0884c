"""Both ends of the confined processes that parse untrusted files.

**A process serves one client key**, so a malicious file that compromises it cannot read or change another key's files.

**A self-test chooses the sandbox mechanism.** Before a parser gets its first file, a fresh process parses built-in
sample files under each mechanism, strongest first, and the first that works is kept. The code calls this self-test
`trial`. A client's file cannot change the choice: a process that cannot confine itself exits, and a crash or a bad
reply fails only that file.

**No reply is trusted.** Its time, size and types are bounded, and a process that breaks a bound is killed.

A request is a length, and a list of arguments as in `wire.large_values`; an empty list asks for the self-test. A reply
is a length, a byte for its kind, and msgpack.
"""

from __future__ import annotations

import logging
import threading
import time
import warnings
import weakref
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple

import msgspec

from meshinfer.base.bounds import sized
from meshinfer.base.display import printable_line
from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.base.units import GIB
from meshinfer.system.confinement.process import ConfinedProcess, ParserStream, enter_confinement, gaps_of, mechanisms
from meshinfer.system.processes import KILLED_SECONDS, MESSAGE_HEADER
from meshinfer.wire.codec import encode
from meshinfer.wire.large_values import STEP_BYTES, pack_in_steps, unpack_in_steps

log = logging.getLogger(__name__)


MAX_PROCESSES = 3
"""The maximum number of processes for each parser.

Each client key needs its own, so raising it saves restarts when more keys take turns, and costs up to 100 MB for each
process.
"""
_RESULT, _ERROR = b"r", b"e"
_ERROR_CHARACTERS = 1000
_ERROR_BYTES = 20 * _ERROR_CHARACTERS
"""The size of the largest encoded `_Error`. It is added to every reply's size limit, so that an error always fits."""
_KILLED = -9

_Text = Annotated[str, sized(0, _ERROR_CHARACTERS)]


@dataclass(frozen=True, slots=True)
class _Error:
    what: _Text
    expected: _Text = ""
    do: _Text = ""
    cause: _Text = ""
    """The library's own error. Only the self-test reports it."""


class ParserLimits(NamedTuple):
    """The limits for one file."""

    seconds: float
    memory_bytes: int
    reply_bytes: int


_TRIAL_LIMITS = ParserLimits(120.0, 2 * GIB, 0)
"""The limits for a parser's self-test, which takes a second, or ten if its libraries must be compiled to bytecode."""


class ParserTooSlow(Exception):
    """A file exceeded its time limit."""


class ParserTooLarge(Exception):
    """A file exceeded its limit for memory."""


class ParserEnded(Exception):
    """The process crashed, or was killed for an invalid reply."""


@dataclass(frozen=True, slots=True)
class Confinement:
    """The sandbox mechanism that a parser's self-test has chosen."""

    mechanism: str
    failure: str = ""
    """Why the strongest mechanism failed the self-test, if it did."""
    is_broken: bool = False
    """Whether the self-test also fails without confinement. The parser then keeps the strongest mechanism."""

    @property
    def gaps(self) -> tuple[str, ...]:
        return gaps_of(self.mechanism)


_confinements: dict[str, Confinement] = {}
"""The result of each module's self-test, for the life of this process."""
_trial_locks = defaultdict[str, threading.Lock](threading.Lock)


class Parser[R]:
    """The handle for the processes that run `module`, which calls `serve_parser`. Not thread-safe.

    Args:
        purpose: what they do, as in `read documents`.
        reply: the type of a result, with its bounds.
        idle_seconds: the idle time after which a process is ended.
    """

    def __init__(self, module: str, purpose: str, reply: type[R], idle_seconds: float) -> None:
        self._module, self._purpose, self._idle_seconds = module, purpose, idle_seconds
        self._decoder = msgspec.msgpack.Decoder(reply)
        self._processes: dict[str, ConfinedProcess] = {}
        """The idle processes by client key id, least recently used first."""
        self._unused: list[ConfinedProcess] = []
        """The process that has passed the self-test. It is kept for the first client key that needs a process."""
        weakref.finalize(self, _end_all, self._processes, self._unused)

    def parse[T](
        self,
        client_key_id: str,
        arguments: tuple[object, ...],
        limits: ParserLimits,
        checked: Callable[[R], T],
    ) -> T:
        """Parse a file in the process of its key. Blocks.

        `checked` converts the reply, and raises ValueError if it is invalid in a way that its type cannot express.

        Raises:
            BadInput: the parser refuses the file.
            ParserTooSlow, ParserTooLarge, ParserEnded: the process was killed or crashed while parsing the file.
            MeshinferError: no process can be started.
        """
        request = pack_in_steps(arguments)

        def parse_in(process: ConfinedProcess) -> T:
            reply = _exchange(process, request, limits, lambda data: checked(self._decoder.decode(data)))
            self._processes[client_key_id] = process
            if isinstance(reply, _Error):
                what, expected, do = map(printable_line, (reply.what, reply.expected, reply.do))
                raise BadInput(what, expected=expected, do=do)
            return reply

        if warm := self._processes.pop(client_key_id, None):
            with suppress(_ProcessLost):  # it may have been ended while idle
                return parse_in(warm)
        return parse_in(self._fresh_process())

    def confinement(self) -> Confinement:
        """How the processes are confined.

        The first call runs the self-test. Raises MeshinferError if high load or a lack of memory keeps it from
        finishing.
        """
        with _trial_locks[self._module]:
            if self._module not in _confinements:
                found = _confinements[self._module] = self._choose_mechanism()
                if found.failure and not found.is_broken:
                    log.warning("the process to %s is not fully confined: %s", self._purpose, found.failure)
            return _confinements[self._module]

    def _fresh_process(self) -> ConfinedProcess:
        mechanism = self.confinement().mechanism
        for key_id in [key_id for key_id, each in self._processes.items() if not each.is_alive]:
            self._processes.pop(key_id).end()
        if len(self._processes) >= MAX_PROCESSES:  # guests never displace the owner, whose id is empty
            self._processes.pop(next(filter(None, self._processes))).end()
        while self._unused:
            if (process := self._unused.pop()).is_alive and process.mechanism == mechanism:
                return process
            process.end()
        try:
            return ConfinedProcess(self._module, mechanism, self._idle_seconds)
        except OSError as error:
            raise MeshinferError(f"no process can be started to {self._purpose}: {error}") from error

    def _choose_mechanism(self) -> Confinement:
        offered, failure = mechanisms(), ""
        for index, mechanism in enumerate(offered):
            if problem := self._run_trial(mechanism):
                failure = failure or f"the trial with {mechanism} failed: {problem}"
                continue
            # The stronger mechanisms may have failed from a temporary lack of resources, which clients can cause. So
            # try them again before accepting a weaker one.
            stronger = next((each for each in offered[:index] if not self._run_trial(each)), mechanism)
            return Confinement(stronger, "" if stronger == offered[0] else failure)
        return Confinement(offered[0], failure, is_broken=True)

    def _run_trial(self, mechanism: str) -> str:
        """Run the self-test in a fresh process under `mechanism`. Returns the problem, or "" if it passes."""
        try:
            process = ConfinedProcess(self._module, mechanism, self._idle_seconds)
        except OSError as error:
            return f"its process cannot be started ({error})"
        try:
            error = _exchange(process, pack_in_steps(()), _TRIAL_LIMITS, lambda _: None)
        except (ParserEnded, ParserTooSlow, ParserTooLarge) as ended:
            code = process.exit_code(KILLED_SECONDS)
            if isinstance(ended, _ProcessLost) and code not in (None, _KILLED):
                return f"its process ended with code {code}"
            # High load or a lack of memory says nothing about the mechanism, so the self-test is repeated for the
            # next file.
            do = "free some memory, and try again"
            raise MeshinferError(f"the process to {self._purpose} did not finish its start", do=do) from None
        if error is not None:
            process.end()
            return printable_line(f"{error.what} ({error.cause})" if error.cause else error.what)
        _end_all({}, self._unused)
        self._unused.append(process)
        return ""


class _ProcessLost(ParserEnded):
    """The process has closed its stream."""


def _end_all(processes: dict[str, ConfinedProcess], unused: list[ConfinedProcess]) -> None:
    for process in (*processes.values(), *unused):
        process.end()
    unused.clear()


def _exchange[T](
    process: ConfinedProcess, request: bytearray, limits: ParserLimits, decode: Callable[[memoryview], T]
) -> T | _Error:
    """Send a request, and return the validated result or an `_Error`. If that fails, the process is ended."""
    deadline = time.monotonic() + limits.seconds
    process.set_busy(limits.memory_bytes)
    try:
        # A process that cannot confine itself sends its error and exits without reading.
        with suppress(BrokenPipeError, ConnectionResetError):
            _send(process.stream, request, deadline)
        data = memoryview(_receive(process.stream, limits.reply_bytes + _ERROR_BYTES, deadline))
        reply = msgspec.msgpack.decode(data[1:], type=_Error) if bytes(data[:1]) == _ERROR else decode(data[1:])
    except BaseException as error:
        is_lost = isinstance(error, EOFError | OSError) and not isinstance(error, TimeoutError)
        if is_lost:
            process.exit_code(1.0)  # let a crashing process finish, so that its own exit code is reported
        process.end()
        if isinstance(error, TimeoutError):
            raise ParserTooSlow from None
        if is_lost:
            raise (ParserTooLarge if process.is_too_large else _ProcessLost) from None
        if isinstance(error, ValueError | RecursionError | msgspec.MsgspecError):
            raise ParserEnded from None
        raise
    process.set_idle()
    return reply


def _send(stream: ParserStream, data: bytes | bytearray, deadline: float | None = None) -> None:
    view = memoryview(data)
    for piece in (
        MESSAGE_HEADER.pack(len(data)),
        *(view[at : at + STEP_BYTES] for at in range(0, len(view), STEP_BYTES)),
    ):
        _limit_wait(stream, deadline)
        stream.sendall(piece)


def _receive(stream: ParserStream, max_bytes: int, deadline: float | None = None) -> bytearray:
    """The next message. Raises ValueError if it is too large, EOFError, and OSError, which includes TimeoutError."""

    def exactly(count: int) -> bytearray:
        data = bytearray()
        while len(data) < count:
            _limit_wait(stream, deadline)
            if not (piece := stream.recv(min(STEP_BYTES, count - len(data)))):
                raise EOFError
            data += piece
        return data

    (size,) = MESSAGE_HEADER.unpack(exactly(MESSAGE_HEADER.size))
    if size > max_bytes:
        raise ValueError(f"a message of {size} bytes")
    return exactly(size)


def _limit_wait(stream: ParserStream, deadline: float | None) -> None:
    if deadline is not None:
        if (seconds := deadline - time.monotonic()) <= 0:
            raise TimeoutError
        stream.settimeout(seconds)


def serve_parser(parse: Callable[..., object], trial: Callable[[], None]) -> None:
    """In the child process: confine it, then reply to each request with the result of `parse`.

    Import the parser's libraries first: a confined process cannot store their bytecode. `trial` is the self-test. It
    parses built-in sample files, and raises if a result is wrong.
    """
    warnings.simplefilter("ignore")  # the warnings concern users' files, which the operator cannot fix
    stream, failure = enter_confinement()
    with suppress(EOFError, OSError):  # the parent is gone
        if failure:
            _send(stream, _error_reply(BadInput("met a parser that cannot be confined", do="try again"), failure))
            return
        while True:
            _send(stream, _reply_to(unpack_in_steps(_receive(stream, 2**32)), parse, trial))


def _reply_to(arguments: list[Any], parse: Callable[..., object], trial: Callable[[], None]) -> bytes:
    try:
        return _RESULT + encode(parse(*arguments) if arguments else trial())
    except BadInput as error:
        return _error_reply(error, error.__cause__)
    except Exception as error:
        if arguments:
            raise
        return _error_reply(BadInput("a trial file was not read"), error)


def _error_reply(error: BadInput, cause: BaseException | None) -> bytes:
    texts = (error.what, error.expected, error.do, repr(cause) if cause else "")
    return _ERROR + encode(_Error(*(text[:_ERROR_CHARACTERS].encode(errors="replace").decode() for text in texts)))
