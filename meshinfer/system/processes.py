"""Child processes: how they start, communicate and end.

The trio versions are in `async_processes`, as runners avoid trio.

Every child starts with `start_child`:

- A new interpreter is executed, not forked, because MLX does not survive a fork.
- Its environment has no secrets (join code, API key, the hub's token), because other processes can read it.
- It has its own session, so a Ctrl-C in the terminal reaches only the parent. The parent then ends its children in order,
  and none looks as if it had crashed.
- On Windows, it and its descendants are killed when the parent ends, unless it is `detached` (`system.windows.processes`).

There are two kinds of children:

    a server   has a socket pair with its parent, for messages and passed connections (`MessageSocket`). It exits when the
               pair closes, including when the parent is killed.
    a job      prints JSON, an object per line. The last one is its result, or its error (`error_line`). It can be run by hand.

A tool (`run_tool`) is a program that its caller waits for, such as a compiler or `systemctl`. It gets no secrets
either, but stays in the caller's session, so Ctrl-C ends it and it can ask for a password.
"""

from __future__ import annotations

import json
import mmap
import os
import queue
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple, NoReturn

from meshinfer.base.errors import ERRORS_BY_CODE, DeadlineExceeded, MeshinferError, OutOfMemory, ProtocolError, facts_in
from meshinfer.system.network.sockets import READABLE, Poller, socket_pair

if sys.platform == "win32":
    from meshinfer.system.windows import processes as windows

Child = subprocess.Popen
ChildOutput = subprocess.CompletedProcess
PIPE, DEVNULL = subprocess.PIPE, subprocess.DEVNULL

HUB_TOKEN_VARIABLES = frozenset({"HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"})
SECRET_VARIABLES = frozenset({"MESHINFER_JOIN_CODE", "MESHINFER_API_KEY", *HUB_TOKEN_VARIABLES})
SOCKET_ARGUMENT = "{fd}"
"""A placeholder in a child's command.

It expands to one argument for each socket pair, which the child passes to `parent_socket`.
"""
LOOK_SECONDS = 0.2
"""Interval of the callbacks of `wait_watched`: short enough for a smooth progress bar."""
KILLED_SECONDS = 5.0
"""How long to wait for a killed process. The kernel frees tens of gigabytes in 1 to 2 s. A process that hangs in the
kernel (a dead disk, a driver) may never end."""
QUERY_SECONDS = 5.0
"""Time limit for a tool that only reports a setting."""
MAX_STACK_BYTES = (255 if sys.platform == "win32" else 256) * 1024 * 1024
"""The largest stack to request for a thread. Python on Windows refuses 256 MiB."""
MESSAGE_HEADER = struct.Struct(">I")
"""The length prefix of each message: a big-endian 32-bit integer."""
_CONNECTION_HEADER = MESSAGE_HEADER.pack(2**32 - 1)
"""On Windows, this header announces a shared socket, followed by the message that the socket belongs to."""
_MAX_OUTPUT_BYTES = 4 * 1024 * 1024


# --- start and end --------------------------------------------------------------------------------


def module_command(module: str, *arguments: str) -> list[str]:
    """The command that runs a Python module with this interpreter."""
    # -P: do not import modules from the current directory, which may contain a file named mlx.py.
    return [sys.executable, "-P", "-m", module, *arguments]


def without_secrets(keep: Collection[str] = ()) -> dict[str, str]:
    """This process's environment without its secrets, except for those named in `keep`."""
    return {name: value for name, value in os.environ.items() if name not in SECRET_VARIABLES or name in keep}


def child_options() -> dict[str, Any]:
    """The default options of a child, for `subprocess.Popen` or trio."""
    return {"stdin": subprocess.DEVNULL, "env": without_secrets(), "start_new_session": True}


class PreparedChild(NamedTuple):
    arguments: list[str] | str
    options: dict[str, Any]
    ours: list[socket.socket]
    """The parent's ends of the socket pairs."""
    adopt: Callable[[int], None] = lambda _pid: None
    """To be called with the child's process id as soon as it has started."""


@contextmanager
def prepare_child(command: Sequence[str], sockets: int, options: Mapping[str, Any]) -> Generator[PreparedChild]:
    """Yield the arguments, options and sockets for a child, which must be started inside this context.

    The child's ends of its sockets are closed on exit; after an error, the parent's too.
    """
    with ExitStack() as child_ends, ExitStack() as on_error:
        ours: list[socket.socket] = []
        theirs: list[socket.socket] = []
        for _ in range(sockets):
            parent_end, child_end = socket_pair()
            ours.append(on_error.enter_context(parent_end))
            theirs.append(child_ends.enter_context(child_end))
        options = {**child_options(), **options}
        if sys.platform == "win32":
            handles, passing, share = windows.offer_sockets(theirs, child_ends)

            def adopt(pid: int) -> None:
                windows.confine(pid)
                share(pid)

            translated = windows.translate(_with_sockets(command, handles), windows.in_utf_8(passing | options))
            yield PreparedChild(*translated, ours, adopt)
        else:
            descriptors = [end.fileno() for end in theirs]
            arguments = _with_sockets(command, descriptors)
            yield PreparedChild(arguments, {"pass_fds": descriptors, **options}, ours)
        on_error.pop_all()


