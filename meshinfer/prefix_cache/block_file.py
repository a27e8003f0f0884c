"""The format of the file that stores one KV cache block. Pure.

    magic   length and checksum of each layer   the payloads, in the order of the layers
    8       8 + 16 bytes for each

A checksum is the XXH3-128 of the block's kind, its name, the layer's number and the encrypted payload. A misplaced file
therefore fails verification like a corrupt one. One layer can be read and verified without the others, and without the key.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

import msgspec
import xxhash

from meshinfer.prefix_cache.blocks import BlockName, CacheKind, KvBlock

_MAGIC = b"MIKVBLK1"
_LAYER = struct.Struct("<Q16s")

Decrypt = Callable[[int, bytes], memoryview | None]
"""A function that decrypts one layer's payload, or returns None if it is damaged (`BlockCipher.decrypt`)."""


def encode(block: KvBlock) -> list[bytes | memoryview]:
    """Serialise a KV block as a list of buffers to write in order. The payloads are not copied."""
    table = (
        _LAYER.pack(len(payload), _checksum(block.kind, block.name, layer, payload))
        for layer, payload in zip(block.layers, block.payloads, strict=True)
    )
    return [_MAGIC + b"".join(table), *block.payloads]


def decode(
    read: Callable[[int, int], bytes],
    size_bytes: int,
    kind: CacheKind,
    name: BlockName,
    stored: range,
    wanted: range,
    decrypt: Decrypt | None = None,
) -> list[bytes | memoryview] | None:
    """Read the payloads of the layers `wanted` from a file with the layers `stored`. None if verification fails.

    `read` takes an offset and a length. `size_bytes` is the size of the file. If `decrypt` is given, its authentication
    replaces the checksum. Each payload is decrypted right after it is read, while it is still in the CPU cache.
    """
    offset = len(_MAGIC) + len(stored) * _LAYER.size
    header = read(0, min(offset, size_bytes))
    if len(header) != offset or not header.startswith(_MAGIC):
        return None
    table = list(_LAYER.iter_unpack(header[len(_MAGIC) :]))
    if offset + sum(length for length, _ in table) != size_bytes:
        return None
    payloads: list[bytes | memoryview] = []
    for layer, (length, checksum) in zip(stored, table, strict=True):
        if layer in wanted:
            content = read(offset, length)
            payload = decrypt(layer, content) if decrypt else content
            if payload is None or not (decrypt or _checksum(kind, name, layer, content) == checksum):
                return None
            payloads.append(payload)
        offset += length
    return payloads


def payload_label(kind: CacheKind, name: BlockName, layer: int) -> bytes:
    """A label of a payload's model, block and layer. Checksum and GCM tag cover it, to detect misplaced data."""
    return msgspec.json.encode((kind, name, layer))


def _checksum(kind: CacheKind, name: BlockName, layer: int, payload: bytes | memoryview) -> bytes:
    checksum = xxhash.xxh3_128(payload_label(kind, name, layer))
    checksum.update(payload)  # releases the GIL
    return checksum.digest()
