"""Starts, restarts and stops the agent of a home.

The background agent is a detached `meshinfer up`, which outlives the terminal. Its files in the home:

    start.lock         held by the command that starts or restarts it, so that two commands start one agent
    agent.background   its process id; an agent with another id belongs to a terminal or a service
    agent.log          its output; `agent.log.1` holds the previous run's output
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import filelock
import psutil

from meshinfer.base.errors import BadInput, DeadlineExceeded, MeshinferError, Refused
from meshinfer.base.pasted import bare_key
from meshinfer.cli.agent_client import get, is_this_machine, open_stream
from meshinfer.cli.agents.instances import is_answering
from meshinfer.cli.configuration.settings import kinds
from meshinfer.cli.configuration.settings_file import VARIABLES, chosen_values, settings_of, stored_api_key
from meshinfer.cli.output.terminal import Steps, err, printable
from meshinfer.system.files import move
from meshinfer.system.native.kernel_progress import StartLimit, build_progress
from meshinfer.system.network.local_network import DETACHED_VARIABLE, depends_on_terminal
from meshinfer.system.network.sockets import listen
from meshinfer.system.privacy import touch_private
from meshinfer.system.processes import Child, module_command, run_tool, start_child
from meshinfer.system.services import ServiceManager, service_manager
from meshinfer.system.signals import ask_to_end, kill_command
from meshinfer.transport.home_lock import agent_runs, api_of, is_returning, make_home, models_of, pid_of

# ruff: noqa: PLC0415 - `meshinfer up` imports this module before its first message, and trio is slow to import

LOG_NAME = "agent.log"
START_SECONDS = 660.0
"""Time limit for an agent to start, beside the time in which the CPU kernels compile."""
DISCOVERY_SECONDS = 5.0
"""How long a command waits for a newly started agent to discover other laptops.

They may have the model, or the memory to run it. A higher value delays the first response on a laptop without peers.
"""
LEAVE_SECONDS = 60.0
"""How long `end_agent` waits for the agent to exit. Handing over layers and finishing responses takes up to 45 s."""
LOOK_SECONDS = 0.1
QUIET_SECONDS = 6.0
"""How long the mesh must stay idle before a restart, since other laptops' activity is reported up to this late."""

_PID_NAME = "agent.background"
_POLL_SECONDS = 0.1
_SERVICE_POLL_SECONDS = _IDLE_POLL_SECONDS = 0.5
_TRIAL_SECONDS = 300.0
_TRIAL = """import sys, meshinfer.agent.main, meshinfer.cli.app
from meshinfer.base.build import build_version
from meshinfer.cli.agents.up_options import parse_up_options
parse_up_options(sys.argv[1:])
print(build_version())"""
"""An agent runs this in the release that replaces it, so these names must stay."""
_PYTHON_VARIABLES = ("PYTHONPATH", "PYTHONHOME", "__PYVENV_LAUNCHER__")
_WORK_GAUGES = ("meshinfer_sessions ", "meshinfer_http_posts_in_progress ")
_PATH_VARIABLES = (
    *(variable for field, variable in VARIABLES.items() if kinds()[field] is Path),
    "MESHINFER_CACHE",
    "MESHINFER_WHEEL_DIR",
    "HF_HOME",
    "HF_HUB_CACHE",
    "SSL_CERT_FILE",
)
"""Environment variables whose paths are made absolute for the background agent.

Relative paths would break, because the agent runs in its home directory to avoid blocking the unmounting of another
disk.
"""
_ERROR_PREFIX = "meshinfer: "


def ensure_agent(home: Path, api_key: str = "") -> tuple[str, bool]:
    """Start the home's agent if necessary. Returns its URL and whether this call started it.

    Raises:
        MeshinferError: the agent fails to start. The message includes the agent's own error.
    """
    if url := api_of(home):
        if _has_lost_the_lan(home, url):
            err.print(
                "Restarting the agent in the background, because macOS denies it access to the local network.",
                style="dim",
            )
            return restart_agent(home), True
        return url, False
    with start_lock(home):
        if url := _await_agent(home):
            return url, False
        return _start(home, {**os.environ, **({"MESHINFER_API_KEY": api_key} if api_key else {})}), True


def _has_lost_the_lan(home: Path, url: str) -> bool:
    """Whether to restart the background agent in order to restore its local network access.

    True if the system denies the agent that access, this terminal has it, and the agent is idle.
    """
    if not depends_on_terminal() or not runs_in_background(home) or not lan_refusal(url, api_key_of(home)):
        return False
    from meshinfer.mesh.lan_access import refused_multicast
    from meshinfer.transport.addresses import lan_interfaces

    return refused_multicast(lan_interfaces()) == "none" and not is_busy(home)


