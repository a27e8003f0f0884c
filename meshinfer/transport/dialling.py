"""Dialling rules shared by runners (`transport.tls`) and origins (`transport.origin_channel`): timeouts, retries, errors."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.system.network.sockets import connect_locally
from meshinfer.system.processes import MessageSocket
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import ChannelOffer
from meshinfer.wire.routes import MAX_ROUTE_BYTES, RouteReply, RouteRequest, RouteTicket

CONNECT_SECONDS = 1.5
"""Time limit for a TCP connection to one address, so that a dead address leaves time for the next one."""
OWN_PORT_SECONDS = 0.5
"""The TCP connect timeout for a runner's own port, before falling back to its agent's port (`transport.shared_port`).

Raising it delays channels that a firewall blocks. Lowering it opens more channels through the agent's port, which adds
no overhead once they are connected.
"""
ANSWER_SECONDS = 2.0
"""The time limit for a TLS handshake. It allows for 10 ms on a LAN, plus one retransmission after 1 s.

It is also the minimum time before a dial reports `Unanswered`. Raising it makes clients wait longer when a firewall
silently drops the packets.
"""
LOADING_ANSWER_SECONDS = 6.0
"""The TLS handshake timeout for a runner that is loading layers.

The timeout exceeds the 5.25 s for which a loading runner may be unresponsive before its agent declares it dead.
"""
RELAYED_ANSWER_SECONDS = 6.0
"""Time limit for a TLS handshake through a relay, whose process can take seconds to start on a busy laptop."""
ROUTE_SECONDS = 3.5
"""The time limit for an agent to connect to a peer directly, by dial-back or through a relay (`transport.router`).

It must allow for a relayed route, which is tried after 1.5 s and takes up to 11 round trips to set up.
"""

_UNANSWERED = frozenset({errno.ETIMEDOUT, errno.EHOSTUNREACH})
"""The error numbers which mean that the peer did not respond.

ENETUNREACH is excluded, because the local kernel reports it while Wi-Fi has no address.
"""


class Unanswered(PeerLost):
    """The dial got no response, not even a refusal. The runner may be alive behind a blocked path, such as a firewall."""


def place(host: str, offer: ChannelOffer) -> str:
    """The dialled host and ports for error messages: the process's own port, and its agent's as the fallback."""
    return f"{host} port {offer.port}{f' or {offer.shared_port}' if offer.shared_port else ''}"


def hosts_to_dial(offer: ChannelOffer) -> tuple[str, ...]:
    """The addresses that a process dials itself. If its agent can route for it (`offer.ticket`), only the first."""
    return offer.hosts[:1] if offer.ticket else offer.hosts


def tries_own_port(offer: ChannelOffer) -> bool:
    """Whether to try the remote process's own port for `OWN_PORT_SECONDS`, before falling back to its agent's port."""
    return not offer.ticket.skips_own_port if offer.ticket else bool(offer.shared_port)


def connect_by_agent(ticket: RouteTicket, host: str, *, timed_out: bool) -> socket.socket | None:
    """Ask the local agent for a socket to the peer that `ticket` names. Blocks. None if the agent does not reply.

    Raises:
        Unanswered: the agents are connected, but no route works.
        PeerLost: the node is offline.
    """
    try:
        with connect_locally(ticket.address, ROUTE_SECONDS + ANSWER_SECONDS) as end:
            agent = MessageSocket(end, MAX_ROUTE_BYTES)
            agent.send_bytes(encode(RouteRequest(ticket, host, os.getpid(), timed_out)))
            reply = decode(RouteReply, agent.recv_bytes())
    except OSError, EOFError:
        return None
    if reply.failure:
        raise (Unanswered if reply.is_unanswered else PeerLost)(reply.failure)
    return agent.take_connection()


def await_other_path(ticket: RouteTicket, host: str, is_open: Callable[[], bool]) -> socket.socket | None:
    """Block until the local agent supplies a socket over a new network path, to replace the connection to `host`.

    Returns None if the channel closes or the agent exits first.
    """
    with suppress(OSError, EOFError), connect_locally(ticket.address, ROUTE_SECONDS) as end:
        agent = MessageSocket(end, MAX_ROUTE_BYTES)
        agent.send_bytes(encode(RouteRequest(ticket, host, os.getpid(), timed_out=False, moves=True)))
        while is_open():
            if agent.poll(1.0):
                agent.recv_bytes()
                return agent.take_connection()
    return None


def retry_pauses() -> Iterator[float]:
    """Endless back-off between attempts to open a channel, in seconds: 0.05, 0.1, 0.2, 0.4, then always 0.5."""
    return Backoff(0.05, 0.5).delays()


def is_unanswered(failures: Sequence[MeshinferError]) -> bool:
    """Whether the peer's first address gave no response at all, judging by the `failures` of one round of dials.

    Only the first one counts, because it is the address over which the agents reach each other. Another address may
    belong to a different machine or to this one (a bridge that exists on every machine, for example), which then refuses.
    """
    return isinstance(failures[0], Unanswered)


def most_telling(failures: Sequence[MeshinferError]) -> MeshinferError:
    """Combine the failures of one round of dials into a single error.

    The result is `Unanswered` if the first address did not respond. Otherwise it is the first refusal, or PeerLost if
    there was none.
    """
    what = f"no channel: {'; '.join(failure.args[0] for failure in failures)}"
    if is_unanswered(failures):
        return Unanswered(what)
    refusal = next((failure for failure in failures if isinstance(failure, Refused)), None)
    return refusal or PeerLost(what)


def of_a_dial(error: OSError) -> type[PeerLost]:
    """The error class for a failed TCP connection: `Unanswered` if nothing came back, PeerLost after a refusal or reset."""
    return Unanswered if isinstance(error, TimeoutError) or error.errno in _UNANSWERED else PeerLost
