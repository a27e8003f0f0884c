"""Collects a kit's software in a folder, and reports what is missing. Files already there are not fetched again."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from importlib import metadata
from pathlib import Path

import httpx

from meshinfer.base.build import build_version
from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.base.units import MIB
from meshinfer.cli.engine.downloads import download_intact
from meshinfer.cli.engine.extras import INDEX_VARIABLE
from meshinfer.cli.engine.install import installed_backend
from meshinfer.cli.engine.wheels import INDEX
from meshinfer.cli.installed_wheels import pack
from meshinfer.cli.output.progress import bars
from meshinfer.cli.output.terminal import Steps, err, printable
from meshinfer.extras.kits import pythons
from meshinfer.extras.kits.packages import (
    LLAMA_CUDA_FOLDER,
    KitDownload,
    llama_archive,
    llama_wheel,
    provide_tools,
    resolve,
)
from meshinfer.extras.kits.systems import MACOS, WINDOWS, KitSystem
from meshinfer.models.formats.extras import LLAMA, LLAMA_PACKAGE, LLAMA_VERSION
from meshinfer.models.progress import Progress
from meshinfer.models.sources.http_download import open_client
from meshinfer.system.files import move, temporary_directory
from meshinfer.system.kit.contents import (
    CUDA,
    SOFTWARE,
    KitContents,
    KitFile,
    KitRole,
    file_sha256,
    kit_in,
    publish_kit,
)
from meshinfer.system.kit.installation import this_system
from meshinfer.system.native import llama_release
from meshinfer.system.native.kernel_compiler import CROSS_COMPILERS
from meshinfer.system.processes import module_command, run_tool

SCRIPTS = ("install.sh", "install.ps1", "install.cmd", "START-HERE.txt")
_OWN_BYTES = 20 * MIB
"""Estimated size of meshinfer's own wheel with its kernels."""
_PYTHON_BYTES = 30 * MIB
"""Estimated size of one system's Python. The real sizes range from 14 to 56 MB."""
_CONNECTIONS = 6
_LLAMA_WHEEL = f"{LLAMA_PACKAGE.replace('-', '_')}-{LLAMA_VERSION}"


@dataclass
class KitPlan:
    """The planned contents of a kit. Planning downloads only package listings, not the packages."""

    systems: Sequence[KitSystem]
    extras: Sequence[str]
    downloads: dict[KitSystem, list[KitDownload]] = field(default_factory=dict[KitSystem, list[KitDownload]])
    installed: dict[KitSystem, list[str]] = field(default_factory=dict[KitSystem, list[str]])
    """For each system, the packages that are repacked from this laptop's installation instead of being downloaded."""
    lacks: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])

    def size_bytes(self, systems: Collection[KitSystem], *, has_cuda: bool) -> int:
        """The estimated size of the software for these systems. A wheel that several of them use counts once."""
        wheels = {each for system in systems for each in self.downloads[system] if has_cuda or each.role != CUDA}
        return sum(each.size_bytes for each in wheels) + _PYTHON_BYTES * len(systems) + _OWN_BYTES

    def has_llama(self, system: KitSystem) -> bool:
        return LLAMA_PACKAGE in self.installed[system] or any(each.role == "llama" for each in self.downloads[system])


def plan_kit(systems: Sequence[KitSystem], extras: Sequence[str], earlier: Sequence[Path] = ()) -> KitPlan:
    """Plan a kit. If llama.cpp's package index lacks a build, it is taken from one of the kits in `earlier`.

    Raises PeerLost if offline.
    """
    plan = KitPlan(systems, extras)
    with Steps() as steps:
        steps.tell("finding the packages …")
        uv = provide_tools()
        with ThreadPoolExecutor() as pool:
            for system, found in zip(systems, pool.map(partial(resolve, uv, extras=extras), systems), strict=True):
                plan.downloads[system], plan.installed[system] = found
    _add_llama(plan, os.environ.get(INDEX_VARIABLE) or INDEX, earlier)
    return plan


