"""Ollama's commands for local models: `meshinfer list`, `ps`, `show` and `rm`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from meshinfer.base.errors import BadInput, Refused
from meshinfer.base.ids import ModelId
from meshinfer.base.units import format_bytes
from meshinfer.cli.agent_client import NoAgent, delete, get, own_node_ids, post
from meshinfer.cli.agent_lookup import agent_url, meant_model, mesh_names, usable_context
from meshinfer.cli.load import cache_tokens, is_answering, is_embedder
from meshinfer.cli.models import model_to_delete, remove_model, store_of
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    HomeOption,
    JsonOption,
    ModelArgument,
    VerboseOption,
    home_or_default,
    model_name,
)
from meshinfer.cli.plan import route
from meshinfer.cli.progress import waiting_text
from meshinfer.cli.shell_completion import mesh_models
from meshinfer.cli.status import name_of
from meshinfer.cli.terminal import Table, err, out, print_json, printable, with_home
from meshinfer.system.terminal import is_terminal
from meshinfer.transport.home_lock import api_of

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def list_usable(
    part: Annotated[str, typer.Argument(metavar="PART", help="Only models with this in their name.")] = "",
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """List the models that need no download: those of the mesh, and those of Ollama, LM Studio and the hub's cache."""
    rows = [row for row in _usable(home, api, api_key) if part.casefold() in f"{row['id']} {row['name']}".casefold()]
    if as_json:
        print_json(rows)
        return
    table = Table("NAME", "ID", "SIZE", "WHERE", right=("SIZE",))
    for row in rows:
        where = printable(", ".join(row["where"]))
        table.add_row(printable(row["name"]), row["digest"][:12] or "-", format_bytes(row["size_bytes"]), where)
    out.print(table, crop=False)
    err.print(with_home("`meshinfer models list` also shows models to download.", home), style="dim", soft_wrap=True)


def _usable(home: Path | None, api: str | None, api_key: str) -> list[dict[str, Any]]:
    from meshinfer.api.model_names import ModelNames
    from meshinfer.models.record_files import read_records
    from meshinfer.models.sources.other_stores import not_stored

    def row(model: str, digest: str, size_bytes: int, where: list[str]) -> dict[str, Any]:
        return {"id": model, "name": model, "digest": digest, "size_bytes": size_bytes, "where": where}

    rows: dict[str, dict[str, Any]] = {}
    if found := _instances(api, home, api_key):
        nodes = get(found[0], api_key, "/topology")["nodes"]
        for each in get(found[0], api_key, "/models")["models"]:
            where = [name_of(node, nodes) for node in dict.fromkeys([*each["node_ids"], *each.get("part_bytes", ())])]
            rows[each["model_id"]] = row(each["model_id"], each["digest"], each["file_bytes"], where)
    if not api:
        for held in store_of(home).held():
            rows.setdefault(held.model_id, row(held.model_id, held.digest, held.file_bytes, ["this node"]))
    names = mesh_names(found[0], api_key, rows) if found else ModelNames(rows, read_records(home_or_default(home)))
    for own in names.own_models():
        rows.setdefault(own.model_id, row(own.model_id, "", 0, [f"no laptop has {own.model_id}"]))
    listed = [
        each | {"id": meant.name, "name": name}
        for model_id, each in rows.items()
        for name, meant in names.listed(ModelId(model_id)).items()
        if meant.own or each["digest"]
    ]
    for other in () if api else not_stored(store_of(home), reads_headers=False):
        if not other.problem and other.model_id not in names.held:
            name = other.model_id if names.exact(other.name) else other.name  # that name is taken in the mesh
            listed.append(row(name, "", other.size_bytes, [other.program]))
    return listed


