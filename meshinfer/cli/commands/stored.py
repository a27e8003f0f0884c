"""`meshinfer stored`: shows and deletes everything that a user has stored."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from meshinfer.base.units import format_bytes
from meshinfer.cli.confirmation import YesOption
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    App,
    HomeOption,
    JsonOption,
    home_or_default,
    refuse_options_before_command,
)
from meshinfer.cli.output.terminal import Table, err, out, print_json, printable, with_home
from meshinfer.cli.stored_data import doubts_in, remove_stored, stored_data
from meshinfer.jobs.holdings import KINDS, StoredKind

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

app = App(rich_markup_mode="markdown")

_MEANINGS = {
    "files": "uploaded files",
    "batches": "batches with their results",
    "responses": "stored responses",
    "inputs": "batches' inputs on this laptop, unencrypted",
    "hidden": "on this laptop, from another mesh",
    "cache": "everybody's prefix cache",
}


@app.callback(invoke_without_command=True)
def stored(
    context: typer.Context,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Show or delete what you have stored: responses, files, batches, their inputs and the prefix cache."""
    from meshinfer.cli.conversation.autostart import provide_agent

    if context.invoked_subcommand is not None:
        refuse_options_before_command(context)
        return
    found = stored_data(provide_agent(api, home, api_key), api_key, home_or_default(home))
    if as_json:
        print_json(found)
        return
    table = Table("KIND", "COUNT", "SIZE", "EXPIRES", "WHAT", right=("COUNT", "SIZE"))
    for kind in KINDS:
        if (each := found["kinds"].get(kind)) and (each["count"] or kind != "hidden"):
            days = dict.fromkeys(_day(each[name]) for name in ("first_expiry", "last_expiry") if each[name])
            count = "" if kind == "cache" else f"{each['count']:,}"
            table.add_row(kind, count, format_bytes(each["size_bytes"]), " to ".join(days), _MEANINGS[kind])
    out.print(table, crop=False)
    note = "`meshinfer stored rm KIND` deletes one kind, and `--all` deletes all."
    if "cache" not in found["kinds"]:
        note += " Only a laptop's owner can show and clear the prefix cache."
    err.print(with_home(printable(note + doubts_in(found)), home), soft_wrap=True)


@app.command("rm")
def remove(
    kinds: Annotated[list[str] | None, typer.Argument(metavar="KIND", help=f"Any of {', '.join(KINDS)}.")] = None,
    is_all: Annotated[bool, typer.Option("--all", help="All kinds.")] = False,
    yes: YesOption = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Delete your data of some kinds on all laptops. Running batches and responses are stopped. It asks first."""
    from meshinfer.cli.conversation.autostart import provide_agent

    if bool(kinds) == is_all or not set(kinds or ()).issubset(KINDS):
        raise typer.BadParameter(f"name either --all or any of {', '.join(KINDS)}", param_hint="KIND")
    chosen: list[StoredKind] = [kind for kind in KINDS if is_all or kind in (kinds or ())]
    remove_stored(provide_agent(api, home, api_key), api_key, home_or_default(home), chosen, yes=yes)


def _day(moment: int) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(moment))
