"""Files on Windows. Every command imports this module, so it uses ctypes to avoid loading pywin32.

| Windows | here |
|---|---|
| cannot replace or delete an open file, or rename its directory | retries, then an error with `EBUSY` |
| cannot replace or delete a read-only file | the attribute is cleared |
| fills a file with zeros when it grows | the file is marked as sparse |
| enforces locks against readers and writers | the lock is on a byte far beyond the end of the file |
| limits paths to 260 characters | the limit is lifted for this process |
"""

from __future__ import annotations

import ctypes
import errno
import msvcrt
import os
import shutil
import stat
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from ctypes import wintypes
from pathlib import Path
from types import ModuleType
from typing import Any

from meshinfer.base.backoff import Backoff

assert sys.platform == "win32"

HELD_SECONDS = 5.0
"""How long to retry an operation on a file that a virus scanner or an indexer has open.

Raising it delays the error for a file that stays open permanently.
"""
MAX_DESCRIPTORS = 8192
"""The C library's limit on open file descriptors."""

_ACCESS_DENIED, _HANDLE_EOF = 5, 38
_IN_USE = (32, 33, 303, 1224)
"""The error codes for a file in use: sharing violation, lock violation, deletion pending, and memory-mapped file."""
_MAYBE_IN_USE = (_ACCESS_DENIED, 145)
"""The error codes that may mean a file in use.

"Access denied" is also reported for an open target, or an open file below a directory. "Directory not empty" (145)
occurs because a deleted file keeps its name until it is closed.
"""
_READ, _WRITE, _DELETE, _READ_ATTRIBUTES = 0x80000000, 0x40000000, 0x10000, 0x80
_SHARE_ALL, _SHARE_DELETE, _OPEN_EXISTING = 7, 4, 3
_ALSO_DIRECTORIES, _OPEN_REPARSE_POINT = 0x02000000, 0x00200000
_BASIC_INFO, _STANDARD_INFO, _END_OF_FILE_INFO = 0, 1, 6
_SET_SPARSE, _SET_ZERO_DATA = 0x900C4, 0x980C8
_EXCLUSIVE = 2
_LOCKED_BYTE = 2**62
_MOST_AT_ONCE = 2**24
"""The maximum bytes per read or write. Network disks refuse much larger transfers."""
_TICKS_BEFORE_1970 = 116_444_736_000_000_000


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("status", ctypes.c_size_t),
        ("count", ctypes.c_size_t),
        ("offset", ctypes.c_uint64),
        ("event", wintypes.HANDLE),
    )


_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_HANDLE, _DWORD, _POINTER = wintypes.HANDLE, wintypes.DWORD, ctypes.c_void_p


def _function(name: str, *arguments: Any, result: Any = wintypes.BOOL) -> Any:
    function = _kernel32[name]
    function.argtypes, function.restype = arguments, result
    return function


_create = _function("CreateFileW", wintypes.LPCWSTR, _DWORD, _DWORD, _POINTER, _DWORD, _DWORD, _HANDLE, result=_HANDLE)
_close = _function("CloseHandle", _HANDLE)
_read = _function("ReadFile", _HANDLE, _POINTER, _DWORD, _POINTER, _POINTER)
_write = _function("WriteFile", _HANDLE, _POINTER, _DWORD, _POINTER, _POINTER)
_flush = _function("FlushFileBuffers", _HANDLE)
_lock = _function("LockFileEx", _HANDLE, _DWORD, _DWORD, _DWORD, _DWORD, _POINTER)
_unlock = _function("UnlockFileEx", _HANDLE, _DWORD, _DWORD, _DWORD, _POINTER)
_control = _function("DeviceIoControl", _HANDLE, _DWORD, _POINTER, _DWORD, _POINTER, _DWORD, _POINTER, _POINTER)
_get_info = _function("GetFileInformationByHandleEx", _HANDLE, ctypes.c_int, _POINTER, _DWORD)
_set_info = _function("SetFileInformationByHandle", _HANDLE, ctypes.c_int, _POINTER, _DWORD)
_INVALID_HANDLE = _HANDLE(-1).value


def allow_long_paths() -> None:
    """Lift the limit of 260 characters for this process and its libraries, whatever the registry says.

    Windows sets the long-path bit in the process environment block only if an administrator has enabled long paths. The
    runtimes of Go and Ruby set it themselves, too.
    """
    block_address = ctypes.WinDLL("ntdll").RtlGetCurrentPeb
    block_address.argtypes, block_address.restype = (), _POINTER
    ctypes.c_uint8.from_address(block_address() + 3).value |= 0x80


