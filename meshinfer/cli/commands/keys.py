"""`meshinfer keys`: keys for people and programs that may use the mesh, but not administer it."""

from __future__ import annotations

import math
import sys
import time
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Annotated, Any
from urllib.parse import quote

import typer

from meshinfer.base.errors import BadInput, Forbidden, Refused
from meshinfer.base.units import parse_time_limit
from meshinfer.cli.agent_client import delete, get, post, put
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
_Expires = Annotated[
    str | None,
    typer.Option(metavar="WHEN", help="When the key expires: 30d, 12h, its last day such as 2027-06-30, now or never."),
]


@app.command()
def add(
    name: _Name,
    expires: _Expires = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Make a key and print it. It is not shown again."""
    body = {"name": name, **_lifetime(expires)}
    answer = post(agent_url(api, home), api_key, "/keys", body)
    if as_json:
        print_json({field: value for field, value in answer.items() if field != "qr"})
        return
    out.print(answer["key"], soft_wrap=True)
    if answer.get("expires"):
        err.print(f"It expires at {_time(answer['expires'])}.")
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
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    by_month: Annotated[bool, typer.Option("--by-month", help="Divide the usage by month, not by model.")] = False,
) -> None:
    """List the keys, with their requests and tokens on all laptops. With a client's key, only that one."""
    url = agent_url(api, home)
    try:
        answer = get(url, api_key, "/keys")
    except Forbidden:
        answer = {"keys": [get(url, api_key, "/usage")]}
    if as_json:
        print_json(answer)
        return
    if callers := [*answer["keys"], *answer.get("others", ())]:
        table = Table("NAME", "CREATED", "EXPIRES", "LAST USED", "REQUESTS", "TOKENS IN", "TOKENS OUT")
        for each in callers:
            created = _time(each["created"])[:10] if "created" in each else ""
            expires = "expired" if each.get("is_expired") else _time(each["expires"]) if "expires" in each else ""
            table.add_row(printable(each["name"]), created, expires, *_usage(each))
            for part, tally in each["months" if by_month else "models"].items():
                table.add_row(printable(f"  {part}"), "", "", *_usage(tally))
        out.print(table, crop=False)
    if not answer["keys"]:
        err.print(with_home("There are no keys. `meshinfer keys add NAME` makes one.", home), soft_wrap=True)


def _usage(tally: dict[str, Any]) -> tuple[str, ...]:
    is_unknown = tally["last_used"] is None and not tally.get("is_fully_counted", True)
    counts = (f"{tally[each]:,}" for each in ("requests", "prompt_tokens", "generated_tokens"))
    return "unknown" if is_unknown else _time(tally["last_used"]), *counts


def _time(moment: int | None) -> str:
    return "never" if moment is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(moment))


@app.command()
def renew(
    name: _Name,
    expires: _Expires = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Renew a key for as long as last time, or set when it expires. Its secret and its data stay."""
    path, body = _path_of(name), _lifetime(expires)
    answer = put(agent_url(api, home), api_key, path, body)
    if as_json:
        print_json(answer)
        return
    at = answer["expires"]
    when = "has expired" if answer["is_expired"] else f"expires at {_time(at)}" if at else "never expires"
    err.print(printable(f"The key {answer['name']} {when}."), soft_wrap=True)
    if away := answer["unreached"]:
        warn(f"The earlier expiry holds at {', '.join(away)}, until that is in contact with the mesh again.")


def _lifetime(expires: str | None) -> dict[str, float | None]:
    """The field of a request for the option `--expires`."""
    if expires is None:
        return {}
    with suppress(BadInput):
        seconds = 0.0 if expires == "now" else parse_time_limit(expires)
        if not (seconds and expires.strip()[-1].isdigit()):  # few would mean seconds by a bare 30
            return {"expires_in": seconds if math.isfinite(seconds) else None}
    with suppress(ValueError, OverflowError, OSError):
        end = datetime.fromisoformat(expires) + timedelta(days=":" not in expires)
        if (seconds := end.timestamp() - time.time()) > 0:
            return {"expires_in": seconds}
    raise BadInput(
        f"--expires {expires[:64]!r} is not a duration or a future date",
        expected="such as 30d, 12h, 2027-06-30, now or never",
    )


def _path_of(name: str) -> str:
    if "/" in name or not name.strip(". "):  # such a name would change the request's URL path
        raise BadInput(f"there is no key named {name!r}", do="`meshinfer keys list` shows the names")
    return f"/keys/{quote(name, safe='')}"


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
    path, url = _path_of(name), agent_url(api, home)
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
