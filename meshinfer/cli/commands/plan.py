"""`meshinfer plan`: shows the best placement of a model, or why there is none. `--verbose` shows all candidates."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from meshinfer.base.units import format_bytes, format_rate, format_seconds, format_wait, parse_memory
from meshinfer.cli.agent_client import get, given
from meshinfer.cli.agents.agent_lookup import agent_url, mesh_model, mesh_names
from meshinfer.cli.agents.instances import cache_tokens, engine_fields, find_node, is_embedder, with_node_id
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
    token_count,
)
from meshinfer.cli.output.mesh_texts import (
    going_on,
    loss_section,
    lost_with,
    name_of,
    remark_lines,
    route,
    without_cpu_name,
)
from meshinfer.cli.output.progress import waiting_text
from meshinfer.cli.output.terminal import Paragraph, Table, err, out, print_json, printable, with_home
from meshinfer.system.terminal import command_line

if TYPE_CHECKING:
    from meshinfer.api.admin.plan_schemas import (
        DeclinedNode,
        DownloadAnswer,
        FetchAnswer,
        PlacementAnswer,
        PredictionAnswer,
        PreviewAnswer,
    )
    from meshinfer.api.admin.schemas import InstanceAnswer, Nodes, PreviewsAnswer

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

_NO_SNAPSHOTS = "No memory is left for snapshots: near this context, a next turn may compute its whole prompt again."


def plan(
    model: ModelArgument,
    assume: Annotated[
        list[str] | None,
        typer.Option(
            "--assume",
            metavar="CHANGE",
            help="Plan as if you had changed something: `cable`, `cable=ada,ben`, `memory=ada+8GiB`, `idle=ada` "
            "(its busy programs are closed), `laptop=16GiB` (a new one that offers so much), "
            "or `laptop=ben` (one that is away). May be repeated.",
        ),
    ] = None,
    context: ContextOption = None,
    concurrency: ConcurrencyOption = None,
    nodes: NodesOption = None,
    exclude: Annotated[
        list[str] | None, typer.Option("--exclude", metavar="NODE", help="Do not use this node; may be repeated.")
    ] = None,
    layers: LayersOption = None,
    memory: Annotated[
        list[str] | None,
        typer.Option(
            "--memory-limit", metavar="NODE=SIZE", help="Use at most this much memory of this node; may be repeated."
        ),
    ] = None,
    objective: Annotated[
        str | None,
        typer.Option(
            "--objective",
            metavar="latency|throughput|fit",
            help="Optimise for latency, throughput, or the fewest nodes with the most memory.",
            show_default="latency",
        ),
    ] = None,
    strategy: StrategyOption = None,
    channel: ChannelOption = None,
    draft: DraftOption = None,
    activations: ActivationsOption = None,
    prompt: Annotated[
        int | None,
        typer.Option(
            "--prompt",
            parser=token_count,
            help="Length of a typical prompt, in tokens.",
            show_default="as in recent requests",
        ),
    ] = None,
    output: Annotated[
        int | None,
        typer.Option(
            "--output",
            parser=token_count,
            help="Length of a typical response, in tokens.",
            show_default="as in recent requests",
        ),
    ] = None,
    download_rate: Annotated[
        str | None,
        typer.Option(
            "--download-rate",
            metavar="RATE",
            help="Speed of your internet connection, such as 100Mbit/s, for a model that has to be downloaded.",
            show_default="that of the last download",
        ),
    ] = None,
    explain: Annotated[
        bool, typer.Option("--explain", help="Show all terms of all predictions, and which measurement to check first.")
    ] = False,
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
    kv_cache: KvCacheOption = None,
    engine: EngineOption = None,
    experts_on_disk: ExpertsOnDiskOption = False,
) -> None:
    """Show whether a model fits, how fast it would run, and what would help. Changes nothing.

    A model of the hub that no node has yet is planned from its config and the headers of its files.
    """
    from meshinfer.cli.agents.model_choice import weights_to_get
    from meshinfer.cli.model_files.forms import with_form
    from meshinfer.models.catalogue import open_alias
    from meshinfer.models.sources.quantisations import split_tag
    from meshinfer.planning.capacity.pool_sizes import CONTEXT_STEP
    from meshinfer.planning.files.model_form import form_for

    url = agent_url(api, home)
    known = mesh_names(url, api_key)
    typed, model, held = model, weights_to_get(model, known), known.held
    topology = get(url, api_key, "/topology")["nodes"]
    loaded = get(url, api_key, "/instance")
    running = loaded["instances"]
    if waiting := waiting_text(model, loaded.get("waiting_for", ())):
        rest = "" if assume else " This plan uses only the other laptops."
        err.print(Text(f"{model} is {waiting}.{rest}", style="yellow"), soft_wrap=True)
        running = [each for each in running if each["model_id"] != model]
    params = given(
        # Plan to replace a running instance, as `meshinfer load` would.
        replace=any(each["model_id"] == model for each in running) or None,
        context=context,
        concurrency=concurrency,
        objective=objective,
        strategy=strategy,
        channel=channel,
        draft=draft and mesh_model(url, api_key, draft),
        activations=activations,
        kv_cache=kv_cache,
        prompt_tokens=prompt,
        output_tokens=output,
        layers=layers and [with_node_id(text, topology) for text in layers],
        memory_limits=memory and [_with_memory(with_node_id(text, topology), topology) for text in memory],
        nodes=nodes and [find_node(text, topology) for text in nodes],
        exclude=exclude and [find_node(text, topology, may_be_away=True) for text in exclude],
        download_rate=download_rate,
        assume=assume,
        advise=as_json or None,  # a person sees the plan first, and the advice when it is found
        **engine_fields(engine, experts_on_disk),
    )

    verbose = verbose or explain

    def preview(model_id: str) -> PreviewsAnswer:
        asked = {"model_id": model_id, **params}
        with err.status(f"planning {printable(model_id)} …"):  # planning a hub model takes seconds
            answer = get(url, api_key, "/instance/previews", asked)
            if _lacks_memory(answer) and not (as_json or verbose or context or concurrency or assume):
                # Plan again with the shortest context, so that the memory shown matches the error of a refused request.
                least = get(url, api_key, "/instance/previews", asked | {"context": CONTEXT_STEP, "concurrency": 1})
                return least if _lacks_memory(least) else answer
            return answer

    is_repository = "/" in typed and not (split_tag(model)[1] or experts_on_disk)
    if model not in held and (alias := open_alias(typed, model) or (model if is_repository else "")):
        answer = with_form(
            alias, preview, url, api_key, home, wanted=form_for(engine), experts_on_disk=experts_on_disk, predicts=True
        )
    else:
        answer = preview(model)
    if as_json:
        print_json(answer)
    else:
        further = {node_id: {"name": name} for node_id, name in answer.get("further_nodes", {}).items()}
        has_several = len(topology) > 1 or bool(assume)
        topology = cast("Nodes", further | topology)  # only their names are read
        if assumed := answer.get("assumed"):
            out.print(Paragraph(assumed["text"], "bold"), "", sep="\n", crop=False)
        helpers = shared["helper_ids"] if (shared := answer.get("shared_prefill")) else ()
        shown = previews(
            answer["previews"],
            topology,
            [each for each in answer.get("declined", ()) if each["node_id"] not in helpers],
            running,
            download=answer.get("download"),
            home=home,
            notes=workload_lines(answer, topology, prompt, output, verbose=verbose),
            load_seconds=answer.get("load_seconds"),
            verbose=verbose,
        )
        out.print(shown, crop=False)
        is_refused = bool(strategy) and answer["previews"][0]["error"] is not None  # the refusal has said why
        if (has_several or verbose) and not is_refused and (verdict := answer.get("tensor_parallelism")):
            out.print("", Paragraph(f"Tensor parallelism: {verdict}."), sep="\n", crop=False)
        if slow := remark_lines([each for each in answer.get("remarks", ()) if each["is_slow"]]):
            lines = (Paragraph(with_home(line, home)) for line in slow)
            out.print("", Text("Slow nodes", style="bold"), *lines, sep="\n", crop=False)
        if evicted := answer.get("evicts"):
            out.print("", Paragraph(f"Unloaded to make room: {', '.join(evicted)} (idle)"), crop=False)
        if has_several and (lines := _loss_lines(answer, topology, verbose=verbose)):
            out.print(loss_section(lines), crop=False)
        if explain:
            out.print(explanation(answer["previews"], topology), crop=False)
        _advise(url, api_key, params | {"model_id": answer["previews"][0].get("model_id", model)}, answer)
    if all(preview["error"] is not None for preview in answer["previews"]):
        raise typer.Exit(1)


def _advise(url: str, api_key: str, asked: dict[str, Any], shown: PreviewsAnswer) -> None:
    """Print the change that would help most, with the options that show its plan."""
    with err.status("looking for what would help …"):
        answer = get(url, api_key, "/instance/previews", asked | {"advise": True})
    advice, absent = answer.get("advice"), answer.get("further_nodes", {})
    used = [absent.get(each["node_id"]) for each in shown["previews"][0].get("seats", ())]
    returning = {*advice["assume"]} - {*(asked.get("assume") or ())} if advice else set[str]()
    if gone := next((name for name in used if f"laptop={name}" in returning), None):
        out.print("", Paragraph(f"{gone} has dropped out since this plan was made. Plan again."), sep="\n", crop=False)
    elif advice:
        out.print("", Text("What would help", style="bold"), Paragraph(advice["text"]), sep="\n", crop=False)
        if options := [word for each in advice["assume"] for word in ("--assume", each)]:
            out.print(Text(printable(f"For that plan: {command_line(*options)}"), "dim"), soft_wrap=True)


def _lacks_memory(answer: PreviewsAnswer) -> bool:
    """Whether there is no plan, and no shorter context would help."""
    found = answer["previews"]
    is_hopeless = all(each["error"] is not None and not each.get("fitting_context_tokens") for each in found)
    return is_hopeless and any(each.get("reason") == "memory" for each in found[:1])


def _loss_lines(answer: PreviewsAnswer, nodes: Nodes, *, verbose: bool) -> list[str]:
    slowed = answer.get("disk_failovers", ())
    lines = [f"without {name_of(each['node_id'], nodes)}, it {going_on(each)}" for each in slowed]
    return [*lost_with(answer.get("losses") or {}, nodes, verbose=verbose), *lines]


def _with_memory(text: str, nodes: Nodes) -> str:
    """Validate the size in `ID=SIZE`, and convert a percentage of the node's memory into bytes."""
    node_id, _, size = text.partition("=")
    count = parse_memory(size, nodes[node_id].get("memory_bytes", 0))
    return f"{node_id}={count}" if size.rstrip().endswith("%") else text


