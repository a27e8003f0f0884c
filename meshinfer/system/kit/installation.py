"""Installs meshinfer from a kit. The kit's scripts unpack or find a Python, and run `main` from meshinfer's wheel.

    ENVIRONMENT.new    is built and tried first, so a failure leaves the installed release as it is
    ENVIRONMENT        is then replaced by two renames. Its path never changes, because services record it

The new environment runs `extras.kits.setup` twice: before the renames to set up the engines, and afterwards to set
up meshinfer's home directory.
"""

from __future__ import annotations

import argparse
import errno
import importlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import time
import venv
import warnings
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path

from meshinfer.base.errors import MeshinferError, NoRoom, Refused
from meshinfer.base.units import MIB, format_bytes
from meshinfer.system.kit.contents import CUDA, LISTING, KitContents, KitFile, KitSource, release_of
from meshinfer.system.locked_install import macos_for_wheels
from meshinfer.system.windows.installation import Installation, add_to_user_path, say

_IS_WINDOWS = sys.platform == "win32"
_SETUP = "meshinfer.extras.kits.setup"
_MARK = ".meshinfer-made"
_OF_ENVIRONMENT = {"bin", "etc", "include", "lib", "lib64", "scripts", "share", "pyvenv.cfg", ".gitignore"}
"""The entries of a virtual environment, in lower case. Any others are the user's, and move to the new environment."""
_UNPACKED_FACTOR = 5
"""The disk space that an installation takes at its peak, as a multiple of its wheels' size."""
_RENAME_SECONDS = 10.0
"""How long a rename is repeated on Windows, where a virus scanner holds new files open."""


def this_system() -> str:
    """The name of this laptop's system in a kit."""
    if _IS_WINDOWS:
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
    new, old = (environment.with_name(environment.name + suffix) for suffix in (".new", ".old"))
    _finish_replacing(environment, old)
    if environment.exists() and any(environment.iterdir()) and not _is_ours(environment):
        raise Refused(
            f"meshinfer did not make {environment}, so it stays as it is", do="move it away, and run this again"
        )
    installed = [each.version for each in _distributions(environment) if each.name == "meshinfer"]
    if any(release_of(each) > release_of(contents.build) for each in installed) and "--downgrade" not in options:
        raise Refused(
            f"this laptop has meshinfer {installed[0]}, which is later than the kit's, so nothing was changed",
            do="`meshinfer pull FOLDER` copies one of the kit's models, and the option --downgrade installs its release",
        )
    files = [file for file in contents.files if system in file.systems and file.role != "script"]
    shutil.rmtree(new, ignore_errors=True)
    need_bytes = _UNPACKED_FACTOR * sum(file.size_bytes for file in files if file.role in ("program", "package"))
    if need_bytes > (free_bytes := shutil.disk_usage(scratch).free):
        what = f"the installation needs {format_bytes(need_bytes)} in {environment.parent}"
        raise NoRoom(f"{what}, which has {format_bytes(free_bytes)} free", do="free some space, and run this again")
    with _progress("Copying meshinfer") as report:
        source.copy([file for file in files if file.role != CUDA], scratch, report)
    say(f"Installing meshinfer {contents.build} in {environment}")
    earlier_python = _python_of(environment)
    earlier = Path(options[options.index("--replaces") + 1]) if "--replaces" in options else environment
    try:
        _build(new, environment, _fitting(files, scratch, is_repacked=bool(contents.repacked_for)))
        _keep_cuda_build(earlier, new)
        if _run_setup(new, "engines", source.place, scratch, earlier):
            raise Refused("the new installation does not work (see above), so nothing was changed")
        if _IS_WINDOWS:
            Installation(environment.parent).replace(lambda: _replace(environment, new, old))
        else:
            _replace(environment, new, old)
    finally:
        shutil.rmtree(new, ignore_errors=True)
    # The earlier Python stays until the next update, because an agent may still run on it.
    in_use = {each.resolve() for each in (Path(sys.base_prefix), earlier_python) if each}
    for python in scratch.parent.glob("python-*"):
        if re.fullmatch(r"python-[0-9a-f]{12}", python.name) and python.resolve() not in in_use:
            shutil.rmtree(python, ignore_errors=True)
    if not _IS_WINDOWS and earlier.resolve() != environment.resolve():
        _redirect_command(earlier, environment)
    sys.exit(_run_setup(environment, "home", source.place, scratch, _provide_command(environment), *options))


