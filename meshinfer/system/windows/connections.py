"""Windows's table of TCP connections. psutil reads it too, but makes several objects for each of thousands of rows."""

from __future__ import annotations

import ctypes
import socket
import struct
import sys
from ctypes import wintypes

assert sys.platform == "win32"

_OWNER_PID_CONNECTIONS = 4
_INSUFFICIENT_BUFFER = 122
_ROWS = {socket.AF_INET: struct.Struct("=4x4s2s2x4s2s2xI"), socket.AF_INET6: struct.Struct("=16s4x2s2x16s4x2s2x4xI")}
"""`MIB_TCPROW_OWNER_PID` and `MIB_TCP6ROW_OWNER_PID`: the local address and port, the remote ones, and the process."""
_MAPPED = bytes(10) + b"\xff\xff"
_read_table = ctypes.WinDLL("iphlpapi").GetExtendedTcpTable


def process_at(address: bytes, port: bytes, remote_address: bytes, remote_port: bytes) -> int:
    """The process that has made a socket, or 0 once that is closed. All arguments are in network byte order.

    Raises:
        OSError: there is no such connection.
    """
    for family, row in _ROWS.items():
        prefix = _MAPPED if family == socket.AF_INET6 and len(address) == 4 else b""
        wanted = (prefix + address, port, prefix + remote_address, remote_port)
        for each in row.iter_unpack(_table(family)):
            if each[:4] == wanted:
                return each[4]
    raise ConnectionError("no such connection")


def _table(family: socket.AddressFamily) -> bytes:
    size = wintypes.DWORD(2**16)
    while True:
        table = ctypes.create_string_buffer(size.value)
        error = _read_table(table, ctypes.byref(size), False, int(family), _OWNER_PID_CONNECTIONS, 0)
        if not error:
            (count,) = struct.unpack_from("=I", table)
            return table.raw[4 : 4 + count * _ROWS[family].size]
        if error != _INSUFFICIENT_BUFFER:
            raise ctypes.WinError(error)
        size.value *= 2  # room for the connections that are opened meanwhile
