"""`meshinfer list`, `ps` and `show`: the equivalents of Ollama's commands for local models."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshinfer.base.ids import ModelId
from meshinfer.base.units import format_bytes
from meshinfer.cli.agent_client import NoAgent, get, post, visible_nodes
from meshinfer.cli.agents.agent_lookup import agent_url, home_names, meant_model, mesh_names, store_of, usable_context
from meshinfer.cli.agents.instances import cache_tokens, is_answering, is_embedder
from meshinfer.cli.model_files.model_facts import print_field, print_model
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    HomeOption,
    JsonOption,
    ModelArgument,
    VerboseOption,
    home_or_default,
)
from meshinfer.cli.output.mesh_texts import interruption_lines, name_of, reduced_text, route, without_cpu_name
from meshinfer.cli.output.progress import load_text, waiting_text
from meshinfer.cli.output.terminal import Table, err, out, print_json, printable, with_home
from meshinfer.transport.home_lock import agent_runs

if TYPE_CHECKING:
    from meshinfer.api.admin.schemas import InstanceAnswer, InstancesAnswer, NodeAnswer, SeatAnswer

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
    table = Table("NAME", "ID", "SIZE", "WHERE", right=("SIZE",), lifts_names=True)
    for row in rows:
        where = printable(", ".join(each + " (part)" * (each in row.get("in_part", ())) for each in row["where"]))
        where = "this laptop (private)" if "is_private" in row else where
        table.add_row(printable(row["name"]), row["digest"][:12] or "-", format_bytes(row["size_bytes"]), where)
    out.print(table, crop=False)
    err.print(with_home("`meshinfer models list` also shows models to download.", home), style="dim", soft_wrap=True)


def _usable(home: Path | None, api: str | None, api_key: str) -> list[dict[str, Any]]:
    from meshinfer.models.sources.other_stores import not_stored

    def row(model: str, digest: str, size_bytes: int, where: list[str]) -> dict[str, Any]:
        return {"id": model, "name": model, "digest": digest, "size_bytes": size_bytes, "where": where}

    rows: dict[str, dict[str, Any]] = {}
    if found := _loaded(api, home, api_key):
        nodes = visible_nodes(found[0], api_key)
        for each in get(found[0], api_key, "/models")["models"]:
            parts = each.get("part_bytes", {})
            where = [name_of(node, nodes) for node in dict.fromkeys([*each["node_ids"], *parts])]
            rows[each["model_id"]] = row(each["model_id"], each["digest"], each["file_bytes"], where)
            rows[each["model_id"]]["in_part"] = [name_of(node, nodes) for node in parts]
    if not api:
        for held in store_of(home).held():
            rows.setdefault(held.model_id, row(held.model_id, held.digest, held.file_bytes, ["this node"]))
    names = mesh_names(found[0], api_key, rows) if found else home_names(home, api_key, rows)
    for own in names.own_models():
        rows.setdefault(own.model_id, row(own.model_id, "", 0, [f"no laptop has {own.model_id}"]))
    listed = [
        each | {"id": resolved.name, "name": name} | ({"is_private": True} if resolved.is_private else {})
        for model_id, each in rows.items()
        for name, resolved in names.listed(ModelId(model_id)).items()
        if resolved.own or each["digest"]
    ]
    for other in () if api else not_stored(store_of(home), reads_headers=False):
        if not other.problem and (model_id := names.id_here(other.model_id)) not in names.held:
            is_taken = (resolved := names.exact(other.name)) and (resolved.own or resolved.model_id != model_id)
            name = model_id if is_taken else other.name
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

    SIZE is the memory that `meshinfer stop` frees. CONTEXT is how long a conversation can get.
    An extra instance takes parallel requests, and gives its memory to any model that needs it.
    """
    url, loaded = _loaded(api, home, api_key) or ("", {"instances": []})
    instances = loaded["instances"]
    if as_json:
        print_json(instances)
        return
    from meshinfer.cli.output.speculation import drafts_text

    more = ("KV CACHE NOW", "INSTANCE", *(["DRAFTS"] * any(map(drafts_text, instances)))) if verbose else ()
    headings = ("NAME", "SIZE", "PROCESSOR", "CONTEXT", "STATE", "LAYERS", *more)
    right = ("SIZE", "CONTEXT", "KV CACHE NOW")
    table = Table(*headings, right=right, folds=() if verbose else ("LAYERS",), lifts_names=not verbose)
    nodes = visible_nodes(url, api_key) if instances else {}
    pinned = {model for card in nodes.values() for model in card.get("pinned", ())}
    awaited, extras = loaded.get("waiting_for", []), loaded.get("extra_ids", ())
    named = {each["node_id"]: each for each in awaited} | nodes
    names = map(mesh_names(url, api_key).name_of_id, (each["model_id"] for each in instances)) if instances else ()
    for each, name in zip(instances, names, strict=True):
        state = waiting_text(each["model_id"], awaited) or _state(each) + ", from disk" * each.get("from_disk", False)
        state += ", reduced" if "reduced" in each else ""
        live = (seat for seat in each["seats"] if seat["node_id"] in nodes)
        processors = (_processor(seat, nodes[seat["node_id"]], verbose=verbose) for seat in live)
        size = sum(seat.get("promised_bytes") or seat.get("resident_bytes", 0) for seat in each["seats"])
        details = {
            "KV CACHE NOW": "-" if is_embedder(each) else str(cache_tokens(each["placement"])),
            "INSTANCE": each["instance_id"],
            "DRAFTS": drafts_text(each),
        }
        table.add_row(
            name,
            format_bytes(size) if size or nodes else "-",  # a client's API key has no access to sizes or nodes
            ("; " if verbose else ", ").join(dict.fromkeys(processors)),
            str(usable_context(url, api_key, name) or "-"),
            state + (", extra" if each["instance_id"] in extras else ", pinned" if each["model_id"] in pinned else ""),
            route(each, named),
            *(details[heading] for heading in more),
        )
    out.print(table, crop=False)
    for each in instances:
        if reduced := reduced_text(each):
            err.print(printable(f"{each['model_id']} is {reduced}."), markup=False, soft_wrap=True)
    for line in interruption_lines(loaded.get("interruptions", ()), home):
        err.print(line)
    if not url:
        is_starting = agent_runs(home_or_default(home))
        text = "The agent is starting." if is_starting else "No agent runs. `meshinfer run MODEL` starts one."
        err.print(with_home(text, home), style="dim", soft_wrap=True)


