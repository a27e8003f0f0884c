"""Makes a wheel with compiled CPU kernels: dist/meshinfer-VERSION-py3-none-manylinux_2_35_PROCESSOR.whl.

It has a library for each engine and level of the processor family, and `meshinfer up` chooses one. For another family than this machine's
it needs a cross compiler, such as Debian's `g++-aarch64-linux-gnu`. `--processor any` makes the wheel without kernels, for macOS.
`--processor win_amd64` makes the wheel for Windows, with Debian's `g++-mingw-w64-x86-64-posix`.
"""

from __future__ import annotations

import argparse
import platform
import shutil
import subprocess
import sys
import tempfile
from importlib import metadata
from pathlib import Path

import meshinfer
from meshinfer.engine.cross_build import compile_with_mlx_wheel, too_new
from meshinfer.engine.kernels.build import LEVELS, X86_LEVELS, CannotBuild
from meshinfer.engine.llama.cpu.build import compile_level
from meshinfer.engine.mlx.cpu.build import Target
from meshinfer.system.native.kernel_compiler import CROSS_COMPILERS, compiler_for
from meshinfer.system.native.llama_kernels import library_name

ROOT = Path(__file__).parents[1]
KERNELS = ROOT / "build" / "kernels"
"""build_hook.py takes them from here, with a folder for each engine."""
_WINDOWS = "win_amd64"
SYSTEM = "manylinux_2_35"


def main() -> None:
    """Compile the kernels, then make the wheel."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    native = platform.machine() if platform.machine() in LEVELS else "any"
    parser.add_argument(
        "--processor", choices=[*LEVELS, _WINDOWS, "any"], default=native, help="default: this machine's"
    )
    processor: str = parser.parse_args().processor
    shutil.rmtree(KERNELS, ignore_errors=True)
    for engine in ("mlx", "llama"):
        (KERNELS / engine).mkdir(parents=True)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    try:
        if processor == _WINDOWS:
            _compile_for_windows()
        elif processor != "any":
            _compile_kernels(processor)
        subprocess.run([*pip, "wheel", "--quiet", "--no-deps", "--wheel-dir", "dist", "."], cwd=ROOT, check=True)
    except CannotBuild as error:
        sys.exit(str(error))
    finally:
        shutil.rmtree(KERNELS)  # the next `pip install .` makes a wheel for any machine
    print(*(ROOT / "dist").glob(f"meshinfer-{meshinfer.__version__}-*{processor}.whl"))


def _compile_kernels(processor: str) -> None:
    compiler = _compiler(processor, ".so")
    with tempfile.TemporaryDirectory() as scratch:
        mlx = _fetch_mlx(processor, Path(scratch))
        for level in LEVELS[processor]:
            print(f"compiling CPU kernels for {level} …", flush=True)
            libraries = {
                "mlx": Path(scratch, Target(level, mlx).compiled.name),
                "llama": Path(scratch, library_name(level, ".so")),
            }
            compile_with_mlx_wheel(mlx, level, compiler, libraries["mlx"])
            compile_level(level, compiler, libraries["llama"])
            for engine, library in libraries.items():
                if needed := too_new(library.read_bytes()):
                    sys.exit(
                        f"The kernels need {needed}, which {SYSTEM} lacks. Run this on an older system, such as Debian 12."
                    )
                shutil.move(library, KERNELS / engine)


def _compile_for_windows() -> None:
    compiler = _compiler("x86_64", ".dll")
    with tempfile.TemporaryDirectory() as scratch:
        for level in X86_LEVELS:
            print(f"compiling CPU kernels for {level} …", flush=True)
            compile_level(level, compiler, library := Path(scratch, library_name(level, ".dll")))
            shutil.move(library, KERNELS / "llama")


def _compiler(processor: str, suffix: str) -> str:
    return compiler_for(processor, suffix) or sys.exit(f"{CROSS_COMPILERS[processor, suffix][0]} is missing")


def _fetch_mlx(processor: str, scratch: Path) -> Path:
    """The wheel with the headers and the library with which the kernels are linked."""
    wanted = f"mlx-cpu=={metadata.version('mlx')}"
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "download", "--quiet", "--no-deps"]
    subprocess.run(
        [*pip, "--only-binary", ":all:", "--platform", f"{SYSTEM}_{processor}", "--dest", scratch, wanted], check=True
    )
    return next(scratch.glob("*.whl"))


if __name__ == "__main__":
    main()
