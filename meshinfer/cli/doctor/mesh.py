"""Turns the agent's view of the mesh into findings. Pure: it reads replies of the HTTP API."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from meshinfer.base.units import format_bytes, format_list, format_wait
from meshinfer.cli.doctor.dropouts import lossy_links, overloads, recent_losses, remedy
from meshinfer.cli.doctor.finding import Finding
from meshinfer.cli.output.access_texts import access_lines, is_answered
from meshinfer.cli.output.mesh_texts import (
    gpu_faults,
    name_of,
    removal,
    round_trip,
    without_cpu_name,
)
from meshinfer.node.reachability import allow_runners
from meshinfer.planning.reports.preview_texts import layers_lost
from meshinfer.wire.warning_topics import LASTING_TOPICS, NETWORK_TOPICS, WarningTopic

if TYPE_CHECKING:
    from meshinfer.api.admin.mesh_name import NameAnswer
    from meshinfer.api.admin.schemas import Nodes

_AWAY = {
    "suspect": "has not responded for {}",
    "distant": "has been reached only through other laptops for {}",
    "dead": "was lost {} ago",
}
_ON_CARDS = {*LASTING_TOPICS, WarningTopic.BLOCKED_RUNNER}
_OF_STORED_DATA = {
    WarningTopic.STORED_FILES,
    WarningTopic.ONE_COPY,
    WarningTopic.SEALED_BATCHES,
    WarningTopic.SEALED_RESPONSES,
    WarningTopic.UNSAVED_RESPONSES,
}


def findings(
    state: Mapping[str, Any], installed: str, tunnels: Iterable[str] = (), *, has_checked_firewall: bool = False
) -> list[Finding]:
    """Derive findings from `state`, the snapshot of the mesh that `GET /events` sends first.

    `installed` is this command's version, and `tunnels` are this machine's VPN interfaces. With `has_checked_firewall`,
    the agent's warning about its own firewall is left out.
    """
    if state.get("is_client"):
        return [Finding("agent", "it answers, but a client's key cannot check the mesh", state="notice")]
    here, now, sections = state["node_id"], state["time"], state["changed"]
    nodes: Nodes = sections["nodes"]
    # This node was removed from the mesh, so do not report its peers as unreachable.
    if nodes.get(here, {}).get("warning_topic") == WarningTopic.REMOVED:
        return [_agent(here, nodes, installed), _warning(nodes[here], is_alone=True)]
    found, releases = [_agent(here, nodes, installed)], sections.get("other_releases", {})
    # Skip the advice for a lone node if absent members or interruptions already explain why it is alone.
    if len(nodes) > 1 or not (sections["members"] or releases or sections.get("interruptions")):
        found += _nodes(here, nodes, sections["links"], tuple(tunnels))
    found += [Finding("versions", each["summary"], each["remedy"], "bad") for each in releases.values()]
    dropouts, own_name = list(sections.get("dropouts", {}).values()), name_of(here, nodes)
    for node_id, member in sections["members"].items():
        if member["state"] in _AWAY and node_id not in releases:
            loss = next((each for each in dropouts if each["node_id"] == node_id and each["back_at"] is None), None)
            found.append(_absent(member["name"] or name_of(node_id, nodes), member, loss, own_name, now))
    found += overloads(nodes) + lossy_links(sections["links"].values(), nodes) + recent_losses(dropouts, own_name, now)
    for link in sections["links"].values():
        if link["blocked"]:
            source, target = name_of(link["source"], nodes), name_of(link["target"], nodes)
            do = allow_runners(nodes.get(link["target"], {}).get("platform", ""))
            found.append(Finding("firewall", f"{source} reaches {target}, but not its runners", do, "bad"))
    found += [
        _warning(node, is_alone=len(nodes) == 1)
        for node_id, node in nodes.items()
        if node.get("warning")
        and not (has_checked_firewall and node_id == here and node.get("warning_topic") == WarningTopic.FIREWALL)
    ]
    faults = [(node_id, fault) for node_id, node in nodes.items() for fault in node.get("device_faults", ())]
    for node_id, fault in faults:
        if not (has_checked_firewall and node_id == here):  # the local checks have reported this node's faults
            text, _, do = fault.rpartition(". ")
            found.append(Finding("gpu", f"{name_of(node_id, nodes)}: {text}", do, "notice"))
    for node_id, node in nodes.items():
        for text, _, do in (each.rpartition(". ") for each in node.get("unchecked_gpus", ())):
            found.append(Finding("gpu", f"{name_of(node_id, nodes)}: {text}", do, "notice"))
    found += [
        Finding("gpu", f"{name_of(node_id, nodes)}: {fault['what']}", fault["do"], "notice")
        for node_id, node in nodes.items()
        for fault in node.get("model_faults", ())
        if fault["what"]
    ]
    found += _models(sections)
    # Add the agent's logged warnings, except those already reported above from the nodes' cards.
    known = " ".join([*(one.text for one in found), *(fault for node in nodes.values() for fault in gpu_faults(node))])
    for warning in sections["warnings"].values():
        topic = warning.get("topic")
        if warning["text"] not in known and topic not in _ON_CARDS:
            ago = format_wait(max(0.0, now - warning["last"]))
            found.append(Finding("warning", f"{ago} ago: {warning['text']}", state="notice"))
    return found


def _absent(name: str, member: Mapping[str, Any], loss: Mapping[str, Any] | None, own_name: str, now: float) -> Finding:
    text = f"{name} {_AWAY[member['state']].format(format_wait(max(0.0, now - member['since'])))}"
    if member.get("stalls"):
        return Finding("node", f"{text}: {member['cause']}", "check the network between them", "notice")
    if loss and loss["cause"] == "ended":
        return Finding(
            "node",
            f"{text}: it closed its connection",
            f"run `meshinfer up` on {name}; `meshinfer logs` there may say why it ended",
            "notice",
        )
    if loss and loss["cause"] == "overloaded":
        return Finding("node", f"{text}, while it was overloaded", remedy(loss, own_name), "notice")
    return Finding("node", text, "check that it is awake and in this network, and runs meshinfer", "notice")


def away_members(members: Iterable[Mapping[str, Any]], state: Mapping[str, Any]) -> list[Finding]:
    """One calm finding for the laptops of `GET /members` that have left, or were lost long ago."""
    sections = state["changed"]
    told = {node_id for node_id, each in sections["members"].items() if each["state"] in _AWAY}
    told |= sections.get("other_releases", {}).keys()
    names = sorted(each["name"] for each in members if not each["is_present"] and each["node_id"] not in told)
    return [Finding("node", f"{format_list(names)} {'are' if names[1:] else 'is'} away")] if names else []


def incomplete_models(lost_layers: dict[str, Any]) -> list[Finding]:
    """A finding for each model with layers that no live node stores."""
    return [
        Finding("models", layers_lost(model_id, ranges).removesuffix("."), removal(model_id), "notice")
        for model_id, ranges in lost_layers.items()
    ]


def open_laptops(access: NameAnswer) -> list[Finding]:
    """What `GET /name` says about access from other machines. A name that an open laptop does not answer is a notice."""
    is_fine = not access["url"] or (is_answered(access) and all(each["answers"] for each in access["laptops"]))
    lines = access_lines(access)
    return (
        [Finding("clients", " ".join(lines).removesuffix("."), state="good" if is_fine else "notice")] if lines else []
    )


def returned_members(members: Iterable[Mapping[str, Any]]) -> list[Finding]:
    """A finding for each member in `GET /members` that was removed and has rejoined with the same identity."""
    return [
        Finding(
            "members",
            f"{each['name']} was removed and has returned with the same identity, so a lost laptop with that identity "
            "may have the join code",
            f"run `meshinfer remove {each['node_id'][-8:]}` on another one, and join {each['name']} with the new code",
            "notice",
        )
        for each in members
        if each.get("was_removed")
    ]


def _warning(node: Mapping[str, Any], *, is_alone: bool) -> Finding:
    if node.get("warning_topic") == WarningTopic.NO_PATH:
        text, _, do = node["warning"].rpartition(". ")
        return Finding("firewall", text, do, "bad")
    if node.get("warning_topic") in {WarningTopic.STALLED_LINK, WarningTopic.SMALL_PACKETS}:
        text, _, do = node["warning"].rpartition(". ")
        return Finding(
            "network", text, do, "bad" if node.get("warning_topic") == WarningTopic.STALLED_LINK else "notice"
        )
    if node.get("warning_topic") == WarningTopic.FIREWALL:
        text, _, do = node["warning"].rpartition(". ")
        return Finding("firewall", f"{node['name']}: {text}", do, "bad" if is_alone else "notice")
    if node.get("warning_topic") == WarningTopic.LAN_ACCESS:
        text, _, do = node["warning"].partition(". ")
        return Finding("network", f"{node['name']}: {text}", do, "bad")
    if node.get("warning_topic") == WarningTopic.MESH_NAME:
        text, _, do = node["warning"].rpartition(". ")
        return Finding("name", f"{node['name']}: {text}", do, "bad")
    if node.get("warning_topic") in _OF_STORED_DATA:
        return Finding("files", f"{node['name']}: {node['warning']}", state="notice")
    return Finding("node", f"{node['name']}: {node['warning']}", state="bad")


def _agent(here: str, nodes: Nodes, installed: str) -> Finding:
    own = nodes.get(here)
    if own is None or own["leaving"]:
        return Finding("agent", "the agent is leaving the mesh", "start it again with `meshinfer up`", "notice")
    if own.get("paused"):
        return Finding("agent", f"{own['name']} is paused", "`meshinfer resume` lets it take layers again", "notice")
    text = f"{own['name']} runs, with {format_bytes(own['memory_bytes'])} for models on {without_cpu_name(own['accelerator'])}"
    if own["version"] != installed:
        do = "start it again: `meshinfer restart`, or Ctrl-C in its terminal and `meshinfer up`"
        return Finding("agent", f"{text}, as version {own['version']}; {installed} is installed", do, "notice")
    return Finding("agent", text)


def _nodes(here: str, nodes: Nodes, links: Mapping[str, Any], tunnels: tuple[str, ...]) -> list[Finding]:
    others = [node_id for node_id in nodes if node_id != here]
    if others:
        return [
            Finding(
                "node",
                f"{nodes[node_id]['name']} is connected, at {next(iter(nodes[node_id]['addresses']), 'no known address')}: "
                f"round trip {round_trip(links.get(f'{here} {node_id}'), nodes)}",
            )
            for node_id in others
        ]
    if nodes.get(here, {}).get("warning_topic") in NETWORK_TOPICS:
        return []  # the node's own warning already names the cause
    do = (
        "if others run in this network, compare `meshinfer invite` on both; networks that filter multicast, as many "
        "guest networks do, need its whole `meshinfer join` line, with the addresses, or `meshinfer up --peer HOST:PORT`"
    )
    if tunnels:
        do = f"if others run in this network, switch off the VPN ({', '.join(tunnels)}): many block it. Or {do}"
        return [Finding("nodes", "this node sees no other", do, "notice")]
    text = "this is the only laptop; if another one should be here, `meshinfer doctor --verbose` says what to try"
    return [Finding("nodes", text, do)]


def _models(sections: Mapping[str, Any]) -> list[Finding]:
    if not sections["models"]:
        return [
            Finding(
                "models",
                "no node has a model",
                "get one with `meshinfer models pull NAME`; `meshinfer models list` lists them",
                "notice",
            )
        ]
    awaited = {model: one["name"] for one in sections["members"].values() for model in one.get("awaited_by", ())}
    reports = sections.get("interruptions", {})
    # A model has no interruption report until its next step is known.
    texts = {model: f"{model} is waiting for {name}" for model, name in awaited.items()}
    texts |= {model: one["text"].removesuffix(".") for model, one in reports.items()}
    going_on = {model for model, one in reports.items() if one["next_step"] != "wait"}
    found = [Finding("models", text, state="notice" if model in going_on else "bad") for model, text in texts.items()]
    return found + [
        Finding(
            "models",
            f"{one['model_id']} is interrupted{': ' if one['error'] else ''}{one['error']}",
            f"`meshinfer plan {one['model_id']}` shows what is missing",
            "bad",
        )
        for one in sections["instances"].values()
        if one["state"] == "broken" and one["model_id"] not in texts
    ]
