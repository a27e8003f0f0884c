"""`meshinfer service`: the agent starts with the user's session, run by systemd or launchd."""

from __future__ import annotations

import os
import plistlib
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from meshinfer.base.errors import BadInput, DeadlineExceeded, MeshinferError, Refused
from meshinfer.cli.options import App, HomeOption, home_or_default
from meshinfer.cli.settings_file import settings_of
from meshinfer.cli.terminal import Steps, err, out
from meshinfer.system.host import is_macos, user_id

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast

app = App(help="Run the agent in the background, from login on.", no_args_is_help=True, rich_markup_mode="markdown")

_LOOK_SECONDS = 0.5
_NO_SYSTEMD = "start `meshinfer up` with your session's own means, or in a terminal multiplexer such as tmux"

LABEL = "meshinfer"
STOP_SECONDS = 100
"""An agent that leaves hands over its layers and finishes its responses, for 90 s at most (`cli/up.py`)."""
_LATER_SECONDS = 10
_CARRIED = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")


class _Manager(ABC):
    """The system's service manager."""

    file: Path
    log: str
    """The command that shows the agent's log."""
    _log_end: tuple[str, ...]
    """The command that prints its last lines."""

    def last_words(self) -> str:
        """The end of the agent's log."""
        try:
            return subprocess.run(self._log_end, capture_output=True, text=True, check=False).stdout.strip()
        except OSError:
            return ""

    def install(self, command: Sequence[str], environment: dict[str, str]) -> None:
        """Write the file and start the agent, or start it again with the new options."""
        content = self._content(command, environment)
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.touch(mode=0o600)
        self.file.chmod(0o600)  # it may hold an API key
        self.file.write_bytes(content)
        self._start()

    @abstractmethod
    def _content(self, command: Sequence[str], environment: dict[str, str]) -> bytes: ...

    @abstractmethod
    def _start(self) -> None: ...

    @abstractmethod
    def remove(self) -> None:
        """Stop the agent gracefully, and delete the file."""

    @abstractmethod
    def runs(self) -> bool: ...


class _Systemd(_Manager):
    log = f"journalctl --user --unit {LABEL}"
    _log_end = ("journalctl", "--user", f"--unit={LABEL}", "--lines=4", "--output=cat", "--quiet")

    def __init__(self) -> None:
        configuration = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
        self.file = configuration / "systemd" / "user" / f"{LABEL}.service"
        if shutil.which("systemctl") is None:
            raise Refused("this system has no systemd, which would run the service", do=_NO_SYSTEMD)
        asked = self._ask("show-environment")
        if asked.returncode != 0:
            raise Refused(
                f"systemd runs no services for this user: {asked.stderr.strip() or 'it does not respond'}",
                do=f"log in as this user without sudo or su; in a container, {_NO_SYSTEMD}",
            )

    def _content(self, command: Sequence[str], environment: dict[str, str]) -> bytes:
        return systemd_unit(command, environment).encode()

    def _start(self) -> None:
        _run("systemctl", "--user", "daemon-reload")
        _run("systemctl", "--user", "enable", LABEL)
        _run("systemctl", "--user", "restart", LABEL)

    def remove(self) -> None:
        _run("systemctl", "--user", "disable", "--now", LABEL)
        self.file.unlink(missing_ok=True)
        _run("systemctl", "--user", "daemon-reload")

    def runs(self) -> bool:
        # "activating" between two attempts: it failed, and will be started again.
        return self._ask("is-active", LABEL).stdout.strip() == "active"

    @staticmethod
    def _ask(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["systemctl", "--user", *arguments], capture_output=True, text=True, check=False)


class _Launchd(_Manager):
    def __init__(self) -> None:
        self.file = Path.home() / "Library" / "LaunchAgents" / f"{LABEL}.plist"
        self._log = Path.home() / "Library" / "Logs" / f"{LABEL}.log"
        self.log = f"tail -f {self._log}"
        self._log_end = ("tail", "-n", "4", str(self._log))
        self._domain = f"gui/{user_id()}"

    def _content(self, command: Sequence[str], environment: dict[str, str]) -> bytes:
        return launchd_agent(command, environment, self._log)

    def _start(self) -> None:
        self._end()
        _run("launchctl", "bootstrap", self._domain, str(self.file))

    def remove(self) -> None:
        self._end()
        self.file.unlink(missing_ok=True)

    def _end(self) -> None:
        """`bootout` returns before the agent has ended, and a new one cannot be loaded until then."""
        subprocess.run(["launchctl", "bootout", f"{self._domain}/{LABEL}"], capture_output=True, check=False)
        deadline = time.monotonic() + STOP_SECONDS
        while self._state() is not None and time.monotonic() < deadline:
            time.sleep(_LOOK_SECONDS)

    def runs(self) -> bool:
        return "state = running" in (self._state() or "")

    def _state(self) -> str | None:
        asked = subprocess.run(
            ["launchctl", "print", f"{self._domain}/{LABEL}"], capture_output=True, text=True, check=False
        )
        return asked.stdout if asked.returncode == 0 else None


def _manager() -> _Manager:
    return _Launchd() if is_macos() else _Systemd()


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        said = (done.stderr or done.stdout).strip() or f"exit code {done.returncode}"
        raise MeshinferError(f"`{' '.join(command)}` failed: {said}")


