"""Laptops on Wi-Fi that accept no connections, because of a firewall or a NAT."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Literal

import httpx
import ollama
import pytest
import trio

from meshinfer.base.errors import PeerLost
from meshinfer.system.agent_process import RunningAgent
from meshinfer.transport.addresses import parse_address
from meshinfer.transport.libp2p import Libp2pSettings, Libp2pTransport
from meshinfer.transport.shared_port import greet
from tests.e2e.mesh import FRANCE, PLACE_SECONDS, SETTLE_SECONDS, RunningAnswer
from tests.tools.chaos import OTHER_FORMS
from tests.tools.real_agents.agent_group import HTTP, MODEL, AgentGroup, agent_group, get, wait_for
from tests.tools.real_agents.wifi import Radio, WifiLaptops
from tests.transport.real_transports import OTHER_KEY

pytestmark = [
    pytest.mark.ci,
    pytest.mark.every_commit,
    pytest.mark.root,
    pytest.mark.skipif(bool(WifiLaptops.why_not()), reason=WifiLaptops.why_not()),
]

Room = AgentGroup[WifiLaptops]
Inbound = Literal["open", "drop", "reject", "nat"]


@pytest.fixture
def room(model_store: Path, request: pytest.FixtureRequest) -> Iterator[Room]:
    with agent_group(partial(WifiLaptops, radio=Radio(bits_per_second=400e6)), model_store, 0) as group:
        yield group
        group.keeps_logs = bool(request.session.testsfailed)


def start(room: Room, name: str, inbound: Inbound, *, has_files: bool = True) -> None:
    home = room.machines.move_in(name)
    if not has_files:
        (home / "models").mkdir()
    if inbound == "nat":
        room.machines.put_behind_nat(name)
    elif inbound != "open":
        room.machines.block_inbound(name, inbound)
    room.start(name)


def ask(room: Room, name: str, text: str = FRANCE) -> httpx.Response:
    body = {"model": MODEL, "messages": [{"role": "user", "content": text}], "temperature": 0, "max_tokens": 16}
    return HTTP.post(f"{room.agents[name].url}/v1/chat/completions", json=body, timeout=PLACE_SECONDS)


def link(room: Room, source: str, target: str) -> dict[str, Any]:
    one, other = room.agents[source], room.agents[target]
    return get(one, "/topology")["nodes"][one.node_id]["links"].get(other.node_id, {})


def command(room: Room, name: str, word: str) -> str:
    whole = [sys.executable, "-m", "meshinfer", word, "--api", room.agents[name].url]
    return " ".join(subprocess.run(whole, capture_output=True, text=True, check=False).stdout.split())


def check_they_serve(room: Room, *names: str) -> None:
    room.wait_settled()
    pairs = (names[:2], names[1::-1])
    wait_for("it is measured", SETTLE_SECONDS, lambda: all(link(room, *pair).get("channel_rtt_us") for pair in pairs))
    room.place([room.agents[name].node_id for name in names])
    for name in names:
        assert "Paris" in ask(room, name).text
        assert "fetching slowly" not in room.agents[name].log()
        assert "its runner is not" not in room.agents[name].log()


def test_two_laptops_with_firewalls_serve_through_a_third(room: Room) -> None:
    start(room, "anna", "drop")
    start(room, "ben", "reject")
    start(room, "carl", "open")
    check_they_serve(room, "anna", "ben")
    filler = room.machines.medium.filler
    assert (+filler).keys() == {"anna", "ben"}, "only the stages keep their Wi-Fi awake"
    wait_for("the origin sends filler too", 60, lambda: "Paris" in ask(room, "carl").text and filler["carl"] > 0)
    assert link(room, "anna", "ben")["relay"] == room.agents["carl"].node_id
    assert "via carl" in command(room, "ben", "status")
    room.machines.allow_inbound("ben")
    wait_for("the link is direct", SETTLE_SECONDS, lambda: link(room, "anna", "ben").get("relay", "") is None)
    wait_for("the filler has ended", 30, partial(room.machines.passes_without_filler, 30))


@pytest.mark.slow
@pytest.mark.parametrize("inbound", ["drop", "reject", "nat"])
def test_the_laptop_with_the_files_dials_back(room: Room, inbound: Inbound) -> None:
    start(room, "anna", "open", has_files=False)
    start(room, "ben", inbound)
    check_they_serve(room, "anna", "ben")


@pytest.mark.slow
@pytest.mark.parametrize("serving", ["anna", "ben"])
def test_replicas_pass_a_firewall_in_both_directions(room: Room, serving: str) -> None:
    start(room, "anna", "open")
    start(room, "ben", "drop")
    room.wait_settled()
    room.place([room.agents[serving].node_id])
    assert ask(room, serving, "Here is a long question. " * 40 + FRANCE).is_success

    def is_replicated() -> bool:
        replicas = get(room.agents[serving], "/cache")["replicas"]
        return any(each["behind_tokens"] == 0 and each["tokens"] > 256 for each in replicas)

    wait_for("the replica is up to date", PLACE_SECONDS, is_replicated)
    assert not any("copying slowly" in agent.log() for agent in room.agents.values())


@pytest.mark.slow
def test_two_nats_with_the_same_inner_address_are_relayed(room: Room) -> None:
    start(room, "carl", "open", has_files=False)
    start(room, "anna", "nat")
    start(room, "ben", "nat", has_files=False)
    check_they_serve(room, "anna", "ben")


@pytest.mark.slow
def test_a_tensor_group_works_if_firewalls_appear_later(room: Room) -> None:
    for name in ("anna", "ben", "carl"):
        start(room, name, "open")
    room.wait_settled()
    room.machines.block_inbound("ben")
    room.machines.block_inbound("carl")
    room.form = OTHER_FORMS[0]
    check_they_serve(room, "anna", "ben", "carl")


@pytest.mark.slow
def test_a_missing_path_is_named_with_its_remedy(room: Room) -> None:
    room.memory_bytes = 150 * 1024**2
    start(room, "anna", "drop")
    start(room, "ben", "drop")
    path = "connection opens between anna and ben"
    wait_for("anna notices", SETTLE_SECONDS, lambda: path in room.agents["anna"].log())
    for text in (ask(room, "anna").text, command(room, "anna", "doctor")):
        assert path in text
        assert "Allow inbound TCP on one of them" in text
    room.machines.allow_inbound("anna")
    room.wait_settled()
    wait_for("the warning ends", SETTLE_SECONDS, lambda: path not in command(room, "anna", "doctor"))


def test_a_non_member_gets_no_relay_and_causes_no_dial(room: Room, tmp_path: Path) -> None:
    """Both need a call, and so a connection, or a token."""
    start(room, "anna", "open")
    room.machines.move_in("zoe")
    count = "type filter hook output priority 0; oifname wlan0 tcp flags & (syn|ack) == syn counter;"
    room.machines.run("anna", "nft", f"table inet dials {{ chain output {{ {count} }}; }}")
    anna = room.agents["anna"]
    address = anna.started["addresses"][0]

    async def try_with_another_code() -> None:
        stranger = Libp2pTransport(Libp2pSettings(tmp_path, OTHER_KEY))
        async with trio.open_nursery() as nursery:
            await nursery.start(stranger.run)
            with pytest.raises(PeerLost, match="no member"):
                await stranger.dial(address, None, SETTLE_SECONDS)
            for token in (os.urandom(32), bytes(32), OTHER_KEY.mac(b"port", anna.node_id.encode())):
                with pytest.raises(PeerLost, match="not answered"):
                    await greet(await trio.open_tcp_stream(*parse_address(address)), token)
            nursery.cancel_scope.cancel()

    room.machines.call("zoe", partial(trio.run, try_with_another_code))
    assert "counter packets 0 " in room.machines.run("anna", "nft", "list table inet dials")


@pytest.mark.slow
def test_own_models_pass_a_firewall_and_a_gap(room: Room) -> None:
    start(room, "anna", "open", has_files=False)
    start(room, "ben", "drop")
    room.wait_settled()
    anna, ben = (ollama.Client(room.agents[name].url) for name in ("anna", "ben"))

    def own(client: ollama.Client) -> set[str | None]:
        return {each.model for each in client.list().models} - {f"{MODEL}:latest"}

    with anna, ben:
        anna.copy(MODEL, "old")
        wait_for("ben knows it", SETTLE_SECONDS, lambda: own(ben) == {"old:latest"})
        room.machines.switch_off("ben")
        anna.delete("old")
        ben.create("new", from_=MODEL, system="Be brief. " * 10_000)
        room.machines.switch_on("ben")
        wait_for("they agree", 2 * SETTLE_SECONDS, lambda: own(anna) == own(ben) == {"new:latest"})
        assert anna.show("new").modelfile == ben.show("new").modelfile


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_relayed_laptop_is_removed_and_an_absent_one_is_relayed_with_the_new_key(room: Room) -> None:
    for name, inbound in (("n0", "open"), ("n1", "drop"), ("n2", "nat"), ("n3", "drop")):
        start(room, name, inbound)
    room.wait_settled()
    relay, remover, removed, absent = room.agents.values()

    def sees(agent: RunningAgent, *others: RunningAgent) -> bool:
        return get(agent, "/topology")["nodes"].keys() == {each.node_id for each in (agent, *others)}

    room.place([remover.node_id, removed.node_id])
    room.machines.switch_off("n3")
    wait_for("n3 is lost", SETTLE_SECONDS, lambda: sees(remover, relay, removed))
    running = RunningAnswer(remover.url, "Write a long story about a laptop.", 200)
    assert running.started.wait(120), "no first tokens"
    removal = HTTP.delete(f"{remover.url}/members/n2", timeout=PLACE_SECONDS).json()
    assert (sorted(removal["updated"]), removal["away"]) == (["n0", "n1"], ["n3"])
    assert running.answer()
    room.machines.switch_on("n3")
    wait_for("n3 is back", SETTLE_SECONDS, lambda: sees(absent, relay, remover) and sees(removed))
    wait_for("n0 relays", SETTLE_SECONDS, lambda: link(room, "n1", "n3").get("relay") == relay.node_id)
    room.leave("n2")
    room.place([remover.node_id, absent.node_id])
    assert "Paris" in ask(room, "n3").text
