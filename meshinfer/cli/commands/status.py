"""`meshinfer status`: shows the nodes, the links between them, and which node has which layers."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Group, RenderableType
from rich.text import Text

from meshinfer.base.display import without_login
from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import format_bytes, format_list, format_rate, format_wait
from meshinfer.cli.agent_client import get
from meshinfer.cli.agents.agent_lookup import agent_url, running_batches
from meshinfer.cli.agents.instances import cache_tokens, is_embedder
from meshinfer.cli.options import ApiKeyOption, ApiOption, HomeOption, JsonOption, VerboseOption
from meshinfer.cli.output.access_texts import access_lines, access_of
from meshinfer.cli.output.mesh_texts import (
    going_on,
    gpu_faults,
    has_one_version,
    interruption_lines,
    loss_section,
    lost_already,
    lost_with,
    name_of,
    overload,
    reduced_text,
    remark_lines,
    round_trip,
    short,
    version_text,
    without_cpu_name,
)
from meshinfer.cli.output.progress import load_text, transfer_text, waiting_text
from meshinfer.cli.output.terminal import Paragraph, Table, err, out, print_json, printable, with_home, without_details

if TYPE_CHECKING:
    from meshinfer.api.admin.members import OtherRelease
    from meshinfer.api.admin.plan_schemas import FailoverAnswer, RemarkAnswer
    from meshinfer.api.admin.schemas import (
        AwaitedNode,
        InstanceAnswer,
        InterruptionAnswer,
        NodeAnswer,
        Nodes,
        SeatAnswer,
        TopologyAnswer,
    )

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

# Width of the bars. One cell per layer for models of up to 40 layers, and the row still fits into 80 columns.
BAR_CELLS = 40
_STATE_STYLES = {"ready": "green"} | dict.fromkeys(("loading", "linking", "leased", "placing", "waiting"), "yellow")
_EXTRA = "This is an extra instance for parallel requests. It is freed when it is idle, or when its memory is needed."
_DISK_COLUMNS = {
    "model_bytes": "WHOLE MODELS",
    "layer_bytes": "OWN LAYERS",
    "spare_bytes": "SPARE LAYERS",
    "cache_bytes": "PREFIX CACHE",
    "replica_bytes": "REPLICAS",
}
_MANY_LINKS = 8
"""Maximum number of nodes whose links are shown as a matrix. A larger matrix would not fit a terminal."""


def status(
    home: HomeOption = None,
    api: ApiOption = None,
    api_key: ApiKeyOption = "",
    as_json: JsonOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Show the laptops, the layers and speed of the loaded models, and what the loss of each laptop would mean."""
    url = agent_url(api, home)
    topology = get(url, api_key, "/topology")
    loaded = get(url, api_key, "/instance")
    instances, awaited = loaded["instances"], loaded.get("waiting_for", [])
    here = get(url, api_key, "/node_id")
    at_risk = get(url, api_key, "/topology/losses")
    remarks: dict[str, list[RemarkAnswer]] = get(url, api_key, "/topology/remarks")["remarks"] if instances else {}
    access, batches = access_of(url, api_key), running_batches(url, api_key)
    releases: list[OtherRelease] = []
    with suppress(MeshinferError):  # an open mesh has no roster
        releases = get(url, api_key, "/members").get("other_releases", [])
    if as_json:
        more = {
            "remarks": remarks,
            "access": access,
            "other_releases": releases,
            **({"batches": batches} if batches else {}),
        }
        print_json({"node_id": here, "topology": topology, **loaded, **at_risk, **more})
        return
    extras, held = loaded.get("extra_ids", ()), list[str]()
    if verbose and any(len((each.get("speculation") or {}).get("sources", ())) == 1 for each in instances):
        with suppress(MeshinferError):
            held = [each["model_id"] for each in get(url, api_key, "/models")["models"]]
    shown = mesh(
        topology,
        instances,
        here,
        home,
        verbose=verbose,
        remarks=remarks,
        awaited=awaited,
        extra_ids=extras,
        interruptions=loaded.get("interruptions", ()),
        held=held,
    )
    out.print(shown, crop=False)
    for each in releases:
        out.print(
            "", Paragraph(f"{each['summary']}. {each['remedy'][0].upper()}{each['remedy'][1:]}.", "red"), crop=False
        )
    if batches:
        out.print("", *(Paragraph(_batch_line(each), "yellow" * bool(each.get("waiting_for"))) for each in batches))
    lost = {model: each for model, each in at_risk.get("lost_layers", {}).items() if not waiting_text(model, awaited)}
    for line in lost_already(lost):
        out.print("", Paragraph(with_home(line, home), "red"), crop=False)
    nodes = topology["nodes"]
    risks = [
        *pauses(at_risk.get("failovers", []), nodes, verbose=verbose),
        *lost_with(at_risk["losses"], nodes, verbose=verbose),
    ]
    if len(nodes) > 1 and risks:
        out.print(loss_section(risks), crop=False)
    if lines := access_lines(access):
        out.print("", *(Paragraph(with_home(line, home)) for line in lines), crop=False)
    err.print(f"The web page is at {without_login(url)}", style="dim", soft_wrap=True)


