"""Names of commands in ollama, vLLM, docker and other tools, and what they are called here."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

COMMANDS: Mapping[str, str] = {
    **dict.fromkeys(("ask", "generate", "complete", "prompt", "talk"), "run MODEL"),
    **dict.fromkeys(("download", "get", "fetch", "install", "add", "create", "import"), "pull MODEL"),
    **dict.fromkeys(("model", "search"), "models list"),
    **dict.fromkeys(("remove", "delete", "uninstall"), "rm MODEL"),
    **dict.fromkeys(("nodes", "peers", "devices", "top", "info", "health", "topology", "links"), "status"),
    **dict.fromkeys(("server", "start", "daemon", "agent", "api", "node"), "up"),
    **dict.fromkeys(("settings", "configure", "set"), "config"),
    **dict.fromkeys(("kill", "quit", "exit", "shutdown", "down"), "leave"),
    **dict.fromkeys(("pair", "login", "signin"), "join CODE"),
    **dict.fromkeys(("code", "token", "key"), "invite"),
    **dict.fromkeys(("benchmark", "measure"), "bench MODEL"),
    **dict.fromkeys(("preview", "place"), "plan MODEL"),
    "help": "--help",
}
MODELS: Mapping[str, str] = {
    **dict.fromkeys(("search", "info"), "models list"),
    **dict.fromkeys(("add", "get", "download", "fetch", "install", "create", "import"), "models pull MODEL"),
    **dict.fromkeys(("remove", "delete", "uninstall"), "models rm MODEL"),
    "ps": "ps",
    "show": "show MODEL",
    "load": "load MODEL",
    "unload": "unload MODEL",
}


def advice(words: Mapping[str, str], typed: Sequence[str]) -> str:
    """What to type instead of the unknown command `typed[0]` with its arguments; "" if it is not in `words`."""
    name, *arguments = typed
    ours = words.get(name.lower())
    if ours is None:
        return ""
    command, _, value = ours.partition(" MODEL")
    if ours.endswith(" MODEL"):
        given = [each for each in arguments if not each.startswith("-")]
        command += f" {shlex.join(given)}" if given else " MODEL"
    else:
        command += value
    return f"use `meshinfer {command}`"
