"""Without a CUDA wheel, an NVIDIA laptop gets the backend of llama.cpp's own release, and otherwise Vulkan."""

from __future__ import annotations

import hashlib
import io
import shutil
import tarfile
import zipfile
from dataclasses import replace
from pathlib import Path

import pytest

from meshinfer.cli.doctor import machine as doctor
from meshinfer.cli.engine import install, wheels
from meshinfer.extras.kits import making
from meshinfer.extras.kits.systems import WINDOWS
from meshinfer.machine.verdicts import TriedDevice, Verdicts
from meshinfer.models.formats.extras import LLAMA_VERSION
from meshinfer.system.native import llama_release
from meshinfer.system.native.llama_builds import BuildHost, LlamaBackend, build_of
from meshinfer.system.native.llama_release import TAG, ReleaseArchive
from scripts import check_llama
from tests.cli.test_engine_install import Index, index, installed, nvidia_pc, run

__all__ = ["index", "installed"]

pytestmark = pytest.mark.ci

UBUNTU_PC = replace(nvidia_pc(581.1, 8.9, 13), glibc=(2, 39))
LOAD_ADDED = wheels._LOAD_ADDED


@pytest.fixture(autouse=True)
def _visible_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


def test_the_release_is_that_of_the_pinned_version():
    assert llama_release.TAG_IS_IN == LLAMA_VERSION


@pytest.mark.parametrize(
    ("machine", "majors"),
    [
        (UBUNTU_PC, [13, 12]),
        (replace(UBUNTU_PC, glibc=(2, 36)), []),
        (replace(UBUNTU_PC, is_arm=True), []),
        (replace(UBUNTU_PC, nvidia_gpus=nvidia_pc(550.5, 8.6).nvidia_gpus), [12]),
        (replace(UBUNTU_PC, nvidia_gpus=nvidia_pc(535.1, 8.6).nvidia_gpus), []),  # it cannot unpack the kernels
        (nvidia_pc(581.1, 8.9, system="win32"), [12]),  # without MLX's runtime
        (nvidia_pc(581.1, 7.5, 13, system="win32"), [12]),  # this driver cannot compile CUDA 13.5's kernels
        (nvidia_pc(620.1, 7.5, 13, system="win32"), [13, 12]),
        (nvidia_pc(581.1, 6.1, 13, system="win32"), [12]),
        (nvidia_pc(536.2, 6.1, system="win32"), []),
    ],
)
def test_the_backends_of_a_machine(machine: BuildHost, majors: list[int]):
    assert [each.major for each in build_of(LlamaBackend.CUDA, machine).from_release] == majors


def write_archive(path: Path, files: dict[str, bytes]) -> ReleaseArchive:
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".zip":
        with zipfile.ZipFile(path, "w") as zipped:
            for name, content in files.items():
                zipped.writestr(name, content)
    else:
        with tarfile.open(path, "w:gz") as tarred:
            for name, content in files.items():
                (member := tarfile.TarInfo(f"llama-{TAG}/{name}")).size = len(content)
                tarred.addfile(member, io.BytesIO(content))
    return ReleaseArchive(path.name, path.stat().st_size, hashlib.sha256(path.read_bytes()).hexdigest())


