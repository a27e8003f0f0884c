"""`meshinfer launch`: starts a coding agent of this machine with a model of the mesh."""

from __future__ import annotations

import os
import shutil
from typing import Annotated, Any

import typer

from meshinfer.base.errors import BadInput, MeshinferError, UnknownModel
from meshinfer.cli.asked_agent import agent_url, mesh_model, usable_context
from meshinfer.cli.coding_agents import CODING_AGENTS, Served
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, ModelOption
from meshinfer.cli.terminal import Steps, err

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_LEAST_CONTEXT = 16384
"""Tokens. The first request of a coding agent has up to 12,000."""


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
    program = shutil.which(known.program)
    if program is None:
        raise _NotInstalled(f"{known.program} is not installed", do=f"install it with `{known.install}`")
    url = agent_url(api, home)
    chosen = mesh_model(url, api_key, model) if model else _only_model(url, api_key)
    served = _served(url, api_key, chosen, context)
    err.print(f"Starting {known.program} with {served.model} and a context of {served.context_tokens} tokens.")
    if served.context_tokens < _LEAST_CONTEXT:
        err.print(f"This context may be too short for its first request: {_LEAST_CONTEXT} suffice.", style="yellow")
    start = known.start(served)
    os.execve(program, [program, *start.arguments, *(arguments or ())], {**os.environ, **start.environment})  # noqa: S606 - the coding agent gets the terminal and all signals


def models_to_use(url: str, api_key: str) -> list[str]:
    """The loaded models, or all of the mesh if none is loaded."""
    from meshinfer.cli.agent_client import get

    instances = get(url, api_key, "/instance")["instances"]
    loaded = sorted({each["model_id"] for each in instances if each["state"] != "broken"})
    return loaded or sorted(each["id"] for each in get(url, api_key, "/v1/models")["data"])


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

    steps = Steps()
    try:
        instance = Loader(url, api_key, model).ready({"model_id": model, "context": context}, suits, steps.tell)
    finally:
        steps.stop()
    usable = usable_context(url, api_key, model) or instance["placement"]["context_tokens"]
    return Served(url, api_key or "unused", model, min(context or usable, usable))
