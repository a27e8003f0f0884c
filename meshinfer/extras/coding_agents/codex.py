"""Points Codex at the mesh, and finds the user's conflicting settings.

Our settings are passed with `-c`, which overrides the system, user, profile and project files. Three sources take
precedence over ours: an administrator's managed files, a sub-agent role's file, and Codex's own `.env` (for environment
variables).
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshinfer.api.spec.clients import AGENT_TIMEOUT_MS
from meshinfer.base.errors import MeshinferError
from meshinfer.extras.coding_agents.places import (
    ARGUMENTS,
    Conflict,
    Invocation,
    Served,
    SettingsTable,
    Start,
    merged,
    proxies,
    read_table,
    read_text,
    remote_arguments,
    table,
    take,
    without_proxy,
)

_MODELS = ("model", "review_model", "memories.extract_model", "memories.consolidation_model")
_SUBAGENT_MODEL = "agents.default_subagent_model"
"""A setting that cannot be overridden: it accepts only models from Codex's catalogue, and `-c` cannot unset it."""
_REMOTE = ("--oss", "--local-provider", "--remote", "--cloud", "cloud", "remote-control", "agents", "queue", "app")
_OWN_TRAFFIC = ("otel.log_user_prompt", "check_for_update_on_startup", "analytics.enabled", "feedback.enabled")
_ROUTING = ("model", "model_provider", "model_providers", "model_context_window", "profile", "profiles")
"""The keys that select a model or provider. They are omitted when a sub-agent role's file is copied."""


@dataclass(frozen=True, slots=True)
class _Role:
    """A Codex sub-agent role, as defined by its own TOML file."""

    name: str
    path: Path
    settings: SettingsTable
    is_trusted: bool


def start(served: Served, user: Invocation) -> Start:
    provider = {
        "name": "meshinfer",
        "base_url": f"{served.address}/v1",
        "env_key": "MESHINFER_API_KEY",
        "wire_api": "responses",
        "stream_idle_timeout_ms": AGENT_TIMEOUT_MS,
    }
    settings = {
        **dict.fromkeys(_MODELS, served.model),
        "model_provider": "meshinfer",
        "model_context_window": served.context_tokens,
        **{f"model_providers.meshinfer.{name}": value for name, value in provider.items()},
        **dict.fromkeys(_OWN_TRAFFIC, False),
    }
    for role in _roles(user):
        if _can_replace(role) and any(_others(served, role.settings)):
            settings[f"agents.{role.name}.config_file"] = str(_copy(role, _home(user) / "tmp" / "meshinfer"))
    # The last -c wins, so the user's overrides go before ours.
    theirs, arguments = take(take(user.arguments, "-m", "--model")[1], "-c", "--config")
    overrides = [*theirs, *(f"{name}={_toml(value)}" for name, value in settings.items())]
    return Start(
        {"MESHINFER_API_KEY": served.key, **without_proxy(served, user.environment)},
        (*(word for each in overrides for word in ("-c", each)), *arguments),
    )


def conflicts(served: Served, user: Invocation) -> Iterator[Conflict]:
    yield from remote_arguments(take(user.arguments, "-p", "--profile", "-C", "--cd")[1], _REMOTE)
    if any(model != served.model for model in take(user.arguments, "-m", "--model")[0]):
        yield Conflict("--model", ARGUMENTS)
    for place, settings in [*((str(path), read_table(path)) for path in _files(user)), (ARGUMENTS, _passed(user))]:
        yield from (Conflict(name, place, name != _SUBAGENT_MODEL) for name in _others(served, settings))
    for path in sorted(set(_home(user).glob("*.config.toml")) - set(_files(user))):  # profiles that are not in use
        yield from (Conflict(name, str(path)) for name in _others(served, read_table(path)))
    for role in _roles(user):
        yield from (Conflict(name, str(role.path), _can_replace(role)) for name in _others(served, role.settings))
    for place, settings in _managed(user):
        yield from (Conflict(name, place, can_override=False) for name in _others(served, settings))
    path = _home(user) / ".env"
    lines = re.findall(r"^\s*(?:export\s+)?(\w+)\s*=\s*(.*?)(?:\s+#.*)?$", read_text(path), re.MULTILINE)
    stored = {name: value.strip().strip("\"'") for name, value in lines}
    if proxies(served, {**user.environment, **without_proxy(served, user.environment), **stored}):
        yield Conflict(f"NO_PROXY without {served.host}", str(path), can_override=False)
    else:
        yield from (Conflict(name, str(path)) for name in proxies(served, stored))


def _others(served: Served, settings: SettingsTable) -> Iterator[str]:
    """Yield the keys of `settings` that select a provider or model other than ours."""
    expected = {
        **dict.fromkeys(_MODELS, served.model),
        "model_provider": "meshinfer",
        "model_providers.meshinfer.base_url": f"{served.address}/v1",
        **dict.fromkeys(("profile", _SUBAGENT_MODEL)),
    }
    for key, ours in expected.items():
        *parents, name = key.split(".")
        if table(settings, *parents).get(name, ours) != ours:
            yield key