@contextmanager
def resource_stand_in() -> Generator[None]:
    """Let a library import `resource`, which Windows lacks, and set its limit of open files without effect."""

    def set_limit(_resource: int, _limits: tuple[int, int], /) -> None: ...

    module = sys.modules["resource"] = ModuleType("resource")
    vars(module).update(RLIMIT_NOFILE=0, setrlimit=set_limit)
    try:
        yield
    finally:
        del sys.modules["resource"]


# --- open files ------------------------------------------------------------------------------------


def open_descriptor(path: Path, *, writable: bool = False, flags: int = 0) -> int:
    """Open a file and return its descriptor. Unlike `os.open`, this lets others rename or delete the open file."""
    handle = _retried(lambda: _open(path, _READ | _WRITE if writable else _READ, flags))
    try:
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT | (os.O_RDWR if writable else os.O_RDONLY))
    except OSError:
        _close(handle)
        raise


def open_without_links(path: Path) -> int:
    descriptor = open_descriptor(path, flags=_OPEN_REPARSE_POINT)
    if not os.fstat(descriptor).st_file_attributes & stat.FILE_ATTRIBUTE_REPARSE_POINT:
        return descriptor
    os.close(descriptor)
    if path.is_symlink() or os.path.isjunction(path):
        raise OSError(errno.ELOOP, "it is a link", str(path))
    # Not a link, so open it normally: compressed, deduplicated and OneDrive files are reparse points too.
    return open_descriptor(path)


def read_some(descriptor: int, buffer: memoryview, offset: int) -> int:
    """Read into `buffer` from `offset` and return the byte count.

    As with `os.preadv`, threads can share a descriptor.
    """
    return _transfer(_read, descriptor, buffer, offset)


def write_some(descriptor: int, data: memoryview, offset: int) -> int:
    """Write some of `data` at `offset` and return the byte count, as `os.pwrite` does."""
    data = data[:_MOST_AT_ONCE]
    return _transfer(_write, descriptor, memoryview(bytearray(data)) if data.readonly else data, offset)


def _transfer(function: Any, descriptor: int, buffer: memoryview, offset: int) -> int:
    count, place = _DWORD(), _Overlapped(offset=offset)
    address, length = ctypes.addressof(ctypes.c_char.from_buffer(buffer)), min(len(buffer), _MOST_AT_ONCE)
    is_done = function(msvcrt.get_osfhandle(descriptor), address, length, ctypes.byref(count), ctypes.byref(place))
    _require(is_done or ctypes.get_last_error() == _HANDLE_EOF)
    return count.value


@contextmanager
def locked(descriptor: int) -> Generator[None]:
    handle = msvcrt.get_osfhandle(descriptor)
    _require(_lock(handle, _EXCLUSIVE, 0, 1, 0, ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))))
    try:
        yield
    finally:
        _require(_unlock(handle, 0, 1, 0, ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))))


@contextmanager
def held(directory: Path) -> Generator[None]:
    """Open a directory so that nobody can rename or delete it."""
    with _opened(directory, _READ, _SHARE_ALL & ~_SHARE_DELETE):
        yield


def set_size(descriptor: int, size_bytes: int) -> None:
    handle, before = msvcrt.get_osfhandle(descriptor), os.fstat(descriptor).st_size
    if size_bytes > before:  # marking the file as sparse fails on FAT and exFAT, where it then takes its full size
        _control(handle, _SET_SPARSE, None, 0, None, 0, ctypes.byref(_DWORD()), None)
    if size_bytes != before:  # avoid a needless resize, since a runner may have mapped the file
        _require(_set_info(handle, _END_OF_FILE_INFO, ctypes.byref(ctypes.c_int64(size_bytes)), 8))


def punch_hole(descriptor: int, start: int, end: int) -> None:
    handle, span = msvcrt.get_osfhandle(descriptor), (ctypes.c_int64 * 2)(start, end)
    _require(_control(handle, _SET_ZERO_DATA, span, 16, None, 0, ctypes.byref(_DWORD()), None))


