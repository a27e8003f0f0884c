"""The installer's step in the new environment: adds the engines that work here."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.engine.install import install_file, install_llama, installed_backend
from meshinfer.cli.output.progress import copying_bar
from meshinfer.cli.output.terminal import say, warn
from meshinfer.cli.replaced_environment import restore_extras
from meshinfer.config import default_home
from meshinfer.system.environments import LIB
from meshinfer.system.hardware import nvidia
from meshinfer.system.kit.contents import CUDA, SOFTWARE, KitContents, KitFile, KitSource
from meshinfer.system.kit.installation import this_system
from meshinfer.system.processes import module_command, run_tool


def set_up_engines(source: KitSource, contents: KitContents, scratch: Path, earlier: Path) -> None:
    """Add the engines that work here."""
    system, home = this_system(), default_home()
    # PIP_FIND_LINKS gets a URL, because pip splits its value at spaces.
    os.environ.update(PIP_NO_INDEX="1", PIP_NO_CACHE_DIR="1", PIP_FIND_LINKS=(scratch / SOFTWARE / "wheels").as_uri())
    _provide_cuda(source, [file for file in contents.files if file.role == CUDA and system in file.systems], scratch)
    restore_extras(earlier / LIB)
    if wheels := [scratch / file.path for file in contents.files if file.role == "llama" and system in file.systems]:
        try:
            if contents.repacked_for:  # it may be for another GPU or processor, so an earlier build stays
                build = installed_backend() or install_file(wheels[0])
            else:
                build = install_llama(index=str(scratch / SOFTWARE / "llama"), home=home, may_compile=False)
            say(f"llama.cpp is installed, built for {build}.")
        except MeshinferError as error:
            warn(f"Going on without llama.cpp: {error.what}.")


def _provide_cuda(source: KitSource, files: Sequence[KitFile], scratch: Path) -> None:
    """Copy the files for CUDA if there is an NVIDIA GPU, and install MLX's build. Other laptops skip these large files."""
    with suppress(nvidia.NoDriver):
        if not nvidia.list_gpus() or nvidia.CPU in settings_of(None).gpus:
            return
        has_mlx = bool(nvidia.cuda_build())
        if wanted := [each for each in files if not has_mlx or each.path.startswith(f"{SOFTWARE}/llama/")]:
            with copying_bar("copying the builds for CUDA") as report:
                source.copy(wanted, scratch, report)
        if has_mlx:
            return
        if not files:
            warn("MLX does not use the NVIDIA GPU, because the kit was made without `--extra cuda`.")
        elif run_tool(module_command("meshinfer.engine.mlx.machine.cuda"), stderr=None).returncode:
            warn("Going on without MLX's CUDA build.")
