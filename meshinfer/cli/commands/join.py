"""`meshinfer join` and `meshinfer invite`: store and print an invitation to a mesh."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer
from rich.text import Text

from meshinfer.base.display import printable, with_masked_login
from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.cli.agents.invitations import own_addresses, print_invitation, warn_of_removal, warn_of_wsl_nat
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.options import HomeOption, JsonOption, home_or_default, peer_addresses
from meshinfer.cli.output.terminal import err, print_json, with_home
from meshinfer.transport.home_lock import agent_runs, api_of

if TYPE_CHECKING:
    from meshinfer.api.admin.schemas import InvitationAnswer

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_SECONDS_PER_ADDRESS = 3.0
"""Time added to the timeout of `join` per address in the invitation, because the agent dials them in turn."""


def join(
    code: Annotated[
        list[str],
        typer.Argument(
            metavar="CODE",
            help="The code that `meshinfer up` or `meshinfer invite` shows on another laptop, with or without its addresses.",
        ),
    ],
    home: HomeOption = None,
) -> None:
    """Join a mesh. Needed once on each laptop. An idle agent in the background moves to that mesh at once."""
    from meshinfer.cli.agents.background import is_busy, restart_agent, runs_in_background
    from meshinfer.transport import mesh_key

    place = home_or_default(home).absolute()
    before = None
    with suppress(BadInput):  # ignore a damaged join code file, which is overwritten below
        before = mesh_key.remembered_code(place)
    joined = mesh_key.join(place, " ".join(code))
    assert joined.code is not None
    warn_of_wsl_nat()
    if before and before != joined.code:
        _say_what_stays(place, home)
        _keep_way_back(place, home, before.reveal())
    if (url := api_of(place)) and _agents_invitation(place).get("join_code") == joined.code.reveal():
        err.print("Stored. The running agent is already in this mesh.")
        _report_others(url, home, joined.addresses)
        return
    overriding = _overriding_mesh(place)
    moves = runs_in_background(place) and not overriding
    if moves and not is_busy(place):
        err.print("Stored. Restarting the agent in the background, so that it joins this mesh.")
        _report_others(restart_agent(place), home, joined.addresses)
        return
    err.print(with_home("Stored. From now on `meshinfer up` and `meshinfer run` join this mesh.", home), soft_wrap=True)
    if overriding:
        warning = f"The agent uses another mesh as long as {overriding} is set."
    elif agent_runs(place) and before != joined.code:
        until = "`meshinfer restart`, because it is serving requests" if moves else "it is restarted"
        warning = f"The running agent stays in its mesh until {until}."
    else:
        return
    err.print(with_home(warning, home), style="yellow", soft_wrap=True)


def _say_what_stays(place: Path, home: Path | None) -> None:
    from meshinfer.base.units import format_bytes
    from meshinfer.cli.agents.agent_lookup import store_of
    from meshinfer.models.hidden_copies import HIDDEN_DIRECTORY, copies_for_mesh
    from meshinfer.node.records.files import last_mesh_id, read_records, was_received
    from meshinfer.system.files import sizes_below
    from meshinfer.wire.model_records import OWN

    shared = [each for each in read_records(place) if each.kind == OWN and each.model_id and last_mesh_id(place)]
    if names := printable(", ".join(sorted(each.key for each in shared if not was_received(place, each)))):
        text = (
            f"If this is another mesh, your own models become private to this laptop ({names}). "
            "`meshinfer cp --share NAME NAME` shares one with the mesh."
        )
        err.print(Text(with_home(text, home)), style="yellow", soft_wrap=True)
    if names := printable(", ".join(sorted(each.key for each in shared if was_received(place, each)))):
        text = f"If this is another mesh, other laptops' own models are hidden until this one returns ({names})."
        err.print(Text(text), style="yellow", soft_wrap=True)
    if (copies := copies_for_mesh(store := store_of(home))) and last_mesh_id(place):
        text = (
            f"If this is another mesh, it gets none of the weights that this laptop has copied for the last one "
            f"({format_bytes(sum(size for each in copies for size in sizes_below(each)))}). They wait in "
            f"{store.root / HIDDEN_DIRECTORY}; delete that folder if the laptop will not return."
        )
        err.print(Text(text), style="yellow", soft_wrap=True)


def _keep_way_back(place: Path, home: Path | None, code: str) -> None:
    """Keep the last mesh's code if the home has stored data. Without it, a lone laptop could never read that."""
    from meshinfer.agent import other_meshes
    from meshinfer.jobs.database import DIRECTORIES, CopyDatabase
    from meshinfer.transport.mesh_key import key_of
    from meshinfer.transport.secret_files import write_secret

    if any(CopyDatabase(place / each).path.exists() for each in DIRECTORIES):
        write_secret(
            path := place / other_meshes.DIRECTORY / key_of(code).mesh_id / "join-code",
            f"{code}\n".encode(),
            replace=True,
        )
        text = (
            "If this is another mesh, it gets none of this laptop's files, batches and responses. They stay hidden here "
            f"until they expire. To get them, join the last mesh again, with the code in {path}. `meshinfer leave --wipe` deletes them."
        )
        err.print(Text(with_home(text, home)), style="yellow", soft_wrap=True)


