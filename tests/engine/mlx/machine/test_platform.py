"""What a process does before MLX: CPU kernels that are built once, and what happens where they cannot be.

A compiler of these tests is a shell script. Where it should succeed it copies the library that this machine already
has.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from meshinfer.engine.kernels.build import X86_LEVELS
from meshinfer.engine.mlx.cpu import build
from meshinfer.engine.mlx.cpu.build import (
    MLX_DIRECTORY,
    UNITS,
    CannotBuild,
    Target,
    build_library,
    built_library,
    copy_for_wheel,
    levels_for,
    processor_flags,
    targets,
)
from meshinfer.engine.mlx.machine.platform import prepare_process

resource = pytest.importorskip("resource", reason="the CPU kernels and limits of open files do not exist on Windows")

linux = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="CPU kernels are for Linux")
REAL_LIBRARY = built_library()
has_library = pytest.mark.skipif(REAL_LIBRARY is None, reason="the CPU kernels are not built on this machine")

PREPARE = """
import json, os, resource, sys
from meshinfer.engine.mlx.machine.platform import prepare_process
assert "mlx.core" not in sys.modules and "mlx_lm" not in sys.modules, "too late"
platform = prepare_process(build=BUILD, only_models=True)
import mlx.core as mx
import mlx_lm.models.llama
assert not {"transformers", "huggingface_hub"} & set(sys.modules), "they are not needed, and take 34 MiB"
report = {"float32": platform.computes_float32, "accelerator": platform.accelerator, "told": platform.kernels.told,
          "library": str(platform.kernels.path or ""), "slow": platform.kernels.slow_because,
          "device": platform.device_memory_bytes, "files": resource.getrlimit(resource.RLIMIT_NOFILE),
          "is_cpu": mx.default_device().type == mx.DeviceType.cpu, "product": (mx.ones((3, 5)) @ mx.ones((5, 2))).tolist()}
print(json.dumps(report), flush=True)
os._exit(0)
"""


def in_process(*, build: bool = False, **environment: str) -> dict[str, Any]:
    """What a fresh process finds, since MLX can be loaded once in each."""
    command = [sys.executable, "-c", PREPARE.replace("BUILD", str(build))]
    done = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout.splitlines()[-1])
    assert report["product"] == [[5.0, 5.0]] * 3, "MLX computes in any case"
    return report


@pytest.fixture
def kernels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty cache; libraries go to this directory."""
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache" / "kernels"