def _batch_line(batch: dict[str, Any]) -> str:
    counts, cause = batch["request_counts"], printable(batch.get("waiting_for") or "")
    done = f"{counts['completed'] + counts['failed']:,} of {counts['total']:,} rows"
    models = format_list(batch.get("model_ids") or [printable(batch.get("model") or "no model")])
    return f"{batch['id']} ({models}) has done {done}" + (f", and waits: {cause}" if cause else ".")


def mesh(
    topology: TopologyAnswer,
    instances: list[InstanceAnswer],
    here: str = "",
    home: Path | None = None,
    *,
    verbose: bool = False,
    remarks: dict[str, list[RemarkAnswer]] | None = None,
    awaited: Sequence[AwaitedNode] = (),
    extra_ids: Sequence[str] = (),
    interruptions: Sequence[InterruptionAnswer] = (),
    held: Sequence[str] = (),
) -> RenderableType:
    """Render the whole status output.

    `here` is the queried node, `home` is the value of `--home`, and `remarks` is keyed by instance id.
    """
    nodes = topology["nodes"]
    parts: list[RenderableType] = [nodes_table(nodes, instances, here, verbose=verbose)]
    if away := sorted(topology.get("away", {}).values()):
        parts.append(Paragraph(f"{format_list(away)} {'are' if away[1:] else 'is'} away.", "dim"))
    if verbose or not has_one_version(nodes):
        remedy = "" if has_one_version(nodes) else ". `meshinfer update` updates a laptop."
        parts += ["", Text(version_text(nodes) + remedy, style="dim")]
    for node_id, node in nodes.items():
        if warning := node.get("warning"):
            parts += ["", Paragraph(f"{name_of(node_id, nodes)}: {warning}", "red")]
        if error := overload(node_id, nodes):
            parts += ["", Paragraph(str(error), "yellow")]
        for fault in gpu_faults(node):
            text = with_home(fault, home) if node_id == here else fault
            parts += ["", Paragraph(f"{name_of(node_id, nodes)}: {text}", "yellow")]
    if transfers := list(transfers_of(nodes)):
        parts += ["", *(Text(printable(line)) for line in transfers)]
    if verbose and any(node.get("disk_use") for node in nodes.values()):
        parts += ["", disk_table(nodes)]
    if verbose and len(nodes) > 1:
        parts += ["", links_table(nodes)]
    elif troubled := list(_troubled_links(nodes, here)):
        parts += ["", *(Paragraph(line, "yellow") for line in troubled)]
    named: dict[str, Any] = {each["node_id"]: each for each in awaited} | nodes
    for instance in instances:
        shown = _as_waiting(instance) if waiting_text(instance["placement"]["model_id"], awaited) else instance
        parts += ["", layers_of(shown, named, verbose=verbose, held=held)]
        lines = remark_lines(remarks.get(instance["instance_id"], []) if remarks else [])
        lines = [] if instance.get("from_disk") else [_EXTRA] if instance["instance_id"] in extra_ids else lines
        parts += (Paragraph(with_home(line, home), "dim", "  ") for line in lines)
    if interruptions:
        parts += ["", *map(Paragraph, interruption_lines(interruptions, home))]
    reported = {each["model_id"] for each in interruptions}
    # Also list models that wait for a missing node but have no interruption report. That happens before the recovery
    # step is known.
    for each in awaited:
        why = "paused" if nodes.get(each["node_id"], {}).get("paused") else "missing"
        missing = f"{each['name']}, {why} for {format_wait(each['missing_seconds'])}"
        if lines := [f"{model} is waiting for {missing}." for model in each["model_ids"] if model not in reported]:
            parts += ["", *(Text(printable(line), style="yellow") for line in lines)]
    if not instances and not awaited:
        parts += ["", Paragraph(with_home("No model is loaded. `meshinfer run MODEL` loads one.", home), "dim")]
    return Group(*parts)