def _add_llama(plan: KitPlan, index: str, earlier: Sequence[Path]) -> None:
    """Add each system's builds of llama.cpp to the plan. A Mac gets one only on request, as MLX supports its GPU."""
    is_reachable = True
    with open_client() as client:
        for system in (each for each in plan.systems if each is not MACOS or LLAMA in plan.extras):
            has_cuda, missing = CUDA in plan.extras and "vulkan" in system.llama_folders, list[str]()
            for folder in (*system.llama_folders, *[LLAMA_CUDA_FOLDER] * has_cuda):
                found = None
                try:
                    found = llama_wheel(client, index, system, folder) if is_reachable else None
                except MeshinferError as error:
                    # Print the error, but do not record it in the kit, because a mirror's address may contain a token.
                    is_reachable = not isinstance(error, PeerLost)
                    err.print(printable(f"llama.cpp's index: {error.what}."), style="dim", soft_wrap=True)
                if found := found or _earlier_llama(earlier, system, folder, _LLAMA_WHEEL):
                    plan.downloads[system].append(found)
                else:
                    missing.append(folder)
            if LLAMA_CUDA_FOLDER in missing and (archives := _cuda_backends(client, index, system, earlier)):
                plan.downloads[system] += archives
                missing.remove(LLAMA_CUDA_FOLDER)
            if not plan.has_llama(system) and system.name == this_system() and (backend := installed_backend()):
                plan.installed[system].append(LLAMA_PACKAGE)
                missing = [folder for folder in missing if folder != backend]
            if loss := _llama_loss(system, missing, has_any=plan.has_llama(system)):
                remedy = (
                    "Its index has no such build" if is_reachable else f"Run this again when {INDEX} can be reached"
                )
                plan.lacks.append((system.name, f"{loss}. {remedy}. {INDEX_VARIABLE} can name another index."))


def _cuda_backends(client: httpx.Client, index: str, system: KitSystem, earlier: Sequence[Path]) -> list[KitDownload]:
    """The archives of every complete CUDA backend of llama.cpp's own release, because the laptops' drivers are unknown."""
    found = list[KitDownload]()
    for backend in llama_release.BACKENDS:
        if backend.system == ("win32" if system is WINDOWS else system.name):
            try:
                found += [
                    _earlier_llama(earlier, system, llama_release.TAG, each.name) or llama_archive(client, index, each)
                    for each in backend.archives
                ]
            except MeshinferError as error:
                err.print(printable(f"llama.cpp's release: {error.what}."), style="dim", soft_wrap=True)
    return found


def _earlier_llama(kits: Sequence[Path], system: KitSystem, folder: str, name: str) -> KitDownload | None:
    prefix = f"{SOFTWARE}/llama/{folder}/{name}"
    for directory in kits:
        for file in contents.files if (contents := kit_in(directory)) else ():
            if system.name in file.systems and file.path.startswith(prefix) and file.is_in(directory):
                url = (directory / file.path).absolute().as_uri()
                return KitDownload(url, file.role, file.size_bytes, frozenset([file.sha256]), f"llama/{folder}")
    return None


def _llama_loss(system: KitSystem, missing: Collection[str], *, has_any: bool) -> str:
    if has_any:
        if "vulkan" in missing:
            return "AMD and Intel GPUs stay unused, because llama.cpp's Vulkan build is missing"
        return "llama.cpp's CUDA build is missing" if LLAMA_CUDA_FOLDER in missing else ""
    if system is WINDOWS:
        return "A CPU computes about ten times slower, because llama.cpp is missing"
    return "Only MLX runs models, because llama.cpp is missing"


def make_kit(plan: KitPlan, directory: Path, release_wheels: Sequence[Path] = ()) -> KitContents:
    """Create or update the kit in `directory` from `plan`. `release_wheels` are meshinfer wheels with compiled kernels.

    Raises:
        MeshinferError: a download fails. OSError: `directory` cannot be written.
    """
    software, earlier = directory / SOFTWARE, kit_in(directory)
    software.mkdir(parents=True, exist_ok=True)
    users, known = (
        defaultdict[tuple[Path, KitRole], list[str]](list),
        {directory / each.path: each for each in (earlier.files if earlier else ())},
    )
    archives = {system: software / pythons.archive_name(system) for system in plan.systems}
    conda = {
        system: pythons.python_packages(system)
        for system, path in archives.items()
        if not (path in known and known[path].is_in(directory))
    }
    downloads = {each for lists in (plan.downloads, conda) for found in lists.values() for each in found}
    _download_all(downloads, software)
    with Steps() as steps, temporary_directory(parent=software) as scratch:
        for system in plan.systems:
            if system in conda:
                steps.tell(f"packing Python for {system.title} …")
                pythons.write_archive(system, [_path_of(each, software) for each in conda[system]], archives[system])
            users[archives[system], "python"].append(system.name)
            for download in plan.downloads[system]:
                users[_path_of(download, software), download.role].append(system.name)
            for name in plan.installed[system]:
                is_llama = name == LLAMA_PACKAGE
                wheel = _repacked(
                    name, system, software / (f"llama/{installed_backend()}" if is_llama else "wheels"), scratch
                )
                users[wheel, "llama" if is_llama else "package"].append(system.name)
        steps.stop()
        kernels, lacks = _kernels(plan, software, release_wheels, scratch / "kernels")
        steps.tell("packing meshinfer …")
        program = add_wheel(pack(metadata.distribution("meshinfer"), scratch, kernels), software / "wheels")
    names = [system.name for system in plan.systems]
    users[program, "program"] = names
    for script in write_scripts(directory):
        users[script, "script"] = names
    files = tuple(KitFile.of(path, directory, role, systems) for (path, role), systems in users.items())
    contents = KitContents(build_version(), files, tuple(plan.extras), (*plan.lacks, *lacks))
    publish_kit(contents, directory)
    return contents