def _is_ours(environment: Path) -> bool:
    """Whether a meshinfer installer made this environment, judging by our marker file or its `venv` options."""
    with suppress(OSError):
        config = (environment / "pyvenv.cfg").read_bytes()
        return (environment / _MARK).exists() or b" --without-pip" in config or b" --clear " in config
    return (environment / _MARK).exists()


def _python_of(environment: Path) -> Path | None:
    """The folder of an environment's Python."""
    with suppress(OSError, ValueError):
        if home := re.search(r"^home = (.*)", (environment / "pyvenv.cfg").read_text(encoding="utf-8"), re.MULTILINE):
            return Path(home[1]) if _IS_WINDOWS else Path(home[1]).parent
    return None


def paths_of(environment: Path) -> dict[str, str]:
    """The folders of a virtual environment of this Python."""
    return sysconfig.get_paths("venv", dict.fromkeys(("base", "platbase", "installed_base"), str(environment)))


def program_of(environment: Path, name: str) -> Path:
    """The path of a command in a virtual environment."""
    return Path(paths_of(environment)["scripts"], name + ".exe" * _IS_WINDOWS)


def _fitting(files: Sequence[KitFile], scratch: Path, *, is_repacked: bool) -> list[Path]:
    """The best wheel of each package for this laptop. MLX has one for each release of macOS."""
    wheels = [scratch / file.path for file in files if file.role in ("program", "package")]
    sys.path += [str(wheel) for wheel in wheels if wheel.name.startswith(("installer-", "packaging-"))]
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


def _build(new: Path, environment: Path, wheels: Sequence[Path]) -> None:
    """Make an environment in `new`, whose commands work once it is renamed to `environment`."""
    installer, sources, destinations = map(
        importlib.import_module, ("installer", "installer.sources", "installer.destinations")
    )
    venv.create(new, symlinks=not _IS_WINDOWS)
    (new / _MARK).touch()
    paths = paths_of(new)
    # The activation scripts contain the temporary path `new`.
    for script in Path(paths["scripts"]).glob("[Aa]ctivate*"):
        script.unlink()
    for wheel in wheels:
        destination = destinations.SchemeDictionaryDestination(
            {**paths, "headers": paths["include"]},
            str(program_of(environment, "python")),
            "win-amd64" if _IS_WINDOWS else "posix",
            overwrite_existing=True,  # MLX's packages share files
        )
        # Ignore warnings about bytecode files in a wheel.
        with sources.WheelFile.open(wheel) as opened, warnings.catch_warnings(action="ignore"):
            installer.install(opened, destination, {"INSTALLER": b"meshinfer\n"})


def _distributions(environment: Path) -> list[metadata.Distribution]:
    """The packages of an environment, whatever its Python."""
    patterns = "Lib/site-packages", "lib/*/site-packages"
    return list(metadata.distributions(path=[str(each) for pattern in patterns for each in environment.glob(pattern)]))


def _keep_cuda_build(environment: Path, new: Path) -> None:
    """Reuse the installed environment's CUDA build of MLX if it matches the new MLX. Most kits omit its 2 GB."""
    target = Path(paths_of(new)["purelib"])
    packages = [each for each in _distributions(environment) if re.match(r"mlx.cuda|nvidia", each.name or "")]
    mlx = {each.version for each in metadata.distributions(name="mlx", path=[str(target)])}
    if any(each.name.startswith("mlx") and each.version in mlx for each in packages):
        for file in (file for each in packages for file in each.files or () if ".." not in file.parts):
            if (present := Path(file.locate())).is_file():
                (target / file).parent.mkdir(parents=True, exist_ok=True)
                (target / file).unlink(missing_ok=True)
                try:
                    os.link(present, target / file)
                except OSError:
                    shutil.copy2(present, target / file)


def _run_setup(environment: Path, *arguments: str | Path) -> int:
    return subprocess.call([program_of(environment, "python"), "-P", "-m", _SETUP, *arguments])


def _replace(environment: Path, new: Path, old: Path) -> None:
    if sys.platform != "win32":  # otherwise a power cut could leave the new name with empty files
        os.sync()
    try:
        if environment.exists():
            rename(environment, old)
        rename(new, environment)
    finally:
        _finish_replacing(environment, old)


def _finish_replacing(environment: Path, old: Path) -> None:
    """Finish an earlier replacement of the environment.

    If the new environment is in place, the user's files move into it and `old` is deleted. Otherwise `old` is restored.
    """
    if not (old.is_dir() and _is_ours(old)):
        return
    if not environment.exists():
        rename(old, environment)
        return
    for entry in old.iterdir():
        if entry.name.lower() not in _OF_ENVIRONMENT and not entry.name.startswith(".meshinfer-"):
            entry.replace(environment / entry.name)
    (old / _MARK).touch()  # the marker is deleted last, so that the next run can complete an interrupted deletion
    for folder in filter(Path.is_dir, old.iterdir()):
        shutil.rmtree(folder, ignore_errors=True)
    if not any(each.is_dir() for each in old.iterdir()):
        shutil.rmtree(old, ignore_errors=True)


