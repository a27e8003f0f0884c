"""The calls that `meshinfer report --trial` needs from other nodes (`agent.trial_calls`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from meshinfer.base.bounds import sized
from meshinfer.base.wire_ids import WireInstanceId

VERSIONS, DROP_STAGE = "versions", "drop-stage"


@dataclass(frozen=True, slots=True)
class SoftwareVersions:
    """What a node's machine has installed."""

    system: Annotated[str, sized(0, 512)]
    drivers: Annotated[str, sized(0, 2048)]
    engines: Annotated[str, sized(0, 1024)]


@dataclass(frozen=True, slots=True)
class DropRequest:
    """Asks a node to kill its runners of an instance, and to take no layers until the others have replaced them."""

    instance_id: WireInstanceId


@dataclass(frozen=True, slots=True)
class DropReply:
    has_moved: bool
    """Whether the instance has become ready without the node."""
