"""msgpack encoding of frozen dataclasses, with strict validation when decoding.

`decode` returns a valid value of the given type or raises. The size is checked before parsing, the parser limits
nesting and lengths, and each field has its limits in its type (`base.bounds`). Unknown fields are ignored, so that
stored data outlives a deleted field; a missing or invalid field is an error.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from typing import Any

import msgpack
import msgspec

from meshinfer.base.errors import ProtocolError

PROTOCOL_VERSION = 4
"""The version of all messages between nodes. The handshake refuses any other, so a mesh speaks exactly one.

It rises once in a release that changes a message or its meaning.
"""

MAX_MESSAGE_BYTES = 256 * 1024
"""Limit for a control message, between nodes and between an agent and its runners. A libp2p message must stay below 1
MiB. Announcements have a lower limit (`transport.base.MAX_GOSSIP_BYTES`)."""
QUICK_BYTES = 4096
"""Messages up to this size, such as a decode step's, are decoded in one pass, which takes a third of the time.

Larger messages are first parsed by msgpack, which enforces limits on their structure.
"""
MAX_FIELDS = 1024
"""Maximum entries in one msgpack map, far more than any message type has fields."""

_encoder = msgspec.msgpack.Encoder()


def encode(value: Any) -> bytes:
    """Encode a dataclass value as msgpack."""
    return _encoder.encode(value)


def decode[T](kind: type[T], data: bytes | bytearray | memoryview, max_bytes: int = MAX_MESSAGE_BYTES) -> T:
    """Decode `data` to a value of type `kind`.

    Raises:
        ProtocolError: `data` is too large, not msgpack, or not a valid `kind`. The text names the first invalid field.
    """
    if len(data) <= min(QUICK_BYTES, max_bytes):
        # On an error, fall through to the slow path, which produces the error message.
        with suppress(msgspec.MsgspecError, RecursionError):
            return _decoder(kind).decode(data)
    return _validated(kind, _parsed(data, kind.__name__, max_bytes))


@cache
def _decoder[T](kind: type[T]) -> msgspec.msgpack.Decoder[T]:
    return msgspec.msgpack.Decoder(kind)


def _parsed(data: bytes | bytearray | memoryview, what: str, max_bytes: int) -> Any:
    if len(data) > max_bytes:
        raise ProtocolError(f"{len(data)} bytes of {what}", expected=f"at most {max_bytes}")
    try:
        # Strings and arrays are limited to the length of `data`, which is msgpack's own default.
        return msgpack.unpackb(data, max_map_len=MAX_FIELDS, max_ext_len=0)
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise ProtocolError(f"not a valid {what}: {error or type(error).__name__}") from error


def _validated[T](kind: type[T], value: Any) -> T:
    try:
        return msgspec.convert(value, kind, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, RecursionError) as error:
        raise ProtocolError(f"not a valid {kind.__name__}: {error}") from error


class Registry:
    """The message types of one connection. Each message is encoded as (type name, body)."""

    def __init__(self, *kinds: type[Any]) -> None:
        self._kinds = {kind.__name__: kind for kind in kinds}

    def encode(self, message: Any) -> bytes:
        return _encoder.encode((type(message).__name__, msgspec.Raw(_encoder.encode(message))))

    def decode(self, data: bytes | bytearray | memoryview, max_bytes: int = MAX_MESSAGE_BYTES) -> Any:
        """Decode a message of any type in this registry.

        Raises:
            ProtocolError: `data` is too large, of another type, or invalid.
        """
        match _parsed(data, "message", max_bytes):
            case [str(name), body] if name in self._kinds:
                return _validated(self._kinds[name], body)
            case [str(name), _]:
                raise ProtocolError(f"message {name[:64]!r}", expected=f"one of {', '.join(self._kinds)}")
            case _:
                raise ProtocolError("not a message", expected="a name and a body")
