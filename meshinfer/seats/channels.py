"""Sets up the direct channels between runners.

A runner accepts only callers that its agent has announced to it, by certificate and one-time token. So before a seat
dials, its agent asks the other node's agent for an offer: the addresses to dial, the certificate to pin, and the token.

`topology.seat_channels` says which seats dial which others.

`sessions.runner_channels` opens the channels of origins.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

import trio

from meshinfer.base.backoff import Backoff
from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.base.ids import NodeId
from meshinfer.node.runner import Runner
from meshinfer.node.this_node import ThisNode
from meshinfer.seats.held_runner import HeldRunner
from meshinfer.seats.held_seat import SeatKey
from meshinfer.seats.seat_states import ROLES
from meshinfer.topology.placement import Placement
from meshinfer.topology.seat_channels import SeatChannel, dialled_by
from meshinfer.transport.addresses import parse_address, port_of
from meshinfer.wire.codec import decode, encode
from meshinfer.wire.messages import OPEN_CHANNEL, ChannelOffer, OpenChannel
from meshinfer.wire.runner_control import DialChannel, ExpectChannel

log = logging.getLogger(__name__)

TOKEN_LAPSE_SECONDS = 10.0
"""Lifetime of the one-time token for dialling a runner: enough for one dial and TLS handshake on a slow link."""
LISTEN_WAIT_SECONDS = 2.0
"""How long a request to open a channel waits for the runner to listen, before a refusal. Its imports take 1 to 2 s."""
MOST_HOSTS = 32
"""Maximum number of addresses in `ChannelOffer.hosts`."""


class SeatChannels:
    """Offers channels to this node's runners, and has them dial the channels that their seats need.

    Args:
        this_node: the agent that this service belongs to.
        find: returns this node's runner of a seat, once it has started; None if there is none.
    """

    def __init__(self, this_node: ThisNode, find: Callable[[SeatKey], Awaitable[HeldRunner | None]]) -> None:
        self._this_node = this_node
        self._find = find
        this_node.transport.serve(OPEN_CHANNEL, self._on_open_channel)

    async def offer(self, peer: NodeId, request: OpenChannel) -> ChannelOffer:
        """Authorise a seat or origin on `peer` to dial one of this node's runners, and return the connection details.

        Raises:
            Refused: this node has no such seat, its runner does not listen yet, or `peer` may not dial it.
            PeerLost: the runner has just ended.
        """
        held: HeldRunner | None = None
        with trio.move_on_after(LISTEN_WAIT_SECONDS):  # wait for the runner: a refused caller retries up to 1 s later
            held = await self._find(SeatKey(request.instance_id, request.epoch, request.to_seat))
        if held is None:
            raise Refused(
                f"no runner here for seat {request.to_seat} of instance {request.instance_id} epoch {request.epoch}",
                do="read the instance again: it may have a newer epoch",
            )
        if request.from_seat >= 0:
            seats = held.placement.seats
            if request.from_seat >= len(seats) or seats[request.from_seat].node_id != peer:
                raise Refused(f"seat {request.from_seat} of instance {request.instance_id} is not {peer}'s")
        runner = held.runner
        with trio.move_on_after(LISTEN_WAIT_SECONDS):
            await runner.heard.wait()
        if runner.listening is None:
            raise Refused("the runner does not listen yet", do="try again in a moment")
        if request.role == "origin":
            held.origins.asked(peer, request.certificate_der, trio.current_time())
        token = secrets.token_bytes(32)
        try:
            await runner.send(
                ExpectChannel(request.role, request.from_seat, request.certificate_der, token, TOKEN_LAPSE_SECONDS)
            )
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise PeerLost("the runner is gone") from error
        addresses, listening = self._this_node.transport.addresses(), runner.listening
        is_here = peer == self._this_node.node_id
        hosts = _hosts("127.0.0.1" if is_here else None, [parse_address(address)[0] for address in addresses])
        shared_port = 0 if is_here else port_of(addresses)
        return ChannelOffer(
            hosts, listening.port, listening.certificate_der, token, held.loads, shared_port, is_movable=True
        )

    async def ask(self, node: NodeId, request: OpenChannel) -> ChannelOffer:
        """Request the address, certificate and token for dialling a runner on `node`, which may be this node.

        Raises:
            MeshinferError: `offer` failed there, or the node does not answer.
        """
        if node == self._this_node.node_id:
            return await self.offer(node, request)
        timeout = self._this_node.settings.call_timeout_seconds + LISTEN_WAIT_SECONDS
        offer = decode(ChannelOffer, await self._this_node.mesh.call(node, OPEN_CHANNEL, encode(request), timeout))
        known = self._this_node.mesh.best_host(node)  # the node's currently working address, which is dialled first
        return self._this_node.with_route(node, replace(offer, hosts=_hosts(known, offer.hosts)))

    async def connect(self, key: SeatKey, placement: Placement, runner: Runner) -> None:
        """Instruct `runner` to open its seat's outgoing channels to other runners."""
        if not ROLES[key.first_role].has_channels:
            return
        async with trio.open_nursery() as dialling:
            for channel in dialled_by(placement, key.seat_index):
                dialling.start_soon(self._connect_one, key, placement, runner, channel)

    async def _connect_one(self, key: SeatKey, placement: Placement, runner: Runner, channel: SeatChannel) -> None:
        await runner.heard.wait()
        assert runner.listening is not None
        role, target = channel.role, channel.target
        request = OpenChannel(
            key.instance_id, key.epoch, key.seat_index, target, role, runner.listening.certificate_der
        )
        peer = placement.seats[target].node_id
        # No retry limit is needed: the seat fails if its channels open too late, which cancels this task.
        for pause in Backoff(0.1, 1.0).delays():
            try:
                offer = await self.ask(peer, request)
                await runner.send(DialChannel(role, target, offer))
            except MeshinferError as error:
                log.debug("seat %s: no offer yet for the %s channel to seat %d: %s", key, role, target, error)
            except trio.BrokenResourceError, trio.ClosedResourceError:
                return
            else:
                return
            await trio.sleep(pause)

    async def _on_open_channel(self, peer: NodeId, payload: bytes) -> bytes:
        return encode(await self.offer(peer, decode(OpenChannel, payload)))


def _hosts(first: str | None, others: Iterable[str]) -> tuple[str, ...]:
    """The addresses at which to dial a runner, `first` in front, without duplicates and at most `MOST_HOSTS`."""
    in_order = (first, *others) if first else others
    return tuple(dict.fromkeys(in_order))[:MOST_HOSTS]