def _with_sockets(command: Sequence[str], numbers: Sequence[int]) -> list[str]:
    arguments: list[str] = []
    for argument in command:
        arguments += map(str, numbers) if numbers and argument == SOCKET_ARGUMENT else [argument]
    return arguments


def start_child(
    command: Sequence[str], *, sockets: int = 0, detached: bool = False, **options: Any
) -> tuple[Child[Any], list[socket.socket]]:
    """Start a child with `sockets` socket pairs, and return it and our ends. `options` are those of `subprocess.Popen`.

    A `detached` child outlives this process and its terminal, and has no sockets.

    Raises:
        OSError: the process cannot be started.
    """
    assert not (detached and sockets)
    with prepare_child(command, sockets, options) as child:
        if sys.platform == "win32" and detached:
            return windows.start_detached(child.arguments, child.options), []
        process = subprocess.Popen[Any](child.arguments, **child.options)
        child.adopt(process.pid)
        return process, child.ours


def parent_socket(argument: int | str) -> socket.socket:
    """In a child: its end of a socket pair, from the argument that replaced `SOCKET_ARGUMENT`."""
    if sys.platform == "win32":
        return windows.accept_socket(int(argument))
    return socket.socket(fileno=int(argument))


def wait_for_end_of_stdin() -> None:
    """In a child: block until the parent has closed standard input, or has ended."""
    if sys.platform == "win32":
        windows.wait_for_end_of_stdin()
    else:
        while os.read(0, 4096):
            pass


def has_ended(process: Child[Any], seconds: float) -> bool:
    """Whether a child ends within `seconds`."""
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        return False
    return True


def kill_child(process: Child[Any]) -> None:
    """Kill a child that still runs, and wait up to `KILLED_SECONDS` for its end. Windows also kills its descendants."""
    if sys.platform == "win32" and process.poll() is None:
        windows.kill_job(process.pid)
    process.kill()
    has_ended(process, KILLED_SECONDS)


def wait_watched(process: Child[Any], seconds: float, what: str, look: Callable[[], None], *, do: str) -> int:
    """Wait for `process` and return its exit code. Calls `look` regularly; if that raises, the process is killed.

    Raises:
        DeadlineExceeded: the process took more than `seconds`. `what` and `do` are the job and the advice in its text.
    """
    deadline = time.monotonic() + seconds
    try:
        while not has_ended(process, LOOK_SECONDS):
            look()
            if time.monotonic() > deadline:
                raise DeadlineExceeded(f"{what} took more than {seconds:.0f} s", do=do)
        return process.returncode
    finally:
        kill_child(process)


def run_watched(
    command: Sequence[str], seconds: float, what: str, on_poll: Callable[[], None], *, do: str, **options: Any
) -> ChildOutput[bytes]:
    """Start a child, wait for it as `wait_watched` does, and return the end of its output."""
    # Files instead of pipes, because nobody reads the output while the process runs and a full pipe would block it.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        process, _ = start_child(command, stdout=output, stderr=errors, **options)
        return ChildOutput(command, wait_watched(process, seconds, what, on_poll, do=do), _tail(output), _tail(errors))


def run_bounded(command: Sequence[str], given: bytes, seconds: float, memory_bytes: int) -> bytes:
    """Run a child that reads all of `given`, and return its output, which must fit into a pipe: 4 kB.

    Raises:
        DeadlineExceeded, OutOfMemory: it was killed at a limit.
        OSError: it cannot be started, or has ended before it read its input.
    """
    process, _ = start_child(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL)
    assert process.stdin is not None
    assert process.stdout is not None

    def look() -> None:
        if _resident_bytes(process.pid) > memory_bytes:
            raise OutOfMemory(f"a child process took more than {memory_bytes} bytes")

    with process.stdout:
        try:
            with process.stdin:
                process.stdin.write(given)
            wait_watched(process, seconds, "a child process", look, do="")
        finally:
            kill_child(process)
        return process.stdout.read()


def _resident_bytes(pid: int) -> int:
    return int(_usage(pid, lambda process: process.memory_info().rss))


def used_cpu_seconds(pid: int) -> float:
    """The CPU time of a child. 0 if it has ended."""
    return _usage(pid, lambda process: sum(process.cpu_times()[:2]))


