"""Says what an update of this laptop means for the other laptops of its mesh."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.background import api_key_of
from meshinfer.system.kit.contents import release_of
from meshinfer.transport.home_lock import api_of
from meshinfer.transport.mesh_key import stored_roster
from meshinfer.wire.codec import PROTOCOL_VERSION


@dataclass(frozen=True, slots=True)
class OtherLaptop:
    name: str
    protocol: int
    version: str = ""
    """Its release, if it is present."""


def other_laptops(home: Path) -> list[OtherLaptop] | None:
    """The other members of the mesh. None if there are some, but no agent runs that could name them."""
    with suppress(MeshinferError):
        if url := api_of(home):
            key = api_key_of(home)
            members, nodes, own = (
                get(url, key, "/members"),
                get(url, key, "/topology")["nodes"],
                get(url, key, "/node_id"),
            )
            protocols = {each["node_id"]: each.get("protocol", 0) for each in members["other_releases"]}
            return [
                OtherLaptop(
                    each["name"],
                    protocols.get(node, PROTOCOL_VERSION),
                    nodes.get(node, {}).get("version", "").partition("+")[0],
                )
                for each in members["members"]
                if (node := each["node_id"]) != own
            ]
    roster = stored_roster(home)
    return None if roster and len({each.machine_id for each in roster.members}) > 1 else []


def effects(others: Sequence[OtherLaptop] | None, protocol: int) -> list[str]:
    """What the others notice when this laptop takes a release with `protocol`."""
    if others is None:
        text = "The protocol changes, so this laptop will work only with laptops that have been updated too."
        return [text] * (protocol != PROTOCOL_VERSION)
    lines = list[str]()
    if names := _names([each for each in others if each.protocol == protocol != PROTOCOL_VERSION]):
        lines.append(f"This laptop will work with {names} again.")
    if names := _names([each for each in others if each.protocol == PROTOCOL_VERSION]):
        present = _names([each for each in others if each.protocol == PROTOCOL_VERSION and each.version])
        fate = f"move to {present}, or pause" if present else "pause"
        lines.append(f"The agent restarts once the mesh is idle. Models with layers here {fate}.")
        if protocol != PROTOCOL_VERSION:
            lines.append(
                f"The protocol changes. This laptop and {names} then count each other as away until their update, and "
                "models that need both sides stop. Both sides may compute an unfinished batch, so collect those first."
            )
    return lines


def left_behind(others: Sequence[OtherLaptop] | None, version: str, protocol: int) -> str:
    """The names of the laptops that are known to need this release too."""

    def is_behind(laptop: OtherLaptop) -> bool:
        return laptop.protocol < protocol or (bool(laptop.version) and release_of(laptop.version) < release_of(version))

    return _names([*filter(is_behind, others or ())])


def _names(laptops: Sequence[OtherLaptop]) -> str:
    return ", ".join(sorted(each.name for each in laptops))
