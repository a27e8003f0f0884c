"""Fault proxies for the connections between the agents of a test, one per pair and direction.

    lines = Lines(machines.names)
    with lines.serving({(0, 1): Line(target)}) as ports:    # connections from the first agent to the second
        lines.suffer("n1", Faults(delay=0.2))

The proxies run in a thread, which may be in another network namespace. `faulty_connections` and `faulty_channels`
determine where the proxies listen and how connections are routed to them.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import trio
import trio.from_thread

from tests.tools.real_agents.fault_proxy import DIRECTIONS, FaultProxy, Faults

PROXY_SECONDS = 10.0

Pair = tuple[int, int]
"""(dialling agent, dialled agent), as indices into the names."""


class ProxiedConnection(NamedTuple):
    """The proxy of one pair."""

    target: tuple[str, int] | None
    """Where the proxy connects to; None: the original destination of connections that the kernel redirected to it."""
    port: int = 0
    """Port of the proxy; 0: any free port."""


class ProxiedConnections:
    """The proxied connections of all agents. They have no faults at first."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._proxies: dict[Pair, tuple[FaultProxy, trio.lowlevel.TrioToken]] = {}

    @contextmanager
    def serving(
        self, lines: Mapping[Pair, ProxiedConnection], host: str = "127.0.0.1", network: Path | None = None
    ) -> Generator[dict[Pair, int]]:
        """Run the proxies, and yield the port of each.

        Args:
            lines: the proxies by pair.
            host: the address on which they listen.
            network: the network namespace in which they run; by default that of the caller.
        """
        ports: dict[Pair, int] = {}
        started = threading.Event()

        async def serve() -> None:
            token = trio.lowlevel.current_trio_token()
            async with trio.open_nursery() as nursery:
                for (near, far), (target, port) in lines.items():
                    proxy = FaultProxy(target, random.Random(f"{near} {far}"))
                    ports[near, far] = await nursery.start(proxy.run, host, port)
                    self._proxies[near, far] = proxy, token
                ends.append(lambda: _call(token, nursery.cancel_scope.cancel))
                started.set()

        def run() -> None:
            if network is not None:
                enter_network(network)
            trio.run(serve)

        ends: list[Callable[[], None]] = []
        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        if not started.wait(PROXY_SECONDS):
            raise OSError("the fault proxies did not start")
        try:
            yield ports
        finally:
            for end in ends:
                end()
            thread.join(PROXY_SECONDS)

    def suffer(self, name: str, faults: Faults) -> None:
        """Set the faults of all connections from and to agent `name`."""
        self._do(name, lambda proxy: proxy.set(faults))

    def reset(self, name: str) -> None:
        """Reset all connections from and to agent `name`."""
        self._do(name, lambda proxy: proxy.reset())

    def half_close(self, name: str) -> None:
        """End all streams from and to agent `name` for their receivers. The senders do not notice."""
        for direction in DIRECTIONS:
            self._do(name, lambda proxy, direction=direction: proxy.half_close(direction))

    def _do(self, name: str, what: Callable[[FaultProxy], None]) -> None:
        me = self._names.index(name)
        for pair, (proxy, token) in self._proxies.items():
            if me in pair:
                _call(token, lambda proxy=proxy: what(proxy))


def enter_network(network: Path) -> None:
    """Move the calling thread, and everything that it starts, to this network namespace."""
    opened = os.open(network, os.O_RDONLY)
    try:
        os.setns(opened, os.CLONE_NEWNET)
    finally:
        os.close(opened)


def _call(token: trio.lowlevel.TrioToken, what: Callable[[], None]) -> None:
    """Run `what` in the proxies' thread."""
    with suppress(trio.RunFinishedError):
        trio.from_thread.run_sync(what, trio_token=token)
