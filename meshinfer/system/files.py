"""Files: atomic writes, renaming and deleting, links, holes, locks, reads and writes at an offset, and the limit of
open files.

In an atomic write, the content goes to a temporary file, is synced to disk and moved into place in one step. Then the
directory is synced, so that the name survives a power failure too. A crash leaves either the previous state or the new
file.

Windows cannot replace or delete a file while it is open, and virus scanners open every new file. So use `move`,
`remove` and `remove_tree`: on Windows they retry for a few seconds, and then raise OSError with `EBUSY`.

A process holds each of its temporary directories by a lock, which the system releases however the process ends.
`remove_leftovers` deletes the directories that nobody holds.
"""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import platformdirs

from meshinfer.system.file_names import typed_path
from meshinfer.system.privacy import TEMPORARY_SUFFIX, create_private, make_private_directory, private_temporary

if sys.platform == "win32":
    from meshinfer.system.windows import files as windows

    windows.allow_long_paths()  # done on import, because every process that opens a model imports this module
    # Limit the retries for temporary names. Older Pythons mistake "access denied" for a name collision, and try 2**31
    # other names (CPython's gh-66305).
    tempfile.TMP_MAX = min(tempfile.TMP_MAX, 20)
else:
    import fcntl
    import resource

HAS_SYMLINKS = sys.platform != "win32"
"""Whether every user may create symbolic links."""
HOLE_BYTES = 65536 if sys.platform == "win32" else 4096
"""The unit in which a sparse file takes disk space."""
OPEN_FILES = 10240
"""The limit of open files to request: OPEN_MAX of macOS, the most that all its versions grant.

The default is 256 on macOS and 1,024 on Linux.
"""
_ABANDONED_SECONDS = 3600
"""Age at which a temporary file, which takes no lock, counts as a leftover. A higher value keeps it longer."""


