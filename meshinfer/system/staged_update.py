"""The one way to replace an installation, from any source, and whichever tool made its virtual environment.

    stage      the packages are copied to a new folder in ENVIRONMENT/.meshinfer-update, and the release is installed there
    try        it generates tokens with each engine
    exchange   both swap their `lib`, in one step. So a failure or a kill leaves one release or the other

The folder then holds the previous release, and the same exchange goes back to it.

A clone's code cannot move in one step. So meshinfer runs from a copy of it in that folder, until the checkout has moved.

An earlier release's `meshinfer update` runs `main` from the new release, with a bare Python. So this module's name and
arguments must stay, and it must import only what `system.kit` may.
"""

from __future__ import annotations

import importlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, fields, replace
from importlib import metadata
from pathlib import Path

from meshinfer.base.errors import Refused
from meshinfer.system import checkout
from meshinfer.system.environments import (
    IS_WINDOWS,
    LIB,
    copy_environment,
    exchange_contents,
    link,
    packages_of,
    remove_package,
    version_in,
)
from meshinfer.system.install_steps import UPDATING, installer_process, run_step, say, succeeds
from meshinfer.system.locked_install import LOCK, STAMP
from meshinfer.system.windows.stopped_agent import agent_stopped

BACK = "--back"
_FOLDER, _RECORD = ".meshinfer-update", f"{LIB}/.meshinfer-update.json"
_BUNDLED = ("meshinfer/_vendor", "meshinfer/api/web/vendor")
"""What the build adds to a clone."""


@dataclass(frozen=True, slots=True)
class UpdateRecord:
    """How a release came to be installed. It lies in `lib`, so that it changes with the packages."""

    folder: str = ""
    """The name of the environment with which they were exchanged."""
    is_back: bool = False
    clone: str = ""
    commit: str = ""
    """The commit to which the clone has yet to move."""
    earlier_commit: str = ""

    @classmethod
    def of(cls, environment: Path) -> UpdateRecord:
        with suppress(OSError, ValueError):
            stored = json.loads((environment / _RECORD).read_bytes())
            return cls(**{each.name: stored.get(each.name, each.default) for each in fields(cls)})
        return cls()


def _write(file: Path, text: str) -> None:
    """Replace a file in one step. The other environment may share the old one."""
    with (new := file.with_name(f"{file.name}.new")).open("w", encoding="utf-8") as opened:
        opened.write(text)
        opened.flush()
        os.fsync(opened.fileno())
    new.replace(file)


def _run_from(environment: Path, tree: Path) -> None:
    """Point an editable installation at the code in `tree`."""
    for file in packages_of(environment).glob("*meshinfer.pth"):
        _write(file, str(tree))


def previous_code(environment: Path) -> Path | None:
    """The directory with the package of the release that an update has replaced, if that is kept."""
    record = UpdateRecord.of(environment)
    other = environment / _FOLDER / record.folder
    if record.is_back or not record.folder or not version_in(other):
        return None
    pointers = packages_of(other).glob("*meshinfer.pth")
    return next((Path(each.read_text(encoding="utf-8").strip()) for each in pointers), packages_of(other))


@contextmanager
def only_installer(environment: Path) -> Generator[None]:
    """Refuse a second installer, as after a second double click. Afterwards, delete the copies that nothing needs."""
    (folder := environment / _FOLDER).mkdir(parents=True, exist_ok=True)
    with (environment / f"{_FOLDER}.lock").open("wb") as lock:
        try:
            if sys.platform == "win32":
                importlib.import_module("msvcrt").locking(lock.fileno(), 2, 1)  # LK_NBLCK
            else:
                os.lockf(lock.fileno(), os.F_TLOCK, 0)
        except BlockingIOError, PermissionError:
            raise Refused("another installation of meshinfer is running", do="wait for its end") from None
        for aside in folder.glob(f"*/{LIB}.old"):
            if not (environment / LIB).exists():  # a kill came between the two renames of an exchange
                aside.rename(environment / LIB)
        try:
            yield
        finally:
            for each in {*folder.iterdir()} - {folder / UpdateRecord.of(environment).folder}:
                shutil.rmtree(each, ignore_errors=True)


def stage(environment: Path, install: Callable[[Path], None], origin: str = "") -> Path:
    """Call `install` with a copy of the environment, and return the copy. The caller is the `only_installer`.

    `origin` is the source of later updates, as a `direct_url.json`. Without it, the present one stays.
    """
    staged = environment / _FOLDER / os.urandom(4).hex()  # a killed installer may still write into an earlier one
    copy_environment(environment, staged)
    packages, kept = packages_of(staged), ""
    (packages / STAMP).unlink(missing_ok=True)
    for present in list(metadata.distributions(name="meshinfer", path=[str(packages)])):
        kept = present.read_text("direct_url.json") or ""
        remove_package(present)
    shutil.rmtree(packages / "meshinfer", ignore_errors=True)
    install(staged)
    for about in packages.glob("meshinfer-*.dist-info"):  # the installer saw only a temporary copy of the source
        (about / "direct_url.json").unlink(missing_ok=True)
        if origin or kept:
            _write(about / "direct_url.json", origin or kept)
    require(run_step(0.5, "Recording the source", staged, "-m", UPDATING, "adopt", environment, origin), "be installed")
    return staged


def require(errors: str, ability: str) -> None:
    """Raise Refused if a step has failed with these `errors`."""
    if errors:
        say(errors)
        raise Refused(f"that release cannot {ability} (see above), so nothing was changed")


