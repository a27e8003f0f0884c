"""The keys that admit a peer: the mesh key, and for known members also those from before a removal."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from meshinfer.base.ids import NodeId
from meshinfer.transport.mesh_key import MeshKey


class Keyring:
    """Read by the transport and the router. `mesh.roster_keeper` changes it."""

    def __init__(self, current: MeshKey) -> None:
        self.current = current
        self.members: Collection[NodeId] = ()
        self.on_proof: Callable[[NodeId, MeshKey], None] = lambda _peer, _key: None
        """Called when a peer has proved a key, before its connection is used."""
        self.on_change: list[Callable[[], None]] = []
        self._earlier: tuple[MeshKey, ...] = ()

    def keys_for(self, peer: NodeId) -> tuple[MeshKey, ...]:
        """The current key first."""
        return (self.current, *self._earlier) if peer in self.members else (self.current,)

    def change(self, keys: Iterable[MeshKey]) -> None:
        """Replace all keys. The first is the current one."""
        before, (self.current, *earlier) = self.current, keys
        self._earlier = tuple(earlier)
        if self.current.mesh_id != before.mesh_id:
            for notify in self.on_change:
                notify()