def rename(source: Path, target: Path) -> None:
    """Rename a folder, waiting for a virus scanner that holds its files."""
    for _ in range(int(_RENAME_SECONDS * 2) if _IS_WINDOWS else 0):
        with suppress(PermissionError):
            source.rename(target)
            return
        time.sleep(0.5)
    source.rename(target)


def _redirect_command(earlier: Path, environment: Path) -> None:
    """Make the `meshinfer` on the PATH start `environment`, if it starts the installation that this one replaces."""
    with suppress(OSError):
        if (command := shutil.which("meshinfer")) and Path(command).samefile(program_of(earlier, "meshinfer")):
            (link := Path(f"{command}.new")).unlink(missing_ok=True)
            link.symlink_to(program_of(environment, "meshinfer"))
            link.replace(command)


def _provide_command(environment: Path) -> str:
    """Put `meshinfer` on the PATH of new terminals. Returns the command that runs it in the current terminal."""
    program = program_of(environment, "meshinfer")
    command = (
        environment.parent / "bin" / program.name if _IS_WINDOWS else Path.home() / ".local" / "bin" / program.name
    )
    try:
        if _IS_WINDOWS:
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
    if first and Path(first).samefile(command if _IS_WINDOWS else program):
        return "meshinfer" if _IS_WINDOWS or shutil.which("meshinfer") else "~/.local/bin/meshinfer"
    if first:
        say(f"`meshinfer` still starts another installation, {first}. Remove that, and run this again.")
    return f'"{program}"' if _IS_WINDOWS else shlex.quote(str(program))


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


@contextmanager
def _progress(what: str) -> Generator[Callable[[int, int], None]]:
    shown_bytes = 0

    def report(done_bytes: int, total_bytes: int) -> None:
        nonlocal shown_bytes
        if sys.stdout.isatty() and (done_bytes >= shown_bytes + MIB or done_bytes == total_bytes):
            shown_bytes = done_bytes
            sys.stdout.write(f"\r{what}: {done_bytes / total_bytes:.0%} of {format_bytes(total_bytes)}")
            sys.stdout.flush()

    try:
        yield report
    finally:
        say("" if shown_bytes else what)


@contextmanager
def only_installer(environment: Path) -> Generator[None]:
    """Refuse a second installer, as after a second double click. Both would build in one folder."""
    with environment.with_name(f".{environment.name}.lock").open("wb") as lock:
        try:
            if sys.platform == "win32":
                importlib.import_module("msvcrt").locking(lock.fileno(), 2, 1)  # LK_NBLCK
            else:
                os.lockf(lock.fileno(), os.F_TLOCK, 0)
        except BlockingIOError, PermissionError:
            raise Refused("another installation of meshinfer is running", do="wait for its end") from None
        yield


def main() -> None:
    """The arguments are the environment, the kit's folder or address, the scratch folder, and the user's options."""
    environment, place, scratch, *options = sys.argv[1:]
    parser = argparse.ArgumentParser("install", description="Install meshinfer from this kit, or update it.")
    parser.add_argument("--no-models", action="store_true", help="copy no model; the mesh sends what this laptop runs")
    parser.add_argument("--no-keep", action="store_true", help="keep no copy of the kit for other laptops")
    parser.add_argument("--downgrade", action="store_true", help="replace a later release")
    parser.add_argument("--replaces", help=argparse.SUPPRESS)  # the environment of the calling `meshinfer update`
    parser.parse_args(options)
    for name in [name for name in os.environ if name.startswith(("PIP_", "PYTHON"))]:
        del os.environ[name]
    sys.stdout.reconfigure(errors="replace")  # pyright: ignore[reportAttributeAccessIssue]
    try:
        with only_installer(Path(environment)):
            _install(Path(environment), KitSource(place), Path(scratch), options)
    except MeshinferError as error:
        sys.exit(str(error))
    except OSError as error:
        do = (
            "Free some space, and run this again." if error.errno in (errno.ENOSPC, errno.EDQUOT) else "Run this again."
        )
        sys.exit(f"meshinfer cannot be installed: {error}. {do}")
    except KeyboardInterrupt:
        sys.exit("Interrupted. Run this again to complete the installation.")