def previews(
    answer: list[PreviewAnswer],
    nodes: Nodes,
    declined: Sequence[DeclinedNode] = (),
    instances: Sequence[InstanceAnswer] = (),
    *,
    download: DownloadAnswer | None = None,
    home: Path | None = None,
    notes: Sequence[str] = (),
    load_seconds: float | None = None,
    verbose: bool = True,
) -> RenderableType:
    """Render the output of `plan`: running instances, the best plan or the refusal, and unused nodes.

    `verbose` adds the memory breakdown and all other candidates.
    """
    plans = [preview for preview in answer if preview["error"] is None]
    refusals = [preview for preview in answer if preview["error"] is not None]
    models = {preview.get("model_id") for preview in answer}
    parts: list[RenderableType] = [
        Text.assemble(
            ("Now     ", "bold"),
            f"{route(instance, nodes)} ({instance['state']}{', from disk' * bool(instance.get('from_disk'))}; ",
            "this command does not change it)",
        )
        for instance in instances
        if instance["model_id"] in models
    ]
    if plans:
        parts += _chosen(plans[0], nodes, verbose=verbose)
        parts += map(Paragraph, notes)
        parts += [Paragraph(plans[0]["reason"], "dim")] if verbose else []
    elif fitting := max((each.get("fitting_context_tokens") or 0 for each in refusals), default=0):
        parts.append(Text(f"This context is too long. The model fits with --context {fitting}.", style="bold red"))
    elif any(each.get("from_disk") for each in instances if each["model_id"] in models):
        parts.append(Text("This model does not fit into memory now.", style="bold red"))
    else:
        parts.append(Text("This model cannot be placed now.", style="bold red"))
    if not (plans or verbose):
        parts += (Paragraph(with_home(line, home)) for line in _short_refusal(refusals, nodes))
    parts += map(Paragraph, downloads(download, plans[0].get("fetches", ()) if plans else (), nodes))
    if load_seconds and plans[0].get("fetches"):
        parts.append(Text(f"First load: about {format_wait(load_seconds)}{' after the download' if download else ''}"))
    if verbose and plans[1:]:
        parts += ["", Text("Alternatives", style="bold"), others_table(plans[1:], nodes)]
    if declined:
        parts += ["", Text("Not needed", style="bold")]
        parts += [Paragraph(node["explanation"]) for node in declined]
    if verbose and refusals:
        parts += ["", Text("Ruled out" if plans else "Refused", style="bold")]
        parts += [Paragraph(with_home(line, home), label="- ") for line in told_once(refusals, nodes)]
    return Group(*parts)


