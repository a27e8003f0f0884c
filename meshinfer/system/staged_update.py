"""Updates meshinfer in a virtual environment, whichever tool made it: an installer, pip, pipx or uv.

    ENVIRONMENT/.meshinfer-update    a copy of the packages, made of hard links. The release is installed and tried there
    its site-packages                then changes places with the environment's, so a failure or a kill changes nothing

An earlier release's `meshinfer update` runs `main` from the new release, with a bare Python. So this module's name and
arguments must stay, and it must import only what `system.kit` may.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
import venv
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path

from meshinfer.base.errors import MeshinferError, Refused
from meshinfer.system.kit.installation import only_installer, paths_of, program_of, rename
from meshinfer.system.locked_install import LOCK
from meshinfer.system.windows.installation import Installation, say

_IS_WINDOWS = sys.platform == "win32"
OUTLIVES_COMMAND = _IS_WINDOWS
"""Whether an installer goes on after `meshinfer update` has ended. Windows cannot replace loaded libraries."""
KIT_SCRIPT = "install.ps1" if _IS_WINDOWS else "install.sh"
KIT_SHELL = ("powershell", "-NoProfile", "-ExecutionPolicy", "Bypass", "-File") if _IS_WINDOWS else ("sh",)
_UPDATING = "meshinfer.cli.updating"
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
"""Linux's constants. The flag is also macOS's RENAME_SWAP."""


def run_installer(command: Sequence[str], variables: Mapping[str, str], *, is_detached: bool = False) -> int | None:
    """Run an installer in this terminal, and return its exit code. One that `is_detached` outlives Ctrl-C and a kill.

    With `OUTLIVES_COMMAND`, it returns None at once, and this process must end.
    """
    stdin = subprocess.DEVNULL if is_detached or OUTLIVES_COMMAND else None
    process = subprocess.Popen(command, env=variables, stdin=stdin, start_new_session=is_detached)
    if OUTLIVES_COMMAND:
        process.returncode = 0  # silences the warning that it still runs
        return None
    return process.wait()


def _link(source: str, target: str) -> None:
    """Share a file. Installers delete a file before they write it, so they never change the original."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _packages(environment: Path) -> Path:
    return Path(paths_of(environment)["purelib"])


def _succeeds(environment: Path, *arguments: str | Path, **variables: str) -> bool:
    command = [program_of(environment, "python"), "-P", *arguments]
    return subprocess.call(command, env=os.environ | variables) == 0


def _stage(environment: Path, staged: Path, project: Path) -> None:
    venv.create(staged, symlinks=not _IS_WINDOWS)
    shutil.copyfile(environment / "pyvenv.cfg", staged / "pyvenv.cfg")
    shutil.copytree(_packages(environment), _packages(staged), symlinks=True, copy_function=_link, dirs_exist_ok=True)
    with suppress(OSError):
        _link(str(program_of(environment, "uv")), str(program_of(staged, "uv")))
    has_pip = "import importlib.util, sys; sys.exit(not importlib.util.find_spec('pip'))"
    if not (_succeeds(staged, "-c", has_pip) or _succeeds(staged, "-m", "ensurepip")):
        raise Refused("this Python has no pip", do="install its venv module, and run this again")
    installer, lock = LOCK.with_name("locked_install.py"), _packages(environment) / "meshinfer/system" / LOCK.name
    # With the same dependencies, a wheel needs no package index. Without internet, waiting for one would take minutes.
    is_offline = project.is_file() and lock.is_file() and lock.read_bytes() == LOCK.read_bytes()
    if not _succeeds(staged, "-I", installer, project, **({"PIP_NO_INDEX": "1"} if is_offline else {})):
        raise Refused("the new release cannot be installed (see above), so nothing was changed")


def _record_origin(staged: Path, origin: str) -> None:
    """The installer saw only a temporary copy of the source, but the next update needs the source itself."""
    for about in _packages(staged).glob("meshinfer-*.dist-info"):
        (about / "direct_url.json").unlink(missing_ok=True)
        (about / "direct_url.json").write_text(origin, encoding="utf-8")


def exchange(one: Path, other: Path) -> None:
    """Swap two directories, in one step where the system and the disk can."""
    if sys.platform != "win32":
        os.sync()  # otherwise a power cut could leave the new name with empty files
        c, paths = ctypes.CDLL(None), (os.fsencode(one), os.fsencode(other))
        if sys.platform == "darwin":
            failed = c.renamex_np(*paths, _RENAME_EXCHANGE)
        else:
            failed = c.renameat2(_AT_FDCWD, paths[0], _AT_FDCWD, paths[1], _RENAME_EXCHANGE)
        if not failed:
            return
    rename(other, aside := one.with_name(f"{one.name}.old"))
    try:
        rename(one, other)
    except BaseException:
        rename(aside, other)
        raise
    rename(aside, one)


def _update(environment: Path, staged: Path, project: Path, origin: str) -> None:
    say(f"Installing the new release beside the present one, in {staged}")
    _stage(environment, staged, project)
    if origin:
        _succeeds(staged, "-m", _UPDATING, "engines", environment / ("Lib" if _IS_WINDOWS else "lib"))
    if not _succeeds(staged, "-m", _UPDATING, "try"):
        raise Refused("the new release does not start (see above), so nothing was changed")
    if not origin:
        return
    _record_origin(staged, origin)
    with Installation(environment.parent, environment.name).agent_stopped() if _IS_WINDOWS else nullcontext():
        exchange(_packages(staged), _packages(environment))
    with suppress(OSError):  # uv's package has its program outside site-packages
        program_of(staged, "uv").replace(program_of(environment, "uv"))
    for stamp in (".meshinfer-runtime", ".meshinfer-dev"):  # a clone's scripts must install the clone again
        (environment / stamp).unlink(missing_ok=True)
    _succeeds(environment, "-m", "meshinfer.engine.mlx.cpu")
    _succeeds(environment, "-m", _UPDATING, "kernels")
    if not _succeeds(environment, "-m", _UPDATING, "apply"):
        say("Start the agent with:   meshinfer restart")
    _succeeds(environment, "-m", "meshinfer.cli", "version")


def main() -> None:
    """The arguments are the environment, a wheel or a source tree, and its `direct_url.json`. Without that, it only tries."""
    environment, project, *origin = sys.argv[1:]
    staged = Path(environment, ".meshinfer-update")
    for name in ("PYTHONPATH", "PYTHONHOME"):
        os.environ.pop(name, None)
    sys.stdout.reconfigure(errors="replace")  # pyright: ignore[reportAttributeAccessIssue]
    try:
        with only_installer(staged):
            shutil.rmtree(staged, ignore_errors=True)  # left by a killed update
            try:
                _update(Path(environment), staged, Path(project), "".join(origin))
            finally:
                shutil.rmtree(staged, ignore_errors=True)
    except MeshinferError as error:
        sys.exit(str(error))
    except OSError as error:
        sys.exit(f"meshinfer cannot be updated: {error}. Run this again once the cause is gone.")
    except KeyboardInterrupt:
        sys.exit(130)
