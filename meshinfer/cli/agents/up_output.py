"""What `meshinfer up` prints: the agent's addresses and the join code on standard output, and its log on standard error."""

from __future__ import annotations

import atexit
import dataclasses
import json
import logging
import queue
from pathlib import Path
from typing import TYPE_CHECKING

from rich.table import Table
from rich.text import Text

from meshinfer.base.display import printable
from meshinfer.base.node_names import with_names
from meshinfer.base.units import format_bytes
from meshinfer.cli.agents.invitations import print_invitation
from meshinfer.cli.output.terminal import err, home_option, out, with_home, without_details
from meshinfer.config import Settings
from meshinfer.node.logs.wording import LIFETIME, NOTICES, is_for_people

if TYPE_CHECKING:
    from meshinfer.agent.main import Started
    from meshinfer.topology.graph import Topology

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

log = logging.getLogger(NOTICES)


def log_to_stderr(verbose: int, home: Path, *, for_people: bool) -> None:
    """Log meshinfer's messages; with -v more of them; with -vv also those of libraries.

    `for_people`: only what a user can understand and act on, without seats, epochs and processes.
    """
    from logging.handlers import QueueHandler, QueueListener

    from rich.logging import RichHandler

    handler: logging.Handler
    if err.is_terminal:
        handler = RichHandler(console=err, show_path=False, show_level=verbose > 0, log_time_format="%X")
        handler.setFormatter(_Formatter("%(message)s", home, for_people=for_people))
    else:
        handler = logging.StreamHandler()
        layout = "%(asctime)s %(message)s" if for_people else "%(asctime)s %(levelname)s %(name)s: %(message)s"
        handler.setFormatter(
            _Formatter(layout, home, "%Y-%m-%d %H:%M:%S" if for_people else None, for_people=for_people)
        )
    if for_people:
        handler.addFilter(is_for_people)
    # Write from another thread, so that the agent never blocks: a terminal takes 1 ms per line, and stalls after
    # Ctrl-S.
    lines: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    writer = QueueListener(lines, handler)
    writer.start()
    atexit.register(writer.stop)
    waiting = QueueHandler(lines)
    waiting.addFilter(lambda record: record.name != LIFETIME)
    waiting.setFormatter(logging.Formatter("%(message)s"))  # `handler` adds the time, level and logger name
    logging.basicConfig(level=logging.DEBUG if verbose > 1 else logging.ERROR, handlers=[waiting])
    logging.getLogger("meshinfer").setLevel(logging.DEBUG if verbose else logging.INFO)
    if not verbose:
        # At INFO, the HTTP server would log every request, and its address, which `up` prints anyway.
        logging.getLogger("meshinfer.http").setLevel(logging.WARNING)


class _Formatter(logging.Formatter):
    """A log formatter that adds the agent's `--home` option to the `meshinfer` commands that a message suggests."""

    def __init__(self, layout: str, home: Path, time_layout: str | None = None, *, for_people: bool = False) -> None:
        super().__init__(layout, time_layout)
        self._home, self._for_people = home, for_people

    def format(self, record: logging.LogRecord) -> str:
        text = printable(with_home(super().format(record), self._home))
        return without_details(with_names(text)) if self._for_people else text


