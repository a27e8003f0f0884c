"""Ctrl-C and requests to terminate. Handlers can be installed only in the main thread.

Windows has a signal only for Ctrl-C. Its other termination requests become SIGTERM in a process that installs its
handlers through this module.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any

from meshinfer.system.processes import KILLED_SECONDS, Child, kill_child

# ruff: noqa: PLC0415 - most commands start without trio, psutil and pywin32

_HANGUP = frozenset[signal.Signals](() if sys.platform == "win32" else (signal.SIGHUP,))
_ENDING = (signal.SIGINT, signal.SIGTERM, *_HANGUP)
INTERRUPTED_EXIT_CODE = 128 + signal.SIGINT
"""What shells report for a program that Ctrl-C has ended."""
REPEAT_SECONDS = 0.05
"""Delay before resending a Ctrl-C that Python discarded because it arrived during a finalizer.

Without the delay, the signal would interrupt `sys.unraisablehook`, whose exceptions are discarded too.
"""
WAITS_IGNORE_INTERRUPTS = sys.platform == "win32"
"""Whether blocking waits for a socket, lock or child process delay Ctrl-C until they return.

`time.sleep` is always interruptible.
"""
HAS_RESTART_REQUESTS = sys.platform != "win32"
"""Windows needs none, because an update there ends the agent before it replaces a library."""

_ILLEGAL_INSTRUCTION = 0xC000001D
_NTSTATUS = {
    0xC0000005: "an access violation",
    0xC0000006: "a mapped file that could not be read",
    0xC0000017: "a lack of memory",
    _ILLEGAL_INSTRUCTION: "an illegal instruction",
    0xC000007B: "a DLL that is damaged or for another processor",
    0xC0000094: "a division by zero",
    0xC00000FD: "a stack overflow",
    0xC000012D: "a lack of memory",
    0xC0000135: "a missing DLL",
    0xC0000139: "a DLL of the wrong version",
    0xC000013A: "Ctrl-C or a closed window",
    0xC0000142: "a DLL that failed to start",
    0xC0000374: "a corrupted heap",
    0xC0000409: "an abort",
    0xC0000417: "an invalid argument to the C library",
    0xE06D7363: "an uncaught C++ exception",
    0x40010004: "a logoff or shutdown",
}
"""The exit codes of processes that Windows has ended."""


def repeat_lost_interrupts() -> None:
    """Install a hook that resends Ctrl-C if Python discards the KeyboardInterrupt inside a finalizer.

    That can happen during any import, because imports run finalizers.
    """
    usual, main_thread = sys.unraisablehook, threading.get_ident()

    def hook(lost: sys.UnraisableHookArgs) -> None:
        if issubclass(lost.exc_type, KeyboardInterrupt):
            again = threading.Timer(REPEAT_SECONDS, _interrupt, (main_thread,))
            again.daemon = True
            again.start()
        else:
            usual(lost)

    sys.unraisablehook = hook


def _interrupt(main_thread: int) -> None:
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGINT)
    else:
        signal.pthread_kill(main_thread, signal.SIGINT)


def _listen() -> None:
    if sys.platform == "win32":
        from meshinfer.system.windows.signals import listen

        listen()


def ask_to_end(pid: int) -> None:
    """Send SIGTERM.

    On Windows, where `terminate` kills outright, the request reaches only a process that handles SIGTERM through this
    module.

    Raises:
        OSError: there is no such process, or it is another user's.
    """
    if pid < 1:  # `os.kill` would signal a group of processes
        raise ProcessLookupError(f"there is no process {pid}")
    if sys.platform == "win32":
        from meshinfer.system.windows import signals as windows

        windows.ask_to_end(pid)
    else:
        os.kill(pid, signal.SIGTERM)


def kill_command(pid: int) -> str:
    """The command with which a user kills a process."""
    return f"taskkill /F /PID {pid}" if sys.platform == "win32" else f"kill -9 {pid}"


def on_short_notice(callback: Callable[[], object]) -> None:
    """Call `callback` from another thread when the system will kill this process in 5 s. SIGTERM follows at once.

    Only Windows gives such notice: for a closed terminal, a logoff and a shutdown.
    """
    if sys.platform == "win32":
        from meshinfer.system.windows import signals as windows

        windows.on_short_notice(callback)


@contextmanager
def terminate_as_interrupt() -> Generator[None]:
    """Handle SIGTERM like Ctrl-C, so that cleanup code runs."""
    # Outside the main thread, meshinfer is embedded in another program, so leave that program's signal handlers alone.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, lambda _number, _frame: signal.raise_signal(signal.SIGINT))
    _listen()
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def on_terminate(callback: Callable[[], object]) -> None:
    """Call `callback` from a signal handler at each SIGTERM."""
    signal.signal(signal.SIGTERM, lambda _number, _frame: callback())
    _listen()


@contextmanager
def guaranteed_cleanup(clean_up: Callable[[], None]) -> Generator[None]:
    """Run `clean_up` at the end, also after Ctrl-C, SIGTERM or SIGHUP. Further signals cannot interrupt it."""
    handlers = {number: signal.getsignal(number) for number in _ENDING if signal.getsignal(number) != signal.SIG_IGN}
    try:
        for number in handlers:
            signal.signal(number, signal.default_int_handler)
        _listen()
        yield
    finally:
        for number in handlers:
            signal.signal(number, signal.SIG_IGN)
        clean_up()
        for number, handler in handlers.items():
            signal.signal(number, handler)


async def handle_ending_signals(callback: Callable[[], None], later: Callable[[], None] = lambda: None) -> None:
    """Call `callback` at each Ctrl-C, SIGTERM or SIGHUP until cancelled.

    After that, Ctrl-C ends the process at once, and the others call `later` from a signal handler.
    """
    import trio

    # SIGHUP stays ignored under `nohup`.
    ending = [number for number in _ENDING if number not in _HANGUP or signal.getsignal(number) != signal.SIG_IGN]
    # Install the handlers that trio restores when the receiver closes. A later SIGTERM (a second `meshinfer leave`)
    # or SIGHUP (a closed terminal) then cannot interrupt the shutdown.
    for number in set(ending) - {signal.SIGINT}:
        signal.signal(number, lambda _number, _frame: later())
    try:
        with trio.open_signal_receiver(*ending) as signals:
            _listen()
            async for _ in signals:
                callback()
    finally:
        # Exit directly on Ctrl-C, because a library might catch a KeyboardInterrupt.
        signal.signal(signal.SIGINT, lambda _number, _frame: os._exit(INTERRUPTED_EXIT_CODE))


def ask_to_restart(pid: int) -> None:
    """Send the request that `handle_restart_requests` serves. It kills any other process."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGUSR1)


