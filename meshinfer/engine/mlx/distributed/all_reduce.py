"""MLX's own all-reduce for a tensor group: a ring, or RDMA between Macs.

    RankExchange ── addresses ──▶ MLX's group ◀── closes it if a step takes too long ── `_watch`, a thread of its own

MLX's groups are neither encrypted nor authenticated, so the planner uses them only between nodes that allow it. The
ranks exchange their addresses over their TLS channels, which stay open.

MLX waits for a late rank without a deadline, and the MLX thread can do nothing meanwhile. So another thread watches
each step. If a step takes too long, that thread closes the ring's connections, which makes MLX fail the step; the
layers stay in memory, and the next epoch uses direct channels. If MLX still does not return, the thread terminates the
process.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Generator, Sequence

import mlx.core as mx
import psutil

from meshinfer.base.threads import pause
from meshinfer.engine.mlx.distributed.ring_hop import RingHop
from meshinfer.pipeline.connections.all_reduce import RankExchange
from meshinfer.pipeline.connections.channel import Channel
from meshinfer.pipeline.connections.counters import RunnerCounters
from meshinfer.pipeline.errors import PipelineBroken
from meshinfer.system.files import temporary_directory
from meshinfer.system.network.rdma import rdma_devices, rdma_ports
from meshinfer.topology.placement import JACCL, ChannelKind

log = logging.getLogger(__name__)

LOOK_SECONDS = 0.1
LATE_SECONDS = 0.5
LATE_FACTOR = 3.0
"""A step is late after `LATE_SECONDS` plus this multiple of its usual duration.

A late step may be waiting for another rank, so it stops counting as busy: otherwise the agent would consider this rank
hung after 2 s.
"""
PATIENCE_SECONDS = 15.0
PATIENCE_FACTOR = 10.0
"""The ring is abandoned after `PATIENCE_SECONDS` plus this multiple of a step's usual duration.

This is a last resort, as in `pipeline.connections.all_reduce`: agents notice a frozen process or a lost node within 3
s. Lower values close rings in which a node is merely swapping.
"""
END_SECONDS = 2.0
"""Time that MLX gets to fail the step after its connections are closed. The process then exits."""
CONNECT_SECONDS = 3.0
"""Timeout of the test connection to the next rank.

The test is needed because a firewall may allow only the agent's port.
"""
LAST_PAUSE_SECONDS = 0.1
"""Delay before the last rank opens the ring.

