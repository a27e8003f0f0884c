"""Shows how other laptops reach this one, for `up`, `invite` and `share`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from rich.text import Text

from meshinfer.base.errors import BadInput, MeshinferError
from meshinfer.cli.agent_client import get
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.output.terminal import err, out, warn, with_home
from meshinfer.cli.output.word_wrap import padded
from meshinfer.system.network.wsl import WSL_NAT, is_behind_wsl_nat
from meshinfer.transport.home_lock import api_of, last_port

if TYPE_CHECKING:
    from meshinfer.api.admin.schemas import NodeAnswer

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def _own_node(home: Path) -> NodeAnswer | None:
    """The running agent's entry in `/topology`; None if no agent answers."""
    from meshinfer.cli.agents.background import api_key_of

    if url := api_of(home):
        with suppress(MeshinferError):
            api_key = api_key_of(home)
            return get(url, api_key, "/topology")["nodes"][get(url, api_key, "/node_id")]
    return None


def own_addresses(home: Path) -> tuple[str, ...]:
    """The addresses at which the agent listens, or will listen when it starts. Empty if its port is unknown."""
    from meshinfer.transport.addresses import WILDCARDS, dialable_hosts, format_address
    from meshinfer.transport.invitation import inviting_addresses

    if node := _own_node(home):
        return inviting_addresses(node["addresses"])
    with suppress(BadInput, ValueError):  # print the join code even if the settings are invalid
        settings = settings_of(home)
        if port := settings.listen_port or last_port(home):
            listening = "::" if settings.listen_host in WILDCARDS else settings.listen_host
            hosts = dialable_hosts((listening,), include_loopback=False)
            return inviting_addresses(format_address(host, port) for host in hosts)
    return ()


def warn_of_removal(home: Path) -> None:
    """Warn that the stored join code is outdated if the agent reports that it was removed from the mesh."""
    from meshinfer.wire.roster import REMOVED
    from meshinfer.wire.warning_topics import WarningTopic

    node = _own_node(home)
    if node and node.get("warning_topic") == WarningTopic.REMOVED:
        warn(with_home(f"This code is outdated: {REMOVED}.", home))


def warn_of_wsl_nat() -> None:
    """Explain why other laptops cannot reach this one, if WSL is the cause."""
    if is_behind_wsl_nat():
        err.print(Text(f"{WSL_NAT[0].upper()}{WSL_NAT[1:]}.", style="yellow"), soft_wrap=True)


def print_invitation(code: str, addresses: Sequence[str] = ()) -> None:
    """Print the join code and the commands for other laptops. Lines are not wrapped, so that they can be copied."""
    from meshinfer.transport.invitation import format_invitation

    command = f"meshinfer join {format_invitation(code, addresses)}"
    if out.is_terminal:
        out.print(Text.assemble(("Join code  ", "dim"), code))
        out.print("On every other laptop, run once:", style="dim")
        # Wrap the command only after `@` or `+`, where `meshinfer join` ignores whitespace. Never wrap before `@`,
        # because PowerShell reads a word that starts with `@` as a variable.
        out.print_command(padded(re.split(r"(?<=[@+])", command), out.width))
        out.print(Text.assemble(("and then  ", "dim"), "meshinfer up"))
        return
    for label, text in (
        ("Join code", code),
        ("On every other laptop, once", command),
        ("and then", "meshinfer up"),
    ):
        out.print(Text(f"{label:<30}", style="dim") + Text(text), soft_wrap=True)
