"""Points the coding agent pi at the mesh, and finds the user's conflicting settings.

No argument or variable defines a provider, so the extension `pi_provider.js` registers ours. `--model` overrides both
the default model and the model of a resumed session. `--models` keeps Ctrl+P from cycling to another provider.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from meshinfer.api.spec.clients import output_limit
from meshinfer.extras.coding_agents.places import (
    ARGUMENTS,
    Conflict,
    Invocation,
    Served,
    Start,
    read_table,
    take,
    without_proxy,
)

_EXTENSION = Path(__file__).with_name("pi_provider.js")
_OVERRIDDEN = ("--provider", "--model", "--models", "--api-key")
_COMMANDS = ("install", "remove", "uninstall", "update", "list", "config", "auth", "mcp")
"""Subcommands that use no model and are passed on unchanged. After our options, pi would read them as a prompt."""


def start(served: Served, user: Invocation) -> Start:
    if user.arguments and user.arguments[0] in _COMMANDS:
        return Start({}, tuple(user.arguments))
    model = {
        "id": served.model,
        "name": served.model,
        "reasoning": False,  # pi then sends no reasoning effort, so the model's default applies
        "input": ["text", "image"] if served.takes_images else ["text"],
        "cost": dict.fromkeys(("input", "output", "cacheRead", "cacheWrite"), 0),
        "contextWindow": served.context_tokens,
        "maxTokens": output_limit(served.context_tokens),
    }
    provider = {
        "baseUrl": f"{served.address}/v1",
        "api": "openai-completions",
        # Pass the key by variable: pi would expand `$` in a literal key, and execute a key that starts with `!`.
        "apiKey": "$PI_MESH_KEY",
        "models": [model],
    }
    environment = {"PI_MESH_PROVIDER": json.dumps(provider), "PI_MESH_KEY": served.key, "PI_OFFLINE": "1"}
    choice = ("--provider", "meshinfer", "--model", served.model, "--models", f"meshinfer/{served.model}")
    return Start(
        environment | without_proxy(served, user.environment),
        ("--extension", str(_EXTENSION), *choice, *take(user.arguments, *_OVERRIDDEN)[1]),
    )


def conflicts(served: Served, user: Invocation) -> Iterator[Conflict]:
    ours = ("meshinfer", served.model, f"meshinfer/{served.model}")
    for name in _OVERRIDDEN:
        if any(value not in ours for value in take(user.arguments, name)[0]):
            yield Conflict(name, ARGUMENTS)
    for directory in (user.path("PI_CODING_AGENT_DIR", user.home / ".pi" / "agent"), user.directory / ".pi"):
        settings = read_table(path := directory / "settings.json")
        for name in ("defaultProvider", "defaultModel", "httpProxy"):
            if settings.get(name) and settings[name] not in ours:
                yield Conflict(name, str(path))
