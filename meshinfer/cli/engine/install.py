"""Installs the best build of llama.cpp that works on this machine.

A GPU's wheel comes first, then compiling for a GPU, then the CPU's wheel, then compiling for the CPU. What is installed stays
until another build has passed its trial.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from meshinfer.base.errors import MeshinferError, PeerLost
from meshinfer.cli.engine import wheels
from meshinfer.cli.progress import bars
from meshinfer.cli.terminal import Steps, err, printable
from meshinfer.models.formats.extras import LLAMA, LLAMA_PACKAGE, installed_extras
from meshinfer.models.progress import Progress
from meshinfer.system.c_runtime import runtime_advice
from meshinfer.system.installer import free_libraries, install_packages
from meshinfer.system.llama_builds import (
    LlamaBackend,
    LlamaBuild,
    backend_of,
    build_of,
    builds_for,
    driver_advice,
    missing_tool,
    this_machine,
    tool_advice,
)

REQUIREMENTS = ("diskcache>=5.6.1",)
"""What the binding imports beyond meshinfer's own requirements."""


def install_llama(backend: LlamaBackend | None = None, *, index: str = "", compiles: bool = False) -> LlamaBackend:
    """Install llama.cpp, unless this machine has its best build already. Returns the backend that it has then.

    Args:
        backend: take this one, even if it finds no GPU.
        index: a mirror of the binding's wheel index.
        compiles: do not ask an index, and replace what is installed.

    Raises:
        MeshinferError: no build works.
    """
    machine, present = this_machine(), None if compiles else _working_backend(is_chosen=backend is not None)
    builds = [build_of(backend, machine)] if backend else builds_for(machine)
    backends = [build.backend for build in builds]
    if backend is None and present is not None and present not in (*backends, LlamaBackend.CPU):
        backends.insert(0, present)  # it finds a GPU, with libraries that `this_machine` does not see
    if present is not None and present in backends:
        builds = builds[: backends.index(present)]
    if builds:
        install_requirements()
    found = _first_working(builds, "" if compiles else index or wheels.INDEX, is_chosen=backend is not None)
    if found is None:
        if present is not None and present in backends:
            return present
        raise MeshinferError("llama.cpp could not be installed, for the reasons above", do=_remedy(backends[-1]))
    installed = install_wheel(found)
    if installed is LlamaBackend.CPU and backend is None and machine.has_gpu:
        advice = driver_advice()
        err.print(
            f"The GPU is not used. Run this again with {advice}, when the wheel index can be reached.", soft_wrap=True
        )
    return installed


def _needs_gpu(backend: LlamaBackend, *, is_chosen: bool) -> bool:
    return not is_chosen and backend not in (LlamaBackend.CPU, LlamaBackend.METAL)


def installed_backend() -> LlamaBackend | None:
    """The backend of the extra `llama`; None if that is not installed."""
    if LLAMA not in installed_extras():
        return None
    return backend_of([path.name for path in _libraries()])


def _libraries() -> list[Path]:
    """The files of the installed build, of any version."""
    installed = next(iter(metadata.distributions(name=LLAMA_PACKAGE)), None)
    return list(Path(str(installed.locate_file("llama_cpp/lib"))).glob("*")) if installed else []


def lacks_mtmd() -> bool:
    """Whether a build is installed that cannot encode images."""
    libraries = _libraries()
    return bool(libraries) and not any("mtmd" in path.name for path in libraries)


def _working_backend(*, is_chosen: bool) -> LlamaBackend | None:
    """The installed backend, unless it lacks mtmd or has stopped working, such as after an update of CUDA or with another GPU."""
    if (backend := installed_backend()) is not None:
        if lacks_mtmd():
            err.print(f"The installed {backend} build cannot read images, so it is replaced.", soft_wrap=True)
            return None
        try:
            wheels.try_library(needs_gpu=_needs_gpu(backend, is_chosen=is_chosen))
        except MeshinferError as error:
            err.print(
                printable(f"The installed {backend} build does not work: {error.what}."), markup=False, soft_wrap=True
            )
            return None
    return backend


def install_requirements() -> None:
    """Install `REQUIREMENTS`, without which a wheel cannot be tried."""
    install_packages("--quiet", *REQUIREMENTS)


def install_wheel(wheel: Path) -> LlamaBackend:
    """Replace the installed build with a wheel that has passed its trial."""
    free_libraries(_libraries())
    install_packages("--quiet", "--no-deps", "--force-reinstall", str(wheel))
    return wheels.wheel_backend(wheel)


def _first_working(builds: Sequence[LlamaBuild], index: str, *, is_chosen: bool) -> Path | None:
    """The first wheel that passes its trial. Tells why each one before it does not."""
    ways = [(build, compiles) for build in builds for compiles in (False, True)]
    for build, compiles in sorted(ways, key=lambda way: (way[0].backend is LlamaBackend.CPU, way[1])):
        if not compiles and not (index and build.folder):
            continue
        try:
            wheel = _compiled(build.backend) if compiles else _fetched(index, build.folder)
            wheels.try_wheel(wheel, needs_gpu=_needs_gpu(build.backend, is_chosen=is_chosen))
        except (MeshinferError, OSError) as error:
            why = error.what if isinstance(error, MeshinferError) else str(error)
            what = f"No {build.backend} build" if compiles else f"No {build.backend} wheel"
            err.print(printable(f"{what}: {why}."), markup=False, soft_wrap=True)
            index = "" if isinstance(error, PeerLost) else index
        else:
            return wheel
    return None


def _fetched(index: str, folder: str) -> Path:
    what = f"downloading llama.cpp for {folder}"
    with bars() as show:
        return wheels.fetch_wheel(index, folder, lambda done, total: show(Progress(what, done, total)))


def _compiled(backend: LlamaBackend) -> Path:
    if wheel := wheels.compiled_wheel(backend):
        return wheel
    with Steps() as steps:

        def report(done: int, total: int) -> None:
            step = 1 if err.can_redraw else 10
            steps.tell(f"compiling llama.cpp for {backend}: {100 * done // max(total, 1) // step * step} %")

        if not missing_tool(backend):
            duration = "about five minutes" if backend is LlamaBackend.CPU else "ten minutes or more"
            steps.tell(f"compiling llama.cpp for {backend}, once; it takes {duration} …")
        return wheels.build_wheel(backend, report)


def _remedy(backend: LlamaBackend) -> str:
    if runtime := runtime_advice():
        return f"{runtime}, then run it again"
    tool = tool_advice(backend)
    online = "run it again when the internet can be reached"
    return f"{online}, or after installing {tool}" if tool else f"{online}, or let another laptop run `meshinfer share`"
