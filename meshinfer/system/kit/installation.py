"""Installs meshinfer from a kit. The kit's scripts unpack or find a Python, and run `main` from meshinfer's wheel.

`system.staged_update` replaces the installation. `extras.kits.setup` runs twice: in the staged copy to set up the
engines, and afterwards to set up meshinfer's home directory.
"""

from __future__ import annotations

import argparse
import importlib
import os
import platform
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import NoRoom, Refused
from meshinfer.base.units import format_bytes
from meshinfer.system.environments import IS_WINDOWS, program_of, version_in
from meshinfer.system.install_steps import installer_process, run_step, say, show_bar, succeeds
from meshinfer.system.kit.contents import CUDA, LISTING, KitContents, KitFile, KitSource, release_of
from meshinfer.system.locked_install import macos_for_wheels
from meshinfer.system.staged_update import only_installer, require, stage, try_and_exchange
from meshinfer.system.windows.installation import add_to_user_path, copy_command

KIT_SCRIPT = "install.ps1" if IS_WINDOWS else "install.sh"
KIT_SHELL = ("powershell", "-NoProfile", "-ExecutionPolicy", "Bypass", "-File") if IS_WINDOWS else ("sh",)
_SETUP = "meshinfer.extras.kits.setup"
_PIP = ("-m", "pip", "--isolated", "install", "--no-index", "--no-deps", "--no-compile")
_UNPACKED_FACTOR = 5
"""The disk space that an installation takes at its peak, as a multiple of its wheels' size."""


def this_system() -> str:
    """The name of this laptop's system in a kit."""
    if IS_WINDOWS:
        return "windows"
    if sys.platform == "darwin":
        return "macos"
    return "linux-arm" if platform.machine() == "aarch64" else "linux"


def _install(environment: Path, source: KitSource, scratch: Path, options: Sequence[str]) -> None:
    """Install meshinfer from the kit `source` into the virtual environment `environment`.

    `scratch` holds `kit.txt`, which the install script has verified, and the files that the script has fetched. It
    lies beside the Pythons that kits have unpacked.
    """
    contents, system = KitContents.decode((scratch / LISTING).read_bytes(), f"{source.place}/{LISTING}"), this_system()
    if release_of(installed := version_in(environment)) > release_of(contents.build) and "--downgrade" not in options:
        raise Refused(
            f"this laptop has meshinfer {installed}, which is later than the kit's, so nothing was changed",
            do="`meshinfer pull FOLDER` copies one of the kit's models, and the option --downgrade installs its release",
        )
    files = [file for file in contents.files if system in file.systems and file.role != "script"]
    need_bytes = _UNPACKED_FACTOR * sum(file.size_bytes for file in files if file.role in ("program", "package"))
    if need_bytes > (free_bytes := shutil.disk_usage(environment).free):
        what = f"the installation needs {format_bytes(need_bytes)} in {environment.parent}"
        raise NoRoom(f"{what}, which has {format_bytes(free_bytes)} free", do="free some space, and run this again")
    source.copy(
        [file for file in files if file.role != CUDA],
        scratch,
        lambda done, total: show_bar(done / total, "Copying meshinfer"),
    )
    wheels, earlier_python = _fitting(files, scratch, is_repacked=bool(contents.repacked_for)), _python_of(environment)

    def install(staged: Path) -> None:
        """Packages of the right version stay, so MLX keeps its CUDA build, which most kits omit."""
        own_pip = os.pathsep.join(str(each) for each in wheels if each.name.startswith("pip-"))
        title = f"Installing meshinfer {contents.build} in {environment}"
        errors = run_step(0.2, title, staged, *_PIP, *wheels, PYTHONPATH=own_pip, PIP_CONFIG_FILE=os.devnull)
        require(errors, "be installed")
        if not succeeds(staged, "-m", _SETUP, "engines", source.place, scratch, environment):
            raise Refused("the new installation does not work (see above), so nothing was changed")

    try_and_exchange(environment, stage(environment, install))
    # The earlier Python stays for the previous release. With --replaces, another installation may use the others.
    in_use = {each.resolve() for each in (Path(sys.base_prefix), earlier_python) if each}
    for python in () if "--replaces" in options else scratch.parent.glob("python-*"):
        if re.fullmatch(r"python-[0-9a-f]{12}", python.name) and python.resolve() not in in_use:
            shutil.rmtree(python, ignore_errors=True)
    command = "meshinfer" if "--replaces" in options else _provide_command(environment)
    sys.exit(not succeeds(environment, "-m", _SETUP, "home", source.place, scratch, command, *options))


def _python_of(environment: Path) -> Path | None:
    """The folder of an environment's Python."""
    with suppress(OSError, ValueError):
        if home := re.search(r"^home = (.*)", (environment / "pyvenv.cfg").read_text(encoding="utf-8"), re.MULTILINE):
            return Path(home[1]) if IS_WINDOWS else Path(home[1]).parent
    return None


