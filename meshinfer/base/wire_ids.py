"""The ids of `base.ids` with a maximum length, for fields of messages.

They are separate from `base.ids` so that modules which only need the ids do not import msgspec.
"""

from __future__ import annotations

from typing import Annotated

from meshinfer.base.bounds import sized
from meshinfer.base.ids import InstanceId, ModelId, NodeId, PlacementId, SessionId

WireNodeId = Annotated[NodeId, sized(1, 128)]
"""A node id in a message. It has 52 characters for an Ed25519 key, and 94 for libp2p's longest hash."""
WireModelId = Annotated[ModelId, sized(1, 193)]
"""A model id in a message. The limit fits an owner and a name of 96 characters each, plus the slash."""
OptionalModelId = Annotated[str, sized(0, 193)]
"""A model's id, or empty."""
WireInstanceId = Annotated[InstanceId, sized(1, 64)]
WirePlacementId = Annotated[PlacementId, sized(1, 64)]
WireSessionId = Annotated[SessionId, sized(1, 64)]
EngineName = Annotated[str, sized(1, 32)]
