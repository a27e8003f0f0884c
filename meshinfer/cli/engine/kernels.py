"""Adds our CPU kernels to an installed llama.cpp. Only this module downloads a compiler, so an agent never does."""

from __future__ import annotations

import zipfile
from pathlib import Path

import filelock

from meshinfer.base.errors import MeshinferError, cause_of
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.engine.downloads import download_with_bar
from meshinfer.cli.output.terminal import say
from meshinfer.models.formats.extras import LLAMA, installed_extras
from meshinfer.system.files import move, remove, remove_tree
from meshinfer.system.native import llama_kernels
from meshinfer.system.native.kernel_compiler import PinnedCompiler, pinned_compiler
from meshinfer.system.processes import run_tool


def provide_kernels(home: Path, *, may_download: bool) -> None:
    """Build the CPU kernels if they are missing, even if an earlier build failed. A failure is printed, not raised."""
    try:
        if not (llama_kernels.is_wanted() and LLAMA in installed_extras() and settings_of(home).llama_kernels):
            return
        _build()
        if may_download and llama_kernels.last_build().lacks_compiler and (compiler := pinned_compiler()):
            _fetch(compiler)
            _build()
    except (MeshinferError, OSError) as error:
        say(f"The CPU kernels are not compiled: {cause_of(error)}.")
    if problem := llama_kernels.problem():
        say(str(problem))


def _build() -> None:
    run_tool(llama_kernels.build_command("--no-advice"), stderr=None)


def _fetch(compiler: PinnedCompiler) -> None:
    """Download and unpack the compiler. It is kept, because each update of meshinfer compiles the kernels again."""
    directory = compiler.directory.parent
    directory.mkdir(parents=True, exist_ok=True)
    archive, unpacked = directory / f"{compiler.name}.zip", directory / "tmp"
    with filelock.FileLock(directory / "lock"):
        if compiler.program.exists():
            return
        say(f"Fetching {compiler.name} for the CPU kernels into {directory}")
        download_with_bar(compiler.url, archive, [compiler.sha256])
        try:
            for outdated in filter(Path.is_dir, list(directory.iterdir())):
                remove_tree(outdated)
            with zipfile.ZipFile(archive) as opened:
                opened.extractall(unpacked)
            move(next(unpacked.iterdir()), compiler.directory)
        finally:
            remove(archive)
            remove_tree(unpacked, ignore_errors=True)
