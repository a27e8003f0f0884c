"""Child processes on Windows.

POSIX                    here
a session                a hidden console. Ctrl-C, Ctrl-Break and a closed window reach all processes of a console.
(nothing)                a job object for each child. Windows kills its processes when the parent's handle closes.
an inherited socket      `socket.share`, whose result only the target process can use. The child reads it from a pipe.
SCM_RIGHTS               `socket.share`, sent as a prefix of the message
exec                     a child in the same console
"""

from __future__ import annotations

import ctypes
import msvcrt
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NoReturn

import pywintypes
import win32api
import win32con
import win32file
import win32job
import win32pipe

from meshinfer.system.windows.command_lines import batch_command_line, decode_output, find_program, is_batch_file

assert sys.platform == "win32"

SHARED_SOCKET_BYTES = 628
"""The size of `WSAPROTOCOL_INFOW`, which `socket.share` returns."""
_STDIN_POLL_SECONDS = 0.05
_JOB_LIMITS = (
    win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
    | win32job.JOB_OBJECT_LIMIT_BREAKAWAY_OK  # lets the child start detached processes
    # Disables the crash dialog, which would keep a crashed runner alive.
    | win32job.JOB_OBJECT_LIMIT_DIE_ON_UNHANDLED_EXCEPTION
)
_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)

_jobs: dict[int, Any] = {}
"""The job of each child, by its process id. Its handle stays open while the job has processes."""
_jobs_lock = threading.Lock()


# --- start and end --------------------------------------------------------------------------------


def translate(command: Sequence[str], options: Mapping[str, Any]) -> tuple[list[str] | str, dict[str, Any]]:
    """Translate a POSIX-style `command` and its `options` into equivalent `subprocess.Popen` arguments for Windows."""
    options = dict(options)
    # Without a console to inherit, a console program would open a window.
    if options.pop("start_new_session", False) or not _kernel32.GetConsoleOutputCP():
        options["creationflags"] = options.get("creationflags", 0) | subprocess.CREATE_NO_WINDOW
    given = options.get("env")
    environment = {name.upper(): value for name, value in (os.environ if given is None else given).items()}
    options["env"] = environment
    program = find_program(os.fspath(command[0]), environment.get("PATH", ""))
    if is_batch_file(program):
        shell = str(Path(win32api.GetSystemDirectory(), "cmd.exe"))
        return batch_command_line(shell, [program, *map(os.fspath, command[1:])]), options
    if command[0] == sys.executable and sys.prefix != sys.base_prefix:
        # Run the base interpreter directly, as `multiprocessing` does: a venv's python.exe is a launcher with its own
        # process id.
        program, environment["__PYVENV_LAUNCHER__"] = vars(sys)["_base_executable"], sys.executable
    return [program, *command[1:]], options


def in_utf_8(options: Mapping[str, Any]) -> dict[str, Any]:
    """`options` with which a Python child uses UTF-8 for pipes and files, instead of the ANSI code page."""
    given = options.get("env")
    environment = {**(os.environ if given is None else given), "PYTHONUTF8": "1"}
    environment.pop("PYTHONIOENCODING", None)
    return {**({"encoding": "utf-8"} if options.get("text") else {}), **options, "env": environment}


def start_detached(arguments: list[str] | str, options: Mapping[str, Any]) -> subprocess.Popen[Any]:
    """Start a process outside our job object, which an SSH server or an editor kills when its session ends."""
    flags = options.get("creationflags", 0) | subprocess.CREATE_NEW_PROCESS_GROUP
    with suppress(PermissionError):  # our job object forbids breakaway
        return subprocess.Popen(arguments, **{**options, "creationflags": flags | subprocess.CREATE_BREAKAWAY_FROM_JOB})
    return subprocess.Popen(arguments, **{**options, "creationflags": flags})


def confine(pid: int, limits: int = _JOB_LIMITS) -> None:
    """Put a new child into a job of its own, so that it and its descendants end when this process does."""
    with _jobs_lock:
        for ended in [other for other, job in _jobs.items() if other == pid or _is_empty(job)]:
            _jobs.pop(ended).Close()
        # Fails if the child has already ended, or in a sandbox whose job allows no nested ones.
        with suppress(pywintypes.error):
            job: Any = win32job.CreateJobObject(None, "")
            settings = win32job.QueryInformationJobObject(job, win32job.JobObjectExtendedLimitInformation)
            settings["BasicLimitInformation"]["LimitFlags"] = limits
            win32job.SetInformationJobObject(job, win32job.JobObjectExtendedLimitInformation, settings)
            process = win32api.OpenProcess(win32con.PROCESS_SET_QUOTA | win32con.PROCESS_TERMINATE, False, pid)
            win32job.AssignProcessToJobObject(job, process)
            _jobs[pid] = job


