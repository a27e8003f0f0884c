"""`meshinfer load`: loads a model ahead of its first request, optionally with a saved placement."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshinfer.base.errors import BadInput
from meshinfer.cli.agent_client import get, given
from meshinfer.cli.agents.agent_lookup import agent_url, mesh_model
from meshinfer.cli.agents.instances import (
    Loader,
    engine_fields,
    find_node,
    has_engine,
    has_format,
    has_nodes,
    is_same_placement,
    kv_cache_note,
    with_node_id,
)
from meshinfer.cli.options import (
    ActivationsOption,
    ApiKeyOption,
    ApiOption,
    ChannelOption,
    ConcurrencyOption,
    ContextOption,
    DraftOption,
    EngineOption,
    ExpertsOnDiskOption,
    HomeOption,
    JsonOption,
    KvCacheOption,
    LayersOption,
    ModelArgument,
    NodesOption,
    StrategyOption,
    VerboseOption,
)
from meshinfer.cli.output.terminal import Steps, err, print_json, printable

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import PlacementAnswer

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


def load(
    model: ModelArgument,
    placement: Annotated[
        str | None,
        typer.Option(
            "--placement",
            metavar="FILE",
            help="Load it as saved with `meshinfer plan MODEL --json` (-: from standard input), or by the id of a placement.",
        ),
    ] = None,
    context: ContextOption = None,
    concurrency: ConcurrencyOption = None,
    strategy: StrategyOption = None,
    channel: ChannelOption = None,
    draft: DraftOption = None,
    activations: ActivationsOption = None,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
    kv_cache: KvCacheOption = None,
    engine: EngineOption = None,
    experts_on_disk: ExpertsOnDiskOption = False,
    nodes: NodesOption = None,
    layers: LayersOption = None,
) -> None:
    """Load a model now, and again after each restart of the agent, until `meshinfer stop`."""
    from meshinfer.topology.engines import profile_of

    options = context, concurrency, strategy, channel, activations, draft, kv_cache, engine, experts_on_disk or None
    if placement is not None and (nodes or layers or any(each is not None for each in options)):
        raise BadInput(
            "--placement with --context, --concurrency, --strategy, --channel, --activations, --kv-cache, --engine, "
            "--experts-on-disk, --nodes, --layers or --draft",
            expected="--placement alone: it contains the others",
        )
    url = agent_url(api, home)
    model = mesh_model(url, api_key, model)
    draft = draft and mesh_model(url, api_key, draft)
    loader = Loader(url, api_key, model, remembers=True)
    with Steps() as steps:
        if placement is None:
            body = {"model_id": model, "context": context, "concurrency": concurrency, "strategy": strategy}
            body |= given(draft=draft, channel=channel, kv_cache=kv_cache)
            engines = engine_fields(engine, experts_on_disk)
            body |= engines | _node_fields(url, api_key, nodes or [], layers or [])
            over = "libp2p" if channel == "direct" else channel
            if activations == "auto":
                activations = loader.best_encoding(body)
            body |= given(activations=activations)

            def suits(running: PlacementAnswer) -> bool:
                if (strategy is not None and _has_ranks_on_one_node(running)) or not has_format(running, kv_cache):
                    return False
                if not (has_engine(running, engines) and has_nodes(running, body)):
                    return False
                named_draft = None if running.get("auto_draft") else running.get("draft")
                is_wanted = strategy in {None, running["strategy"]} and draft in {None, named_draft}
                # A single stage sends no activations, so their encoding does not matter.
                is_one_stage = running["seats"][0]["end"] == running["layer_count"]
                has_encoding = activations in {None, running.get("activations", "exact")} or is_one_stage
                has_channel = over in {None, running.get("channel", "libp2p")}
                return _reserves(running, context, concurrency) and is_wanted and has_channel and has_encoding

            instance = loader.ready(body, suits, steps.tell)
        else:
            wanted = saved_placement(url, api_key, model, placement)
            instance = loader.ready(
                {"placement": wanted}, lambda running: is_same_placement(running, wanted), steps.tell
            )
    if as_json:
        print_json(instance)
    else:
        err.print(f"{model} is ready on {loader.nodes_of(instance)}.", soft_wrap=True)
        if verbose:
            err.print(f"Instance {instance['instance_id']}, epoch {instance['epoch']}.")
        used = instance["placement"].get("channel", "libp2p")
        if used != "libp2p":
            err.print(f"Its nodes exchange activations over {used}, which is not encrypted.", soft_wrap=True)
        if note := kv_cache_note(instance["placement"], kv_cache):
            err.print(note, soft_wrap=True)
        if any(profile_of(seat.get("engine", "")).offloads for seat in instance["seats"]):
            devices = dict.fromkeys(seat.get("runs_on", "") for seat in instance["seats"])
            err.print(printable(f"It runs with {'; '.join(devices)}."), soft_wrap=True)
        if instance["placement"].get("mtp"):
            err.print("An MTP head proposes draft tokens.")
        elif instance["placement"].get("auto_draft"):
            err.print(f"{instance['placement'].get('draft')} proposes draft tokens.", soft_wrap=True)
        if draft is not None and instance["placement"].get("draft") != draft:
            err.print(f"It runs without {draft}: `meshinfer logs LAPTOP` says why.", soft_wrap=True)


def saved_placement(url: str, api_key: str, model: str, named: str) -> Any:
    """Load the placement that `named` refers to: a file name or a placement id.

    Raises:
        BadInput: there is no such placement, or it belongs to another model.
    """
    from meshinfer.cli.bench.agent import Agent
    from meshinfer.cli.bench.placing import placement_named, read_side
    from meshinfer.cli.bench.report import Report

    side = read_side(named)
    if isinstance(side, str):
        return placement_named(Agent(url, api_key), model, side)
    found = side.placement if isinstance(side, Report) else side
    if found["model_id"] != model:
        raise BadInput(f"{named} has a placement of {found['model_id']}", expected=f"one of {model}")
    return found


def _node_fields(url: str, api_key: str, nodes: list[str], layers: list[str]) -> dict[str, Any]:
    """Convert `--nodes` and `--layers` into request fields, with node names resolved to ids."""
    if not (nodes or layers):
        return {}
    known = get(url, api_key, "/topology")["nodes"]
    return given(
        nodes=[find_node(each, known) for each in nodes] or None,
        layers=[with_node_id(each, known) for each in layers] or None,
    )


def _reserves(placement: PlacementAnswer, context: int | None, concurrency: int | None) -> bool:
    if placement.get("embedder"):
        return True
    has_slots = concurrency is None or (concurrency == placement["concurrency"] and "max_concurrency" not in placement)
    return context in {None, placement["context_tokens"]} and has_slots


def _has_ranks_on_one_node(placement: PlacementAnswer) -> bool:
    return len({(seat["node_id"], seat["start"]) for seat in placement["seats"]}) < len(placement["seats"])