def cache_directory() -> Path:
    """Where built files are kept: MESHINFER_CACHE, or the platform's cache directory."""
    named = typed_path(os.environ.get("MESHINFER_CACHE", ""))
    return Path(named) if named else platformdirs.user_cache_path("meshinfer", appauthor=False)


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files for this process and its later children.

    Each connection and each weight file counts towards it.
    """
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # an administrator has lowered kern.maxfilesperproc
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


@contextmanager
def fixed_resource_limits() -> Generator[None]:
    """Turn `resource.setrlimit` into a no-op within this context, so that an imported library cannot change limits."""
    if sys.platform == "win32":
        with windows.resource_stand_in():
            yield
        return
    set_limit = resource.setrlimit
    resource.setrlimit = _leave_limits
    try:
        yield
    finally:
        resource.setrlimit = set_limit


def _leave_limits(_resource: int, _limits: tuple[int, int], /) -> None: ...


@contextmanager
def locked(descriptor: int) -> Generator[None]:
    """Hold an exclusive advisory lock on an open file. Blocks until other descriptors of the file have released it."""
    if sys.platform == "win32":
        with windows.locked(descriptor):
            yield
        return
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    try:
        yield
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def open_descriptor(path: Path, *, writable: bool = False) -> int:
    """Open an existing file in binary mode, and return its descriptor."""
    if sys.platform == "win32":
        return windows.open_descriptor(path, writable=writable)
    return os.open(path, os.O_RDWR if writable else os.O_RDONLY)


def read_file(path: Path) -> bytes:
    """Read a file that another thread or process may be replacing.

    `Path.read_bytes` can fail in that case on Windows.
    """
    if sys.platform == "win32":
        with os.fdopen(open_descriptor(path), "rb") as file:
            return file.read()
    return path.read_bytes()


def read_state[State](
    path: Path,
    kind: type[State],
    *,
    is_msgpack: bool = False,
    on_damage: Callable[[Exception], State | None] = lambda _: None,
) -> State | None:
    """Decode an optional state file, by default of JSON, as type `kind`. Returns None if the file is missing.

    If the file is unreadable or invalid, the result is that of `on_damage`, which is called with the error.
    """
    import msgspec  # noqa: PLC0415 - most importers of this module do not need it

    try:
        return (msgspec.msgpack if is_msgpack else msgspec.json).decode(read_file(path), type=kind)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
        return on_damage(error)


def is_readable(path: Path) -> bool:
    """Whether this user may read the file."""
    if sys.platform == "win32":  # `os.access` ignores access control lists
        try:
            os.close(open_descriptor(path))
        except OSError as error:
            return error.errno == errno.EBUSY
        return True
    return os.access(path, os.R_OK)


def open_without_links(path: Path) -> int:
    """Open a file for reading and return its descriptor. Raises OSError, including when `path` is a symbolic link."""
    if sys.platform == "win32":
        return windows.open_without_links(path)
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW)


def redirect_descriptor(opened: Path, target: Path) -> None:
    """Redirect a library's file descriptor for `opened` to `target`.

    Raises:
        OSError: `opened` is not open, or `target` cannot be opened.
    """
    wanted = opened.stat()
    if sys.platform == "win32":
        descriptors = set(range(windows.MAX_DESCRIPTORS))
    else:
        descriptors = {int(path.name) for path in Path("/dev/fd").iterdir()}
    for descriptor in descriptors:
        try:
            found = os.fstat(descriptor)
        except OSError:
            continue  # closed since it was listed
        if os.path.samestat(found, wanted):
            with target.open("rb") as file:
                os.dup2(file.fileno(), descriptor, inheritable=False)
            return
    raise OSError(f"{opened} is not open")


def serialises_reads() -> bool:
    """Whether threads that read from one descriptor wait for each other, as with a handle of Windows."""
    return sys.platform == "win32"


def read_into_at(descriptor: int, offset: int, buffer: memoryview) -> bool:
    """Fill `buffer` from `offset`. Returns False if the file ends too early.

    Threads may call this function, `read_at` and `write_at` on a shared descriptor. On Windows, these calls change the
    descriptor's file position.
    """
    return _read_into(descriptor, offset, buffer) == len(buffer)


def _read_into(descriptor: int, offset: int, buffer: memoryview) -> int:
    done = 0
    while done < len(buffer):
        if sys.platform == "win32":
            count = windows.read_some(descriptor, buffer[done:], offset + done)
        else:
            count = os.preadv(descriptor, [buffer[done:]], offset + done)
        if not count:
            break
        done += count
    return done


def read_at(descriptor: int, offset: int, length: int) -> bytes:
    """Read `length` bytes from `offset`, or fewer if the file ends."""
    if sys.platform == "win32":
        buffer = memoryview(bytearray(length))
        return bytes(buffer[: _read_into(descriptor, offset, buffer)])
    data = os.pread(descriptor, length, offset)
    while len(data) < length and (more := os.pread(descriptor, length - len(data), offset + len(data))):
        data += more
    return data


def write_at(descriptor: int, offset: int, data: memoryview) -> None:
    done = 0
    while done < len(data):
        if sys.platform == "win32":
            done += windows.write_some(descriptor, data[done:], offset + done)
        else:
            done += os.pwrite(descriptor, data[done:], offset + done)


def set_size(descriptor: int, size_bytes: int) -> None:
    """Truncate an open file, or extend it with a hole. On Windows, `truncate` and `seek` would fill the disk with zeros."""
    if sys.platform == "win32":
        windows.set_size(descriptor, size_bytes)
    else:
        os.ftruncate(descriptor, size_bytes)


def resize(path: Path, size_bytes: int) -> None:
    """Truncate the file at `path`, or extend it with a hole. A missing file is created."""
    with path.open("ab") as file:
        set_size(file.fileno(), size_bytes)


def punch_hole(path: Path, start: int, end: int) -> None:
    """Free the whole disk blocks within `[start, end)`. Raises OSError if sparse files are not supported."""
    start, end = start + -start % HOLE_BYTES, end - end % HOLE_BYTES
    if start >= end:
        return
    with path.open("r+b") as file:
        if sys.platform == "win32":
            windows.punch_hole(file.fileno(), start, end)
        elif sys.platform == "darwin":
            fcntl.fcntl(file, _F_PUNCHHOLE, struct.pack("IIqq", 0, 0, start, end - start))
        else:
            span = ctypes.c_int64(start), ctypes.c_int64(end - start)
            if ctypes.CDLL(None, use_errno=True).fallocate(file.fileno(), _PUNCH_AND_KEEP_SIZE, *span):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))


def allocated_bytes(path: Path) -> int:
    """The disk space that a file takes. Holes take none."""
    if sys.platform == "win32":
        return windows.allocated_bytes(path)
    return path.stat().st_blocks * 512


def move(source: Path, target: Path) -> None:
    """Rename a file or a directory on one disk. A file or an empty directory at `target` is replaced."""
    if sys.platform == "win32":
        windows.move(source, target)
    else:
        source.replace(target)


def remove(path: Path) -> None:
    """Delete a file, if it exists."""
    with suppress(FileNotFoundError):
        if sys.platform == "win32":
            windows.remove(path)
        else:
            path.unlink()


def remove_tree(path: Path, *, ignore_errors: bool = False) -> None:
    """Delete a directory with its content, if it exists."""
    with suppress(OSError if ignore_errors else FileNotFoundError):
        if sys.platform == "win32":
            windows.remove_tree(path)
        else:
            shutil.rmtree(path, ignore_errors=ignore_errors)


@contextmanager
def temporary_directory(prefix: str = "meshinfer-", parent: Path | None = None) -> Generator[Path]:
    """Yield a temporary directory and delete it afterwards, ignoring files that are still open on Windows.

    What killed processes have left in `parent` is deleted first.
    """
    if parent:
        remove_leftovers(parent)
    with ExitStack() as stack:
        while True:
            path = Path(tempfile.mkdtemp(prefix=prefix, suffix=TEMPORARY_SUFFIX, dir=parent))
            stack.callback(remove_tree, path, ignore_errors=True)
            try:
                stack.enter_context(_held(path))
            except OSError as error:
                # Until the directory is held, another process can take it for a leftover.
                if error_number(error) in (errno.ENOENT, errno.EBUSY):
                    continue
            if path.exists():  # a disk without locks is usable too, because `remove_leftovers` also fails on it
                break
        yield path


def remove_leftovers(directory: Path, depth: int = 1) -> None:
    """Delete the temporary files and directories of this user's ended processes, down to `depth` levels. Blocks."""
    with suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            with suppress(OSError):  # it is in use, or has vanished
                if entry.name.endswith(TEMPORARY_SUFFIX):
                    _remove_leftover(Path(entry.path))
                elif depth > 1 and entry.is_dir(follow_symlinks=False) and not entry.is_junction():
                    remove_leftovers(Path(entry.path), depth - 1)


