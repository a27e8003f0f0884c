"""Blocks of KV cache, their names and their keys. Pure.

A block is the KV cache of up to `BLOCK_TOKENS` positions, with one payload for each layer. It begins at a multiple of
`BLOCK_TOKENS`, and is named by a hash of all input up to its end. So it does not depend on the placement: any stage
that runs a layer can use that layer's payload.

    0         128       256       384
    ├─────────┼─────────┼─────────┼───┤       a *chain* restores a sequence: full blocks, then a last one of any length
                        └──────┤ state        a recurrent state or a sliding window needs a last block `with_state`

A block that includes such a state is called a snapshot. It is never the parent of another block, so evicting it breaks
no other chain.

A block's key is a link of a hash chain over the input, and its name is a hash of that key. Only names are stored and sent.

    salt ── tokens 0–127 ──▶ key ── tokens 128–255 ──▶ key ──▶ …
                              ▼                         ▼
                             name                      name

A name does not follow from its parent's name. Otherwise the few tokens of a short block could be guessed on their own.

The salt is `KEY[|TENANT][/CHAT]`. It begins with the id of a client's key. A request's `cache_salt` adds a tenant, which
shares nothing with the key's other users. A chat that may have to leave the disks adds its own id. The names of its blocks
then begin with one *tag*, by which every store finds them without the tokens.

Releases up to 0.9.0 stored *plain blocks*: unencrypted, and named by the links of another chain.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

from meshinfer.base.bounds import between, sized
from meshinfer.base.wire_ids import WireModelId

BLOCK_TOKENS = 128
"""Tokens per KV cache block on disk. The stored format depends on this number.

A failover recomputes the unfinished block, so larger blocks mean more recomputation. Smaller blocks mean more files.
"""

DIGEST_BYTES = 16
Digest = Annotated[bytes, sized(0, DIGEST_BYTES)]
"""The hash that names a KV block.

Unencrypted blocks from releases up to 0.9.0 have 32-byte digests. The index recognises them by that, and this size
limit keeps them out of messages between nodes.
"""
TAG_BYTES = 8
"""Length of a chat's tag. The rest of a digest distinguishes the blocks of that one chat."""


def tenant_salt(key_id: str, tenant: str) -> str:
    return f"{key_id}|{tenant}" if tenant else key_id


def chat_salt(salt: str, cache_id: str) -> str:
    """The salt of one chat of a key or a tenant. Without a `cache_id`, it is the salt that their requests share."""
    return f"{salt}/{cache_id}" if cache_id else salt


def without_chat(salt: str) -> str:
    """The part of a salt within which sessions share the caches in memory."""
    return salt.partition("/")[0]


def key_id_of(salt: str) -> str:
    """The id of the client's key in a salt. Empty for the owner."""
    return without_chat(salt).partition("|")[0]


def chat_tag(salt: str) -> bytes:
    """The first bytes of the digests of a chat's blocks, whatever their tenant. Empty unless the salt is a chat's."""
    if not (cache_id := salt.partition("/")[2]):
        return b""
    return hashlib.sha256(b"meshinfer chat tags\0" + chat_salt(key_id_of(salt), cache_id).encode()).digest()[:TAG_BYTES]


@dataclass(frozen=True, slots=True)
class CacheKind:
    """Identifies the model, engine and format of a KV cache. A stored block is reusable only if all fields match."""

    model_id: WireModelId
    model_digest: Annotated[str, sized(0, 128)]
    engine: Annotated[str, sized(1, 32)]
    format: Annotated[str, sized(1, 256)]
    """The payload format, as given by `EngineStage.block_format`."""
    rank: Annotated[int, between(0, 255)] = 0
    ranks: Annotated[int, between(1, 256)] = 1
    """Size of the tensor group. Each rank stores only its share of each layer's heads."""


@dataclass(frozen=True, slots=True)
class BlockName:
    """Identifies the KV cache block for the positions `[start, end)` of one token sequence."""

    end: Annotated[int, between(1, 2**31 - 1)]
    digest: Digest
    """Hash of the input tokens `[0, end)`."""
    parent: Digest
    """Hash of the input tokens `[0, start)`, which is the previous block's digest. Empty for the first block."""
    with_state: bool = False
    """Whether the block is a snapshot, which also holds the recurrent states and sliding windows at `end`."""

    @property
    def start(self) -> int:
        return block_start(self.end)


@dataclass(frozen=True, slots=True)
class BlockSecret:
    """One KV block's name and encryption key, both derived from its input tokens. The key never leaves the runner."""

    name: BlockName
    key: bytes = field(repr=False)
    plain_name: BlockName = field(repr=False)


