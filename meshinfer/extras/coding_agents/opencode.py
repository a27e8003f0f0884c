"""Points opencode at the mesh, and finds the user's conflicting settings.

Our settings are passed in OPENCODE_CONFIG_CONTENT, which overrides all files except an administrator's. They set
`enabled_providers` to disable every other provider. Agents and commands that select another model would then fail, so
their model is replaced with ours.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

from meshinfer.api.spec.clients import OPENCODE_TIMEOUTS, output_limit
from meshinfer.base.errors import BadInput
from meshinfer.extras.coding_agents.places import (
    ARGUMENTS,
    Conflict,
    Invocation,
    Served,
    SettingsTable,
    Start,
    markdown_files,
    merged,
    parse_json,
    read_markdown,
    read_table,
    remote_arguments,
    table,
    take,
    without_proxy,
)

_INLINE = "OPENCODE_CONFIG_CONTENT"
_NAMES = ("opencode.json", "opencode.jsonc")
_KINDS = ("agent", "mode", "command")
"""The kinds of entry that can set their own model. Their keys and directories may also be plural."""
_REMOTE = ("--attach", "--share", "attach", "github")
_OWN_TRAFFIC = ("OPENCODE_DISABLE_AUTOUPDATE", "OPENCODE_DISABLE_MODELS_FETCH", "OPENCODE_DISABLE_LSP_DOWNLOAD")
_PLAIN_BRACE = "\ufdd0"
"""A Unicode noncharacter that stands in for the `{` of {env:…} and {file:…} in Markdown templates.

