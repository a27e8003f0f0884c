"""`meshinfer cache`: shows, clears and switches the prefix cache on disk.

If no agent is running, the commands edit the home directory directly. Mesh-wide changes then reach the other nodes when
this node next connects to them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlencode

import typer
from rich.text import Text

from meshinfer.base.errors import BadInput, UnknownModel
from meshinfer.base.units import format_bytes, format_layers, format_wait
from meshinfer.cli.agent_client import NoAgent, delete, get, given, put
from meshinfer.cli.agents.agent_lookup import agent_url, home_names, mesh_names, require_updated_agent
from meshinfer.cli.agents.home_cache import cache_in_home, clear_in_home, is_between_meshes, own_node_name
from meshinfer.cli.configuration.settings_file import VARIABLES, store
from meshinfer.cli.options import (
    ApiKeyOption,
    ApiOption,
    App,
    HomeOption,
    JsonOption,
    home_or_default,
    model_name,
    refuse_options_before_command,
)
from meshinfer.cli.output.terminal import Table, err, out, print_json, printable, with_home
from meshinfer.cli.shell_completion import mesh_models
from meshinfer.transport.home_lock import agent_runs

if TYPE_CHECKING:
    from meshinfer.api.admin.cache import CacheAnswer, NodeCache
    from meshinfer.prefix_cache.privacy import CachePrivacy

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

app = App(rich_markup_mode="markdown")

_STATES = {"on": "on", "off_for_node": "off", "off_for_mesh": "off for the mesh"}
_FOLLOW_LATER = "No agent runs here. The other nodes follow when this one joins them again."
_ONLY_HERE = "This laptop has not run in its new mesh yet, so no other laptop is cleared."

_MeshOption = Annotated[bool, typer.Option("--mesh", help="For all nodes, also those that are away or join later.")]


@dataclass(frozen=True, slots=True)
class _Target:
    """The agent that a command addresses. If `url` is None, no agent runs and the command edits the home directly."""

    url: str | None
    api_key: str
    home: Path | None


@app.callback(invoke_without_command=True)
def cache(
    context: typer.Context,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Show, clear or switch off the prefix cache on the disks of the mesh.

    The cache lets a conversation resume at once after a restart or a failover. Its files are encrypted, but can
    confirm a guessed prompt.
    """
    if context.invoked_subcommand is not None:
        refuse_options_before_command(context)
        return
    target = _target(api, api_key, home)
    answer = get(target.url, api_key, "/cache") if target.url else cache_in_home(home)
    if as_json:
        print_json(answer)
        return
    out.print(nodes_table(answer["nodes"], time.time()), crop=False)
    if lines := list(replica_lines(answer)):
        out.print("", Text("Replicas", style="bold"), *(Text(printable(line)) for line in lines), sep="\n", crop=False)
    _warn_of_unreached(answer, "")
    if target.url is None:
        _note("No agent runs here, so this is only this node's cache.", home)
    if not answer["mesh_enabled"]:
        _note("The cache on disk is off for the mesh. `meshinfer cache on --mesh` switches it on.", home)


