"""Who may list, read and delete a file, a batch or a response. Pure.

Each belongs to the client's key that sent it, or else to the laptop whose owner did. `RequestHeader` records that.

    the data belongs to    a client's key has   the owner of this laptop has
    ─────────────────────  ───────────────────  ────────────────────────────
    that key               OWN                  PROGRESS
    another key            NONE                 PROGRESS
    this laptop            NONE                 OWN
    another laptop         NONE                 BY_ID
    an unknown laptop      NONE                 LISTED

`BY_ID` lets a sender whose laptop is lost get the results at another one. So an id is a secret. Logs, events, sessions
and tombstones have only digests of it, and a caller below `LISTED` sees only its handle (`base.ids.handle_of`).
"""

from __future__ import annotations

from dataclasses import replace
from enum import IntEnum

from meshinfer.wire.detached import JournalVersion, RequestHeader


class DataRights(IntEnum):
    """What a caller may do with stored data. Each level includes the lower ones."""

    NONE = 0
    PROGRESS = 1
    """The caller may stop a running request, and see its size, its progress and a digest of its secret id."""
    BY_ID = 2
    """The caller may read, use and delete a file, batch or response, if it knows the id."""
    LISTED = 3
    """The caller may see the id of a file, batch or response in lists."""
    OWN = 4
    """The caller owns the data, so a bulk deletion of everything that the caller has sent includes it."""


def rights_of(header: RequestHeader, client_key_id: str, *, was_sent_here: bool) -> DataRights:
    """The rights of a client's key, or of this laptop's owner if `client_key_id` is empty."""
    if client_key_id:
        return DataRights.OWN if client_key_id == header.client_key_id else DataRights.NONE
    if header.client_key_id:
        return DataRights.PROGRESS
    if was_sent_here:
        return DataRights.OWN
    return DataRights.BY_ID if header.laptop_id else DataRights.LISTED


def with_known_laptop(header: RequestHeader, version: JournalVersion) -> RequestHeader:
    """Add the sending laptop to a header from release 0.9.0 or earlier. In epoch 1, that is the request's origin."""
    is_known = version.epoch == 1 and not (header.client_key_id or header.laptop_id)
    return replace(header, laptop_id=version.origin) if is_known else header