That rank connects first, and if the first rank is not listening yet, MLX retries only after a second.
"""
_DEVICES_BYTES = 1024
_MOST_PORTS = 16
"""Maximum number of RDMA ports that a rank announces, chosen to fit `_DEVICES_BYTES`. A Mac Studio has six."""


class MlxSums:
    """MLX's group of the ranks, and the thread that watches its steps.

    Args:
        group: opened by `open_mlx_sums`.
        connections: the group's sockets; empty if it uses RDMA.
        seat: another rank's seat, to name in errors.
        progress: the runner's counters. They stop showing busy while this rank may be waiting for others.
        check: called while a step is late. Raises PipelineBroken if waiting is useless.
    """

    def __init__(
        self,
        group: mx.distributed.Group,
        connections: Sequence[socket.socket],
        seat: int,
        progress: RunnerCounters,
        check: Callable[[], None],
    ) -> None:
        self.group = group
        self._connections = connections
        self._seat = seat
        self._progress = progress
        self._check = check
        self._lock = threading.Lock()
        """Guards `_since` and `_busy_since`."""
        self._since: float | None = None
        """When the current step began; None if none is running."""
        self._busy_since: float | None = None
        """The saved `RunnerCounters.busy_since` of a late step. It is restored when the step ends."""
        self._runs = threading.Event()
        self._closed_because = ""
        threading.Thread(target=self._watch, name="watches sums", daemon=True).start()

    @contextlib.contextmanager
    def step(self) -> Generator[None]:
        """Context manager that puts the enclosed step under the watchdog thread's deadline.

        Raises:
            PipelineBroken: another rank is lost or late.
        """
        self._since = time.monotonic()
        self._runs.set()
        try:
            yield
        except RuntimeError as error:
            if not self._closed_because and not str(error).startswith(("[ring]", "[jaccl]")):
                raise
            raise PipelineBroken("sums", self._seat, self._closed_because or f"MLX says: {error}") from error
        finally:
            with self._lock:
                self._since = None
                if self._busy_since is not None:
                    self._progress.busy_since, self._busy_since = self._busy_since, None

    def pipeline_hop(self, max_payload_bytes: int) -> RingHop:
        """Return this rank's sender and receiver of frames, for a group whose ranks are pipeline stages."""
        return RingHop(self, max_payload_bytes)

    def close(self, why: str) -> None:
        """Close the connections, so that MLX fails the current step or the next one."""
        self._closed_because = self._closed_because or why
        for connection in self._connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self._runs.set()  # wakes the watchdog thread, so that it exits

    def _watch(self) -> None:
        while not self._closed_because:
            self._runs.wait()
            pause(LOOK_SECONDS)
            since = self._since
            if since is None:
                self._runs.clear()
                if self._since is not None:  # a step began just before the event was cleared
                    self._runs.set()
            elif why := not self._closed_because and self._abort_reason(since):
                log.warning("closing MLX's group: %s", why)
                self.close(why)
                pause(END_SECONDS)
                if self._since == since:
                    log.error("MLX does not return from an all-reduce: ending this process")
                    os._exit(1)

    def _abort_reason(self, since: float) -> str:
        """Why the step that began at `since` should be given up; empty if it should not."""
        progress, seconds = self._progress, time.monotonic() - since
        usual = progress.step_seconds * progress.decode_factor
        if progress.busy_tokens:
            token_seconds = progress.prompt_seconds / max(1, progress.prompt_tokens)
            usual = progress.busy_tokens * token_seconds * progress.prompt_factor
        if seconds < LATE_SECONDS + LATE_FACTOR * usual:
            return ""
        with self._lock:
            if self._since != since:
                return ""
            if progress.busy_since is not None:
                self._busy_since, progress.busy_since = progress.busy_since, None
        try:
            self._check()
        except PipelineBroken as error:
            return error.why
        allowed = PATIENCE_SECONDS + PATIENCE_FACTOR * usual + self._progress.paging_seconds
        return f"a step did not end within {allowed:.0f} s" if seconds >= allowed else ""


def open_mlx_sums(
    kind: ChannelKind,
    rank: int,
    others: Sequence[Channel],
    exchange: RankExchange,
    progress: RunnerCounters,
    check: Callable[[], None],
) -> MlxSums:
    """Open MLX's group of these ranks. All of them have to call this at the same time.

    Args:
        kind: `RING` or `JACCL`.
        rank: the rank of this process.
        others: the TLS channels to the other ranks, in their order.
        exchange: exchanges data over those channels.
        progress: see `MlxSums`.
        check: see `MlxSums`.

    Raises:
        PipelineBroken: a rank cannot open the group. The next epoch has direct channels.
    """
    seat = others[0].seat
    able = exchange.exchange(memoryview(bytes([not was_in_group()])))
    if was_in_group() or not all(answer[0] for answer in able):
        raise PipelineBroken("sums", seat, "a process was in a group of MLX before, and cannot be in another")
    try:
        if kind == JACCL:
            return MlxSums(_open_jaccl(rank, exchange), (), seat, progress, check)
        group, connections = _open_ring(rank, others, exchange)
        return MlxSums(group, connections, seat, progress, check)
    except (RuntimeError, ValueError, LookupError, OSError) as error:
        raise PipelineBroken("sums", seat, f"MLX's group cannot be opened: {error}") from error


