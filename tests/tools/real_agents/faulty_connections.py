"""An environment in which the control connections between agents pass through fault proxies, in both directions.

All agents run in one network namespace, which has only loopback, and agents do not announce loopback addresses. So an agent
can reach another only through the proxies that it knows from `--peer`, also after a connection broke. Runners connect
directly; for their connections see `faulty_channels`.

    FaultyConnections(directory).lines.suffer("n1", Faults(delay=0.2))
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from tests.tools.real_agents.machines import OneMachine, needs_root
from tests.tools.real_agents.proxied_connections import (
    Pair,
    ProxiedConnection,
    ProxiedConnections,
)

FIRST_PORT = 7000
"""The port of the first agent; the next ones follow. All ports of this namespace are free."""


class FaultyConnections(OneMachine):
    """Fault proxies between agents. The connections have no faults at first."""

    AGENTS = 5
    """The maximum number of agents, because each gets the proxies to all others at its first start."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.lines = ProxiedConnections(self.names)
        self._ports: dict[Pair, int] = {}
        """The port of each pair's proxy."""

    def __enter__(self) -> Self:
        with ExitStack() as made:  # undone if the next step fails
            here = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
            made.callback(os.close, here)
            os.unshare(os.CLONE_NEWNET)
            made.callback(os.setns, here, os.CLONE_NEWNET)
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True, capture_output=True)
            pairs = itertools.permutations(range(self.AGENTS), 2)
            lines = {(near, far): ProxiedConnection(("127.0.0.1", FIRST_PORT + far)) for near, far in pairs}
            self._ports = made.enter_context(self.lines.serving(lines))
            self._stack = made.pop_all()
        return self

    @staticmethod
    def why_not() -> str:
        return needs_root("ip") if sys.platform == "linux" else "it needs Linux"

    def options(self, name: str) -> tuple[str, ...]:
        me = self.names.index(name)
        peers = [f"--peer=127.0.0.1:{port}" for (near, _), port in self._ports.items() if near == me]
        return ("--port", str(FIRST_PORT + me), "--no-discovery", *peers)
