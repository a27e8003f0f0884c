"""The address at which `meshinfer share` serves its files. The page shows it too."""

from __future__ import annotations

from meshinfer.transport.mesh_key import JoinCode, MeshKey

SHARE_PORT = 8000
"""Easy to type on the other laptop."""


def share_path(code: JoinCode) -> str:
    """A path that only holders of the join code know. Takes 0.1 s.

    The code itself cannot be the path, because the connection is not encrypted.
    """
    return f"/{MeshKey.from_join_code(code).mac(b'share path')[:5].hex()}"


def install_command(address: str) -> str:
    return f"curl -fsS {address} | sh"