def _open_ring(
    rank: int, others: Sequence[Channel], exchange: RankExchange
) -> tuple[mx.distributed.Group, list[socket.socket]]:
    """Open MLX's ring. Returns the group and duplicates of its sockets, which the watchdog can shut down."""
    own_host = others[rank - 1].secure.hosts[0]  # this rank's address, as the previous rank sees it
    with socket.create_server((own_host, 0)) as listener:
        own_port = listener.getsockname()[1]
        ports = [struct.unpack(">H", port)[0] for port in exchange.exchange(memoryview(struct.pack(">H", own_port)))]
        addresses = [(other.secure.hosts[1], port) for other, port in zip(others, ports, strict=True)]
        addresses.insert(rank, (own_host, own_port))
        following = addresses[(rank + 1) % len(addresses)]
        why = ""
        try:
            socket.create_connection(following, CONNECT_SECONDS).close()
        except OSError as error:
            why = f"no connection to port {following[1]} of {following[0]}: {error}"
        reached = exchange.exchange(memoryview(bytes([not why])))
    if why or not all(answer[0] for answer in reached):
        raise OSError(why or "another rank cannot reach its neighbour")
    if rank == len(others):
        pause(LAST_PAUSE_SECONDS)
    group = open_ring(rank, [f"{host}:{port}" for host, port in addresses])
    connections = [
        socket.socket(fileno=os.dup(each.fd))
        for each in psutil.Process().net_connections("tcp4")
        if each.raddr and (each.laddr[1] == own_port or tuple(each.raddr) == following)
    ]
    return group, connections


def _open_jaccl(rank: int, exchange: RankExchange) -> mx.distributed.Group:
    def gather(data: bytes) -> bytes:
        parts = [bytes(part) for part in exchange.exchange(memoryview(data))]
        return b"".join((*parts[:rank], data, *parts[rank:]))

    rows = gather(json.dumps(rdma_ports()[:_MOST_PORTS]).encode().ljust(_DEVICES_BYTES))
    ports = [json.loads(rows[start : start + _DEVICES_BYTES]) for start in range(0, len(rows), _DEVICES_BYTES)]
    return open_jaccl(rank, rdma_devices(ports), gather)


# --- mx.distributed -------------------------------------------------------------------------------

_opened: list[str] = []
"""Backends of the MLX groups that this process has opened. A process can join only one group in its lifetime."""


def was_in_group() -> bool:
    """Whether this process has already joined an MLX group, in which case it cannot join another."""
    return bool(_opened)


def open_ring(rank: int, addresses: Sequence[str]) -> mx.distributed.Group:
    """Connect this process with its neighbours in the ring. Waits for both, without a deadline, and holds the GIL.

    Args:
        rank: the rank of this process.
        addresses: `host:port` of each rank; this process listens on its own entry.

    Raises:
        RuntimeError: MLX cannot reach the next rank.
    """
    return _open("ring", rank, "MLX_HOSTFILE", [[address] for address in addresses])


def open_jaccl(
    rank: int, devices: Sequence[Sequence[str | None]], gather: Callable[[bytes], bytes]
) -> mx.distributed.Group:
    """Connect this process with all others over RDMA.

    Args:
        rank: the rank of this process.
        devices: `devices[i][j]` is the RDMA device that connects rank i to rank j; None where i equals j.
        gather: an all-gather. It returns the equally long data of all ranks, concatenated in rank order.

    Raises:
        RuntimeError, ValueError: the devices cannot be connected.
    """
    return _open("jaccl", rank, "MLX_IBV_DEVICES", devices, lambda _rank, _size: lambda data, _count: gather(data))


def _open(
    backend: str,
    rank: int,
    variable: str,
    ranks: Sequence[Sequence[str | None]],
    factory: Callable[[int, int], Callable[[bytes, int], bytes]] | None = None,
) -> mx.distributed.Group:
    """Initialise an MLX group.

    The ranks' addresses reach MLX through a temporary file, whose path is set in the environment variable `variable`.
    """
    _opened.append(backend)
    with temporary_directory() as directory:
        (file := directory / "ranks.json").write_text(json.dumps(ranks), encoding="utf-8")
        os.environ |= {variable: str(file), "MLX_RANK": str(rank)}
        return mx.distributed.init(strict=True, backend=backend, all_gather_factory=factory)
