"""Points Claude Code at the mesh, and finds the user's conflicting settings.

CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST makes Claude Code ignore the provider and models in all its settings files,
including managed ones. Sub-agents, commands and skills can still select a model, so `availableModels` restricts them to
ours.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from meshinfer.api.spec.clients import (
    CLAUDE_ALIASES,
    CLAUDE_MODEL_VARIABLES,
    CLAUDE_SETTINGS,
    CLAUDE_VARIABLES,
    output_limit,
)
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
    proxies,
    read_markdown,
    read_table,
    read_text,
    remote_arguments,
    table,
    take,
    without_proxy,
)

_CLOUDS = ("BEDROCK", "VERTEX", "FOUNDRY", "MANTLE", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD", "GATEWAY")
_PROVIDERS = ("ANTHROPIC_UNIX_SOCKET", *(f"CLAUDE_CODE_USE_{cloud}" for cloud in _CLOUDS))
_MINOR_MODELS = (
    "ANTHROPIC_DEFAULT_MODEL",
    "ANTHROPIC_SMALL_FAST_MODEL",
    *(f"CLAUDE_CODE_{use}_MODEL" for use in ("SUBAGENT", "WORKFLOW_SUBAGENT", "WEB_SEARCH", "BG_CLASSIFIER")),
)
_MODEL_OPTIONS = ("--model", "--fallback-model", "--advisor")
_REMOTE = (
    *("--cloud", "--remote", "--environment", "--teleport", "--remote-control", "--rc", "--sdk-url", "--desktop"),
    *("--bg", "--background", "agents", "attach", "respawn", "remote-control", "ultrareview"),
)
_NETWORK = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NODE_EXTRA_CA_CERTS")
"""Network variables that are copied from the settings files into the environment.

Commands and web fetches need them, and Claude Code does not read them from its files when launched this way.
"""
_CLOUD_SUBAGENTS = "Agent(isolation:remote)"
_SWITCHES = {
    "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST": "1",
    "CLAUDE_CODE_SUBAGENT_MODEL_FORCE": "1",
    # Otherwise conversations with the models `default` and `sonnet[1m]` would never be compacted.
    "CLAUDE_CODE_DISABLE_1M_CONTEXT": "1",
    "CLAUDE_CODE_DISABLE_ADVISOR_TOOL": "1",
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",  # disables feedback, which uploads the conversation
    "OTEL_LOG_USER_PROMPTS": "0",
}


def start(served: Served, user: Invocation) -> Start:
    passed, arguments = take(take(user.arguments, *_MODEL_OPTIONS)[1], "--settings")
    # Claude Code reads only the last --settings, so merge the user's value with ours.
    theirs = _passed_settings(passed[-1], user.directory) if passed else {}
    files = {path: table(read_table(path), "env") for path in _files(user)}
    stored = merged(*files.values())
    # Exclude the project's settings files, because the user may not trust the project yet.
    trusted = merged(*(each for path, each in files.items() if path not in _project_files(user)))
    variables = {name: str(value) for name, value in table(theirs, "env").items()}
    ours = {
        "ANTHROPIC_BASE_URL": served.address,
        **dict.fromkeys((*CLAUDE_MODEL_VARIABLES, *_MINOR_MODELS), served.model),
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(served.context_tokens),
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(output_limit(served.context_tokens)),
        "CLAUDE_CODE_EXTRA_BODY": _extra_body(merged(user.environment, trusted, variables), served.model),
        **CLAUDE_VARIABLES,
        **_SWITCHES,
        **dict.fromkeys(("ANTHROPIC_API_KEY", *_PROVIDERS), ""),
        **without_proxy(served, user.environment, stored, variables),
    }
    # The user's variables go into --settings only if they must override a settings file. The others stay in the
    # environment, because any user of this machine can read the command line.
    contested = {name: variables[name] for name in variables if name in stored and name != "ANTHROPIC_AUTH_TOKEN"}
    permissions = table(theirs, "permissions")
    settings = {
        **theirs,
        "permissions": {**permissions, "deny": [*(permissions.get("deny") or ()), _CLOUD_SUBAGENTS]},
        **CLAUDE_SETTINGS,
        "model": served.model,
        "availableModels": [served.model],
        "disableRemoteControl": True,
        "disableAgentView": True,  # background sessions run in a process without our environment variables
        "env": {**contested, **ours},
    }
    network = {name: str(value) for name, value in trusted.items() if name.upper() in _NETWORK}
    environment = {**network, **variables, **ours, "ANTHROPIC_AUTH_TOKEN": served.key}
    return Start(environment, ("--settings", json.dumps(settings), *arguments))


def conflicts(served: Served, user: Invocation) -> Iterator[Conflict]:
    yield from remote_arguments(user.arguments, _REMOTE)
    for value in take(user.arguments, "--settings")[0][-1:]:
        _passed_settings(value, user.directory)  # validate early, before the model is loaded
    ours = (served.model, "inherit", "default", "best", "opusplan", *CLAUDE_ALIASES)
    for option in _MODEL_OPTIONS:
        if any(model not in ours for model in take(user.arguments, option)[0]):
            yield Conflict(option, ARGUMENTS)
    expected = {
        **dict.fromkeys(_PROVIDERS, ("0", "false")),
        **dict.fromkeys(_MINOR_MODELS, ours),
    }
    yield from (Conflict(name, "the environment") for name in _differing(user.environment, expected))
    expected |= {"ANTHROPIC_BASE_URL": (served.address,), **dict.fromkeys(CLAUDE_MODEL_VARIABLES, ours)}
    for path in _files(user):
        settings = read_table(path)
        variables = table(settings, "env")
        names = [*_differing(variables, expected), *proxies(served, variables)]
        names += _differing(settings, dict.fromkeys(("fallbackModel", "advisorModel"), ours))
        yield from (Conflict(name, str(path)) for name in names)
    for directory in dict.fromkeys((_own_directory(user), user.directory / ".claude")):
        skills = sorted(directory.glob("skills/*/SKILL.md"))
        for path in (*markdown_files(directory / "agents"), *markdown_files(directory / "commands"), *skills):
            if read_markdown(path)[0].get("model", "inherit") not in ours:
                yield Conflict("model", str(path))


def _extra_body(variables: SettingsTable, model: str) -> str:
    """Extra JSON fields for each request. They force our model, even if the user's `availableModels` allows others."""
    try:
        theirs = parse_json(str(variables.get("CLAUDE_CODE_EXTRA_BODY")))
    except ValueError:
        theirs = {}
    return json.dumps({**theirs, "model": model})


