"""`meshinfer up`: runs the agent in the foreground.

Standard output contains the agent's addresses and the join code, once. The log goes to standard error.

Ctrl-C, SIGTERM and SIGHUP (a closed terminal) stop the agent gracefully: it hands over its seats, leaves the mesh and ends
its runners. A second Ctrl-C ends it at once; other repeated signals change nothing. If it still runs long after its
time limits, because of a bug, it is killed, and standard error shows where it hung.

Windows grants only 5 s after a closed terminal, a logoff or a shutdown. The agent then waits less, and leaves in the same order.
"""

from __future__ import annotations

import atexit
import dataclasses
import faulthandler
import json
import logging
import queue
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.table import Table
from rich.text import Text

from meshinfer.base.errors import BadInput, only_error_in
from meshinfer.base.units import format_bytes
from meshinfer.cli.agent_client import given
from meshinfer.cli.invitations import print_invitation, warn_of_wsl_nat
from meshinfer.cli.options import (
    HomeOption,
    host_name,
    memory_text,
    model_name,
    peer_addresses,
    time_setting,
    web_origin,
)
from meshinfer.cli.pins import models_to_pin, pins_at_hand
from meshinfer.cli.settings import memory_shortage, with_values
from meshinfer.cli.settings_file import settings_of, store
from meshinfer.cli.terminal import Steps, err, home_option, out, with_home, without_details
from meshinfer.config import Settings
from meshinfer.models.formats.extras import LLAMA, install_command, installed_extras
from meshinfer.system.file_names import typed_path
from meshinfer.system.signals import INTERRUPTED_EXIT_CODE, handle_ending_signals, on_short_notice
from meshinfer.transport.home_lock import agent_runs

if TYPE_CHECKING:
    import trio

    from meshinfer.agent import Started
    from meshinfer.base.ids import NodeId
    from meshinfer.topology.graph import Topology

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast

log = logging.getLogger(__name__)

_NEWS = frozenset((__name__, "meshinfer.serving.machine.facts", "meshinfer.serving.model_files.files"))
"""Loggers whose information is for users: what changes in the mesh, and what takes long."""

_DEFAULTS = Settings(home=Path())
"""The defaults of config.py."""

_HARD_END_SECONDS = 90.0
"""Time from the signal until the agent is killed. Leaving has its own time limits: 48 s for responses, seats and the
goodbye, 3 s for HTTP, a few seconds for runners."""
_SHORT_NOTICE_SECONDS = 2.5
"""Time for hand-overs and responses if the system kills the agent after 5 s. The rest is for runners and the goodbye."""

_identity_option = partial(typer.Option, rich_help_panel="Identity and access")
_network_option = partial(typer.Option, rich_help_panel="Network")
_api_option = partial(typer.Option, rich_help_panel="HTTP API")
_machine_option = partial(typer.Option, rich_help_panel="This machine")


