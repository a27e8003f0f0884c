"""Installs the best build of llama.cpp that works on this machine.

The candidates are tried in this order: a CUDA wheel, the CUDA backend of llama.cpp's own release, another GPU wheel,
compiling for the GPU, the prebuilt CPU wheel, compiling for the CPU, and the Vulkan wheel run on the CPU. The installed
build is replaced only after the new one has passed a trial run.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Generator, Sequence
from contextlib import contextmanager, nullcontext
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from meshinfer.base.errors import BadInput, MeshinferError, PeerLost, cause_of
from meshinfer.base.units import format_wait
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.cli.engine import release, wheels
from meshinfer.cli.output.terminal import Steps, err, say
from meshinfer.machine.verdicts import Verdicts
from meshinfer.models.formats.extras import LLAMA, LLAMA_PACKAGE, installed_extras
from meshinfer.system.files import temporary_directory
from meshinfer.system.hardware.power import blocking_sleep_assertion
from meshinfer.system.host import AMD, INTEL, NVIDIA, display_vendors
from meshinfer.system.installer import free_libraries, install_packages
from meshinfer.system.native.c_runtime import runtime_advice
from meshinfer.system.native.llama_binding import vnni_library
from meshinfer.system.native.llama_builds import (
    BuildHost,
    LlamaBackend,
    LlamaBuild,
    backend_of,
    build_of,
    builds_for,
    cmake_options,
    driver_advice,
    missing_tool,
    this_machine,
    tool_advice,
)
from meshinfer.system.native.llama_release import ReleaseBackend

REQUIREMENTS = ("diskcache>=5.6.1",)
"""The packages that llama-cpp-python imports in addition to meshinfer's own requirements."""


def install_llama(
    backend: LlamaBackend | None = None,
    *,
    index: str = "",
    compiles: bool = False,
    home: Path | None = None,
    may_compile: bool = True,
    only_for_gpu: bool = False,
) -> LlamaBackend:
    """Install the best build of llama.cpp for this machine, if it is missing. Returns the installed backend.

    Args:
        backend: install this backend, even if it finds no GPU.
        index: a mirror of llama-cpp-python's wheel index.
        compiles: compile instead of downloading a wheel, and replace what is installed.
        home: leave out the backends whose GPUs have all failed for the agent of this home.
        may_compile: if false, take only the index's wheels and those that were compiled earlier.
        only_for_gpu: do not fall back to a build for the CPU.

    Raises:
        MeshinferError: no build works.
    """
    machine, present = this_machine(), None if compiles else _working_backend(is_chosen=backend is not None)
    builds = [build_of(backend, machine)] if backend else builds_for(machine)
    failed = _failed_backends(home) if home and not (backend or compiles) else set[LlamaBackend]()
    builds = [build for build in builds if build.backend not in failed]
    # If the installed build's GPUs have all failed, use it as the last resort instead of the CPU build. It still runs
    # on the CPU, and a new driver may fix its GPUs.
    if present is not None and present in failed:
        builds[-1] = build_of(present, machine)
    backends = [build.backend for build in builds]
    if backend is None and present is not None and present not in (*backends, LlamaBackend.CPU):
        # Prefer the installed build: it finds a GPU through libraries that `this_machine` does not detect.
        backends.insert(0, present)
    if present is not None and present in backends:
        builds = builds[: backends.index(present)]
    ways = [
        way
        for way in _ways(builds, machine, is_chosen=backend is not None)
        if (way.needs_gpu or not only_for_gpu) and (may_compile or way.is_prebuilt())
    ]
    if ways:
        install_requirements()
    with (
        blocking_sleep_assertion() if ways and settings_of(home).stay_awake else nullcontext(),
        temporary_directory(parent=wheels.cache_folder("trials")) as scratch,
    ):
        found = _Search(machine, "" if compiles else index or wheels.INDEX, scratch).first_working(ways)
        installed = install_wheel(found) if found else None
    if installed is None:
        if present is not None and present in backends:
            if may_compile:
                _add_vnni()
            return present
        if not may_compile:
            raise MeshinferError(
                "no prebuilt llama.cpp could be installed",
                do=runtime_advice() or "run `meshinfer engine install`, which compiles it if necessary",
            )
        raise MeshinferError("llama.cpp could not be installed, for the reasons above", do=_remedy(backends[-1]))
    if may_compile:
        _add_vnni()
    if installed is LlamaBackend.CPU and backend is None and machine.has_gpu:
        advice = driver_advice(machine)
        say(f"The GPU is not used. Run this again with {advice}, when the wheel index can be reached.")
    return installed