@app.command()
def clear(
    model: Annotated[
        str | None,
        typer.Argument(metavar="MODEL", parser=model_name, autocompletion=mesh_models, help="Only this model's cache."),
    ] = None,
    node: Annotated[
        str | None,
        typer.Option("--node", metavar="NAME", help="Only on this node. Other nodes keep their copies."),
    ] = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Delete the prefix cache on all nodes. Nodes that are away delete theirs when they return.

    Files, batches and stored responses stay. `meshinfer stored` shows yours.
    """
    target = _target(api, api_key, home)
    model_id = model and _cached_model(target, model)
    if target.url:
        require_updated_agent(target.url, api_key, "also delete files and batches")
        answer = delete(target.url, api_key, f"/cache?{urlencode(given(model=model_id, node=node))}")
    elif node not in {None, own_node_name(home)}:
        raise BadInput(f"without an agent, only the node {own_node_name(home)} can be named", do="run `meshinfer up`")
    else:
        answer = clear_in_home(home, model_id or "", on_mesh=node is None)
    if as_json:
        print_json(answer)
        return
    of_model = f" of {model_id}" if model_id else ""
    err.print(printable(f"Cleared the prefix cache{of_model} on {_named(answer)}{_freed(answer)}."), soft_wrap=True)
    _warn_of_unreached(answer, "" if node else " Its cache is cleared when it is back.")
    if target.url is None and node is None:
        _note(_ONLY_HERE if is_between_meshes(home) else _FOLLOW_LATER, home)


@app.command()
def off(
    mesh: _MeshOption = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Delete this node's cache on disk, and keep it off. No node stores this node's requests.

    The node takes no new files, batches or copies of responses. Those that it has stay.
    """
    _switch(_target(api, api_key, home), on=False, of_mesh=mesh, as_json=as_json)


@app.command()
def on(
    mesh: _MeshOption = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
) -> None:
    """Store the prefix cache on this node's disk again."""
    _switch(_target(api, api_key, home), on=True, of_mesh=mesh, as_json=as_json)


def _switch(target: _Target, *, on: bool, of_mesh: bool, as_json: bool) -> None:
    home = target.home

    def switch(privacy: CachePrivacy) -> None:
        if of_mesh:
            privacy.adopt(privacy.rules.switched(on=on, now_ms=time.time_ns() // 1_000_000))
        else:
            store(home_or_default(home), "disk_cache", on)
            privacy.switch(on=on)

    if target.url:
        if not on:
            require_updated_agent(target.url, target.api_key, "also delete files and batches")
        answer = put(target.url, target.api_key, "/cache", {"enabled": on, "scope": "mesh" if of_mesh else "node"})
    elif of_mesh and is_between_meshes(home):
        raise BadInput("this laptop has not run in its new mesh yet", do="run `meshinfer up` first")
    else:
        answer = cache_in_home(home, switch, has_cleared=not on)
    if as_json:
        print_json(answer)
        return
    where = "the mesh" if of_mesh else _named(answer)
    err.print(printable(f"Switched the cache on disk {'on' if on else 'off'} for {where}{_freed(answer)}."))
    _warn_of_unreached(answer, " It follows when it is back.")
    if on and not answer["mesh_enabled"]:
        _note("It is still off for the mesh. `meshinfer cache on --mesh` switches it on.", home, "yellow")
    for node in answer["nodes"] if on else ():
        if node["state"] == "off_for_node":
            _note(f"{node['name']} stays off until `meshinfer cache on` there.", home)
    if not on and not of_mesh:
        _note("Other nodes keep their caches. `meshinfer cache clear` deletes those.", home)
    if not of_mesh and os.environ.get(variable := VARIABLES.get("disk_cache", "")):
        _note(f"{variable} is set, and overrides this at the next start.", home, "yellow")
    if target.url is None and of_mesh:
        _note(_FOLLOW_LATER, home)


def _target(api: str | None, api_key: str, home: Path | None) -> _Target:
    try:
        url = agent_url(api, home)
        get(url, api_key, "/node_id")
    except NoAgent:
        if api or agent_runs(home_or_default(home)):
            raise
        return _Target(None, api_key, home)
    return _Target(url, api_key, home)


def _cached_model(target: _Target, name: str) -> str:
    """Resolve `name` against the models of the mesh and of its caches."""
    from meshinfer.cli.agents.model_choice import meant_among

    answer = get(target.url, target.api_key, "/cache") if target.url else cache_in_home(target.home)
    known = {each["model_id"] for node in answer["nodes"] for each in node["models"]}
    names = mesh_names(target.url, target.api_key, known) if target.url else home_names(target.home, "", known)
    model_id = meant_among(name, names).model_id
    if model_id not in names.held and "/" not in model_id:
        raise UnknownModel(f"there is no cache of a model {name!r}", do="`meshinfer cache` shows the cached models")
    return model_id


def nodes_table(nodes: list[NodeCache], now: float) -> Table:
    """A row for each node, and below it one for each of its models."""
    table = Table("NODE", "CACHE", "SIZE", "LIMIT", "LAST USE", right=("SIZE", "LIMIT"))
    for node in nodes:
        is_on = node["state"] == "on"
        state = Text(_STATES.get(node["state"], printable(node["state"])), style="green" if is_on else "yellow")
        size = format_bytes(node["size_bytes"]) if is_on or node["size_bytes"] else ""
        table.add_row(printable(node["name"]), state, size, format_bytes(node["max_bytes"]) if is_on else "", "")
        for model in node["models"]:
            used = _ago(now - model["used_at"])
            table.add_row(f"  {printable(model['model_id'])}", "", format_bytes(model["size_bytes"]), "", used)
    return table


def replica_lines(answer: CacheAnswer) -> Iterator[str]:
    """Yield a line per layer range: the node that holds its KV cache replica, and the replica's lag in tokens."""
    names = {node["node_id"]: node["name"] for node in (*answer["nodes"], *answer["unreached"])}
    for each in answer["replicas"] if len(names) > 1 and answer["mesh_enabled"] else ():
        holder, behind = each["replica_node_id"], each["behind_tokens"]
        state = "not started" if behind is None else f"{behind:,} tokens behind" if behind else "up to date"
        # If only the backup's cache was cleared, it reports zero tokens and zero lag. Show that as "empty" rather than
        # "up to date".
        if each["tokens"] == behind == 0:
            state = "empty"
        where = f"on {names.get(holder, 'another node')}, {state}" if holder else "none"
        layers = format_layers([(each["start"], each["end"])])
        yield f"{each['model_id']}, {layers} of {names.get(each['node_id'], 'a further GPU')}: {where}"


def _ago(seconds: float) -> str:
    days = seconds / 86400
    return f"{days:.0f} days ago" if days >= 2 else f"{format_wait(seconds)} ago"


def _named(answer: CacheAnswer) -> str:
    nodes = answer["nodes"]
    return nodes[0]["name"] if len(nodes) == 1 else f"{len(nodes)} nodes"


def _freed(answer: CacheAnswer) -> str:
    freed_bytes = sum(node.get("freed_bytes", 0) for node in answer["nodes"])
    return f", and freed {format_bytes(freed_bytes)}" if freed_bytes else ""


def _warn_of_unreached(answer: CacheAnswer, consequence: str) -> None:
    for node in answer["unreached"]:
        _note(f"{node['name']} was not reached: {node['reason']}.{consequence}", None, "yellow")


def _note(text: str, home: Path | None, style: str = "dim") -> None:
    err.print(with_home(printable(text), home), style=style, soft_wrap=True)
