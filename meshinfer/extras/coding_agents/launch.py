"""`meshinfer launch`: starts a coding agent of this machine with a model of the mesh."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from meshinfer.api.spec.clients import AGENT_CONTEXT
from meshinfer.base.errors import BadInput, Forbidden, MeshinferError
from meshinfer.base.units import format_wait
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.agent_lookup import agent_url, meant_model, model_capabilities, usable_context, weights_of
from meshinfer.cli.agents.instances import Loader, has_cache_for
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, ModelOption, token_count
from meshinfer.cli.output.terminal import Steps, err
from meshinfer.extras.coding_agents.places import ARGUMENTS, Invocation, Served
from meshinfer.extras.coding_agents.supported import (
    CODING_AGENTS,
    CodingAgent,
    only_model,
    require_able_model,
    warn_of_short_context,
)
from meshinfer.system.processes import replace_process
from meshinfer.system.programs import find_program, program_command, user_shell

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import PlacementAnswer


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
            parser=token_count,
            show_default="all that the model and the mesh allow",
            help="Context for the coding agent, in tokens. Its KV cache is reserved at once.",
        ),
    ] = None,
    anyway: Annotated[
        bool,
        typer.Option("--anyway", help="Start even if the model calls no tools, or the first request does not fit."),
    ] = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Start a coding agent (Claude Code, Codex, opencode, pi) with a model of the mesh.

    Its own settings stay as they are.
    """
    known = CODING_AGENTS.get(coding_agent)
    if known is None:
        raise BadInput(
            f"no coding agent is called {coding_agent!r}",
            expected=f"one of {', '.join(CODING_AGENTS)}",
            do="`meshinfer connect` shows how other programs use the mesh",
        )
    program = find_program(known.program)
    if program is None:
        # Suggest npm.cmd, because PowerShell would run npm.ps1, which its default execution policy blocks.
        install = known.install.replace("npm ", "npm.cmd ", 1) if user_shell() == "powershell" else known.install
        raise _NotInstalled(f"{known.program} is not installed", do=f"install it with `{install}`")
    url = agent_url(api, home)
    chosen = meant_model(url, api_key, model).name if model else only_model(url, api_key, known)
    user = Invocation(arguments or (), os.environ)
    # Check before loading the model, which takes minutes.
    usable = usable_context(url, api_key, chosen) or context or known.least_context_tokens
    expected = Served(url, api_key, chosen, min(context or usable, usable))
    _check(known, expected, user)
    if not anyway:
        require_able_model(known, expected, user, api_key)
    served = _served(url, api_key, chosen, context)
    err.print(f"Starting {known.program} with {served.model} and a context of {served.context_tokens} tokens.")
    warn_of_short_context(known, url, api_key, served.model, served.context_tokens)
    _print_first_wait(url, api_key, chosen, known.prompt_tokens(user))
    start = known.start(served, user)
    command = program_command(program, start.arguments)
    try:
        replace_process(command, {**os.environ, **start.environment})
    except OSError as error:
        raise MeshinferError(f"{program} cannot be started: {error.strerror}") from error


def _check(agent: CodingAgent, served: Served, user: Invocation) -> None:
    """Refuse to launch if a conflicting setting cannot be overridden, and warn about ignored arguments."""
    conflicts = agent.conflicts(served, user)
    if fixed := [str(each) for each in conflicts if not each.can_override]:
        raise BadInput(
            f"{agent.program} was not started, because its prompts could miss the mesh's model: {'; '.join(fixed)}",
            do="remove that, or have your administrator remove it; launch cannot override it",
        )
    for each in conflicts:
        if each.place == ARGUMENTS:
            err.print(f"Ignoring {each}: launch chooses the provider and the model.", style="yellow", soft_wrap=True)


def _print_first_wait(url: str, api_key: str, model: str, tokens: int) -> None:
    with suppress(MeshinferError):  # a guest cannot ask the planner
        query = {"model_id": weights_of(url, api_key, model), "prompt_tokens": tokens, "replace": True}
        answer = get(url, api_key, "/instance/previews", query)
        if prediction := answer["previews"][0]["prediction"]:
            shared = answer.get("shared_prefill")
            wait = format_wait(shared["seconds"] if shared else prediction["ttft_seconds"])
            err.print(f"Its first turn should begin after about {wait}, unless its {tokens} tokens are cached.")


def _served(url: str, api_key: str, model: str, context: int | None) -> Served:
    """Load the model, and return its connection details and the maximum context of a conversation."""

    def suits(placement: PlacementAnswer) -> bool:
        return context is None or has_cache_for(placement, context, None)

    reserved = AGENT_CONTEXT
    with Steps() as steps, suppress(Forbidden):  # a guest's first request loads the model
        loader = Loader(url, api_key, weights_of(url, api_key, model))
        instance = loader.ready({"model_id": model, "context": context}, suits, steps.tell)
        reserved = instance["placement"]["context_tokens"]
    usable = usable_context(url, api_key, model) or reserved
    takes_images = "vision" in model_capabilities(url, api_key).get(model, ())
    return Served(url, api_key or "unused", model, min(context or usable, usable), takes_images)