def sync(path: Path) -> None:
    """Flush a file or a directory to disk, unless write access to it is refused.

    Flushing needs write access. A file without write access can be skipped, because it belongs to another program and
    is only linked into the model store.
    """
    with suppress(PermissionError), _opened(path, _WRITE) as handle:
        _require(_flush(handle) or path.is_dir(), path)  # not every disk can flush a directory


def allocated_bytes(path: Path) -> int:
    return _information(path, _STANDARD_INFO, 3)[0]


def changed_at_ns(path: Path) -> int:
    """When the file or its metadata last changed; 0 on FAT. On Windows, `st_ctime` is the creation time instead."""
    return max(0, _information(path, _BASIC_INFO, 5)[3] - _TICKS_BEFORE_1970) * 100


def _information(path: Path, kind: int, words: int) -> list[int]:
    found = (ctypes.c_int64 * words)()
    with _opened(path, _READ_ATTRIBUTES) as handle:
        _require(_get_info(handle, kind, found, ctypes.sizeof(found)), path)
    return list(found)


def _open(path: Path, access: int, flags: int, sharing: int = _SHARE_ALL) -> int:
    handle = _create(str(path), access, sharing, None, _OPEN_EXISTING, flags, None)
    _require(handle != _INVALID_HANDLE, path)
    return handle


@contextmanager
def _opened(path: Path, access: int, sharing: int = _SHARE_ALL) -> Generator[int]:
    handle = _open(path, access, _ALSO_DIRECTORIES, sharing)
    try:
        yield handle
    finally:
        _close(handle)


def _require(has_succeeded: object, path: Path | None = None) -> None:
    if not has_succeeded:
        code = ctypes.get_last_error()
        raise OSError(None, ctypes.FormatError(code).strip(), None if path is None else str(path), code)


# --- renaming and deleting -------------------------------------------------------------------------


def move(source: Path, target: Path, *, replace: bool = True) -> None:
    """Rename `source`, retrying while it is in use. Without `replace`, an existing `target` raises FileExistsError."""
    if replace and target.is_dir():  # Windows replaces no directory, not even an empty one
        if not source.is_dir():
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(target))
        target.rmdir()
    _retried(lambda: _despite_read_only(source.replace, target) if replace else source.rename(target), may_hide=True)


def remove(path: Path) -> None:
    _retried(lambda: _despite_read_only(os.unlink, path), may_hide=not path.is_dir())


def remove_tree(path: Path) -> None:
    """Delete a directory tree without following junctions. An error is raised only after all else is deleted."""

    def attempt() -> None:
        errors: list[OSError] = []

        def on_error(function: Callable[..., object], name: str, error: BaseException) -> None:
            try:
                if function not in (os.unlink, os.rmdir):
                    raise error
                _despite_read_only(function, Path(name))
            except FileNotFoundError:
                pass
            except OSError as lasting:
                errors.append(lasting)

        shutil.rmtree(path, onexc=on_error)
        if errors:
            raise errors[0]

    _retried(attempt, may_hide=True)


def _despite_read_only(change: Callable[[Path], object], path: Path) -> None:
    try:
        change(path)
    except PermissionError:
        if not os.path.lexists(path) or not path.lstat().st_file_attributes & stat.FILE_ATTRIBUTE_READONLY:
            raise
        path.chmod(stat.S_IWRITE, follow_symlinks=False)
        change(path)


def _retried[T](action: Callable[[], T], *, may_hide: bool = False) -> T:
    """Retry `action` while its file is in use. With `may_hide`, also retry the ambiguous errors in `_MAYBE_IN_USE`."""
    deadline, pauses = time.monotonic() + HELD_SECONDS, Backoff(0.001, 0.1).delays()
    while True:
        try:
            return action()
        except OSError as error:
            if error.winerror not in _IN_USE and not (may_hide and error.winerror in _MAYBE_IN_USE):
                raise
            if time.monotonic() >= deadline:
                if error.winerror == _ACCESS_DENIED and _is_forbidden(Path(error.filename)):
                    raise
                is_target = error.filename2 and error.winerror not in _IN_USE and os.path.lexists(error.filename2)
                name = error.filename2 if is_target else error.filename
                raise OSError(errno.EBUSY, "it is open in another process", name) from error
        time.sleep(next(pauses))


def _is_forbidden(path: Path) -> bool:
    """Whether this user lacks the right to rename or delete `path`."""
    try:
        with _opened(path, _DELETE):
            return False
    except OSError as refusal:
        return refusal.winerror == _ACCESS_DENIED