def lan_refusal(url: str, api_key: str) -> str:
    """The agent's warning that the system denies it local network access; empty if there is none or it does not respond."""
    from meshinfer.wire.warning_topics import WarningTopic

    try:
        own = get(url, api_key, "/topology")["nodes"].get(get(url, api_key, "/node_id"), {})
    except MeshinferError:
        return ""
    return printable(own.get("warning", "")) if own.get("warning_topic") == WarningTopic.LAN_ACCESS else ""


def runs_in_background(home: Path) -> bool:
    """Whether the home's agent is one that `ensure_agent` started."""
    try:
        return (home / _PID_NAME).read_text(encoding="utf-8").strip() == str(pid_of(home))
    except OSError, ValueError:
        return False


def environment_of(home: Path) -> Mapping[str, str]:
    """The environment variables of the home's agent, or of this process if those cannot be read."""
    pid = pid_of(home)
    with suppress(psutil.Error):
        return psutil.Process(pid).environ() if pid else os.environ
    return os.environ


def restart_environment(home: Path) -> dict[str, str]:
    """Return the environment for restarting the home's agent.

    It is the agent's current environment with this process's Python path variables, so that the new agent runs this
    installation.
    """
    kept = {name: value for name, value in environment_of(home).items() if name not in _PYTHON_VARIABLES}
    return kept | {name: os.environ[name] for name in _PYTHON_VARIABLES if name in os.environ}


def _arguments_of(home: Path) -> list[str]:
    """Return the command-line arguments of the home's agent.

    The executable is omitted, because macOS and Windows may report a different one than was launched.
    """
    pid = pid_of(home)
    with suppress(psutil.Error):
        return psutil.Process(pid).cmdline()[1:] if pid else []
    return []


def service_of(home: Path) -> ServiceManager | None:
    """The service manager, if it runs the home's agent."""
    if not runs_in_background(home) and (arguments := _arguments_of(home)):
        with suppress(MeshinferError):  # this user has no service manager
            manager = service_manager()
            own = manager.command()[1:]  # an agent that has restarted itself may have added its port
            if own and own == arguments[: len(own)] and manager.runs():
                return manager
    return None


def require_start(
    home: Path, python: str, environment: Mapping[str, str], build: str = "", *, keeps_options: bool = False
) -> str:
    """Check that `python` could start an agent, before a working one is ended for it. Returns that agent's build.

    With `keeps_options`, that build must also know the options with which the agent was started.

    Raises:
        MeshinferError: the settings are invalid, the build is not `build`, or a package is missing, as after `git pull`.
    """
    if pid_of(home) != os.getpid():  # an outdated agent may not know the newest settings
        settings_of(home)
    words = _arguments_of(home) if keeps_options else []
    options = words[words.index("up") + 1 :] if "up" in words else []
    try:
        done = run_tool(
            [python, "-P", "-c", _TRIAL, *options], _TRIAL_SECONDS, env={**environment, "NO_COLOR": "1"}, cwd=home
        )
        lines = (done.stderr if done.returncode else done.stdout).strip().splitlines() or ["no message"]
    except OSError as error:
        raise Refused(f"{python} does not run ({error}), so the agent goes on", do="install meshinfer again") from error
    if done.returncode:
        what = f"this installation cannot start an agent ({lines[-1][:300]}), so the present one goes on"
        raise Refused(what, do="complete the installation with `meshinfer update`")
    if build and lines[-1] != build:
        raise Refused(f"the agent would start with {lines[-1]}", do="end it, and start it with this installation")
    return lines[-1]


def restart_agent(home: Path, *, keeps_port: bool = False, build: str = "") -> str:
    """Stop the background agent or the service gracefully and restart it, with the same environment.

    Returns its URL. For `build` and the errors, see `require_start`.

    With `keeps_port`, a background agent whose API port was chosen automatically keeps that port.
    """
    with start_lock(home):
        if service := service_of(home):
            with err.status("restarting the service …"):
                require_start(home, service.command()[0], environment_of(home), build, keeps_options=True)
                service.restart()
                return await_service(service, home)
        environment, port = restart_environment(home), urlsplit(api_of(home) or "").port
        if agent_runs(home):
            with err.status("checking the installation …"):
                require_start(home, sys.executable, environment, build)
            end_agent(home)
        return _start(home, environment, port if keeps_port else None)


