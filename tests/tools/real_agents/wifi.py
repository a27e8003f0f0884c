"""Laptops on an emulated Wi-Fi, each in a network namespace. It needs root, but no netem in the kernel.

    with agent_group(partial(WifiLaptops, radio=Radio(rtt_seconds=0.15)), store, 3) as group:
        group.machines.switch_off("n1")

A laptop starts with loopback and `wlan0`, a TAP device. A thread carries the frames, as `Medium` decides. The test reaches each
agent's API through a forwarded port, so it is a program on that laptop, also while the Wi-Fi is off.
"""

from __future__ import annotations

import heapq
import itertools
import math
import os
import random
import select
import socket
import struct
import subprocess
import threading
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Self

from meshinfer.mesh.links.filler import DISCARD_PORT
from tests.tools.real_agents.machines import OneMachine, needs_root
from tests.tools.real_agents.proxied_connections import enter_network

_NAMESPACES = Path("/run/netns")
_TUN = Path("/dev/net/tun")
_TUNSETIFF, _IFF_TAP, _IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
_IPV4_MULTICAST, _IPV6_MDNS = bytes.fromhex("01005e"), bytes.fromhex("3333000000fb")
_GROUP_BIT = 1
"""Set in the first byte of a multicast or broadcast address."""
_MTU_BYTES = 9000
"""Six times that of Wi-Fi, because each frame passes through Python."""
_READ_BYTES = 65536
_QUEUE_SECONDS = 0.1
"""The access point's buffer. Frames that would wait longer are dropped."""
_POLL_SECONDS = 0.05
LINUX_DOZE_SECONDS = 0.1
"""The timeout of dynamic power save: https://wireless.wiki.kernel.org/en/users/documentation/dynamic-power-save"""


@dataclass(frozen=True)
class Radio:
    """The quality of the network. The defaults are a good home Wi-Fi."""

    bits_per_second: float = 100e6
    """Shared by all laptops, so a transfer delays everybody's tokens."""
    rtt_seconds: float = 0.003
    """The shortest round trip."""
    jitter_seconds: float = 0.0015
    """The mean additional delay of a frame."""
    loss: float = 0.001
    stall_seconds: float = 0.0
    """How long each laptop's frames are held back once per period, as by a channel scan."""
    stall_period_seconds: float = 1.0
    passes_multicast: bool = True
    doze_seconds: float = 0.0
    """The time without traffic after which a laptop's radio dozes. 0: never. Linux's default is `LINUX_DOZE_SECONDS`."""
    beacon_seconds: float = 0.1024
    """The interval at which a dozing radio listens for frames that the access point holds for it."""


