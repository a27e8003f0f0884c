"""The keys with which a peer may authenticate.

Any peer may use the current mesh key. Known members may also use earlier keys, which were replaced when a node was
removed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

import trio

from meshinfer.base.errors import Refused
from meshinfer.base.ids import NodeId
from meshinfer.transport.mesh_key import MeshKey
from meshinfer.wire.roster import ROSTER

CATCH_UP_SECONDS = 8.0
"""Time allowed for a member with an outdated mesh key to catch up, which may mean deriving many keys.

Raising it keeps a stalled member connected for longer.
"""


class Keyring:
    """The mesh keys and members that the transport and router admit. `mesh.roster_keeper` updates them."""

    def __init__(self, current: MeshKey) -> None:
        self.current = current
        self.members: Collection[NodeId] = ()
        self.removed: Collection[NodeId] = ()
        """Nodes that were removed from the mesh. They are refused even if they know the current mesh key."""
        self.stale: dict[NodeId, trio.Event] = {}
        """The members that authenticated with an outdated key, each with an event that is set once it has the current key."""
        self.on_rejection: Callable[[NodeId], None] = lambda _peer: None
        """Called when a peer says that this node was removed."""
        self.on_spent_identity: Callable[[], None] = lambda: None
        """Called instead of `on_rejection` if this node has the current mesh key, but its node id was removed."""
        self.on_proof: Callable[[NodeId, MeshKey], None] = lambda _peer, _key: None
        """Called when a peer has proved that it knows a mesh key, before its connection is used."""
        self.on_other_protocol: Callable[[NodeId, int], None] = lambda _peer, _version: None
        """Called when the handshake refuses a peer because of its protocol version."""
        self.on_change: list[Callable[[], None]] = []
        self._earlier: tuple[MeshKey, ...] = ()

    @property
    def mesh_ids(self) -> tuple[str, ...]:
        """The public mesh ids that derive from the current mesh key and from the keys that it replaced."""
        return tuple(key.mesh_id for key in (self.current, *self._earlier))

    def keys_for(self, peer: NodeId) -> tuple[MeshKey, ...]:
        """The keys that `peer` may use: the current key, followed by the earlier ones if it is a known member."""
        return (self.current, *self._earlier) if peer in self.members else (self.current,)

    def admits(self, peer: NodeId, key: MeshKey) -> bool:
        return peer not in self.removed and any(each.mesh_id == key.mesh_id for each in self.keys_for(peer))

    def rejected(self, peer: NodeId, *, has_current_key: bool) -> None:
        """Handle `peer`'s report that this node was removed from the mesh, by running the matching callback."""
        if has_current_key:
            self.on_spent_identity()
        else:
            self.on_rejection(peer)

    async def admit_call(self, peer: NodeId, method: str) -> None:
        """Delay a call until `peer` has the current mesh key, or raise Refused on timeout.

        The delay is needed because a peer with an outdated key may still be connected to a removed node, and could pass
        the reply on to it.
        """
        if method != ROSTER and (caught_up := self.stale.get(peer)) is not None:
            with trio.move_on_after(CATCH_UP_SECONDS):
                await caught_up.wait()
            if peer in self.stale:
                raise Refused("the caller does not have the current mesh key")

    def change(self, keys: Iterable[MeshKey]) -> None:
        """Replace all mesh keys. The first of `keys` becomes the current key, and the others are the earlier ones."""
        before, (self.current, *earlier) = self.current, keys
        self._earlier = tuple(earlier)
        if self.current.mesh_id != before.mesh_id:
            for notify in self.on_change:
                notify()
