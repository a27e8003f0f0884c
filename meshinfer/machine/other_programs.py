"""Measures how much of this machine's CPU other programs use: all but this agent, its runners and its probes.

Probed speeds describe an otherwise idle machine, so planners need this load to correct them. The load average is no
substitute: it counts the node's own runners, so a node that serves would look busy.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from statistics import median_low

import psutil

from meshinfer.system.hardware.cpu import allowed_cores, descendants, usable_cores
from meshinfer.topology.card import NodeCard

LOOK_SECONDS = 10.0
"""Interval between CPU load measurements. Each lists this process's children, which takes 5 ms with 300 processes."""
SMOOTHING = 0.5
"""Weight of the newest sample in the moving average of the load. A sample 30 s old has an eighth of this weight.

The first samples weigh more, in proportion to their durations, because the average has no earlier ones.
"""
FIRST_LOOK_SECONDS = 0.1
"""Duration of the sample for a node's first card. It delays the agent's start, and is precise to about a tenth."""
LOAD_STEP = 0.1
"""Smallest change of other programs' share of all CPU cores that is announced. Less does not matter to a planner."""
CALM_CORES = 0.25
"""The machine counts as idle while other programs use less than this many cores."""
CALM_LOOK_SECONDS = 0.25
"""Polling interval while a speed probe waits for other programs to become idle.

The system counts CPU time in steps of 10 ms, so a shorter interval is too imprecise.
"""
WATCH_SECONDS = 0.5
"""Sampling interval for other programs' CPU load during a speed probe.

It is about the length of one phase of the probe. A longer interval would average away a disturbance of a single phase.
"""
DISTURBING_CORES = 0.5
"""Load from other programs, in cores, below which a probe counts as undisturbed.

The agent and the system alone sometimes use that much.
"""
_FULL_SHARE = 0.8
"""When other programs use this share of all cores, the node runs a busy loop to test how much CPU it still gets."""
_STARVED_SHARE = 0.15
"""A node is overloaded if a test loop gets less than this share of a core. A parallel build leaves about half."""
_TRIAL_SECONDS = 0.03
"""CPU time of the loop that tests for overload. It spans several time slices, as a waking thread gets one at once."""
_TRIALS = 3
"""The test for CPU starvation must fail this many times in a row, so that a brief burst does not count as overload."""
_COUNTED_TWICE = frozenset({"guest", "guest_nice", "interrupt", "dpc"})
"""CPU time fields to skip.

On Linux, user time includes the guest fields; on Windows, system time includes `interrupt` and `dpc`.
"""


@dataclass(frozen=True, slots=True)
class CpuSeconds:
    """CPU time since the machine's start, summed over the cores that this process may use."""

    all: float
    own: float
    """CPU time used by this process and its children."""
    possible: float
    """Total CPU time available, busy plus idle."""
    children: frozenset[int] = frozenset()
    """The PIDs of the child processes whose CPU time is included in `own`."""


def others_share(before: CpuSeconds, now: CpuSeconds) -> float | None:
    """Other programs' share of all cores between two measurements, 0 to 1; None if that is unknown.

    It is unknown if a child has ended: macOS drops the CPU time of ended children, which would then look like other
    programs'.
    """
    possible = now.possible - before.possible
    if possible <= 0 or not before.children <= now.children:
        return None
    others = (now.all - before.all) - (now.own - before.own)
    return max(0.0, min(1.0, others / possible))


def _times_of_usable_cores() -> dict[str, float]:
    """Sum the CPU times of the cores that this process may use.

    Under taskset or a cpuset, other cores are irrelevant.
    """
    cores = psutil.cpu_times(percpu=True)
    allowed = allowed_cores() or range(len(cores))
    if max(allowed) < len(cores):  # skip the filter if cores are offline: list indices are then not core numbers
        cores = [cores[number] for number in allowed]
    return {name: sum(getattr(core, name) for core in cores) for name in cores[0]._fields}


