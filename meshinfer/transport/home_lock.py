"""One agent per home directory: two agents with the same identity would make each other unreachable.

The main files in the home:

    agent.lock   locked by the operating system while the agent lives, however it ends
    agent.pid    the agent's process id, for messages
    agent.api    the URL of its API, for commands about this home
    agent.models the directory of its models, which `up --models-dir` may have chosen
    agent.build  the code that it runs, so that commands notice an update
    agent.restarts  its process id, if it restarts itself on request
    agent.returning its process id, while it replaces its program

Only the lock proves that an agent runs: a killed agent leaves the other files behind.
"""

from __future__ import annotations

import ipaddress
import json
import logging
import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import asdict, fields
from pathlib import Path
from urllib.parse import urlsplit

from meshinfer.base.build import InstalledBuild
from meshinfer.base.errors import BadInput
from meshinfer.system.network.sockets import is_own_address
from meshinfer.system.privacy import make_private_directory

log = logging.getLogger(__name__)

LOOK_SECONDS = 0.3
"""How long a starting agent waits for its home's lock file, which CLI commands hold briefly to check for an agent."""
LAST_PORT = "agent.port"
"""The name of the file in the home that records the agent's most recent port."""

_LOCK, _PID, _API, _MODELS = "agent.lock", "agent.pid", "agent.api", "agent.models"
_BUILD, _LOOPBACK_API, _RESTARTS = "agent.build", "agent.loopback", "agent.restarts"
_RETURNING = "agent.returning"

_homes: dict[str, Path] = {}
"""Maps each API URL that this process has looked up with `api_of` to its agent's home directory."""


@contextmanager
def one_agent(home: Path, models: Path | None = None) -> Generator[None]:
    """Lock `home` for this process, which stores its models in `models`.

    Raises:
        BadInput: another running agent has locked it, or it is not writable.
    """
    import filelock  # noqa: PLC0415 - takes 50 ms, and every command imports this module

    lock = filelock.FileLock(home / _LOCK, timeout=LOOK_SECONDS)
    make_home(home)
    try:
        lock.acquire()
    except filelock.Timeout:
        raise BadInput(
            f"another agent (pid {_pid(home / _PID)}) runs in {home}",
            expected="one agent per home",
            do="stop that one, or give this one a home of its own with --home or MESHINFER_HOME",
        ) from None
    except OSError as error:
        raise _unusable(home, error) from error
    try:
        for note in (_API, _LOOPBACK_API, _MODELS, _RETURNING):
            _forget(home / note)  # may be left over from a killed agent
        if models is not None:
            _write_status(home / _MODELS, str(models.absolute()))
        _write_status(home / _BUILD, json.dumps({"pid": os.getpid(), **asdict(InstalledBuild.current())}))
        _write_status(home / _PID, str(os.getpid()))
        yield
    finally:
        for note in (_PID, _API, _LOOPBACK_API, _MODELS, _BUILD, _RESTARTS):
            _forget(home / note)
        lock.release()


def make_home(home: Path) -> None:
    """Create `home` if it does not exist, with access for its owner only, because it will hold keys.

    Raises:
        BadInput: it cannot be created.
    """
    try:
        make_private_directory(home)
    except OSError as error:
        raise _unusable(home, error) from error


def agent_runs(home: Path) -> bool:
    """Whether an agent runs in `home`.

    Raises:
        BadInput: this user has no access to it.
    """
    import filelock  # noqa: PLC0415 - takes 50 ms, and every command imports this module

    lock = filelock.FileLock(home / _LOCK, timeout=0)
    try:
        if not (home / _LOCK).exists():
            return False
        lock.acquire()
    except filelock.Timeout:
        return True
    except OSError as error:
        raise _unusable(home, error) from error
    lock.release()
    return False


def note_return(home: Path) -> None:
    """Record that this process is about to release `home`, replace its program, and lock it again."""
    _write_status(home / _RETURNING, str(os.getpid()))


def is_returning(home: Path) -> bool:
    """Whether the process that has called `note_return` still lives, and has not locked `home` again."""
    import psutil  # noqa: PLC0415 - takes 30 ms, and every command imports this module

    with suppress(OSError, ValueError, psutil.Error):
        process = psutil.Process(int(_pid(home / _RETURNING)))
        return process.status() != psutil.STATUS_ZOMBIE and process.create_time() < (home / _RETURNING).stat().st_mtime
    return False


