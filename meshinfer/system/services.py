"""The user's service manager, which starts the agent at login: systemd, launchd or Task Scheduler."""

from __future__ import annotations

import json
import os
import plistlib
import shlex
import shutil
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from xml.parsers.expat import ExpatError

from meshinfer.base.display import is_printable_line
from meshinfer.base.errors import BadInput, DeadlineExceeded, MeshinferError, Refused
from meshinfer.system.files import write_atomically
from meshinfer.system.host import is_macos, user_id
from meshinfer.system.privacy import make_private_directory, touch_private
from meshinfer.system.processes import ChildOutput, run_tool, tool_output
from meshinfer.system.windows import services as task
from meshinfer.system.windows.powershell import quoted

_POLL_SECONDS = 0.5
_NO_SYSTEMD = "start `meshinfer up` with your session's own means, or in a terminal multiplexer such as tmux"

LABEL = "meshinfer"
STOP_SECONDS = 100
"""How long the service manager waits for the agent to stop.

A leaving agent hands over its layers and finishes its responses within 90 s (`cli/commands/up.py`).
"""
_RESTART_SECONDS = 10
_MOST_STARTS, _STARTS_SECONDS = 5, 300
"""The restart limit: an agent that fails `_MOST_STARTS` times within `_STARTS_SECONDS` is not restarted."""
_TASK_START_SECONDS = 60
"""Time limit for the scheduled task to start. A virus scanner may delay a program's first start."""


class ServiceManager(ABC):
    """The system's service manager."""

    file: Path
    log: str
    """The command that shows the agent's log."""
    hint = ""
    """A tip that is shown to the user after the service is installed."""
    agent_options: tuple[str, ...] = ()
    """Options of `meshinfer up` that this manager depends on."""
    _log_end: tuple[str, ...]
    """The command that prints the log's last lines."""

    def log_tail(self) -> str:
        """The end of the agent's log."""
        return tool_output(*self._log_end).strip()

    def install(self, command: Sequence[str], environment: dict[str, str]) -> None:
        """Write the service definition file, and start or restart the agent with it."""
        content = self._content(command, environment)
        self.file.parent.mkdir(parents=True, exist_ok=True)
        touch_private(self.file)  # it may hold an API key
        self.file.write_bytes(content)
        self._start()

    def restart(self) -> None:
        """Start the installed service, restarting it if it is running."""
        self._start()

    def command(self) -> list[str]:
        """The command that the service runs; empty if it is not installed, or its file is unreadable."""
        try:
            return self._command_in(self.file.read_bytes())
        except OSError, ValueError, KeyError, ExpatError:
            return []

    def change_command(self, command: Sequence[str]) -> None:
        """Give the installed service another command from its next start on. Its variables stay."""
        write_atomically(self.file, self._with_command(self.file.read_bytes(), command), make_directory=False)

    @abstractmethod
    def _command_in(self, content: bytes) -> list[str]: ...

    @abstractmethod
    def _with_command(self, content: bytes, command: Sequence[str]) -> bytes: ...

    @abstractmethod
    def _content(self, command: Sequence[str], environment: dict[str, str]) -> bytes: ...

    @abstractmethod
    def _start(self) -> None: ...

    @abstractmethod
    def remove(self) -> None:
        """Stop the agent gracefully, and delete the service definition file."""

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

    def _command_in(self, content: bytes) -> list[str]:
        line = content.decode().partition("\nExecStart=")[2].partition("\n")[0]
        return shlex.split(line.replace("%%", "%").replace("$$", "$"))

    def _with_command(self, content: bytes, command: Sequence[str]) -> bytes:
        before, key, rest = content.decode().partition("\nExecStart=")
        return "".join((before, key, _command_line(command), *rest.partition("\n")[1:])).encode()

    def change_command(self, command: Sequence[str]) -> None:
        super().change_command(command)
        _run("systemctl", "--user", "daemon-reload")

    def restart(self) -> None:
        _run("systemctl", "--user", "restart", LABEL)

    def _start(self) -> None:
        _run("systemctl", "--user", "daemon-reload")
        _run("systemctl", "--user", "enable", LABEL)
        self.restart()

    def remove(self) -> None:
        _run("systemctl", "--user", "disable", "--now", LABEL)
        self.file.unlink(missing_ok=True)
        _run("systemctl", "--user", "daemon-reload")

    def runs(self) -> bool:
        # The state "activating" does not count: the agent has failed and is waiting to be restarted.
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

    def _command_in(self, content: bytes) -> list[str]:
        return plistlib.loads(content)["ProgramArguments"]

    def _with_command(self, content: bytes, command: Sequence[str]) -> bytes:
        return plistlib.dumps(plistlib.loads(content) | {"ProgramArguments": list(command)}, sort_keys=False)

    def _start(self) -> None:
        self._end()
        _run("launchctl", "bootstrap", self._domain, str(self.file))

    def remove(self) -> None:
        self._end()
        self.file.unlink(missing_ok=True)

    def _end(self) -> None:
        """Unload the service and wait for its agent to exit.

        `bootout` returns before the exit, and a new agent cannot be loaded until then.
        """
        run_tool(["launchctl", "bootout", f"{self._domain}/{LABEL}"])
        deadline = time.monotonic() + STOP_SECONDS
        while self._state() is not None and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def runs(self) -> bool:
        return "state = running" in (self._state() or "")

    def _state(self) -> str | None:
        asked = run_tool(["launchctl", "print", f"{self._domain}/{LABEL}"])
        return asked.stdout if asked.returncode == 0 else None


