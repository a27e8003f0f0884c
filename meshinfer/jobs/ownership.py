"""Who may list, read and delete a file, a batch or a response, and whose secrets unlock it.

Each belongs to the client's key or the local account that sent it, or else to the laptop whose owner did.

    the data belongs to            a client's key has   a local account has   this laptop's owner has
    ─────────────────────────────  ───────────────────  ────────────────────  ───────────────────────
    that key or account            OWN                  OWN                   -
    another key                    NONE                 NONE                  PROGRESS
    another account of this laptop NONE                 NONE                  PROGRESS
    an account of another laptop   NONE                 BY_ID                 BY_ID
    this laptop                    NONE                 NONE                  OWN
    another laptop                 NONE                 NONE                  BY_ID
    an unknown laptop              NONE                 NONE                  LISTED

Callers whose account is unknown share one key id, so they have only `BY_ID` in place of `OWN`.

`BY_ID` lets a sender whose laptop is lost get the results at another one. So an id is a secret. Logs, events, sessions,
tombstones and disks have only digests of it, and a caller below `LISTED` sees only its handle (`base.ids.handle_of`).
"""

from __future__ import annotations

import hashlib
import os
from dataclasses import replace
from enum import IntEnum
from functools import lru_cache

from meshinfer.base.change_signal import ChangeSignal
from meshinfer.base.cipher import Cipher
from meshinfer.base.ids import SessionId
from meshinfer.transport.owner_identity import OwnerIdentity
from meshinfer.wire.detached import RequestHeader

ANONYMOUS = "anonymous"
"""The key id of all guests that a proxy forwards without a key. That of a local account starts with it."""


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


@lru_cache(maxsize=256)
def account_id(laptop_id: str, name: str, is_container: bool) -> str:
    """The key id of a local account that is not the owner. The same uid on another laptop is another person."""
    digest = hashlib.sha256(f"{laptop_id} {name} {is_container}".encode(errors="replace")).hexdigest()
    return f"{ANONYMOUS}-{digest[:16]}"


def is_unidentified(client_key_id: str, laptop_id: str) -> bool:
    """Whether several people may have this key id, because the laptop cannot tell their accounts."""
    return client_key_id in (ANONYMOUS, account_id(laptop_id, "", False), account_id(laptop_id, "", True))


def rights_of(header: RequestHeader, client_key_id: str, laptop_id: str) -> DataRights:
    """The rights of a caller at the laptop `laptop_id`. Its owner has an empty `client_key_id`."""
    sender, is_here = header.client_key_id, header.laptop_id == laptop_id
    if client_key_id and client_key_id == sender:
        return DataRights.BY_ID if is_unidentified(sender, laptop_id) else DataRights.OWN
    if _is_account(sender) and not is_here and (not client_key_id or _is_account(client_key_id)):
        return DataRights.BY_ID
    if client_key_id or sender:
        return DataRights.NONE if client_key_id else DataRights.PROGRESS
    return DataRights.OWN if is_here else DataRights.BY_ID if header.laptop_id else DataRights.LISTED


def _is_account(client_key_id: str) -> bool:
    return client_key_id.startswith(f"{ANONYMOUS}-")


class OwnerKeys:
    """The secrets that open a header's *locks*, which are encrypted copies of its id.

    This laptop's secret is in its home. A client's key is on no disk, so it is known only once the client has called.
    """

    def __init__(self, owner: OwnerIdentity | None = None) -> None:
        self.laptop_id, secret = owner or ("this laptop", os.urandom(32).hex())
        self._own, self._clients = _cipher_of(secret), dict[str, Cipher]()
        self.changes = ChangeSignal()

    def learn(self, client_key_id: str, key: str) -> None:
        if client_key_id not in self._clients:
            self._clients[client_key_id] = _cipher_of(key)
            self.changes.notify()

    def received(self, header: RequestHeader) -> RequestHeader:
        """The header of a request that this laptop has received."""
        lock = bytes(self._own.encrypt(header.request_id.encode()))
        return self.with_key_lock(replace(header, laptop_id=self.laptop_id, laptop_lock=lock))

    def with_key_lock(self, header: RequestHeader) -> RequestHeader:
        if header.key_lock or (cipher := self._clients.get(header.client_key_id)) is None:
            return header
        return replace(header, key_lock=bytes(cipher.encrypt(header.request_id.encode())))

    def unlocked(self, header: RequestHeader) -> SessionId | None:
        """The id of a sealed header, if a known secret opens one of its locks."""
        client = self._clients.get(header.client_key_id)
        found = self._own.decrypt(header.laptop_lock) or (client and client.decrypt(header.key_lock))
        return SessionId(bytes(found).decode()) if found else None


def _cipher_of(secret: str) -> Cipher:
    # The prefix matters: every laptop's disk has the plain SHA-256 of each client's key.
    return Cipher(hashlib.sha256(b"meshinfer lock\0" + secret.encode()).digest())
