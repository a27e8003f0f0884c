"""`meshinfer connect`: shows how to configure a client program for the mesh."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Annotated

import typer

from meshinfer.api.spec.clients import AGENT_CONTEXT, CLIENTS, EXAMPLE_MODEL
from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.cli.agent_client import login_key, post
from meshinfer.cli.agents.agent_lookup import agent_url, meant_model, model_capabilities, usable_context
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, ModelOption
from meshinfer.cli.output.access_texts import access_of, is_answered
from meshinfer.cli.output.terminal import err, out, printable, with_home
from meshinfer.extras.coding_agents.places import Invocation, Served
from meshinfer.extras.coding_agents.supported import CODING_AGENTS, models_to_use, warn_of_short_context
from meshinfer.system.programs import user_shell


def connect(
    client: Annotated[
        str | None, typer.Argument(metavar="CLIENT", show_default="list them", help="The program to connect.")
    ] = None,
    model: ModelOption = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
) -> None:
    """Show how to configure a program to use the mesh: OpenAI's clients, LangChain, Open WebUI, editors and more."""
    if client is None:
        for name, known in CLIENTS.items():
            out.print(f"{name:16}{known.title}")
        err.print("`meshinfer connect CLIENT` shows what to type.")
        return
    known = CLIENTS.get(client.lower())
    if known is None:
        raise BadInput(
            f"no client is called {client!r}",
            expected=f"one of {', '.join(CLIENTS)}",
            do="most other programs have a setting for an OpenAI-compatible server: `meshinfer connect open-webui`",
        )

    url = agent_url(api, home)
    chosen = meant_model(url, api_key, model).name if model else next(iter(models_to_use(url, api_key)), EXAMPLE_MODEL)
    context, takes_images = _facts(url, api_key, chosen)
    key = "YOUR_API_KEY" if login_key(url) else api_key or "unused"
    values = {"address": url, "model": chosen, "key": key, "context": str(context)}
    known = known.for_shell(user_shell())
    if takes_images:
        known = known.with_images()
    out.print(known.lines(values), soft_wrap=True)
    if known.hint:
        err.print_command(f"\n{known.advice(values)}")
    access = access_of(url, api_key)
    if is_answered(access) and access["url"] != url:
        advice = f"On another machine, use {access['url']} as the address, with a key from `meshinfer keys add NAME`."
        err.print(printable(f"\n{with_home(advice, home)} Never use the owner's key there."), soft_wrap=True)
    if agent := CODING_AGENTS.get(client.lower()):
        warn_of_short_context(agent, url, api_key, chosen, context)
        if conflicts := agent.conflicts(Served(url, key, chosen, context), Invocation((), os.environ)):
            lines = [f"These settings can send {agent.program}'s prompts to another provider or model:"]
            lines += [f"  {each}{'' if each.can_override else ' (launch cannot override it)'}" for each in conflicts]
            lines.append(f"Change them, or use `meshinfer launch {agent.program}`, which overrides them for one run.")
            err.print("\n".join(lines), style="yellow", soft_wrap=True)


def _facts(url: str, api_key: str, model: str) -> tuple[int, bool]:
    """The model's usable context, and whether it takes images."""
    if (context := usable_context(url, api_key, model)) is None:
        # The mesh does not list a model in another program's store. Showing it imports nothing.
        with suppress(MeshinferError):
            shown = post(url, api_key, "/api/show", {"model": model})
            family = shown["details"]["family"]
            return shown["model_info"][f"{family}.context_length"], "vision" in shown["capabilities"]
    return context or AGENT_CONTEXT, "vision" in model_capabilities(url, api_key).get(model, ())
