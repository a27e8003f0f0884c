"""The CPU kernels compile and compute for every level of processors, not only for the one that runs the tests.

Other processors are emulated: older ones and Arm by qemu (on Debian: `apt-get install qemu-user g++-aarch64-linux-gnu`), those
with AVX-512 and VNNI by Bochs, which the test downloads.
"""

from __future__ import annotations

import platform
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import gguf
import numpy as np
import pytest

from meshinfer.engine.kernels.build import X86_LEVELS, compiler_options
from meshinfer.engine.mlx.cpu.build import build_library, targets
from meshinfer.models.formats.gguf import GGML_TYPES, grid_of
from meshinfer.system.native.kernel_compiler import ARITHMETIC, FLAGS
from tests.engine.mlx.cpu.emulated_pc import NoEmulator, run_on_emulated_pc, unpack_packages

TYPES = (2, 3, 6, 7, 8, *range(10, 15), *range(16, 24), 29, 39)
"""ggml's numbers of the types that have a reader."""
COMPILER = shutil.which("g++")
ARM_COMPILER = "aarch64-linux-gnu-g++"
EMULATED = {
    "x86-64-v2": ("g++", "qemu-x86_64", "Nehalem"),
    "armv8-a": (ARM_COMPILER, "qemu-aarch64", "cortex-a53"),
    "armv8.2-a-dotprod": (ARM_COMPILER, "qemu-aarch64", "cortex-a76"),
}
"""Compiler, emulator, and the oldest processor of the level. A missing instruction ends the program there."""
NEWEST = ("x86-64-v4-vnni", "x86-64-v4", "x86-64-v3-vnni")


@pytest.mark.skipif(COMPILER is None or sys.platform != "linux", reason="needs g++ on Linux")
def test_the_kernels_build() -> None:
    """Their other tests are skipped without them."""
    assert build_library().is_file()


@pytest.mark.slow
@pytest.mark.skipif(COMPILER is None or platform.machine() != "x86_64", reason="needs g++ on an x86-64 machine")
@pytest.mark.parametrize("level", X86_LEVELS)
def test_the_arithmetic_compiles_for_each_level(level: str) -> None:
    headers = ("experts.h", "attention.h", "recurrent.h", "grid_blocks.cpp", "affine_blocks.cpp")
    source = "".join(f'#include "{ARITHMETIC / header}"\n' for header in headers)
    command = [str(COMPILER), "-std=c++20", *compiler_options(level), "-fsyntax-only", "-x", "c++", "-"]
    done = subprocess.run(command, input=source, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[:2000]


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the compilers are those of an x86-64 machine")
@pytest.mark.parametrize("level", EMULATED)
def test_the_arithmetic_is_right_on_the_oldest_processor_of_each_level(level: str, tmp_path: Path) -> None:
    compiler, emulator, processor = EMULATED[level]
    if missing := [tool for tool in (compiler, emulator) if shutil.which(tool) is None]:
        pytest.skip(f"needs {' and '.join(missing)}")
    command = [emulator, "-cpu", processor, compile_arithmetic(compiler, level, tmp_path), write_blocks(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout[:2000]) == (0, "")


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.skipif(COMPILER is None or platform.machine() != "x86_64", reason="needs g++ on an x86-64 machine")
@pytest.mark.parametrize("level", NEWEST)
def test_the_arithmetic_is_right_with_avx512_and_vnni(level: str, tmp_path: Path) -> None:
    program, blocks = compile_arithmetic(str(COMPILER), level, tmp_path), write_blocks(tmp_path)
    if level in {target.level for target in targets()}:  # the emulator takes minutes
        done = subprocess.run([program, blocks], capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout[:2000]) == (0, "")
        return
    packages = tmp_path / "packages"
    try:
        unpack_packages(packages)
    except NoEmulator as missing:
        pytest.skip(str(missing))
    printed = run_on_emulated_pc(packages, tmp_path, {level: program}, blocks)
    assert printed == [f"{level} ended with 0"]


def compile_arithmetic(compiler: str, level: str, directory: Path) -> Path:
    """A static program that tests the arithmetic of the kernels for this level."""
    assemblies, program = list[Path](), directory / level
    for source in (Path(__file__).with_name("arithmetic.cpp"), *ARITHMETIC.glob("*.cpp")):
        assemblies.append(assembly := directory / f"{source.stem}.s")
        options = *FLAGS, "-w", "-S", *compiler_options(level), f"-I{ARITHMETIC}"
        subprocess.run([compiler, *options, source, "-o", assembly], check=True)
        # Bochs knows VNNI with 256 bits only as a part of AVX-512, which encodes the same instruction differently.
        assembly.write_text(assembly.read_text().replace("{vex}", "{evex}"))
    subprocess.run([compiler, "-static", "-pthread", *assemblies, "-o", program], check=True)
    return program


def write_blocks(directory: Path) -> Path:
    """Random blocks of each type, and the weights that they stand for, as `arithmetic.cpp` reads them."""
    path = directory / "blocks"
    with path.open("wb") as file:
        for number in TYPES:
            _, weights, size = GGML_TYPES[number]
            columns, grid = 608 if weights == 32 else 768, grid_of(number)  # more than one pass
            blocks = np.random.default_rng(number).integers(0, 256, (4000 * 256 // weights, size), np.uint8)
            with np.errstate(all="ignore"):
                largest = abs(gguf.dequantize(blocks, gguf.GGMLQuantizationType(number))).max(axis=1)
            stored = blocks[(largest > 0.01) & (largest < 10)][: 39 * columns // weights].reshape(39, -1)
            file.write(struct.pack("<5i", number, 39, columns, stored.shape[1], len(grid)) + grid + stored.tobytes())
            file.write(gguf.dequantize(stored, gguf.GGMLQuantizationType(number)).astype("<f4").tobytes())
    return path
