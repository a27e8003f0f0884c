"""An invitation: a join code with the inviter's addresses, for networks in which discovery does not work.

    facedown-urging-democrat-exploit-tubeless-creamed@192.168.1.20:41065+100.101.102.103:41065

It is one word without any character that a shell or Markdown interprets. So an IPv6 address is written as its eight groups in
decimal, with dots: brackets are a pattern in zsh, and chat programs turn `:a:` into an emoji. Releases that know only join codes
skip digits, and therefore accept the same line.

The addresses are only hints: the handshake proves that a member answers.
"""

from __future__ import annotations

import ipaddress
import json
import re
import struct
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import BadInput
from meshinfer.system.files import read_state
from meshinfer.system.network.adapters import network_adapters
from meshinfer.transport.addresses import format_address, parse_address
from meshinfer.transport.secret_files import MAX_SECRET_BYTES, write_secret

MAX_INVITED_ADDRESSES = 8
"""Maximum addresses in an invitation. They are dialled in turn, and each unresponsive one costs 2 s."""
UNANSWERED_ADVICE = "Start the agent there; if it runs, paste the line of this laptop's `meshinfer invite` there"
"""The advice shown when the inviter is unreachable.

Inviting in the opposite direction works even if the inviter has changed its address or has a firewall.
"""

_FILE_NAME = "invitation.json"
_COMMANDS = re.compile(r"\A.*\bmeshinfer\s+join\b|(?:\band then\s+)?(?<=\s)meshinfer\s+up\b.*", re.DOTALL)
_QUOTES = re.compile(r"""["'`<>()\u2018-\u201f\u00ab\u00bb]""")
_BEFORE_ADDRESSES = re.compile(r"@|\s(?=[^\s@]*[.a-z\]][^\s@]*:[0-9])")
_HOST_NAME = re.compile(r"([\w-]{1,63}\.)*(?=[\w-]*[a-z])[\w-]{1,63}\.?", re.ASCII | re.IGNORECASE)


def format_invitation(code: str, addresses: Iterable[str]) -> str:
    """Build the argument of `meshinfer join`: the join code, followed by any addresses."""
    written: list[str] = []
    for host, port in map(parse_address, addresses):
        groups = struct.unpack("!8H", ipaddress.IPv6Address(host).packed) if ":" in host else (host,)
        written.append(f"{'.'.join(map(str, groups))}:{port}")
    return f"{code}@{'+'.join(written)}" if written else code


def split_invitation(text: str) -> tuple[str, tuple[str, ...]]:
    """Split a pasted invitation into its join code and addresses. Quotes, line breaks and the command are tolerated.

    Raises:
        BadInput: an address is invalid. The message repeats nothing of `text`, which is secret.
    """
    visible = "".join(each for each in text[:MAX_SECRET_BYTES].casefold() if unicodedata.category(each) != "Cf")
    words, *rest = _BEFORE_ADDRESSES.split(_COMMANDS.sub("", _QUOTES.sub(" ", visible)), maxsplit=1)
    addresses: list[str] = []
    for part in re.split(r"[+,;]", "".join(rest)):
        pieces = part.strip().rstrip(".!").split()
        found = [read_address(piece) for piece in pieces]
        for address in found if all(found) else [read_address("".join(pieces))]:
            if not address:
                raise BadInput(
                    f"address {len(addresses) + 1} of the invitation is not HOST:PORT",
                    do="copy the whole line that `meshinfer invite` prints",
                )
            addresses.append(address)
    return words, tuple(dict.fromkeys(addresses))[:MAX_INVITED_ADDRESSES]


def read_address(text: str) -> str:
    """Parse an address from an invitation into standard `host:port` form; empty if it cannot be a node's address."""
    with suppress(BadInput, ValueError, struct.error):
        host, port = parse_address(text)
        if _HOST_NAME.fullmatch(host):
            return format_address(host, port)
        groups = host.split(".")
        ip = ipaddress.ip_address(struct.pack("!8H", *map(int, groups)) if len(groups) == 8 else host.partition("%")[0])
        if not ip.is_unspecified and not ip.is_multicast:
            return format_address(str(ip), port)
    return ""


def inviting_addresses(announced: Iterable[str]) -> tuple[str, ...]:
    """The addresses to put in an invitation: only the first of each interface, to keep it short.

    Loopback and IPv6 link-local addresses are a last resort. A Mac has several that other machines cannot reach.
    """
    interfaces = {each.ip: adapter.name for adapter in network_adapters() for each in adapter.addresses}
    external: dict[str, str] = {}
    local: list[str] = []
    for address in announced:
        ip = ipaddress.ip_address(parse_address(address)[0])
        if ip.is_loopback or (ip.version == 6 and ip.is_link_local):
            local.append(address)
        else:
            external.setdefault(interfaces.get(ip, address), address)
    return tuple(external.values() or local[:1])[:MAX_INVITED_ADDRESSES]


def store_addresses(home: Path, mesh_id: str, addresses: tuple[str, ...]) -> None:
    """Store an invitation's addresses in place of earlier ones. Raises BadInput if the home is not writable."""
    write_secret(home / _FILE_NAME, json.dumps({"mesh_id": mesh_id, "addresses": addresses}).encode(), replace=True)


def stored_addresses(home: Path, mesh_id: str) -> tuple[tuple[str, ...], int]:
    """The stored invitation's addresses and the file's mtime. Empty if it is damaged or belongs to another mesh."""
    path = home / _FILE_NAME
    with suppress(OSError, ValueError):
        match read_state(path, dict[str, object]):
            case {"mesh_id": stored_id, "addresses": [*addresses]} if stored_id == mesh_id:
                found = (read_address(str(each)) for each in addresses[:MAX_INVITED_ADDRESSES])
                return tuple(filter(None, found)), path.stat().st_mtime_ns
            case _:
                pass
    return (), 0