def _fitting(files: Sequence[KitFile], scratch: Path, *, is_repacked: bool) -> list[Path]:
    """The best wheel of each package for this laptop. MLX has one for each release of macOS."""
    wheels = [scratch / file.path for file in files if file.role in ("program", "package")]
    sys.path += [str(wheel) for wheel in wheels if wheel.name.startswith("packaging-")]
    tags = importlib.import_module("packaging.tags")
    platforms = list(tags.mac_platforms((macos_for_wheels(), 0), "arm64")) if this_system() == "macos" else None
    usable = (
        *tags.cpython_tags(platforms=platforms),
        *tags.compatible_tags(None, "cp" + tags.interpreter_version(), platforms),
    )
    ranks = {tag: rank for rank, tag in enumerate(usable)}
    parse, by_package = (
        importlib.import_module("packaging.utils").parse_wheel_filename,
        dict[str, list[tuple[int, Path]]](),
    )
    for wheel in wheels:
        name, _, _, its_tags = parse(wheel.name)
        by_package.setdefault(name, []).extend((ranks[tag], wheel) for tag in its_tags if tag in ranks)
    if unfit := [name for name, ranked in by_package.items() if not ranked]:
        raise Refused(
            f"this system ({platform.platform()}) is too old for {', '.join(unfit)}",
            do="update it, or share from a laptop whose system is as old"
            if is_repacked
            else "meshinfer needs macOS 14, Debian 12, Ubuntu 22.04, or a later system",
        )
    return [min(ranked)[1] for ranked in by_package.values()]


def _provide_command(environment: Path) -> str:
    """Put `meshinfer` on the PATH of new terminals. Returns the command that runs it in the current terminal."""
    program = program_of(environment, "meshinfer")
    command = copy_command(environment) if IS_WINDOWS else Path.home() / ".local" / "bin" / program.name
    try:
        if IS_WINDOWS:
            add_to_user_path(str(command.parent))
        elif command.is_symlink() or not command.exists():  # a regular file would belong to another installation
            command.parent.mkdir(parents=True, exist_ok=True)
            command.unlink(missing_ok=True)
            command.symlink_to(program)
            if str(command.parent) not in os.get_exec_path():
                _extend_path_in_profile()
    except OSError as error:
        say(f"The command is not on the PATH: {error}")
    first = shutil.which("meshinfer") or (str(command) if command.exists() else "")
    if first and Path(first).samefile(command if IS_WINDOWS else program):
        return "meshinfer" if IS_WINDOWS or shutil.which("meshinfer") else "~/.local/bin/meshinfer"
    if first:
        say(f"`meshinfer` still starts another installation, {first}. Remove that, and run this again.")
    return f'"{program}"' if IS_WINDOWS else shlex.quote(str(program))


def _extend_path_in_profile() -> None:
    shell = Path(os.environ.get("SHELL", "")).name
    names = {"zsh": [".zshrc"], "bash": [".bashrc"], "fish": [".config/fish/config.fish"]}.get(shell, [".profile"])
    if (shell, sys.platform) == (
        "bash",
        "darwin",
    ):  # Terminal starts a login shell, which reads only the first of these
        names = [".bash_profile", ".bash_login", ".profile"]
    profile = next((path for name in names if (path := Path.home() / name).exists()), Path.home() / names[0])
    line = b'export PATH="$PATH:$HOME/.local/bin" # for meshinfer\n'
    if not (profile.exists() and line in profile.read_bytes()):
        with profile.open("ab") as file:
            file.write(b"\n" + line)
        say(f"Added ~/.local/bin to the PATH in {profile}")


def main() -> None:
    """The arguments are the environment, the kit's folder or address, the scratch folder, and the user's options."""
    environment, place, scratch, *options = sys.argv[1:]
    parser = argparse.ArgumentParser("install", description="Install meshinfer from this kit, or update it.")
    parser.add_argument("--no-models", action="store_true", help="copy no model; the mesh sends what this laptop runs")
    parser.add_argument("--no-keep", action="store_true", help="keep no copy of the kit for other laptops")
    parser.add_argument("--downgrade", action="store_true", help="replace a later release")
    parser.add_argument("--replaces", help=argparse.SUPPRESS)  # the environment of the calling `meshinfer update`
    replaced = parser.parse_args(options).replaces
    for name in [name for name in os.environ if name.startswith(("PIP_", "PYTHON"))]:
        del os.environ[name]
    if replaced and Path(replaced, "pyvenv.cfg").exists():
        environment = replaced
    elif replaced:  # a system's Python: the kit is installed beside it
        del options[(at := options.index("--replaces")) : at + 2]
    with installer_process(), only_installer(Path(environment)):
        _install(Path(environment), KitSource(place), Path(scratch), options)