def await_others(url: str, api_key: str, seconds: float = DISCOVERY_SECONDS) -> list[str]:
    """Wait up to `seconds` for a new agent to discover another node, and return the other nodes' names."""
    deadline, nodes, own = time.monotonic() + seconds, dict[str, Any](), get(url, api_key, "/node_id")
    with err.status("looking for other laptops …"):
        while True:
            # Requests can fail meanwhile: the agent of a laptop that was removed from the mesh restarts with a new id.
            with suppress(MeshinferError):
                nodes, own = get(url, api_key, "/topology")["nodes"], get(url, api_key, "/node_id")
            if len(nodes) > 1 or time.monotonic() >= deadline:
                break
            time.sleep(_POLL_SECONDS)
    return [printable(node["name"]) for node_id, node in nodes.items() if node_id != own and len(nodes) > 1]


def is_busy(home: Path) -> bool:
    """Whether restarting the home's agent could abort a response, a load or a download. True if the query fails.

    Work anywhere in the mesh counts, because this node may relay it or serve its files.
    """
    from meshinfer.models.progress import running_pulls

    url, api_key = api_of(home), api_key_of(home)
    if url is None:
        return False
    ask = partial(get, url, api_key)
    try:
        nodes, instances = ask("/topology")["nodes"], ask("/instance")["instances"]
        if (
            ((models := models_of(home)) and running_pulls(models))
            or any(node.get("transfers") or node.get("leaving") for node in nodes.values())
            or any(one["state"] in {"placing", "loading"} for one in instances)
            # Seats' session counts lag by seconds, so use them only to detect other nodes' requests.
            or (len(nodes) > 1 and any(map(is_answering, instances)))
            or any(pull["failure"] is None for pull in ask("/pulls")["pulls"])
        ):
            return True
        # Metrics show this node's own requests without delay.
        with open_stream(url, api_key, "GET", "/metrics") as lines:
            return any(float(line.split()[1]) for line in lines if line.startswith(_WORK_GAUGES))
    except MeshinferError:
        return True


def stays_idle(home: Path, seconds: float) -> bool:
    """Whether the agent is not busy at any time in the next `seconds`."""
    deadline = time.monotonic() + seconds
    while not is_busy(home):
        if time.monotonic() >= deadline:
            return True
        time.sleep(_IDLE_POLL_SECONDS)
    return False


def api_key_of(home: Path) -> str:
    """The API key that the home's agent requires, or ""."""
    given = re.findall(r"\0(?:--api-key[=\0]|--set[=\0]api[-_]key=)([^\0]*)", "\0".join(_arguments_of(home)))
    key = given[-1] if given else environment_of(home).get("MESHINFER_API_KEY", "")
    return bare_key(key) or ("" if given[-1:] == [""] else stored_api_key(home))


def make_way(home: Path) -> None:
    """Stop the background agent, if any, so that an agent with the user's own options can use the home."""
    if runs_in_background(home) or service_of(home):  # `service install` restarts the latter
        require_start(home, sys.executable, os.environ)
    if runs_in_background(home):
        err.print("Taking over from the agent that runs in the background.", style="dim")
        end_agent(home)


@contextmanager
def start_lock(home: Path) -> Generator[None]:
    """Keep other commands from starting or restarting the home's agent. Re-entrant."""
    make_home(home)
    lock = filelock.FileLock(home / "start.lock", is_singleton=True)
    try:
        try:
            lock.acquire(timeout=0)
        except filelock.Timeout:
            with err.status("another command is starting the agent …"):
                lock.acquire()  # that command has a time limit
    except OSError as error:
        raise BadInput(f"no agent can be started in {home}: {error.strerror or error}") from error
    try:
        yield
    finally:
        lock.release()


def _await_agent(home: Path, process: Child[bytes] | None = None) -> str | None:
    """Wait for a starting agent and return its URL. None if no agent is starting, or if it exits first."""
    limit = StartLimit(START_SECONDS)
    with Steps() as steps:
        while (url := api_of(home)) is None and (
            (process is not None and process.poll() is None) or is_returning(home) or agent_runs(home)
        ):
            if limit.is_over():
                raise DeadlineExceeded(
                    f"the agent has not started within {START_SECONDS:.0f} s", do=f"see its log: {home / LOG_NAME}"
                )
            begun = re.findall(r"starting: .*", _log(home)) if process else []
            steps.tell(begun[-1] if begun else build_progress() or "starting the agent …")
            time.sleep(_POLL_SECONDS)
    return url