def _troubled_links(nodes: Nodes, here: str) -> Iterator[str]:
    """Describe the relayed, degraded or blocked links. Links from `here` are omitted: the node table shows them."""
    for source, node in nodes.items():
        for target, link in node["links"].items():
            if source != here and any(link.get(flaw) for flaw in ("relay", "degraded", "blocked")):
                yield f"{name_of(source, nodes)} → {name_of(target, nodes)}: {round_trip(link, nodes)}"


def _as_waiting(instance: InstanceAnswer) -> Any:
    """Copy an instance for display with the state "waiting": a node is missing, but the other seats are intact."""
    seats: list[SeatAnswer] = [
        {**seat, "state": "waiting"} if seat["state"] == "cut" else seat for seat in instance["seats"]
    ]
    return {**instance, "state": "waiting", "error": "", "seats": seats}


def nodes_table(nodes: Nodes, instances: list[InstanceAnswer], here: str = "", *, verbose: bool = False) -> Table:
    """A table of each node's memory and devices, and the round-trip time to it from the node `here`."""
    from meshinfer.topology.devices import CPU_DEVICE

    systems = {node_id: system_of(node) for node_id, node in nodes.items()}
    shows_system = verbose or len(set(systems.values()) - {""}) > 1
    links = nodes.get(here, {}).get("links", {})
    more = ("ID", "CPU LOAD", "SEATS") if verbose else ("LINK",) if len(nodes) > 1 else ()
    headings = ("NODE", "MEMORY FREE", "PROCESSOR", *more)
    table = Table(*headings, right=("MEMORY FREE", "CPU LOAD", "SEATS"), folds=() if verbose else ("PROCESSOR", "LINK"))
    for node_id, node in sorted(nodes.items(), key=lambda each: each[0] != here):
        cells = {
            "ID": short(node_id),
            "CPU LOAD": f"{node['load']:.2f}",
            "SEATS": str(sum(seat["node_id"] == node_id for each in instances for seat in each["seats"])),
            "LINK": "" if node_id == here else round_trip(links.get(node_id), nodes),
        }
        table.add_row(
            Text.assemble(
                name_of(node_id, nodes),
                (f" {systems[node_id]}".rstrip() if shows_system else "", "dim"),
                (" (asked)" if node_id == here else "", "dim"),
                (next((f" {each}" for each in ("leaving", "paused", "overloaded") if node.get(each)), ""), "yellow"),
            ),
            f"{format_bytes(node['memory_free_bytes'])} of {format_bytes(node['memory_bytes'])}",
            (printable if verbose else without_cpu_name)(node["accelerator"]),
            *(cells[heading] for heading in more),
        )
        for device in node.get("devices", ()):
            if verbose or device["id"] != CPU_DEVICE:
                free = f"{format_bytes(device['memory_free_bytes'])} of {format_bytes(device['memory_bytes'])}"
                name = f"{device['name']}{', shares the RAM' if device['shares_ram'] and device['id'] != CPU_DEVICE else ''}"
                table.add_row(Text(f"  {printable(device['id'])}"), free, Text(printable(name)))
    return table


def disk_table(nodes: Nodes) -> Table:
    """A table of each node's disk use by purpose. Nodes that have not counted it yet are omitted."""
    table = Table("ON DISK", *_DISK_COLUMNS.values(), right=tuple(_DISK_COLUMNS.values()))
    for node_id, node in nodes.items():
        if use := node.get("disk_use"):
            table.add_row(
                name_of(node_id, nodes), *(format_bytes(use[key]) if use[key] else "·" for key in _DISK_COLUMNS)
            )
    return table


def system_of(node: NodeAnswer) -> str:
    """The node's operating system: `Linux`, `macOS` or `Windows`. Empty if the agent is too old to report it."""
    return printable(node.get("platform", "").partition(" ")[0].replace("Darwin", "macOS"))


def transfers_of(nodes: Nodes) -> Iterator[str]:
    """Yield a progress line for each model that a node is downloading."""
    for node_id, node in nodes.items():
        for transfer in node.get("transfers", ()):
            yield f"{name_of(node_id, nodes)} gets {transfer['model_id']}: {transfer_text(transfer)}"


