"""`meshinfer keys`: keys for people and programs that may use the mesh, but not administer it."""

from __future__ import annotations

import sys
import time
from typing import Annotated
from urllib.parse import quote

import typer

from meshinfer.base.errors import BadInput, Refused
from meshinfer.cli.agent_client import delete, get, post
from meshinfer.cli.agents.agent_lookup import agent_url, require_updated_agent
from meshinfer.cli.confirmation import YesOption, confirm
from meshinfer.cli.options import ApiKeyOption, ApiOption, App, HomeOption, JsonOption
from meshinfer.cli.output.access_texts import NAME_RISK, TUNNEL_RISK
from meshinfer.cli.output.mesh_texts import warn_of_late_removal
from meshinfer.cli.output.terminal import Table, err, out, print_json, printable, warn, with_home
from meshinfer.system.terminal import keeps_unicode

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

app = App(
    rich_markup_mode="markdown",
    no_args_is_help=True,
    help="Keys for clients. A key allows inference at every node, but no administration.",
)

_Name = Annotated[str, typer.Argument(metavar="NAME", help="Who or what uses the key, such as `phone`.")]


@app.command()
def add(
    name: _Name, home: HomeOption = None, api: ApiOption = None, api_key: ApiKeyOption = "", as_json: JsonOption = False
) -> None:
    """Make a key and print it. It is not shown again."""
    answer = post(agent_url(api, home), api_key, "/keys", {"name": name})
    if as_json:
        print_json({field: value for field, value in answer.items() if field != "qr"})
        return
    out.print(answer["key"], soft_wrap=True)
    if not answer["urls"]:
        err.print("It is not shown again.")
        warn(with_home(_how_to_open(), home))
        if not api_key:
            warn(with_home(TUNNEL_RISK, home))
        return
    err.print(printable(f"It is not shown again. It works at {', '.join(answer['urls'])}."), soft_wrap=True)
    if name_url := answer.get("name_url"):
        err.print(printable(f"It also works at {name_url}, which outlives any one laptop."), soft_wrap=True)
        warn(NAME_RISK)
    if err.is_terminal and keeps_unicode(err.file):
        import segno

        err.print("To chat on a phone, scan this:")
        segno.make_qr(answer["link"]).terminal(sys.stderr, compact=True)


def _how_to_open() -> str:
    """The advice for a mesh that other machines cannot reach."""
    from meshinfer.transport.addresses import client_hosts

    if not client_hosts("::"):
        remedy = "Connect this laptop to a network, and run `meshinfer open`."
    else:
        remedy = "`meshinfer open` opens this one to clients with keys."
    return f"Other machines cannot reach the API of any node yet. {remedy}"


@app.command("list")
def list_keys(
    home: HomeOption = None, api: ApiOption = None, api_key: ApiKeyOption = "", as_json: JsonOption = False
) -> None:
    """List the keys by name."""
    answer = get(agent_url(api, home), api_key, "/keys")
    if as_json:
        print_json(answer)
    elif answer["keys"]:
        table = Table("NAME", "CREATED")
        for key in answer["keys"]:
            table.add_row(printable(key["name"]), time.strftime("%Y-%m-%d %H:%M", time.localtime(key["created"])))
        out.print(table, crop=False)
    else:
        err.print(with_home("There are no keys. `meshinfer keys add NAME` makes one.", home), soft_wrap=True)


@app.command()
def remove(
    name: _Name,
    yes: YesOption = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Remove a key on all nodes, with its files, batches and stored responses. It asks first if there are any."""
    if "/" in name or not name.strip(". "):  # such a name would change the request's URL path
        raise BadInput(f"there is no key named {name!r}", do="`meshinfer keys list` shows the names")
    url, path = agent_url(api, home), f"/keys/{quote(name, safe='')}"
    if not yes:
        require_updated_agent(url, api_key, "also delete files and batches")
    try:
        answer = delete(url, api_key, f"{path}?delete_data={str(yes).lower()}")
    except Refused as error:
        if error.reason != "has_data":
            raise
        confirm(error.what, f"{error.what[0].upper()}{error.what[1:]}. Remove it anyway?")
        answer = delete(url, api_key, f"{path}?delete_data=true")
    if as_json:
        print_json(answer)
        return
    err.print(printable(f"Removed the key {answer['name']}."), soft_wrap=True)
    if away := [
        name for name in answer["unreached"] if all(name != each["name"] for each in answer.get("other_releases", ()))
    ]:
        warn(f"It still works at {', '.join(away)}, until that is in contact with the mesh again.")
    warn_of_late_removal(answer.get("other_releases", ()), "that key")
