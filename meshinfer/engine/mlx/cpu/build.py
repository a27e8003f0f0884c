"""Installs the CPU kernel library in the user's cache, by copying it from our wheel or compiling it.

`engine.kernels.build` has the instruction set levels. The library's file name contains a digest of all build inputs, so a
home or cache that moves to an older laptop causes a new build there.

`scripts/wheel` and `meshinfer share` make wheels with compiled libraries. An installation from source needs g++.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

from meshinfer.engine.kernels.build import (
    CannotBuild,
    LevelBuild,
    build_lock,
    compile_and_link,
    compiler_options,
    install_first_working,
    levels_for,
    trial_failure,
)
from meshinfer.system.files import cache_directory
from meshinfer.system.hardware.cpu import cpu_info, processor_flags
from meshinfer.system.hardware.nvidia import cuda_build
from meshinfer.system.host import is_linux
from meshinfer.system.native.kernel_compiler import ARITHMETIC, FLAGS, find_compiler, sources_digest
from meshinfer.system.native.kernel_progress import note_progress

HERE = _SOURCES = Path(__file__).parent
UNITS = sorted(
    (*ARITHMETIC.glob("*.cpp"), *_SOURCES.glob("*.cpp")), key=lambda each: ("_blocks" not in each.name, each)
)
"""The library's C++ source files, the slowest to compile first."""

MLX_DIRECTORY = b"/directory-of-libmlx.so".ljust(1024, b"_")
"""Placeholder for MLX's directory in the library's rpath.

Each machine overwrites it with the real path, which must not be longer.
"""


@dataclass(frozen=True, slots=True)
class Target:
    """A build target for the kernel library: an instruction set level, and the MLX installation to link against."""

    level: str
    mlx: Path

    @property
    def path(self) -> Path:
        """Path of the built library in the user's cache."""
        return cache_directory() / "kernels" / self._name(str(self.mlx))

    @property
    def compiled(self) -> Path:
        """Path of the precompiled library that meshinfer's wheel ships. The file may not exist."""
        return HERE / self._name()

    @property
    def shared(self) -> Path:
        """Path of a checked copy that this machine's other Python environments reuse, saving minutes of compiling."""
        return cache_directory() / "shared-kernels" / self._name()

    def _name(self, *places: str) -> str:
        parts = [sources_digest(_SOURCES), *FLAGS, MLX_DIRECTORY.decode(), self.level, metadata.version("mlx"), *places]
        return f"{self.level}-{hashlib.sha256('|'.join(parts).encode()).hexdigest()[:16]}.so"


def spare_mlx() -> Path:
    """The directory of MLX's CPU build, used if the installed build is for CUDA (`engine.mlx.machine.cuda`)."""
    return cache_directory() / f"mlx-cpu-{metadata.version('mlx')}-{platform.machine()}" / "mlx"


def targets() -> list[Target]:
    """Return the build targets that this processor can run, fastest first. Empty if it has no kernels."""
    spec = find_spec("mlx")  # a namespace package: finding it runs nothing
    roots = [Path(root) for root in (spec.submodule_search_locations or ())] if spec else []
    if cuda_build():
        roots.insert(0, spare_mlx())
    mlx = next((root for root in roots if (root / "lib" / "libmlx.so").exists()), None)
    if mlx is None or not is_linux():
        return []
    return [Target(level, mlx) for level in levels_for(platform.machine(), processor_flags(cpu_info()))]


def built_library() -> Path | None:
    """The fastest library that is already built for this processor."""
    return next((path for target in targets() if (path := target.path).exists()), None)


def build_library(tell: Callable[[str], None] = lambda _: None) -> Path:
    """The library for this processor, built now if there is none.

    Raises:
        CannotBuild: no prebuilt library or compiler, no usable cache directory, or no level passes its check.
    """
    possible = targets()
    if not possible:
        raise CannotBuild(f"there are no kernels for {platform.machine()} processors of this kind")
    if (built := built_library()) is not None:
        return built  # Return without taking the build lock, which another meshinfer version may be holding.

    def report(text: str) -> None:
        note_progress(text)
        tell(text)

    builds = (
        LevelBuild(
            each.level,
            each.path,
            (each.compiled, each.shared),
            lambda compiler, output, target=each: compile_library(compiler, target, output, report),
            partial(_install, each),
        )
        for each in possible
    )
    with build_lock(possible[0].path.parent):
        built = built_library() or install_first_working(builds, find_compiler(), report)
    if built is None:
        raise CannotBuild("there is no C++ compiler to build the CPU kernels; install g++ and start again")
    return built


def _install(target: Target, library: Path) -> str:
    portable = Path(shutil.copyfile(library, library.with_name("portable")))
    _set_mlx_directory(library, target.mlx / "lib")
    if failure := trial_failure("meshinfer.engine.mlx.cpu.check", str(library)):
        target.shared.unlink(missing_ok=True)
    else:
        target.shared.parent.mkdir(exist_ok=True)
        portable.replace(target.shared)
        library.replace(target.path)
    return failure


def compile_library(compiler: str, target: Target, output: Path, tell: Callable[[str], None] = lambda _: None) -> None:
    """Compile the library for any machine of the target's level, with the placeholder rpath `MLX_DIRECTORY`.

    Raises:
        CannotBuild: the compiler failed.
    """
    compile_and_link(
        compiler,
        UNITS,
        output,
        options=(*FLAGS, *compiler_options(target.level), f"-I{target.mlx}/include"),
        link_options=("-lmlx", f"-L{target.mlx}/lib", f"-Wl,-rpath,{MLX_DIRECTORY.decode()}"),
        on_progress=tell,
    )


def _set_mlx_directory(library: Path, directory: Path) -> None:
    name = _padded(directory)
    if len(name) > len(MLX_DIRECTORY):
        raise CannotBuild(f"the path of MLX is too long for the CPU kernels: {directory}")
    library.write_bytes(library.read_bytes().replace(MLX_DIRECTORY, name))


def _padded(directory: Path) -> bytes:
    return os.fsencode(directory).ljust(len(MLX_DIRECTORY), b"\0")


def copy_for_wheel(directory: Path) -> None:
    """Copy the library that this machine has built, so that a wheel can take it to other machines."""
    for target in targets():
        if target.path.exists():
            content = target.path.read_bytes().replace(_padded(target.mlx / "lib"), MLX_DIRECTORY)
            (directory / target.compiled.name).write_bytes(content)


if __name__ == "__main__":
    copy_for_wheel(Path(sys.argv[1]))
