"""A C stream with generated content for llama.cpp, on Windows, which lacks `fopencookie` and `funopen`.

ggml parses the GGUF header with `fread`, so the header is written to a real temporary file. llama.cpp then reads the
tensors from the stream's handle, with `SetFilePointerEx` and `ReadFile`. While the stream is open, the import table of
llama.cpp's DLL redirects these two functions to Python callbacks. So no weight is copied, on any file system.

llama.cpp may use another C runtime than Python, so the stream is opened and closed with llama.cpp's own functions.
"""

from __future__ import annotations

import ctypes
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from ctypes import wintypes
from itertools import count, takewhile
from typing import Any

from meshinfer.system.privacy import TEMPORARY_SUFFIX

assert sys.platform == "win32"

_POINTER = ctypes.c_void_p
_ReadFile = ctypes.WINFUNCTYPE(wintypes.BOOL, _POINTER, _POINTER, wintypes.DWORD, wintypes.LPDWORD, _POINTER)
_SetFilePointerEx = ctypes.WINFUNCTYPE(wintypes.BOOL, _POINTER, ctypes.c_int64, wintypes.PLARGE_INTEGER, wintypes.DWORD)
_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.VirtualProtect.argtypes = _POINTER, ctypes.c_size_t, wintypes.DWORD, wintypes.LPDWORD
_PAGE_READWRITE = 4
_one_stream = threading.Lock()


@contextmanager
def calling_stream(
    header: bytes,
    read: Callable[[None, int, int], int],
    seek: Callable[[None, int, int], int],
    library: ctypes.CDLL,
    open_file: Callable[[bytes, bytes], int | None],
) -> Generator[int]:
    """Implements `system.native.c_streams.c_stream` on Windows. `read` and `seek` are callbacks as for `funopen`."""
    slots = dict(imports(library))
    if missing := {"ReadFile", "SetFilePointerEx", "fclose"} - slots.keys():
        raise OSError(f"this build of llama.cpp does not read files with {min(missing)}")

    def read_file(_handle: int, address: int, length: int, result: Any, _overlapped: int | None) -> bool:
        done = 0
        while done < length and (more := read(None, address + done, length - done)):
            if more < 0:
                return False
            done += more
        result[0] = done
        return True

    def set_file_pointer(_handle: int, offset: int, result: Any, whence: int) -> bool:
        position = seek(None, offset, whence)
        if result:
            result[0] = position
        return True

    with (
        _one_stream,
        _stream_of(header, open_file, ctypes.CFUNCTYPE(ctypes.c_int, _POINTER)(slots["fclose"].value or 0)) as stream,
        _redirected(slots["ReadFile"], _ReadFile, read_file),
        _redirected(slots["SetFilePointerEx"], _SetFilePointerEx, set_file_pointer),
    ):
        yield stream


def imports(library: ctypes.CDLL) -> Iterator[tuple[str, ctypes.c_void_p]]:
    """The functions that a loaded 64-bit DLL imports by name, each with its entry in the import address table."""
    base: int = library._handle  # noqa: SLF001 - documented, and the address of the DLL

    def number(offset: int, kind: Any = ctypes.c_uint32) -> int:
        return kind.from_address(base + offset).value

    # PE format: the header's offset is at 0x3C, and the import directory's is at 0x90 in the header. Each 20-byte entry
    # points to a name table and an address table.
    for entry in takewhile(number, count(number(number(0x3C) + 0x90), 20)):
        names = takewhile(bool, (number(offset, ctypes.c_int64) for offset in count(number(entry), 8)))
        for name, slot in zip(names, count(number(entry + 16), 8)):
            if name > 0:  # a negative entry is an import by ordinal
                yield ctypes.string_at(base + name + 2).decode(errors="replace"), _POINTER.from_address(base + slot)


@contextmanager
def _stream_of(
    content: bytes, open_file: Callable[[bytes, bytes], int | None], close: Callable[[int], int]
) -> Generator[int]:
    with tempfile.NamedTemporaryFile(prefix="meshinfer-slice-", suffix=TEMPORARY_SUFFIX, delete=False) as file:
        file.write(content)
    # The mode flag D makes Windows delete the file when it is closed, even if the process is killed.
    if not (stream := open_file(os.fsencode(file.name), b"rbD")):
        with suppress(OSError):
            os.unlink(file.name)  # noqa: PTH108
        raise OSError(f"llama.cpp cannot open {file.name}")
    try:
        yield stream
    finally:
        close(stream)


@contextmanager
def _redirected(slot: ctypes.c_void_p, kind: Any, function: Callable[..., bool]) -> Generator[None]:
    """Redirect this thread's calls through the import table entry `slot` to `function`."""
    before, thread = slot.value, threading.get_ident()
    original = kind(before)

    def choose(*arguments: Any) -> bool:
        return (function if threading.get_ident() == thread else original)(*arguments)

    callback = kind(choose)
    _write(slot, ctypes.cast(callback, _POINTER).value)
    try:
        yield
    finally:
        _write(slot, before)


def _write(slot: ctypes.c_void_p, address: int | None) -> None:
    place, before = (ctypes.addressof(slot), ctypes.sizeof(slot)), wintypes.DWORD()
    if not _kernel32.VirtualProtect(*place, _PAGE_READWRITE, before):
        raise ctypes.WinError(ctypes.get_last_error())
    slot.value = address
    _kernel32.VirtualProtect(*place, before.value, before)
