"""Explains why a process of an engine has ended, from its exit code and its last lines. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from meshinfer.base.errors import EngineFault, MeshinferError, OutOfMemory
from meshinfer.system.processes import ChildOutput, last_line, reported_error
from meshinfer.system.signals import exit_code_text, is_crash

_ABORT = re.compile(
    r"(?:^|[/\\])(?P<assertion>[\w.-]+\.(?:c|cpp|cu|cuh|h|m):\d+: .+)"  # ggml's, after the path of its build
    r"|^\s*what\(\):\s+(?P<gnu>.+)"  # an uncaught C++ exception
    r"|uncaught exception of type (?P<llvm>.+)"
)
_REASON_LINES = 6
_TRACE_LINES = 40
"""A backtrace may follow the reason."""
_FAILED_ALLOCATION = re.compile(
    r"bad_alloc|out ?of ?(device|host)? ?memory|(failed|unable) to allocate|insufficient memory|alloc_failed",
    re.IGNORECASE,
)
_GPU_ERROR = re.compile(
    r"\[METAL\]|\[metal::Device\]|\bcu(da|blas|dnn)?[A-Z]\w+.* failed"  # MLX
    r"|exception: access violation|Windows Error 0x"  # on Windows, ctypes turns a crash into an OSError
)
_INTERRUPTION = re.compile(r"Impacting ?Interactivity|victim of GPU error|GPU Timeout Error|prior/excessive GPU errors")
START_TRIES = 10
"""On some Windows machines up to half of CUDA's starts crash, so one in a thousand loads meets so many in a row."""


def is_start_crash(text: str) -> bool:
    """Whether CUDA has failed to load its kernels, which says nothing about the GPU or the model: another process may succeed."""
    return "shared object initialization failed" in text


def is_interruption(text: str) -> bool:
    """Whether macOS has ended sound GPU work, because it took too long or because other work has failed."""
    return _INTERRUPTION.search(text) is not None


def crash_error(exit_code: int, last_errors: Sequence[str]) -> OutOfMemory | EngineFault | None:
    """Why the engine's library has ended the process. None if something else has."""
    found = _ABORT.search(last_errors[-1]) if last_errors else None
    if found is None and not is_crash(exit_code):
        return None
    message = found[found.lastgroup or 0].strip() if found else exit_code_text(exit_code)
    # ggml logs the reason of a GPU's error, and then aborts with a general message.
    if crash := next(filter(is_start_crash, (message, *last_errors[-_TRACE_LINES:])), None):
        return EngineFault(f"the engine aborted: {crash.strip()}")
    if allocation := next(filter(_FAILED_ALLOCATION.search, (message, *last_errors[-_REASON_LINES:])), None):
        return OutOfMemory(f"the engine ran out of memory: {allocation.strip()}")
    message = next(filter(is_interruption, (message, *last_errors[-_REASON_LINES:])), message)
    return EngineFault(f"the engine aborted: {message}")


def unexpected_error(error: Exception) -> MeshinferError:
    """The error to report for an exception that is none of ours."""
    text = f"{type(error).__name__}: {error}"
    return (EngineFault if _GPU_ERROR.search(text) and not _FAILED_ALLOCATION.search(text) else MeshinferError)(text)


def has_crashed_at_start(done: ChildOutput[bytes] | ChildOutput[str]) -> bool:
    """Whether a job should be repeated (`is_start_crash`)."""
    return done.returncode != 0 and is_start_crash(job_error(done).what)


def job_error(done: ChildOutput[bytes] | ChildOutput[str]) -> MeshinferError:
    """Why a job has no result."""
    output, errors = (each.encode() if isinstance(each, str) else each for each in (done.stdout, done.stderr))
    lines = errors.decode(errors="replace").strip().splitlines()
    said = f": {lines[-1][-200:]}" if lines else ""
    return (
        reported_error(last_line(output))
        or crash_error(done.returncode, lines)
        or MeshinferError(f"it ended with {exit_code_text(done.returncode)}{said}")
    )
