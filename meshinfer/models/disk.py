"""File operations of the model store: durable and atomic publishing, disk space, readable errors."""

from __future__ import annotations

import errno
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from meshinfer.base.errors import BadInput, MeshinferError, NoRoom, Refused
from meshinfer.base.ids import ModelId
from meshinfer.base.units import format_bytes
from meshinfer.system.files import sync

_FULL = (errno.ENOSPC, errno.EDQUOT)
_GONE = (errno.EIO, errno.ENODEV, errno.ENXIO, errno.ENOTCONN, errno.ESTALE, errno.EHOSTDOWN)
_FORBIDDEN = (errno.EACCES, errno.EPERM, errno.EROFS)


def directory_name(model_id: ModelId) -> str:
    """`owner/name` → `owner--name`. Reversible, because no id contains two dashes in a row."""
    return model_id.replace("/", "--")


def paths_like(directory: Path, pattern: str) -> list[Path]:
    """The paths below `directory` that match `pattern`, sorted; none if its disk does not respond."""
    try:
        return sorted(directory.glob(pattern))
    except OSError:
        return []


def publish_directory(source: Path, destination: Path, aside: Path | None = None) -> None:
    """Move a finished directory to its place atomically, so that it is complete or absent even after a power cut.

    With `aside`, the directory that is in that place is moved there.
    """
    for path in source.rglob("*"):
        sync(path)
    sync(source)
    if aside is not None:
        destination.rename(aside)
    source.rename(destination)
    sync(destination.parent)


def require_free(directory: Path, need_bytes: int, what: str) -> None:
    """Check that the disk has `need_bytes` free.

    Raises:
        NoRoom: it does not; the text has both numbers.
    """
    free_bytes = shutil.disk_usage(directory).free
    if need_bytes > free_bytes:
        raise NoRoom(
            f"{what} needs {format_bytes(need_bytes)} on the disk of {directory}, which has {format_bytes(free_bytes)}",
            do="free some space, or store models on a larger disk: `meshinfer config set models_dir PATH`",
        )


@contextmanager
def disk_errors(directory: Path) -> Generator[None]:
    """Turn disk errors below `directory` into errors with advice for the user. Other errors pass unchanged.

    Raises:
        NoRoom: the disk is full. What was written is kept.
        BadInput: the directory is not writable.
        Refused: the disk was disconnected.
    """
    try:
        yield
    except MeshinferError:
        raise
    except OSError as error:
        if error.errno in _FULL:
            free_bytes = shutil.disk_usage(directory).free
            raise NoRoom(
                f"the disk of {directory} is full ({format_bytes(free_bytes)} free)",
                do="free some space and pull again to continue from here",
            ) from error
        if error.errno in _FORBIDDEN:
            raise BadInput(
                f"cannot write in {directory}: {error}",
                do="fix its permissions, or `meshinfer config set models_dir PATH`",
            ) from error
        if error.errno in _GONE:
            raise Refused(
                f"the disk of {directory} does not answer ({error.strerror})", do="connect it, and try again"
            ) from error
        raise