def links_table(nodes: Nodes) -> Table:
    """Round-trip times from each row's node to each column's. With many nodes, a list instead."""
    if len(nodes) > _MANY_LINKS:
        table = Table("LINK", "ROUND TRIP")
        for source, node in nodes.items():
            for target in node["links"]:
                table.add_row(
                    f"{name_of(source, nodes)} → {name_of(target, nodes)}", round_trip(node["links"].get(target), nodes)
                )
        return table
    names = [name_of(target, nodes) for target in nodes]
    table = Table("ROUND TRIP →", *names, right=names)
    for source, node in nodes.items():
        table.add_row(
            name_of(source, nodes),
            *("·" if source == target else round_trip(node["links"].get(target), nodes) for target in nodes),
        )
    return table


def layers_of(
    instance: InstanceAnswer, nodes: Nodes, *, verbose: bool = False, held: Sequence[str] = ()
) -> RenderableType:
    """Render an instance's heading and a bar of each seat's layers. `held` lists the models stored in the mesh."""
    from meshinfer.cli.output.speculation import drafts_advice, drafts_text

    placement, state = instance["placement"], instance["state"]
    # Show the channel type only if it differs from the default, libp2p.
    channel = "" if placement["channel"] == "libp2p" else f" over {placement['channel']} (not encrypted)"
    rate = _tokens_per_second(instance, nodes) if state == "ready" and not is_embedder(instance) else 0
    heading = Text.assemble(
        (printable(placement["model_id"]), "bold"),
        "  ",
        (state, _STATE_STYLES.get(state, "red")),
        (", from disk" if instance.get("from_disk") else "", "yellow"),
        "" if state in {"ready", "broken", "waiting"} else f" {load_text(instance)}",
        f", about {format_rate(rate)} tokens/s" if rate else "",
        ("" if verbose else channel, "dim"),
    )
    rows: list[RenderableType] = [Paragraph(heading)]
    if verbose:
        rows.append(Paragraph(_details(instance, channel), "dim", "  "))
    if instance.get("chosen_by_user"):
        rows.append(
            Paragraph("placed as you chose; the planner decides again after `meshinfer stop MODEL`", "dim", "  ")
        )
    if reduced := reduced_text(instance):
        rows.append(Paragraph(reduced, "yellow", "  "))
    if instance["error"]:
        rows.append(Paragraph(instance["error"] if verbose else without_details(instance["error"]), "red", "  "))
    for other in instance.get("outlived", ()):
        epoch = f" (epoch {other['epoch']})" if verbose else ""
        text = f"superseded placement{epoch}: finishes its responses from before a network split ended"
        rows.append(Paragraph(text, "dim", "  "))
    table = Table(*[""] * (7 if verbose else 4))
    for index, seat in enumerate(instance["seats"]):
        is_shared = sum(other["start"] == seat["start"] for other in instance["seats"]) > 1
        style = _STATE_STYLES.get(seat["state"], "red")
        seat_state = Text(seat["state"], style=style)
        size = format_bytes(resident) if (resident := seat.get("resident_bytes")) else ""
        rest: list[RenderableType] = [size if seat["state"] == "ready" else seat_state]
        if verbose:
            rest = [seat_state, size, printable(seat.get("runs_on", "")), Text(_roles(instance, index), style="dim")]
        table.add_row(
            f"  {name_of(seat['node_id'], nodes)}",
            bar(seat["start"], seat["end"], placement["layer_count"], style),
            f"{'part of ' if is_shared else ''}layers {seat['start']}–{seat['end'] - 1}",
            *rest,
        )
    rows.append(table)
    if verbose and (drafts := drafts_text(instance)):
        rows.append(Paragraph(f"Drafts: {drafts}.\n{drafts_advice(instance, held)}".strip(), "dim", "  "))
    return Group(*rows)


def _tokens_per_second(instance: InstanceAnswer, nodes: Nodes) -> float:
    """Estimate one response's decode speed without speculation, from recent step and hop times. 0 if unknown."""
    stages = {seat["start"]: seat for seat in sorted(instance["seats"], key=lambda each: each.get("step_seconds", 0))}
    ring = [stages[start] for start in sorted(stages)]
    if not all(seat.get("step_seconds") for seat in ring):
        return 0.0
    seconds = 0.0
    for seat, following in zip(ring, [*ring[1:], ring[0]], strict=True):
        link = nodes.get(seat["node_id"], {}).get("links", {}).get(following["node_id"], {})
        seconds += seat.get("step_seconds", 0) + (link.get("channel_rtt_us") or 2 * link.get("latency_us", 0)) / 2e6
    return 1 / seconds


