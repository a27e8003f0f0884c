"""The options of `meshinfer up`: a few of its own, and the flags that `config.Settings` declares.

typer reads options from a function's signature, so this module builds that signature.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from inspect import Parameter, Signature
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

import typer

from meshinfer.base.errors import BadInput
from meshinfer.base.pasted import key_bytes
from meshinfer.cli.agents.pins import models_to_pin, pins_at_hand
from meshinfer.cli.configuration.settings import (
    format_value,
    has_unit,
    kinds,
    parse_item,
    parse_value,
    shown_name,
    with_fixed_slots,
    with_values,
)
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.options import App, HomeOption, memory_text, model_name, reads, time_setting
from meshinfer.config import SPECS, Settings

_FLAGS = {field: spec.flag for field, spec in SPECS.items() if spec.flag}
_OWN_PARSERS: Mapping[str, Callable[[str], Any] | None] = {
    "memory_limit_bytes": memory_text,
    "keep_alive_seconds": time_setting,
    "pinned_models": model_name,  # also accepts partial names
    "peers": None,  # one value may hold several addresses
}
"""Parser overrides for flags whose values are parsed differently from the settings file."""


@dataclass(frozen=True)
class UpOptions:
    """One command line of `meshinfer up`."""

    flags: Mapping[str, Any]
    """The values of the given flags, by field of `Settings`."""
    home: HomeOption = None
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            rich_help_panel="This machine",
            help="Any setting that `meshinfer config list` shows, such as request_queue_limit=128. Can be repeated.",
        ),
    ] = None
    as_json: Annotated[
        bool, typer.Option("--json", help="After the start, print its details as one line of JSON, for scripts.")
    ] = False
    with_stdin: Annotated[
        bool,
        typer.Option(
            # This option lets a program start agents that exit when the program is killed.
            "--end-with-stdin",
            hidden=True,
            help="Leave when standard input ends.",
        ),
    ] = False
    verbose: Annotated[
        int, typer.Option("--verbose", "-v", count=True, show_default=False, help="Log more. Twice: log everything.")
    ] = 0

    @property
    def pins(self) -> Sequence[str]:
        """The model names given with `--pin`. They are pinned in addition to those in the settings file."""
        return self.flags.get("pinned_models", ())

    def settings(self) -> Settings:
        """The home's settings, overridden by the flags and then by `--set`."""
        settings = settings_of(self.home)
        pinned = pins_at_hand(self.home, [*settings.pinned_models, *models_to_pin(self.home, self.pins)])
        for field, value in self.flags.items():
            settings = _with_flag(settings, field, value)
        return _with_texts(replace(settings, pinned_models=pinned), self.assignments or (), "--set")


def with_up_options(run: Callable[[UpOptions], None]) -> Callable[..., None]:
    """Wrap `run` as a typer command whose signature has one parameter per option."""
    signature = _signature()

    def command(**named: Any) -> None:
        run(_options_of(named))

    for attribute in ("__module__", "__name__", "__qualname__", "__doc__"):
        setattr(command, attribute, getattr(run, attribute))
    command.__signature__ = signature  # pyright: ignore[reportFunctionMemberAccess]
    command.__annotations__ = {name: each.annotation for name, each in signature.parameters.items()}
    return command


def parse_up_options(words: Sequence[str]) -> UpOptions:
    """Parse a command line as `up` would, without running it. Raises typer's usage errors."""
    app = App(add_completion=False)
    app.command("up")(with_up_options(lambda _: None))
    return _options_of(typer.main.get_command(app).make_context("meshinfer up", [*words]).params)


def flag_names(field: str) -> tuple[str, ...]:
    """The spellings of a setting's flag, as typer takes them. Empty if it has none."""
    if field not in _FLAGS:
        return ()
    name = shown_name(field).replace("_", "-")
    return _FLAGS[field].names or (f"--{name}/--no-{name}" if kinds()[field] is bool else f"--{name}",)


# --- from declarations to options ---------------------------------------------------------------