def _remove_leftover(path: Path) -> None:
    status = path.lstat()
    if is_link(path) or (sys.platform != "win32" and status.st_uid != os.geteuid()):
        return
    if path.is_dir():
        _remove_unless_held(path)
    elif time.time() - status.st_mtime > _ABANDONED_SECONDS:
        remove(path)


def _remove_unless_held(directory: Path) -> None:
    """Raises OSError if the directory is held. Otherwise nobody can begin to use it during its removal."""
    if sys.platform == "win32":
        remove_tree(directory.rename(directory.with_name(os.urandom(6).hex() + TEMPORARY_SUFFIX)), ignore_errors=True)
    else:
        with _held(directory, fcntl.LOCK_NB):
            remove_tree(directory, ignore_errors=True)


@contextmanager
def _held(directory: Path, flags: int = 0) -> Generator[None]:
    """Lock a directory, with further `flags` for flock. On Windows, prevent its renaming and deletion."""
    if sys.platform == "win32":
        with windows.held(directory):
            yield
        return
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | flags)
        yield
    finally:
        os.close(descriptor)


@contextmanager
def without_leftovers(home: Path) -> Generator[None]:
    """Delete leftovers wherever an agent makes temporary files, before this context and after it."""

    def sweep() -> None:
        with suppress(FileNotFoundError):  # no temporary directory is writable
            remove_leftovers(Path(tempfile.gettempdir()))
        if sys.platform == "darwin":
            remove_leftovers(Path("/tmp"))  # noqa: S108 - see `listen_locally`
        for directory in (home, cache_directory()):
            remove_leftovers(directory, depth=3)

    sweep()
    try:
        yield
    finally:
        sweep()  # a stopping agent kills its child processes, such as a speed probe


