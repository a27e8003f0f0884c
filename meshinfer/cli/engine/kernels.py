"""Adds our CPU kernels to an installed llama.cpp. Only this module downloads a compiler, so an agent never does."""

from __future__ import annotations

import zipfile
from pathlib import Path

import filelock
import httpx

from meshinfer.base.errors import MeshinferError
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.output.progress import bars
from meshinfer.cli.output.terminal import err, printable
from meshinfer.models.digests import sha256_of
from meshinfer.models.formats.extras import LLAMA, installed_extras
from meshinfer.models.progress import Progress, ProgressObserver
from meshinfer.models.sources.http_download import download_one, one_line, open_client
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
        _say(f"The CPU kernels are not compiled: {error.what if isinstance(error, MeshinferError) else error}.")
    if problem := llama_kernels.problem():
        _say(str(problem))


def _say(text: str) -> None:
    err.print(printable(text), markup=False, soft_wrap=True)


def _build() -> None:
    run_tool(llama_kernels.build_command("--no-advice"), stderr=None)


def _fetch(compiler: PinnedCompiler) -> None:
    """Download and unpack the compiler. It is kept, because each update of meshinfer compiles the kernels again."""
    directory = compiler.directory.parent
    directory.mkdir(parents=True, exist_ok=True)
    archive, unpacked = directory / f"{compiler.name}.part", directory / "tmp"
    with filelock.FileLock(directory / "lock"):
        if compiler.program.exists():
            return
        _say(f"Fetching {compiler.name} for the CPU kernels into {directory}")
        _download(compiler, archive)
        try:
            if sha256_of(archive, ProgressObserver()) != compiler.sha256:
                raise MeshinferError(f"{compiler.url} does not have the expected hash")
            for outdated in filter(Path.is_dir, list(directory.iterdir())):
                remove_tree(outdated)
            with zipfile.ZipFile(archive) as opened:
                opened.extractall(unpacked)
            move(next(unpacked.iterdir()), compiler.directory)
        finally:
            remove(archive)
            remove_tree(unpacked, ignore_errors=True)


def _download(compiler: PinnedCompiler, archive: Path) -> None:
    try:
        with open_client() as client, bars() as show:
            head = client.head(compiler.url)
            size = int(head.headers.get("Content-Length", 0)) if head.is_success else 0

            def report(done: int, pause: str) -> None:
                what = f"downloading {compiler.name}"
                show(Progress(pause, done, size, "waiting") if pause else Progress(what, done, size))

            download_one(client, compiler.url, archive, None, report)
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise MeshinferError(f"{compiler.name} cannot be downloaded ({one_line(error)})") from error
