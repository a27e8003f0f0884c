"""Builds an engine's kernel library for the best instruction set level that works on this processor.

A new library must pass a self-test in a subprocess. If it crashes or computes wrongly there, the next level is tried.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import filelock

from meshinfer.system.files import remove_tree, temporary_directory
from meshinfer.system.hardware.cpu import AVX512_FLAGS, AVX512_VNNI_FLAGS
from meshinfer.system.native.kernel_compiler import ARITHMETIC, compiler_environment, compiler_path
from meshinfer.system.processes import module_command, run_tool

COMPILE_SECONDS = 600.0
"""Timeout for one compiler run. A file normally takes 2 to 40 s of processor time."""
_TRIAL_SECONDS = 120.0

_V3 = frozenset({"avx2", "bmi1", "bmi2", "f16c", "fma", "movbe"})
_DOT_PRODUCTS = frozenset({"asimd", "atomics", "asimddp"})
X86_LEVELS = {
    "x86-64-v4-vnni": _V3 | AVX512_VNNI_FLAGS,
    "x86-64-v4": _V3 | AVX512_FLAGS,
    "x86-64-v3-vnni": _V3 | {"avx_vnni"},
    "x86-64-v3": _V3,
    "x86-64-v2": frozenset({"sse4_2", "ssse3", "popcnt", "cx16"}),
}
"""The CPU flags that each x86-64 psABI level requires. VNNI adds integer dot product instructions."""
ARM_LEVELS = {
    "armv8.2-a-dotprod": _DOT_PRODUCTS,
    "armv8-a": frozenset[str](),  # every 64-bit Arm processor has NEON
}
"""The CPU flags that each Arm level requires. A dotprod instruction sums 16 byte products."""
LEVELS = {"x86_64": X86_LEVELS, "aarch64": ARM_LEVELS}
"""The levels of each processor family, fastest first, with the flags in /proc/cpuinfo that each requires."""
EXTENSION_OPTIONS = {
    "x86-64-v4-vnni": ("-march=x86-64-v4", "-mavx512vnni"),
    "x86-64-v3-vnni": ("-march=x86-64-v3", "-mavxvnni"),
    "armv8.2-a-dotprod": ("-march=armv8.2-a+dotprod",),
}


class CannotBuild(Exception):
    """The library cannot be built; the text says why and what to do."""


def compiler_options(level: str) -> tuple[str, ...]:
    """Return the g++ options for an instruction set level."""
    return EXTENSION_OPTIONS.get(level, (f"-march={level}",))


def levels_for(family: str, flags: set[str]) -> list[str]:
    """Levels that a processor of this family with these flags can run, fastest first."""
    return [level for level, needed in LEVELS.get(family, {}).items() if needed <= flags]


@dataclass(frozen=True, slots=True)
class LevelBuild:
    """How an engine obtains its kernel library for one instruction set level."""

    level: str
    path: Path
    prebuilt: Sequence[Path]
    """The places where a compiled library may be, in order of preference."""
    compile: Callable[[str, Path], None]
    """Takes the compiler and the output file. Raises CannotBuild."""
    install: Callable[[Path], str]
    """Tests a library, and moves it to `path` if it passes. Returns the reason for a failure, or an empty string."""


@contextmanager
def build_lock(directory: Path) -> Generator[None]:
    """Let only one process build in `directory`. An OSError becomes CannotBuild."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with filelock.FileLock(directory / "lock"):
            for left_by_killed_build in directory.glob("tmp*/"):
                remove_tree(left_by_killed_build, ignore_errors=True)
            yield
    except OSError as error:
        raise CannotBuild(f"the CPU kernels cannot be built in {directory} ({error})") from error


def install_first_working(
    builds: Iterable[LevelBuild], compiler: str | None, on_progress: Callable[[str], None]
) -> Path | None:
    """Install the first library that passes its self-test. None if there is neither a prebuilt one nor a compiler.

    Raises:
        CannotBuild: the compiler failed, or no level passes its self-test.
    """
    failure, compile_error = "", None
    for build in builds:
        with temporary_directory("tmp", build.path.parent) as scratch:
            output = scratch / build.path.name
            if prebuilt := next(filter(Path.exists, build.prebuilt), None):
                on_progress(f"checking CPU kernels for {build.level}, once")
                shutil.copyfile(prebuilt, output)
            elif compiler:
                on_progress(f"building CPU kernels for {build.level}, once; it takes about a minute")
                try:
                    build.compile(compiler, output)
                except CannotBuild as error:
                    # A level with extensions fails on assemblers from before 2021, but a lower one may still compile.
                    if build.level not in EXTENSION_OPTIONS:
                        compiler, compile_error = None, error  # a lower level may be prebuilt
                    continue
            else:
                continue
            if not (failure := build.install(output)):
                return build.path
    if compile_error:
        raise compile_error
    if failure:
        raise CannotBuild(f"the CPU kernels do not work on this processor: {failure}")
    return None


def compile_and_link(
    compiler: str,
    sources: Sequence[Path],
    output: Path,
    *,
    options: Sequence[str],
    link_options: Sequence[str],
    on_progress: Callable[[str], None],
) -> None:
    """Compile `sources` in parallel into a shared library. The object files stay beside `output`.

    Raises:
        CannotBuild: the compiler failed.
    """
    scratch = compiler_path(output.parent)
    environment = compiler_environment(compiler, scratch)

    def run(*arguments: str) -> None:
        try:
            done = run_tool([compiler, *arguments], COMPILE_SECONDS, env=environment)
        except TimeoutError as error:
            raise CannotBuild(f"{compiler} did not finish within {COMPILE_SECONDS:.0f} s") from error
        except OSError as error:
            raise CannotBuild(f"{compiler} cannot be started ({error})") from error
        if done.returncode != 0:
            lines = done.stderr.strip().splitlines() or ["without a message"]
            # Notes and warnings may come before the error.
            reason = next((line for line in lines if "error" in line), lines[-1])
            raise CannotBuild(f"{compiler} failed: {reason[:400]}")

    def compile_unit(source: Path) -> str:
        to = str(scratch / f"{source.parent.name}-{source.stem}.o")
        run(*options, f"-I{compiler_path(ARITHMETIC)}", "-c", str(compiler_path(source.parent) / source.name), "-o", to)
        return to

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        units = [pool.submit(compile_unit, source) for source in sources]
        try:
            for count, done in enumerate(as_completed(units), 1):
                done.result()
                on_progress(f"building CPU kernels: {count} of {len(units)} files")
        finally:
            pool.shutdown(cancel_futures=True)
    run("-shared", "-pthread", "-o", str(scratch / output.name), *(each.result() for each in units), *link_options)


def trial_failure(module: str, *arguments: str) -> str:
    """Run a module in a process of its own. Returns the reason for a failure, or an empty string if it passes."""
    try:
        done = run_tool(module_command(module, *arguments), _TRIAL_SECONDS)
    except TimeoutError:
        return "its check did not finish"
    if done.returncode == 0:
        return ""
    stderr = done.stderr.strip()
    return stderr.splitlines()[-1][:300] if stderr else f"its check ended with code {done.returncode}"