def _chosen(preview: PreviewAnswer, nodes: Nodes, *, verbose: bool) -> list[RenderableType]:
    """The best plan, with its memory and speed."""
    about = f"  {reserved(preview)}{short_id(preview)}" if verbose else ""
    parts: list[RenderableType] = [Text.assemble(("Chosen  ", "bold green"), route(preview, nodes), (about, "dim"))]
    if verbose:
        parts += [memory_table(preview, nodes), *map(Paragraph, engine_lines(preview, nodes))]
        parts += map(Paragraph, () if is_embedder(preview) else other_formats(preview, nodes))
    else:
        parts += ["", _needs_table(preview, nodes), ""]
        if (placement := preview.get("placement")) and "concurrency" in placement and not is_embedder(preview):
            parts.append(Paragraph(f"Context: this memory holds {cache_tokens(placement):,} tokens"))
    if on_disk := preview.get("on_disk"):
        parts.append(Paragraph(on_disk, "yellow"))
    if _lacks_snapshots(preview):
        parts.append(Paragraph(_NO_SNAPSHOTS, "yellow"))
    if prediction := preview.get("prediction"):
        speed = figures if verbose else _speed
        if is_embedder(preview):
            parts.append(Paragraph(embedder_figures(prediction)))
        else:
            parts.append(Paragraph(speed(prediction, _holds_all(preview.get("placement"), prediction))))
    return parts


