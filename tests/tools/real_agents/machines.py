"""Environments for the agents of a test, which simulate several machines on this one.

    OneMachine          no isolation: all agents use loopback
    CabledMachines      a network namespace and a virtual cable per agent; links can be disconnected, slowed down or cut
    WifiLaptops         a network namespace per agent on an emulated Wi-Fi, with delay, loss and firewalls (`wifi`)
    SkewedClocks        monotonic clocks that differ by hours, and wall clocks that can be set
    SmallDisks          a home of 4 MiB per agent, which can be filled
    WindowsMachines     some agents run on a Windows of their own, under Wine
    FaultyConnections   fault proxies between the agents (`faulty_connections`)
    FaultyChannels      fault proxies between their runners (`faulty_channels`)

All except OneMachine and WindowsMachines need root. `why_not()` says what else is missing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import uuid
from collections.abc import Collection, Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from meshinfer.system.files import write_atomically

HOUR_SECONDS = 3600
DISK_BYTES = 4 * 1024**2
"""An agent's own files need about 20 KB. The rest should be quick to fill."""
NOBODY = "02:00:00:00:00:01"
"""An unused MAC address (locally administered)."""
SLOW_BITS_PER_SECOND = 200_000
"""Like a bad mobile connection: an activation of the small model (2.3 KB) takes 0.1 s."""
_CAP_SYS_ADMIN = 21


class OneMachine:
    """All agents use loopback. Leaving the context undoes the changes that a subclass made to the machine."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.names: list[str] = []
        """The agents in the order in which they were added."""
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @staticmethod
    def why_not() -> str:
        """Why this environment is not available here; empty if it is."""
        return ""

    def move_in(self, name: str) -> Path:
        """The home of agent `name`. It is created and prepared the first time."""
        home = self.directory / name
        if name not in self.names:
            self.names.append(name)
            home.mkdir()
            self._furnish(name)
        return home

    def prefix(self, name: str) -> tuple[str, ...]:
        """What to put before the agent's command line."""
        del name
        return ()

    def options(self, name: str) -> tuple[str, ...]:
        """Options of `meshinfer up` for this agent."""
        del name
        return ("--loopback",)

    def api_url(self, name: str, own_url: str) -> str:
        """Where this process reaches the API that the agent serves at `own_url`."""
        del name
        return own_url

    def _furnish(self, name: str) -> None:
        """Prepare a new home. Called once per agent."""