async def handle_restart_requests(serve: Callable[[], Awaitable[None]]) -> None:
    """Call `serve` for the requests of `ask_to_restart` until cancelled. Later ones are ignored."""
    import trio

    if sys.platform != "win32":
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        with trio.open_signal_receiver(signal.SIGUSR1) as requests:
            async for _ in requests:
                await serve()


def kill_trees(*processes: Child[Any]) -> None:
    """Kill children and their descendants, and wait for the children as `kill_child` does."""
    import psutil

    alive = [process for process in processes if process.poll() is None]
    descendants: list[psutil.Process] = []
    for process in alive:
        with suppress(psutil.Error):
            # Suspend each child first, so that it cannot start another process or log the others' deaths.
            psutil.Process(process.pid).suspend()
    for process in alive:
        with suppress(psutil.Error):
            for descendant in psutil.Process(process.pid).children(recursive=True):
                descendants.append(descendant)
                with suppress(psutil.Error):
                    descendant.kill()
        process.kill()
    for process in alive:
        kill_child(process)
    # Wait for the descendants too, because Windows cannot delete their open files until they exit.
    if sys.platform == "win32":
        with suppress(psutil.Error):
            psutil.wait_procs(descendants, KILLED_SECONDS)


def killed_by(exit_code: int) -> str:
    """The signal or fault that ended a child with this exit code, in words; empty if the child exited by itself."""
    if exit_code >= 0xC0000000 or exit_code in _NTSTATUS:
        return f"{_NTSTATUS.get(exit_code, 'a fault')} (0x{exit_code:08X})"
    if exit_code >= 0:
        return ""
    name = next((each.name for each in signal.Signals if each == -exit_code), f"signal {-exit_code}")
    return f"{name} (out of memory, or by hand)" if name == "SIGKILL" else name


def exit_code_text(exit_code: int) -> str:
    """Describe an exit code to follow "ended with": `code 1`, `SIGSEGV` or `a missing DLL (0xC0000135)`."""
    return killed_by(exit_code) or f"code {exit_code}"


def is_illegal_instruction(exit_code: int) -> bool:
    """Whether a child with this exit code ran an instruction that the processor lacks."""
    return exit_code in {-signal.SIGILL, _ILLEGAL_INSTRUCTION}


def is_crash(exit_code: int) -> bool:
    """Whether the child crashed in its own code. A kill, a lack of memory or an unreadable mapped file is no crash."""
    crashes = {-signal.SIGSEGV, -signal.SIGABRT, -signal.SIGFPE, 0xC0000005, 0xC0000094, 0xC0000374, 0xC0000409}
    return exit_code in crashes or is_illegal_instruction(exit_code)
