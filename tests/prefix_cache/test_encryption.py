"""A block is useless without its prompt."""

from __future__ import annotations

import hashlib
import struct
from dataclasses import replace

import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.prefix_cache.blocks import BlockNames, BlockSecret
from meshinfer.prefix_cache.encryption import BlockCipher
from meshinfer.wire.blocks import BlockChunkRequest, BlockPart
from meshinfer.wire.codec import decode, encode
from tests.prefix_cache.store_kit import KIND

TOKENS = list(range(130))
PAYLOAD = b"keys and values"


def secret_of(tokens: list[int], salt: str = "") -> BlockSecret:
    names = BlockNames(tokens, salt)
    return names.secret(names.name(len(tokens)))


SECRET = secret_of(TOKENS)


@pytest.mark.parametrize("payload", [PAYLOAD, b""])
def test_each_encryption_has_a_fresh_nonce(payload: bytes) -> None:
    one, other = (bytes(BlockCipher(KIND, SECRET).encrypt(3, payload)) for _ in range(2))
    assert one != other
    assert [BlockCipher(KIND, SECRET).decrypt(3, each) for each in (one, other)] == [payload, payload]


def test_the_key_needs_the_whole_prefix_and_the_salt() -> None:
    encrypted = bytes(BlockCipher(KIND, SECRET).encrypt(3, PAYLOAD))
    for guess in (secret_of([7, *TOKENS[1:]]), secret_of([*TOKENS[:-1], 7]), secret_of(TOKENS, "key")):
        assert BlockCipher(KIND, replace(SECRET, key=guess.key)).decrypt(3, encrypted) is None


def test_a_damaged_or_misplaced_payload_is_refused() -> None:
    cipher = BlockCipher(KIND, SECRET)
    encrypted = bytes(cipher.encrypt(3, PAYLOAD))
    for at in range(len(encrypted)):
        assert cipher.decrypt(3, encrypted[:at]) is None
        assert cipher.decrypt(3, encrypted[:at] + bytes([encrypted[at] ^ 1]) + encrypted[at + 1 :]) is None
    assert cipher.decrypt(4, encrypted) is None
    assert BlockCipher(replace(KIND, ranks=2), SECRET).decrypt(3, encrypted) is None


def test_the_stored_format_of_names_and_keys() -> None:
    """A name is a hash of its key, and does not follow from its parent's name and its own two tokens."""
    key = hashlib.sha256(b"meshinfer block keys\0salt").digest()
    for tokens in (TOKENS[:128], TOKENS[128:]):
        key = hashlib.sha256(key + struct.pack(f"<{len(tokens)}I", *tokens)).digest()
    secret = secret_of(TOKENS, "salt")
    assert (secret.key, secret.name.digest) == (key, hashlib.blake2b(b"name", key=key, digest_size=16).digest())


def test_no_peer_can_request_a_plain_block() -> None:
    request = BlockChunkRequest(KIND, BlockPart(SECRET.name, 0, 1), 0)
    assert decode(BlockChunkRequest, encode(request)) == request
    with pytest.raises(ProtocolError):
        decode(BlockChunkRequest, encode(replace(request, part=BlockPart(SECRET.plain_name, 0, 1))))
