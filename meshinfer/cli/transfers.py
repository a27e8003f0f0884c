"""Formats the progress of file transfers to a node."""

from __future__ import annotations

from typing import Any

from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import format_bytes, format_wait
from meshinfer.cli.agent_client import get
from meshinfer.cli.terminal import err, printable


def transfer_text(transfer: dict[str, Any]) -> str:
    """`31 % of 4.00 GiB, 40.0 MiB/s, 2 min left`."""
    done, total, rate = transfer["done_bytes"], transfer["total_bytes"], transfer["bytes_per_second"]
    if not total:
        return str(transfer["step"])
    text = f"{done / total:.0%} of {format_bytes(total)}"
    return f"{text}, {format_bytes(rate)}/s, {format_wait((total - done) / rate)} left" if rate else text


def loading_text(instance: dict[str, Any], url: str, api_key: str) -> str:
    """`loading MODEL · 31% · ben gets 9.42 GiB, 4 min left`. Without a terminal, the line stays the same."""
    if instance["state"] == "broken":  # the waiting request triggers the repair
        return f"repairing {instance['model_id']} …"
    text = f"{instance['state']} {instance['model_id']}"
    if not err.can_redraw:
        return f"{text} …"
    return " · ".join((text, f"{instance['progress']:.0%}", *_last_to_arrive(instance["model_id"], url, api_key)))


def _last_to_arrive(model_id: str, url: str, api_key: str) -> list[str]:
    """The node that will have to wait longest for its files of this model; empty if none is known."""
    try:
        transfers = get(url, api_key, "/models").get("transfers", [])
    except MeshinferError:
        return []
    waits = [
        ((each["total_bytes"] - each["done_bytes"]) / each["bytes_per_second"], each)
        for each in transfers
        if each["model_id"] == model_id and each["bytes_per_second"]
    ]
    if not waits:
        return []
    seconds, last = max(waits, key=lambda wait: wait[0])
    return [f"{printable(last['node_name'])} gets {format_bytes(last['total_bytes'])}, {format_wait(seconds)} left"]
