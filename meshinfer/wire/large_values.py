"""msgpack for large values, such as prompts and vocabularies, sent between an agent and its child processes.

`codec` encodes a value in one call, which holds the GIL: 80 ms for a prompt of 30 MB. Here a value is encoded and
decoded in steps, between which other threads run. A value may also contain lone surrogates and integers of more than 64
bits, which clients' JSON allows but msgpack does not. Paths keep their type. Nothing is validated: the caller checks
what comes from another node.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgpack

from meshinfer.base.long_text import STEP_CHARACTERS, pieces_of
from meshinfer.system.processes import MessageSocket

STEP_BYTES = 256 * 1024
"""The chunk size in which an encoded value is sent and decoded. Decoding a chunk full of token ids takes 3 ms."""

_INTEGER, _PATH = 0, 1
"""Codes of the msgpack extension types for big integers and paths."""
_LONG_TEXT = struct.Struct(">BI")
_STR_32 = 0xDB
"""msgpack's type byte for a long string. The header is written by hand, because the packer cannot write it alone."""


def pack(value: object) -> bytes:
    """Encode a value as msgpack in one call, which holds the GIL throughout."""
    return _packer().pack(value)


def pack_in_steps(value: object) -> bytearray:
    """Encode a value in small steps, so that other threads can run.

    For a list of numbers, `pack` is ten times faster.
    """
    data = bytearray()
    _add(value, data, _packer())
    return data


def _add(item: Any, data: bytearray, packer: msgpack.Packer) -> None:
    if isinstance(item, str):
        if len(item) <= STEP_CHARACTERS:
            data += packer.pack(item)
            return
        pieces = [piece.encode(errors="surrogatepass") for piece in pieces_of(item)]
        for piece in (_LONG_TEXT.pack(_STR_32, sum(map(len, pieces))), *pieces):
            data += piece
    elif isinstance(item, (dict, Mapping)):
        data += packer.pack_map_header(len(item))
        for key, each in item.items():
            _add(key, data, packer)
            _add(each, data, packer)
    elif isinstance(item, (list, tuple)):
        data += packer.pack_array_header(len(item))
        for each in item:
            _add(each, data, packer)
    else:
        data += packer.pack(item)


def send_packed(end: MessageSocket, data: bytes | bytearray) -> None:
    """Send an encoded value. Raises OSError if the other process is gone."""
    for at in range(0, len(data), STEP_BYTES):
        end.send_bytes(bytes(data[at : at + STEP_BYTES]))


def receive_value(end: MessageSocket, *, as_tuples: bool = False) -> Any:
    """Receive one value, with sequences as lists unless `as_tuples` is set. Raises like `MessageSocket.recv_bytes`."""
    return _unpack(iter(end.recv_bytes, None), _from_extension, as_tuples=as_tuples)


def unpack_in_steps(data: bytes | bytearray) -> Any:
    """Decode a value without paths in small steps, so that other threads can run. Raises ValueError or TypeError."""
    steps = (data[at : at + STEP_BYTES] for at in range(0, len(data), STEP_BYTES))
    return _unpack(steps, lambda _, digits: int(digits, 16), most_bytes=len(data))


def _unpack(
    steps: Iterable[bytes | bytearray],
    extension: Callable[[int, bytes], object],
    *,
    as_tuples: bool = False,
    most_bytes: int = 0,
) -> Any:
    unpacker = msgpack.Unpacker(
        use_list=not as_tuples,
        strict_map_key=False,
        unicode_errors="surrogatepass",
        ext_hook=extension,
        max_buffer_size=most_bytes,  # 0: no limit
    )
    for step in steps:
        unpacker.feed(step)
        with suppress(msgpack.OutOfData):
            return unpacker.unpack()
    raise ValueError("the value is incomplete")


def _packer() -> msgpack.Packer:
    return msgpack.Packer(default=_extension, unicode_errors="surrogatepass")


def _from_extension(code: int, data: bytes) -> int | Path:
    return int(data, 16) if code == _INTEGER else Path(os.fsdecode(data))


def _extension(value: object) -> msgpack.ExtType:
    if isinstance(value, int):
        return msgpack.ExtType(_INTEGER, b"%x" % value)
    if isinstance(value, Path):
        return msgpack.ExtType(_PATH, os.fsencode(value))
    raise TypeError(f"a {type(value).__name__} cannot be sent to another process")
