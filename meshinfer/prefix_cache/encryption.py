"""Encrypts KV cache blocks (`base.cipher`), under a key that is derived from each block's input tokens (`blocks.py`).

Each layer is encrypted alone, because stages and replicas take any range of a block's layers. The nonce is random, because
one key serves all layers, kinds and nodes, and a block that is computed again may differ in its last bits.

A KV cache can take gigabytes. So encryption and decryption write in one pass into uninitialised memory.
`AESGCM.encrypt` and `bytearray` would first zero that memory while they hold the GIL.
"""

from __future__ import annotations

import numpy as np

from meshinfer.base.cipher import Cipher
from meshinfer.prefix_cache.block_file import payload_label
from meshinfer.prefix_cache.blocks import BlockSecret, CacheKind, Payload


class BlockCipher:
    """Encrypts and decrypts the payloads of one block."""

    def __init__(self, kind: CacheKind, secret: BlockSecret) -> None:
        self._kind, self._name = kind, secret.name
        self._cipher = Cipher(secret.key, lambda size: np.empty(size, np.uint8).data)

    def encrypt(self, layer: int, payload: Payload) -> memoryview:
        return self._cipher.encrypt(memoryview(payload), payload_label(self._kind, self._name, layer))

    def decrypt(self, layer: int, encrypted: bytes) -> memoryview | None:
        """Decrypt one layer's KV data. None if `encrypted` is damaged, or belongs to another block, layer or model."""
        return self._cipher.decrypt(encrypted, payload_label(self._kind, self._name, layer))
