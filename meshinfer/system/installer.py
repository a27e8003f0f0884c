"""Installs packages into the environment that runs meshinfer."""

from __future__ import annotations

import shutil
import sys
from importlib.util import find_spec

from meshinfer.base.errors import MeshinferError
from meshinfer.system.processes import run_tool, without_secrets

INSTALL_SECONDS = 3600.0
"""CUDA's libraries have 1.7 GB."""


def install_packages(*arguments: str) -> None:
    """Run pip with the user's index, or uv in an environment without pip.

    Raises:
        MeshinferError: it fails.
    """
    installer = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install"]
    if find_spec("pip") is None and (uv := shutil.which("uv")):
        installer = [uv, "pip", "install", "--python", sys.executable]
    elsewhere = {"PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON"}
    environment = {name: value for name, value in without_secrets().items() if name not in elsewhere} | {
        "PIP_USER": "0"
    }
    command = [*installer, "--only-binary=:all:", *arguments]
    try:
        # The installer's progress goes to standard error, since an engine job prints its result on standard output.
        # It keeps standard input, because it may ask for the login of a package index.
        done = run_tool(command, INSTALL_SECONDS, env=environment, stdin=None, stdout=2)
    except TimeoutError as error:
        raise MeshinferError(f"installing {arguments[-1]} takes more than an hour") from error
    if done.returncode != 0:
        lines = done.stderr.strip().splitlines() or ["no message"]
        raise MeshinferError(f"installing {arguments[-1]} failed: {lines[-1][:300]}")