@dataclass(frozen=True, slots=True)
class ProcessActivity:
    """The signs by which a slow process differs from one that hangs. A system that lacks one gives 0 or False."""

    cpu_seconds: float = 0.0
    taken_bytes: int = 0
    """Its resident memory plus what it has read from disks. This grows while it loads a file, mapped or not."""
    waits_for_disk: bool = False


def process_activity(pid: int) -> ProcessActivity:
    return ProcessActivity(used_cpu_seconds(pid), int(_usage(pid, _taken_bytes)), _waits_for_disk(pid))


def _taken_bytes(process: Any) -> int:
    memory = process.memory_info()
    read_bytes = getattr(memory, "pageins", 0) * mmap.PAGESIZE  # macOS
    if sys.platform == "linux" and hasattr(process, "io_counters"):  # Windows counts reads from pipes too
        read_bytes = process.io_counters().read_bytes
    return memory.rss + read_bytes


def _waits_for_disk(pid: int) -> bool:
    """Whether any thread is in uninterruptible sleep. Only Linux shows that."""
    for stat in Path(f"/proc/{pid}/task").glob("*/stat") if sys.platform == "linux" else ():
        with suppress(OSError):  # the thread has ended
            if stat.read_bytes().rpartition(b")")[2].startswith(b" D"):
                return True
    return False


def _usage(pid: int, of: Callable[[Any], float]) -> float:
    """Measure a child with `of`. On Windows, a virtual environment's python.exe starts the interpreter as its own child."""
    import psutil  # noqa: PLC0415 - most commands do not need it

    try:
        process = psutil.Process(pid)
        return sum(map(of, [process, *(process.children() if sys.platform == "win32" else ())]))
    except psutil.Error:  # it has just ended
        return 0.0


def _tail(file: IO[bytes]) -> bytes:
    file.seek(max(0, file.seek(0, os.SEEK_END) - _MAX_OUTPUT_BYTES))
    return file.read(_MAX_OUTPUT_BYTES)