def _needs_table(preview: PreviewAnswer, nodes: Nodes) -> Table:
    headings = ("NODE", "LAYERS", "NEEDS", "HAS", "RUNS ON")
    table = Table(*headings, right=headings[1:-1], folds=("RUNS ON",))
    for seat, memory, runs_on in zip_longest(preview["seats"], preview["memory"], preview.get("runs_on", ())):
        table.add_row(
            name_of(seat["node_id"], nodes),
            f"{seat['start']}–{seat['end'] - 1}",
            format_bytes(memory["need_bytes"]),
            format_bytes(memory["free_bytes"]),
            without_cpu_name(runs_on or ""),
        )
    return table


def _speed(prediction: PredictionAnswer, with_concurrency: bool) -> str:
    """The predicted speed in plain words: the non-verbose form of `figures`."""
    rate = f"about {format_rate(prediction['tokens_per_second_alone'])} tokens/s"
    if with_concurrency and prediction["concurrency"] > 1:
        rate += (
            f", or {format_rate(prediction['served_tokens_per_second'])} for {prediction['concurrency']} chats together"
        )
    return (
        f"Speed: {rate}{'' if prediction['is_measured'] else ' (partly assumed)'}\n"
        f"First token: after {format_seconds(prediction['ttft_seconds'])}, "
        f"for a prompt of {prediction['prompt_tokens']:,} tokens"
    )


def _short_refusal(refusals: list[PreviewAnswer], nodes: Nodes) -> list[str]:
    """The cause and remedy of the first refusal, or all full texts if it has no summary."""
    if not (refusals and (summary := refusals[0].get("summary"))):
        return told_once(refusals, nodes)
    return [f"{each.removesuffix('.')}." for each in (summary, refusals[0].get("remedy")) if each]


def _lacks_snapshots(preview: PreviewAnswer) -> bool:
    seats = preview["memory"]
    return any(seat.get("state_bytes") for seat in seats) and not any(seat.get("snapshot_bytes") for seat in seats)


