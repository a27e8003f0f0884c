"""What a node keeps in its home across restarts: its identity and its port. Only one agent may run there."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import psutil
import pytest
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.rsa import create_new_key_pair as create_rsa_key_pair
from libp2p.peer.id import ID

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.system.privacy import make_private
from meshinfer.transport.addresses import parse_address
from meshinfer.transport.home_lock import one_agent
from meshinfer.transport.libp2p.identity import load_or_make_identity, node_id_of, peer_id_of
from tests.system.privacy_kit import is_private
from tests.transport.real_transports import Nodes


def test_an_identity_is_created_once_and_readable_by_its_owner_only(tmp_path):
    keys = load_or_make_identity(tmp_path / "home")
    assert load_or_make_identity(tmp_path / "home").private_key.to_bytes() == keys.private_key.to_bytes()
    (file,) = (tmp_path / "home").iterdir()
    assert is_private(file)


@pytest.mark.parametrize(
    "content",
    [b"", b"garbage", bytes(100), create_rsa_key_pair().private_key.serialize(), bytes(10_000)],
    ids=["empty", "garbage", "zeros", "rsa", "too large"],
)
def test_a_damaged_identity_is_an_error_and_stays_unchanged(tmp_path, content):
    file = tmp_path / "identity.key"
    file.write_bytes(content)
    make_private(file)
    with pytest.raises(BadInput, match=r"identity\.key"):
        load_or_make_identity(tmp_path)
    assert file.read_bytes() == content


def test_every_truncation_of_an_identity_is_an_error(tmp_path):
    load_or_make_identity(tmp_path)
    file = tmp_path / "identity.key"
    whole = file.read_bytes()
    for length in range(len(whole)):
        file.write_bytes(whole[:length])
        with pytest.raises(BadInput):
            load_or_make_identity(tmp_path)


@pytest.mark.posix("modes; tests/system/test_privacy.py has ACLs")
@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604, 0o660])
def test_an_identity_that_others_could_read_is_an_error(tmp_path, mode):
    load_or_make_identity(tmp_path)
    (tmp_path / "identity.key").chmod(mode)
    with pytest.raises(BadInput, match="chmod 600"):
        load_or_make_identity(tmp_path)


def test_node_ids_are_parsed_strictly():
    keys = create_new_key_pair()
    node_id = node_id_of(peer_id_of(NodeId(node_id_of_keys(keys))))
    assert node_id.startswith("12D3KooW")
    rsa = node_id_of_keys(create_rsa_key_pair())
    for wrong in ("", node_id[:-1], node_id + "1", " " + node_id, "1" + node_id, rsa, "0OIl", "é", "x" * 100_000):
        with pytest.raises(ProtocolError):
            peer_id_of(NodeId(wrong))


def node_id_of_keys(keys) -> str:

    return ID.from_pubkey(keys.public_key).to_base58()


def test_a_second_agent_in_one_home_is_refused(tmp_path):
    with (
        one_agent(tmp_path / "home"),
        pytest.raises(BadInput, match=rf"another agent \(pid {os.getpid()}\) runs in"),
        one_agent(tmp_path / "home"),
    ):
        pass
    with one_agent(tmp_path / "home"):
        pass


async def test_a_restarted_node_keeps_its_id(nodes: Nodes):
    first = await nodes.start("home")
    await nodes.stop(first)
    assert (await nodes.start("home")).node_id == first.node_id


async def test_a_restarted_node_takes_its_last_port_if_that_is_free(nodes: Nodes):
    first = await nodes.start("home")
    (address,) = first.addresses()
    await nodes.stop(first)
    again = await nodes.start("home")
    assert again.addresses() == (address,)
    await nodes.stop(again)
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.bind(parse_address(address))
        taken.listen()
        assert (await nodes.start("home")).addresses() != (address,)


def test_the_home_lock_ends_with_its_process(tmp_path):
    holder = "import os, sys, time; from pathlib import Path; from meshinfer.transport.home_lock import one_agent\n"
    holder += "with one_agent(Path(sys.argv[1])):\n print(os.getpid(), flush=True); time.sleep(100)"
    with subprocess.Popen([sys.executable, "-c", holder, str(tmp_path)], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        holding = psutil.Process(int(process.stdout.readline()))  # on Windows, a child of the environment's launcher
        try:
            with pytest.raises(BadInput, match=f"pid {holding.pid}"), one_agent(tmp_path):
                pass
        finally:
            holding.kill()
    with one_agent(tmp_path):
        pass
