"""Installs the kernel library for llama.cpp in the user's cache, by copying it from our wheel or compiling it.

`system.native.llama_kernels` describes the stored files. As a program, this module copies the libraries into a directory,
for `meshinfer share`.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from meshinfer.engine.kernels.build import (
    LEVELS,
    CannotBuild,
    LevelBuild,
    build_lock,
    compile_and_link,
    compiler_options,
    install_first_working,
    levels_for,
    trial_failure,
)
from meshinfer.system.files import move, remove, temporary_directory
from meshinfer.system.hardware.cpu import cpu_flags
from meshinfer.system.native import llama_kernels
from meshinfer.system.native.kernel_compiler import ARITHMETIC, find_compiler, pinned_compiler
from meshinfer.system.native.llama_kernels import KernelBuildResult, cached_library, kernel_directory, packaged_library

COMMON_LEVEL = "x86-64-v3"
"""The baseline instruction set level. Every processor that runs llama.cpp's wheels for x86-64 supports it."""


def _levels() -> list[str]:
    return levels_for(llama_kernels.processor_family(), set(cpu_flags()))


def usable_library() -> Path | None:
    """The library that passed its self-test with this processor and llama.cpp. None if the kernels are disabled."""
    library = llama_kernels.tried_library()
    # On Windows, build results are keyed by the processor's name. A virtual machine may keep that name but lose CPU
    # features, so check that the library's level is still supported.
    return library if library and library in map(cached_library, _levels()) else None


def build_library(on_progress: Callable[[str], None] = lambda _: None) -> KernelBuildResult:
    """Install the best library that passes its self-test, and store the result. Skipped if already done.

    Raises:
        CannotBuild: the cache directory cannot be used. Other failures are in the result.
    """
    if not _is_done():  # check first without the lock, which another version of meshinfer may be holding
        with build_lock(kernel_directory()):
            if not _is_done():
                llama_kernels.record_build(_build(on_progress))
    return llama_kernels.last_build()


def _is_done() -> bool:
    last = llama_kernels.last_build()
    return last.level in _levels() and not (last.lacks_compiler and find_compiler())


def _build(on_progress: Callable[[str], None]) -> KernelBuildResult:
    builds = [
        LevelBuild(
            level,
            cached_library(level),
            (cached_library(level), packaged_library(level)),
            partial(compile_level, level, on_progress=on_progress),
            partial(_install, cached_library(level)),
        )
        for level in _levels()
    ]
    if not builds:
        return KernelBuildResult(failure="this processor is too old for them")
    # If llama.cpp itself does not load, stop here: every level would be compiled only to fail its self-test.
    if failure := trial_failure("meshinfer.engine.llama.library"):
        return KernelBuildResult(failure=f"llama.cpp does not load ({failure})")
    compiler, path = find_compiler(), None
    try:
        path = install_first_working(builds, compiler, on_progress)
        failure = "" if path else "there is no compiler to build them"
    except (CannotBuild, OSError) as error:
        failure = str(error)
    level = next((each.level for each in builds if each.path == path), "")
    lacks_compiler = not (compiler or any(map(Path.exists, builds[0].prebuilt)))
    return KernelBuildResult(level, failure, lacks_compiler)


def _install(path: Path, library: Path) -> str:
    if failure := trial_failure("meshinfer.engine.llama.cpu.check", str(library)):
        with suppress(OSError):
            remove(path)  # an installed copy of this library must not stay in use
    elif not path.exists():  # an existing file is the same library, and Windows could not replace it while it is loaded
        move(library, path)
    return failure


def compile_level(level: str, compiler: str, output: Path, on_progress: Callable[[str], None] = lambda _: None) -> None:
    """Compile the library for any machine of this level. The suffix of `output` selects the system.

    Raises:
        CannotBuild: the compiler failed.
    """
    options, link_options = llama_kernels.OPTIONS[output.suffix]
    sources = [*ARITHMETIC.glob("*.cpp"), *llama_kernels.SOURCES.glob("*.cpp")]
    sources.sort(key=lambda each: ("_blocks" not in each.name, each))  # the slowest first
    options = (*options, *compiler_options(level))
    compile_and_link(compiler, sources, output, options=options, link_options=link_options, on_progress=on_progress)


def copy_for_wheel(directory: Path) -> None:
    """Copy this machine's libraries, so that a wheel can take them to other machines."""
    try:
        _add_common_level()
    except CannotBuild as error:
        sys.stderr.write(f"Laptops with an older processor get no CPU kernels, because {error}.\n")
    for library in filter(Path.exists, map(cached_library, LEVELS.get(llama_kernels.processor_family(), ()))):
        shutil.copy(library, directory)


def _add_common_level() -> None:
    """Compile the baseline level too, so that laptops with older CPUs need not download a compiler.

    This applies only to systems on which meshinfer downloads its compiler.
    """
    path, compiler = cached_library(COMMON_LEVEL), pinned_compiler() and find_compiler()
    if compiler and not (path.exists() or packaged_library(COMMON_LEVEL).exists()):
        sys.stderr.write("building CPU kernels for other laptops, once; it takes about a minute\n")
        with build_lock(path.parent), temporary_directory("tmp", path.parent) as scratch:
            compile_level(COMMON_LEVEL, compiler, scratch / path.name)
            move(scratch / path.name, path)


if __name__ == "__main__":
    copy_for_wheel(Path(sys.argv[1]))
