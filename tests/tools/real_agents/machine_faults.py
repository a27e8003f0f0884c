"""Faults of the operating system for single processes.

    refuse_memory(pid)     the next large allocation fails, as on a machine that does not overcommit memory
    kill_for_memory(pid)   the kernel's out-of-memory killer ends the process
    hang(pid)              the computing thread stops, as in a driver call that never returns; all other threads continue

`kill_for_memory` moves the process to a control group of 16 MiB. Memory that the process already has does not count there,
so a second process in the group allocates until the group is full. The kernel then kills the first process, because its
`oom_score_adj` is the maximum and, like every runner, it is larger than a bare Python. This needs root and the memory
controller of control groups (version 1 or 2).
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import psutil

GROUP_BYTES = 16 * 1024**2
GLUTTON_SECONDS = 10.0
_GLUTTON = "held = [bytearray(1 << 20) for _ in range(256)]"
_FIRST_TO_GO = 1000
_SEIZE, _INTERRUPT, _CONTINUE, _DETACH = 0x4206, 0x4207, 7, 17
"""Requests of ptrace(2)."""
_ALL_THREADS = 0x40000000
"""__WALL of waitpid(2), to wait for a thread instead of a process."""
LET_GO_SECONDS = 0.01
"""Interval for checking whether the stopped thread should continue or has died. A killed process only ends when its traced
thread was waited for."""
HANG_SECONDS = 5.0
BUSY_SECONDS = 0.1
"""Interval for measuring which thread computes. MLX has one thread for each epoch that the process has served."""
BUSY_SHARE = 0.01
"""Share of a core above which a thread computes: waiting threads use less, and even the smallest model uses more."""
ROOTS = ((Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"), (Path("/sys/fs/cgroup"), "memory.max"))


class NotHereError(Exception):
    """This fault cannot be made on this machine."""


def refuse_memory(pid: int) -> None:
    """Limit the address space of `pid` to its current size. Raises NotHereError if the system has no such limit."""
    limit = getattr(psutil, "RLIMIT_AS", None)
    if limit is None:
        raise NotHereError("only Linux can limit other processes")
    process = psutil.Process(pid)
    process.rlimit(limit, (process.memory_info().vms, process.rlimit(limit)[1]))


def hang(pid: int) -> Callable[[], None]:
    """Stop the computing thread of `pid`, and return a function that lets it continue.

    With the CPU kernels that is the main thread; their other threads only help, and a step goes on without one. It is
    stopped inside the kernels, where it does not hold the GIL. The process may be killed in the meantime.

    Raises:
        NotHereError: threads cannot be stopped on this system, or no thread computes.
    """
    if why := why_not_hang():
        raise NotHereError(why)
    kernels = _kernel_addresses(pid)
    busiest = pid if kernels else _computing_thread(pid)
    stopped, continues = threading.Event(), threading.Event()
    failed: list[str] = []

    def hold() -> None:
        """Stop the thread and let it continue. Must run in one thread, because to the kernel that thread is the tracer."""
        try:
            _ptrace(_SEIZE, busiest)
            status = _interrupt(busiest)
            while kernels and _next_instruction(busiest) not in kernels and not continues.is_set():
                _ptrace(_CONTINUE, busiest)
                time.sleep(LET_GO_SECONDS)
                status = _interrupt(busiest)
            stopped.set()
            while os.WIFSTOPPED(status) and not continues.wait(LET_GO_SECONDS):
                done, now = os.waitpid(busiest, _ALL_THREADS | os.WNOHANG)
                status = now if done else status
            if os.WIFSTOPPED(status):
                _ptrace(_DETACH, busiest)
        except OSError as error:
            failed.append(str(error))
        finally:
            stopped.set()

    tracer = threading.Thread(target=hold, daemon=True)
    tracer.start()
    if not stopped.wait(HANG_SECONDS) or failed:
        continues.set()
        raise NotHereError(f"thread {busiest} of {pid} cannot be stopped: {' '.join(failed) or 'it does not stop'}")

    def let_go() -> None:
        continues.set()
        tracer.join(HANG_SECONDS)

    return let_go


def why_not_hang() -> str:
    """Why threads of other processes cannot be stopped here; empty if they can."""
    if sys.platform != "linux":
        return "it needs Linux"
    if not Path("/proc/self/schedstat").exists():
        return "it needs a kernel that counts how long each thread runs"
    return "" if os.geteuid() == 0 else "it needs root"


def kill_for_memory(pid: int) -> int:
    """Make the kernel's out-of-memory killer end `pid`, and return the number of processes that it killed.

    Raises:
        NotHereError: no memory control group can be created here.
    """
    group, limit = memory_group()
    try:
        limit.write_text(str(GROUP_BYTES), encoding="utf-8")
        Path(f"/proc/{pid}/oom_score_adj").write_text(str(_FIRST_TO_GO), encoding="utf-8")
        (group / "cgroup.procs").write_text(str(pid), encoding="utf-8")
        join = f"import os; open({str(group / 'cgroup.procs')!r}, 'w').write(str(os.getpid()))"
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(
                [sys.executable, "-c", f"{join}; {_GLUTTON}"],
                timeout=GLUTTON_SECONDS,
                check=False,
                capture_output=True,
            )
        return _kills(group)
    finally:
        deadline = time.monotonic() + GLUTTON_SECONDS
        while _lives(pid) and time.monotonic() < deadline:
            time.sleep(0.01)
        with contextlib.suppress(OSError):  # a process is still ending; the remaining empty group is harmless
            group.rmdir()


def kills_for_memory_work() -> bool:
    """Whether `kill_for_memory` works here."""
    try:
        group, _ = memory_group()
    except NotHereError:
        return False
    group.rmdir()
    return True


def memory_group() -> tuple[Path, Path]:
    """Create a control group, and return it with its limit file."""
    if sys.platform == "linux" and os.geteuid() == 0:
        for root, name in ROOTS:
            if not (root / "cgroup.procs").exists():
                continue
            group = root / f"meshinfer-{uuid.uuid4().hex[:8]}"
            with contextlib.suppress(OSError):
                group.mkdir()
                if (group / name).exists():
                    return group, group / name
                group.rmdir()
    raise NotHereError("no control group for memory can be made (it needs root, and the memory controller)")


def _lives(pid: int) -> bool:
    """Whether a process is alive. Does not wait for it, because only its parent may do that."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _kills(group: Path) -> int:
    for name in ("memory.oom_control", "memory.events"):
        with contextlib.suppress(FileNotFoundError):
            for line in (group / name).read_text(encoding="utf-8").splitlines():
                if line.startswith("oom_kill "):
                    return int(line.split()[1])
    return 0


