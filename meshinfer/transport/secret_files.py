"""Files for small secrets in an agent's home, which only their owner can read.

A secret is written to a temporary file that is private from the start (`system.privacy`), then moved into place
atomically (`system.files`), so another user can never open it and no reader sees half of it. Reading refuses a file
that others can read: its secret may be known, and a person has to decide what to do. On a disk without permissions,
such as exFAT, every file appears readable by others, so reading only logs a warning.
"""

from __future__ import annotations

import logging
from pathlib import Path

from meshinfer.base.errors import BadInput
from meshinfer.system.files import write_atomically
from meshinfer.system.privacy import exposure, has_permissions, hide_from_parsers

log = logging.getLogger(__name__)

OWNER_FILE, IDENTITY_FILE = "owner.key", "identity.key"

MAX_SECRET_BYTES = 4096
"""The size limit for a secret file. Keys and join codes take under 100 bytes, so a file above the limit is invalid."""


def read_secret(path: Path, max_bytes: int = MAX_SECRET_BYTES) -> bytes | None:
    """The content of `path`; None if the file does not exist.

    Raises:
        BadInput: the file can be read by others, cannot be read by this user, or is too large.
    """
    try:
        with path.open("rb") as file:
            exposed = exposure(path, file.fileno())
            if exposed and not has_permissions(path.parent):
                log.warning(
                    "%s is on a file system without permissions, such as exFAT, so other users can read it; to keep only "
                    "the models on that disk, use the default home and `meshinfer config set models_dir PATH`",
                    path,
                )
            elif exposed:
                with_source = f" and {IDENTITY_FILE}, from which it derives" * (path.name == OWNER_FILE)
                raise BadInput(
                    f"{path} can be read by others ({exposed.found})",
                    expected=exposed.expected,
                    do=f"run `{exposed.command}` if nobody else had access to this machine; else delete it"
                    f"{with_source}, and a new one is created",
                )
            # Hide the file from sandboxed document parsers, in case the user or an older release wrote it.
            hide_from_parsers(path)
            content = file.read(max_bytes + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise BadInput(
            f"{path} cannot be read: {error.strerror}", do="check its path and its owner, or choose another home"
        ) from error
    if len(content) > max_bytes:
        raise BadInput(f"{path} is larger than {max_bytes} bytes", expected="a key", do="delete it")
    return content


def write_secret(path: Path, content: bytes, *, replace: bool) -> bool:
    """Write `content` to `path` atomically. Creates a private directory if needed.

    Without `replace`, an existing file is kept and the result is False.

    Raises:
        BadInput: the directory cannot be written.
    """
    try:
        return write_atomically(path, content, replace=replace)
    except OSError as error:
        raise BadInput(
            f"{path} cannot be written: {error.strerror}",
            do="check the disk and the directory's owner, or name another with --home or MESHINFER_HOME",
        ) from error