def _details(instance: InstanceAnswer, channel: str) -> str:
    placement = instance["placement"]
    named = f"instance {instance['instance_id']} epoch {instance['epoch']}"
    if is_embedder(instance):
        return f"embedder, inputs of up to {placement['context_tokens']:,} tokens, {named}"
    encoding = placement.get("activations", "exact")
    kv_format = f" in {kv_cache}" if (kv_cache := placement.get("kv_cache")) else ""
    parts = (
        f"{placement['strategy']}{channel}",
        encoding != "exact" and f"activations as {encoding}",
        (draft := placement.get("draft")) and f"draft {draft}",
        placement.get("mtp") and "MTP head",
        placement.get("vision") and "vision encoder",
        f"KV cache for {cache_tokens(placement):,} tokens{kv_format}",
        (extra := placement.get("extra_slots")) and f"{placement['concurrency'] + extra} slots while requests queue",
        named,
    )
    return ", ".join(part for part in parts if part)


def _roles(instance: InstanceAnswer, index: int) -> str:
    """What a seat does besides computing its layers."""
    seats, layer_count = instance["seats"], instance["placement"]["layer_count"]
    seat, last = seats[index], next(at for at, each in enumerate(seats) if each["end"] == layer_count)
    roles = [role for role, at in (("first stage", 0), ("samples the tokens", last)) if index == at]
    if is_embedder(instance):
        roles = ["embedding"] if seat.get("sessions") else []
    if index == 0 and (batches := seat.get("micro_batches")):
        sessions = seat.get("sessions", 0)
        roles.append(f"{sessions} session{'s' * (sessions != 1)} in {batches} micro-batch{'es' * (batches != 1)}")
    return ", ".join(roles)


def bar(start: int, end: int, layer_count: int, style: str) -> Text:
    """A bar for layers `[start, end)` of `layer_count`. In deep models a cell stands for several layers.

    Adjacent seats round to the same cell border, so the bars of a placement have no gaps or overlaps.
    """
    cells = min(layer_count, BAR_CELLS)
    first = math.floor(start * cells / layer_count + 0.5)
    last = math.floor(end * cells / layer_count + 0.5)
    return Text.assemble(("·" * first, "dim"), ("█" * (last - first), style), ("·" * (cells - last), "dim"))


_PAUSES = {
    "measured": "pauses for about {}",
    "borrowed": "pauses for about {} if the unmeasured GPU is as fast",
    "assumed": "pauses for an unknown time (a laptop's speed is not measured yet)",
}


def pauses(failovers: list[FailoverAnswer], nodes: Nodes, *, verbose: bool = True) -> Iterator[str]:
    """Describe how long each model would pause if one of its nodes were lost. `verbose` adds the backup nodes."""
    for each in failovers:
        if each["pause_seconds"] is not None:  # `lost_with` reports the models that cannot fail over
            backups = dict.fromkeys(_backup_text(seat, nodes) for seat in each["seats"])
            disk = each.get("from_disk")
            seconds = each["pause_seconds"] + (disk or each).get("wait_seconds", 0)
            pause = f"{each['model_id']} {_PAUSES[each.get('speeds', 'measured')].format(format_wait(seconds))}"
            pause += f" and evicts {', '.join(evicted)}" if (evicted := each.get("evicts")) else ""
            pause += ", with a smaller KV cache afterwards" if verbose and each.get("shrinks_cache") else ""
            pause += f", then {going_on(each)}" if disk or each.get("tokens_per_second") else ""
            pause += f": {'; '.join(backups)}" if verbose else ""
            yield f"without {name_of(each['node_id'], nodes)}, {pause}"


def _backup_text(seat: Any, nodes: Nodes) -> str:
    if seat["backup_node_id"] is None:
        return "no node has a replica of its cache"
    behind = f", {seat['behind_tokens']:,} tokens behind" if seat["behind_tokens"] else ""
    replica = f"has a replica of its cache{behind}" if seat["has_replica"] else "has no replica of its cache"
    return f"{name_of(seat['backup_node_id'], nodes)} {'is on standby and ' * (seat['standby'] == 'ready')}{replica}"
