"""Installs packages into the environment that runs meshinfer."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.system.files import move, temporary_directory
from meshinfer.system.processes import run_tool, without_secrets

INSTALL_SECONDS = 3600.0
"""Time limit for an installation, which may have to download 1.7 GB of CUDA libraries."""
_REPLACED = "meshinfer-replaced-"


def _uv() -> str | None:
    """The path of uv, if this environment has no pip."""
    return None if find_spec("pip") else shutil.which("uv")


def pip_command() -> list[str]:
    """Return the command that runs pip with this Python. If pip is missing, run it through uv or install it."""
    # Bootstrap pip: uv created this environment without it, and uv is not on the PATH.
    if not (find_spec("pip") or _uv()):
        run_tool([sys.executable, "-P", "-m", "ensurepip"], INSTALL_SECONDS, env=installer_environment())
    pip = [uv, "tool", "run", "--python", sys.executable, "pip"] if (uv := _uv()) else [sys.executable, "-m", "pip"]
    return [*pip, "--disable-pip-version-check"]


def installer_environment() -> dict[str, str]:
    """This process's environment, without the settings that would make pip install elsewhere."""
    elsewhere = {"PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON"}
    return {name: value for name, value in without_secrets().items() if name not in elsewhere} | {"PIP_USER": "0"}


def install_packages(*arguments: str) -> None:
    """Run pip with the user's index, or uv in an environment without pip.

    Raises:
        MeshinferError: it fails.
    """
    installer = [uv, "pip", "install", "--python", sys.executable] if (uv := _uv()) else [*pip_command(), "install"]
    command = [*installer, "--only-binary=:all:", *arguments]
    try:
        # The installer's progress goes to standard error, since an engine job prints its result on standard output.
        # It keeps standard input, because it may ask for the login of a package index.
        with temporary_directory() as scratch:  # a killed pip leaves its downloads
            environment = installer_environment() | {"TMPDIR": str(scratch)}
            done = run_tool(command, INSTALL_SECONDS, env=environment, stdin=None, stdout=2)
    except TimeoutError as error:
        raise MeshinferError(f"installing {arguments[-1]} takes more than an hour") from error
    if done.returncode != 0:
        lines = done.stderr.strip().splitlines() or ["no message"]
        raise MeshinferError(f"installing {arguments[-1]} failed: {lines[-1][:300]}")


def free_libraries(files: Iterable[Path]) -> None:
    """Let an installation replace the DLLs among these files while runners use them.

    Windows cannot delete or overwrite a loaded DLL, but it can rename one. Each loaded DLL is moved aside and replaced
    by a copy, so the package still works if the installation fails or is killed. A later call deletes the moved file.
    """
    libraries = [path for path in files if path.suffix == ".dll"]
    if not libraries:
        return
    root = next((each for each in libraries[0].parents if each.name == "site-packages"), libraries[0].parents[1])
    try:
        for path in filter(_is_loaded, libraries):
            aside = Path(tempfile.mkdtemp(prefix=_REPLACED, dir=root))
            # Create the copy in its final directory, so that it inherits the same access control list as the original.
            copy = shutil.copyfile(path, path.with_suffix(".copy"))
            move(path, aside / path.name)
            try:
                move(copy, path)
            except BaseException:
                move(aside / path.name, path)
                raise
    except OSError as error:
        raise MeshinferError(
            f"a library that is in use cannot be replaced: {error}", do="run `meshinfer leave`, then try again"
        ) from error
    for directory in root.glob(f"{_REPLACED}*"):
        shutil.rmtree(directory, ignore_errors=True)  # DLLs that are still loaded are left for a later call


def _is_loaded(library: Path) -> bool:
    try:
        library.open("r+b").close()
    except PermissionError:
        return True
    return False
