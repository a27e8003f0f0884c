"""Machines made of network namespaces, with plain, slow or long cables between them. Needs root, Linux and iproute2.

Every pair of machines has a cable and a network of its own, so traffic on one cable does not delay another:

    plain   a veth pair
    slow    the same, with `tc tbf` at both ends: a token bucket that lets small messages through at full speed
    long    a pair of taps, and a thread in this process that passes each Ethernet frame on after a delay

The delay is in the Ethernet frames, because the fault proxy of `meshinfer.extras.simulator` needs to know the ports of connections, and a
runner chooses its own. `tc netem` could do the same, but many kernels lack it.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import struct
import subprocess
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import combinations

_TUNSETIFF, _TAP, _NO_HEADER = 0x400454CA, 0x0002, 0x1000
_FRAME_BYTES = 65536
_NETWORK = 0x40000000
"""CLONE_NEWNET"""


@dataclass(frozen=True)
class Cable:
    """A cable between two machines."""

    rate: str = ""
    """In the form of `tc`, such as `20mbit`. Empty: no limit."""
    delay_seconds: float = 0.0
    """In each direction."""
    queue: str = "2s"
    """How long packets may wait at each end of a slow cable. In laptops it is some milliseconds at most."""

    burst: str = "32kb"
    """Size of the token bucket. A decode step passes without a delay, a prefill chunk does not. Rates of 250 Mbit/s and more need a
    larger one, since the kernel fills the bucket at most 1000 times a second."""

    def __str__(self) -> str:
        words = [self.rate, f"{1e3 * self.delay_seconds:g} ms" if self.delay_seconds else ""]
        return " ".join(word for word in words if word) or "plain"


Pair = tuple[str, str]


@contextmanager
def machines(names: Sequence[str], cables: Mapping[Pair, Cable]) -> Generator[dict[str, str]]:
    """Create a namespace for each of `names`, and yield them by name. Pairs that are not in `cables` get a plain one."""
    tag = uuid.uuid4().hex[:6]
    spaces = {name: f"mp-{tag}-{name}" for name in names}
    relays: list[_Relay] = []
    try:
        for space in spaces.values():
            _run("ip", "netns", "add", space)
            _run("ip", "-n", space, "link", "set", "lo", "up")
        for number, pair in enumerate(combinations(names, 2)):
            cable = cables.get(pair) or cables.get((pair[1], pair[0])) or Cable()
            # not veth… or vnet…, which meshinfer takes for a container's bridge
            ends = (f"w{tag}{number}a", f"w{tag}{number}b")
            if cable.delay_seconds:
                relays.append(_Relay(ends, cable.delay_seconds))
            else:
                _run("ip", "link", "add", ends[0], "type", "veth", "peer", "name", ends[1])
            for index, (name, end) in enumerate(zip(pair, ends, strict=True)):
                space = spaces[name]
                _run("ip", "link", "set", end, "netns", space)
                _run("ip", "-n", space, "address", "add", f"10.78.{number}.{index + 1}/24", "dev", end)
                _run("ip", "-n", space, "link", "set", end, "up")
                # As on laptops. The bbr of some servers does not start slowly again after a pause.
                _run("ip", "-n", space, "route", "change", f"10.78.{number}.0/24", "dev", end, "congctl", "cubic")
                if cable.rate:
                    shape = ["root", "tbf", "rate", cable.rate, "burst", cable.burst, "latency", cable.queue]
                    _run("ip", "netns", "exec", space, "tc", "qdisc", "add", "dev", end, *shape)
        yield spaces
    finally:
        for relay in relays:
            relay.end()
        for space in spaces.values():  # this deletes the cables, too
            subprocess.run(["ip", "netns", "delete", space], check=False, capture_output=True)


def compile_kernels() -> None:
    """Compile the CPU kernels, if they are not there yet. On a machine with one core, an agent would start too late."""
    subprocess.run([sys.executable, "-m", "meshinfer.runner", "accelerator"], check=True, capture_output=True)


def enter(space: str) -> None:
    """Move this thread to a namespace. Threads and processes that it starts afterwards are there, too."""
    descriptor = os.open(f"/run/netns/{space}", os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, _NETWORK):
            raise OSError(ctypes.get_errno(), f"cannot enter {space}")
    finally:
        os.close(descriptor)


class _Relay:
    """Two taps, and a thread that passes frames between them after a delay."""

    def __init__(self, ends: Pair, delay_seconds: float) -> None:
        self._taps = [_tap(end) for end in ends]
        self._delay_seconds = delay_seconds
        self._wake, self._woken = os.pipe()[::-1]
        self._thread = threading.Thread(target=self._work, name=f"cable {ends[0]}", daemon=True)
        self._thread.start()

    def end(self) -> None:
        os.write(self._wake, b".")
        self._thread.join(5.0)
        for each in (*self._taps, self._wake, self._woken):
            os.close(each)

    def _work(self) -> None:
        under_way: deque[tuple[float, int, bytes]] = (
            deque()
        )  # (due, tap, frame), in order: the delay is always the same
        while True:
            wait = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
            ready, _, _ = select.select([*self._taps, self._woken], [], [], wait)
            if self._woken in ready:
                return
            for tap in ready:
                other = self._taps[1 - self._taps.index(tap)]
                # read all frames at once, because `select` takes as long as one of them
                while (frame := _read(tap)) is not None:
                    under_way.append((time.monotonic() + self._delay_seconds, other, frame))
            now = time.monotonic()
            while under_way and under_way[0][0] <= now:
                _, tap, frame = under_way.popleft()
                try:
                    os.write(tap, frame)
                except OSError:  # that end is not up: the frame is lost, as on a cable
                    continue


def _tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP | _NO_HEADER))
    return tap


def _read(tap: int) -> bytes | None:
    try:
        return os.read(tap, _FRAME_BYTES)
    except OSError:  # no frame, or that end is not up
        return None


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")
