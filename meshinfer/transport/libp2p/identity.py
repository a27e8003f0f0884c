"""The node's identity: an Ed25519 key in its home, and the peer id derived from its public key.

The peer id of an Ed25519 key *contains* the public key (an identity multihash of 36 bytes), so the id alone
is enough to verify a node's signature. The file holds the private key in libp2p's protobuf format, which
other libp2p tools can read.
"""

from __future__ import annotations

import functools
from pathlib import Path

from libp2p.crypto.ed25519 import Ed25519PublicKey, create_new_key_pair
from libp2p.crypto.keys import KeyPair, KeyType
from libp2p.crypto.serialization import deserialize_private_key
from libp2p.peer.id import ID

from meshinfer.base.errors import BadInput, ProtocolError
from meshinfer.base.ids import NodeId
from meshinfer.transport.owner_identity import provide_owner
from meshinfer.transport.secret_files import IDENTITY_FILE, read_secret, write_secret

IDS_REMEMBERED = 4096
"""The size of each cache that converts between node ids and peer ids: twice the largest supported mesh.

Every remote call needs a conversion, which takes 0.1 ms.
"""
# Multihash `identity` (0x00) of 36 bytes, which are protobuf: key type 1 (Ed25519), then 32 bytes of key.
_PEER_ID_PREFIX = bytes((0x00, 0x24, 0x08, 0x01, 0x12, 0x20))
_PEER_ID_BYTES = len(_PEER_ID_PREFIX) + 32
_LONGEST_TEXT = 64
# The same key signs Noise handshakes and gossip under libp2p's prefixes. This prefix keeps our signatures distinct.
_SIGNING_PREFIX = b"meshinfer-signature:"


def load_or_make_identity(home: Path) -> KeyPair:
    """Load the identity of `home`, or create it at the first start.

    Raises:
        BadInput: the file is damaged or can be read by others. It is never replaced automatically, because
            the other nodes would see a different node.
    """
    path = home / IDENTITY_FILE
    content = read_secret(path)
    if content is None:
        made = create_new_key_pair()
        if write_secret(path, made.private_key.serialize(), replace=False):
            return made
        content = read_secret(path) or b""  # another process created the file in the meantime
    try:
        private = deserialize_private_key(content)
        keys = KeyPair(private, private.get_public_key())
    except Exception:  # noqa: BLE001 - whatever the library's decoder raises, the file is not a key
        keys = None
    if keys is None or keys.private_key.get_type() != KeyType.Ed25519:
        # Do not chain the original error, because its text may contain bytes of the key.
        raise BadInput(
            f"{path} is damaged",
            expected="an Ed25519 key of libp2p",
            do="restore it from a backup, or delete it: this node then has a new id",
        )
    return keys


def replace_identity(home: Path) -> None:
    """Give `home` a new identity, and keep its owner's. Raises BadInput if it is not writable."""
    provide_owner(home, node_id_of(ID.from_pubkey(load_or_make_identity(home).public_key)), must_save=True)
    write_secret(home / IDENTITY_FILE, create_new_key_pair().private_key.serialize(), replace=True)


@functools.lru_cache(maxsize=IDS_REMEMBERED)
def node_id_of(peer_id: ID) -> NodeId:
    return NodeId(peer_id.to_base58())


@functools.lru_cache(maxsize=IDS_REMEMBERED)
def peer_id_of(node_id: NodeId) -> ID:
    """Convert `node_id` to libp2p's type.

    Raises:
        ProtocolError: `node_id` is not the id of an Ed25519 key.
    """
    if len(node_id) <= _LONGEST_TEXT:
        try:
            peer_id = ID.from_base58(node_id)
        except ValueError:
            peer_id = None
        if peer_id is not None and _is_ed25519(peer_id.to_bytes()) and peer_id.to_base58() == node_id:
            return peer_id
    raise ProtocolError(f"{node_id[:_LONGEST_TEXT]!r} is not a node id", expected="a peer id such as 12D3KooW…")


def sign_with(keys: KeyPair, payload: bytes) -> bytes:
    """Return a 64-byte signature of `payload` for `is_signed_by`. A prefix makes it invalid for Noise and gossip."""
    return keys.private_key.sign(_SIGNING_PREFIX + payload)


def is_signed_by(author: NodeId, payload: bytes, signature: bytes) -> bool:
    """Whether `author` signed `payload`. Never raises: malformed input returns False."""
    try:
        key = Ed25519PublicKey.from_bytes(peer_id_of(author).to_bytes()[len(_PEER_ID_PREFIX) :])
        return key.verify(_SIGNING_PREFIX + payload, signature)
    except Exception:  # noqa: BLE001 - whatever the libraries raise while parsing, this is not a valid signature
        return False


def _is_ed25519(raw: bytes) -> bool:
    return len(raw) == _PEER_ID_BYTES and raw.startswith(_PEER_ID_PREFIX)