def ps(
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
) -> None:
    """List the loaded models, with their memory and the layers on each node.

    SIZE is the reserved memory, which `meshinfer stop` frees: weights, the whole KV cache, and the runners.
    """
    url, instances = _instances(api, home, api_key) or ("", [])
    if as_json:
        print_json(instances)
        return
    headings = (
        "NAME",
        "SIZE",
        "PROCESSOR",
        "CONTEXT",
        "KV CACHE",
        "STATE",
        "LAYERS",
        *(["INSTANCE"] if verbose else []),
    )
    table = Table(*headings, right=("SIZE", "CONTEXT", "KV CACHE"))
    nodes = get(url, api_key, "/topology")["nodes"] if instances else {}
    pinned = {model for card in nodes.values() for model in card.get("pinned", ())}
    is_broken = any(each["state"] == "broken" for each in instances)
    awaited = get(url, api_key, "/instance").get("waiting_for", []) if is_broken else []
    named = {each["node_id"]: each for each in awaited} | nodes
    for each in instances:
        state = waiting_text(each["model_id"], awaited) or _state(each)
        live = (seat for seat in each["seats"] if seat["node_id"] in nodes)
        processors = (seat.get("runs_on") or nodes[seat["node_id"]]["accelerator"] for seat in live)
        table.add_row(
            each["model_id"],
            format_bytes(sum(seat.get("promised_bytes") or seat.get("resident_bytes", 0) for seat in each["seats"])),
            printable("; ".join(dict.fromkeys(processors))),
            str(usable_context(url, api_key, each["model_id"]) or "-"),
            "-" if is_embedder(each) else str(cache_tokens(each["placement"])),
            state + (", pinned" if each["model_id"] in pinned else ""),
            route(each, named),
            *([each["instance_id"]] if verbose else []),
        )
    out.print(table, crop=False)
    if not url:
        err.print(with_home("No agent runs. `meshinfer run MODEL` starts one.", home), style="dim", soft_wrap=True)


def _state(instance: Any) -> str:
    if instance["state"] == "ready":
        return "ready" if not is_answering(instance) else "embedding" if is_embedder(instance) else "answering"
    return "broken" if instance["state"] == "broken" else f"{instance['state']} {instance['progress']:.0%}"


def _instances(api: str | None, home: Path | None, api_key: str) -> tuple[str, list[Any]] | None:
    """The agent's URL and the mesh's instances. None if no agent runs, unless `--api` names one."""
    try:
        url = agent_url(api, home)
        return url, get(url, api_key, "/instance")["instances"]
    except NoAgent:
        if api:
            raise
        return None


def show(
    model: ModelArgument,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    template: Annotated[bool, typer.Option("--template", help="Print only the chat template.")] = False,
    parameters: Annotated[bool, typer.Option("--parameters", help="Print only the parameters.")] = False,
    modelfile: Annotated[bool, typer.Option("--modelfile", help="Print only the Modelfile.")] = False,
    system: Annotated[bool, typer.Option("--system", help="Print only the system prompt.")] = False,
) -> None:
    """Show a model's architecture, size, context and capabilities. Starts the agent in the background if none runs."""
    from meshinfer.cli.autostart import provide_agent

    asked = {"template": template, "parameters": parameters, "modelfile": modelfile, "system": system, "json": as_json}
    chosen = [name for name, is_asked in asked.items() if is_asked]
    if len(chosen) > 1:
        raise typer.BadParameter(f"give only one of --{', --'.join(chosen)}")
    url = provide_agent(api, home, api_key)
    model = meant_model(url, api_key, model).name
    if as_json:
        print_json(post(url, api_key, "/api/show", {"model": model}))
    elif chosen:
        print_field(url, api_key, model, chosen[0])
    else:
        print_model(url, api_key, model)


def print_field(url: str, api_key: str, model: str, field: str) -> None:
    """Print one text of `/api/show`. A pipe gets it unchanged."""
    text: str = post(url, api_key, "/api/show", {"model": model}).get(field, "")
    if not text:
        err.print(f"{model} has no {field}.")
        return
    out.file.write((printable(text) if out.is_terminal else text).removesuffix("\n") + "\n")