def _agents_invitation(home: Path) -> InvitationAnswer | dict[str, str]:
    """The running agent's response to `POST /invitation`. Empty if no agent runs or the request fails."""
    from meshinfer.cli.agent_client import post
    from meshinfer.cli.agents.background import api_key_of

    if url := api_of(home):
        with suppress(MeshinferError):
            return post(url, api_key_of(home), "/invitation", {})
    return {}


def _report_others(url: str, home: Path | None, addresses: Sequence[str]) -> None:
    from meshinfer.cli.agents.background import DISCOVERY_SECONDS, api_key_of, await_others
    from meshinfer.transport.invitation import UNANSWERED_ADVICE

    seconds = DISCOVERY_SECONDS + _SECONDS_PER_ADDRESS * len(addresses)
    if others := await_others(url, api_key_of(home_or_default(home)), seconds):
        text = f"Joined {', '.join(others)}."
    elif addresses:
        text = f"No laptop of this mesh answers at {', '.join(addresses)} yet; the agent keeps trying. {UNANSWERED_ADVICE}."
    else:
        text = "No other laptop of this mesh answers yet. If one runs, `meshinfer doctor` looks for the cause."
    err.print(Text(with_home(text, home)), soft_wrap=True)


def _overriding_mesh(home: Path) -> str:
    """The setting or variable that overrides the stored join code, or ""."""
    from meshinfer.cli.agents.background import environment_of
    from meshinfer.transport.mesh_key import JOIN_CODE_VARIABLE

    settings = settings_of(home)
    given = {
        "the setting open_mesh": settings.open_mesh,
        "the setting mesh_key_file": settings.mesh_key_file,
        JOIN_CODE_VARIABLE: environment_of(home).get(JOIN_CODE_VARIABLE),
    }
    return next((name for name, value in given.items() if value), "")


def invite(
    home: HomeOption = None,
    as_json: JsonOption = False,
    address: Annotated[
        list[str] | None,
        typer.Option(
            "--address",
            metavar="HOST[:PORT]",
            help="Use this instead of the laptop's own addresses, such as a host name or a forwarded port. Can be repeated.",
        ),
    ] = None,
) -> None:
    """Print this mesh's join code and the commands for other laptops, with this laptop's addresses."""
    from meshinfer.transport import mesh_key
    from meshinfer.transport.addresses import port_of
    from meshinfer.transport.invitation import format_invitation

    place = home_or_default(home)
    stored = mesh_key.remembered_code(place)
    # Fall back to querying the agent, because a join code from the environment or a key file is not stored.
    code = stored.reveal() if stored else _agents_invitation(place).get("join_code")
    if code is None:
        raise Refused(
            f"{place} belongs to no mesh yet", do="`meshinfer up` creates one, `meshinfer join CODE` joins one"
        )
    if stored and os.environ.get(mesh_key.JOIN_CODE_VARIABLE):
        warning = f"{mesh_key.JOIN_CODE_VARIABLE} is set, so `meshinfer up` uses that code instead of this one."
        err.print(with_home(warning, home), style="yellow", soft_wrap=True)
    own = own_addresses(place)
    addresses = [_with_port(each, port_of(own)) for each in peer_addresses(address)] if address else own
    if as_json:
        more = {"invitation": format_invitation(code, addresses), "addresses": addresses} if addresses else {}
        print_json({"join_code": code, **more})
    else:
        print_invitation(code, addresses)
        if not agent_runs(place):
            then = "others can join" if addresses else "this line also has its addresses"
            err.print(
                with_home(f"No agent runs here. After `meshinfer up`, {then}.", home), style="dim", soft_wrap=True
            )
    warn_of_removal(place)
    warn_of_wsl_nat()


def _with_port(text: str, port: int) -> str:
    from meshinfer.transport.addresses import format_address
    from meshinfer.transport.invitation import read_address

    # Take only the host from a URL: the web page and the API use a different port from the mesh.
    with suppress(ValueError):
        text = urlsplit(text).hostname or text
    if address := read_address(text) or read_address(format_address(text.strip("[]"), port)):
        return address
    expected = "HOST or HOST:PORT" if port else "HOST:PORT, because no agent has run here yet"
    raise BadInput(f"--address {with_masked_login(text)[:120]!r} is not an address", expected=expected)