def _start(home: Path, environment: Mapping[str, str], earlier_port: int | None = None) -> str:
    command = module_command("meshinfer.cli", "up", "--home", str(home))
    settings = settings_of(home)
    is_chosen = "api_port" in chosen_values(home)
    host = "::" if settings.api_open and is_this_machine(settings.api_host) else settings.api_host
    if earlier_port and not (is_chosen and settings.api_port) and _is_free(host, earlier_port):
        command += ["--api-port", str(earlier_port)]
    elif not is_chosen and not _is_free(host, settings.api_port):
        command += ["--api-port", "0"]
    paths = {
        name: str(Path(text).expanduser().absolute()) for name in _PATH_VARIABLES if (text := environment.get(name))
    }
    own = {"MESHINFER_HOME": str(home), "FORCE_COLOR": "", DETACHED_VARIABLE: "1"}
    log = home / LOG_NAME
    try:
        _keep_earlier(log)
        touch_private(log)
        with log.open("ab") as output:
            output.truncate(0)
            output.seek(0)
            process, _ = start_child(
                command, detached=True, stdout=output, stderr=output, cwd=home, env={**environment, **paths, **own}
            )
        (home / _PID_NAME).write_text(f"{process.pid}\n", encoding="utf-8")
    except OSError as error:
        raise BadInput(f"no agent can be started in {home}: {error.strerror}", do="check the disk") from error
    url = _await_agent(home, process)
    # Fake a return code to suppress Popen's "still running" warning: the agent is meant to outlive this object.
    process.returncode = process.returncode or 0
    if url is None:
        text = _log(home)
        _, found, error_text = text.rpartition(f"\n{_ERROR_PREFIX}")
        # Strip the border that Python draws around the traceback of an exception group.
        lines = [*filter(None, (line.strip(" |+-") for line in text.splitlines()))]
        cause = error_text.strip() if found else "".join(lines[-1:])
        do = f"`meshinfer config` changes its settings; its log is {log}" if found else f"see its log, {log}"
        raise MeshinferError(f"the agent did not start: {cause}", do=do)
    return url


def _keep_earlier(log: Path) -> None:
    earlier = log.with_name(f"{log.name}.1")
    try:
        move(log, earlier)
    except FileNotFoundError:
        pass
    except OSError:  # Windows cannot rename a file that a log viewer has open, so copy it
        with suppress(OSError):
            touch_private(earlier)
            shutil.copyfile(log, earlier)


def _log(home: Path) -> str:
    try:
        return "\n" + (home / LOG_NAME).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _is_free(host: str, port: int) -> bool:
    try:
        listen(host, port).close()
    except OSError:
        return False
    return True


def end_agent(place: Path) -> None:
    """Stop the agent of a home gracefully, and wait for it to exit.

    Raises:
        Refused: no agent is running, or it belongs to another user.
        DeadlineExceeded: the agent does not exit in time.
    """
    pid = pid_of(place)
    if pid is None:
        raise Refused(f"no agent runs in {place}", do="name the home of the agent with --home")
    try:
        agent = psutil.Process(pid)
        ask_to_end(pid)
    except (psutil.Error, OSError) as error:
        raise Refused(
            f"cannot send a signal to the agent (process {pid}): {error}",
            do="run this as the user who started the agent",
        ) from error
    deadline = time.monotonic() + LEAVE_SECONDS
    with err.status("leaving: moving layers to other nodes, finishing responses …"):
        while is_running(agent):
            if time.monotonic() > deadline:
                raise DeadlineExceeded(
                    f"the agent (process {pid}) has not ended after {LEAVE_SECONDS:.0f} s",
                    do=f"`{kill_command(pid)}` ends it",
                )
            time.sleep(LOOK_SECONDS)


def is_running(process: psutil.Process) -> bool:
    """Whether the process still exists. Zombies do not count.

    The lock on the home is not a reliable sign: it is released before the process has freed its memory.
    """
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def await_service(manager: ServiceManager, home: Path) -> str:
    """The URL of the agent that the service is starting. Raises MeshinferError if it does not start."""
    limit = StartLimit(START_SECONDS)
    while (url := api_of(home)) is None:
        time.sleep(_SERVICE_POLL_SECONDS)
        if not manager.runs():
            raise MeshinferError(f"the agent ended again. {manager.log_tail()}", do=f"its log: `{manager.log}`")
        if limit.is_over():
            raise DeadlineExceeded(
                f"the agent has not started within {START_SECONDS:.0f} s", do=f"`{manager.log}` shows its log"
            )
    return url