def up(
    home: HomeOption = None,
    name: Annotated[
        str,
        _identity_option(
            "--name",
            metavar="NAME",
            show_default="the host name",
            help="This node's name for display.",
        ),
    ] = "",
    mesh_key_file: Annotated[
        Path | None,
        _identity_option(
            "--mesh-key-file",
            metavar="FILE",
            exists=True,
            dir_okay=False,
            help="A file with a join code or an invitation, for automated deployments (also: MESHINFER_JOIN_CODE).",
        ),
    ] = None,
    open_mesh: Annotated[
        bool,
        _identity_option("--open", help="Anyone in the network may join. For isolated networks only."),
    ] = False,
    port: Annotated[
        int | None,
        _network_option(
            "--port",
            metavar="PORT",
            min=0,
            max=65535,
            help="Port for other agents. 0: any free port.",
            show_default=str(_DEFAULTS.listen_port),
        ),
    ] = None,
    peer: Annotated[
        list[str] | None,
        _network_option(
            "--peer",
            metavar="HOST:PORT",
            help="Address of another agent, for networks that filter multicast. One is enough. Can be repeated.",
        ),
    ] = None,
    no_discovery: Annotated[
        bool,
        _network_option(
            "--no-discovery",
            help="Do not announce this node on the LAN, and do not look for others.",
        ),
    ] = False,
    loopback: Annotated[
        bool,
        _network_option(
            "--loopback",
            help="Use loopback addresses too. For several agents on one machine.",
        ),
    ] = False,
    trust_lan: Annotated[
        bool,
        _network_option(
            "--trust-lan",
            help="Nodes that run a model together may exchange activations unencrypted, over MLX's ring or RDMA, if that is "
            "faster. Only where you trust everyone in the network.",
        ),
    ] = False,
    api_host: Annotated[
        str | None,
        _api_option(
            "--api-host",
            metavar="HOST",
            help="Address of the API. Any address except loopback requires an API key.",
            show_default=_DEFAULTS.api_host,
        ),
    ] = None,
    api_port: Annotated[
        int | None,
        _api_option(
            "--api-port",
            metavar="PORT",
            min=0,
            max=65535,
            help="Port of the API. 0: any free port.",
            show_default=str(_DEFAULTS.api_port),
        ),
    ] = None,
    api_key: Annotated[
        str | None,
        _api_option(
            "--api-key",
            envvar="MESHINFER_API_KEY",
            metavar="KEY",
            show_default=False,
            help="API key that clients must send.",
        ),
    ] = None,
    api_without_key: Annotated[
        bool,
        _api_option(
            "--api-without-key",
            help="Allow --api-host without a key. For trusted networks only.",
        ),
    ] = False,
    allow_origin: Annotated[
        list[str] | None,
        _api_option(
            "--allow-origin",
            parser=web_origin,
            metavar="ORIGIN",
            help="Let a desktop app or website use the API, such as app://obsidian.md or http://localhost:3000. Can be "
            "repeated.",
        ),
    ] = None,
    allow_host: Annotated[
        list[str] | None,
        _api_option(
            "--allow-host",
            parser=host_name,
            metavar="NAME",
            help="Another name under which clients on this machine reach the API, such as host.docker.internal from a "
            "container. Can be repeated.",
        ),
    ] = None,
    memory: Annotated[
        str | None,
        _machine_option(
            "--memory",
            parser=memory_text,
            metavar="SIZE",
            show_default="the available memory minus a tenth, tracked as it changes",
            help="Memory for all models together. A size such as 8GiB is always offered; a share such as 50% is an upper limit.",
        ),
    ] = None,
    context: Annotated[
        int | None,
        _machine_option(
            "--context",
            metavar="TOKENS",
            min=1,
            help="Tokens of KV cache to reserve per conversation at first. It grows when conversations need more.",
            show_default=str(_DEFAULTS.context_tokens),
        ),
    ] = None,
    concurrency: Annotated[
        int | None,
        _machine_option(
            "--concurrency",
            metavar="COUNT",
            min=1,
            help="Number of conversations to reserve memory for when a request places its model.",
            show_default=str(_DEFAULTS.concurrency),
        ),
    ] = None,
    activations: Annotated[
        str | None,
        _machine_option(
            "--activations",
            metavar="exact|auto",
            help="auto: when a request places its model, activations may be sent with less precision over slow links. That "
            "can change tokens.",
            show_default=_DEFAULTS.activations,
        ),
    ] = None,
    keep_alive: Annotated[
        float | None,
        _machine_option(
            "--keep-alive",
            parser=time_setting,
            metavar="DURATION",
            show_default="never",
            help="Unload models that this node helps to serve after this time without requests, such as 30m. 0 or -1: never.",
        ),
    ] = None,
    pin: Annotated[
        list[str] | None,
        _machine_option(
            "--pin",
            parser=model_name,
            metavar="MODEL",
            help="Load this model at the start, and never unload it for lack of requests or memory. Stored for later starts. Can be repeated.",
        ),
    ] = None,
    leave_at_battery: Annotated[
        float | None,
        _machine_option(
            "--leave-at-battery",
            metavar="PERCENT",
            min=0,
            max=100,
            help="Leave, as with Ctrl-C, when the battery discharges to this level. 0: never.",
            show_default=str(_DEFAULTS.leave_at_battery_percent),
        ),
    ] = None,
    assignments: Annotated[
        list[str] | None,
        _machine_option(
            "--set",
            metavar="NAME=VALUE",
            help="Any setting that `meshinfer config` lists, such as request_queue_limit=128. Can be repeated.",
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="After the start, print its details as one line of JSON, for scripts.")
    ] = False,
    with_stdin: Annotated[
        bool,
        typer.Option(
            # For programs that start agents: if they are killed, their agents end too.
            "--end-with-stdin",
            hidden=True,
            help="Leave when standard input ends.",
        ),
    ] = False,
    verbose: Annotated[
        int, typer.Option("--verbose", "-v", count=True, show_default=False, help="Log more. Twice: log everything.")
    ] = 0,
    models_dir: Annotated[
        Path | None,
        _machine_option(
            "--models-dir",
            metavar="DIRECTORY",
            file_okay=False,
            show_default="models in the home",
            help="Where models are stored, for example on an external disk (also: MESHINFER_MODELS).",
        ),
    ] = None,
    gpus: Annotated[
        str | None,
        _machine_option(
            "--gpus",
            metavar="0,1|all|none",
            show_default="all that CUDA_VISIBLE_DEVICES allows",
            help="NVIDIA GPUs to use, by their numbers or UUIDs in nvidia-smi -L. none: compute on the CPU.",
        ),
    ] = None,
    stay_awake: Annotated[
        bool | None,
        _machine_option(
            "--stay-awake/--no-stay-awake",
            show_default="on",
            help="Prevent idle sleep while this node serves a request, loads a model or transfers its files (also: MESHINFER_STAY_AWAKE).",
        ),
    ] = None,
    kv_cache: Annotated[
        str | None,
        _machine_option(
            "--kv-cache",
            "--kv-cache-type",
            metavar="auto|f32|f16|q8",
            help="Format of the KV cache of models that this node loads; also MESHINFER_KV_CACHE. auto: f16, or q8 if the model "
            "or the context does not fit otherwise.",
            show_default=_DEFAULTS.kv_cache,
        ),
    ] = None,
    engine: Annotated[
        str | None,
        _machine_option(
            "--engine",
            metavar="auto|mlx|llama",
            help="The engine that this node offers; also MESHINFER_ENGINE. auto: MLX, and llama.cpp if it is installed.",
            show_default=_DEFAULTS.engine,
        ),
    ] = None,
    disk_cache: Annotated[
        bool | None,
        _machine_option(
            "--disk-cache/--no-disk-cache",
            show_default="on",
            help="Keep the prefix cache on this node's disk; also MESHINFER_DISK_CACHE. Off deletes what is stored.",
        ),
    ] = None,
    disk_cache_size: Annotated[
        str | None,
        _machine_option(
            "--disk-cache-size",
            metavar="SIZE",
            show_default="a tenth of the disk, at most 50GiB",
            help="Size limit of the prefix cache on disk, such as 20GiB; also MESHINFER_DISK_CACHE_SIZE. 0: the default.",
        ),
    ] = None,
    disk_cache_age: Annotated[
        str | None,
        _machine_option(
            "--disk-cache-age",
            metavar="DURATION",
            show_default="7d",
            help="Delete cached prefixes from the disk after this time without a use; also MESHINFER_DISK_CACHE_AGE. 0: never.",
        ),
    ] = None,
    fetch_image_urls: Annotated[
        bool | None,
        _api_option(
            "--fetch-image-urls/--no-fetch-image-urls",
            show_default="off",
            help="Fetch images that requests name by URL, also from local networks; also MESHINFER_FETCH_IMAGE_URLS.",
        ),
    ] = None,
) -> None:
    """Run this node's agent until Ctrl-C. A second Ctrl-C ends it without waiting for running responses.

    The first start creates a mesh and prints the join code for other laptops. Options other than --pin apply to this start
    only; `meshinfer config set` makes them permanent.
    """
    stored = settings_of(home)
    options: dict[str, Any] = {
        "name": name or None,
        "models_dir": models_dir and Path(typed_path(str(models_dir))).expanduser().absolute(),
        "open_mesh": open_mesh or None,
        "mesh_key_file": mesh_key_file,
        "listen_port": port,
        "api_host": api_host,
        "api_port": api_port,
        "api_key": api_key,
        "api_without_key": api_without_key or None,
        "allow_origins": tuple(allow_origin or ()) or None,
        "allow_hosts": tuple(allow_host or ()) or None,
        "peers": peer_addresses(peer or ()) or None,
        "discovery": False if no_discovery else None,
        "loopback": loopback or None,
        "trust_lan": trust_lan or None,
        "context_tokens": context,
        "concurrency": concurrency,
        "leave_at_battery_percent": leave_at_battery,
        "stay_awake": stay_awake,
        "disk_cache": disk_cache,
        "fetch_image_urls": fetch_image_urls,
        "keep_alive_seconds": keep_alive,
        "pinned_models": pins_at_hand(home, [*stored.pinned_models, *models_to_pin(home, pin or ())]),
    }
    settings = with_values(
        dataclasses.replace(stored, **given(**options)), [] if memory is None else [f"memory={memory}"]
    )
    texts = {"activations": activations, "kv-cache": kv_cache, "gpus": gpus, "engine": engine}
    texts |= {"disk-cache-size": disk_cache_size, "disk-cache-age": disk_cache_age}
    for option, value in texts.items():
        try:
            settings = with_values(settings, [] if value is None else [f"{option}={value}"])
        except BadInput as error:
            raise typer.BadParameter(str(error), param_hint=f"--{option}") from error
    try:
        settings = with_values(settings, assignments or ())
    except BadInput as error:
        raise typer.BadParameter(str(error), param_hint="--set") from error
    if not settings.offered_engines(installed_extras()):
        raise BadInput(
            "this node is to offer only llama.cpp, which is not installed",
            do=f"run `{install_command(LLAMA)}`, or start it with --engine auto",
        )
    if shortage := memory_shortage(settings.memory_limit_bytes, settings.runner_overhead_bytes):
        err.print(f"{shortage}. This node only passes requests on.", style="yellow", soft_wrap=True)
    _take_home(settings, pin or ())
    _log_to_stderr(verbose, settings.home, for_people=not as_json and not verbose)
    if not settings.loopback and not settings.listen_host.startswith("127."):
        warn_of_wsl_nat()
    with Steps() as steps:
        _run(settings, steps, as_json=as_json, with_stdin=with_stdin)


