"""Another member of a mesh, which sends an agent large but valid messages. For `event_loop`.

It uses the product's own transport and messages. Later it tells the agent of 250 further nodes, whose announcements it has
signed itself, and the agent plans for all of them. These nodes have no addresses, so nobody dials them.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import httpx
import trio

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import InstanceId, ModelId, NodeId
from meshinfer.base.units import GIB
from meshinfer.extras.simulator.cards import model_card, node_card
from meshinfer.mesh.announcement import Heard, sign
from meshinfer.mesh.gossip import ANSWER_BYTES, OVERHEAD_BYTES
from meshinfer.mesh.view import View
from meshinfer.planning.workload import Constraints, Workload
from meshinfer.topology.link import Link
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.transport.libp2p import Libp2pSettings, Libp2pTransport
from meshinfer.transport.libp2p.identity import ID, load_or_make_identity, node_id_of, sign_with
from meshinfer.transport.mesh_key import MeshKey, parse_join_code
from meshinfer.wire.codec import MAX_MESSAGE_BYTES, decode, encode
from meshinfer.wire.messages import (
    LEASE,
    PING,
    PLACE,
    PULL_VIEW,
    TAKE_SHARE,
    VIEW_DIGESTS,
    Lease,
    ModelFile,
    ModelInfo,
    Place,
    PullView,
    ShareRequest,
    SignedAnnouncement,
    ViewDigests,
    ViewPulled,
)

CROWD = 250
LINKS_OF_EACH = 16
MODEL = ModelId("smollm2-135m")
CALL_SECONDS = 10.0


class Peer:
    """A node in this process. It serves what every member must: pings and its view."""

    def __init__(self, home: Path, code: str, agent_url: str) -> None:
        key = MeshKey.from_join_code(parse_join_code(code))
        self.transport = Libp2pTransport(Libp2pSettings(home, key, listen_host="127.0.0.1", include_loopback=True))
        self.agent = NodeId("")
        self.url = agent_url
        self.home = home
        self._card = node_card("peer", node_id=self.transport.node_id, addresses=())
        self.view = View(sign(self._card, (), self.transport.sign))
        self.transport.serve(PING, self._echo)
        self.transport.serve(VIEW_DIGESTS, self._digests)
        self.transport.serve(PULL_VIEW, self._pull)

    async def announce(self, links: Sequence[Link]) -> None:
        self._card = replace(self._card, version=self._card.version + 1, addresses=self.transport.addresses())
        own = sign(self._card, tuple(links), self.transport.sign)
        self.view.set_own(own)
        await self.transport.publish(encode(own.signed))

    async def call(self, method: str, payload: bytes) -> str:
        """`answered`, or the code of the error."""
        try:
            await self.transport.call(self.agent, method, payload, CALL_SECONDS)
        except MeshinferError as error:
            return error.code
        return "answered"

    async def _echo(self, _caller: NodeId, payload: bytes) -> bytes:
        return payload

    async def _digests(self, _caller: NodeId, _payload: bytes) -> bytes:
        return encode(ViewDigests(self.view.digests()))

    async def _pull(self, _caller: NodeId, payload: bytes) -> bytes:
        asked, size = decode(PullView, payload), 0
        chosen: list[SignedAnnouncement] = []
        for heard in self.view.newer_than(asked.known, asked.slices):
            size += heard.size_bytes + OVERHEAD_BYTES
            if size > ANSWER_BYTES:
                return encode(ViewPulled(tuple(chosen), more=True))
            chosen.append(heard.signed)
        return encode(ViewPulled(tuple(chosen)))


@asynccontextmanager
async def peer_of(agent_address: str, agent_url: str, home: Path, code: str) -> AsyncGenerator[Peer]:
    """A peer that is connected to the agent."""
    peer = Peer(home, code, agent_url)
    async with trio.open_nursery() as nursery:
        await nursery.start(peer.transport.run)
        nursery.start_soon(_read_events, peer)
        peer.agent = await peer.transport.dial(agent_address, None, CALL_SECONDS)
        await peer.announce(())
        await trio.sleep(2)  # the agent pings it, and measures the link
        yield peer
        nursery.cancel_scope.cancel()


async def _read_events(peer: Peer) -> None:
    async for _ in peer.transport.events:
        pass


# --- what it sends --------------------------------------------------------------------------------


def _names(count: int) -> tuple[NodeId, ...]:
    return tuple(NodeId(f"node-{index:047}") for index in range(count))


def _placement(model_id: ModelId = MODEL) -> Placement:
    seats = tuple(Seat(name, index, index + 1) for index, name in enumerate(_names(256)))
    return Placement(model_id, "0" * 64, 256, "pipeline", DIRECT, 4096, 4, seats)


async def _pings(peer: Peer) -> str:
    async with trio.open_nursery() as nursery:
        for _ in range(64):
            nursery.start_soon(peer.call, PING, bytes(MAX_MESSAGE_BYTES))
    return "answered"


async def _ask_to_place(peer: Peer, ask: Place) -> str:
    return await peer.call(PLACE, encode(ask))


async def _ask_for_lease(peer: Peer) -> str:
    return await peer.call(LEASE, encode(Lease(InstanceId("0" * 32), 1, _placement(), 7, 2**30)))


async def _offer_share(peer: Peer) -> str:
    files = tuple(ModelFile(f"{index:0199}", 2**20, "0" * 64) for index in range(300))
    info = ModelInfo(model_card((2**20,) * 250), files)
    return await peer.call(TAKE_SHARE, encode(ShareRequest(1, info, 0, 100, is_staged=False)))


async def _say_nonsense(peer: Peer) -> str:
    return await peer.call(PLACE, b"\xdd\x00\x03\xff\x00" + bytes(0x3FF00))


async def _ask_for_view(peer: Peer) -> str:
    known = tuple((name, 2**40, 2**40) for name in _names(2048))
    return await peer.call(PULL_VIEW, encode(PullView(known)))


async def _announce_links(peer: Peer) -> str:
    """Ten announcements of 60 KiB."""
    links = [Link(peer.transport.node_id, node, 0.01) for node in _strangers(peer.home, 190)]
    for _ in range(10):
        await peer.announce(links)
        await trio.sleep(0.05)
    await peer.announce(())
    return "sent"


async def _bring_crowd(peer: Peer) -> str:
    members = _crowd(peer.home)
    for heard in members:
        peer.view.merge(heard, trio.current_time())
    await peer.announce([Link(peer.transport.node_id, heard.author, 0.01) for heard in members[:40]])
    async with httpx.AsyncClient(trust_env=False) as client:
        with trio.move_on_after(30):
            while True:
                nodes = (await client.get(f"{peer.url}/topology", timeout=30)).json()["nodes"]
                if len(nodes) >= CROWD:
                    return f"{len(nodes)} nodes"
                await trio.sleep(1)
    return "too few nodes"


def _strangers(home: Path, count: int) -> list[NodeId]:
    return [_member(home, index)[0] for index in range(count)]


def _member(home: Path, index: int) -> tuple[NodeId, Callable[[bytes], bytes]]:
    """The id of an invented node, and what signs for it."""
    place = home / f"member{index}"
    place.mkdir(exist_ok=True)
    keys = load_or_make_identity(place)
    return node_id_of(ID.from_pubkey(keys.public_key)), partial(sign_with, keys)


def _crowd(home: Path) -> list[Heard]:
    members = [_member(home, index) for index in range(CROWD)]
    return [
        sign(
            node_card(f"member{index}", 4 * GIB, node_id=name, addresses=()),
            tuple(
                Link(name, members[(index + 1 + 7 * step) % CROWD][0], 0.001 * (step + 1), 0.0, 1e8)
                for step in range(LINKS_OF_EACH)
            ),
            signs,
        )
        for index, (name, signs) in enumerate(members)
    ]


async def _get(path: str, peer: Peer) -> str:
    async with httpx.AsyncClient(trust_env=False) as client:
        return str((await client.get(peer.url + path, timeout=30)).status_code)


_LONG_PROMPTS = "concurrency=4&prompt_tokens=3000&context=4096"
PEER_CASES: Mapping[str, Callable[[Peer], Awaitable[str]]] = {
    "a peer sends 64 pings of 256 KB": _pings,
    "a peer asks to place 256 seats": partial(_ask_to_place, ask=Place(MODEL, Workload(), Constraints(), _placement())),
    "a peer asks to place on 256 nodes": partial(
        _ask_to_place, ask=Place(MODEL, Workload(2**31 - 1, 4096), Constraints(exclude=_names(256)))
    ),
    "a peer leases one of 256 seats": _ask_for_lease,
    "a peer offers a model of 300 files": _offer_share,
    "a peer sends 260,000 numbers": _say_nonsense,
    "a peer knows 2,048 nodes": _ask_for_view,
    "a peer announces 190 links ten times": _announce_links,
    f"a peer brings {CROWD} nodes": _bring_crowd,
    f"previews for {CROWD} nodes": partial(_get, f"/instance/previews?model_id={MODEL}"),
    f"previews for {CROWD} nodes and long prompts": partial(
        _get, f"/instance/previews?model_id={MODEL}&{_LONG_PROMPTS}"
    ),
    f"the state of {CROWD} nodes": partial(_get, "/state"),
    f"losses among {CROWD} nodes": partial(_get, "/topology/losses"),
}