def _try(staged: Path) -> None:
    require(run_step(0.6, "Trying the release", staged, "-m", UPDATING, "try"), "run a model")


def try_and_exchange(environment: Path, staged: Path, record: UpdateRecord | None = None) -> None:
    """Put the release in `staged` in place, if it works."""
    _try(staged)
    record = replace(record or UpdateRecord(), folder=staged.name)
    if record.commit:  # the user may have edited the clone meanwhile
        checkout.move_checkout(Path(record.clone), record.commit, only_checks=True)
    _write(staged / _RECORD, json.dumps(asdict(record)))
    for stamp in (".meshinfer-runtime", ".meshinfer-dev"):  # a clone's scripts must check the packages again
        (environment / stamp).unlink(missing_ok=True)
    with agent_stopped(environment) if IS_WINDOWS else nullcontext():
        exchange_contents(environment, staged)
        move_clone(environment, is_repeated=False)


def move_clone(environment: Path, *, is_repeated: bool = True) -> None:
    """Move the checkout to the installed release if that is still due, and run meshinfer from the clone again."""
    if not (record := UpdateRecord.of(environment)).commit:
        return
    clone, other = Path(record.clone), environment / _FOLDER / record.folder
    if is_repeated:
        checkout.clear_interrupted_move(clone, record.commit)
    checkout.move_checkout(clone, record.commit)
    _copy_bundled(other / ("earlier" if record.is_back else "later"), clone)
    if sys.platform != "win32":
        os.sync()  # git does not wait for the disk
    _run_from(other, other / "earlier")
    _run_from(environment, clone)
    _write(environment / _RECORD, json.dumps(asdict(replace(record, commit=""))))


def _copy_bundled(source: Path, target: Path) -> None:
    for name in _BUNDLED:
        if (source / name).is_dir():
            shutil.rmtree(target / name, ignore_errors=True)
            shutil.copytree(source / name, target / name, copy_function=link, dirs_exist_ok=True)


def install_project(environment: Path, staged: Path, project: Path, *, is_editable: bool = False) -> None:
    """Install a wheel or a source tree into `staged`, with its locked dependencies and this machine's engines."""
    if is_editable:
        project = shutil.copytree(project, staged / "later")
    has_pip = "import importlib.util as it, ensurepip; it.find_spec('pip') or ensurepip.bootstrap()"
    if not (packages_of(staged) / "pip").is_dir():
        require(run_step(0.1, "Preparing pip", staged, "-c", has_pip), "be installed without pip")
    installer = ("-I", LOCK.with_name("locked_install.py"), *["--editable"] * is_editable, project)
    # With the same dependencies, a wheel needs no package index. Without internet, waiting for one would take minutes.
    lock, title = packages_of(environment) / "meshinfer/system" / LOCK.name, "Installing the release"
    may_be_offline = project.is_file() and lock.is_file() and lock.read_bytes() == LOCK.read_bytes()
    if not may_be_offline or run_step(0.2, title, staged, *installer, PIP_NO_INDEX="1"):
        require(run_step(0.2, title, staged, *installer), "be installed")
    succeeds(staged, "-m", UPDATING, "engines", environment / LIB)


def activate(environment: Path) -> bool:
    """Prepare the installed release for this machine, and move the agent to it. False if the agent is lost."""
    if errors := run_step(0.8, "Preparing the CPU kernels", environment, "-m", "meshinfer.engine.mlx.cpu"):
        say(errors.rpartition("\n")[2])
    succeeds(environment, "-m", UPDATING, "kernels")
    return succeeds(environment, "-m", UPDATING, "apply")


def _update(environment: Path, project: Path, origin: str, clone: str = "", commit: str = "") -> None:
    staged = stage(environment, lambda it: install_project(environment, it, project, is_editable=bool(clone)), origin)
    if earlier := clone and checkout.installed_commit(Path(clone), environment):
        _copy_bundled(Path(clone), checkout.export(Path(clone), earlier, staged / "earlier"))
    try_and_exchange(environment, staged, UpdateRecord(clone=clone, commit=commit, earlier_commit=earlier))


def main() -> None:
    """ENVIRONMENT --back, or ENVIRONMENT PROJECT [ORIGIN [CLONE COMMIT]]. Without ORIGIN, it only tries PROJECT."""
    environment, (project, *details) = Path(sys.argv[1]), sys.argv[2:]
    with installer_process(), only_installer(environment):
        record = UpdateRecord.of(environment)
        if project == BACK:
            back = UpdateRecord(is_back=True, clone=record.clone, commit=record.earlier_commit)
            try_and_exchange(environment, environment / _FOLDER / record.folder, back)
        elif details:
            _update(environment, Path(project), *details)
        else:
            _try(stage(environment, lambda it: install_project(environment, it, Path(project))))
            return
        runs = activate(environment)
        say(f"meshinfer {version_in(environment)} is installed.")
        if not runs:
            undo = "" if project == BACK else ", or `meshinfer update --back`"
            raise Refused("its agent has not started (see above)", do=f"run `meshinfer restart`{undo}")


def run_installer(command: list[str], variables: dict[str, str]) -> int | None:
    """Run an installer in this terminal, and return its exit code.

    On Windows it returns None at once, and this process must end, because it has loaded libraries of the installation.
    """
    process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL if IS_WINDOWS else None)
    if IS_WINDOWS:
        process.returncode = 0  # silences the warning that it still runs
        return None
    return process.wait()
