"""Mutual proof that both ends of a new connection know the mesh key.

Noise has authenticated the peer ids, but anybody can create an identity. So before a muxer or any other
protocol runs on the connection, each side sends two messages of fixed size over the encrypted channel:

    1. both, at once    hello: magic, version, mesh tag (8 bytes, public), nonce (32 bytes)
    2. the dialler      proof: HMAC(mesh key; version, role, both nonces, both peer ids)
    3. the acceptor     proof: the same with its own role

- The proof covers the peer ids that Noise authenticated, so a third party cannot relay it.
- The proof covers the role, so it cannot be reflected.
- The dialler proves first, so a non-member that dials this node sees only a nonce. A non-member that *this
  node* dials sees one MAC, whose key is stretched from 77 bits.
- The tag identifies the mesh, so that the error can tell a wrong join code from a broken program. It is as
  public as discovery's announcements.

The proof takes two round trips. This node sends at most 54 bytes to a non-member that dials it.

If the tags differ, one side may have missed the key change that follows a node's removal. After the hello, both then
send the tags of all keys that they accept from this peer, and prove a common one.

The hello's layout never changes, so that any two releases can tell which of them must be updated.

A removed peer is offered no key, and a flag reports its removal. The hello sent to that peer carries a tag derived from
the current key and the peer's id. If the peer can verify the tag, it already has the current join code, and needs only
a new identity.
"""

from __future__ import annotations

import secrets
import struct
from collections.abc import Sequence
from typing import Literal

from meshinfer.transport.calls import Stream, read_exactly
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.wire.codec import PROTOCOL_VERSION

_MAGIC = b"mesh"
_HELLO = struct.Struct(">4sB8s32s")
_MAC_BYTES, _TAG_BYTES = 32, 8
_REMOVED_BIT = 0x80
_PURPOSE = b"membership"

Role = Literal["dialler", "acceptor"]


class NotProved(Exception):
    """The peer is not a member of this mesh, or speaks another protocol version. The error message says which."""


class OtherProtocol(NotProved):
    """The other side speaks another protocol `version`."""

    def __init__(self, version: int) -> None:
        age, side = ("a newer", "this laptop") if version > PROTOCOL_VERSION else ("an older", "that laptop")
        super().__init__(f"it runs {age} release of meshinfer: update {side}")
        self.version = version


class WasRemoved(NotProved):
    """The other side says that this node was removed."""

    def __init__(self, *args: object, has_current_key: bool = False) -> None:
        super().__init__(*args)
        self.has_current_key = has_current_key


async def prove_membership(
    channel: Stream,
    key: MeshKey,
    role: Role,
    own_id: bytes,
    peer_id: bytes,
    earlier: Sequence[MeshKey] = (),
    *,
    is_removed: bool = False,
) -> MeshKey:
    """Prove this node's membership to the peer and check the peer's.

    Returns the key used. The caller sets the deadline.

    `own_id` and `peer_id` are libp2p peer ids as bytes; `peer_id` is the one that Noise authenticated. `earlier` are
    further keys that admit this peer. With `is_removed`, no key is accepted, and the peer is notified of its removal.

    Raises:
        NotProved: the caller must refuse the peer.
    """
    own_nonce = secrets.token_bytes(32)
    own_tag = _removal_tag(key, peer_id) if is_removed else _tag(key)
    await channel.write(_HELLO.pack(_MAGIC, PROTOCOL_VERSION, own_tag, own_nonce))
    peer_tag, peer_nonce = _read_hello(await _read_exactly(channel, _HELLO.size))
    if is_removed or peer_tag != own_tag:
        has_current_key = secrets.compare_digest(peer_tag, _removal_tag(key, own_id))
        keys = () if is_removed else (key, *earlier)
        key = await _common_key(channel, keys, _REMOVED_BIT * is_removed, has_current_key=has_current_key)
    if role == "dialler":
        transcript = (own_nonce, peer_nonce, own_id, peer_id)
        await channel.write(_mac(key, "dialler", transcript))
        await _check(channel, key, "acceptor", transcript)
    else:
        transcript = (peer_nonce, own_nonce, peer_id, own_id)
        await _check(channel, key, "dialler", transcript)
        await channel.write(_mac(key, "acceptor", transcript))
    return key


def _tag(key: MeshKey) -> bytes:
    return key.mac(b"mesh tag")[:_TAG_BYTES]


def _removal_tag(key: MeshKey, removed_id: bytes) -> bytes:
    return key.mac(b"removal tag", removed_id)[:_TAG_BYTES]


async def _common_key(channel: Stream, keys: Sequence[MeshKey], flags: int, *, has_current_key: bool) -> MeshKey:
    own = {_tag(key): key for key in keys}
    try:
        await channel.write(bytes([len(own) | flags]) + b"".join(own))
        (count,) = await read_exactly(channel, 1)
        tags = await read_exactly(channel, (count & ~_REMOVED_BIT) * _TAG_BYTES)
    except Exception:  # noqa: BLE001 - the peer has hung up, which each layer of libp2p reports differently
        count, tags = 0, b""
    if common := own.keys() & {tags[start : start + _TAG_BYTES] for start in range(0, len(tags), _TAG_BYTES)}:
        return own[min(common)]
    if count & _REMOVED_BIT:
        raise WasRemoved("it has removed this node from its mesh", has_current_key=has_current_key)
    raise NotProved("it belongs to another mesh: if the two should be one, run `meshinfer join CODE` on one of them")


def _read_hello(hello: bytes) -> tuple[bytes, bytes]:
    magic, version, tag, nonce = _HELLO.unpack(hello)
    if magic != _MAGIC:
        raise NotProved("it does not speak meshinfer")
    if version != PROTOCOL_VERSION:
        raise OtherProtocol(version)
    return tag, nonce


def _mac(key: MeshKey, role: Role, transcript: tuple[bytes, ...]) -> bytes:
    return key.mac(_PURPOSE, bytes([PROTOCOL_VERSION]), role.encode(), *transcript)


async def _check(channel: Stream, key: MeshKey, role: Role, transcript: tuple[bytes, ...]) -> None:
    mac = await _read_exactly(channel, _MAC_BYTES)
    if not key.proves(mac, _PURPOSE, bytes([PROTOCOL_VERSION]), role.encode(), *transcript):
        raise NotProved("it names this mesh and does not know its key")


async def _read_exactly(channel: Stream, count: int) -> bytes:
    try:
        return await read_exactly(channel, count)
    except EOFError:
        raise NotProved("it hung up before it had proved its membership: perhaps it refused ours") from None