@app.command(context_settings={"ignore_unknown_options": True})
def install(
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="OPTIONS OF UP", help="As for `meshinfer up`.")
    ] = None,
    home: HomeOption = None,
) -> None:
    """Start the agent now and at each login, with the given options of `meshinfer up`.

    Running it again changes the options. The settings of `meshinfer config` apply too. The service also gets the variables MESHINFER_… and HF_… of this terminal.
    """
    from meshinfer.cli.background import START_SECONDS, api_key_of, lan_refusal, make_way
    from meshinfer.transport.home_lock import agent_runs, api_of

    given = list(arguments or ())
    options = _check(given)
    manager = _manager()
    place = home_or_default(home).expanduser().absolute()
    settings_of(place)  # an invalid file is reported here, and not in a log
    make_way(place)
    if agent_runs(place) and not manager.runs():
        raise Refused(f"an agent runs in {place} already", do="end it with `meshinfer leave`, then install the service")
    # -P: a folder named meshinfer in the service's working directory is not the package.
    command = [sys.executable, "-P", "-m", "meshinfer.cli", "up", "--home", str(place), *given]
    steps = Steps()
    try:
        steps.tell("starting the agent …")
        manager.install(command, carried(os.environ))
        deadline = time.monotonic() + START_SECONDS
        while (url := api_of(place)) is None:
            time.sleep(_LOOK_SECONDS)
            if not manager.runs():
                raise MeshinferError(f"the agent ended again. {manager.last_words()}", do=f"its log: `{manager.log}`")
            if time.monotonic() > deadline:
                raise DeadlineExceeded(
                    f"the agent has not started within {START_SECONDS:.0f} s", do=f"`{manager.log}` shows its log"
                )
    finally:
        steps.stop()
    # macOS exempts programs in Terminal from Local Network privacy, but not launchd agents.
    if refusal := lan_refusal(url, options["api_key"] or api_key_of(place)):
        err.print(Text(f"The agent starts at each login, but {refusal}.", style="yellow"), soft_wrap=True)
    else:
        err.print("The agent runs, and starts at each login.")
    out.print(url, soft_wrap=True)
    if not is_macos():
        err.print("To start it without a login, when the machine starts: `loginctl enable-linger`", soft_wrap=True)


def _check(arguments: list[str]) -> dict[str, Any]:
    """Parse the options as `up` would: errors are reported here, and not in a log."""
    from meshinfer.cli.app import app as commands

    group: Any = typer.main.get_command(commands)
    given = group.commands["up"].make_context("meshinfer up", [*arguments]).params
    for option, path in (("--mesh-key-file", given["mesh_key_file"]), ("--models-dir", given["models_dir"])):
        if path and not Path(path).expanduser().is_absolute():
            raise BadInput(f"{option} {path}", expected="an absolute path: a service starts in another directory")
    return given


@app.command()
def remove() -> None:
    """Stop the agent and remove the service. Its models and its mesh stay."""
    manager = _manager()
    if not manager.file.exists():
        raise Refused("the service is not installed", do="`meshinfer leave` ends an agent that runs in a terminal")
    with err.status("leaving: moving layers to other nodes, finishing responses …"):
        manager.remove()
    err.print("Removed.")


@app.command()
def status() -> None:
    """Show whether the service is installed and running. Exit code 1 if it is not running."""
    manager = _manager()
    if not manager.file.exists():
        out.print("not installed")
        raise typer.Exit(1)
    runs = manager.runs()
    out.print("running" if runs else "installed, but not running")
    err.print(f"Its log: {manager.log}", soft_wrap=True)
    if not runs:
        raise typer.Exit(1)


def carried(environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that the agent reads. A service gets none of a terminal's otherwise."""
    return {
        name: value
        for name, value in sorted(environment.items())
        if (name.startswith(("MESHINFER_", "HF_")) and name != "MESHINFER_API") or name.upper() in _CARRIED
    }


def systemd_unit(command: Sequence[str], environment: Mapping[str, str]) -> str:
    """A user unit. Raises BadInput if a value has a line break."""
    variables = "".join(f"Environment={_quoted(f'{name}={value}')}\n" for name, value in environment.items())
    # systemd would expand a `$` in a command as a variable.
    words = " ".join(_quoted(word).replace("$", "$$") for word in command)
    return f"""\
[Unit]
Description=meshinfer agent: language models on several laptops
StartLimitIntervalSec=300
StartLimitBurst=5

[Service]
ExecStart={words}
{variables}Restart=on-failure
RestartSec={_LATER_SECONDS}
# Only the agent is asked to end: its runners serve until other nodes have their layers.
KillMode=mixed
TimeoutStopSec={STOP_SECONDS}

[Install]
WantedBy=default.target
"""


def _quoted(word: str) -> str:
    if any(not char.isprintable() for char in word):
        raise BadInput(f"{word!r} has a character that a service's file cannot hold", expected="one line of text")
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def launchd_agent(command: Sequence[str], environment: Mapping[str, str], log: Path) -> bytes:
    """A property list for `~/Library/LaunchAgents`."""
    return plistlib.dumps(
        {
            "Label": LABEL,
            "ProgramArguments": list(command),
            "EnvironmentVariables": dict(environment),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": _LATER_SECONDS,
            "ExitTimeOut": STOP_SECONDS,
            "ProcessType": "Interactive",  # otherwise macOS slows it down as a background job
            "StandardOutPath": str(log),
            "StandardErrorPath": str(log),
        },
        sort_keys=False,
    )