It becomes an escaped brace in our JSON, so that opencode does not expand the reference.
"""


def start(served: Served, user: Invocation) -> Start:
    model = f"meshinfer/{served.model}"
    limit = {"context": served.context_tokens, "output": output_limit(served.context_tokens)}
    images = {"attachment": True, "modalities": {"input": ["text", "image"], "output": ["text"]}}
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "name": "meshinfer",
        "options": {"baseURL": f"{served.address}/v1", "apiKey": served.key, **OPENCODE_TIMEOUTS},
        "models": {served.model: {"id": served.model, "limit": limit, **(images if served.takes_images else {})}},
    }
    ours: SettingsTable = {
        "model": model,
        "small_model": model,
        "provider": {"meshinfer": provider},
        "enabled_providers": ["meshinfer"],
        "disabled_providers": [],
        "share": "disabled",
        # Set the built-in agents' model explicitly, or a resumed session would keep its earlier model.
        "agent": {name: {"model": model} for name in ("build", "plan")},
    }
    theirs = merged(*({kind: _entries(settings, kind) for kind in _KINDS} for _, settings in _layers(user)))
    for kind in _KINDS:
        for name, entry in theirs[kind].items():
            if "model" in table(entry):
                required = {"template": entry.get("template", "")} if kind == "command" else {}
                ours.setdefault(kind, {})[name] = {**required, "model": model}
    content = json.dumps(merged(_inline(user), ours)).replace(json.dumps(_PLAIN_BRACE)[1:-1], r"\u007b")
    environment = {_INLINE: content, **dict.fromkeys(_OWN_TRAFFIC, "1"), **without_proxy(served, user.environment)}
    return Start(environment, tuple(take(user.arguments, "-m", "--model")[1]))


def conflicts(served: Served, user: Invocation) -> Iterator[Conflict]:
    yield from remote_arguments(user.arguments, _REMOTE)
    if any(model != f"meshinfer/{served.model}" for model in take(user.arguments, "-m", "--model")[0]):
        yield Conflict("--model", ARGUMENTS)
    for place, settings in _layers(user):
        yield from (Conflict(name, place) for name in _others(served, settings))
    managed = user.managed("etc/opencode", "Library/Application Support/opencode", windows=("PROGRAMDATA", "opencode"))
    for path in (*(each / name for each in managed for name in _NAMES), *user.profiles("ai.opencode.managed")):
        yield from (Conflict(name, str(path), can_override=False) for name in _others(served, read_table(path)))


def _others(served: Served, settings: SettingsTable) -> Iterator[str]:
    """Yield the keys of `settings` that select another provider or model, or that publish conversations."""
    model, address = f"meshinfer/{served.model}", f"{served.address}/v1"
    yield from (name for name in ("model", "small_model") if settings.get(name, model) != model)
    for kind in _KINDS:
        for name, entry in _entries(settings, kind).items():
            if table(entry).get("model", model) != model:
                yield f"{kind}.{name}.model"
    if table(settings, "provider", "meshinfer", "options").get("baseURL", address) != address:
        yield "provider.meshinfer.options.baseURL"
    if '"meshinfer"' not in json.dumps(settings.get("enabled_providers", "meshinfer")):
        yield "enabled_providers"
    if '"meshinfer"' in json.dumps(settings.get("disabled_providers")):
        yield "disabled_providers"
    if settings.get("share") == "auto":
        yield "share"


def _entries(settings: SettingsTable, kind: str) -> SettingsTable:
    return merged(table(settings, f"{kind}s"), table(settings, kind))


def _inline(user: Invocation) -> SettingsTable:
    try:
        return parse_json(user.environment.get(_INLINE) or "{}")
    except ValueError as error:
        raise BadInput(f"{_INLINE} is invalid: {error}", do="correct or unset it") from error


def _layers(user: Invocation) -> Iterator[tuple[str, SettingsTable]]:
    """Yield `(source, settings)` for each layer of the user's settings, from lowest to highest precedence."""
    chosen = take(user.arguments, "--dir")[0] or (
        [] if "run" in user.arguments else take(user.arguments, "--prompt")[1]
    )
    project = next((user.directory / each for each in chosen if os.path.isdir(user.directory / each)), user.directory)  # noqa: PTH112 - a prompt is too long for `Path.is_dir`
    upward = [project.resolve(), *project.resolve().parents]
    upward = upward[: next((index + 1 for index, each in enumerate(upward) if (each / ".git").exists()), None)]
    if user.environment.get("OPENCODE_DISABLE_PROJECT_CONFIG", "").lower() in ("1", "true"):
        upward = []
    own = user.path("XDG_CONFIG_HOME", user.home / ".config") / "opencode"
    files = [own / name for name in ("config.json", *_NAMES)]
    files += [user.directory / name for name in [user.environment.get("OPENCODE_CONFIG")] if name]
    files += [each / name for each in reversed(upward) for name in _NAMES]
    yield from map(_file, dict.fromkeys(files))
    directories = [own, *(each / ".opencode" for each in (*upward, user.home)), user.path("OPENCODE_CONFIG_DIR", own)]
    for directory in dict.fromkeys(directories):
        if directory != own:
            yield from (_file(directory / name) for name in _NAMES)
        yield from _markdown_files(directory)
    yield _INLINE, _inline(user)


def _file(path: Path) -> tuple[str, SettingsTable]:
    settings = read_table(path)
    for kind in ("command", "commands"):
        for entry in map(table, table(settings, kind).values()):
            if isinstance(entry.get("template"), str):  # make {file:…} paths absolute: they are relative to this file
                entry["template"] = re.sub(
                    r"\{file:([^~}][^}]*)",
                    lambda found: f"{{file:{(path.parent / found[1]).as_posix()}",
                    entry["template"],
                )
    return str(path), settings


def _markdown_files(directory: Path) -> Iterator[tuple[str, SettingsTable]]:
    for kind in _KINDS:
        for folder in (directory / kind, directory / f"{kind}s"):
            for path in markdown_files(folder):
                fields, text = read_markdown(path)
                name = fields.get("name") or path.relative_to(folder).with_suffix("").as_posix()
                entry = {"template": re.sub(r"\{(?=env:|file:)", _PLAIN_BRACE, text)}
                entry |= {"model": fields["model"]} if "model" in fields else {}
                yield str(path), {"command" if kind == "command" else "agent": {name: entry}}