def _is_empty(job: Any) -> bool:
    return not win32job.QueryInformationJobObject(job, win32job.JobObjectBasicAccountingInformation)["ActiveProcesses"]


def kill_job(pid: int) -> None:
    """Kill the child with this process id and its descendants, with the exit code of `Popen.kill`."""
    with _jobs_lock, suppress(pywintypes.error):
        if pid in _jobs:
            win32job.TerminateJobObject(_jobs[pid], 1)


def replace_process(command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Run a program in our console, and exit with its code. `os.execve` would return to the shell at once."""
    for number in (signal.SIGINT, signal.SIGBREAK):  # the program receives these signals too, and handles them
        signal.signal(number, lambda _number, _frame: None)
    arguments, options = translate(command, {"env": environment})
    process = subprocess.Popen(arguments, stdin=0, stdout=1, stderr=2, **options)
    # Let the program's own children, such as a browser, outlive it.
    confine(process.pid, win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE | win32job.JOB_OBJECT_LIMIT_SILENT_BREAKAWAY_OK)
    os._exit(ctypes.c_int32(process.wait()).value)


def run_tool(
    command: Sequence[str], seconds: float | None, options: Mapping[str, Any]
) -> subprocess.CompletedProcess[str]:
    """Run a tool and return its output. On a timeout, kill the tool and its descendants.

    `subprocess.run` would instead wait for the tool's children, because they hold its pipes.
    """
    arguments, options = translate(command, in_utf_8(options))
    text: str | None = options.pop("input", None)
    if text is not None:
        options["stdin"] = subprocess.PIPE
    with subprocess.Popen[bytes](arguments, **options) as process:
        try:
            confine(process.pid)
            outputs = process.communicate(None if text is None else text.encode(), seconds)
        except BaseException:
            kill_job(process.pid)
            process.kill()
            raise
    code_page = f"cp{number}" if (number := _kernel32.GetConsoleOutputCP()) else "oem"
    return subprocess.CompletedProcess(
        command, process.returncode, *(decode_output(output or b"", code_page) for output in outputs)
    )


def wait_for_end_of_stdin() -> None:
    """Block until standard input is closed.

    A pipe is polled, because a blocking read would block every other use of the handle, such as loading numpy's DLLs.
    """
    handle = msvcrt.get_osfhandle(0)
    if win32file.GetFileType(handle) != win32file.FILE_TYPE_PIPE:
        while os.read(0, 4096):
            pass
        return
    with suppress(pywintypes.error):  # the pipe is broken
        while True:
            if available := win32pipe.PeekNamedPipe(handle, 0)[1]:
                win32file.ReadFile(handle, available)
            else:
                time.sleep(_STDIN_POLL_SECONDS)


# --- sockets --------------------------------------------------------------------------------------


def offer_sockets(
    ends: Sequence[socket.socket], resources: ExitStack
) -> tuple[list[int], dict[str, Any], Callable[[int], None]]:
    """Prepare to pass the sockets `ends` to a child.

    Returns the child's arguments, the options for `Popen`, and a function to call with the child's process id.

    Each argument is the handle of a pipe that only this child inherits. `resources` closes our handles.
    """
    handles: list[int] = []
    writers: list[int] = []
    for _ in ends:
        reader, writer = os.pipe()
        resources.callback(os.close, reader)
        resources.callback(os.close, writer)
        os.set_inheritable(reader, True)
        handles.append(msvcrt.get_osfhandle(reader))
        writers.append(writer)

    def share(pid: int) -> None:
        with suppress(OSError):  # the child has ended, which its parent learns from the closed sockets
            for end, writer in zip(ends, writers, strict=True):
                os.write(writer, end.share(pid))  # never blocks: the data fits into the pipe's buffer

    options = {"startupinfo": subprocess.STARTUPINFO(lpAttributeList={"handle_list": list(handles)})} if ends else {}
    return handles, options, share


def accept_socket(handle: int) -> socket.socket:
    """In a child: receive the socket that `offer_sockets` has shared through the pipe `handle`."""
    with os.fdopen(msvcrt.open_osfhandle(handle, os.O_RDONLY), "rb") as pipe:
        shared = pipe.read(SHARED_SOCKET_BYTES)
    if len(shared) < SHARED_SOCKET_BYTES:
        raise ConnectionAbortedError("the parent process has ended")
    return open_shared(shared)


def receive(end: socket.socket, count: int) -> bytes:
    """Call `recv`, treating a reset as the end of the stream: Windows resets the connections of an exiting process."""
    try:
        return end.recv(count)
    except ConnectionResetError, ConnectionAbortedError:
        return b""


def open_shared(shared: bytes) -> socket.socket:
    """Recreate a socket from the bytes that `socket.share` returned."""
    connection = socket.fromshare(shared)
    connection.set_inheritable(False)
    return connection