def downloads(download: DownloadAnswer | None, fetches: Sequence[FetchAnswer], nodes: Nodes) -> list[str]:
    """Lines that describe the download from the hub and the subsequent transfers between nodes."""
    lines: list[str] = []
    if download and download.get("is_offline"):
        size = format_bytes(download["file_bytes"])
        lines.append(
            f"Not here yet: the download of about {size} needs the internet, with access to the hub. This plan is an estimate."
        )
    elif download:
        rate = f"{format_rate(download['bytes_per_second'] * 8 / 1e6)} Mbit/s"
        kind = {"measured": "as last time", "assumed": "assumed, see --download-rate"}.get(download["rate_is"])
        lines.append(
            f"Not here yet: {format_bytes(download['file_bytes'])} from {download['address']}, "
            f"{format_wait(download['seconds'])} at {rate}{f' ({kind})' if kind else ''}"
        )
    if fetches:
        each = ", ".join(
            f"{name_of(fetch['node_id'], nodes)} {format_bytes(fetch['file_bytes'])} ({format_wait(fetch['seconds'])})"
            for fetch in fetches
        )
        lines.append(f"Fetched from {'the node that pulls it' if download else 'another node'}: {each}")
    return lines


def told_once(refusals: list[PreviewAnswer], nodes: Nodes) -> list[str]:
    """The texts of the refusals. Those that only differ in the node's name are combined."""
    alike: dict[str, list[str]] = {}
    for refusal in refusals:
        names = [name_of(node_id, nodes) for node_id in refusal.get("nodes", [])]
        text = refusal["error"] or ""
        name = names[0] if len(names) == 1 and text.startswith(f"{names[0]} alone: ") else ""
        alike.setdefault(text.removeprefix(name), []).append(name)
    return [f"{', '.join(names)}{rest}" for rest, names in alike.items()]


def reserved(preview: PreviewAnswer) -> str:
    """Describe the KV cache that the placement reserves at first. Without --concurrency, it depends on free memory."""
    placement = preview.get("placement")
    if is_embedder(preview) or not placement or "concurrency" not in placement:
        return ""
    formats = {each.get("kv_cache") for each in preview.get("memory", ())}
    kv_format = formats.pop() if len(formats) == 1 else preview.get("kv_cache")
    stored = f" in {kv_format}" if kv_format else ""
    return f"KV cache for {cache_tokens(placement):,} tokens{stored}  "


def engine_lines(preview: PreviewAnswer, nodes: Nodes) -> list[str]:
    """Describe each seat's engine and devices, and its memory use per pool (RAM or a GPU) if it has several."""
    alike: dict[str, list[str]] = {}
    for seat, runs_on, memory in zip(preview["seats"], preview.get("runs_on", ()), preview["memory"], strict=False):
        pools = [
            f"{each['name']} {format_bytes(each['need_bytes'])} of {format_bytes(each['free_bytes'])}"
            for each in memory.get("pools", ())
        ]
        text = f"{runs_on}; {', '.join(pools)}" if pools[1:] else runs_on
        alike.setdefault(text, []).append(name_of(seat["node_id"], nodes))
    return [f"{', '.join(dict.fromkeys(names))}: {text}" for text, names in alike.items()]


def other_formats(preview: PreviewAnswer, nodes: Nodes) -> list[str]:
    """A line about the nodes that cannot store the KV cache in the placement's format, if there are any."""
    others = [each["node_id"] for each in preview["memory"] if each.get("kv_cache") != preview.get("kv_cache")]
    names = ", ".join(dict.fromkeys(name_of(node_id, nodes) for node_id in others))
    if others and all("pools" in each for each in preview["memory"] if each["node_id"] in others):
        return [f"KV cache in f16 on {names}: llama.cpp has no 8 bits for this model's heads"]
    return [f"KV cache as computed (float32 on a CPU) on {names}: the model has its own cache"] if others else []


def short_id(preview: PreviewAnswer) -> str:
    """The beginning of the placement's id, which `meshinfer bench --placement` accepts."""
    return ((preview.get("placement") or {}).get("placement_id") or "")[:8]


def memory_table(preview: PreviewAnswer, nodes: Nodes) -> Table:
    """The memory that each seat needs, by purpose, and the free memory of its node."""
    # State and snapshot bytes are included in `kv_bytes`. Only recurrent or sliding-window models have them.
    optional = {"STATE": "state_bytes", "SNAPSHOTS": "snapshot_bytes"}
    apart = {heading: part for heading, part in optional.items() if any(each.get(part) for each in preview["memory"])}
    middle = ("WORKING",) if is_embedder(preview) else ("KV CACHE", *apart, "PREFILL")
    headings = ("NODE", "LAYERS", "WEIGHTS", *middle, "RUNNER", "NEEDS", "HAS")
    table = Table(*headings, right=headings[1:])
    for seat, memory in zip(preview["seats"], preview["memory"], strict=True):
        shown = [memory[part] for part in apart.values()]
        caches = () if is_embedder(preview) else (memory["kv_bytes"] - sum(shown), *shown)
        rest = (memory[part] for part in ("activation_bytes", "overhead_bytes", "need_bytes", "free_bytes"))
        table.add_row(
            name_of(seat["node_id"], nodes),
            f"{seat['start']}–{seat['end'] - 1}",
            *map(format_bytes, (memory["weight_bytes"], *caches, *rest)),
        )
    return table


