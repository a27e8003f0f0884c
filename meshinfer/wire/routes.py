"""Messages that get a connection past firewalls (`transport.router`)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from meshinfer.base.bounds import at_least, sized
from meshinfer.base.wire_ids import WireNodeId

MAX_ROUTE_BYTES = 4096
"""Limit for each message of this module."""
Host = Annotated[str, sized(0, 64)]
Secret = Annotated[bytes, sized(32, 32)]

# --- between agents -----------------------------------------------------------------------------

DIAL_BACK = "dial-back"


@dataclass(frozen=True, slots=True)
class DialBack:
    """Asks a firewalled node to connect back to the caller, send `token`, and treat the connection as incoming."""

    token: Secret = field(repr=False)
    host: Host
    """The callee's address that the caller tried to dial. The callee prefers to dial back over the same network."""


RELAY = "relay"


@dataclass(frozen=True, slots=True)
class RelayTo:
    """Asks a node to relay: connect to `target`, and splice that to the caller's connection, which presents `token`."""

    token: Secret = field(repr=False)
    target: WireNodeId


# --- between a process and its own agent ----------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RouteTicket:
    """A credential with which a child process asks its own agent for a connection to `peer`. It is only local."""

    address: Annotated[str, sized(1, 256)]
    """The agent's local socket address, for `system.network.sockets.connect_locally`."""
    secret: Secret = field(repr=False)
    peer: WireNodeId
    skips_own_port: bool = False
    """Whether to skip dialling the remote process's own port, because a firewall is known to block such ports."""
    is_exact: bool = False
    """Whether the connection must use the first offered address, because a link probe is measuring that path."""


@dataclass(frozen=True, slots=True)
class RouteRequest:
    ticket: RouteTicket
    host: Host
    pid: Annotated[int, at_least(0)]
    timed_out: bool
    """Whether the requester already timed out while dialling the remote process's own port."""
    moves: bool = False
    """Whether this is a long poll for a new path, on behalf of a channel that is currently connected to `host`.

    The agent replies only when the link changes path, with a connection over the new one.
    """


@dataclass(frozen=True, slots=True)
class RouteReply:
    """The agent's reply to a `RouteRequest`. It carries the connection, or says why there is none."""

    failure: str = ""
    is_unanswered: bool = False
