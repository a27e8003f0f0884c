"""Starts real agents (`meshinfer up`) in their own processes, and ends them in a controlled way.

    with agent(home, "--memory", "1GiB") as running:
        httpx.get(running.url + "/state")

An agent is first asked to end, and killed only after a timeout. The request is SIGTERM, or on Windows the end of its standard
input. It is an error if an agent has to be killed or if its runners are still alive after it has ended, because that is a bug
in the product.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import threading
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

import psutil

from meshinfer.base.ids import NodeId
from meshinfer.system.host import is_windows
from meshinfer.system.native.kernel_progress import StartLimit
from meshinfer.system.processes import (
    DEVNULL,
    PIPE,
    Child,
    has_ended,
    start_child,
)

START_SECONDS = 420.0
"""Time limit for an agent to start, beside the time in which the CPU kernels compile."""
STOP_SECONDS = 60.0
"""Time limit for an agent to exit. It may first hand its seats over and finish its clients' responses."""
LOG_CHARACTERS = 3000
"""How much of the end of an agent's log is shown in an error."""


class AgentProcessError(Exception):
    """An agent did not start, or did not end as it should."""


@dataclass
class RunningAgent:
    """An agent that was started. It may not serve yet, or may have ended."""

    home: Path
    process: Child[str]
    log_file: Path
    started: dict[str, Any] = field(default_factory=dict[str, Any])
    """The output of `up --json`; empty before `wait_started`."""

    @property
    def name(self) -> str:
        return self.started["name"]

    @property
    def url(self) -> str:
        return self.started["api_url"]

    @property
    def node_id(self) -> NodeId:
        return NodeId(self.started["node_id"])

    @property
    def is_alive(self) -> bool:
        return self.process.poll() is None

    def wait_started(self) -> None:
        """Wait until the agent serves.

        Raises:
            AgentProcessError: it does not serve within START_SECONDS. The text contains its log. The agent has been ended.
        """
        line = ""
        try:
            line = _first_line(self.process)
        finally:
            if not line:
                with contextlib.suppress(AgentProcessError):
                    end(self.process)
        if not line:
            raise AgentProcessError(f"the agent did not start:\n{self.log()[-LOG_CHARACTERS:]}")
        self.started = json.loads(line)

    def log(self) -> str:
        return self.log_file.read_text(encoding="utf-8", errors="replace")

    def runners(self) -> list[psutil.Process]:
        """All processes that the agent started."""
        return children(self.process)

    def signal(self, what: signal.Signals) -> None:
        """Send a signal to the agent and its runners.

        The runners come first, so that they cannot react to the agent's exit.
        """
        for process in self.runners():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(what)
        if self.is_alive:
            self.process.send_signal(what)

    def kill(self) -> None:
        """Kill the agent and its runners."""
        self.signal(getattr(signal, "SIGKILL", signal.SIGTERM))  # on Windows, SIGTERM is TerminateProcess
        self.process.wait(STOP_SECONDS)
        end(self.process)


def start(
    home: Path,
    *options: str,
    prefix: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
    log_file: Path | None = None,
    ends_with_us: bool = False,
) -> RunningAgent:
    """Start an agent and wait until it serves. For the arguments see `launch`.

    Raises:
        AgentProcessError: see `RunningAgent.wait_started`.
    """
    launched = launch(
        home, *options, prefix=prefix, environment=environment, log_file=log_file, ends_with_us=ends_with_us
    )
    launched.wait_started()
    return launched


def launch(
    home: Path,
    *options: str,
    prefix: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
    log_file: Path | None = None,
    ends_with_us: bool = False,
) -> RunningAgent:
    """Start an agent without waiting for it.

    With `ends_with_us`, the agent runs in its own POSIX session. Linux divides CPU time between sessions, and each
    runner has its own, so agents that shared a session would be starved. Ctrl-C in a terminal then reaches only this
    process, which must stop the agent.

    Args:
        home: created if needed.
        options: command-line options for `meshinfer up`.
        prefix: placed before the command line, for example to enter a namespace.
        environment: the agent's environment variables; by default those of this process.
        log_file: the agent's log is appended to it; by default `agent.log` in its home.
        ends_with_us: stop the agent when this process exits for any reason.
    """
    home.mkdir(parents=True, exist_ok=True)
    log_file = log_file or home / "agent.log"
    command = [*prefix, sys.executable, "-m", "meshinfer.cli", "up", "--json", "--home", str(home), "--api-port", "0"]
    ends_with_stdin = ends_with_us or is_windows()
    if ends_with_stdin:
        command.append("--end-with-stdin")
    with log_file.open("a", encoding="utf-8") as log:
        process, _ = start_child(
            [*command, *options],
            stdout=PIPE,
            stderr=log,
            # Nothing is written to this pipe. It closes when this process exits, which signals the agent to exit too.
            stdin=PIPE if ends_with_stdin else DEVNULL,
            encoding="utf-8",
            env=os.environ if environment is None else environment,
            start_new_session=ends_with_us,
        )
    return RunningAgent(home, process, log_file)


@contextmanager
def agent(home: Path, *options: str) -> Generator[RunningAgent]:
    """Run an agent, and end it and all its processes afterwards."""
    running = start(home, *options, ends_with_us=True)
    with ending(running.process):
        yield running


@contextmanager
def ending(process: Child[str]) -> Generator[None]:
    """End an agent and all its processes when the block ends."""
    try:
        yield
    finally:
        end(process)


def end(process: Child[str], seconds: float = STOP_SECONDS) -> None:
    """End an agent and its runners. If it has already ended, only release its resources.

    Raises:
        AgentProcessError: the agent or a runner had to be killed.
    """
    runners: list[psutil.Process] = []
    if process.poll() is None:
        runners = children(process)
        if is_windows() and process.stdin is not None:
            process.stdin.close()
        else:
            process.terminate()
    forced = ""
    if not has_ended(process, seconds):
        forced = f"the agent did not end within {seconds:.0f} s"
        process.kill()
        process.wait(STOP_SECONDS)
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            pipe.close()
    _, alive = psutil.wait_procs(runners, timeout=STOP_SECONDS)
    for runner in alive:
        with contextlib.suppress(psutil.NoSuchProcess):
            runner.kill()
    if forced or alive:
        raise AgentProcessError(forced or f"{len(alive)} runners outlived their agent")


def children(process: Child[str]) -> list[psutil.Process]:
    """All live descendants of a process."""
    try:
        return psutil.Process(process.pid).children(recursive=True)
    except psutil.NoSuchProcess:
        return []


def _first_line(process: Child[str]) -> str:
    """The line that the agent prints when it serves; empty if it ends, or prints nothing within START_SECONDS."""
    assert process.stdout is not None
    output = process.stdout
    lines: list[str] = []
    reader = threading.Thread(target=lambda: lines.extend(islice(output, 1)), daemon=True)
    reader.start()
    limit = StartLimit(START_SECONDS)
    while reader.is_alive() and not limit.is_over():
        reader.join(1.0)
    return lines[0] if lines else ""