def read_cpu_seconds(with_children: bool = True) -> CpuSeconds:
    """Read the CPU time counters. Listing children is slow; without `with_children` they count as other programs."""
    machine = _times_of_usable_cores()
    # Hypervisor steal time counts as busy, because this node cannot use it either.
    counted = {name: seconds for name, seconds in machine.items() if name not in _COUNTED_TWICE}
    possible = sum(counted.values())
    busy = possible - counted.get("idle", 0.0) - counted.get("iowait", 0.0)
    this = psutil.Process(os.getpid())
    own = sum(this.cpu_times()[:4])  # includes children that have ended, on systems that count them
    children: set[int] = set()
    for child in descendants() if with_children else ():
        try:
            own += sum(child.cpu_times()[:4])
        except psutil.Error:  # the child ended meanwhile
            continue
        children.add(child.pid)
    return CpuSeconds(busy, own, possible, frozenset(children))


class OthersLoad:
    """Tracks a moving average of the share of the CPU that other programs use."""

    def __init__(self, read: Callable[[], CpuSeconds] = read_cpu_seconds) -> None:
        self._read, self._before = read, read()
        self._sampled_seconds = 0.0
        self.share = 0.0
        self.is_starved = False
        """Whether other programs left this process hardly any processor time at the last measurement."""

    def look(self) -> float:
        """Sample the CPU counters, and return the moving average of other programs' share of all cores."""
        now = self._read()
        share = others_share(self._before, now)
        if share is not None:
            self._sampled_seconds += (seconds := now.possible - self._before.possible)
            self.share += max(SMOOTHING, seconds / self._sampled_seconds) * (share - self.share)
        self._before = now
        is_full = (self.share if share is None else share) >= _FULL_SHARE
        self.is_starved = is_full and all(_own_core_share() < _STARVED_SHARE for _ in range(_TRIALS))
        return round(self.share, 2)


def _own_core_share() -> float:
    """Run a short busy loop, and return this thread's CPU time divided by the wall-clock time."""
    began, computed = time.monotonic(), time.thread_time()
    while time.thread_time() < computed + _TRIAL_SECONDS:
        hashlib.pbkdf2_hmac("sha256", b"", b"", 10_000)  # computes for some milliseconds, and releases the GIL
    return (time.thread_time() - computed) / (time.monotonic() - began)


def is_news(card: NodeCard, load: float) -> bool:
    """Whether the load has changed enough to announce, normally by more than `LOAD_STEP`.

    The threshold is lower if the node's predicted slowdown changes. Any decrease is then announced, as is an increase
    of over `LOAD_STEP` / 2.
    """
    if replace(card, load=load).slowdown != card.slowdown:
        return load < card.load or load > card.load + LOAD_STEP / 2
    return abs(load - card.load) > LOAD_STEP


def with_first_load(
    card: NodeCard, read: Callable[[], CpuSeconds] = read_cpu_seconds, sleep: Callable[[float], None] = time.sleep
) -> NodeCard:
    """Add a brief sample of the load to a node's first card. Without it, a busy node would look idle to planners."""
    before = read()
    sleep(FIRST_LOOK_SECONDS)
    load = round(others_share(before, read()) or 0.0, 2)
    return replace(card, load=load) if is_news(card, load) else card


def wait_for_calm(
    seconds: float, read: Callable[[], CpuSeconds] = read_cpu_seconds, sleep: Callable[[float], None] = time.sleep
) -> None:
    """Sleep until all programs but this process and its children are nearly idle, for at most `seconds`."""
    now = read()
    for _ in range(int(seconds / CALM_LOOK_SECONDS)):
        sleep(CALM_LOOK_SECONDS)
        before, now = now, read()
        if (others_share(before, now) or 0.0) * usable_cores() < CALM_CORES:
            return


@contextmanager
def watching_others() -> Generator[list[float]]:
    """Yield a list to which other programs' CPU share is appended every `WATCH_SECONDS`, until the context exits."""
    shares: list[float] = []
    ended = threading.Event()

    def watch() -> None:
        now = read_cpu_seconds(with_children=False)
        while not ended.wait(WATCH_SECONDS):
            before, now = now, read_cpu_seconds(with_children=False)
            shares.append(others_share(before, now) or 0.0)

    thread = threading.Thread(target=watch, name="other programs", daemon=True)
    thread.start()
    try:
        yield shares
    finally:
        ended.set()
        thread.join()


def probe_loads(shares: Sequence[float], cores: int) -> tuple[float, float]:
    """Return the (peak, median) of other programs' CPU shares. Samples below `DISTURBING_CORES` count as 0."""
    disturbing = [share if share * cores >= DISTURBING_CORES else 0.0 for share in shares] or [0.0]
    return max(disturbing), median_low(disturbing)