def write_scripts(directory: Path) -> list[Path]:
    """Write the scripts for all systems, so that a laptop for which the kit has nothing gets an explanation."""
    for name in SCRIPTS:
        content = Path(__file__).with_name(name).read_bytes()
        # cmd.exe and older Notepads need CRLF, which sh cannot read.
        (directory / name).write_bytes(content if name.endswith(".sh") else content.replace(b"\n", b"\r\n"))
    return [directory / name for name in SCRIPTS]


def _path_of(download: KitDownload, software: Path) -> Path:
    return software / download.folder / download.name


def _download_all(downloads: Collection[KitDownload], software: Path) -> None:
    """Download the files into `software` in parallel, with a progress bar."""
    done_bytes, total_bytes = dict.fromkeys(downloads, 0), sum(each.size_bytes for each in downloads)
    has_ended = False

    def report(download: KitDownload, size_bytes: int, pause: str) -> None:
        if has_ended:  # after a failure or Ctrl-C, the other downloads must not continue
            raise InterruptedError
        done_bytes[download] = size_bytes
        what, phase = (pause, "waiting") if pause else ("downloading the kit's software", "downloading")
        show(Progress(what, min(sum(done_bytes.values()), total_bytes), total_bytes, phase))

    def fetch(download: KitDownload) -> None:
        path = _path_of(download, software)
        download_intact(client, download.url, path, download.digests, download.size_bytes, partial(report, download))
        report(download, download.size_bytes, "")

    with open_client() as client, bars() as show, ThreadPoolExecutor(_CONNECTIONS) as pool:
        try:
            list(pool.map(fetch, downloads))
        finally:
            has_ended = True
            pool.shutdown(cancel_futures=True)


def _repacked(name: str, system: KitSystem, folder: Path, scratch: Path) -> Path:
    try:
        wheel = pack(metadata.distribution(name), scratch)
    except metadata.PackageNotFoundError:
        wheel = None
    if wheel is None or not (name == LLAMA_PACKAGE or system.best_wheels([wheel.name])):
        raise Refused(f"the package index has no wheel of {name} for {system.title}", do="leave it out with --for")
    return add_wheel(wheel, folder)


def add_wheel(wheel: Path, folder: Path) -> Path:
    """Move a wheel that we have packed into the kit.

    Its digest becomes its build tag, so new content gets a new name.
    """
    name, version, tags = wheel.name.split("-", 2)
    folder.mkdir(parents=True, exist_ok=True)
    move(wheel, target := folder / f"{name}-{version}-0{file_sha256(wheel)[:8]}-{tags}")
    return target


def _kernels(
    plan: KitPlan, software: Path, wheels: Sequence[Path], directory: Path
) -> tuple[dict[str, bytes], list[tuple[str, str]]]:
    """Return the compiled CPU kernels by their paths in meshinfer's wheel, and a warning per system that lacks some."""
    lacks = list[tuple[str, str]]()
    for system in (each for each in plan.systems if each.kernel_suffix):
        mlx = [_path_of(each, software) for each in plan.downloads[system] if each.name.startswith("mlx_cpu-")]
        options = [f"--mlx={each}" for each in mlx if system is not WINDOWS] + ["--llama"] * plan.has_llama(system)
        options += [f"--wheel={each}" for each in wheels]
        command = module_command(
            "meshinfer.engine.cross_build", system.processor, system.kernel_suffix, str(directory), *options
        )
        done = run_tool(command, stderr=None)
        if reason := done.stdout.strip() or ("they cannot be collected (see above)" if done.returncode else ""):
            loss = (
                "llama.cpp may be only half as fast" if system is WINDOWS else "A CPU computes about ten times slower"
            )
            _, package = CROSS_COMPILERS[system.processor, system.kernel_suffix]
            remedy = f"Name a release's wheel for it with --kernels, or make the kit on Debian 12 with {package}."
            lacks.append((system.name, f"{loss} without meshinfer's CPU kernels: {reason}. {remedy}"))
    libraries = sorted(directory.glob("*/*"))
    return {f"meshinfer/engine/{each.parent.name}/cpu/{each.name}": each.read_bytes() for each in libraries}, lacks
