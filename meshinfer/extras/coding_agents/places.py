"""Shared types and helpers for reading and overriding a coding agent's arguments, variables and settings files."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from meshinfer.base.errors import BadInput
from meshinfer.extras.coding_agents.front_matter import split_front_matter
from meshinfer.system.programs import read_preferences

SettingsTable = dict[str, Any]

ARGUMENTS = "the arguments"
"""The value of `Conflict.place` for a conflict on the command line."""

_PROXIES = ("http_proxy", "https_proxy", "all_proxy")


@dataclass(frozen=True, slots=True)
class Served:
    """A loaded model, and the node that serves it."""

    address: str
    key: str
    model: str
    context_tokens: int
    takes_images: bool = False

    @property
    def host(self) -> str:
        return urlsplit(self.address).hostname or ""


@dataclass(frozen=True, slots=True)
class Start:
    """The environment variables and arguments with which a coding agent is started."""

    environment: Mapping[str, str]
    arguments: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Conflict:
    """A user's setting that would send prompts to another provider or model."""

    setting: str
    place: str
    can_override: bool = True

    def __str__(self) -> str:
        return f"{self.setting} in {self.place}"


@dataclass(frozen=True, slots=True)
class Invocation:
    """How the user calls a coding agent."""

    arguments: Sequence[str] = ()
    environment: Mapping[str, str] = field(default_factory=dict[str, str])
    directory: Path = field(default_factory=Path.cwd)
    home: Path = field(default_factory=Path.home)
    root: Path = Path("/")
    """The file system root, under which administrator-managed settings are found in `etc` and `Library`."""

    def path(self, variable: str, default: Path) -> Path:
        return self.directory / (self.environment.get(variable) or default)

    def managed(self, *directories: str, windows: tuple[str, str]) -> list[Path]:
        """The directories of administrator-managed settings. `windows` is (environment variable, subdirectory)."""
        parent = self.environment.get(windows[0])
        return [*(self.root / each for each in directories), *([Path(parent, windows[1])] if parent else ())]

    def profiles(self, domain: str) -> list[Path]:
        """The files in which macOS keeps the settings of a device management profile."""
        directory = self.root / "Library" / "Managed Preferences"
        return [each / f"{domain}.plist" for each in (directory, directory / self.environment.get("USER", "user"))]


def take(arguments: Sequence[str], *names: str) -> tuple[list[str], list[str]]:
    """Extract the options in `names`, and return their values and the remaining arguments.

    The accepted forms are `--name value`, `--name=value` and `-nvalue`.
    """
    values: list[str] = []
    others: list[str] = []
    words = iter(arguments)
    for word in words:
        if word == "--":
            others += [word, *words]
        elif word in names:
            if (value := next(words, None)) is None:
                raise BadInput(f"{word} needs a value")
            values.append(value)
        elif word.partition("=")[0] in names:
            values.append(word.partition("=")[2])
        elif word[:2] in names:
            values.append(word[2:])
        else:
            others.append(word)
    return values, others


def remote_arguments(arguments: Sequence[str], names: Collection[str]) -> Iterator[Conflict]:
    """Yield a conflict for each of the options or subcommands in `names` that occurs in `arguments`.

    They hand the prompt to another process, in which our overrides do not apply.
    """
    may_be_command, previous = True, ""
    for word in arguments:
        if word == "--":
            return
        is_option = word.startswith("-")
        name = word.partition("=")[0] if is_option else word
        if name in names and (is_option or may_be_command):
            yield Conflict(name, ARGUMENTS, can_override=False)
        may_be_command &= is_option or (previous.startswith("-") and "=" not in previous)
        previous = word


def read_text(path: Path) -> str:
    """The text of a file. An unreadable file counts as empty, because the coding agent cannot read it either."""
    try:
        return path.read_text(encoding="utf-8-sig", errors="replace") if path.is_file() else ""
    except OSError:
        return ""


def parse_json(text: str) -> SettingsTable:
    """An object in JSON5, which includes JSON with comments and trailing commas. Raises `ValueError`."""
    try:
        value = _json5(text)
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    if not isinstance(value, dict):
        raise ValueError("it is not a JSON object")  # noqa: TRY004 - the text is wrong, not its type
    return table(value)


def _json5(text: str) -> Any:
    # Try plain JSON first: json5 is hundreds of times slower, and Claude Code's state file can reach megabytes.
    with suppress(ValueError):
        return json.loads(text)
    import json5  # noqa: PLC0415 - most files are plain JSON

    return json5.loads(text)


def read_table(path: Path) -> SettingsTable:
    """Parse a plist, TOML or JSON settings file. An invalid file counts as empty; the coding agent reports it."""
    try:
        if path.suffix == ".plist":
            return table(read_preferences(path))
        return tomllib.loads(read_text(path)) if path.suffix == ".toml" else parse_json(read_text(path))
    except OSError, ValueError:
        return {}


def read_markdown(path: Path) -> tuple[dict[str, str], str]:
    """The fields of a file's front matter, and its text."""
    return split_front_matter(read_text(path))


def markdown_files(directory: Path, _above: tuple[Path, ...] = ()) -> Iterator[Path]:
    """The Markdown files below `directory`. Unlike `Path.glob`, this follows symlinks, as coding agents do."""
    with suppress(OSError):
        if directory.is_dir() and (real := directory.resolve()) not in _above:
            yield from sorted(directory.glob("*.md"))
            for each in sorted(directory.iterdir()):
                yield from markdown_files(each, (*_above, real))


def table(value: Any, *keys: str) -> SettingsTable:
    """The nested dict at the path `keys` in `value`, or an empty dict if there is no dict there."""
    if not isinstance(value, dict):
        return {}
    found: Any = value
    return table(found.get(keys[0]), *keys[1:]) if keys else found


def merged(*layers: Mapping[str, Any]) -> SettingsTable:
    """Merge layers of settings recursively. Later layers take precedence."""
    result: SettingsTable = {}
    for layer in layers:
        for name, value in layer.items():
            result[name] = merged(table(result, name), table(value)) if isinstance(value, dict) else value
    return result


def without_proxy(served: Served, *layers: Mapping[str, Any]) -> dict[str, str]:
    """The NO_PROXY variables, with the node's host added to the hosts that `layers` already exempt."""
    hosts = dict.fromkeys([*(host for layer in layers for host in _exempt(layer)), served.host])
    return dict.fromkeys(("NO_PROXY", "no_proxy"), "*" if "*" in hosts else ",".join(hosts))


def proxies(served: Served, variables: Mapping[str, Any]) -> list[str]:
    """Names of the proxy variables, such as HTTP_PROXY, that would apply to requests to the serving node."""
    lists = [_exempt({name: variables[name]}) for name in ("NO_PROXY", "no_proxy") if name in variables]
    # Each spelling of NO_PROXY that is set must exempt the host, because programs differ in which they read.
    if lists and all(served.host in hosts or hosts == ["*"] for hosts in lists):
        return []
    return [name for name, value in variables.items() if value and name.lower() in _PROXIES]


def _exempt(variables: Mapping[str, Any]) -> list[str]:
    return re.findall(r"[^,\s]+", f"{variables.get('NO_PROXY', '')},{variables.get('no_proxy', '')}")
