"""Formats an agent's JSON about nodes, links and placements as text, for several commands."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from rich.console import Group
from rich.text import Text

from meshinfer.base.errors import MeshinferError
from meshinfer.base.node_names import called
from meshinfer.base.units import format_layers, format_rate, format_seconds
from meshinfer.cli.output.terminal import Paragraph, printable, warn, with_home

if TYPE_CHECKING:
    from meshinfer.api.admin.members import OtherRelease
    from meshinfer.api.admin.plan_schemas import FailoverAnswer, RemarkAnswer
    from meshinfer.api.admin.schemas import InterruptionAnswer, LinkAnswer, LostModels, Nodes

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

_MOST_REMARKS = 5
_BUSY_SHARE = 0.4
"""A load from which other programs explain an overload. The figure is smoothed, so it reaches a half at first."""


class Named(TypedDict):
    """Any JSON record of a node, live or absent, that has a `name` field."""

    name: str


def remark_lines(remarks: list[RemarkAnswer]) -> list[str]:
    """Lines that explain why nodes are slow or unused in an instance: slow nodes first, at most `_MOST_REMARKS`."""
    ranked = sorted(remarks, key=lambda each: (not each["has_layers"], not each["is_slow"]))
    rest = [f"… and {len(ranked) - _MOST_REMARKS} more nodes; see --json"] if ranked[_MOST_REMARKS:] else []
    return [*(each["explanation"] for each in ranked[:_MOST_REMARKS]), *rest]


def warn_of_late_removal(releases: Iterable[OtherRelease], removed: str) -> None:
    """Name the laptops to which a removal cannot be sent, because they speak another protocol version."""
    for each in releases:
        age, update = ("a newer", "this laptop is updated") if each["is_newer"] else ("an older", "its update")
        warn(f"{each['name']} has {age} meshinfer, and trusts {removed} until {update}.")


def has_one_version(nodes: Nodes) -> bool:
    return len({node["version"] for node in nodes.values()}) <= 1


def version_text(nodes: Nodes) -> str:
    """Describe the nodes' meshinfer versions."""
    running: dict[str, list[str]] = {}
    for node_id, node in nodes.items():
        running.setdefault(printable(node["version"]), []).append(name_of(node_id, nodes))
    if len(running) == 1:
        return f"meshinfer {next(iter(running))}"
    each = "; ".join(f"{version} on {', '.join(names)}" for version, names in running.items())
    return f"different versions of meshinfer: {each}"


def round_trip(link: LinkAnswer | None, nodes: Mapping[str, Named] | None = None) -> str:
    """Summarise a link, as in `~0.8 ms, 2.4 Gbit/s, 5% lost`. `~` marks an estimate.

    The time is the round trip on the channel that carries activations, if that was measured. Otherwise it is the round
    trip between the agents, which is twice `latency_us`.
    """
    if link is None:
        return "?"
    seconds = (link.get("channel_rtt_us") or link["latency_us"] * 2) * 1e-6
    parts = [("~" if link.get("estimated") else "") + format_seconds(seconds)]
    if link.get("bandwidth_gbps"):
        parts.append(f"{link['bandwidth_gbps']:.3g} Gbit/s")
    if loss := link.get("loss"):
        parts.append(f"{loss:.0%} of pings lost")
    if relay := link.get("relay"):
        parts.append(f"via {name_of(relay, nodes or {})}")
    if link.get("degraded"):
        parts.append("degraded")
    if link.get("blocked"):
        parts.append("blocked")
    if interface := link.get("interface"):
        parts.append(f"over {printable(interface)}")
    return ", ".join(parts)


def overload(node_id: str, nodes: Nodes) -> MeshinferError | None:
    """The cause and the remedy if a node is overloaded."""
    node, name = nodes[node_id], name_of(node_id, nodes)
    if not node.get("overloaded"):
        return None
    why = (
        "other programs take nearly all of its processor" if node["load"] >= _BUSY_SHARE else "it keeps standing still"
    )
    return MeshinferError(
        f"{name} is overloaded: {why}, so it responds late and may drop out",
        do=f"close programs on {name} that use much processor time or memory; the network is not the cause",
    )


def lost_with(losses: dict[str, LostModels], nodes: Nodes, *, verbose: bool = True) -> list[str]:
    """Lines that say which models would stop without each indispensable node, and why. `verbose` names the layers."""
    lines: list[str] = []
    for node_id, loss in losses.items():
        name, layers = name_of(node_id, nodes), loss.get("layers", {})
        loaded = {lost["model_id"]: lost for lost in loss["instances"]}
        for model_id, lost in loaded.items():
            why = lost["explanation"]
            if model_id in layers:
                why = f"{name} has the only copy of {format_layers(layers[model_id]) if verbose else 'some layers'}"
            elif verbose and lost.get("not_from_disk"):
                why += f". It waits instead of running from disk, because {lost['not_from_disk']}"
            lines.append(f"without {name}, {model_id} stops: {why}")
        stored = [model_id for model_id in layers if model_id not in loaded]
        if verbose:
            copies = ((each, format_layers(layers[each])) for each in stored)
            lines += [f"without {name}, {each} cannot run: {name} has the only copy of {part}" for each, part in copies]
        elif stored:
            lines.append(f"without {name}, {', '.join(stored)} cannot run: {name} has the only copy")
    return lines