def _take_home(settings: Settings, pinned: Sequence[str]) -> None:
    """End an agent that `meshinfer run` started in this home, and store the models of `--pin`."""
    from meshinfer.cli.background import make_way

    make_way(settings.home)
    if pinned and not agent_runs(settings.home):
        try:
            store(settings.home, "pinned_models", list(settings.pinned_models))
        except BadInput as error:  # a full disk does not keep the agent from starting
            err.print(f"--pin holds for this start only: {error}", style="yellow", soft_wrap=True)
        else:
            note = f"Pinned until `meshinfer config unset pinned_models`: {', '.join(settings.pinned_models)}"
            err.print(with_home(note, settings.home), style="dim", soft_wrap=True)


def _run(settings: Settings, steps: Steps, *, as_json: bool, with_stdin: bool) -> None:
    steps.tell("starting: loading libraries …")  # takes seconds, mostly for libp2p
    import trio

    from meshinfer.agent import run_agent
    from meshinfer.api.admin.notices import News

    news = News()

    def show(started: Started) -> None:
        steps.stop()
        news.own = started.node_id
        _show_started(started, settings, as_json=as_json)

    def tell(topology: Topology, left: frozenset[NodeId]) -> None:
        for sentence in news.update(topology, left, trio.current_time()):
            log.info("%s", sentence)

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            patience = _patience_until_short_notice(nursery.cancel_scope)
            nursery.start_soon(_cancel_on_signal, nursery.cancel_scope)
            if with_stdin:
                nursery.start_soon(_cancel_at_end_of_stdin, nursery.cancel_scope)
            on_change = None if as_json else tell
            await run_agent(
                settings,
                lambda step: steps.tell(f"starting: {step} …"),
                show,
                on_change,
                patience=patience,
                save_setting=partial(store, settings.home),
            )
            nursery.cancel_scope.cancel()

    try:
        trio.run(run)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):  # a second Ctrl-C needs no message
            raise typer.Exit(INTERRUPTED_EXIT_CODE) from None
        raise (only_error_in(group) or group) from group
    finally:
        faulthandler.cancel_dump_traceback_later()