def show_started(started: Started, settings: Settings, *, as_json: bool) -> None:
    """Print the agent's addresses, and how other nodes join."""
    if as_json:
        # Print the JSON on one line, so that a script can detect its end. Omit the join code, because this output often
        # goes into logs; `meshinfer invite --json` prints the code.
        facts = dataclasses.asdict(started)
        del facts["join_code"]
        out.file.write(json.dumps(facts) + "\n")
        out.file.flush()
        return
    table = Table.grid(padding=(0, 2))
    table.add_row(Text("Node", style="dim"), Text.assemble(started.name, (f"  {started.node_id}", "dim")))
    table.add_row(Text("Page", style="dim"), url := started.https_url or started.api_url)
    table.add_row(Text("API", style="dim"), f"{url}/v1")
    if started.https_url:
        table.add_row("", Text.assemble(f"{started.api_url}/v1", ("  from this machine only", "dim")))
    if settings.api_open:
        place = started.open_url or "no network yet"
        table.add_row(Text("Open", style="dim"), Text.assemble(place, ("  to clients with keys", "dim")))
    table.add_row(Text("Memory", style="dim"), f"{format_bytes(started.memory_usable_bytes)} on {started.accelerator}")
    for gpu in started.further_gpus:
        table.add_row("", Text.assemble(f"and {gpu}", ("  as a further node", "dim")))
    # Addresses that other machines can use, if there are any.
    addresses = [each for each in started.addresses if not each.startswith(("127.", "[::1]"))] or started.addresses
    is_local = all(each.startswith(("127.", "[::1]")) for each in addresses)
    purpose = "  this machine only: it has no network" if is_local and not settings.loopback else "  for --peer"
    table.add_row(Text("Address", style="dim"), Text.assemble(", ".join(addresses), (purpose, "dim")))
    named, others = started.models[:8], started.models[8:]  # a large store would push the next steps off the screen
    models = ", ".join(named) + (f" and {len(others)} more" if others else "")
    table.add_row(Text("Models", style="dim"), models or "none on this laptop yet")
    option = home_option(settings.home)
    # The join code is only shown on a terminal. Other output may be a log.
    invites = started.key_source == "made" and started.join_code is not None and out.is_terminal
    table.add_row(Text("Mesh", style="dim"), _mesh_words(started, "" if invites else f"meshinfer invite{option}"))
    out.print(table)
    if invites and started.join_code is not None:
        from meshinfer.transport.invitation import inviting_addresses

        out.print()
        print_invitation(started.join_code, inviting_addresses(started.addresses))
    # The sign-in link is a secret, so it is shown only on a terminal.
    if settings.api_key and not settings.api_without_key and out.is_terminal:
        out.print()
        print_sign_in_link(url, settings.api_key)
    out.print()
    commands = f"meshinfer status{option}, meshinfer run MODEL{option}"
    out.print(f"Press Ctrl-C to end this node. In another terminal: {commands}", style="dim")


class FirstModel:
    """Suggests a first model on a node that has none. The suggestion can change as peers and GPUs appear."""

    def __init__(self) -> None:
        self._mesh: object = None
        self._said: set[str] = set()

    def update(self, topology: Topology, own: str | None) -> list[str]:
        """Return the new suggestion to log, if any. Changes in free memory are ignored. The call can take a second."""
        from meshinfer.models.catalogue import CHOICES, KNOWN, KNOWN_EMBEDDERS, alias_of
        from meshinfer.models.forms import chosen_form, suggested_model

        nodes = topology.nodes
        before, self._mesh = self._mesh, {(node.node_id, len(node.pools), bool(node.models)) for node in nodes}
        if self._mesh == before or any(node.models for node in nodes if node.node_id == own):
            return []
        embedders = {each.model_id for each in KNOWN_EMBEDDERS}
        held = [each for node in nodes for each in node.models if each.model_id not in embedders]
        loaded = [each.model_id for node in nodes for each in node.placements if not each.embedder]
        if loaded or held:
            model_id = loaded[0] if loaded else max(held, key=lambda each: each.file_bytes).model_id
            sentence = f"the mesh has a model: `meshinfer run {alias_of(model_id) or model_id}`"
        else:
            alias = suggested_model(nodes)
            size = format_bytes((chosen_form(alias, topology) if alias in CHOICES else KNOWN[0]).size_bytes)
            sentence = f"a model that suits this mesh: `meshinfer run {alias}` (downloads about {size})"
        if sentence in self._said:
            return []
        self._said.add(sentence)
        return [sentence]


def print_sign_in_link(api_url: str, api_key: str) -> None:
    """Print the link that signs one browser in. It is not wrapped, so that it can be clicked."""
    from meshinfer.api.security.sign_in import SignInCookies

    link = f"{api_url}/#sign-in={SignInCookies(api_key).new_link()}"
    out.print(Text("Sign in to the page with one browser, within an hour:", style="dim"))
    out.print(link, soft_wrap=True, markup=False, highlight=False)


def _mesh_words(started: Started, invite: str) -> Text:
    """The mesh's name and how to join it. `invite` is the command to mention for this, or ""."""
    if started.key_source == "open":
        return Text("open: anyone in this network may join")
    made = ", new" if started.key_source == "made" else ""
    return Text.assemble(started.mesh_id, made, (f"  `{invite}` shows how other nodes join" if invite else "", "dim"))
