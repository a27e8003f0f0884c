"""Encrypts KV cache blocks with AES-256-GCM, under a key that is derived from each block's input tokens (`blocks.py`).

    nonce (12 bytes) · ciphertext · tag (16 bytes)

Each layer is encrypted alone, because stages and replicas take any range of a block's layers. The nonce is random, because
one key serves all layers, kinds and nodes, and a block that is computed again may differ in its last bits.

A KV cache can take gigabytes. So encryption and decryption write in one pass into uninitialised memory.
`AESGCM.encrypt` and `bytearray` would first zero that memory while they hold the GIL.
"""

from __future__ import annotations

import os

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshinfer.prefix_cache.block_file import payload_label
from meshinfer.prefix_cache.blocks import BlockSecret, CacheKind, Payload

_NONCE_BYTES = 12
_TAG_BYTES = 16


class BlockCipher:
    """Encrypts and decrypts the payloads of one block."""

    def __init__(self, kind: CacheKind, secret: BlockSecret) -> None:
        self._kind, self._name, self._aes = kind, secret.name, AESGCM(secret.key)

    def encrypt(self, layer: int, payload: Payload) -> memoryview:
        encrypted = np.empty(_NONCE_BYTES + len(payload) + _TAG_BYTES, np.uint8).data
        encrypted[:_NONCE_BYTES] = nonce = os.urandom(_NONCE_BYTES)
        self._aes.encrypt_into(
            nonce, memoryview(payload), payload_label(self._kind, self._name, layer), encrypted[_NONCE_BYTES:]
        )
        return encrypted

    def decrypt(self, layer: int, encrypted: bytes) -> memoryview | None:
        """Decrypt one layer's KV data. None if `encrypted` is damaged, or belongs to another block, layer or model."""
        if len(encrypted) < _NONCE_BYTES + _TAG_BYTES:
            return None
        nonce, rest = encrypted[:_NONCE_BYTES], memoryview(encrypted)[_NONCE_BYTES:]
        payload = np.empty(len(rest) - _TAG_BYTES, np.uint8).data
        try:
            self._aes.decrypt_into(nonce, rest, payload_label(self._kind, self._name, layer), payload)
        except InvalidTag:
            return None
        return payload
