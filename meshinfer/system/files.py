"""Files: atomic writes, clones, locks, reads and writes at an offset, and the limit of open files.

In an atomic write, the content goes to a temporary file, is synced to disk and moved into place in one step. Then the directory is
synced, so that the name survives a power failure too. A crash leaves either the previous state or the new file.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import resource
import stat
import sys
import tempfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import platformdirs

OPEN_FILES = 10240
"""OPEN_MAX of macOS, the most that all its versions grant. It starts processes with 256, Linux with 1,024."""


def cache_directory() -> Path:
    """Where built files are kept: MESHINFER_CACHE, or the platform's cache directory."""
    named = os.environ.get("MESHINFER_CACHE")
    return Path(named) if named else platformdirs.user_cache_path("meshinfer", appauthor=False)


def raise_open_files_limit() -> None:
    """Raise the soft limit of this process and its later children. Each connection and each weight file counts towards it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # an administrator has lowered kern.maxfilesperproc
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


@contextmanager
def fixed_resource_limits() -> Generator[None]:
    """Ignore attempts of Python code to change this process's limits, such as those of a library while it is imported."""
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
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    try:
        yield
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def open_without_links(path: Path) -> int:
    """Open a file for reading and return its descriptor. Raises OSError, also if `path` is a symbolic link."""
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW)


def descriptor_path(descriptor: int) -> Path:
    """A path that opens the file of `descriptor`, even if that has no name."""
    return Path(f"/dev/fd/{descriptor}")


def redirect_descriptor(opened: Path, target: Path, *, besides: int) -> None:
    """Let the descriptor with which a library of this process reads `opened` read `target` instead. `besides` is our own.

    Raises:
        OSError: `opened` is not open, or `target` cannot be opened.
    """
    wanted = opened.stat()
    for descriptor in {int(path.name) for path in Path("/dev/fd").iterdir()} - {besides}:
        try:
            found = os.fstat(descriptor)
        except OSError:
            continue  # closed since it was listed
        if os.path.samestat(found, wanted):
            with target.open("rb") as file:
                os.dup2(file.fileno(), descriptor, inheritable=False)
            return
    raise OSError(f"{opened} is not open")


def read_into_at(descriptor: int, offset: int, buffer: memoryview) -> bool:
    """Fill `buffer` from `offset`. Returns False if the file ends too early."""
    done = 0
    while done < len(buffer) and (count := os.preadv(descriptor, [buffer[done:]], offset + done)):
        done += count
    return done == len(buffer)


def read_at(descriptor: int, offset: int, length: int) -> bytes:
    """Read `length` bytes from `offset`, or fewer if the file ends."""
    data = os.pread(descriptor, length, offset)
    while len(data) < length and (more := os.pread(descriptor, length - len(data), offset + len(data))):
        data += more
    return data


def write_at(descriptor: int, offset: int, data: memoryview) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(descriptor, data[done:], offset + done)


def write_atomically(path: Path, content: bytes, *, replace: bool = True) -> bool:
    """Write `content` to `path`, readable by this user only. Creates a missing directory (mode 0700). Blocks.

    Returns:
        False if `replace` is false and the file exists, which leaves it unchanged.

    Raises:
        OSError: the disk is full, or the directory is not writable. No temporary file is left.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    # mkstemp opens with O_EXCL and mode 0600, so another user cannot open a secret at any moment.
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        if replace:
            temporary.replace(path)
        # Unlike a rename, a hard link fails if the name exists: of two agents that start at once, one wins.
        elif not link(temporary, path):
            path.touch(mode=0o600, exist_ok=False)  # so does this, on a disk without links
            temporary.replace(path)
    except FileExistsError:
        return False
    finally:
        temporary.unlink(missing_ok=True)
    sync(path.parent)
    return True


def sync(path: Path) -> None:
    """Sync a file's bytes, or a directory's entries, to disk. Blocks."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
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


def clone(source: Path, target: Path) -> bool:
    """Create `target` as a copy-on-write clone of `source`. False unless both are on one APFS, Btrfs or XFS disk."""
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


def has_modes(directory: Path) -> bool:
    """Whether the disk of `directory` can keep a file from other users. exFAT and some network disks cannot."""
    try:
        with tempfile.NamedTemporaryFile(dir=directory, prefix=".modes.") as file:  # created with mode 0600
            return not Path(file.name).stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    except OSError:
        return True


def copy_range(source: Path, start: int, target: Path, to: int, length: int) -> None:
    """Copy `length` bytes from byte `start` of a file to byte `to` of another one, which exists. Blocks.

    Btrfs and XFS can let the two files share the data if both begin at the same place of a disk block.
    """
    with source.open("rb") as reading, target.open("r+b") as writing:
        reading.seek(start)
        writing.seek(to)
        head = min(-start % DISK_BLOCK_BYTES, length)
        writing.write(reading.read(head))
        writing.flush()
        done = head
        while done < length:
            copied = _copy_some(reading.fileno(), start + done, writing.fileno(), to + done, length - done)
            if not copied:
                raise EOFError(f"{source} ends at byte {start + done}")
            done += copied


def _copy_some(reading: int, start: int, writing: int, to: int, length: int) -> int:
    if hasattr(os, "copy_file_range"):
        try:
            return os.copy_file_range(reading, writing, min(length, _MOST_AT_ONCE), start, to)
        except OSError as error:
            if error.errno not in _CANNOT_COPY:
                raise
    return os.pwrite(writing, os.pread(reading, min(length, 2**24), start), to)


DISK_BLOCK_BYTES = 4096
_FICLONE = 0x40049409
_MOST_AT_ONCE = 2**30
_CANNOT_COPY = (errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM)
"""Between other disks, or on file systems or systems without it."""


def sizes_below(root: Path) -> Iterator[int]:
    """Sizes of all files below a directory in which others may move and delete files and directories meanwhile."""
    for directory, _, names in os.walk(root):  # unlike `rglob`, it skips a directory that vanishes
        for name in names:
            try:
                yield Path(directory, name).lstat().st_size
            except FileNotFoundError:
                continue


def status_of(path: Path) -> tuple[int, int, int]:
    """A value that changes when the file is written or replaced."""
    status = path.stat()
    return status.st_mtime_ns, status.st_size, status.st_ino
