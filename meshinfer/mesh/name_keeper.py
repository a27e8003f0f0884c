"""Answers multicast DNS queries for the mesh's `.local` name, and warns if another machine uses that name.

Every node whose API is open to the network with the name's URL scheme and port answers with its own addresses. So the
name needs no election, and survives the loss of any node. Linux resolves it to only one node, which may have been lost
since. Only the short TTL of the DNS records corrects that (`name_answers.ALIAS_TTL_SECONDS`).

A user cannot choose a name that another machine already answers. If such a *rival* appears later, the nodes keep the
name and only warn. RFC 6762 would have them give it up, but then any stranger could disable the name.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from typing import NoReturn
from urllib.parse import urlsplit

import trio

from meshinfer.base.ticks import move_on_at_tick
from meshinfer.mesh.addresses import ip_of
from meshinfer.mesh.discovery import RECHECK_SECONDS
from meshinfer.mesh.mesh import Mesh
from meshinfer.mesh.name_query import HostNameReply, ask_for
from meshinfer.mesh.own_card import OwnCard
from meshinfer.mesh.responder import Alias
from meshinfer.topology.card import NodeCard
from meshinfer.transport.addresses import client_hosts, lan_neighbour_hosts
from meshinfer.wire.mesh_name import MeshName
from meshinfer.wire.warning_topics import WarningTopic

log = logging.getLogger(__name__)

RIVALS_SECONDS = 60.0
"""Interval of the query for foreign hosts that use the mesh's `.local` name. Raising it makes the warning lag."""
JOIN_SECONDS = 10.0
"""Delay before rechecking an unknown host that answers the mesh's name, and then warning. It may be a new member."""
_WITHDRAWAL_SECONDS = 1.0
"""How long members may still answer the mesh's former `.local` name. Raising it delays the error for a taken name."""


async def keep_answering(mesh: Mesh, own_card: OwnCard, api_host: str, name: Callable[[], MeshName | None]) -> None:
    """Answer the mesh's name with this machine's addresses until cancelled. `api_host` is where the API listens.

    Nothing is polled while the mesh has no name: setting a name changes this node's card, which wakes this task.
    """
    watch = own_card.changes.watch()

    def wanted() -> Alias | None:
        found, card = name(), own_card.card
        if found is None or not found.is_answered_by(card) or card.warning_topic == WarningTopic.REMOVED:
            return None
        hosts = client_hosts(api_host)
        interfaces = lan_neighbour_hosts(hosts[0]) if hosts else ()
        return Alias(found.host, found.port, hosts, interfaces) if interfaces else None

    try:
        while True:
            mesh.answer_for(alias := wanted())
            async with trio.open_nursery() as nursery:
                if alias:
                    nursery.start_soon(_warn_of_rivals, mesh, own_card, alias.name)
                while wanted() == alias:
                    with move_on_at_tick(RECHECK_SECONDS) if name() else nullcontext():
                        await watch.changed()
                nursery.cancel_scope.cancel()
    finally:
        mesh.answer_for(None)


async def find_holder(host: str, cards: Callable[[], Iterable[NodeCard]]) -> str:
    """The address of a machine that already answers the proposed mesh name `host`; empty if there is none."""
    replies = await ask_for(host)
    if replies and not rivals_among(replies, cards()):
        await trio.sleep(_WITHDRAWAL_SECONDS)
        replies = await ask_for(host)
    return min((reply[0] for reply in replies), default="")


async def find_rivals(host: str, cards: Callable[[], Iterable[NodeCard]]) -> list[str]:
    """Query the network for the mesh's name `host`, and return an address of each machine that conflicts with it."""
    replies = await ask_for(host)
    return rivals_among(replies, cards())


def rivals_among(replies: Iterable[tuple[str, ...]], cards: Iterable[NodeCard]) -> list[str]:
    """The address of each *rival* among the mDNS `replies` to a query for the mesh's name. Pure.

    A rival is a machine outside the mesh, or a member whose own host name equals the mesh's name.
    """
    ours = set[str | None]()
    for card in cards:
        ours.update(str(ip_of(address)) for address in card.addresses)
        with suppress(ValueError):
            ours.add(urlsplit(card.api_url).hostname)
    return sorted({reply[0] for reply in replies if isinstance(reply, HostNameReply) or ours.isdisjoint(reply)})


def rivals_warning(host: str, rivals: list[str]) -> str:
    """The warning that the machines `rivals` also answer the mesh's name, short enough for a card. Empty if none do."""
    if not rivals:
        return ""
    return (
        f"another mesh or host ({rivals[0]}) also answers {host}, and may get clients' keys. "
        "Choose another name with `meshinfer name NAME`"
    )


async def _warn_of_rivals(mesh: Mesh, own_card: OwnCard, host: str) -> NoReturn:
    reported = ""
    try:
        while True:
            if rivals := await find_rivals(host, lambda: mesh.topology().nodes):
                await trio.sleep(JOIN_SECONDS)
                rivals = [each for each in await find_rivals(host, lambda: mesh.topology().nodes) if each in rivals]
            if (warning := rivals_warning(host, rivals)) and warning != reported:
                log.warning("%s", warning, extra={"topic": WarningTopic.MESH_NAME})
            reported = warning
            # A card shows only its newest warning, so do not replace a more important one on another topic.
            if not warning or own_card.card.warning_topic in {"", WarningTopic.MESH_NAME}:
                own_card.warn(WarningTopic.MESH_NAME, warning)
            await trio.sleep(RIVALS_SECONDS)
    finally:
        own_card.warn(WarningTopic.MESH_NAME, "")