@pytest.fixture
def compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory that is the whole PATH. It has no compiler yet."""
    directory = tmp_path / "bin"
    directory.mkdir()
    monkeypatch.setenv("PATH", str(directory))
    return directory


def write_compiler(directory: Path, body: str) -> Path:
    """A `g++` that runs `body`, where $to is the output; returns the file with a line for each call."""
    calls = directory / "calls"
    lines = ["#!/bin/sh", f"PATH={os.defpath}", f"echo \"$*\" >>'{calls}'", 'while [ "$1" != -o ]; do shift; done']
    (directory / "g++").write_text("\n".join([*lines, "to=$2", body, ""]))
    (directory / "g++").chmod(0o755)
    return calls


def libraries(directory: Path) -> list[Path]:
    """All that a build has left behind."""
    return [path for path in directory.iterdir() if path.name not in ("lock", "progress")]


# --- building -------------------------------------------------------------------------------------


@pytest.mark.ci
@linux
@has_library
def test_processes_that_start_together_build_once(kernels: Path, compiler: Path) -> None:
    calls = write_compiler(compiler, f"cp '{REAL_LIBRARY}' \"$to\"")
    assert built_library() is None
    with ThreadPoolExecutor(3) as pool:
        built = {task.result() for task in [pool.submit(build_library) for _ in range(3)]}
    assert built == {build_library()} == {built_library()} == set(libraries(kernels))
    assert len(calls.read_text().splitlines()) == len(UNITS) + 1, "each file is compiled once, then all are linked"


@pytest.mark.ci
@linux
@has_library
def test_another_environment_compiles_nothing(
    kernels: Path, compiler: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, best = write_compiler(compiler, f"cp '{REAL_LIBRARY}' \"$to\""), targets()[0]
    build_library()
    calls.unlink()
    other = Target(best.level, tmp_path / "mlx")
    monkeypatch.setattr(build, "targets", lambda: [other])
    assert build_library() == other.path != best.path
    assert not calls.exists()


@pytest.mark.ci
@linux
@has_library
def test_a_library_that_crashes_gives_way_to_the_next_level(kernels: Path, compiler: Path, tmp_path: Path) -> None:
    best, *others = targets()
    real_compiler = shutil.which("g++", path=os.defpath)
    if not others or not real_compiler:
        pytest.skip("needs a processor with two levels and a real compiler")
    source, crashing = tmp_path / "crash.c", tmp_path / "crash.so"
    source.write_text("void meshinfer_use_threads(int count) { __builtin_trap(); }\n")
    command = [real_compiler, "-x", "c", "-shared", "-fPIC", "-o", str(crashing), str(source)]
    subprocess.run(command, env={"PATH": os.defpath}, check=True)
    write_compiler(
        compiler, f"case $to in *{best.level}*) cp '{crashing}' \"$to\";; *) cp '{REAL_LIBRARY}' \"$to\";; esac"
    )
    told: list[str] = []
    assert build_library(told.append) == others[0].path
    assert [line.split()[4].strip(",") for line in told if "once" in line] == [best.level, others[0].level]
    assert libraries(kernels) == [others[0].path] == [built_library()]


@linux
@has_library
def test_a_compiled_library_of_a_wheel_needs_no_compiler(
    kernels: Path, compiler: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "HERE", tmp_path)  # where the installed package has its files
    assert REAL_LIBRARY is not None
    with monkeypatch.context() as machine_that_built_it:
        machine_that_built_it.setenv("MESHINFER_CACHE", str(REAL_LIBRARY.parents[1]))
        copy_for_wheel(tmp_path)
    (compiled,) = tmp_path.glob("*.so")
    assert MLX_DIRECTORY in compiled.read_bytes(), "it can go to a machine where MLX lies elsewhere"
    assert build_library() == built_library()
    assert built_library() in libraries(kernels)


@pytest.mark.ci
@linux
def test_libraries_that_cannot_be_loaded_are_told_and_leave_nothing(kernels: Path, compiler: Path) -> None:
    write_compiler(compiler, 'echo broken >"$to"')
    with pytest.raises(CannotBuild, match=r"do not work on this processor: (?s:.*)(file too short|invalid ELF header)"):
        build_library()
    assert libraries(kernels) == []


@linux
def test_a_compiler_that_fails_is_told_and_leaves_nothing(kernels: Path, compiler: Path) -> None:
    write_compiler(compiler, "echo 'cannot find anything' >&2; exit 1")
    with pytest.raises(CannotBuild, match=r"g\+\+ failed: cannot find anything"):
        build_library()
    assert libraries(kernels) == []


@pytest.mark.ci
@linux
@has_library
def test_a_compiler_that_does_not_know_vnni_builds_the_next_level(
    kernels: Path, compiler: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    possible = [target for target in targets() if "vnni" not in target.level]
    monkeypatch.setattr(build, "targets", lambda: [Target("x86-64-v3-vnni", possible[0].mlx), *possible])
    write_compiler(compiler, f"case $to in *vnni*.so) exit 1;; *) cp '{REAL_LIBRARY}' \"$to\";; esac")
    assert build_library() == possible[0].path


@linux
def test_a_cache_that_cannot_be_written_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "file"))
    with pytest.raises(CannotBuild, match=r"cannot be built in .*file"):
        build_library()


def test_a_processor_gets_the_levels_whose_instructions_it_has() -> None:
    old, common, new = X86_LEVELS["x86-64-v2"], X86_LEVELS["x86-64-v3"], X86_LEVELS["x86-64-v4"]
    assert levels_for("x86_64", old | common | new | {"fpu"}) == ["x86-64-v4", "x86-64-v3", "x86-64-v2"]
    assert levels_for("x86_64", old | common | {"avx512f"}) == ["x86-64-v3", "x86-64-v2"]
    assert levels_for("x86_64", old | {"avx"}) == ["x86-64-v2"]
    assert levels_for("x86_64", {"fpu"}) == []
    assert levels_for("x86_64", old | common | new | {"avx512_vnni"})[:2] == ["x86-64-v4-vnni", "x86-64-v4"]
    assert levels_for("x86_64", old | common | {"avx_vnni"})[:2] == ["x86-64-v3-vnni", "x86-64-v3"]
    assert levels_for("x86_64", old | {"avx_vnni"}) == ["x86-64-v2"]
    assert levels_for("riscv64", old) == []


def test_an_arm_processor_gets_the_levels_that_all_its_cores_have() -> None:
    def levels(*cores: str) -> list[str]:
        cpuinfo = "".join(f"processor\t: {number}\nFeatures\t: {core}\n\n" for number, core in enumerate(cores))
        return levels_for("aarch64", processor_flags(cpuinfo))

    raspberry_pi_4 = "fp asimd evtstrm crc32 cpuid"
    raspberry_pi_5 = f"{raspberry_pi_4} aes pmull sha1 sha2 atomics fphp asimdhp asimdrdm lrcpc dcpop asimddp"
    assert levels(raspberry_pi_4) == levels() == ["armv8-a"]
    assert levels(raspberry_pi_5) == ["armv8.2-a-dotprod", "armv8-a"]
    assert levels(f"{raspberry_pi_5} i8mm bf16") == ["armv8.2-a-dotprod", "armv8-a"]
    assert levels(raspberry_pi_5, raspberry_pi_4) == ["armv8-a"]


def test_each_level_has_a_file_of_its_own(kernels: Path) -> None:
    """A cache that moves to an older laptop has nothing that this one would load."""
    assert len({Target(level, Path("mlx")).path for level in X86_LEVELS}) == len(X86_LEVELS)
    assert {Target(level, Path("mlx")).path.parent for level in X86_LEVELS} == {kernels}


# --- loading --------------------------------------------------------------------------------------


@linux
@has_library
def test_built_kernels_are_loaded_with_as_many_threads_as_asked_for() -> None:
    report = in_process(MESHINFER_THREADS="3")
    assert report["library"] == str(REAL_LIBRARY)
    assert report["told"].endswith(", 3 threads")
    assert not report["slow"]


@linux
def test_without_a_compiler_mlx_computes_and_says_what_is_missing(kernels: Path, compiler: Path) -> None:
    report = in_process(build=True)
    assert not report["library"]
    assert "install g++" in report["told"]
    assert "install g++" in report["slow"]


@linux
def test_kernels_that_are_not_built_yet_are_told(kernels: Path) -> None:
    assert "not built yet" in in_process()["slow"]


@linux
def test_kernels_can_be_left_out() -> None:
    report = in_process(build=True, MESHINFER_KERNELS="off")
    assert not report["library"]
    assert "MESHINFER_KERNELS says so" in report["told"]
    assert not report["slow"], "it is as wanted"


def test_the_process_is_described_and_keeps_its_limit_of_open_files() -> None:
    """mlx-lm's import would set the limit to (2048, 4096) for good."""
    report = in_process()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert report["files"][0] >= soft
    assert report["files"][1] == hard
    assert report["float32"] == report["is_cpu"]
    assert report["accelerator"]
    assert report["device"] >= 0


def test_no_test_module_imports_mlx_before_the_kernels() -> None:
    """Otherwise the tests of the kernels are skipped, and all others run without them."""
    assert "MLX was loaded before" not in prepare_process().kernels.told
