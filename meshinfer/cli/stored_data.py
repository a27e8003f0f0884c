"""Asks for what a user has stored, and deletes it, for `meshinfer stored` and `meshinfer batch rm --all`."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any

from meshinfer.base.units import format_bytes, format_list
from meshinfer.cli.agent_client import delete, get
from meshinfer.cli.confirmation import confirm
from meshinfer.cli.output.terminal import err, printable
from meshinfer.jobs.holdings import KINDS, StoredKind, holding_of, in_words
from meshinfer.jobs.local_inputs import delete_inputs, local_inputs


def stored_data(url: str, api_key: str, home: Path) -> dict[str, Any]:
    """The answer of `GET /stored`, with the inputs of this command's home, which need not be the agent's."""
    found = get(url, api_key, "/stored")
    agents, own = found["kinds"].get("inputs"), holding_of(local_inputs(home))
    found["kinds"]["inputs"], found["has_other_inputs"] = own, bool(agents and agents["count"] and agents != own)
    return found


def doubts_in(found: dict[str, Any]) -> str:
    """Sentences about the places that may have more, after a space. Empty if there are none."""
    away = format_list(found["away"])
    text = f" {away} could not be asked, and may have data of yours. Repeat this when all can be." if away else ""
    return (
        text + found["has_other_inputs"] * " The agent's home has inputs of batches too. Repeat this with its --home."
    )


def remove_stored(url: str, api_key: str, home: Path, kinds: Collection[StoredKind] = KINDS, *, yes: bool) -> None:
    """Delete these kinds of the caller's data after a confirmation, and say what is deleted and what may be left."""
    found = stored_data(url, api_key, home)
    holdings, doubts = found["kinds"], doubts_in(found)
    held: list[StoredKind] = [kind for kind in KINDS if kind in kinds and holdings.get(kind, {}).get("count")]
    words = in_words({kind: holdings[kind]["count"] for kind in held if kind != "cache"})
    what = [f"your {words}"] if words else []
    if "cache" in held:
        what.append(f"everybody's prefix cache of {format_bytes(holdings['cache']['size_bytes'])}")
    if what and not yes:
        names = format_list(each.name for each in local_inputs(home) if each.name) if "inputs" in held else ""
        text = ", and ".join(what) + (f". The results of {names} can then not be collected" if names else "")
        confirm(f"this deletes {text}", f"This deletes {text}. Go on?")
    # A cache that is empty on the present laptops may still be in their memory, or on an absent one.
    if asked := [
        kind for kind in kinds if kind != "inputs" and (kind in held or (kind == "cache" and kind in holdings))
    ]:
        delete(url, api_key, f"/stored?kinds={','.join(asked)}")
    if "inputs" in held:
        delete_inputs(home)
    if "hidden" in held:
        doubts += " The other mesh's laptops may keep copies of the hidden ones until they expire."
    if "cache" in kinds and "cache" not in holdings:
        doubts += " Only a laptop's owner can clear the prefix cache."
    is_empty = not (doubts or any(each["count"] for each in holdings.values())) and "cache" in holdings
    nothing = "You have stored nothing." if is_empty else "Found nothing to delete."
    err.print(printable((f"Deleted {', and '.join(what)}." if what else nothing) + doubts), soft_wrap=True)