class Medium:
    """Decides where and when Ethernet frames arrive. Frames between two laptops keep their order.

    `send` decides when a frame reaches the access point's side of the receiver, and `deliver` whether the receiver is
    awake then. A radio dozes after `Radio.doze_seconds` in which it has neither sent a frame nor received one that was
    addressed to it. It wakes at once to send, or at the next beacon if frames wait for it. Multicast waits for a beacon
    too, but does not keep a radio awake.
    """

    def __init__(self, radio: Radio, rng: random.Random) -> None:
        self.radio, self._rng = radio, rng
        self.cuts: set[tuple[str, str]] = set()
        self._stall_phases: dict[str, float] = {}
        self._owners: dict[bytes, str] = {}
        self._latest: dict[tuple[str, str], float] = {}
        self._free_at = 0.0
        self.frames, self.filler = Counter[str](), Counter[str]()
        """How many frames each laptop has sent, and how many of them were filler."""
        self.beacon_waits = 0
        """How often a frame has found its receiver dozing, with no other frame waiting."""
        self._active_at: dict[str, float] = defaultdict(lambda: -math.inf)
        self._held: dict[str, list[bytes]] = {}
        """The frames that wait for each dozing laptop."""
        self._wakes_at: dict[str, float] = {}

    def add(self, name: str) -> None:
        self._stall_phases[name] = self._rng.random()

    def send(self, sender: str, frame: bytes, now: float) -> dict[str, float]:
        """The time of arrival at each laptop that receives the frame."""
        radio, destination, source = self.radio, frame[:6], frame[6:12]
        self._owners[source] = sender
        self.frames[sender] += 1
        self.filler[sender] += _is_filler(frame)
        self._active_at[sender] = now
        if sender in self._held:
            self._wakes_at[sender] = now
        is_filtered = not radio.passes_multicast and destination.startswith((_IPV4_MULTICAST, _IPV6_MDNS))
        if is_filtered or self._free_at - now > _QUEUE_SECONDS or self._rng.random() < radio.loss:
            return {}
        self._free_at = max(self._free_at, now) + len(frame) * 8 / radio.bits_per_second
        delay = radio.rtt_seconds / 2 + radio.jitter_seconds * self._rng.expovariate(1)
        due = self._after_stall(sender, self._free_at) + delay
        arrivals: dict[str, float] = {}
        for receiver in [self._owners[destination]] if destination in self._owners else list(self._stall_phases):
            pair = (sender, receiver)
            if receiver != sender and pair not in self.cuts:
                self._latest[pair] = max(self._latest.get(pair, 0.0), self._after_stall(receiver, due))
                arrivals[receiver] = self._latest[pair]
        return arrivals

    def deliver(self, arrived: Iterable[tuple[str, bytes]], now: float) -> list[tuple[str, bytes]]:
        """Take the frames whose time has come, each with its receiver. Returns those that laptops receive now."""
        radio = self.radio
        woken = [name for name, at in self._wakes_at.items() if at <= now]
        received = [(name, frame) for name in woken for frame in self._held.pop(name)]
        for name in woken:
            del self._wakes_at[name]
        for name, frame in arrived:
            dozes = 0 < radio.doze_seconds < now - self._active_at[name] and name not in woken
            if dozes or name in self._held:
                self.beacon_waits += name not in self._held
                self._held.setdefault(name, []).append(frame)
                self._wakes_at.setdefault(name, (now // radio.beacon_seconds + 1) * radio.beacon_seconds)
            else:
                received.append((name, frame))
        self._active_at.update((name, now) for name, frame in received if not frame[0] & _GROUP_BIT)
        return received

    @property
    def next_wake_at(self) -> float:
        """When `deliver` will have a held frame to return."""
        return min(self._wakes_at.values(), default=math.inf)

    def _after_stall(self, name: str, at: float) -> float:
        period = self.radio.stall_period_seconds
        return at + max(0.0, self.radio.stall_seconds - (at + self._stall_phases[name] * period) % period)


class WifiLaptops(OneMachine):
    """One access point, and a laptop for each agent. `medium.radio` may be replaced at any time."""

    def __init__(self, directory: Path, radio: Radio | None = None, seed: int = 1) -> None:
        super().__init__(directory)
        self.medium = Medium(radio or Radio(), random.Random(seed))
        self._tag = uuid.uuid4().hex[:5]
        self._taps: dict[str, int] = {}
        self._inner: dict[str, str] = {}
        self._ending = threading.Event()
        self._carrier = threading.Thread(target=self._carry_frames, name="wifi", daemon=True)

    def __enter__(self) -> Self:
        self._carrier.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self._carrier.join()
        super().__exit__()

    @staticmethod
    def why_not() -> str:
        return needs_root("ip", "nft", "sysctl") or ("" if _TUN.exists() else f"it needs {_TUN}")

    def prefix(self, name: str) -> tuple[str, ...]:
        return ("ip", "netns", "exec", self._namespace(name))

    def options(self, name: str) -> tuple[str, ...]:
        return ("--no-discovery",) if name in self._inner else ()

    def api_url(self, name: str, own_url: str) -> str:
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._stack.callback(listener.shutdown, socket.SHUT_RDWR)  # ends `accept`
        _in_background(self._accept, listener, name, int(own_url.rpartition(":")[2]))
        return f"http://127.0.0.1:{listener.getsockname()[1]}"

    def host(self, name: str) -> str:
        """The laptop's IPv4 address."""
        return f"192.168.77.{self.names.index(name) + 1}"

    def run(self, name: str, *command: str) -> str:
        """Run a command on a laptop, and return its standard output."""
        return subprocess.run([*self.prefix(name), *command], check=True, stdout=subprocess.PIPE, text=True).stdout

    def call[T](self, name: str, function: Callable[[], T]) -> T:
        """Call a function in a laptop's namespace. Sockets that it creates stay there."""
        with ThreadPoolExecutor(
            1, initializer=enter_network, initargs=(_NAMESPACES / self._namespace(name),)
        ) as thread:
            return thread.submit(function).result()

    def switch_off(self, name: str) -> None:
        """Turn a laptop's Wi-Fi off: it loses its address and its routes."""
        self.run(name, "ip", "link", "set", "wlan0", "down")
        self.run(name, "ip", "address", "flush", "dev", "wlan0")

    def switch_on(self, name: str) -> None:
        self.run(name, "ip", "address", "replace", f"{self.host(name)}/24", "dev", "wlan0")
        self.run(name, "ip", "link", "set", "wlan0", "mtu", str(_MTU_BYTES), "up")

    def plug_cable(self, one: str, other: str) -> None:
        """Connect two laptops with a cable, `eth0` at both ends. The addresses are self-assigned."""
        if "eth0" not in self.run(one, "ip", "-brief", "link"):
            self.run(one, *f"ip link add eth0 type veth peer name eth0 netns {self._namespace(other)}".split())
        for name in (one, other):
            self.run(name, "ip", "address", "replace", f"169.254.10.{self.names.index(name) + 1}/16", "dev", "eth0")
            self.run(name, "ip", "link", "set", "eth0", "up")

    def pull_cable(self, name: str) -> None:
        """Pull the cable out of a laptop. Both ends keep their addresses, so only the silence reveals it."""
        self.run(name, "ip", "link", "set", "eth0", "down")

    def connected_hosts(self, name: str) -> list[str]:
        """The other end of each TCP connection between this laptop and another."""
        lines = self.run(name, "ss", "-Htn", "state", "established").splitlines()
        hosts = (line.split()[3].rpartition(":")[0].strip("[]").removeprefix("::ffff:") for line in lines)
        return [host for host in hosts if host != "127.0.0.1"]

    def passes_without_filler(self, frames: int) -> bool:
        """Whether the next `frames` frames include no filler. The agents' pings are frames too, so they always come."""
        filler, until = self.medium.filler.copy(), self.medium.frames.copy().total() + frames
        while self.medium.frames.copy().total() < until and not self._ending.wait(_POLL_SECONDS):
            pass
        return self.medium.filler.copy() == filler

    def cut(self, *pairs: tuple[str, str]) -> None:
        """For each pair, silently drop all frames from the first laptop to the second."""
        self.medium.cuts.update(pairs)

    def mend(self, *pairs: tuple[str, str]) -> None:
        self.medium.cuts.difference_update(pairs)

    def block_inbound(self, name: str, verdict: Literal["drop", "reject"] = "drop") -> None:
        """Give a laptop a firewall against new inbound TCP connections."""
        rule = f"iifname wlan0 tcp flags & (syn|ack) == syn {verdict}"
        self.run(
            name, "nft", f"table inet firewall {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
        )

    def allow_inbound(self, name: str) -> None:
        self.run(name, "nft", "delete table inet firewall")

    def put_behind_nat(self, name: str) -> None:
        """From now on, the laptop's programs start in a namespace of their own behind it, as in WSL 2 or a container."""
        inner = f"{self._namespace(name)}-nat"
        subprocess.run(["ip", "netns", "add", inner], check=True)
        self._stack.callback(subprocess.run, ["ip", "netns", "delete", inner], check=True)
        for command in (
            f"ip link add nat0 type veth peer name eth0 netns {inner}",
            "ip address add 172.28.0.1/24 dev nat0",
            "ip link set nat0 up",
            "sysctl -qw net.ipv4.ip_forward=1",
            "nft table ip nat { chain out { type nat hook postrouting priority 100; oifname wlan0 masquerade; }; }",
            f"ip -n {inner} address add 172.28.0.2/24 dev eth0",
            f"ip -n {inner} link set eth0 up",
            f"ip -n {inner} link set lo up",
            f"ip -n {inner} route add default via 172.28.0.1",
        ):
            self.run(name, *command.split())
        self._inner[name] = inner

    def _namespace(self, name: str) -> str:
        return self._inner.get(name, f"mi-{self._tag}-{name}")

    def _furnish(self, name: str) -> None:
        subprocess.run(["ip", "netns", "add", self._namespace(name)], check=True)
        self._stack.callback(subprocess.run, ["ip", "netns", "delete", self._namespace(name)], check=True)
        tap = self.call(name, _open_tap)
        self._stack.callback(os.close, tap)
        self._taps[name] = tap
        self.run(name, "ip", "link", "set", "lo", "up")
        self.medium.add(name)
        self.switch_on(name)

    def _carry_frames(self) -> None:
        with suppress(PermissionError):  # a busy processor should not delay frames; Linux applies this to one thread
            os.nice(-10)
        in_flight: list[tuple[float, int, str, bytes]] = []
        order = itertools.count()
        while not self._ending.is_set():
            now, arrived = time.monotonic(), list[tuple[str, bytes]]()
            while in_flight and in_flight[0][0] <= now:
                arrived.append(heapq.heappop(in_flight)[2:])
            for receiver, frame in self.medium.deliver(arrived, now):
                with suppress(OSError):  # its Wi-Fi is off
                    os.write(self._taps[receiver], frame)
            senders = {tap: name for name, tap in self._taps.copy().items()}
            wait_seconds = min(in_flight[0][0] if in_flight else now + _POLL_SECONDS, self.medium.next_wake_at) - now
            for tap in select.select(senders, [], [], wait_seconds)[0]:
                frame = os.read(tap, _READ_BYTES)
                for receiver, at in self.medium.send(senders[tap], frame, time.monotonic()).items():
                    heapq.heappush(in_flight, (at, next(order), receiver, frame))

    def _accept(self, listener: socket.socket, name: str, port: int) -> None:
        enter_network(_NAMESPACES / self._namespace(name))  # the threads that this one starts inherit it
        with suppress(OSError):
            while True:
                _in_background(_forward, listener.accept()[0], port)


def _is_filler(frame: bytes) -> bool:
    """Whether the frame is an IPv4 datagram to one laptop's discard port."""
    is_udp = frame[12:15] == b"\x08\x00\x45" and frame[23:24] == bytes([socket.IPPROTO_UDP])
    return is_udp and not frame[0] & _GROUP_BIT and int.from_bytes(frame[36:38]) == DISCARD_PORT


def _open_tap() -> int:
    import fcntl

    tap = os.open(_TUN, os.O_RDWR)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", b"wlan0", _IFF_TAP | _IFF_NO_PI))
    return tap


def _forward(client: socket.socket, port: int) -> None:
    with client, suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
        requests = _in_background(_copy, client, server)
        _copy(server, client)
        requests.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(_READ_BYTES):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _in_background(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