def _differing(settings: Mapping[str, Any], expected: Mapping[str, tuple[str, ...]]) -> list[str]:
    return [name for name, values in expected.items() if settings.get(name) and settings[name] not in values]


def _own_directory(user: Invocation) -> Path:
    return user.path("CLAUDE_CONFIG_DIR", user.home / ".claude")


def _project_files(user: Invocation) -> list[Path]:
    files = [user.directory / ".claude" / name for name in ("settings.json", "settings.local.json")]
    return [path for path in files if path != _own_directory(user) / "settings.json"]


def _files(user: Invocation) -> list[Path]:
    """The settings files, by rising precedence."""
    managed = user.managed(
        "etc/claude-code", "Library/Application Support/ClaudeCode", windows=("PROGRAMFILES", "ClaudeCode")
    )
    files = [
        user.path("CLAUDE_CONFIG_DIR", user.home) / ".claude.json",
        _own_directory(user) / "settings.json",
        *_project_files(user),
        *(each / "managed-settings.json" for each in managed),
        *(path for each in managed for path in sorted(each.glob("managed-settings.d/*.json"))),
        *user.profiles("com.anthropic.claudecode"),
    ]
    return list(dict.fromkeys(files))


def _passed_settings(value: str, directory: Path) -> SettingsTable:
    """The value of --settings, which is JSON or the path of a file."""
    path = None if value.lstrip().startswith("{") else directory / value
    try:
        settings = parse_json(read_text(path) if path else value)
    except ValueError as error:
        cause = f"{path} is missing or invalid" if path else "the JSON is invalid"
        raise BadInput(f"--settings cannot be read: {cause}", expected="a JSON object, or a file with one") from error
    if path:  # Make permission rules absolute (//path), because /path is relative to the settings file.
        base = re.sub(r"^(\w):", lambda drive: f"/{drive[1].lower()}", path.resolve().parent.as_posix()).rstrip("/")
        permissions = table(settings, "permissions")
        for kind in ("allow", "ask", "deny"):
            if isinstance(permissions.get(kind), list):
                permissions[kind] = [
                    re.sub(r"^(Read|Edit|Write)\(/(?!/)", lambda tool: f"{tool[1]}(/{base}/", str(rule))
                    for rule in permissions[kind]
                ]
    return settings