class TaskScheduler(ServiceManager):
    """Manages the agent as a per-user Windows scheduled task, which runs the supervisor in `windows/services.py`."""

    agent_options = ("--end-with-stdin",)

    def __init__(self, directory: Path, user_sid: str) -> None:
        self._directory, self._user_sid = directory, user_sid
        self._name = f"{LABEL}-{user_sid}"  # the SID keeps the name unique: all users' tasks share one folder
        self.file = directory / task.SETTINGS
        self.log = f"Get-Content -Wait -Tail 20 -Encoding UTF8 -LiteralPath {quoted(str(directory / task.LOG))}"

    def log_tail(self) -> str:
        try:
            text = (self._directory / task.LOG).read_text(encoding="utf-8", errors="replace")
        except OSError:
            return ""
        return "\n".join(text.strip().splitlines()[-4:])

    def install(self, command: Sequence[str], environment: dict[str, str]) -> None:
        make_private_directory(self._directory)
        self._register()  # first, so that a refusal leaves the previous service unchanged
        super().install(command, environment)

    def change_command(self, command: Sequence[str]) -> None:
        self._register()
        super().change_command(command)

    def _register(self) -> None:
        """Create or replace the task, which starts the supervisor with this installation's Python."""
        definition = self._directory / "task.xml"
        without_window = str(Path(sys.executable).with_name("pythonw.exe"))
        arguments = ["-P", "-m", task.__name__, str(self._directory)]
        definition.write_bytes(task.task_xml(self._user_sid, without_window, arguments))
        _run(*self._schtasks("/Create", "/XML", str(definition), "/F"))

    def _content(self, command: Sequence[str], environment: dict[str, str]) -> bytes:
        limits = {"most_starts": _MOST_STARTS, "starts_seconds": _STARTS_SECONDS}
        times = {"restart_seconds": _RESTART_SECONDS, "stop_seconds": STOP_SECONDS}
        return json.dumps({"command": list(command), "environment": environment, **limits, **times}, indent=2).encode()

    def _command_in(self, content: bytes) -> list[str]:
        return json.loads(content)["command"]

    def _with_command(self, content: bytes, command: Sequence[str]) -> bytes:
        return json.dumps(json.loads(content) | {"command": list(command)}, indent=2).encode()

    def _start(self) -> None:
        self.stop()
        _run(*self._schtasks("/Run"))
        # Wait for the supervisor to delete the stop file. That proves that the task has started, even if its agent
        # exits at once.
        if not task.wait_until(lambda: not (self._directory / task.STOP).exists(), _TASK_START_SECONDS):
            raise DeadlineExceeded(
                f"Task Scheduler has not started the task {self._name}", do="`taskschd.msc` shows its last result"
            )

    def stop(self) -> None:
        """Stop the agent gracefully, until the next login."""

        def has_stopped() -> bool:
            with suppress(PermissionError):  # a starting supervisor may be deleting the stop file
                (self._directory / task.STOP).touch()
            return not self.is_supervised()

        if not task.wait_until(has_stopped, 2 * STOP_SECONDS):
            raise DeadlineExceeded("the service has not stopped", do="log off and on, then run this again")

    def remove(self) -> None:
        self.stop()
        if run_tool(self._schtasks("/Query")).returncode == 0:
            _run(*self._schtasks("/Delete", "/F"))
        self.file.unlink(missing_ok=True)
        # Ignore errors, because another program may have the log open.
        shutil.rmtree(self._directory, ignore_errors=True)

    def runs(self) -> bool:
        return task.is_held(self._directory / task.AGENT_LOCK)

    def is_supervised(self) -> bool:
        """Whether the agent runs, or is about to be restarted."""
        return task.is_held(self._directory / task.SUPERVISOR_LOCK)

    def _schtasks(self, action: str, *options: str) -> list[str]:
        program = Path(os.environ.get("SYSTEMROOT", "C:/Windows"), "System32", "schtasks.exe")
        return [str(program), action, "/TN", self._name, *options]


def service_manager() -> ServiceManager:
    """Return this system's service manager. Raises Refused if this user has none."""
    if sys.platform == "win32":
        from meshinfer.system.windows.host import user_sid  # noqa: PLC0415

        return TaskScheduler(Path(os.environ["LOCALAPPDATA"], f"{LABEL}-service"), user_sid())
    return _Launchd() if is_macos() else _Systemd()


def _run(*command: str) -> None:
    done = run_tool(command)
    if done.returncode != 0:
        said = (done.stderr or done.stdout).strip() or f"exit code {done.returncode}"
        raise MeshinferError(f"`{' '.join(command)}` failed: {said}")


def systemd_unit(command: Sequence[str], environment: Mapping[str, str]) -> str:
    """Return the text of the agent's systemd user unit. Raises BadInput if a value has a line break."""
    variables = "".join(f"Environment={_quoted(f'{name}={value}')}\n" for name, value in environment.items())
    return f"""\
[Unit]
Description=meshinfer agent: language models on several laptops
StartLimitIntervalSec={_STARTS_SECONDS}
StartLimitBurst={_MOST_STARTS}

[Service]
ExecStart={_command_line(command)}
{variables}Restart=on-failure
RestartSec={_RESTART_SECONDS}
# Only the agent is asked to end: its runners serve until other nodes have their layers.
KillMode=mixed
TimeoutStopSec={STOP_SECONDS}

[Install]
WantedBy=default.target
"""


def _command_line(command: Sequence[str]) -> str:
    # systemd would expand a `$` in a command as a variable.
    return " ".join(_quoted(word).replace("$", "$$") for word in command)


def _quoted(word: str) -> str:
    if not is_printable_line(word):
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