def _kernel_addresses(pid: int) -> range:
    """Where the process has the code of the CPU kernels. Empty without them."""
    maps = Path(f"/proc/{pid}/maps").read_text(encoding="utf-8", errors="replace")
    found = re.search(r"^(\w+)-(\w+) r-xp .*/kernels/[^/]+\.so$", maps, re.MULTILINE)
    return range(int(found[1], 16), int(found[2], 16)) if found else range(0)


def _interrupt(thread_id: int) -> int:
    """Stop a seized thread, and return its status."""
    _ptrace(_INTERRUPT, thread_id)
    return os.waitpid(thread_id, _ALL_THREADS)[1]


def _next_instruction(thread_id: int) -> int:
    """Of a stopped thread."""
    last = Path(f"/proc/{thread_id}/syscall").read_text(encoding="utf-8").split()[-1]
    return 0 if last == "running" else int(last, 16)


def _computing_thread(pid: int) -> int:
    """The busiest thread except the main one. Raises NotHereError if none computes within HANG_SECONDS."""
    deadline = time.monotonic() + HANG_SECONDS
    while time.monotonic() < deadline:
        before = _computed(pid)
        time.sleep(BUSY_SECONDS)
        since = {thread: now - before.get(thread, 0) for thread, now in _computed(pid).items() if thread != pid}
        busiest = max(since, key=since.__getitem__, default=pid)
        if since.get(busiest, 0) > BUSY_SHARE * BUSY_SECONDS * 1e9:
            return busiest
    raise NotHereError(f"no thread of process {pid} computes, but perhaps its first")


def _computed(pid: int) -> dict[int, int]:
    """CPU time of each thread in nanoseconds."""
    found: dict[int, int] = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):  # the thread has ended
            found[int(task.name)] = int((task / "schedstat").read_text(encoding="utf-8").split()[0])
    return found


def _ptrace(request: int, thread_id: int) -> None:
    call = ctypes.CDLL(None, use_errno=True).ptrace
    call.argtypes = (ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p)
    call.restype = ctypes.c_long
    if call(request, thread_id, None, None) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
