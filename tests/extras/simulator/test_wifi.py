"""The emulated Wi-Fi causes the faults that tests ask of it."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.tools.real_agents.wifi import Medium, Radio, WifiLaptops

CLEAN = Radio(bits_per_second=8e6, rtt_seconds=0.1, jitter_seconds=0, loss=0)
A, B, EVERYBODY, MDNS = b"\x02aaaaa", b"\x02bbbbb", b"\xff" * 6, bytes.fromhex("01005e0000fb")


def medium(**changes: Any) -> Medium:
    made = Medium(replace(CLEAN, **changes), random.Random(1))
    for name in "abc":
        made.add(name)
    return made


def frame(destination: bytes, source: bytes = A) -> bytes:
    return (destination + source).ljust(1000)


def test_laptops_share_the_rate_and_a_frame_takes_half_a_round_trip() -> None:
    air = medium()
    assert air.send("a", frame(EVERYBODY), 0) == pytest.approx({"b": 0.051, "c": 0.051})
    assert air.send("b", frame(A, B), 0) == pytest.approx({"a": 0.052})


def test_frames_are_lost_and_stalled_but_keep_their_order() -> None:
    air = medium(loss=0.1, stall_seconds=0.3, jitter_seconds=0.01)
    arrivals = {n / 100: at["b"] for n in range(1000) if (at := air.send("a", frame(B), n / 100))}
    assert 850 < len(arrivals) < 950
    assert list(arrivals.values()) == sorted(arrivals.values())
    delays = [at - sent for sent, at in arrivals.items()]
    assert min(delays) < 0.06
    assert max(delays) > 0.3


def test_filters_drop_only_their_frames() -> None:
    air = medium(passes_multicast=False)
    air.cuts.add(("a", "b"))
    assert air.send("a", frame(MDNS), 0) == {}
    assert air.send("a", frame(EVERYBODY), 0).keys() == {"c"}
    assert air.send("b", frame(A, B), 0).keys() == {"a"}


def test_a_dozing_radio_gets_its_frames_in_order_at_the_next_beacon() -> None:
    air, first, second = medium(doze_seconds=0.1, beacon_seconds=0.5), ("b", frame(B)), ("b", frame(B, B))
    assert air.deliver([first], 1.1) == air.deliver([second], 1.4) == []
    assert (air.next_wake_at, air.beacon_waits) == (1.5, 1)
    assert air.deliver([], 1.5) == [first, second]
    assert air.deliver([first], 1.59) == [first], "it stays awake after it has received a frame"
    assert air.deliver([first], 1.7) == []


def test_a_radio_wakes_at_once_to_send() -> None:
    air, waiting = medium(doze_seconds=0.1, beacon_seconds=0.5), ("b", frame(B))
    assert air.deliver([waiting], 1.1) == []
    air.send("b", frame(A, B), 1.2)
    assert air.deliver([], 1.2) == [waiting]
    assert air.deliver([waiting], 1.29) == [waiting]


def test_multicast_does_not_keep_a_radio_awake() -> None:
    air, everybody = medium(doze_seconds=0.1, beacon_seconds=0.5), ("b", frame(MDNS))
    assert air.deliver([everybody], 1.1) == []
    assert air.deliver([], 1.5) == [everybody]
    assert air.deliver([("b", frame(B))], 1.51) == []


def test_radios_do_not_doze_by_default() -> None:
    assert medium().deliver([("b", frame(B))], 100.0) == [("b", frame(B))]


@pytest.fixture
def laptops(tmp_path: Path) -> Iterator[WifiLaptops]:
    if reason := WifiLaptops.why_not():
        pytest.skip(reason)
    with WifiLaptops(tmp_path, Radio(loss=0)) as made:
        made.move_in("a")
        made.move_in("b")
        yield made


def connects(laptops: WifiLaptops, client: str, server: str) -> bool:
    with (
        laptops.call(server, lambda: socket.create_server(("", 0))) as listener,
        laptops.call(client, socket.socket) as out,
    ):
        out.settimeout(10)
        return out.connect_ex((laptops.host(server), listener.getsockname()[1])) == 0


@pytest.mark.root
def test_a_laptop_without_wifi_is_reached_only_by_the_test(laptops: WifiLaptops) -> None:
    laptops.switch_off("a")
    assert not connects(laptops, "a", "b")
    with laptops.call("a", lambda: socket.create_server(("127.0.0.1", 0))) as api:
        url = laptops.api_url("a", f"http://127.0.0.1:{api.getsockname()[1]}")
        with (
            socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2])), 10) as client,
            api.accept()[0] as served,
        ):
            served.sendall(b"!")
            assert client.recv(1) == b"!"
    laptops.switch_on("a")
    assert connects(laptops, "a", "b")


@pytest.mark.root
def test_a_firewall_blocks_one_direction(laptops: WifiLaptops) -> None:
    laptops.block_inbound("b", "reject")
    assert (connects(laptops, "a", "b"), connects(laptops, "b", "a")) == (False, True)
    laptops.allow_inbound("b")
    assert connects(laptops, "a", "b")