def replace_process(command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Replace this process with `command`, as `exec` does. The first element must be the program's path."""
    if sys.platform == "win32":
        windows.replace_process(command, environment)
    else:
        os.execve(command[0], list(command), environment)  # noqa: S606


# --- tools ----------------------------------------------------------------------------------------


def run_tool(command: Sequence[str], seconds: float | None = None, **options: Any) -> ChildOutput[str]:
    """Run a tool and return its output, whatever its exit code. `options` are those of `subprocess.Popen`.

    Raises:
        TimeoutError: it was killed after `seconds`.
        OSError: it cannot be started.
    """
    options = {"stdin": DEVNULL, "stdout": PIPE, "stderr": PIPE, "env": without_secrets(), **options}
    try:
        if sys.platform == "win32":
            return windows.run_tool(command, seconds, options)
        return subprocess.run(command, text=True, errors="replace", timeout=seconds, check=False, **options)
    except subprocess.TimeoutExpired as error:
        raise TimeoutError(str(error)) from None


def tool_output(*command: str) -> str:
    """The output of a tool that reports a setting; empty if it is missing, fails or hangs."""
    try:
        done = run_tool(command, QUERY_SECONDS)
    except OSError:
        return ""
    return done.stdout if done.returncode == 0 else ""


# --- servers --------------------------------------------------------------------------------------


def message_size(header: bytes, max_bytes: int) -> int:
    """The size in a message's header. Raises ProtocolError if it exceeds `max_bytes`."""
    (size,) = MESSAGE_HEADER.unpack(header)
    if size > max_bytes:
        raise ProtocolError(f"a message of {size} bytes from another process", expected=f"at most {max_bytes}")
    return size


def shared_connection(connection: socket.socket, peer_pid: int | None) -> bytes:
    """Build the message prefix that passes a copy of `connection` to process `peer_pid` on Windows.

    If `peer_pid` is None, the copy is for this process.
    """
    assert sys.platform == "win32"
    return _CONNECTION_HEADER + connection.share(peer_pid or os.getpid())


class MessageSocket:
    """One end of a socket pair that carries whole messages. One thread may receive while another sends.

    The format and the names of the methods are those of `multiprocessing.connection.Connection`, but this class also
    supports timeouts and can pass a socket with a message.

    Args:
        peer_pid: the process at the other end. Windows needs it to pass connections there.
    """

    def __init__(self, end: socket.socket, max_bytes: int, peer_pid: int | None = None) -> None:
        self._peer_pid = peer_pid
        self._end = end
        self._max_bytes = max_bytes
        self._passed: deque[socket.socket] = deque()

    def send_bytes(self, message: bytes, connection: socket.socket | None = None) -> None:
        """Send a message, and with it a copy of `connection`. Raises OSError if the other process is gone.

        Keep `connection` open until the other process has replied: macOS discards a socket's incoming data if its only
        reference is a descriptor in transit.
        """
        data, sent = MESSAGE_HEADER.pack(len(message)) + message, 0
        if connection is not None:
            if sys.platform == "win32":
                data = shared_connection(connection, self._peer_pid) + data
            else:
                sent = socket.send_fds(self._end, [data], [connection.fileno()])
        if sent < len(data):
            self._end.sendall(memoryview(data)[sent:])

    def recv_bytes(self) -> bytes:
        """The next message.

        Raises:
            EOFError: the other process is gone.
            OSError: the other process is gone, or the socket's timeout has passed.
            ProtocolError: the message is too large.
        """
        header = self._receive_exactly(MESSAGE_HEADER.size)
        if sys.platform == "win32" and header == _CONNECTION_HEADER:
            self._passed.append(windows.open_shared(self._receive_exactly(windows.SHARED_SOCKET_BYTES)))
            header = self._receive_exactly(MESSAGE_HEADER.size)
        return self._receive_exactly(message_size(header, self._max_bytes))

    def take_connection(self) -> socket.socket | None:
        """Remove and return the oldest socket that was received with a message, or None if there is none."""
        return self._passed.popleft() if self._passed else None

    def poll(self, timeout_seconds: float = 0.0) -> bool:
        """Whether a message, or the end of the stream, arrives within `timeout_seconds`."""
        poller = Poller()
        poller.register(self._end, READABLE)
        return bool(poller.poll(1000 * timeout_seconds))

    def close(self) -> None:
        self._end.close()

    def _receive_exactly(self, count: int) -> bytes:
        pieces: list[bytes] = []
        while count:
            if sys.platform == "win32":
                piece = windows.receive(self._end, count)
            else:
                piece, descriptors, _, _ = socket.recv_fds(self._end, count, 1)
                self._passed += [socket.socket(fileno=descriptor) for descriptor in descriptors]
            if not piece:
                raise EOFError("the other process has closed its socket")
            pieces.append(piece)
            count -= len(piece)
        return b"".join(pieces)


class WorkerProcess:
    """A child process that runs `module` and serves one request at a time on each socket.

    It exits when this object is garbage-collected.
    """

    def __init__(self, module: str, purpose: str, max_bytes: int, sockets: int = 1) -> None:
        """Start the process. Raises MeshinferError if that fails."""
        self._has_ended = False
        self._free: queue.LifoQueue[MessageSocket] = queue.LifoQueue()
        """The idle sockets.

        LIFO order lets consecutive requests use one socket, and so one thread in the child. That saves memory, because
        allocators retain freed memory for each thread.
        """
        try:
            self._process, ends = start_child(module_command(module, SOCKET_ARGUMENT), sockets=sockets)
        except OSError as error:
            raise MeshinferError(f"no process can be started to {purpose}: {error}") from error
        for end in ends:
            self._free.put(MessageSocket(end, max_bytes))
            weakref.finalize(self, end.close)
        threading.Thread(target=self._process.wait, name=f"end of {module}", daemon=True).start()

    @property
    def is_alive(self) -> bool:
        return not self._has_ended and self._process.returncode is None  # the waiter thread sets `returncode`

    @property
    def resident_bytes(self) -> int:
        """The memory in use, or 0 if the process has ended."""
        return _resident_bytes(self._process.pid)

    def end(self) -> None:
        self._has_ended = True
        self._process.kill()

    @contextmanager
    def connection(self) -> Generator[MessageSocket]:
        """A socket for one request and its reply. Blocks until one is free. After any error, the process is unusable."""
        connection = self._free.get()
        try:
            yield connection
        except EOFError, OSError:
            self._has_ended = True
            raise
        except BaseException:
            self._process.kill()  # the child may have received half of the request, or may reply late
            raise
        finally:
            self._free.put(connection)


# --- jobs -----------------------------------------------------------------------------------------


def error_line(error: MeshinferError) -> str:
    """Serialise `error` as the JSON line that a failed job prints last."""
    texts = {"what": error.what, "expected": error.expected, "do": error.do}
    return json.dumps({"error": {"code": error.code, **texts, **error.facts}})


def last_line(output: bytes) -> bytes:
    """Return the last line of a job's output, which is its result. Libraries may have printed other lines before it."""
    return output.strip().rpartition(b"\n")[2]


def reported_error(line: bytes | str) -> MeshinferError | None:
    """Parse a line written by `error_line` back into an error. Returns None for any other line."""
    try:
        error: Any = json.loads(line)["error"]
        what = str(error["what"])
    except ValueError, KeyError, TypeError:
        return None
    kind = ERRORS_BY_CODE.get(str(error.get("code")), MeshinferError)
    return kind(what, expected=str(error.get("expected", "")), do=str(error.get("do", "")), **facts_in(error))
