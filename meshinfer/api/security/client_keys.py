"""Client keys, which allow generating, embedding and listing models on every node, but no administration.

The mesh's registry (`wire.model_records`) stores only the SHA-256 hash of each key. A key has 192 random bits, so the
hash needs no salt. `access` lists the routes that a client key may use.

An expired key is refused like a removed one, with its cookies and tokens, but it keeps its data and can be renewed.
Each node judges that by its own clock. Only a removal also stops the key's running requests.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio
from starlette.requests import Request

from meshinfer.api.errors import NotAllowed
from meshinfer.base.errors import Forbidden, QueueFull
from meshinfer.jobs.ownership import ANONYMOUS
from meshinfer.node.records.registry import ModelRegistry
from meshinfer.wire.model_records import CLIENT_KEY, KEY_EXPIRY, ModelRecord
from meshinfer.wire.record_facts import CountedKey, KeyExpiry

KEY_PREFIX = "mi-"
"""The prefix of every client key. It distinguishes them from the dummy keys that apps send to a keyless server."""
ID_DIGITS = 16
RESERVED_NAMES = _OWNERS, _OTHER_ACCOUNTS, _REMOVED_KEYS = "(owners)", "(other accounts)", "(removed keys)"
"""The names under which usage without a valid key is listed."""


@dataclass(frozen=True, slots=True)
class ClientKey:
    key_id: str
    """The first digits of the key's hash. Each id has its own prefix cache, stored responses and share of the queue."""
    name: str
    """The key's label. Empty if the key was removed."""
    at_ms: int = 0

    @classmethod
    def of(cls, record: ModelRecord) -> ClientKey:
        return cls(record.key[:ID_DIGITS], record.label, record.at_ms)


def expiry_of(registry: ModelRegistry, key_hash: str) -> KeyExpiry:
    """When a key expires. If its record is unreadable, it has expired."""
    return registry.facts(KEY_EXPIRY, key_hash, KeyExpiry) or KeyExpiry(
        0 if registry.find(KEY_EXPIRY, key_hash) else None
    )


def new_key(name: str) -> tuple[str, ModelRecord]:
    """Generate a client key, and return it with the registry record that authorises it."""
    key = KEY_PREFIX + secrets.token_hex(24)
    return key, ModelRecord(CLIENT_KEY, hash_of(key), label=name, facts=CountedKey())


def hash_of(key: str) -> str:
    return hashlib.sha256(key.encode(errors="replace")).hexdigest()


def valid_keys(records: Iterable[ModelRecord]) -> list[ModelRecord]:
    """The keys that were not removed, the oldest first."""
    return sorted((each for each in records if each.kind == CLIENT_KEY and each.label), key=lambda each: each.at_ms)


def key_by_id(registry: ModelRegistry, key_id: str) -> ModelRecord | None:
    """The record of the key with this id, also if it has expired or was removed."""
    return next((it for it in registry.records if it.kind == CLIENT_KEY and it.key[:ID_DIGITS] == key_id), None)


def key_removed() -> NotAllowed:
    return NotAllowed("this key was removed", do="ask the mesh's owner for a new one", reason="key_removed")


def refusal_of(registry: ModelRegistry, key: ModelRecord) -> NotAllowed | None:
    """Why a key that the mesh has issued is not accepted now, or None if it is."""
    if not key.label:
        return key_removed()
    if expiry_of(registry, key.key).has_passed(time.time()):
        do = "ask the mesh's owner to renew it; its stored data is kept"
        return NotAllowed("this key has expired", do=do, reason="key_expired")
    return None


@asynccontextmanager
async def until_removal(registry: ModelRegistry, key_id: str) -> AsyncGenerator[None]:
    """Cancel the block if the key with this id is removed, and raise its refusal in an exception group."""
    if (key := key_by_id(registry, key_id) if key_id else None) is None:
        yield
        return

    async def watch() -> None:
        while (registry.find(CLIENT_KEY, key.key) or key).label:
            await registry.changes.wait()
        raise key_removed()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        yield
        nursery.cancel_scope.cancel()


def hash_by_id(registry: ModelRegistry, key_id: str) -> str:
    """The full hash of the key with this id. Empty unless that key is accepted now."""
    key = key_by_id(registry, key_id)
    return key.key if key and not refusal_of(registry, key) else ""


def caller_name(registry: ModelRegistry, key_id: str) -> str:
    """Whose requests have this key id, for lists and metrics."""
    if not key_id or key_id.startswith(ANONYMOUS):
        return _OTHER_ACCOUNTS if key_id else _OWNERS
    return (key.label if (key := key_by_id(registry, key_id)) else "") or _REMOVED_KEYS


def client_key_id(request: Request) -> str:
    """Return the id of the client key that authorised the request, or an empty string for the owner."""
    return request.scope.get("state", {}).get("client_key_id", ANONYMOUS)


def needs_owner(action: str, key_id: str) -> Forbidden:
    if key_id.startswith(ANONYMOUS):
        return Forbidden(
            f"only the account that runs meshinfer may {action}, and this request is not known to come from it",
            do="in that account, use the `meshinfer` command, or `meshinfer page` to sign a browser in; "
            "a proxy or container needs the key of `meshinfer config set api_key`",
        )
    return Forbidden(f"a client's key may not {action}", do="ask the owner of the mesh, or use the node's own API key")


def require_share(held: int, wanted: int, free: int) -> None:
    """Check that a client key would hold at most half of the queue slots that other callers are not using.

    A key's first request is always allowed.

    Raises:
        QueueFull: the key would exceed its share.
    """
    if held and held + wanted > free - wanted:
        raise QueueFull(f"this key has {held} requests in flight, which is its share", do="try again in a moment")
