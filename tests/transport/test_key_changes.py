"""A change of the mesh key: in the handshake, in gossip, and in the home."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshinfer.base.errors import PeerLost
from meshinfer.base.ids import NodeId
from meshinfer.transport.base import GossipReceived
from meshinfer.transport.keyring import Keyring
from meshinfer.transport.libp2p.transport import Libp2pSettings, Libp2pTransport
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, MeshKey, join, load_or_make, remembered_code, store_roster
from meshinfer.wire.codec import MAX_MESSAGE_BYTES, encode
from meshinfer.wire.roster import MAX_EARLIER_CODES, MAX_MEMBERS, MAX_REMOVED, Roster, RosterEntry
from tests.transport.real_transports import connect, next_event, until

FIRST, LEFT, RIGHT = (MeshKey(name) for name in (b"first", b"left", b"right"))
OLD_CODE, NEW_CODE = "asleep-stood-surface-apache-cane-robotics", "facedown-urging-democrat-exploit-tubeless-creamed"


async def start(nursery: trio.Nursery, home: Path, *keys: MeshKey) -> tuple[Libp2pTransport, Keyring]:
    keyring = Keyring(keys[0])
    keyring.change(keys)
    transport = Libp2pTransport(Libp2pSettings(home, keys[0], "127.0.0.1", include_loopback=True), None, keyring)
    await nursery.start(transport.run)
    return transport, keyring


@pytest.mark.parametrize("others", [(FIRST,), (RIGHT, FIRST)], ids=["stale", "concurrent"])
async def test_an_earlier_key_admits_only_a_member(nursery: trio.Nursery, tmp_path: Path, others: tuple) -> None:
    (one, keyring), (other, others_keyring) = [
        await start(nursery, tmp_path / name, *keys) for name, keys in (("one", (LEFT, FIRST)), ("other", others))
    ]
    others_keyring.members, proofs = {one.node_id}, list[MeshKey]()
    keyring.on_proof = lambda _peer, key: proofs.append(key)
    for dialler, acceptor in ((one, other), (other, one)):
        keyring.members = ()
        with pytest.raises(PeerLost, match="another mesh"):
            await connect(dialler, acceptor)
        keyring.members = {other.node_id}
        await connect(dialler, acceptor)
        await one.disconnect(other.node_id)
        await until(lambda: not one.peers() and not other.peers())
    assert proofs == [FIRST, FIRST]


@pytest.mark.parametrize("key", [FIRST, LEFT], ids=["the earlier key", "the current key"])
async def test_no_key_admits_a_removed_identity(nursery: trio.Nursery, tmp_path: Path, key: MeshKey) -> None:
    member, keyring = await start(nursery, tmp_path / "member", LEFT, FIRST)
    removed, its_keyring = await start(nursery, tmp_path / "removed", key)
    keyring.removed, heard = {removed.node_id}, list[str]()
    its_keyring.on_rejection, its_keyring.on_spent_identity = heard.append, lambda: heard.append("spent")
    for dialler, acceptor in ((removed, member), (member, removed)):
        with pytest.raises(PeerLost):
            await connect(dialler, acceptor)
    await until(lambda: len(heard) == 2)
    assert {*heard} == {"spent" if key is LEFT else member.node_id}


async def test_gossip_follows_the_key_on_open_connections(nursery: trio.Nursery, tmp_path: Path) -> None:
    nodes = [await start(nursery, tmp_path / name, FIRST) for name in ("one", "other")]
    (one, _), (other, _) = nodes
    await connect(one, other)

    async def keep_publishing(author: Libp2pTransport) -> None:
        while True:
            await author.publish(b"news")
            await trio.sleep(0.05)

    for _, keyring in nodes:
        keyring.change((LEFT, FIRST))
        await trio.sleep(0.1)  # the other node hears of the new topic before it has changed itself
    for author, reader in ((one, other), (other, one)):
        nursery.start_soon(keep_publishing, author)
        assert (await next_event(reader, GossipReceived)).author == author.node_id


def test_an_earlier_code_leads_to_the_current_one(tmp_path: Path) -> None:
    join(tmp_path, OLD_CODE)
    store_roster(tmp_path, Roster(NEW_CODE, earlier_codes=(OLD_CODE,)))
    assert (tmp_path / "join-code").read_text("ascii").strip() == NEW_CODE, "earlier releases read only this"
    assert join(tmp_path, OLD_CODE).code.reveal() == remembered_code(tmp_path).reveal() == NEW_CODE
    own = load_or_make(tmp_path, environment={JOIN_CODE_VARIABLE: OLD_CODE})
    assert (own.code.reveal(), len(own.earlier_keys)) == (NEW_CODE, 1)
    assert NEW_CODE not in repr(own)


def test_a_roster_of_another_mesh_or_a_damaged_one_is_not_used(tmp_path: Path) -> None:
    join(tmp_path, OLD_CODE)
    store_roster(tmp_path, Roster(NEW_CODE, earlier_codes=("another",)))
    for damaged in (b"", b"\xff{"):
        own = load_or_make(tmp_path, environment={})
        assert (own.code.reveal(), own.roster) == (OLD_CODE, Roster(OLD_CODE))
        (tmp_path / "roster.json").write_bytes(damaged)


def test_only_a_home_that_stays_in_its_mesh_takes_members_from_its_address_book(tmp_path: Path) -> None:
    assert [join(tmp_path, code).roster for code in (OLD_CODE, OLD_CODE, NEW_CODE)] == [None, None, Roster(NEW_CODE)]


def test_a_full_roster_fits_in_a_message() -> None:
    node_ids = [NodeId(f"{index:052}") for index in range(MAX_REMOVED)]
    roster = Roster(NEW_CODE).with_members(RosterEntry(each, "n" * 128, each) for each in node_ids)
    assert len(roster.members) == MAX_MEMBERS
    full = replace(roster, removed=tuple(node_ids), earlier_codes=(OLD_CODE,) * MAX_EARLIER_CODES)
    assert len(encode(full)) < MAX_MESSAGE_BYTES
