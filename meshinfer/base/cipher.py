"""AES-256-GCM with a random nonce, for all that meshinfer stores encrypted.

nonce (12 bytes) · ciphertext · tag (16 bytes)
"""

from __future__ import annotations

import os
from collections.abc import Callable

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES = 32
_NONCE_BYTES = 12
OVERHEAD_BYTES = _NONCE_BYTES + 16


class Cipher:
    """Encrypts under one key. A `label` is authenticated, but not stored. `allocate` provides the results' memory."""

    def __init__(
        self, key: bytes, allocate: Callable[[int], memoryview] = lambda size: memoryview(bytearray(size))
    ) -> None:
        self._aes, self._allocate = AESGCM(key), allocate

    def encrypt(self, plain: bytes | memoryview, label: bytes = b"") -> memoryview:
        encrypted = self._allocate(len(plain) + OVERHEAD_BYTES)
        encrypted[:_NONCE_BYTES] = nonce = os.urandom(_NONCE_BYTES)
        self._aes.encrypt_into(nonce, plain, label, encrypted[_NONCE_BYTES:])
        return encrypted

    def decrypt(self, encrypted: bytes, label: bytes = b"") -> memoryview | None:
        """None if `encrypted` is damaged, or has another key or label."""
        if len(encrypted) < OVERHEAD_BYTES:
            return None
        plain = self._allocate(len(encrypted) - OVERHEAD_BYTES)
        try:
            self._aes.decrypt_into(encrypted[:_NONCE_BYTES], memoryview(encrypted)[_NONCE_BYTES:], label, plain)
        except InvalidTag:
            return None
        return plain
