"""`meshinfer up`: runs the agent in the foreground.

Ctrl-C, SIGTERM and SIGHUP (a closed terminal) stop the agent gracefully: it hands over its seats, leaves the mesh and
ends its runners. A second Ctrl-C ends it at once; other repeated signals change nothing. If a bug makes the shutdown
hang, the agent is killed and its stack traces are written to standard error.

Windows kills a process 5 s after its terminal is closed, or after a logoff or shutdown begins. The agent then takes the
same steps with shorter timeouts.
"""

from __future__ import annotations

import faulthandler
import gc
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import typer

from meshinfer.base.errors import BadInput, only_error_in
from meshinfer.cli.agents.invitations import warn_of_wsl_nat
from meshinfer.cli.agents.up_options import UpOptions, with_up_options
from meshinfer.cli.agents.up_output import FirstModel, log, log_to_stderr, show_started
from meshinfer.cli.configuration.settings import memory_shortage
from meshinfer.cli.configuration.settings_file import store
from meshinfer.cli.output.terminal import Steps, err, warn, with_home
from meshinfer.config import Settings
from meshinfer.models.formats.extras import LLAMA, install_command, installed_extras
from meshinfer.system.signals import HAS_RESTART_REQUESTS, INTERRUPTED_EXIT_CODE, handle_ending_signals, on_short_notice
from meshinfer.transport.home_lock import agent_runs, note_self_restart

if TYPE_CHECKING:
    import trio

    from meshinfer.agent.main import Started
    from meshinfer.base.ids import NodeId
    from meshinfer.topology.graph import Topology

# ruff: noqa: PLC0415 - slow imports are inside functions, so that other commands start fast


_HARD_END_SECONDS = 90.0
"""Time from the shutdown signal until a hung agent is killed.

It exceeds the timeouts of a graceful shutdown: 48 s to finish responses, hand over seats and notify peers, 3 s for the
HTTP server, and a few seconds for runners.
"""
_SHORT_NOTICE_SECONDS = 2.5
"""Time allowed for handing over seats and finishing responses when Windows will kill the agent in 5 s.

The remaining time is needed to stop the runners and notify peers.
"""

_OPEN_MESH = (
    "With --open, any laptop in this network can join without a code, and then read conversations. "
    "To let phones and programs in with a key, leave it out and run `meshinfer open`."
)


@with_up_options
def up(options: UpOptions) -> None:
    """Run this node's agent until Ctrl-C. A second Ctrl-C ends it without waiting for running responses.

    The first start creates a mesh and prints the join code for other laptops. Options other than --pin apply to this start
    only; `meshinfer config set` makes them permanent.
    """
    settings = options.settings()
    if not settings.offered_engines(installed_extras()):
        raise BadInput(
            "this node is to offer only llama.cpp, which is not installed",
            do=f"run `{install_command(LLAMA)}`, or start it with --engine auto",
        )
    if shortage := memory_shortage(settings.memory_limit_bytes, settings.runner_overhead_bytes):
        err.print(f"{shortage}. This node only passes requests on.", style="yellow", soft_wrap=True)
    if settings.open_mesh:
        warn(_OPEN_MESH)
    _take_home(settings, options.pins)
    log_to_stderr(options.verbose, settings.home, for_people=not options.as_json and not options.verbose)
    if not settings.loopback and not settings.listen_host.startswith("127."):
        warn_of_wsl_nat()
    with Steps() as steps:
        _run(settings, steps, as_json=options.as_json, with_stdin=options.with_stdin)


def _take_home(settings: Settings, pinned: Sequence[str]) -> None:
    """Stop any background agent in this home, and save the models of `--pin` in the settings."""
    from meshinfer.cli.agents.background import make_way

    make_way(settings.home)
    if pinned and not agent_runs(settings.home):
        try:
            store(settings.home, "pinned_models", list(settings.pinned_models))
        except BadInput as error:  # a full disk does not keep the agent from starting
            err.print(f"--pin holds for this start only: {error}", style="yellow", soft_wrap=True)
        else:
            note = f"Pinned until `meshinfer config unset pinned_models`: {', '.join(settings.pinned_models)}"
            err.print(with_home(note, settings.home), style="dim", soft_wrap=True)