@pytest.fixture
def archives(index: Index, installed, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a release whose archives have the real ones' layout, and are pinned in their place."""
    folder, backends = index.root / TAG, list[llama_release.ReleaseBackend]()
    for each in llama_release.BACKENDS:
        own, runtime = ("lib{}.so", "lib{}.so.12") if each.system == "linux" else ("{}.dll", "{}64_12.dll")
        files = {own.format(name): b"library" for name in ("ggml-cuda", "ggml-base", "llama")}
        libraries = {runtime.format(name): b"library" for name in ("cudart", "cublas", "cublasLt")}
        backends.append(
            replace(
                each,
                archive=write_archive(folder / each.archive.name, files),
                runtime=each.runtime and write_archive(folder / each.runtime.name, libraries),
            )
        )
    monkeypatch.setattr(llama_release, "BACKENDS", tuple(backends))
    monkeypatch.setattr(install, "this_machine", lambda: UBUNTU_PC)
    monkeypatch.setattr(wheels, "_LOAD_ADDED", "")  # these libraries are no real ones
    return folder


def libraries(tmp_path: Path) -> set[str]:
    with zipfile.ZipFile(tmp_path / "installed.zip") as wheel:
        return {Path(name).name for name in wheel.namelist() if "/lib/" in name}


def test_a_cuda_wheel_comes_before_the_release(index: Index, archives: Path, tmp_path: Path):
    index.add("cu130", "cuda"), index.add("cpu")
    run()
    assert libraries(tmp_path) == {"libggml-cuda.so"}


def test_the_release_comes_before_vulkan_and_stays(index: Index, archives: Path, installed, tmp_path: Path):
    index.add("vulkan", "vulkan"), index.add("cpu")
    install.provide_for_gpu(tmp_path, index.url)
    run()
    assert installed == [LlamaBackend.CUDA]
    assert libraries(tmp_path) == {"libggml-cpu.so", "libggml-cuda.added.so"}
    assert not list((tmp_path / "cache").rglob("trials/*"))


def test_windows_gets_cuda_12_with_its_runtime_in_a_wheel_that_runs(index: Index, archives, tmp_path, monkeypatch):
    monkeypatch.setattr(install, "this_machine", lambda: nvidia_pc(560.0, 8.6, system="win32"))
    index.add("cpu", first="import os; os._exit(132)"), index.add("vulkan", "vulkan")
    assert run("--prebuilt").stdout == "llama.cpp is installed, built for cuda.\n"
    runtime = {"cudart64_12.dll", "cublas64_12.dll", "cublasLt64_12.dll"}
    assert libraries(tmp_path) == {"libggml-vulkan.so", "ggml-cuda.added.dll", *runtime}


def test_a_working_vulkan_does_not_pass_the_trial_for_cuda(index: Index, archives: Path, installed):
    index.add("vulkan", "vulkan", first="backend = 'Vulkan'")  # also the base, as there is no wheel for the CPU
    assert "No CUDA 12 backend from llama.cpp's release: it finds no GPU" in run().stderr
    assert installed == [LlamaBackend.VULKAN]


def test_cuda_12_replaces_a_missing_cuda_13(index: Index, archives: Path, tmp_path: Path):
    index.add("cpu")
    next(archives.glob("*ubuntu-cuda-13*")).unlink()
    assert "No CUDA 13 backend from llama.cpp's release" in run().stderr
    assert {"libggml-cuda.added.so", "libcublas.so.12"} <= libraries(tmp_path)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("missing", "answers 404"),
        ("altered", "has arrived with a wrong checksum"),
        ("no base", "it needs a wheel for the CPU"),
        ("no GPU", "it finds no GPU"),
        ("unloadable", "its library does not load"),
    ],
)
def test_vulkan_replaces_a_release_that_fails(index: Index, archives, installed, tmp_path, monkeypatch, fault, reason):
    if fault == "missing":
        shutil.rmtree(archives)
    for path in archives.iterdir() if fault == "altered" else ():
        path.write_bytes(path.read_bytes()[::-1])
    if fault == "unloadable":
        monkeypatch.setattr(wheels, "_LOAD_ADDED", LOAD_ADDED)
    if fault != "no base":
        index.add("vulkan", "vulkan"), index.add("cpu", gpu=fault != "no GPU")
    assert reason in run().stderr
    assert installed == [LlamaBackend.VULKAN] * (fault != "no base")
    is_kept = any(each.stat().st_size for each in (tmp_path / "cache").rglob("*.tar.gz*"))
    assert is_kept == (fault in ("no GPU", "unloadable"))


def test_a_kit_brings_the_release(index: Index, archives: Path, installed, tmp_path: Path, monkeypatch):
    plan = making.KitPlan([WINDOWS], ["cuda"], {WINDOWS: []}, {WINDOWS: []})
    wheel = index.add("cpu")
    index.add("vulkan", "vulkan")
    making._add_llama(plan, index.url, [])
    assert ([each.role for each in plan.downloads[WINDOWS]], plan.lacks) == (["llama"] * 2 + ["cuda"] * 3, [])
    making._download_all(plan.downloads[WINDOWS], tmp_path / "software")
    shutil.rmtree(wheel.parents[1])

    monkeypatch.setattr(install, "this_machine", lambda: nvidia_pc(581.1, 8.9, 13, system="win32"))
    assert install.install_llama(index=str(tmp_path / "software/llama"), may_compile=False) is LlamaBackend.CUDA

    index.add("cpu"), index.add("vulkan", "vulkan")
    making._add_llama(plan, index.url, [])
    assert "CUDA build is missing" in plan.lacks[0][1]


def test_the_check_before_a_release_names_what_is_missing(index: Index, archives: Path):
    index.add("cpu"), index.add("vulkan", "vulkan")
    (gone := next(archives.glob("cudart*.zip"))).unlink()
    assert check_llama.failures(index.url) == ["metal wheel for macOS", gone.name]


def test_doctor_names_a_faster_build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(install, "this_machine", lambda: UBUNTU_PC)
    monkeypatch.setattr(doctor, "installed_extras", tuple)
    (finding,) = doctor.llama_devices(tmp_path)
    assert ("CUDA" in finding.text, finding.do) == (True, "run `meshinfer engine install`")
    assert install.faster_build(tmp_path, {"CPU", "Vulkan"})
    assert not install.faster_build(tmp_path, {"CPU", "CUDA"})
    Verdicts(tmp_path).record(TriedDevice("llama", "CUDA0", "GeForce", "CUDA"), "it aborted")
    assert not install.faster_build(tmp_path, {"CPU", "Vulkan"})