def _holds_all(placement: PlacementAnswer | None, prediction: PredictionAnswer) -> bool:
    """Whether the KV cache is large enough for the predicted number of concurrent requests of typical length."""
    tokens = prediction["concurrency"] * (prediction["prompt_tokens"] + prediction["output_tokens"])
    return not placement or "concurrency" not in placement or tokens <= cache_tokens(placement)


def figures(prediction: PredictionAnswer, with_concurrency: bool = True) -> str:
    """Format the predicted prefill speed, time to first token and decode speed as one line."""
    note = "" if prediction["is_measured"] else "; partly based on assumptions, see --explain"
    together = f", {format_rate(prediction['served_tokens_per_second'])} with {prediction['concurrency']} at once"
    return (
        f"Predicted: prefill {format_rate(prediction['prompt_tokens'] / prediction['ttft_seconds'])} tokens/s, "
        f"first token after {format_seconds(prediction['ttft_seconds'])}; "
        f"decode {format_rate(prediction['tokens_per_second_alone'])} tokens/s alone"
        f"{together if with_concurrency and prediction['concurrency'] > 1 else ''}{note}"
    )


def workload_lines(
    answer: PreviewsAnswer, nodes: Nodes, prompt: int | None = None, output: int | None = None, *, verbose: bool = True
) -> list[str]:
    """Lines on the workload that the plan assumes (if `verbose`), and on the speed-up from a shared prefill."""
    chosen = next((each for each in answer["previews"] if each["error"] is None), None)
    if chosen is None or is_embedder(chosen) or not (prediction := chosen.get("prediction")):
        return []
    sources = {
        "recent": ", like recent requests without their cache hits",
        "default": "; --prompt and --output change that",
    }
    sizes = f"prompts of {prediction['prompt_tokens']} tokens and responses of {prediction['output_tokens']}"
    lines = [f"Assumed: {sizes}{sources.get(answer.get('workload', ''), '')}"] if verbose else []
    if prediction["prompt_tokens"] < (prompt or 0) or prediction["output_tokens"] < (output or 0):
        lines.append("That is less than you asked for: --context or the model's own limit allows no more.")
    if shared := answer.get("shared_prefill"):
        helpers = ", ".join(name_of(each, nodes) for each in shared["helper_ids"])
        times = f"{format_seconds(shared['seconds'])} instead of {format_seconds(shared['alone_seconds'])}"
        lines.append(f"Shared prefill with {helpers}: {shared['prompt_tokens']} tokens in {times}")
    return lines


def embedder_figures(prediction: PredictionAnswer) -> str:
    note = "" if prediction["is_measured"] else "; partly based on assumptions"
    rate = format_rate(1 / prediction["objective_seconds"])
    return f"Predicted: {rate} inputs/s of {prediction['prompt_tokens']} tokens each{note}"


def explanation(answer: list[PreviewAnswer], nodes: Nodes) -> RenderableType:
    """The output of `--explain`: each plan's predicted time, broken down by stage and hop."""
    parts: list[RenderableType] = []
    for preview in answer:
        prediction = preview.get("prediction")
        if not prediction:
            continue
        if is_embedder(preview):
            (stage,) = prediction["stages"]
            parts += ["", Text(route(preview, nodes), style="bold"), Text(embedder_figures(prediction))]
            parts.append(
                Text(printable(f"{stage['flops_per_second'] / 1e12:.3g} TFLOP/s; {stage['assumed'] or 'measured'}"))
            )
            continue
        meta = preview.get("instance_meta", "Libp2p")
        heading = f"{preview.get('sharding', '')}{'' if meta == 'Libp2p' else f' over {meta}'}  "
        parts += ["", Text.assemble((heading, "bold"), route(preview, nodes))]
        if bottleneck := preview.get("binds"):
            parts.append(Text(printable(f"Bottleneck: {bottleneck}")))
        parts.append(Text(printable(_token(prediction))))
        parts += [stages_table(prediction, nodes), *([hops_table(prediction, nodes)] if prediction["hops"] else [])]
        parts += [Text(printable(f"Check  {line}"), style="yellow") for line in doubts(prediction, nodes)]
    return Group(*parts)


