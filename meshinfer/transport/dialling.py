"""Dialling rules shared by runners (`transport.tls`) and origins (`transport.origin_channel`): timeouts, retries, errors."""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence

from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.wire.messages import ChannelOffer

CONNECT_SECONDS = 1.5
"""Time limit for a TCP connection to one address, so that a dead address leaves time for the next one."""
OWN_PORT_SECONDS = 0.5
"""The same limit for a runner that is also reachable through its agent's port (`transport.shared_port`). Raising it delays channels
through a firewall; lowering it sends more of them through the agent's port, which costs nothing afterwards."""
ANSWER_SECONDS = 2.0
"""Time limit for a TLS handshake: 10 ms on a LAN, plus one lost segment (retransmitted after 1 s). It is also the minimum
time before a dial reports `Unanswered`. A firewall that lets nothing in drops packets without an answer; raising this makes
clients wait longer in that case."""
LOADING_ANSWER_SECONDS = 6.0
"""The handshake limit for a runner that is loading layers: it may be silent for 5.25 s before its own agent declares it dead."""

_UNANSWERED = frozenset({errno.ETIMEDOUT, errno.EHOSTUNREACH})
"""ENETUNREACH is not among them: this machine's own kernel reports it while Wi-Fi has no address."""


class Unanswered(PeerLost):
    """The dial got no response, not even a refusal. The runner may be alive behind a blocked path, such as a firewall."""


def place(host: str, offer: ChannelOffer) -> str:
    """Where a process was dialled, for errors: at its own port, and if that did not answer, at its agent's."""
    return f"{host} port {offer.port}{f' or {offer.shared_port}' if offer.shared_port else ''}"


def retry_pauses() -> Iterator[float]:
    """Endless back-off between attempts to open a channel, in seconds: 0.05, 0.1, 0.2, 0.4, then always 0.5."""
    pause = 0.05
    while True:
        yield pause
        pause = min(0.5, 2 * pause)


def is_unanswered(failures: Sequence[MeshinferError]) -> bool:
    """Whether the first address did not answer in this round.

    Only the first one counts, because it is the address over which the agents reach each other. Another address may
    belong to a different machine or to this one (a bridge that exists on every machine, for example), which then refuses.
    """
    return isinstance(failures[0], Unanswered)


def most_telling(failures: Sequence[MeshinferError]) -> MeshinferError:
    """Combine the failures of one round: `Unanswered` if `is_unanswered`, else the refusal if there was one, else PeerLost."""
    what = f"no channel: {'; '.join(failure.args[0] for failure in failures)}"
    if is_unanswered(failures):
        return Unanswered(what)
    refusal = next((failure for failure in failures if isinstance(failure, Refused)), None)
    return refusal or PeerLost(what)


def of_a_dial(error: OSError) -> type[PeerLost]:
    """The error class for a failed TCP connection: `Unanswered` if nothing came back, PeerLost after a refusal or reset."""
    return Unanswered if isinstance(error, TimeoutError) or error.errno in _UNANSWERED else PeerLost
