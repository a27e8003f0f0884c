"""The disk of the model store: locks, atomic publishing, free space, readable errors, and whether the disk is connected."""

from __future__ import annotations

import errno
import logging
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from filelock import FileLock, Timeout

from meshinfer.base.errors import BadInput, DeadlineExceeded, FileInUse, MeshinferError, NoRoom, Refused
from meshinfer.base.ids import ModelId, digest_hex
from meshinfer.base.units import format_bytes
from meshinfer.models.formats.filenames import MANIFEST
from meshinfer.prefix_cache.store import BlockStore, cache_directory
from meshinfer.system.file_names import escaped
from meshinfer.system.files import error_number, is_link, move, sync, write_atomically
from meshinfer.system.host import user_id

# ruff: noqa: PTH110 - the methods of `Path` raise if a disk does not respond

log = logging.getLogger(__name__)

_NOTE = "models-directory"
_HOME_NOTE = ".home"
"""Name of a file in the models directory that records the path of the agent's home.

It is written only if the directory is outside the home but on the same disk.
"""
_MOUNT_ROOTS = tuple(map(Path, ("/Volumes", "/media", "/run/media", "/mnt")))
"""Where systems mount external disks."""
_LOCK_POLL_SECONDS = 0.5
_NO_LOCKS = (errno.ENOLCK, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL)
_FULL = (errno.ENOSPC, errno.EDQUOT)
_GONE = (errno.EIO, errno.ENODEV, errno.ENXIO, errno.ENOTCONN, errno.ESTALE, errno.EHOSTDOWN)
_FORBIDDEN = (errno.EACCES, errno.EPERM, errno.EROFS)


def directory_name(model_id: ModelId) -> str:
    """`owner/name` → `owner--name`. Reversible, because no id contains two dashes in a row."""
    return escaped(model_id.replace("/", "--"))


def paths_like(directory: Path, pattern: str) -> list[Path]:
    """The paths below `directory` that match `pattern`, sorted; none if its disk does not respond."""
    try:
        return sorted(directory.glob(pattern))
    except OSError:
        return []


def publish_directory(source: Path, destination: Path, aside: Path | None = None) -> None:
    """Move a finished directory to its place atomically, so that it is complete or absent even after a power cut.

    If `aside` is given, the existing `destination` is moved there first, and moved back on failure.
    """
    for path in source.rglob("*"):
        sync(path)
    sync(source)
    if aside is not None:
        move(destination, aside)
    try:
        move(source, destination)
    except OSError:
        if aside is not None:
            move(aside, destination)
        raise
    sync(destination.parent)


def free_for_models(directory: Path) -> int:
    """The free bytes on the disk of `directory`. The prefix cache counts as free, because it is evicted for models."""
    with closing(_cache_on_disk_of(directory)) as cache:
        return shutil.disk_usage(directory).free + cache.size_bytes


def _cache_on_disk_of(directory: Path) -> BlockStore:
    """The agent's on-disk prefix cache if it shares a disk with `directory`; otherwise an empty store.

    The agent's home is located from `directory`, because the process that runs a pull does not receive the home's path.
    """
    for place in (directory, *directory.parents):
        with suppress(OSError, ValueError):
            note = place / _HOME_NOTE
            cache = cache_directory(Path(os.fsdecode(note.read_bytes())) if note.is_file() else place)
            if cache.stat().st_dev == directory.stat().st_dev:
                return BlockStore(cache)
    return BlockStore(None)


def require_free(directory: Path, need_bytes: int, what: str) -> None:
    """Check that the disk has `need_bytes` free. Evicts from the prefix cache if that makes enough room.

    Raises:
        NoRoom: it does not; the text has both numbers.
    """
    missing_bytes = need_bytes - shutil.disk_usage(directory).free
    if missing_bytes <= 0:
        return
    with closing(_cache_on_disk_of(directory)) as cache:
        if cache.size_bytes >= missing_bytes and cache.release(missing_bytes) >= missing_bytes:
            return
    if need_bytes > (free_bytes := shutil.disk_usage(directory).free):
        raise NoRoom(
            f"{what} needs {format_bytes(need_bytes)} on the disk of {directory}, which has {format_bytes(free_bytes)}",
            do="free some space, or store models on a larger disk: `meshinfer config set models_dir PATH`",
            reason="disk",
            summary=f"{what} needs {format_bytes(need_bytes)} of disk space, and {format_bytes(free_bytes)} are free",
        )


@contextmanager
def disk_errors(directory: Path, model_id: ModelId | None = None) -> Generator[None]:
    """Turn disk errors below `directory` into errors with advice for the user. Other errors pass unchanged.

    Raises:
        NoRoom: the disk is full. What was written is kept.
        BadInput: the directory is not writable.
        Refused: the disk was disconnected.
        FileInUse: a file stays open, perhaps in a runner of `model_id`.
    """
    try:
        yield
    except MeshinferError:
        raise
    except OSError as error:
        number = error_number(error)
        if number == errno.EBUSY:
            unload = f"`meshinfer unload {model_id}`, or " if model_id else ""
            in_use = FileInUse(
                f"{error.filename or directory} is in use", do=f"{unload}close the program that uses it; then try again"
            )
            in_use.model_id = model_id or ""
            raise in_use from error
        if number in _FULL:
            free_bytes = shutil.disk_usage(directory).free
            raise NoRoom(
                f"the disk of {directory} is full ({format_bytes(free_bytes)} free)",
                do="free some space and pull again to continue from here",
                reason="disk",
            ) from error
        if number in _FORBIDDEN:
            raise BadInput(
                f"cannot write in {directory}: {error}",
                do="fix its permissions, or `meshinfer config set models_dir PATH`",
            ) from error
        if number in _GONE:
            raise Refused(
                f"the disk of {directory} does not respond ({error.strerror})", do="connect it, and try again"
            ) from error
        raise


