"""`meshinfer leave` and `meshinfer restart`: stop this node's agent and wait for it to exit."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.base.units import format_list
from meshinfer.cli.agent_client import answer_of, explained_errors, get, http_client
from meshinfer.cli.confirmation import YesOption, confirm
from meshinfer.cli.options import ApiKeyOption, HomeOption, home_or_default
from meshinfer.cli.output.mesh_texts import warn_of_models
from meshinfer.cli.output.terminal import err
from meshinfer.jobs.local_inputs import delete_inputs, local_inputs
from meshinfer.transport.home_lock import agent_runs, api_of, one_agent

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_PREVIEW_SECONDS = 5.0


def leave(
    home: HomeOption = None,
    api_key: ApiKeyOption = "",
    wipe: Annotated[
        bool,
        typer.Option(
            "--wipe",
            help="Then delete this laptop's prefix cache, log, files, batches and responses, whoever sent them.",
        ),
    ] = False,
    yes: YesOption = False,
) -> None:
    """End this node's agent, after its layers have moved to other nodes and its clients' responses have finished.

    The same as Ctrl-C in the terminal of `meshinfer up`. If the agent is already leaving, this command only waits for
    it. To end it at once, press Ctrl-C there a second time.
    """
    from meshinfer.cli.agents.background import end_agent

    place = home_or_default(home)
    if wipe and not yes:
        _confirm_wipe(place, api_key)
    if url := api_of(place):
        # Ignore errors here, because an agent that hangs or is already leaving must still be stopped.
        with suppress(MeshinferError), explained_errors(url), http_client(url, api_key) as client:
            if len(answer_of(client.get("/topology", timeout=_PREVIEW_SECONDS), url)["nodes"]) > 1:
                warn_of_models(answer_of(client.get("/pause", timeout=_PREVIEW_SECONDS), url), "this laptop")
    if not wipe or agent_runs(place):
        end_agent(place)
        err.print("Left.")
    if wipe:
        _wipe(place)


def _confirm_wipe(place: Path, api_key: str) -> None:
    """Ask before a wipe, unless it would delete only the cache."""
    from meshinfer.jobs.database import DIRECTORIES, CopyDatabase

    losses, only_here = list[str](), None
    if url := api_of(place):
        with suppress(MeshinferError):
            only_here = get(url, api_key, "/stored")["only_here"]["summary"]
    if any(CopyDatabase(place / each).path.exists() for each in DIRECTORIES):
        losses.append("this laptop's copies of everybody's files, batches and responses, also of other meshes")
    if names := format_list(each.name for each in local_inputs(place) if each.name):
        losses.append(f"what `meshinfer batch collect` needs for {names}")
    if only_here:
        losses.append(f"the only present copy of {only_here}")
    if losses:
        what = "; ".join(losses) + (". Other laptops may have no copy" if only_here is None else "")
        confirm(f"--wipe deletes {what}", f"This deletes {what}. Go on?")


def _wipe(place: Path) -> None:
    from meshinfer.cli.agents.home_cache import clear_in_home
    from meshinfer.jobs.database import DIRECTORIES, CopyDatabase
    from meshinfer.node.logs.log_file import delete_log
    from meshinfer.topology.cache_rules import ALL_MODELS

    if not place.is_dir():
        raise Refused(f"{place} is no agent's home", do="name the home with --home")
    with one_agent(place):  # an agent that started meanwhile would write its copies again
        for each in DIRECTORIES:
            CopyDatabase(place / each).erase()
        delete_inputs(place)
        delete_log(place)
        clear_in_home(place, ALL_MODELS, on_mesh=False)
    err.print(
        "Deleted this laptop's prefix cache, log, files, batches and responses. Its models, settings and chats stay."
    )


def restart(home: HomeOption = None) -> None:
    """Restart the background agent or the service, so that changed settings apply. Starts one if none runs."""
    from meshinfer.cli.agents.background import restart_agent, runs_in_background, service_of

    place = home_or_default(home).absolute()
    if agent_runs(place) and not runs_in_background(place) and not service_of(place):
        raise Refused(
            "this agent belongs to a terminal, with its own options",
            do="press Ctrl-C in that terminal and run `meshinfer up` again",
        )
    err.print(f"The agent runs in the background, at {restart_agent(place)}.", soft_wrap=True)