def provide_for_gpu(home: Path, index: str = "") -> None:
    """Add a prebuilt llama.cpp if this machine has an AMD, Intel or NVIDIA GPU. A failure is only reported."""
    machine, backend, vendors = this_machine(), LlamaBackend.CPU, set(display_vendors() or ())
    has_nvidia = (machine.nvidia_gpus or NVIDIA in vendors) and os.environ.get("CUDA_VISIBLE_DEVICES") != ""
    # Leave an installed GPU build alone, because the user may have chosen it.
    if not (has_nvidia or vendors & {AMD, INTEL}) or installed_backend() not in (None, LlamaBackend.CPU):
        return
    if len(builds_for(machine)) > 1:  # there is a GPU build besides the CPU build
        err.print("Installing llama.cpp for this machine's GPU")
        try:
            backend = install_llama(index=index, home=home, may_compile=False, only_for_gpu=True)
        except (MeshinferError, OSError) as error:
            say(f"Going on without it: {cause_of(error)}.")
    if backend is LlamaBackend.CPU:
        advice = f"With {driver_advice(machine)}, `meshinfer engine install` tries again."
        say(f"The GPU is not used by llama.cpp. {advice}")
    else:
        err.print(f"llama.cpp is installed, built for {backend}.")


def faster_build(home: Path, backends: Collection[str]) -> MeshinferError | None:
    """Advise CUDA if llama.cpp does not use it on this machine's NVIDIA GPU. `backends` lists what llama.cpp uses now."""
    machine = this_machine()
    failed = {(each.device.engine, each.device.backend) for each in Verdicts(home).trials() if each.failure}
    if not machine.nvidia_gpus or "CUDA" in backends or (LLAMA, "CUDA") in failed:
        return None
    build, name = build_of(LlamaBackend.CUDA, machine), machine.nvidia_gpus[0].name
    do = "run `meshinfer engine install`"
    if not build.from_release:  # the index may lack its CUDA wheels, and Vulkan's would win over compiling
        do += " with `--backend cuda`. Without a wheel for this system, that needs NVIDIA's CUDA toolkit"
    return MeshinferError(f"{name} would probably be faster with llama.cpp's CUDA build", do=do)


def _add_vnni() -> None:
    """Add an AVX-512 VNNI library if the CPU supports it, which doubles llama.cpp's prefill speed on the CPU.

    The library is separate because the wheels are limited to AVX2, so that they can be shared with other laptops.
    """
    libraries = _libraries()
    target = vnni_library(libraries[0].parent) if libraries else None
    if target is None or target.exists() or cmake_options():
        return
    try:
        if "AVX512_VNNI" not in wheels.build_features():
            with _compiling(LlamaBackend.CPU, "AVX-512", "about a minute") as report:
                wheels.add_vnni_library(target, report)
    except (MeshinferError, OSError) as error:
        why, tool = cause_of(error), tool_advice(LlamaBackend.CPU)
        remedy = f"Run `meshinfer engine install` again with {tool}" if tool else why[:1].upper() + why[1:]
        say(f"llama.cpp does not use this processor's AVX-512, which would double its prefill. {remedy}.")


