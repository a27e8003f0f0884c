"""`meshinfer launch`: starts a coding agent of this machine with a model of the mesh.

Each agent is configured through its documented environment variables and arguments. Its own configuration is not changed.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from meshinfer.base.errors import BadInput, MeshinferError, UnknownModel
from meshinfer.cli.agent_client import get
from meshinfer.cli.agent_lookup import agent_url, embedders, mesh_model, model_capabilities, usable_context
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, ModelOption
from meshinfer.cli.terminal import Steps, err
from meshinfer.system.processes import replace_process
from meshinfer.system.programs import find_program, program_command, user_shell

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_LEAST_CONTEXT = 16384
"""Tokens. The first request of a coding agent has up to 12,000."""

_ANSWER_TOKENS = 8192
"""Longest response that opencode asks for. It keeps as much of the context free."""


@dataclass(frozen=True, slots=True)
class Served:
    """A loaded model, and the node that serves it."""

    address: str
    key: str
    model: str
    context_tokens: int
    takes_images: bool = False


@dataclass(frozen=True, slots=True)
class Start:
    """What a coding agent is started with."""

    environment: Mapping[str, str]
    arguments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class CodingAgent:
    program: str
    install: str
    start: Callable[[Served], Start]


def _claude(served: Served) -> Start:
    models = ("MODEL", *(f"DEFAULT_{size}_MODEL" for size in ("HAIKU", "SONNET", "OPUS")))
    elsewhere = ("ANTHROPIC_API_KEY", *(f"CLAUDE_CODE_USE_{cloud}" for cloud in ("BEDROCK", "VERTEX", "FOUNDRY")))
    environment = {
        "ANTHROPIC_BASE_URL": served.address,
        **{f"ANTHROPIC_{name}": served.model for name in models},
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(served.context_tokens),
        **dict.fromkeys(elsewhere, ""),
    }
    # Variables in the user's settings.json would replace those of the process. The key stays out of the arguments, which
    # other users of the machine can read.
    return Start({**environment, "ANTHROPIC_AUTH_TOKEN": served.key}, ("--settings", json.dumps({"env": environment})))


def _codex(served: Served) -> Start:
    provider = {
        "name": "meshinfer",
        "base_url": f"{served.address}/v1",
        "env_key": "MESHINFER_API_KEY",
        "wire_api": "responses",
    }
    settings = {
        "model": json.dumps(served.model),
        "model_provider": '"meshinfer"',
        "model_context_window": str(served.context_tokens),
        **{f"model_providers.meshinfer.{name}": json.dumps(value) for name, value in provider.items()},
    }
    return Start(
        {"MESHINFER_API_KEY": served.key},
        tuple(word for name, value in settings.items() for word in ("-c", f"{name}={value}")),
    )


def _opencode(served: Served) -> Start:
    model = f"meshinfer/{served.model}"
    limit = {"context": served.context_tokens, "output": min(_ANSWER_TOKENS, served.context_tokens // 4)}
    images = {"attachment": True, "modalities": {"input": ["text", "image"], "output": ["text"]}}
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "name": "meshinfer",
        "options": {"baseURL": f"{served.address}/v1", "apiKey": served.key},
        "models": {served.model: {"limit": limit, **(images if served.takes_images else {})}},
    }
    configuration = {"model": model, "small_model": model, "provider": {"meshinfer": provider}}
    return Start({"OPENCODE_CONFIG_CONTENT": json.dumps(configuration)})


CODING_AGENTS: Mapping[str, CodingAgent] = {
    "claude": CodingAgent("claude", "npm install -g @anthropic-ai/claude-code", _claude),
    "codex": CodingAgent("codex", "npm install -g @openai/codex", _codex),
    "opencode": CodingAgent("opencode", "npm install -g opencode-ai", _opencode),
}


class _NotInstalled(MeshinferError):
    """The coding agent is not on the PATH."""


def launch(
    coding_agent: Annotated[str, typer.Argument(metavar="AGENT", help=f"One of {', '.join(CODING_AGENTS)}.")],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="ARGUMENTS", help="For the coding agent. Those after `--` go to it unchanged."),
    ] = None,
    model: ModelOption = None,
    context: Annotated[
        int | None,
        typer.Option(
            "--context",
            min=1,
            show_default="all that the model and the mesh allow",
            help="Context for the coding agent, in tokens. Its KV cache is reserved at once.",
        ),
    ] = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Start a coding agent (Claude Code, Codex, opencode) with a model of the mesh. Its own settings stay as they are."""
    known = CODING_AGENTS.get(coding_agent)
    if known is None:
        raise BadInput(
            f"no coding agent is called {coding_agent!r}",
            expected=f"one of {', '.join(CODING_AGENTS)}",
            do="`meshinfer connect` shows how other programs use the mesh",
        )
    program = find_program(known.program)
    if program is None:
        # PowerShell would take npm.ps1, which its default execution policy refuses.
        install = known.install.replace("npm ", "npm.cmd ", 1) if user_shell() == "powershell" else known.install
        raise _NotInstalled(f"{known.program} is not installed", do=f"install it with `{install}`")
    url = agent_url(api, home)
    chosen = mesh_model(url, api_key, model) if model else _only_model(url, api_key)
    served = _served(url, api_key, chosen, context)
    err.print(f"Starting {known.program} with {served.model} and a context of {served.context_tokens} tokens.")
    if served.context_tokens < _LEAST_CONTEXT:
        err.print(f"This context may be too short for its first request: {_LEAST_CONTEXT} suffice.", style="yellow")
    start = known.start(served)
    command = program_command(program, [*start.arguments, *(arguments or ())])
    try:
        replace_process(command, {**os.environ, **start.environment})
    except OSError as error:
        raise MeshinferError(f"{program} cannot be started: {error.strerror}") from error


def models_to_use(url: str, api_key: str) -> list[str]:
    """The loaded language models, or all of the mesh if none is loaded."""
    instances = get(url, api_key, "/instance")["instances"]
    others = embedders(url, api_key)
    loaded = sorted({each["model_id"] for each in instances if each["state"] != "broken"} - others)
    return loaded or sorted({each["id"] for each in get(url, api_key, "/v1/models")["data"]} - others)


def _only_model(url: str, api_key: str) -> str:
    found = models_to_use(url, api_key)
    if not found:
        raise UnknownModel("the mesh has no model", do="get one, for example with `meshinfer pull qwen3-30b-a3b`")
    if len(found) > 1:
        raise BadInput("several models could be used", expected=f"--model with one of {', '.join(found)}")
    return found[0]


def _served(url: str, api_key: str, model: str, context: int | None) -> Served:
    """The model, loaded, with the context that a conversation can reach."""
    from meshinfer.cli.load import Loader, has_cache_for

    def suits(placement: Any) -> bool:
        return context is None or has_cache_for(placement, context, None)

    with Steps() as steps:
        instance = Loader(url, api_key, model).ready({"model_id": model, "context": context}, suits, steps.tell)
    usable = usable_context(url, api_key, model) or instance["placement"]["context_tokens"]
    takes_images = "vision" in model_capabilities(url, api_key).get(model, ())
    return Served(url, api_key or "unused", model, min(context or usable, usable), takes_images)
