"""The user's service manager, which starts the agent at login: systemd or launchd."""

from __future__ import annotations

import os
import plistlib
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path

from meshinfer.base.errors import BadInput, MeshinferError, Refused
from meshinfer.system.host import is_macos, user_id
from meshinfer.system.processes import ChildOutput, run_tool, tool_output

_POLL_SECONDS = 0.5
_NO_SYSTEMD = "start `meshinfer up` with your session's own means, or in a terminal multiplexer such as tmux"

LABEL = "meshinfer"
STOP_SECONDS = 100
"""An agent that leaves hands over its layers and finishes its responses, for 90 s at most (`cli/up.py`)."""
_RESTART_SECONDS = 10


class ServiceManager(ABC):
    """The system's service manager."""

    file: Path
    log: str
    """The command that shows the agent's log."""
    hint = ""
    """Shown after the installation."""
    _log_end: tuple[str, ...]
    """The command that prints the log's last lines."""

    def log_tail(self) -> str:
        """The end of the agent's log."""
        return tool_output(*self._log_end).strip()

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


class _Systemd(ServiceManager):
    log = f"journalctl --user --unit {LABEL}"
    hint = "To start it without a login, when the machine starts: `loginctl enable-linger`"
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
    def _ask(*arguments: str) -> ChildOutput[str]:
        return run_tool(["systemctl", "--user", *arguments])


class _Launchd(ServiceManager):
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
        run_tool(["launchctl", "bootout", f"{self._domain}/{LABEL}"])
        deadline = time.monotonic() + STOP_SECONDS
        while self._state() is not None and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def runs(self) -> bool:
        return "state = running" in (self._state() or "")

    def _state(self) -> str | None:
        asked = run_tool(["launchctl", "print", f"{self._domain}/{LABEL}"])
        return asked.stdout if asked.returncode == 0 else None


def service_manager() -> ServiceManager:
    """Raises Refused if this user has none."""
    return _Launchd() if is_macos() else _Systemd()


def _run(*command: str) -> None:
    done = run_tool(command)
    if done.returncode != 0:
        said = (done.stderr or done.stdout).strip() or f"exit code {done.returncode}"
        raise MeshinferError(f"`{' '.join(command)}` failed: {said}")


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
RestartSec={_RESTART_SECONDS}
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
            "ThrottleInterval": _RESTART_SECONDS,
            "ExitTimeOut": STOP_SECONDS,
            "ProcessType": "Interactive",  # otherwise macOS slows it down as a background job
            "StandardOutPath": str(log),
            "StandardErrorPath": str(log),
        },
        sort_keys=False,
    )
