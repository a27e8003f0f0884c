"""The mesh's `.local` name: its replicated record, and which nodes answer it. Pure.

An mDNS address record has no port. So the name is tied to one scheme and port, and only nodes that serve there answer
it. Clients have both in their URL, so neither changes when laptops come and go.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

from meshinfer.base.errors import BadInput
from meshinfer.topology.card import NodeCard
from meshinfer.wire.model_records import MESH_NAME, ModelRecord, ModelSettings

NAME_KEY = "name"
NO_NAME = ModelRecord(MESH_NAME, NAME_KEY)
"""The replicated record (a tombstone) that removes the mesh's `.local` name."""

_DOMAIN = ".local"
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_SCHEMES = ("http", "https")


@dataclass(frozen=True, slots=True)
class MeshName:
    """The mesh's `.local` host name, scheme and port. Several laptops answer it, so it survives the loss of one."""

    host: str
    """The mesh's host name in lower case, such as `team.local`."""
    scheme: str
    port: int

    @classmethod
    def of(cls, record: ModelRecord | None) -> MeshName | None:
        """Parse the mesh's name from its replicated record. None if the name was removed or is malformed."""
        if record is None or not _LABEL.fullmatch(record.label):
            return None
        scheme, port = map(record.settings.parameters.get, ("scheme", "port"))
        if scheme not in _SCHEMES or type(port) is not int or not 0 < port < 65536:
            return None
        return cls(record.label + _DOMAIN, str(scheme), port)

    @property
    def record(self) -> ModelRecord:
        settings = ModelSettings(parameters={"scheme": self.scheme, "port": self.port})
        return ModelRecord(MESH_NAME, NAME_KEY, settings=settings, label=self.host.removesuffix(_DOMAIN))

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.host}:{self.port}"

    def is_answered_by(self, card: NodeCard) -> bool:
        return (self.scheme, self.port) in endpoints([card])


def endpoints(cards: Iterable[NodeCard]) -> list[tuple[str, int]]:
    """The scheme and port of each node's HTTP API that other machines can reach, and so could serve a `.local` name."""
    found: list[tuple[str, int]] = []
    for card in cards:
        with suppress(ValueError):  # another node's URL may be malformed
            url = urlsplit(card.api_url)
            if url.scheme in _SCHEMES and url.port and not card.leaving:
                found.append((url.scheme, url.port))
    return found


def local_host(typed: str) -> str:
    """Turn `Team` or `team.local` into `team.local`.

    Raises:
        BadInput: it is not one label of a host name. nss-mdns resolves no name with further dots.
    """
    label = typed.strip().lower().removesuffix(".").removesuffix(_DOMAIN)
    if not typed.isascii() or not _LABEL.fullmatch(label):
        raise BadInput(
            f"{typed[:80]!r} cannot name the mesh",
            expected="1 to 63 letters a to z, digits and inner hyphens, such as `team` or `team.local`",
        )
    return label + _DOMAIN