def error_number(error: OSError) -> int | None:
    """Return `error.errno`, corrected for the Windows errors that Python reports as `EINVAL` or `EACCES`."""
    return _WINDOWS_ERRORS.get(getattr(error, "winerror", 0), error.errno)


_WINDOWS_ERRORS = {
    **dict.fromkeys((39, 112, 1295), errno.ENOSPC),  # full, or over the quota
    **dict.fromkeys((32, 33, 303, 1224), errno.EBUSY),  # open, locked, being deleted, or mapped
    **dict.fromkeys((21, 23, 53, 55, 59, 64, 67, 121, 433, 1006, 1117, 1167), errno.EIO),  # no disk, or no network
    **dict.fromkeys((1, 50), errno.ENOTSUP),
}


def write_atomically(path: Path, content: bytes, *, replace: bool = True, make_directory: bool = True) -> bool:
    """Write `content` to `path`, readable by this user only. Creates a missing directory, which is private too. Blocks.

    Returns:
        False if `replace` is false and the file exists, which leaves it unchanged.

    Raises:
        OSError: the disk is full, or the directory is not writable. No temporary file is left.
    """
    if make_directory:
        make_private_directory(path.parent)
    descriptor, temporary = private_temporary(path)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        if replace:
            move(temporary, path)
        elif sys.platform == "win32":
            windows.move(temporary, path, replace=False)
        # Unlike a rename, a hard link fails if the name exists: of two agents that start at once, one wins.
        elif not link(temporary, path):
            os.close(create_private(path))  # without hard links, exclusive creation also fails if the name exists
            temporary.replace(path)
    except FileExistsError:
        return False
    finally:
        remove(temporary)
    sync(path.parent)
    return True


def exclude_from_backups(directory: Path) -> None:
    """Mark a directory as a cache: for Borg, restic and tar (https://bford.info/cachedir/), and for Time Machine."""
    with suppress(OSError), os.fdopen(create_private(directory / "CACHEDIR.TAG"), "wb") as tag:
        tag.write(b"Signature: 8a477f597d28d172789f06886806bc55\n")
        if sys.platform == "darwin":
            import plistlib  # noqa: PLC0415 - loads an XML parser

            name = b"com.apple.metadata:com_apple_backup_excludeItem"  # what `tmutil addexclusion` sets
            value = plistlib.dumps("com.apple.backupd", fmt=plistlib.FMT_BINARY)
            ctypes.CDLL(None).setxattr(os.fsencode(directory), name, value, ctypes.c_size_t(len(value)), 0, 0)


def sync(path: Path) -> None:
    """Sync a file's bytes, or a directory's entries, to disk. Blocks."""
    if sys.platform == "win32":
        windows.sync(path)
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
        # A Mac's fsync leaves the bytes in the drive's cache. A directory is synced last, so one flush covers its files.
        if sys.platform == "darwin" and path.is_dir():
            with suppress(OSError):  # some file systems lack it
                fcntl.fcntl(descriptor, _F_FULLFSYNC)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):  # network disks cannot sync a directory
            raise
    finally:
        os.close(descriptor)