class CabledMachines(OneMachine):
    """A bridge, with a virtual cable to each agent's network namespace."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._tag = uuid.uuid4().hex[:5]

    def __enter__(self) -> Self:
        bridge = f"mi-{self._tag}"
        with ExitStack() as made:  # undone if the next step fails
            _run("ip", "link", "add", "name", bridge, "type", "bridge")
            made.callback(_run, "ip", "link", "delete", bridge)
            _run("ip", "address", "add", "10.78.0.254/24", "dev", bridge)
            _run("ip", "link", "set", bridge, "up")
            self._stack = made.pop_all()
        return self

    @staticmethod
    def why_not() -> str:
        return needs_root("ip", "tc")

    def prefix(self, name: str) -> tuple[str, ...]:
        return ("ip", "netns", "exec", self._namespace(name))

    def options(self, name: str) -> tuple[str, ...]:
        return ("--api-host", self._host(name), "--api-without-key")

    def pull(self, *names: str) -> None:
        for name in names:
            _run("ip", "link", "set", self._cable(name), "down")

    def plug(self, *names: str) -> None:
        for name in names:
            _run("ip", "link", "set", self._cable(name), "up")

    def cut(self, *pairs: tuple[str, str]) -> None:
        """For each pair, silently drop everything that the first agent sends to the second, also on open connections.

        The sender's kernel gets a wrong MAC address for the receiver. Multicast still arrives, so discovery works.
        """
        for sender, receiver in pairs:
            self._neighbour("replace", sender, receiver, "lladdr", NOBODY, "nud", "permanent")

    def mend(self, *pairs: tuple[str, str]) -> None:
        for sender, receiver in pairs:
            self._neighbour("delete", sender, receiver)

    def slow_down(self, name: str) -> None:
        """Limit the rate in both directions. Packets that wait for more than 0.5 s are dropped, as on a busy radio link."""
        bucket = ("tbf", "rate", f"{SLOW_BITS_PER_SECOND}bit", "burst", "16kb", "latency", "500ms")
        _run("tc", "qdisc", "replace", "dev", self._cable(name), "root", *bucket)
        _run("tc", "-n", self._namespace(name), "qdisc", "replace", "dev", f"{self._cable(name)}p", "root", *bucket)

    def speed_up(self, name: str) -> None:
        _run("tc", "qdisc", "delete", "dev", self._cable(name), "root")
        _run("tc", "-n", self._namespace(name), "qdisc", "delete", "dev", f"{self._cable(name)}p", "root")

    def _furnish(self, name: str) -> None:
        namespace, ours, theirs = self._namespace(name), self._cable(name), f"{self._cable(name)}p"
        _run("ip", "netns", "add", namespace)
        self._stack.callback(_run, "ip", "netns", "delete", namespace)  # the cable goes with it
        _run("ip", "link", "add", ours, "type", "veth", "peer", "name", theirs)
        _run("ip", "link", "set", ours, "master", f"mi-{self._tag}", "up")
        _run("ip", "link", "set", theirs, "netns", namespace)
        _run("ip", "-n", namespace, "address", "add", f"{self._host(name)}/24", "dev", theirs)
        _run("ip", "-n", namespace, "link", "set", theirs, "up")
        _run("ip", "-n", namespace, "link", "set", "lo", "up")

    def _neighbour(self, what: str, sender: str, receiver: str, *how: str) -> None:
        device = f"{self._cable(sender)}p"
        _run("ip", "-n", self._namespace(sender), "neigh", what, self._host(receiver), "dev", device, *how)

    def _namespace(self, name: str) -> str:
        return f"mi-{self._tag}-{name}"

    def _cable(self, name: str) -> str:
        return f"mi{self._tag}{name[:5]}"  # the kernel allows 15 characters

    def _host(self, name: str) -> str:
        return self._host_at(self.names.index(name))

    @staticmethod
    def _host_at(place: int) -> str:
        return f"10.78.0.{place + 1}"


class SkewedClocks(OneMachine):
    """The monotonic clocks of the agents differ by an hour each, and the wall clock of each agent can be set.

    The monotonic clock comes from a time namespace, the wall clock from libfaketime. An agent's runners have the same clocks.
    """

    @staticmethod
    def why_not() -> str:
        return needs_root("unshare") or ("" if _faketime() else "it needs libfaketime (apt-get install faketime)")

    def prefix(self, name: str) -> tuple[str, ...]:
        # Neither tool forks, so the started process is the agent and receives its signals. libfaketime must not change the
        # monotonic clock.
        file = (f"FAKETIME_TIMESTAMP_FILE={self._clock(name)}", "FAKETIME_CACHE_DURATION=1")
        fake = (*file, "FAKETIME_DONT_FAKE_MONOTONIC=1", "FAKETIME_DISABLE_SHM=1", "NO_FAKE_STAT=1")
        fake += ("FAKETIME_FORCE_MONOTONIC_FIX=0",)  # with that fix, a thread that waits for the GIL spins
        seconds = str(HOUR_SECONDS * self.names.index(name))
        ahead = ("--monotonic", seconds, "--boottime", seconds)
        return ("unshare", "--time", *ahead, "env", f"LD_PRELOAD={_faketime()}", *fake)

    def set_wall_clock(self, name: str, ahead_seconds: float) -> None:
        """Set the wall clock of the agent and its runners to be `ahead_seconds` fast. This takes up to a second."""
        write_atomically(self._clock(name), f"{ahead_seconds:+.0f}s\n".encode())

    def _furnish(self, name: str) -> None:
        self.set_wall_clock(name, 0.0)

    def _clock(self, name: str) -> Path:
        return self.directory / name / "wall-clock"


class SmallDisks(OneMachine):
    """Each home is a small file system in memory. Models are stored elsewhere."""

    @staticmethod
    def why_not() -> str:
        return needs_root("mount", "umount")

    def fill(self, name: str) -> None:
        """Fill the agent's home completely."""
        with (self.directory / name / "ballast").open("ab", buffering=0) as ballast, suppress(OSError):
            while True:
                ballast.write(bytes(4096))

    def empty(self, name: str) -> None:
        (self.directory / name / "ballast").unlink(missing_ok=True)

    def _furnish(self, name: str) -> None:
        home = str(self.directory / name)
        _run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=0700", "meshinfer-chaos", home)
        self._stack.callback(_run, "umount", "--lazy", home)


class WindowsMachines(OneMachine):
    """The agents in `windows` run under Wine, in the environment that `./scripts/test-windows` has made.

    They begin without models, and their homes have a space and letters that their code page lacks.
    """

    def __init__(self, directory: Path, environment: Path, windows: Collection[str]) -> None:
        super().__init__(directory)
        self._environment, self.windows = environment, windows

    def move_in(self, name: str) -> Path:
        home = super().move_in(name)
        if name in self.windows:
            home /= "José Щукин 家"
            (home / "models").mkdir(parents=True, exist_ok=True)
        return home

    def prefix(self, name: str) -> tuple[str, ...]:
        wine = (sys.executable, "-m", "tests.tools.wine", str(self._environment), str(self.directory))
        return wine if name in self.windows else ()

    def options(self, name: str) -> tuple[str, ...]:
        return ("--loopback", "--no-discovery", *(("--end-with-stdin",) if name in self.windows else ()))


def _faketime() -> str:
    """The path of libfaketime; empty if it is not installed."""
    found = sorted(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"))
    return str(found[0]) if found else ""


def needs_root(*tools: str) -> str:
    """Why an environment that needs root and these tools is not available; empty if it is."""
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if sys.platform == "win32":
        return "it needs Linux"
    if os.geteuid() != 0:
        return "it needs root"
    if sys.platform == "linux" and not _may_mount():
        return "it needs CAP_SYS_ADMIN, which root lacks in this container"
    return f"it needs {', '.join(missing)}" if missing else ""


def _may_mount() -> bool:
    """Whether this process has the capability to mount file systems and create namespaces."""
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    return bool(int(status.partition("CapEff:")[2].split()[0], 16) >> _CAP_SYS_ADMIN & 1)


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)


@contextmanager
def busy_cores() -> Generator[None]:
    """Run a busy loop for each core. Each has a session of its own, as another program has, and ends with this process."""
    loop = (
        "import os, threading\nthreading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()\nwhile True: pass"
    )
    with ExitStack() as stack:
        for _ in range(os.cpu_count() or 1):
            command = [sys.executable, "-c", loop]
            stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True))
        yield