@dataclass(frozen=True, slots=True)
class KvBlock:
    """The KV cache data of one block of tokens, for a range of layers."""

    kind: CacheKind
    name: BlockName
    first_layer: int
    payloads: Sequence[bytes | memoryview]
    """One buffer of KV cache data per layer. It is in the engine's format in a runner, and encrypted in the store.

    A layer's data may be empty. For example, a recurrent layer has data only in a snapshot block.
    """
    series: str = ""
    """An id shared by one session's periodic snapshots, of which a store keeps the latest two; or empty."""

    @property
    def layers(self) -> range:
        return range(self.first_layer, self.first_layer + len(self.payloads))

    @property
    def size_bytes(self) -> int:
        return sum(len(payload) for payload in self.payloads)


@dataclass(frozen=True, slots=True)
class Pieces:
    """A payload that is joined only when it is read, which is on the thread that encrypts it."""

    parts: Sequence[bytes | memoryview]

    def __len__(self) -> int:
        return sum(memoryview(each).nbytes for each in self.parts)

    def __buffer__(self, flags: int) -> memoryview:
        return memoryview(b"".join(self.parts))


type Payload = bytes | memoryview | Pieces
"""One layer's data of a block, as an engine exports it."""


def block_start(end: int) -> int:
    """The first position of the block that ends at `end`."""
    return (end - 1) // BLOCK_TOKENS * BLOCK_TOKENS


class _HashChain:
    """Hashes the prefixes of a token sequence. Each hash covers the previous block's hash and the tokens since."""

    def __init__(self, root: bytes) -> None:
        self._links = [root]
        """Hashes of the input up to each multiple of `BLOCK_TOKENS`, computed on demand."""

    def cut(self, length: int) -> None:
        del self._links[length // BLOCK_TOKENS + 1 :]

    def link(self, tokens: Sequence[int], end: int) -> bytes:
        """The hash of `tokens[:end]`."""
        assert end <= len(tokens)
        while len(self._links) <= end // BLOCK_TOKENS:
            self._links.append(self._hash(tokens, len(self._links) * BLOCK_TOKENS))
        return self._hash(tokens, end) if end % BLOCK_TOKENS else self._links[end // BLOCK_TOKENS]

    def _hash(self, tokens: Sequence[int], end: int) -> bytes:
        start = block_start(end)
        packed = struct.pack(f"<{end - start}I", *tokens[start:end])
        return hashlib.sha256(self._links[start // BLOCK_TOKENS] + packed).digest()


class BlockNames:
    """Computes the content-based names and keys of the KV cache blocks of one token sequence.

    The caller may append to `tokens`, and must call `cut` after truncating them. Sequences with a different `salt` have
    no name and no key in common.
    """

    def __init__(self, tokens: Sequence[int], salt: str = "") -> None:
        self.tokens, self.salt, self._tag = tokens, salt, chat_tag(salt)
        self._keys = _HashChain(hashlib.sha256(b"meshinfer block keys\0" + salt.encode()).digest())
        self._plain_digests = _HashChain(salt.encode().ljust(32, b"\0"))

    def cut(self, length: int) -> None:
        """Discard the cached hashes that cover tokens from `length` on, because those tokens have changed."""
        self._keys.cut(length)
        self._plain_digests.cut(length)

    def digest(self, end: int, *, is_plain: bool = False) -> bytes:
        """The digest in the name of the block that ends at `end`. Empty for position 0."""
        if not end:
            return b""
        if is_plain:
            return self._plain_digests.link(self.tokens, end)
        key, size = self._keys.link(self.tokens, end), DIGEST_BYTES - len(self._tag)
        return self._tag + hashlib.blake2b(b"name", key=key, digest_size=size).digest()

    def name(self, end: int, *, with_state: bool = False, is_plain: bool = False) -> BlockName:
        assert end > 0
        digest, parent = self.digest(end, is_plain=is_plain), self.digest(block_start(end), is_plain=is_plain)
        return BlockName(end, digest, parent, with_state)

    def chain(self, end: int, *, with_state: bool = False) -> list[BlockName]:
        """Return the names of the blocks that are needed to restore the KV cache of the first `end` tokens."""
        full = range(BLOCK_TOKENS, block_start(end) + 1, BLOCK_TOKENS)
        return [*map(self.name, full), self.name(end, with_state=with_state)]

    def secret(self, name: BlockName) -> BlockSecret:
        """Derive the encryption key of the block `name`, and the name of its unencrypted copy from old releases."""
        plain_name = self.name(name.end, with_state=name.with_state, is_plain=True)
        return BlockSecret(name, self._keys.link(self.tokens, name.end), plain_name)
