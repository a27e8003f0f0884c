"""The identity of a home's owner. It outlives the node id, which changes when a removed laptop joins again.

It derives from the home's first node identity, so a backup from before this file existed restores it too.
"""

from __future__ import annotations

import hashlib
import logging
import os
from pathlib import Path
from typing import NamedTuple

from meshinfer.base.errors import BadInput
from meshinfer.transport.secret_files import IDENTITY_FILE, OWNER_FILE, read_secret, write_secret

log = logging.getLogger(__name__)


class OwnerIdentity(NamedTuple):
    laptop_id: str
    """The home's first node id."""
    secret: str


def provide_owner(home: Path, node_id: str, *, must_save: bool = False) -> OwnerIdentity:
    """Load the owner's identity, or create it. Blocks. Raises BadInput if the file is damaged or others can read it.

    Without `must_save`, a full disk is no error: the next start derives the same identity.
    """
    if (content := read_secret(path := home / OWNER_FILE)) is None:
        secret = hashlib.sha256(b"meshinfer owner\0" + (read_secret(home / IDENTITY_FILE) or os.urandom(32)))
        content = f"{node_id} {secret.hexdigest()}\n".encode()
        try:
            write_secret(path, content, replace=False)
        except BadInput as error:
            if must_save:
                raise
            log.warning("%s; the next start tries again", error.what)
    match content.decode("ascii", "replace").split():
        case [laptop_id, digits] if len(digits) == 64:
            return OwnerIdentity(laptop_id, digits)
        case _:
            raise BadInput(
                f"{path} is damaged",
                do="restore it from a backup, or delete it: stored files, batches and responses may then need their ids",
            )
