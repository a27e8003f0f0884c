"""`meshinfer pause`, `resume` and `remove`: stop a laptop serving layers, temporarily or permanently."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated
from urllib.parse import quote

import typer

from meshinfer.base.errors import BadInput, MeshinferError, NotFound
from meshinfer.base.units import format_wait
from meshinfer.cli.agent_client import NoAgent, delete, get, given, request_and_wait
from meshinfer.cli.agents.agent_lookup import agent_url
from meshinfer.cli.confirmation import YesOption, ask, confirm
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, JsonOption, duration
from meshinfer.cli.output.mesh_texts import warn_of_late_removal, warn_of_models
from meshinfer.cli.output.terminal import err, print_json, printable, warn, with_home
from meshinfer.system.terminal import is_terminal

_MOVING = "moving layers to other nodes, finishing responses …"


def pause(
    seconds: Annotated[
        float | None,
        typer.Argument(metavar="DURATION", parser=duration, help="Such as 30m or 2h. Without it: until `resume`."),
    ] = None,
    yes: YesOption = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Free this laptop's memory and processor. Its layers move to other nodes, and it can still use the mesh."""
    if seconds == 0:
        raise BadInput("a pause of 0 s", do="name a duration such as 30m, or none")
    url = agent_url(api, home)
    before = get(url, api_key, "/pause")
    if not before["paused"] and warn_of_models(before, "this laptop") and not yes and is_terminal(sys.stdin):
        ask("Pause anyway?")
    with err.status(_MOVING):
        answer = request_and_wait(url, api_key, "PUT", "/pause", given(seconds=seconds))
    if as_json:
        print_json(answer)
    else:
        end = f"for {format_wait(seconds)}, or until" if seconds else "until"
        _say(f"Paused {end} `meshinfer resume`. This laptop can still ask the mesh.", home)


def resume(
    home: HomeOption = None, api: ApiOption = None, api_key: ApiKeyOption = "", as_json: JsonOption = False
) -> None:
    """End a pause, so that this laptop takes layers again."""
    answer = delete(agent_url(api, home), api_key, "/pause")
    if as_json:
        print_json(answer)
    else:
        err.print("This laptop takes layers again.")


def remove(
    node: Annotated[str, typer.Argument(metavar="NODE", help="The laptop's name, or the end of its id.")],
    now: Annotated[bool, typer.Option("--now", help="Do not wait for it to hand its layers and files over.")] = False,
    yes: YesOption = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Remove a laptop from the mesh, even a lost one, and change the join code. The others update automatically."""
    if not node.strip("./ "):
        raise BadInput(f"{node!r} names no laptop", do="`meshinfer status` lists them")
    try:
        url = agent_url(api, home)
        preview = get(url, api_key, f"/members/{quote(node, safe='')}")
    except (NoAgent, NotFound) as error:  # in other tools `remove` deletes a model, so mention `rm`
        advice = filter(None, (error.do, "To delete a model, use `meshinfer rm MODEL`"))
        raise MeshinferError(error.what, do=". ".join(advice), **error.facts) from None
    warn_of_models(preview, preview["name"])
    if not yes:
        warn_of_late_removal(preview.get("other_releases", ()), preview["name"])
        confirm(
            f"removing {preview['name']} changes the join code", f"Remove {preview['name']} and change the join code?"
        )
    with err.status(_MOVING if preview["is_present"] and not now else "changing the key …"):
        answer = request_and_wait(url, api_key, "DELETE", f"/members/{preview['node_id']}{'?now=true' * now}")
    if as_json:
        print_json(answer)
        return
    _say(f"Removed {answer['name']}. The old code admits no new laptop; `meshinfer invite` shows the new one.", home)
    if away := [
        name for name in answer["away"] if all(name != each["name"] for each in answer.get("other_releases", ()))
    ]:
        _say(f"Away, and updated on return: {', '.join(away)}.", home)
    warn_of_late_removal(answer.get("other_releases", ()), answer["name"])
    if (only_copies := answer["only_copies"]) is None:
        _say(f"{answer['name']} keeps its copies of stored data. Any that only it has are not in the mesh.", home)
    elif only_copies:
        warn(f"No other laptop took {only_copies} files, batches or responses. They stay only on {answer['name']}.")
    if answer["need_code"]:
        warn(f"Run `meshinfer join CODE` on {', '.join(answer['need_code'])}, with the new code.")


def _say(text: str, home: Path | None) -> None:
    err.print(printable(with_home(text, home)), soft_wrap=True)