@cache
def _signature() -> Signature:
    own = get_type_hints(UpOptions, include_extras=True)
    found = {field: (_annotation(field), _absent(field)) for field in _FLAGS}
    found |= {name: (hint, getattr(UpOptions, name)) for name, hint in own.items() if name != "flags"}
    parameters = [
        Parameter(name, Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
        for name, (annotation, default) in found.items()
    ]
    return Signature(parameters, return_annotation=None)


def _is_one_way(field: str) -> bool:
    return kinds()[field] is bool and bool(_FLAGS[field].names)


def _absent(field: str) -> object:
    """Return the value that means a flag was not given. For `--name` it is empty, which keeps the stored name."""
    return False if _is_one_way(field) else "" if field == "name" else None


def _annotation(field: str) -> Any:
    spec, flag, kind = SPECS[field], _FLAGS[field], kinds()[field]
    checks: dict[str, Any] = {}
    if flag.repeats:
        kind, checks = list[str], {"parser": reads(partial(parse_item, field), flag.metavar)}
    elif _is_text(field):
        kind = str
    elif kind is Path:
        checks = {"file_okay": False} if field.endswith("_dir") else {"exists": True, "dir_okay": False}
    elif field.endswith(("_tokens", "_percent")) or (kind is str and not spec.is_secret):
        checks = {"parser": reads(partial(parse_value, field), flag.metavar)}
    elif kind in {int, float}:
        checks = {"min": spec.minimum, "max": spec.maximum if spec.maximum < math.inf else None}
    if field in _OWN_PARSERS:
        checks = {"parser": _OWN_PARSERS[field]}
    option = typer.Option(
        *flag_names(field),
        rich_help_panel=flag.panel,
        help=flag.help.replace("{variable}", spec.variable) + (" Can be repeated." if flag.repeats else ""),
        metavar=flag.metavar or "|".join(get_args(kinds()[field])) or None,
        show_default=flag.default or _default_text(field) or False,
        # Advertise a secret's environment variable in the help. It is safer than the flag, because other users can read
        # a command line.
        envvar=spec.variable if spec.is_secret else None,
        **checks,
    )
    return Annotated[kind | None, option]


def _default_text(field: str) -> str:
    default = getattr(Settings, field)
    if isinstance(default, bool):
        return "" if _is_one_way(field) else "on" if default else "off"
    return format_value(field, default) if default is None or _is_text(field) else str(default)


def _is_text(field: str) -> bool:
    """Whether the setting is passed as text to `settings.parse_value`, because typer has no matching type."""
    return has_unit(field) or get_origin(kinds()[field]) in {Literal, tuple}


# --- from options to settings -------------------------------------------------------------------


def _options_of(arguments: Mapping[str, Any]) -> UpOptions:
    own = dict(arguments)
    values = {field: own.pop(field, None) for field in _FLAGS}
    return UpOptions({field: value for field, value in values.items() if value not in (None, _absent(field))}, **own)


def _with_flag(settings: Settings, field: str, value: Any) -> Settings:
    if _FLAGS[field].repeats:
        value = (parse_value(field, list(value)) if field == "peers" else tuple(value)) or getattr(settings, field)
    elif _is_text(field) and not isinstance(value, float):  # `time_setting` has parsed a float already
        return _with_texts(settings, [f"{field}={value}"], flag_names(field)[0])
    elif _is_one_way(field):
        value = not getattr(Settings, field)
    elif field.endswith("_dir"):
        value = Path(str(value)).expanduser().absolute()
    elif SPECS[field].is_secret:
        key_bytes(str(value))  # unlike `parse_value`, this flag takes any letters, which installed services may have
    changes: dict[str, Any] = {field: value}
    return replace(settings, **with_fixed_slots(changes))


def _with_texts(settings: Settings, assignments: Sequence[str], option: str) -> Settings:
    try:
        return with_values(settings, assignments)
    except BadInput as error:
        raise typer.BadParameter(str(error), param_hint=option) from error