class ModelsDirectory:
    """Detects whether the models directory `root` is available. It may be on an external or a network disk.

    A disk that is not connected often leaves an empty directory, its mount point. Files written there would fill the
    system's disk, and be hidden when the disk returns. So the directory's path is recorded in `HOME/models-directory`
    at first use. From then on, finding no model store there means that the disk is missing.

    If `home` is None, the directory is never reported missing. Methods block.
    """

    def __init__(self, root: Path, home: Path | None) -> None:
        self.root, self._home = root, home
        self._was_missing = False

    def is_missing(self) -> bool:
        """Whether the directory's disk is disconnected or does not respond."""
        if self._home is None or (self.root.parent == self._home and not is_link(self.root)):
            return False
        try:
            with os.scandir(self.root) as entries:
                is_used = any(
                    each.name in (".locks", ".parts") or os.path.exists(Path(each, MANIFEST)) for each in entries
                )
        except FileNotFoundError:
            return self._is_noted() or not self._can_be_created()
        except OSError:
            return True
        if is_used:
            self._note()
        return not is_used and self._is_noted() and not os.path.ismount(self.root)

    def report_change(self) -> None:
        """Log if the disk was disconnected or reconnected since the last call."""
        is_missing = self.is_missing()
        if is_missing and not self._was_missing:
            log.warning("%s; its models are unavailable until the disk is connected", self._what())
        elif self._was_missing and not is_missing:
            log.info("the models' directory %s is back", self.root)
        self._was_missing = is_missing

    def require(self) -> None:
        """Check that the directory's disk is connected. Call this before writing.

        Raises:
            Refused: the disk is missing.
        """
        if self.is_missing():
            assert self._home is not None
            remedy = f"delete {self._home / _NOTE}" if self._is_noted() else "create the directory"
            raise Refused(self._what(), do=f"connect its disk; to begin an empty store in this place, {remedy}")

    def create(self) -> None:
        """Create the directory for its first use. Raises as `require`."""
        self.require()
        (self.root / ".locks").mkdir(parents=True, exist_ok=True)
        self.is_missing()  # called for its side effect: it records the directory in the home

    @contextmanager
    def lock(self, model_id: ModelId, watch: Callable[[str], None], wait_seconds: float) -> Generator[None]:
        """Keep other processes from changing a model. Raises DeadlineExceeded after `wait_seconds`."""
        self.create()
        path = self.root / ".locks" / f"{directory_name(model_id)}.lock"
        # thread_local=False: an async caller may acquire and release the lock in different worker threads.
        lock = FileLock(path, thread_local=False)
        deadline = time.monotonic() + wait_seconds
        while True:
            try:
                lock.acquire(timeout=max(0.0, min(_LOCK_POLL_SECONDS, deadline - time.monotonic())))
                break
            except Timeout:
                watch(f"waiting for another pull of {model_id}")
                if time.monotonic() >= deadline:
                    raise DeadlineExceeded(
                        f"another process has been changing {model_id} for {wait_seconds:.0f} s",
                        do="wait for it, or end it, and try again",
                    ) from None
            except (OSError, NotImplementedError) as error:
                name = f"meshinfer-{user_id()}-{digest_hex(os.fsencode(path.resolve()))}.lock"
                local = Path(tempfile.gettempdir(), name)
                number = error_number(error) if isinstance(error, OSError) else errno.ENOSYS
                if number not in _NO_LOCKS or lock.lock_file == str(local):
                    raise
                # The network disk does not support locks. A local lock at least excludes this machine's other pulls.
                lock = FileLock(local, thread_local=False)
        try:
            yield
        finally:
            lock.release()

    def _what(self) -> str:
        return f"the models' directory {self.root} is missing"

    def _can_be_created(self) -> bool:
        """Whether it is safe to create the models directory, because its path is clearly on a connected disk."""
        if is_link(self.root):
            return False
        root = self.root.resolve()
        if root.drive:  # on Windows, a disconnected disk has no drive letter
            return os.path.exists(root.anchor)
        if mounts := next((each for each in _MOUNT_ROOTS if root.is_relative_to(each)), None):
            return any(os.path.ismount(each) for each in root.parents if each.is_relative_to(mounts))
        return root.parent.is_dir() or root.is_relative_to(Path.home())

    def _is_noted(self) -> bool:
        assert self._home is not None
        try:
            return (self._home / _NOTE).read_bytes() == os.fsencode(self.root)
        except OSError:
            return False

    def _note(self) -> None:
        assert self._home is not None
        if not self._is_noted():
            with suppress(OSError):  # a full home disk must not make the models unavailable
                write_atomically(self._home / _NOTE, os.fsencode(self.root))
        note, home = self.root / _HOME_NOTE, os.fsencode(self._home.absolute())
        with suppress(OSError):
            is_beside = self.root.parent != self._home and self._home.stat().st_dev == self.root.stat().st_dev
            if is_beside and not (note.is_file() and Path(os.fsdecode(note.read_bytes())).is_dir()):
                # If several agent homes share the models directory, only the first home is recorded.
                write_atomically(note, home)