def _failed_backends(home: Path) -> set[LlamaBackend]:
    verdicts, failed = Verdicts(home).trials(), set[LlamaBackend]()
    for backend in (LlamaBackend.CUDA, LlamaBackend.VULKAN, LlamaBackend.ROCM):
        own = [each for each in verdicts if (each.device.engine, each.device.backend.lower()) == (LLAMA, backend)]
        if own and all(each.failure for each in own):
            failed.add(backend)
            say(f"{own[0].warning.what}. `meshinfer engine retry` allows it again.")
    return failed


def _needs_gpu(backend: LlamaBackend, *, is_chosen: bool) -> bool:
    return not is_chosen and backend not in (LlamaBackend.CPU, LlamaBackend.METAL)


def installed_backend() -> LlamaBackend | None:
    """The backend that the installed llama.cpp was built for, or None if llama.cpp is not installed."""
    if LLAMA not in installed_extras():
        return None
    return backend_of([path.name for path in _libraries()])


def _libraries() -> list[Path]:
    """The library files of the installed llama-cpp-python, even if it is not the pinned version."""
    installed = next(iter(metadata.distributions(name=LLAMA_PACKAGE)), None)
    return list(Path(str(installed.locate_file("llama_cpp/lib"))).glob("*")) if installed else []


def lacks_mtmd() -> bool:
    """Whether a build is installed that cannot encode images."""
    libraries = _libraries()
    return bool(libraries) and not any("mtmd" in path.name for path in libraries)


def _working_backend(*, is_chosen: bool) -> LlamaBackend | None:
    """The backend of the installed llama.cpp, or None if there is no usable build.

    A build is unusable if it lacks image support (mtmd) or fails its trial run, as after a change of CUDA or the GPU.
    """
    if (backend := installed_backend()) is not None:
        if lacks_mtmd():
            say(f"The installed {backend} build cannot read images, so it is replaced.")
            return None
        try:
            wheels.try_library(needs_gpu=_needs_gpu(backend, is_chosen=is_chosen))
        except MeshinferError as error:
            say(f"The installed {backend} build does not work: {error.what}.")
            return None
    return backend


def install_file(wheel: Path) -> LlamaBackend:
    """Install the build in this wheel. Raises BadInput if it fails its trial."""
    wheels.wheel_backend(wheel)
    install_requirements()
    try:
        wheels.try_wheel(wheel, needs_gpu=False)
    except MeshinferError as error:
        raise BadInput(
            f"this build of llama.cpp does not run here: {error.what}",
            do=error.do or "run `meshinfer engine install` when the internet can be reached",
        ) from error
    return install_wheel(wheel.absolute())


def install_requirements() -> None:
    """Install llama-cpp-python's dependencies, which are needed to test a wheel before installing it."""
    install_packages("--quiet", *REQUIREMENTS)


def install_wheel(wheel: Path) -> LlamaBackend:
    """Replace the installed build with a wheel that has passed its trial."""
    free_libraries(_libraries())
    install_packages("--quiet", "--no-deps", "--force-reinstall", str(wheel))
    return wheels.wheel_backend(wheel)


class _Way(NamedTuple):
    backend: LlamaBackend
    folder: str
    """The folder of the wheel index to download from. Empty means compiling from source, or `added`."""
    needs_gpu: bool
    added: ReleaseBackend | None = None
    """A backend of llama.cpp's release, which is added to a wheel for the CPU."""

    @property
    def downloads(self) -> bool:
        return bool(self.folder or self.added)

    def is_prebuilt(self) -> bool:
        return self.downloads or wheels.compiled_wheel(self.backend) is not None


def _ways(builds: Sequence[LlamaBuild], machine: BuildHost, *, is_chosen: bool) -> list[_Way]:
    """List the downloads and compilations that could provide one of `builds`, in order of preference."""
    ways = list[_Way]()
    for build in builds:
        needs_gpu = _needs_gpu(build.backend, is_chosen=is_chosen)
        ways += [
            _Way(build.backend, each, needs_gpu) for each in dict.fromkeys((build.folder, *build.older_folders, ""))
        ]
        ways += [_Way(build.backend, "", needs_gpu, added) for added in build.from_release]
    ways.sort(key=lambda way: (way.backend is LlamaBackend.CPU, not way.downloads))
    if ways and ways[-1].backend is LlamaBackend.CPU and machine.has_vulkan and machine.runs_wheels:
        # Fall back to the Vulkan wheel, which also runs on the CPU: Windows' CPU wheel crashes on common processors.
        ways.append(_Way(LlamaBackend.VULKAN, LlamaBackend.VULKAN.value, needs_gpu=False))
    return ways