def loss_section(lines: Iterable[str]) -> Group:
    """Render `lines` as a bulleted list under the heading "If a laptop is lost"."""
    items = (Paragraph(f"{line.removesuffix('.')}.", label="- ") for line in lines)
    return Group("", Text("If a laptop is lost", style="bold"), *items)


def lost_already(lost_layers: dict[str, list[tuple[int, int]]]) -> list[str]:
    """One line for each model with lost layers, naming the layers and the remedy."""
    from meshinfer.planning.reports.preview_texts import layers_lost

    return [printable(f"{layers_lost(model, ranges)} {removal(model)}.") for model, ranges in lost_layers.items()]


def removal(model_id: str) -> str:
    """Advice on deleting the remaining files of a model whose layers are partly lost."""
    return f"`meshinfer models rm {model_id}` on each node deletes the rest"


def without_cpu_name(devices: str) -> str:
    """Shorten `CPU (Intel(R) Core(TM) i5-8250U @ 1.60GHz)` and the like to `CPU` in a device description."""
    return printable(re.sub(r"\bCPU \(.*\)", "CPU", devices))


def interruption_lines(interruptions: Iterable[InterruptionAnswer], home: Path | None = None) -> list[Text]:
    """Format the `interruptions` of GET /instance, which say how a lost node affects each model."""
    texts = (with_home(each["text"], home) for each in interruptions)
    return [Text(printable(text), style="yellow") for text in texts]


def warn_of_models(answer: Any, laptop: str) -> bool:
    """Warn of models that would stop or slow down without `laptop`, and return whether there are any.

    `answer` is the response of GET /pause or GET /members/NODE.
    """
    if needing := answer["needed_by"]:
        warn(f"{', '.join(needing)} cannot run without {laptop}.")
    if slowed := answer.get("from_disk"):
        warn(f"{', '.join(slowed)} will run from disk without {laptop}, more slowly.")
    return bool(needing or slowed)


def gpu_faults(node: Mapping[str, Any]) -> list[str]:
    """The warnings about a node's GPUs that fail with every model or with a specific one, or have no verdict."""
    of_models = (MeshinferError(each["what"], do=each["do"]) for each in node.get("model_faults", ()) if each["what"])
    return [*node.get("device_faults", ()), *map(str, of_models), *node.get("unchecked_gpus", ())]


def reduced_text(instance: Mapping[str, Any]) -> str:
    """What an instance has given up for lack of memory. Empty if nothing."""
    lacks = ", ".join(instance.get("reduced", {}).values())
    return lacks and f"reduced until memory is free and the model is idle: {lacks}"


def short(node_id: str) -> str:
    """Abbreviate a node id to its last 8 characters, because all ids share the same prefix."""
    return f"…{node_id[-8:]}"


def name_of(node_id: str, nodes: Mapping[str, Named]) -> str:
    """A node's display name. If nodes share a name, as they do until one is renamed, the end of the id is appended."""
    if (node := nodes.get(node_id)) is None:
        return printable(called(node_id))
    is_shared = sum(each["name"] == node["name"] for each in nodes.values()) > 1
    return printable(node["name"]) + f" ({short(node_id)})" * is_shared


def route(preview: Mapping[str, Any], nodes: Mapping[str, Named]) -> str:
    """The nodes and their layers, in pipeline order. Nodes that share the same layers are joined by `+`."""
    stages: dict[tuple[int, int], list[str]] = {}
    for seat in preview["seats"]:
        stages.setdefault((seat["start"], seat["end"]), []).append(name_of(seat["node_id"], nodes))
    # Merge consecutive stages on the same nodes, which can occur after a failover.
    runs = ((names, [*layers]) for names, layers in groupby(stages, key=stages.__getitem__))
    return " → ".join(f"{' + '.join(names)} {layers[0][0]}–{layers[-1][1] - 1}" for names, layers in runs)


def going_on(failover: FailoverAnswer) -> str:
    """How a model runs after a failover, such as "goes on from disk at about 4 tokens/s, up to 90,000 tokens"."""
    rate, disk = failover.get("tokens_per_second"), failover.get("from_disk")
    speed = f" at about {format_rate(rate)} tokens/s" if rate else " at a speed that is not measured yet"
    return f"goes on from disk{speed}, up to {disk['longest_tokens']:,} tokens" if disk else f"goes on{speed}"
