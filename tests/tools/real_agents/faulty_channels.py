"""An environment in which the connections of runners pass through fault proxies: activations, samples and origins' records.

Each agent has its own network namespace, as in `CabledMachines`. The kernel redirects TCP connections that arrive there,
except those to the agent itself, to a local fault proxy for the sender. The proxy forwards them to their destination:

    n0                                 n1
    runner ── activations ──► bridge ──► proxy for n0 ──► runner
    agent  ── control ─────────────────────────────────► agent

The product needs no changes for this. There are two visible differences: a runner sees its own address as that of its peer,
which it does not use, and a dialler is first connected and then reset if nothing listens at the destination. Link probes
pass through the proxies too, so measurements include the faults.

    FaultyChannels(directory).lines.suffer("n1", Faults(delay=0.2))
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.tools.real_agents.machines import CabledMachines, needs_root
from tests.tools.real_agents.proxied_connections import ProxiedConnection, ProxiedConnections

CONTROL_PORT = 7000
"""The port of every agent."""
FIRST_PROXY_PORT = 7100
"""In each namespace, the port of the proxy for the first agent; the next ones follow. Runners use ports from 32768."""


class FaultyChannels(CabledMachines):
    """Fault proxies between runners. The connections have no faults at first."""

    AGENTS = 8
    """The maximum number of agents."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.lines = ProxiedConnections(self.names)

    @staticmethod
    def why_not() -> str:
        return CabledMachines.why_not() or needs_root("nft", "sysctl")

    def options(self, name: str) -> tuple[str, ...]:
        return (*super().options(name), "--port", str(CONTROL_PORT))

    def _furnish(self, name: str) -> None:
        super()._furnish(name)
        namespace, me = self._namespace(name), self.names.index(name)
        # IPv6 connections would bypass the proxies, which only support IPv4.
        self._in(namespace, "sysctl", "-q", "-w", "net.ipv6.conf.all.disable_ipv6=1")
        lines = {
            (near, me): ProxiedConnection(None, FIRST_PROXY_PORT + near) for near in range(self.AGENTS) if near != me
        }
        redirects = [
            f"add rule ip bad in ip saddr {self._host_at(near)} tcp dport != {CONTROL_PORT} redirect to :{line.port}"
            for (near, _), line in lines.items()
        ]
        chain = "add chain ip bad in { type nat hook prerouting priority -100; }"
        self._in(namespace, "nft", "-f", "-", given="\n".join(["add table ip bad", chain, *redirects, ""]))
        self._stack.enter_context(self.lines.serving(lines, "0.0.0.0", Path("/run/netns") / namespace))

    @staticmethod
    def _in(namespace: str, *command: str, given: str = "") -> None:
        whole = ("ip", "netns", "exec", namespace, *command)
        subprocess.run(whole, check=True, capture_output=True, input=given, text=True)