def _token(prediction: PredictionAnswer) -> str:
    compute, link = format_seconds(prediction["compute_seconds"]), format_seconds(prediction["link_seconds"])
    parts = f"compute {compute}, link {link}, overhead {format_seconds(prediction['overhead_seconds'])}"
    batches = prediction.get("micro_batches", 1)
    return (
        f"A token of one stream takes {format_seconds(prediction['tpot_seconds'])}: {parts}. "
        f"{prediction['concurrency']} at once decode {format_rate(prediction['tokens_per_second'])} tokens/s together, "
        f"in {batches} micro-batch{'es' if batches != 1 else ''}. "
        f"Objective {prediction['objective']}: {format_seconds(prediction['objective_seconds'])}."
    )


def stages_table(prediction: PredictionAnswer, nodes: Nodes) -> Table:
    headings = ("STAGE", "STEP", "COMPUTE", "ALL-REDUCE", "OVERHEAD", "PREFILL CHUNK", "BANDWIDTH", "ARITHMETIC")
    table = Table(*headings, right=headings[1:])
    for stage in prediction["stages"]:
        parts = ("seconds", "compute_seconds", "link_seconds", "overhead_seconds", "chunk_seconds")
        table.add_row(
            " + ".join(name_of(node, nodes) for node in stage["nodes"]),
            *(format_seconds(stage[part]) for part in parts),
            f"{stage['stream_bytes_per_second'] / 1e9:.3g} GB/s",
            f"{stage['flops_per_second'] / 1e12:.3g} TFLOP/s",
        )
    return table


def hops_table(prediction: PredictionAnswer, nodes: Nodes) -> Table:
    headings = ("HOP", "STEP", "PREFILL CHUNK", "LATENCY", "SOFTWARE", "BANDWIDTH")
    table = Table(*headings, right=headings[1:])
    for hop in prediction["hops"]:
        parts = ("seconds", "chunk_seconds", "latency_seconds", "message_seconds")
        table.add_row(
            f"{name_of(hop['source'], nodes)} → {name_of(hop['target'], nodes)}",
            *(format_seconds(hop[part]) for part in parts),
            f"{format_rate(hop['bandwidth_bytes_per_second'] / 1e6)} MB/s",
        )
    return table


def doubts(prediction: PredictionAnswer, nodes: Nodes) -> list[str]:
    """List what to check if the prediction seems wrong.

    These are the assumed speeds and links or, if all were measured, the slowest stage or hop.
    """
    lines = [
        f"{' + '.join(name_of(node, nodes) for node in stage['nodes'])}: {stage['assumed']}"
        for stage in prediction["stages"]
        if stage["assumed"]
    ]
    lines += [
        f"{name_of(hop['source'], nodes)} → {name_of(hop['target'], nodes)}: {hop['assumed']}"
        for hop in prediction["hops"]
        if hop["assumed"]
    ]
    if lines:
        return lines
    stage = max(prediction["stages"], key=lambda each: each["seconds"])
    hop = max(prediction["hops"], key=lambda each: each["seconds"], default=None)
    most, what = stage, f"the speed of {' + '.join(name_of(node, nodes) for node in stage['nodes'])}"
    if hop is not None and hop["seconds"] > stage["seconds"]:
        most, what = hop, f"the link {name_of(hop['source'], nodes)} → {name_of(hop['target'], nodes)}"
    return [f"{what}: {most['seconds'] / prediction['tpot_seconds']:.0%} of the time per token"]


def others_table(plans: list[PreviewAnswer], nodes: Nodes) -> Table:
    table = Table("PLACEMENT", "ID", "LINKS PER TOKEN", "WHY NOT", folds=("WHY NOT",))
    for preview in plans:
        hops = preview.get("predicted_hop_seconds")
        links = format_seconds(hops) if hops else "none"
        table.add_row(route(preview, nodes), short_id(preview), links, printable(preview["reason"]))
    return table
