"""Reads and writes one stage's KV blocks in the node's prefix cache on disk, and encrypts and decrypts them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from meshinfer.prefix_cache.blocks import BlockSecret, CacheKind, KvBlock, Payload
from meshinfer.prefix_cache.encryption import BlockCipher

if TYPE_CHECKING:
    from meshinfer.prefix_cache.store import BlockStore
    from meshinfer.wire.runner_control import LoadSeat


@dataclass(frozen=True, slots=True)
class DiskCache:
    """A node's on-disk KV block store, with the cache kind and layer range that select one stage's data."""

    store: BlockStore
    kind: CacheKind
    layers: range

    @classmethod
    def of_seat(cls, store: BlockStore, load: LoadSeat, block_format: str) -> DiskCache:
        placement = load.placement
        seat = placement.seats[load.seat_index]
        engine = placement.engine_of(seat)
        kind = CacheKind(placement.model_id, placement.model_digest, engine, block_format, seat.rank, seat.ranks)
        return cls(store, kind, range(seat.start, seat.end))

    def read(self, secret: BlockSecret) -> KvBlock | None:
        """Read and decrypt a block. None if one of its layers is missing or damaged."""
        self._encrypt_plain(secret)
        return self.store.read(self.kind, secret.name, self.layers, BlockCipher(self.kind, secret).decrypt)

    def write(self, secret: BlockSecret, payloads: list[Payload], series: str, cleared_at: float) -> bool:
        """Encrypt and store a block. Returns the same as `BlockStore.put`.

        This empties `payloads` layer by layer, so that a snapshot of 150 MB is never in memory twice.
        """
        self._encrypt_plain(secret)
        return self._put(secret, self.layers, payloads, series, cleared_at)

    def _put(self, secret: BlockSecret, layers: range, payloads: list[Payload], series: str, cleared_at: float) -> bool:
        cipher = BlockCipher(self.kind, secret)
        try:
            encrypted = [cipher.encrypt(layer, payloads.pop(0)) for layer in layers]
        except MemoryError:
            return False
        block = KvBlock(self.kind, secret.name, layers.start, encrypted, series)
        return self.store.put(block, cleared_at=cleared_at)

    def _encrypt_plain(self, secret: BlockSecret) -> None:
        """Encrypt a block that an earlier release stored unencrypted, including the layers of other stages."""
        if not (entries := self.store.find(self.kind, secret.plain_name)):
            return
        cleared_at = self.store.cleared_at(self.kind.model_id)
        for entry in entries:
            if plain := self.store.read(self.kind, secret.plain_name, entry.layers):
                self._put(secret, entry.layers, list(plain.payloads), entry.series, cleared_at)
        self.store.drop(self.kind, secret.plain_name)
