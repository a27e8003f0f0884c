"""Invitations survive shells and chat programs, and are accepted wherever a join code is."""

from __future__ import annotations

import ipaddress
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.errors import BadInput
from meshinfer.transport import invitation
from meshinfer.transport.addresses import format_address
from meshinfer.transport.invitation import format_invitation, inviting_addresses, split_invitation, stored_addresses
from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE, join, load_or_make, new_join_code, parse_join_code

CODE = "abacus-abdomen-abdominal-abide-abiding-ability"
ADDRESSES = ("192.168.1.20:41065", "[fd7a:115c:a1e0::a:1]:41065", "annas-mac.tail12.example:7000")
LINE = format_invitation(CODE, ADDRESSES)


def read(text: str) -> tuple[str, tuple[str, ...]]:
    return parse_join_code(text).reveal(), split_invitation(text)[1]


@given(st.ip_addresses().filter(lambda ip: not (ip.is_multicast or ip.is_unspecified)), st.integers(1, 65535))
def test_an_ip_address_adds_no_letter_and_no_special_character(ip: object, port: int) -> None:
    """Earlier releases would read letters as further words."""
    addresses = (format_address(str(ip), port),)
    line = format_invitation(CODE, addresses)
    assert re.fullmatch(rf"{CODE}@[0-9.]+:[0-9]+", line)
    assert read(line) == (CODE, addresses)


@pytest.mark.parametrize("shell", ["bash -c", "zsh -c", "pwsh -Command", "cmd /c"])
def test_a_shell_leaves_it_unchanged(shell: str) -> None:
    name, option = shell.split()
    program = shutil.which(name) or pytest.skip(f"it needs {name}")
    assert subprocess.check_output([program, option, f"echo {LINE}"], text=True).strip() == LINE


@pytest.mark.parametrize(
    "pasted",
    [
        f"'{LINE}'",
        f"\u201c{LINE.upper()}\u201d.",
        f"```sh\r\n$ meshinfer join {LINE}\r\nmeshinfer up\r\n```",
        f"Join code  {CODE}\nOn every other laptop, once  meshinfer join {LINE}\nand then  meshinfer up\n",
        f"@ben: Meshinfer\u00a0join\u00a0<{LINE}>",
        LINE.replace("+", " "),
        LINE.replace("@", " @ ").replace("-", " ", 5),
        LINE.replace("-", "\u2013", 5),
        f"{CODE} {', '.join(ADDRESSES)}",
    ],
)
def test_decoration_is_ignored(pasted: str) -> None:
    assert read(pasted) == (CODE, ADDRESSES)


@pytest.mark.parametrize("gap", [" ", "\r\n", "\n> ", "\u200b", "\u00ad"])
def test_it_may_be_broken_anywhere(gap: str) -> None:
    for index in range(len(LINE)):
        assert read(LINE[:index] + gap + LINE[index:]) == (CODE, ADDRESSES), index


@pytest.mark.parametrize(
    "address", ["192.168.", "10.0.0.1", "10.0.0.1:70000", "10.0.300.1:7", "0.0.0.0:7", "a..b:7", "mac"]
)
def test_a_damaged_address_is_refused_without_revealing_the_code(tmp_path: Path, address: str) -> None:
    with pytest.raises(BadInput, match=r"address 1 .* whole line") as caught:
        join(tmp_path, f"{CODE}@{address}")
    assert "abacus" not in str(caught.value)
    assert list(tmp_path.iterdir()) == []


def test_the_variable_and_a_key_file_may_hold_an_invitation(tmp_path: Path) -> None:
    (key_file := tmp_path / "key").write_text(f"{LINE}\r\n", encoding="utf-16")
    for mesh in (
        load_or_make(tmp_path, key_file=key_file),
        load_or_make(tmp_path, environment={JOIN_CODE_VARIABLE: LINE}),
    ):
        assert (mesh.code, mesh.addresses) == (parse_join_code(CODE), ADDRESSES)


def test_stored_addresses_belong_to_their_mesh(tmp_path: Path) -> None:
    join(tmp_path, LINE)
    assert (tmp_path / "join-code").read_text(encoding="utf-8") == f"{CODE}\n"
    assert stored_addresses(tmp_path, join(tmp_path, CODE).key.mesh_id)[0] == ADDRESSES
    assert stored_addresses(tmp_path, join(tmp_path, new_join_code().reveal()).key.mesh_id)[0] == ()


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"mesh_id": "m", "addresses": [1, "x"]}'])
def test_a_damaged_file_has_no_addresses(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "invitation.json").write_bytes(content)
    assert stored_addresses(tmp_path, "m")[0] == ()


def test_many_addresses_of_one_interface_do_not_displace_the_vpn(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = {
        "en0": ["192.168.1.20", *(f"2001:db8::{n}" for n in range(1, 10))],
        "utun4": ["100.64.0.7", "fd7a::7"],
        "wg0": ["fd00::2"],
        "awdl0": ["fe80::1"],
        "lo0": ["127.0.0.1"],
    }
    adapters = [
        SimpleNamespace(name=name, addresses=[*map(ipaddress.ip_interface, own)]) for name, own in hosts.items()
    ]
    monkeypatch.setattr(invitation, "network_adapters", lambda: adapters)
    announced = [format_address(host, 7) for own in hosts.values() for host in own]
    assert inviting_addresses(announced) == ("192.168.1.20:7", "100.64.0.7:7", "[fd00::2]:7")
    assert inviting_addresses(announced[-1:]) == ("127.0.0.1:7",)