class _Search:
    """Tries ways to get a wheel, each at most once. An empty `index` allows no downloads."""

    def __init__(self, machine: BuildHost, index: str, scratch: Path) -> None:
        self._machine, self._index, self._scratch = machine, index, scratch
        self._is_index_reachable = True
        self._results: dict[_Way, Path | None] = {}

    def first_working(self, ways: Sequence[_Way]) -> Path | None:
        """Return the first wheel that passes its trial, and print why each earlier candidate failed."""
        for way in ways:
            if way not in self._results:
                self._results[way] = self._tried(way)
            if wheel := self._results[way]:
                return wheel
        return None

    def _tried(self, way: _Way) -> Path | None:
        if (way.downloads and not self._index) or (way.folder and not self._is_index_reachable):
            return None
        try:
            if way.added:
                wheel = self._with_backend(way.added)
            else:
                wheel = wheels.fetch_wheel(self._index, way.folder) if way.folder else _compiled(way.backend)
            wheels.try_wheel(wheel, needs_gpu=way.needs_gpu, backend="CUDA" if way.added else "")
        except (MeshinferError, OSError) as error:
            what = f"No {way.backend} wheel" if way.folder else f"No {way.backend} build"
            if way.added:
                what = f"No CUDA {way.added.major} backend from llama.cpp's release"
            say(f"{what}: {cause_of(error)}.")
            if way.folder and isinstance(error, PeerLost):
                self._is_index_reachable = False
            return None
        return wheel

    def _with_backend(self, backend: ReleaseBackend) -> Path:
        for_cpu = _ways([build_of(LlamaBackend.CPU, self._machine)], self._machine, is_chosen=True)
        if not (wheel := self.first_working([way for way in for_cpu if way.is_prebuilt()])):
            raise MeshinferError("it needs a wheel for the CPU")
        archives = [release.fetch_archive(self._index, archive) for archive in backend.archives]
        return release.with_backend(wheel, archives, self._scratch)


def _compiled(backend: LlamaBackend) -> Path:
    if wheel := wheels.compiled_wheel(backend):
        return wheel
    duration = "5 to 20 minutes" if backend is LlamaBackend.CPU else "from ten minutes to hours"
    with _compiling(backend, backend, duration) as report:
        return wheels.build_wheel(backend, report)


@contextmanager
def _compiling(backend: LlamaBackend, title: str, duration: str) -> Generator[wheels.OnProgress]:
    with Steps() as steps:
        began, due = time.monotonic(), 0.0

        def report(done: int, total: int) -> None:
            nonlocal due
            if (seconds := time.monotonic() - began) >= due:
                due = seconds + (1 if err.can_redraw else 30)
                steps.tell(f"compiling llama.cpp for {title}: {compile_progress(done / max(total, 1), seconds)}")

        if not missing_tool(backend):
            steps.tell(f"compiling llama.cpp for {title}, once; it takes {duration} …")
        yield report


def compile_progress(share: float, seconds: float) -> str:
    """Describe a build's progress. The first minute has no time estimate, because the first files are small."""
    text = f"{int(100 * share)} % after {format_wait(seconds)}"
    if seconds < 60 or not 0 < share < 1:
        return text
    return f"{text}, about {format_wait(seconds * (1 - share) / share)} left"


def _remedy(backend: LlamaBackend) -> str:
    if runtime := runtime_advice():
        return f"{runtime}, then run it again"
    tool = tool_advice(backend)
    online = "run it again when the internet can be reached"
    return f"{online}, or after installing {tool}" if tool else f"{online}, or let another laptop run `meshinfer share`"
