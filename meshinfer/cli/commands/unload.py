"""`meshinfer unload` and `stop`: free the memory of a model. Its files stay."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any
from urllib.parse import quote

import typer

from meshinfer.base.errors import MeshinferError, UnknownInstance
from meshinfer.base.units import format_bytes
from meshinfer.cli.agent_client import delete, get
from meshinfer.cli.agents.agent_lookup import agent_url, mesh_model, mesh_model_ids, mesh_names
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    HomeOption,
    JsonOption,
    ModelArgument,
    VerboseOption,
    model_name,
)
from meshinfer.cli.output.terminal import err, print_json, printable, warn
from meshinfer.cli.shell_completion import mesh_models

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def unload(
    model: ModelArgument,
    instance: Annotated[
        str | None,
        typer.Option(
            "--instance", metavar="ID", help="Only this instance, with its id from `meshinfer status --verbose`."
        ),
    ] = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Free a model's memory on all nodes. Its running responses end, its files stay."""
    from meshinfer.api.naming.model_names import ModelNames
    from meshinfer.cli.agents.model_choice import meant_among, whole_model
    from meshinfer.models.catalogue import is_alias

    # Do not restart an outdated agent, because that would unload the other models too.
    url = agent_url(api, home, updates=False)
    instances = get(url, api_key, "/instance")["instances"]
    loaded = [each["model_id"] for each in instances]
    names = mesh_names(url, api_key, loaded)
    # Resolve even a loaded id if this node maps it to a different model.
    if model not in loaded or names.id_here(model) != model:
        # Resolve against the loaded models first. An alias then selects the format that is loaded, and a name such as
        # `llama3.2` selects the size that is loaded.
        among_loaded = ModelNames(loaded, names.records)
        resolved = among_loaded.exact(model) if is_alias(model) and model not in names.held else None
        resolved = (
            resolved or names.exact(model) or whole_model(model, among_loaded) or meant_among(model, names, loaded)
        )
        model = resolved.model_id
    found = [
        each["instance_id"]
        for each in instances
        if each["model_id"] == model and instance in {None, each["instance_id"]}
    ]
    load = _forget_load(url, api_key, names.name_of_id(model)) if not found and instance is None else {}
    if load.get("forgotten") or load.get("needed_by") or load.get("warning"):
        err.print(f"{model} is not loaded{', and will not be loaded again at a restart' * load['forgotten']}.")
        _name_work([load])
        if as_json:
            print_json([])
        return
    if not found:
        named = f"{model} has no instance {instance}" if instance else f"{model} is not loaded"
        raise UnknownInstance(named, do="`meshinfer ps` shows what is")
    deleted = [delete(url, api_key, f"/instance/{instance_id}") for instance_id in found]
    if as_json:
        _name_work(deleted)
        print_json(deleted)
        return
    freed = format_bytes(sum(size for each in deleted for size in each["freed_bytes"].values()))
    named = f"{model} (instance{'s' * (len(found) > 1)} {', '.join(found)})" if verbose else model
    err.print(f"Unloaded {named} and freed {freed}.")
    _name_work(deleted)
    if any(each["unconfirmed"] for each in deleted):
        err.print(
            "Some of its nodes did not confirm this. They free their memory as soon as they learn of it.",
            style="yellow",
        )


def _name_work(answers: Sequence[Mapping[str, Any]]) -> None:
    commands = {each["command"]: each["name"] for answer in answers for each in answer.get("needed_by", ())}
    for command, name in commands.items():
        err.print(f"The batch {printable(name)} needs it, and will load it again.", style="yellow", soft_wrap=True)
        err.print_command(f"To end that batch: {command}")
    for warning in sorted({answer["warning"] for answer in answers if "warning" in answer}):
        warn(printable(warning))


def _forget_load(url: str, api_key: str, model: str) -> dict[str, Any]:
    """Cancel a saved `meshinfer load`, and return the agent's `ForgottenLoad`, if any.

    Otherwise a model that was evicted or did not fit would be loaded again when the agent restarts.
    """
    with suppress(MeshinferError):  # the model or its load is unknown
        stored = mesh_model(url, api_key, model)
        return delete(url, api_key, f"/loads/{quote(stored)}")
    return {}


def stop(
    model: Annotated[
        str | None,
        typer.Argument(
            metavar="MODEL", parser=model_name, autocompletion=mesh_models, help="A name from `meshinfer ps`."
        ),
    ] = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Free a model's memory on all laptops. Its files stay, and the agent runs until `meshinfer leave`."""
    if model is None:
        raise typer.BadParameter(
            "`meshinfer stop MODEL` frees a model's memory, `meshinfer leave` ends this node's agent",
            param_hint="MODEL",
        )
    try:
        unload(model, None, home, api, api_key, as_json, verbose)
    except UnknownInstance:
        url = agent_url(api, home, updates=False)
        if (stored := mesh_model(url, api_key, model)) not in mesh_model_ids(url, api_key):
            raise
        err.print(f"{stored} is not loaded.")  # as in Ollama, this is not an error
        if as_json:
            print_json([])