def _processor(seat: SeatAnswer, node: NodeAnswer, *, verbose: bool) -> str:
    """The device on which a seat computes. `verbose` adds the engine, the CPU's name and the experts' location."""
    from meshinfer.topology.engines import profile_of

    runs_on: str = seat.get("runs_on") or node.get("accelerator", "?")
    if verbose:
        return printable(runs_on)
    if (engine := profile_of(seat.get("engine", ""))).offloads:  # only `runs_on` lists such a seat's devices
        return printable(runs_on.removeprefix(f"{engine.title} on ").partition(", ")[0])
    return without_cpu_name(node.get("accelerator", "?"))


def _state(instance: InstanceAnswer) -> str:
    if instance["state"] == "ready":
        return "ready" if not is_answering(instance) else "embedding" if is_embedder(instance) else "answering"
    return "broken" if instance["state"] == "broken" else f"{instance['state']} {load_text(instance)}"


def _loaded(api: str | None, home: Path | None, api_key: str) -> tuple[str, InstancesAnswer] | None:
    """The agent's URL and its list of instances. If no agent runs, returns None, or raises if `--api` was given."""
    try:
        url = agent_url(api, home)
        return url, get(url, api_key, "/instance")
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
    from meshinfer.cli.conversation.autostart import provide_agent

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
