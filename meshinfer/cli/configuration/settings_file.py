"""The settings that persist: `settings.toml` in the home. Options override environment variables, which override this file."""

from __future__ import annotations

import functools
import os
import re
import tomllib
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from meshinfer.base.decoding import decode_with_guess, guess_notice
from meshinfer.base.errors import BadInput
from meshinfer.base.pasted import bare_value
from meshinfer.cli.configuration.settings import (
    SECRETS,
    field_named,
    is_share,
    kinds,
    parse_value,
    share_settings,
    shown_name,
    with_fixed_slots,
)
from meshinfer.cli.configuration.typed_toml import repaired
from meshinfer.cli.output.terminal import warn
from meshinfer.config import SPECS, Settings, default_home
from meshinfer.system.files import write_atomically
from meshinfer.system.privacy import make_private
from meshinfer.transport.home_lock import make_home

if TYPE_CHECKING:
    from tomlkit import TOMLDocument

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

FILE_NAME = "settings.toml"
VARIABLES = {field: spec.variable for field, spec in SPECS.items() if spec.variable}
"""The environment variable of each setting that has one, by field name."""

_HEADER = "# Settings of meshinfer. `meshinfer config` lists and changes them.\n"
_MAX_BYTES = 2**20
_LOCK_SECONDS = 10.0


class Chosen(NamedTuple):
    """A value that the user has set."""

    value: Any
    source: str
    """Where the value was set: `file`, or the name of an environment variable."""


def settings_of(home: Path | None) -> Settings:
    """The effective settings of a home (None: the default one), without the options of a running `meshinfer up`.

    Raises:
        BadInput: the file or an environment variable is invalid.
    """
    place = (home or default_home()).expanduser().absolute()
    return Settings(home=place, **{field: each.value for field, each in chosen_values(place).items()})


def chosen_values(home: Path) -> dict[str, Chosen]:
    """The values set in the settings file or the environment, by field. Raises BadInput if one is invalid."""
    path = home / FILE_NAME
    chosen: dict[str, Chosen] = {}
    shares: dict[str, Chosen] = {}
    for name, given in _entries(path).items():
        try:
            field = field_named(name)
            value = parse_value(field, given, base=home)
        except BadInput as error:
            advice = f"correct the file, or run `meshinfer config unset {name}`"
            raise BadInput(f"{path}: {error.what}", expected=error.expected, do=advice) from None
        if field in chosen:
            raise BadInput(f"{path}: {shown_name(field)} is set twice, under two names", do="delete one of the lines")
        chosen[field] = Chosen(value, "file")
        if field == "memory_limit_bytes" and is_share(given):
            shares = {each: Chosen(implied, "file") for each, implied in share_settings(given).items()}
    chosen = shares | with_fixed_slots(chosen)
    if SECRETS & chosen.keys():
        with suppress(OSError):  # the file holds a secret, and editors create world-readable files
            make_private(path)
    # Ignore the `mesh_key_file` setting if the environment has a join code. The environment must take precedence, but
    # the agent would prefer the key file.
    if bare_value(os.environ.get("MESHINFER_JOIN_CODE", "")):
        chosen.pop("mesh_key_file", None)
    for field, variable in VARIABLES.items():
        if bare_value(text := os.environ.get(variable, "")):
            chosen[field] = Chosen(parse_value(field, text), variable)
    return chosen


def stored_api_key(home: Path) -> str:
    """The API key in the settings file, or an empty string.

    Other settings are not validated, so that an invalid one does not block commands to a running agent.
    """
    with suppress(BadInput):
        for name, given in _entries(home / FILE_NAME, is_quiet=True).items():
            if _means(name, "api_key"):
                return parse_value("api_key", given)
    return ""


def written_text(home: Path, field: str) -> str | None:
    """A setting's unparsed text in the settings file, or None if it is absent or not a string."""
    return next(
        (given for name, given in _entries(home / FILE_NAME).items() if _means(name, field) and isinstance(given, str)),
        None,
    )


def store(home: Path, field: str, value: object) -> None:
    """Write one setting. Comments and the other lines stay as they are.

    Raises:
        BadInput: the file is not TOML, or cannot be written.
    """
    with _edited(home) as document:
        first, *others = [name for name in document if _means(name, field)] or [shown_name(field)]
        for name in others:
            del document[name]
        document[first] = value


def forget(home: Path, name: str) -> bool:
    """Delete a setting, or a line with an unknown name. False if the file does not have it.

    Raises:
        BadInput: as in `store`, or `name` is neither a setting nor in the file.
    """
    entries = _entries(home / FILE_NAME)
    names = [name] if name in entries else []
    try:
        field = field_named(name)
        names = [each for each in entries if _means(each, field)]
    except BadInput:
        if not names:
            raise
    if names:
        with _edited(home) as document:
            for each in names:
                document.pop(each, None)
    return bool(names)


@contextmanager
def _edited(home: Path) -> Generator[TOMLDocument]:
    import filelock
    import tomlkit

    make_home(home)
    path = home / FILE_NAME
    try:
        with filelock.FileLock(home / "settings.lock", timeout=_LOCK_SECONDS):
            _entries(path)  # raises a clear error if the file is not valid TOML
            document = tomlkit.parse(_text(path) or _HEADER)
            yield document
            # Resolve the path, so that a symlinked settings file stays a symlink.
            write_atomically(path.resolve(), tomlkit.dumps(document).encode())
    except OSError as error:
        raise BadInput(
            f"{path} cannot be written: {error.strerror or error}", do="check the disk and the directory's owner"
        ) from error


def _means(name: str, field: str) -> bool:
    try:
        return field_named(name) == field
    except BadInput:
        return False


def _is_path(name: str) -> bool:
    return any(_means(name, field) for field, kind in kinds().items() if kind is Path)


def _entries(path: Path, *, is_quiet: bool = False) -> dict[str, Any]:
    try:
        return tomllib.loads(_text(path, is_quiet=is_quiet))
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        problem = re.sub(r"^\w", lambda found: found[0].lower(), str(error))
        raise BadInput(
            f"{path} is not valid TOML: {problem}",
            expected='lines such as memory = "8GiB", with text in quotes, or in single quotes if it has a backslash',
            do="correct the file",
        ) from None


def _text(path: Path, *, is_quiet: bool = False) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except FileNotFoundError, NotADirectoryError:
        return ""
    except OSError as error:
        raise BadInput(f"{path} cannot be read: {error.strerror}", do="check its path and its owner") from error
    if len(content) > _MAX_BYTES:
        raise BadInput(f"{path} is larger than 1 MiB", expected="a few lines of settings")
    text, encoding = decode_with_guess(content)
    if encoding and not is_quiet:
        _warn_once(guess_notice(str(path), encoding))
    return repaired(text, _is_path)


_warn_once = functools.cache(warn)
