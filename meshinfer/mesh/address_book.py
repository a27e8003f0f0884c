"""The address book: a file in the home directory with the addresses at which other nodes were last reached.

A restarted node dials them to find its mesh again. They are only hints, since the handshake verifies the peer's
identity. A file that is lost, outdated or corrupt costs a few failed dials.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypedDict

from meshinfer.base.ids import NodeId
from meshinfer.mesh.addresses import is_node_id, worth_dialling
from meshinfer.system.files import read_state, write_atomically

log = logging.getLogger(__name__)

FILE_NAME = "address-book.json"
MAX_NODES = 256
ADDRESSES_PER_NODE = 8
MAX_FILE_BYTES = 1024 * 1024
"""Maximum size of the address book file. A larger file is treated as corrupt.

A full book, of 256 nodes with 8 IPv6 addresses each, takes only 110 KB.
"""


class AddressBook:
    """Maps node ids to addresses, with the most recently connected node first."""

    def __init__(self, path: Path) -> None:
        """Load the file at `path` if it is readable. Blocks briefly on disk I/O."""
        self._path = path
        self._entries: dict[NodeId, tuple[str, ...]] = _read(path)
        self._saved = dict(self._entries)

    def entries(self) -> dict[NodeId, tuple[str, ...]]:
        return dict(self._entries)

    def remember(self, node: NodeId, addresses: Iterable[str]) -> None:
        """Record the announced addresses of a node that has just connected."""
        kept = worth_dialling(addresses, ADDRESSES_PER_NODE)
        if kept:
            rest = {other: known for other, known in self._entries.items() if other != node}
            self._entries = dict(list({node: kept, **rest}.items())[:MAX_NODES])

    def forget(self, node: NodeId) -> None:
        self._entries = {other: known for other, known in self._entries.items() if other != node}

    @property
    def is_saved(self) -> bool:
        return self._entries == self._saved

    def save(self) -> None:
        """Write the file if the entries changed. Blocks on disk I/O. A failed write only logs a warning."""
        entries = self._entries
        if entries == self._saved:
            return
        text = json.dumps(
            {"nodes": [{"node_id": node, "addresses": known} for node, known in entries.items()]}, indent=1
        )
        try:
            write_atomically(self._path, text.encode())
        except OSError as error:
            log.warning("cannot write the address book %s: %s", self._path, error)
        self._saved = dict(entries)


class _StoredBook(TypedDict):
    nodes: list[Any]
    """The address book's raw entries. Each is validated separately, so an invalid one does not discard the rest."""


def _read(path: Path) -> dict[NodeId, tuple[str, ...]]:
    def warn(error: object) -> None:
        log.warning("the address book %s cannot be read (%s); starting a new one", path, error)

    with suppress(OSError):
        if path.stat().st_size > MAX_FILE_BYTES:
            warn("it is too large")
            return {}
    stored = read_state(path, _StoredBook, on_damage=warn)
    entries: dict[NodeId, tuple[str, ...]] = {}
    for entry in stored["nodes"][:MAX_NODES] if stored else ():
        if not isinstance(entry, dict):
            continue
        node, addresses = entry.get("node_id"), entry.get("addresses")
        if isinstance(node, str) and is_node_id(node) and isinstance(addresses, list):
            kept = worth_dialling((address for address in addresses if isinstance(address, str)), ADDRESSES_PER_NODE)
            if kept:
                entries[NodeId(node)] = kept
    return entries