@contextmanager
def _without_collections() -> Generator[None]:
    """Pause garbage collection during imports, and exempt their objects from later collections.

    Collections would take a sixth of the time of the agent's imports, and free only 1 MB.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _run(settings: Settings, steps: Steps, *, as_json: bool, with_stdin: bool) -> None:
    steps.tell("starting: loading libraries …")  # the imports below take seconds, mostly for libp2p
    with _without_collections():
        import trio

        from meshinfer.agent.main import run_agent
        from meshinfer.api.admin.notices import News
        from meshinfer.cli.agents.self_restart import SelfRestart

    news, first_model, restart, port = News(), FirstModel(), SelfRestart(settings.home.absolute()), None
    may_restart = HAS_RESTART_REQUESTS and not with_stdin  # otherwise it belongs to a program
    # Model suggestions need the planner, which would stall the event loop.
    suggesting = ThreadPoolExecutor(1, "suggestion")

    def show(started: Started) -> None:
        nonlocal news, port
        steps.stop()
        port = urlsplit(started.api_url).port
        if may_restart:
            note_self_restart(settings.home)
        news = News()  # reset, so that this node's previous id is not announced as a peer that left
        news.own = started.node_id
        show_started(started, settings, as_json=as_json)

    def suggest(topology: Topology, own: str | None) -> None:
        for sentence in first_model.update(topology, own):
            log.info("%s", sentence)

    def on_topology(topology: Topology, left: frozenset[NodeId]) -> None:
        for sentence in news.update(topology, left, trio.current_time()):
            log.info("%s", sentence)
        # The callback re-raises any exception, so that it is logged.
        if not as_json:
            suggesting.submit(suggest, topology, news.own).add_done_callback(Future[None].result)

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            departure_wait = _wait_until_short_notice(nursery.cancel_scope)
            nursery.start_soon(_cancel_on_signal, nursery.cancel_scope, restart.cancel)
            if may_restart:
                nursery.start_soon(restart.run, partial(_leave, nursery.cancel_scope))
            if with_stdin:
                nursery.start_soon(_cancel_at_end_of_stdin, nursery.cancel_scope)
            await run_agent(
                settings,
                lambda step: steps.tell(f"starting: {step} …"),
                show,
                on_topology,
                departure_wait=departure_wait,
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
    if restart.is_due:
        restart.replace_process(*(() if settings.api_port else ("--api-port", str(port))))


def _wait_until_short_notice(scope: trio.CancelScope) -> trio.CancelScope:
    """Return the cancel scope that limits the waits of a graceful shutdown.

    When the system announces that it is about to kill the process, the returned scope gets a short deadline. The
    agent's `scope` is then cancelled, which starts the shutdown.
    """
    import trio

    departure_wait, token = trio.CancelScope(), trio.lowlevel.current_trio_token()

    def hurry() -> None:
        departure_wait.deadline = min(departure_wait.deadline, trio.current_time() + _SHORT_NOTICE_SECONDS)
        _leave(scope)

    def from_thread() -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(hurry)

    on_short_notice(from_thread)
    return departure_wait


async def _cancel_on_signal(scope: trio.CancelScope, on_each: Callable[[], None]) -> None:
    """Cancel the agent at the first signal. After that, Ctrl-C ends the process at once."""

    def leave() -> None:
        on_each()
        # Skip the message if already leaving: writing to a closing Windows console can block.
        if not scope.cancel_called:
            with suppress(OSError):  # the terminal may be closed
                err.print("leaving …", style="dim")
        _leave(scope)

    await handle_ending_signals(leave, on_each)


async def _cancel_at_end_of_stdin(scope: trio.CancelScope) -> None:
    """Cancel the agent when its standard input is closed."""
    from meshinfer.system.async_processes import wait_for_end_of_stdin

    await wait_for_end_of_stdin()
    _leave(scope)


def _leave(scope: trio.CancelScope) -> None:
    scope.cancel()
    # Kill the process if the shutdown hangs. faulthandler's timer is a C thread, so it fires even if Python is stuck.
    # Starting it fails if there is no standard error.
    with suppress(RuntimeError, OSError, ValueError):
        faulthandler.dump_traceback_later(_HARD_END_SECONDS, exit=True)