def pid_of(home: Path) -> int | None:
    """The process id of the agent that runs in `home`; None if none does."""
    pid = _pid(home / _PID)
    return int(pid) if pid != "unknown" and agent_runs(home) else None


def note_api(home: Path, url: str, loopback_url: str = "") -> None:
    """Record the agent's API URL in `home`, so that commands can find it. `one_agent` removes it when the agent exits.

    An API on all interfaces has a `loopback_url` too, for when the machine has lost the address in `url`.
    """
    if loopback_url:
        _write_status(home / _LOOPBACK_API, loopback_url)
    _write_status(home / _API, url)


def api_of(home: Path) -> str | None:
    """The URL of the API of the agent in `home`; None if no agent runs, or while its API does not listen yet."""
    try:
        url = _read_status(home / _API)[:256].strip()
    except OSError:
        return None
    with suppress(OSError, ValueError):
        if (loopback_url := _read_status(home / _LOOPBACK_API)) and not is_own_address(urlsplit(url).hostname or ""):
            url = loopback_url
    if not (url and agent_runs(home)):
        return None
    _homes[url] = home
    return url


def home_at(url: str) -> Path | None:
    """The home directory of the agent that listens at `url`. Only homes already passed to `api_of` are known."""
    url = url.replace("//localhost:", "//127.0.0.1:").rstrip("/")
    return home if (home := _homes.get(url)) and api_of(home) == url else None


def listens_beyond_loopback(home: Path) -> bool:
    """Whether the API of the agent in `home` accepts other machines, even while this machine is offline."""
    if (url := api_of(home)) is None:
        return False
    with suppress(OSError):
        if _read_status(home / _LOOPBACK_API):
            return True
    with suppress(ValueError):
        return not ipaddress.ip_address(urlsplit(url).hostname or "").is_loopback
    return False


def models_of(home: Path) -> Path | None:
    """The models directory of the agent in `home`; None if no agent runs, or if it has not recorded one."""
    try:
        noted = _read_status(home / _MODELS)
    except OSError:
        return None
    return Path(noted) if noted and agent_runs(home) else None


def build_of(home: Path) -> InstalledBuild | None:
    """The build of meshinfer that the agent in `home` runs; None if no agent runs, or it could not record that."""
    if (pid := pid_of(home)) is None:
        return None
    with suppress(OSError, ValueError, KeyError, TypeError):
        noted = json.loads(_read_status(home / _BUILD))
        # Check the pid, because a killed agent leaves the file behind.
        if noted["pid"] == pid:
            return InstalledBuild(*(str(noted[each.name]) for each in fields(InstalledBuild)))
    return None


def note_self_restart(home: Path) -> None:
    """Record that this process, the agent of `home`, serves requests to restart."""
    _write_status(home / _RESTARTS, str(os.getpid()))


def restarts_itself(home: Path) -> bool:
    """Whether the agent in `home` serves requests to restart."""
    return _pid(home / _RESTARTS) == str(pid_of(home))


def last_port(home: Path) -> int:
    """The port on which the agent last listened, or 0 if unknown. The agent reuses this port if it is free."""
    try:
        text = (home / LAST_PORT).read_text("ascii")[:8].strip()
    except OSError, ValueError:
        return 0
    return int(text) if text.isdecimal() and 1024 <= int(text) < 65536 else 0


def _write_status(path: Path, text: str) -> None:
    """Write a status file, or log a warning: the agent can run without it, for example when the disk is full."""
    try:
        path.write_bytes(os.fsencode(f"{text}\n"))
    except OSError as error:
        with suppress(OSError):  # the file system may have become read-only
            path.unlink(missing_ok=True)  # a truncated URL or process id would mislead
        log.warning("cannot write %s (%s); commands about this home will not find its agent", path, error)


def _read_status(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes()).removesuffix("\n")
    except UnicodeDecodeError:  # Decoding can fail only on Windows, where file names must be Unicode.
        return ""


def _forget(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except PermissionError:  # Windows does not delete a file while a command reads it
        _write_status(path, "")


def _unusable(home: Path, error: OSError) -> BadInput:
    return BadInput(
        f"{home} cannot be used: {error.strerror}", do="name a directory of yours with --home or MESHINFER_HOME"
    )


def _pid(pid_file: Path) -> str:
    try:
        text = _read_status(pid_file)[:20].strip()
    except OSError:
        return "unknown"
    return text if text.isdecimal() else "unknown"
