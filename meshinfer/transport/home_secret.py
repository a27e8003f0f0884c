"""A random secret in the agent's home. Without an API key, it authenticates the owner and signs browser cookies."""

from __future__ import annotations

import logging
import secrets
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import BadInput
from meshinfer.transport.home_lock import home_at
from meshinfer.transport.secret_files import read_secret, write_secret

log = logging.getLogger(__name__)

_FILE = "cookie-secret"
_BYTES = 32


def provide_secret(home: Path) -> str:
    """Load the cookie secret. A missing, damaged or exposed one is replaced, which only signs browsers out."""
    if stored := _stored(home):
        return stored
    secret = secrets.token_bytes(_BYTES)
    try:
        write_secret(home / _FILE, secret, replace=True)
    except BadInput as error:
        log.warning("`meshinfer page` will not work, and browsers must sign in again after a restart: %s", error.what)
    return secret.hex()


def secret_for(url: str) -> str:
    """The owner's secret for the local agent at `url`. Empty for any other server, which must not learn it."""
    with suppress(BadInput):
        return _stored(home) if (home := home_at(url)) else ""
    return ""


def _stored(home: Path) -> str:
    with suppress(BadInput):
        if len(stored := read_secret(home / _FILE) or b"") == _BYTES:
            return stored.hex()
    return ""
