"""`meshinfer config`: shows and changes the settings in an agent's home directory."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from meshinfer.base.decoding import decode_text
from meshinfer.base.errors import BadInput
from meshinfer.base.pasted import bare_value
from meshinfer.cli.agent_client import is_this_machine
from meshinfer.cli.agents.pins import models_to_pin
from meshinfer.cli.configuration.settings import (
    SECRETS,
    descriptions,
    field_named,
    format_value,
    has_unit,
    kinds,
    memory_shortage,
    parse_value,
    shown_name,
)
from meshinfer.cli.configuration.settings_file import (
    FILE_NAME,
    VARIABLES,
    Chosen,
    chosen_values,
    forget,
    settings_of,
    store,
    written_text,
)
from meshinfer.cli.options import App, HomeOption, JsonOption, home_or_default
from meshinfer.cli.output.access_texts import TUNNEL_RISK
from meshinfer.cli.output.terminal import Table, err, out, print_json, printable, with_home
from meshinfer.config import SPECS, Settings, default_home
from meshinfer.system.terminal import is_terminal
from meshinfer.transport.home_lock import agent_runs

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

app = App(rich_markup_mode="markdown")

_HIDDEN = "********"
EVERYDAY_SETTINGS = (
    "name",
    "memory",
    "models_dir",
    "context",
    "keep_alive",
    "api_host",
    "api_port",
    "api_key",
    "peers",
)


def _setting_names(incomplete: str) -> list[str]:
    return [name for name in map(shown_name, kinds()) if name.startswith(incomplete)]


_Name = Annotated[
    str,
    typer.Argument(metavar="NAME", autocompletion=_setting_names, help="A name that `meshinfer config list` shows."),
]


@app.callback(invoke_without_command=True)
def config(context: typer.Context, home: HomeOption = None, as_json: JsonOption = False) -> None:
    """Show and change the settings that every start of the agent uses.

    Options of `meshinfer up` override environment variables, which override the settings file.
    """
    if context.invoked_subcommand is not None:
        return
    if out.is_terminal and not as_json:  # the whole list would scroll the common settings off the screen
        _print_settings(_place(context, home), is_brief=True)
    else:
        list_settings(context, home, as_json)


@app.command("list")
def list_settings(context: typer.Context, home: HomeOption = None, as_json: JsonOption = False) -> None:
    """Show every setting with its value, its source and its description, the changed and common ones first."""
    place = _place(context, home)
    if as_json:
        chosen, about = chosen_values(place), descriptions()
        print_json({shown_name(field): _facts(field, chosen, about) for field in kinds()})
    else:
        _print_settings(place, is_brief=False)


def _print_settings(place: Path, *, is_brief: bool) -> None:
    chosen, about = chosen_values(place), descriptions()
    common = dict.fromkeys([*(field for field in kinds() if field in chosen), *map(field_named, EVERYDAY_SETTINGS)])
    advanced = [field for field in kinds() if field not in common]

    def table_of(title: str, fields: Iterable[str]) -> Table:
        table = Table(title, "Value", "Source", "Description", folds={"Description"})
        for field in fields:
            value, source = _effective(field, chosen)
            summary = about.get(field, "").replace("`", "").partition(". ")[0].rstrip(".")
            style = "bold" if field in chosen else ""
            shown = printable(_explained(place, field, value)) or "-"
            table.add_row(shown_name(field), shown, source, Text(summary, "dim"), style=style)
        return table

    out.print(table_of("Setting", common), "", crop=False)
    if is_brief:
        out.print(with_home(f"`meshinfer config list` adds {len(advanced)} advanced settings.", place))
    else:
        out.print(table_of("Advanced setting", advanced), crop=False)
    hint = f"File: {place / FILE_NAME}\nTo change a setting: `meshinfer config set NAME VALUE`"
    err.print(with_home(hint, place), style="dim", soft_wrap=True)


@app.command()
def get(context: typer.Context, name: _Name, home: HomeOption = None, as_json: JsonOption = False) -> None:
    """Print the value of one setting. Secrets are not printed."""
    place = _place(context, home)
    field, chosen = field_named(name), chosen_values(place)
    if as_json:
        print_json(_facts(field, chosen, descriptions()))
    else:
        out.print(_as_written(place, field, _effective(field, chosen).value), soft_wrap=True)


@app.command("set", context_settings={"ignore_unknown_options": True})
def set_value(
    context: typer.Context,
    name: _Name,
    values: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="VALUE", help="Such as 8GiB, 30m or true; several for a list. Without it, a secret is asked for."
        ),
    ] = None,
    home: HomeOption = None,
) -> None:
    """Store a setting: `meshinfer config set memory 8GiB`."""
    place, words = _place(context, home), list(values or ())
    if "=" in name:
        name, first = name.split("=", 1)
        words.insert(0, first)
    field = field_named(name)
    if not words and field not in SECRETS:
        raise BadInput(f"{name} needs a value", do=f"write `meshinfer config set {name} VALUE`")
    text = " ".join(words) if words else _secret(name)
    if field == "pinned_models":
        text = " ".join(models_to_pin(place, re.findall(r"[^,\s]+", text)))
    value = parse_value(field, text)
    if field == "memory_limit_bytes":
        _check_memory(place, value)
    if isinstance(value, Path) and value.exists() and value.is_dir() != field.endswith("_dir"):
        raise BadInput(f"{value} is not a {'directory' if field.endswith('_dir') else 'file'}")
    if isinstance(value, Path) and not value.exists() and not field.endswith("_dir"):
        err.print(f"{value} does not exist. The agent does not start without it.", style="yellow", soft_wrap=True)
    store(place, field, _for_file(field, value, text))
    err.print(f"{shown_name(field)} = {_explained(place, field, value)}", soft_wrap=True)
    _print_notes(place, field)


@app.command()
def unset(context: typer.Context, name: _Name, home: HomeOption = None) -> None:
    """Return a setting to its default."""
    place = _place(context, home)
    if not forget(place, name):
        err.print(f"{name} was not set.")
        return
    err.print(f"Removed {name}.")
    _print_notes(place, None)


@app.command()
def path(context: typer.Context, home: HomeOption = None) -> None:
    """Print the path of the settings file, which can also be edited by hand."""
    out.print(str(_place(context, home) / FILE_NAME), soft_wrap=True)


def _place(context: typer.Context, home: Path | None) -> Path:
    """The home directory, from a `--home` option before or after the subcommand, or else the default."""
    before = context.parent.params.get("home") if context.parent else None
    if before and (home is None or home == default_home()):
        home = Path(before)
    return home_or_default(home).absolute()


def _effective(field: str, chosen: dict[str, Chosen]) -> Chosen:
    return chosen.get(field) or Chosen(getattr(Settings(), field), "default")


def _text(field: str, value: Any) -> str:
    return _HIDDEN if field in SECRETS and value else format_value(field, value)


def _as_written(home: Path, field: str, value: Any) -> str:
    """Format a value with the unit that the user wrote, so that `50%` is not shown as a size in bytes."""
    return (written_text(home, field) if has_unit(field) else None) or _text(field, value)


def _explained(home: Path, field: str, value: Any) -> str:
    text, meaning = _as_written(home, field, value), SPECS[field].zero_means
    return f"{text} ({meaning})" if not value and meaning and text != "never" else text


def _check_memory(home: Path, limit_bytes: int) -> None:
    """Reject a new memory limit that is too small to run a model.

    Only `config set` is this strict: the agent still starts if the settings file contains such a limit.
    """
    overhead_bytes = Settings(home=home).runner_overhead_bytes
    with suppress(BadInput):  # tolerate an invalid settings file, because the new value may fix it
        overhead_bytes = settings_of(home).runner_overhead_bytes
    if shortage := memory_shortage(limit_bytes, overhead_bytes):
        raise BadInput(shortage, expected="more, such as 4GiB or 50%, or 0 for automatic")


def _facts(field: str, chosen: dict[str, Chosen], about: dict[str, str]) -> dict[str, Any]:
    value, source = _effective(field, chosen)
    plain = _text(field, value) if isinstance(value, str | Path) else value
    return {"value": plain, "source": source, "description": about.get(field, "")}


def _for_file(field: str, value: Any, text: str) -> object:
    """The value to write to the settings file. An amount keeps the unit that the user typed."""
    if isinstance(value, tuple):
        return list[str](value)
    if has_unit(field):
        return int(bare) if (bare := bare_value(text)).isdecimal() else bare
    return format_value(field, value) if value is None or isinstance(value, Path) else value


def _secret(name: str) -> str:
    """Read a secret from the terminal or a pipe, so that it stays out of the shell's history."""
    text = (
        typer.prompt(name, hide_input=True, err=True)
        if is_terminal(sys.stdin)
        else decode_text(sys.stdin.buffer.read())
    )
    if not bare_value(text):
        raise BadInput(f"{name} needs a value", do=f"`meshinfer config unset {name}` removes it")
    return text


def _print_notes(home: Path, field: str | None) -> None:
    """Report anything that prevents a change from taking effect."""
    from meshinfer.cli.agents.background import runs_in_background

    notes: list[str] = []
    if field in VARIABLES and os.environ.get(VARIABLES[field]):
        notes.append(f"{VARIABLES[field]} is set, and overrides the file.")
    if field == "models_dir":
        notes.append("Models that are stored elsewhere are not moved.")
    try:
        settings = settings_of(home)
        if not (
            is_this_machine(settings.api_host) or settings.api_key or settings.api_without_key or settings.api_open
        ):
            notes.append(
                f"An API at {settings.api_host} needs a key: `meshinfer config set api_key` or `meshinfer open`"
            )
        if field == "api_open" and settings.api_open and not settings.api_key:
            notes.append(TUNNEL_RISK)
    except BadInput as error:
        notes.append(str(error))
    if agent_runs(home):
        until = "`meshinfer restart`" if runs_in_background(home) else "it is restarted"
        notes.append(f"The running agent keeps its settings until {until}.")
    for note in notes:
        err.print(with_home(note, home), style="yellow", soft_wrap=True)