def _patience_until_short_notice(scope: trio.CancelScope) -> trio.CancelScope:
    """The limit of the departure's waits. It gets a deadline, and `scope` is cancelled, when the system gives short notice."""
    import trio

    patience, token = trio.CancelScope(), trio.lowlevel.current_trio_token()

    def hurry() -> None:
        patience.deadline = min(patience.deadline, trio.current_time() + _SHORT_NOTICE_SECONDS)
        _leave(scope)

    def from_thread() -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(hurry)

    on_short_notice(from_thread)
    return patience


async def _cancel_on_signal(scope: trio.CancelScope) -> None:
    """Cancel the agent at the first signal. After that, Ctrl-C ends the process at once."""

    def leave() -> None:
        if not scope.cancel_called:  # a console that Windows is closing could block
            with suppress(OSError):  # the terminal may be closed
                err.print("leaving …", style="dim")
        _leave(scope)

    await handle_ending_signals(leave)


async def _cancel_at_end_of_stdin(scope: trio.CancelScope) -> None:
    """Cancel the agent when its standard input is closed."""
    from meshinfer.system.async_processes import wait_for_end_of_stdin

    await wait_for_end_of_stdin()
    _leave(scope)


def _leave(scope: trio.CancelScope) -> None:
    scope.cancel()
    # faulthandler uses a C thread, which works even if all of Python hangs. It needs a standard error to write to.
    with suppress(RuntimeError, OSError, ValueError):
        faulthandler.dump_traceback_later(_HARD_END_SECONDS, exit=True)