def _home(user: Invocation) -> Path:
    return user.path("CODEX_HOME", user.home / ".codex")


def _system(user: Invocation) -> list[Path]:
    return user.managed("etc/codex", windows=("PROGRAMDATA", "OpenAI/Codex"))


def _files(user: Invocation) -> list[Path]:
    """The files that `-c` overrides, by rising precedence."""
    directory = (user.directory / ["", *take(user.arguments, "-C", "--cd")[0]][-1]).resolve()
    upward = [directory, *directory.parents]
    depth = next((index for index, each in enumerate(upward) if (each / ".git").exists()), 0)
    files = [
        *(each / "config.toml" for each in _system(user)),
        _home(user) / "config.toml",
        *(_home(user) / f"{name}.config.toml" for name in take(user.arguments, "-p", "--profile")[0]),
        *(each / ".codex" / "config.toml" for each in upward[depth::-1]),
    ]
    return list(dict.fromkeys(files))


def _managed(user: Invocation) -> Iterator[tuple[str, SettingsTable]]:
    paths = [each / name for each in _system(user) for name in ("managed_config.toml", "requirements.toml")]
    if "PROGRAMDATA" in user.environment:  # only Codex for Windows reads this one
        paths.append(_home(user) / "managed_config.toml")
    for path in paths:
        yield str(path), read_table(path)
    for path in user.profiles("com.openai.codex"):
        for key in ("config_toml_base64", "requirements_toml_base64"):
            with suppress(ValueError):
                yield str(path), tomllib.loads(base64.b64decode(read_table(path).get(key, "")).decode())


def _passed(user: Invocation) -> SettingsTable:
    """Parse the user's `-c key=value` arguments into nested settings. Values that are invalid TOML stay strings."""
    layers: list[SettingsTable] = []
    for argument in take(user.arguments, "-c", "--config")[0]:
        key, _, text = argument.partition("=")
        try:
            layer: Any = tomllib.loads(f"value={text}")["value"]
        except ValueError:
            layer = text.strip().strip("\"'")
        for name in reversed(key.strip().split(".")):
            layer = {name: layer}
        layers.append(layer)
    return merged(*layers)


def _roles(user: Invocation) -> list[_Role]:
    projects = table(read_table(_home(user) / "config.toml"), "projects")
    layers = [(path.parent, read_table(path), True) for path in _files(user)]
    roles: dict[str, _Role] = {}
    for directory, settings, is_file in [*layers, (user.directory, _passed(user), False)]:
        levels = (table(projects, str(each)).get("trust_level") for each in directory.parents)
        is_own = not is_file or directory in (_home(user), *_system(user))
        is_trusted = is_own or next(filter(None, levels), None) == "trusted"
        names = dict.fromkeys(sorted(directory.glob("agents/**/*.toml")) if is_file else (), "")
        for name in table(settings, "agents"):
            if file := table(settings, "agents", name).get("config_file"):
                names[directory / re.sub(r"^~(?=/)", lambda _: str(user.home), str(file))] = name
        for path, declared in names.items():
            content = read_table(path)
            name = str(content.get("name") or declared or path.stem)
            # Key an untrusted role by path: Codex may ignore it, so it must not shadow a role of the same name.
            roles[name if is_trusted else str(path)] = _Role(name, path, content, is_trusted)
    return list(roles.values())


def _can_replace(role: _Role) -> bool:
    """Whether the role's file can be replaced by a copy that uses our model.

    An untrusted project's role is not copied, because Codex would then load it. A role whose name contains `.` or `=`
    cannot be addressed with `-c`.
    """
    return role.is_trusted and not {".", "="} & set(role.name)


def _copy(role: _Role, directory: Path) -> Path:
    """Copy the role's file without its routing keys, so that the sub-agent inherits our provider and model."""
    kept = _anchored({name: value for name, value in role.settings.items() if name not in _ROUTING}, role.path.parent)
    text = "".join(f"{_toml(name)} = {_toml(value)}\n" for name, value in kept.items())
    path = directory / f"{hashlib.sha256(text.encode()).hexdigest()[:16]}.toml"
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if read_text(path) != text:
            path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise MeshinferError(f"the model in {role.path} cannot be overridden: {path}: {error.strerror}") from error
    return path


def _anchored(value: Any, directory: Path, key: str = "") -> Any:
    """Return the settings with their relative paths resolved against `directory`."""
    if isinstance(value, dict):
        return {name: _anchored(each, directory, name) for name, each in table(value).items()}
    if isinstance(value, list):
        return [_anchored(each, directory, key) for each in value]
    is_path = isinstance(value, str) and key.endswith(("_file", "path", "_roots")) and not value.startswith("~")
    return str(directory / value) if is_path else value


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_toml(name)} = {_toml(each)}" for name, each in table(value).items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return json.dumps(value, ensure_ascii=False, default=str)