def link(source: Path, target: Path) -> bool:
    """Make `target` a hard link to `source`. False if that fails: on another disk, or on one without links."""
    try:
        os.link(source, target)
    except OSError:
        return False
    return True


def symlink(source: Path, target: Path) -> bool:
    """Make `target` a symbolic link to `source`. False if that fails: Windows allows it only in its developer mode."""
    try:
        target.symlink_to(source, (target.parent / source).is_dir())
    except OSError:
        return False
    return target.is_symlink()


def alias(source: Path, target: Path) -> None:
    """Make `source` readable at `target`: by a symbolic link, or failing that by hard links or a copy."""
    if symlink(source, target):
        return
    if source.is_dir():
        target.mkdir()
        for path in source.iterdir():
            alias(path, target / path.name)
    elif not link(source.resolve(), target):
        shutil.copyfile(source, target)


def is_link(path: Path) -> bool:
    """Whether `path` is a symbolic link, or a junction of Windows. False if its disk does not respond."""
    if sys.platform == "win32" and os.path.isjunction(path):
        return True
    return os.path.islink(path)  # noqa: PTH114 - the method of `Path` would raise


def clone(source: Path, target: Path) -> bool:
    """Create `target` as a copy-on-write clone of `source`. False unless both are on one APFS, Btrfs or XFS disk."""
    if sys.platform == "win32":
        return False
    if sys.platform == "darwin":
        if ctypes.CDLL(None).clonefile(os.fsencode(source.resolve()), os.fsencode(target), 0) != 0:
            return False
        target.chmod(0o644)
        return True
    with source.open("rb") as reading, target.open("xb") as writing:
        try:
            fcntl.ioctl(writing.fileno(), _FICLONE, reading.fileno())
        except OSError:
            pass
        else:
            return True
    target.unlink()
    return False


_F_PUNCHHOLE, _PUNCH_AND_KEEP_SIZE = 99, 3
_F_FULLFSYNC = 51
_FICLONE = 0x40049409


def sizes_below(root: Path) -> Iterator[int]:
    """Yield the size of every file under `root`, tolerating entries that are moved or deleted during the walk."""
    for directory, _, names in os.walk(root):  # unlike `rglob`, it skips a directory that vanishes
        for name in names:
            try:
                yield Path(directory, name).lstat().st_size
            except FileNotFoundError:
                continue


def changed_at_ns(path: Path) -> int:
    """Return the file's ctime: when its content or metadata last changed. Unlike the mtime, programs do not set it."""
    if sys.platform == "win32":
        return windows.changed_at_ns(path)
    return path.stat().st_ctime_ns


def stamp_of(paths: Iterable[str | Path], settle_seconds: float = 3.0) -> Hashable:
    """Return a fingerprint that changes when any of these files or directory listings changes.

    Missing paths are skipped. FAT stores times in steps of 2 s, so two quick changes can have the same timestamp.
    Within `settle_seconds` of a change, the result is therefore a unique object that never compares equal.
    """
    found: list[tuple[str | Path, int, int, int]] = []
    now = time.time()
    for path in paths:
        try:
            status = os.stat(path)  # noqa: PTH116 - building a Path takes longer than this call
        except OSError:
            continue
        if abs(now - status.st_mtime) < settle_seconds:
            return object()
        found.append((path, status.st_mtime_ns, status.st_size, status.st_ino))
    return tuple(found)


def entries_of(directory: str | Path) -> list[str]:
    """The paths in a directory, for `stamp_of`. There are none if it cannot be read."""
    try:
        with os.scandir(directory) as entries:
            return [entry.path for entry in entries]
    except OSError:
        return []


def status_of(path: Path) -> tuple[int, int, int]:
    """A value that changes when the file is written or replaced."""
    status = path.stat()
    return status.st_mtime_ns, status.st_size, status.st_ino