def _log_to_stderr(verbose: int, home: Path, *, for_people: bool) -> None:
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
    # Another thread writes: a terminal takes 1 ms for a line, or until Ctrl-Q after a Ctrl-S, and the agent must not wait for it.
    lines: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    writer = QueueListener(lines, handler)
    writer.start()
    atexit.register(writer.stop)
    waiting = QueueHandler(lines)
    waiting.setFormatter(logging.Formatter("%(message)s"))  # `handler` adds the rest
    logging.basicConfig(level=logging.DEBUG if verbose > 1 else logging.ERROR, handlers=[waiting])
    logging.getLogger("meshinfer").setLevel(logging.DEBUG if verbose else logging.INFO)
    if not verbose:
        # It would log each request, and its address, which is printed anyway.
        logging.getLogger("meshinfer.http").setLevel(logging.WARNING)


def is_for_people(record: logging.LogRecord) -> bool:
    """Whether `up` shows this message without `--verbose`."""
    return record.levelno >= logging.WARNING or record.name in _NEWS


class _Formatter(logging.Formatter):
    """Adds the agent's home to commands in log messages."""

    def __init__(self, layout: str, home: Path, time_layout: str | None = None, *, for_people: bool = False) -> None:
        super().__init__(layout, time_layout)
        self._home, self._for_people = home, for_people

    def format(self, record: logging.LogRecord) -> str:
        text = with_home(super().format(record), self._home)
        return without_details(text) if self._for_people else text


def _show_started(started: Started, settings: Settings, *, as_json: bool) -> None:
    """Print the agent's addresses, and how other nodes join."""
    if as_json:
        # One line, so that the reader knows where it ends. Without the join code, because such output is kept in logs;
        # `meshinfer invite --json` prints the code.
        facts = dataclasses.asdict(started)
        del facts["join_code"]
        out.file.write(json.dumps(facts) + "\n")
        out.file.flush()
        return
    table = Table.grid(padding=(0, 2))
    table.add_row(Text("Node", style="dim"), Text.assemble(started.name, (f"  {started.node_id}", "dim")))
    table.add_row(Text("Page", style="dim"), started.api_url)
    table.add_row(Text("API", style="dim"), f"{started.api_url}/v1")
    table.add_row(Text("Memory", style="dim"), f"{format_bytes(started.memory_usable_bytes)} on {started.accelerator}")
    for gpu in started.further_gpus:
        table.add_row("", Text.assemble(f"and {gpu}", ("  as a further node", "dim")))
    # Addresses that other machines can use, if there are any.
    addresses = [each for each in started.addresses if not each.startswith(("127.", "[::1]"))] or started.addresses
    is_local = all(each.startswith(("127.", "[::1]")) for each in addresses)
    purpose = "  this machine only: it has no network" if is_local and not settings.loopback else "  for --peer"
    table.add_row(Text("Address", style="dim"), Text.assemble(", ".join(addresses), (purpose, "dim")))
    table.add_row(
        Text("Models", style="dim"),
        ", ".join(started.models) or with_home("none yet: `meshinfer run llama-3.2-1b`", settings.home),
    )
    option = home_option(settings.home)
    # The join code is only shown on a terminal. Other output may be a log.
    invites = started.key_source == "made" and started.join_code is not None and out.is_terminal
    table.add_row(Text("Mesh", style="dim"), _mesh_words(started, "" if invites else f"meshinfer invite{option}"))
    out.print(table)
    if invites and started.join_code is not None:
        from meshinfer.transport.invitation import inviting_addresses

        out.print()
        print_invitation(started.join_code, inviting_addresses(started.addresses))
    if settings.api_key and not settings.api_without_key and out.is_terminal:  # the link is a secret, too
        out.print()
        print_sign_in_link(started.api_url, settings.api_key)
    out.print()
    commands = f"meshinfer status{option}, meshinfer run MODEL{option}"
    out.print(f"Press Ctrl-C to end this node. In another terminal: {commands}", style="dim", soft_wrap=True)


def print_sign_in_link(api_url: str, api_key: str) -> None:
    """Print the link that signs one browser in. It is not wrapped, so that it can be clicked."""
    from meshinfer.api.sign_in import SignInCookies

    link = f"{api_url}/#sign-in={SignInCookies(api_key).new_link()}"
    out.print(Text("Sign in to the page with one browser, within an hour:", style="dim"))
    out.print(link, soft_wrap=True, markup=False, highlight=False)


def _mesh_words(started: Started, invite: str) -> Text:
    """The mesh's name and how to join it. `invite` is the command to mention for this, or ""."""
    if started.key_source == "open":
        return Text("open: anyone in this network may join")
    made = ", new" if started.key_source == "made" else ""
    return Text.assemble(started.mesh_id, made, (f"  `{invite}` shows how other nodes join" if invite else "", "dim"))