def print_model(url: str, api_key: str, model: str) -> None:
    """Print the facts about a model of the mesh."""
    from meshinfer.models.formats.extras import extra_title

    shown = post(url, api_key, "/api/show", {"model": model})
    details, info = shown["details"], shown["model_info"]
    family, engines, extra = details["family"], info.get("meshinfer.engines", "mlx"), info.get("meshinfer.extra")
    if extra and extra != engines:
        engines += f" (needs {extra_title(extra)})"
    table = Table("", "")
    for label, value in (
        ("architecture", family),
        ("parameters", details["parameter_size"]),
        ("layers", info[f"{family}.block_count"]),
        ("context length", info[f"{family}.context_length"]),
        ("embedding length", info[f"{family}.embedding_length"]),
        ("quantization", details["quantization_level"]),
        ("format", details.get("format", "safetensors")),
        ("engines", engines),
        ("capabilities", ", ".join(shown["capabilities"])),
    ):
        table.add_row(f"  {label}", printable(str(value)))
    if info.get("meshinfer.tool_call_format") == "unknown":
        table.add_row("  tool calls", "unknown format; the model is prompted for the common one")
    if parent := details.get("parent_model"):
        table.add_row("  weights", printable(parent.removesuffix(":latest")))
    for name, _, value in (line.partition(" ") for line in shown.get("parameters", "").splitlines()):
        if name != "num_ctx":
            table.add_row(f"  {printable(name)}", printable(value))
    if system := " ".join(shown.get("system", "").split()):
        table.add_row("  system", printable(system if len(system) <= 60 else f"{system[:59]}…"))
    out.print(Text(model, style="bold"), table, sep="\n", crop=False)


_Models = Annotated[
    list[str],
    typer.Argument(metavar="MODEL", parser=model_name, autocompletion=mesh_models, help="Names from `meshinfer list`."),
]
_Yes = Annotated[bool, typer.Option("--yes", "-y", help="Accept a part of a name without asking.")]


def remove(models: _Models, home: HomeOption = None, api_key: ApiKeyOption = "", yes: _Yes = False) -> None:
    """Delete models from this node, and their automatic copies from others. An idle model is unloaded first."""
    url = api_of(home_or_default(home))
    for model in _to_delete(models, home, api_key, yes=yes):
        names, meant = model_to_delete(model, home, api_key)
        if url and meant and names.after_removal(meant)[1]:
            here, instances = own_node_ids(url, api_key), get(url, api_key, "/instance")["instances"]
            for each in instances:
                is_here = each["model_id"] == meant.model_id and any(seat["node_id"] in here for seat in each["seats"])
                if is_here and not is_answering(each):
                    delete(url, api_key, f"/instance/{each['instance_id']}")
        remove_model(model, home, api_key)


def remove_unloaded(models: _Models, home: HomeOption = None, api_key: ApiKeyOption = "", yes: _Yes = False) -> None:
    """Delete models from this node, and their automatic copies from others. A model that is loaded here is refused."""
    for model in _to_delete(models, home, api_key, yes=yes):
        remove_model(model, home, api_key)


def _to_delete(names: list[str], home: Path | None, api_key: str, *, yes: bool) -> list[str]:
    """The whole names of all these models, so that an ambiguous name deletes nothing."""
    return list(dict.fromkeys(_confirmed(name, home, api_key, yes=yes) for name in names))


def _confirmed(name: str, home: Path | None, api_key: str, *, yes: bool) -> str:
    """The model to delete. A part of a name needs consent: a repeated command would otherwise delete the next match."""
    from meshinfer.cli.model_choice import meant_among

    names, whole = model_to_delete(name, home, api_key)
    meant = whole or meant_among(name, names)
    model = meant.pulled_as or meant.name
    if yes or whole or meant.model_id not in names.held:
        return model
    if not is_terminal(sys.stdin):
        raise BadInput(f"{name!r} is only a part of the name {model}", do=f"`meshinfer rm {model}` deletes it")
    if not typer.confirm(f"Delete {model}?", err=True):
        raise Refused("nothing was deleted")
    return model
