"""The keys that admit a peer: the mesh key, and for known members also those from before a removal."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

import trio

from meshinfer.base.errors import Refused
from meshinfer.base.ids import NodeId
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.wire.roster import ROSTER

CATCH_UP_SECONDS = 8.0
"""A stale member may have to derive many keys. Raising it keeps a stalled one connected for longer."""


class Keyring:
    """Read by the transport and the router. `mesh.roster_keeper` changes it."""

    def __init__(self, current: MeshKey) -> None:
        self.current = current
        self.members: Collection[NodeId] = ()
        self.removed: Collection[NodeId] = ()
        """No key admits them."""
        self.stale: dict[NodeId, trio.Event] = {}
        """Members that were admitted by an earlier key. Each event is set when its member has caught up."""
        self.on_rejection: Callable[[NodeId], None] = lambda _peer: None
        """Called when a peer says that this node was removed."""
        self.on_spent_identity: Callable[[], None] = lambda: None
        """Called instead if this node has the peer's current key: it has joined again, with its removed identity."""
        self.on_proof: Callable[[NodeId, MeshKey], None] = lambda _peer, _key: None
        """Called when a peer has proved a key, before its connection is used."""
        self.on_change: list[Callable[[], None]] = []
        self._earlier: tuple[MeshKey, ...] = ()

    def keys_for(self, peer: NodeId) -> tuple[MeshKey, ...]:
        """The current key first."""
        return (self.current, *self._earlier) if peer in self.members else (self.current,)

    def admits(self, peer: NodeId, key: MeshKey) -> bool:
        return peer not in self.removed and any(each.mesh_id == key.mesh_id for each in self.keys_for(peer))

    def rejected(self, peer: NodeId, *, has_current_key: bool) -> None:
        """Call this when `peer` says that this node was removed."""
        if has_current_key:
            self.on_spent_identity()
        else:
            self.on_rejection(peer)

    async def admit_call(self, peer: NodeId, method: str) -> None:
        """Wait while `peer` is stale: it may still be connected to a removed node, and pass the reply on. Raises Refused."""
        if method != ROSTER and (caught_up := self.stale.get(peer)) is not None:
            with trio.move_on_after(CATCH_UP_SECONDS):
                await caught_up.wait()
            if peer in self.stale:
                raise Refused("the caller does not have the current mesh key")

    def change(self, keys: Iterable[MeshKey]) -> None:
        """Replace all keys. The first is the current one."""
        before, (self.current, *earlier) = self.current, keys
        self._earlier = tuple(earlier)
        if self.current.mesh_id != before.mesh_id:
            for notify in self.on_change:
                notify()
