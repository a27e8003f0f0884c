"""`meshinfer engine install` takes the best build that works. The index is a local server; machines and pip are faked."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from meshinfer.base.errors import MissingExtra
from meshinfer.cli.app import app
from meshinfer.cli.engine import extras as offer
from meshinfer.cli.engine import install, wheels
from meshinfer.cli.engine.install import compile_progress
from meshinfer.cli.installed_wheels import needed, pack
from meshinfer.cli.output.terminal import err
from meshinfer.machine.verdicts import TriedDevice, Verdicts
from meshinfer.models.formats.extras import LLAMA_PACKAGE, LLAMA_VERSION
from meshinfer.system.hardware.cpu import cpu_flags
from meshinfer.system.hardware.nvidia import Gpu
from meshinfer.system.host import AMD, INTEL, NVIDIA
from meshinfer.system.native import llama_binding, llama_builds
from meshinfer.system.native.llama_builds import BuildHost, LlamaBackend, builds_for
from tests.outside_tools import required_program
from tests.tools.gpus import fake_nvidia_smi, gpu_line

pytestmark = pytest.mark.ci

WHEEL = f"llama_cpp_python-{LLAMA_VERSION}-py3-none-any.whl"
JOB = """
import json, sys, llama_cpp
if sys.argv[1] == "trial":
    sys.exit(getattr(llama_cpp, "at_first_kernel", 0))
backend = getattr(llama_cpp, "backend", "CUDA")
gpu = {"device_id": "GPU0", "name": "Radeon 780M", "backend": backend, "total_bytes": 1, "free_bytes": 1}
print(json.dumps([gpu | {"engine": "llama"}] * llama_cpp.has_gpu))
"""
"""The jobs `devices` and `trial`, for the substitute of the binding."""


def nvidia_pc(driver: float, capability: float, *runtimes: int, system: str = "linux") -> BuildHost:
    gpu = Gpu(0, "GPU-0", "GeForce", driver=driver, capability=capability)
    return BuildHost(system, nvidia_gpus=(gpu,), cuda_runtimes=frozenset(runtimes), has_gpu=True, has_vulkan=True)


GAMING_PC = nvidia_pc(581.1, 8.9, 13)


@pytest.mark.parametrize(
    ("machine", "folders"),
    [
        (BuildHost("darwin", is_arm=True), ["metal"]),
        (BuildHost("linux"), ["cpu"]),
        (BuildHost("linux", has_vulkan=True), ["cpu"]),
        (BuildHost("linux", has_gpu=True, has_vulkan=True), ["vulkan", "cpu"]),
        (BuildHost("linux", has_gpu=True, has_vulkan=True, has_rocm=True), ["vulkan", "rocm72", "cpu"]),
        (BuildHost("win32", has_gpu=True, has_vulkan=True, has_rocm=True), ["vulkan", "hip-radeon", "cpu"]),
        (BuildHost("linux", runs_wheels=False), [""]),
        (GAMING_PC, ["cu130", "vulkan", "cpu"]),
        (nvidia_pc(581.1, 8.9, system="win32"), ["", "vulkan", "cpu"]),
        (nvidia_pc(581.1, 6.1, 12, 13), ["cu124", "vulkan", "cpu"]),
        (nvidia_pc(535.0, 8.6, 12), ["cu121", "vulkan", "cpu"]),
        (nvidia_pc(600.0, 12.0, 11), ["", "vulkan", "cpu"]),
    ],
)
def test_the_builds_of_a_machine(machine: BuildHost, folders: list[str]):
    assert [build.folder for build in builds_for(machine)] == folders


class Index:
    """A wheel index whose wheels have a substitute for the binding."""

    def __init__(self, root: Path, url: str) -> None:
        self.root, self.url = root, url

    def add(self, folder: str, library: str = "cpu", *, gpu: bool = True, first: str = "", features: str = "") -> Path:
        page = self.root / folder / LLAMA_PACKAGE / "index.html"
        page.parent.mkdir(parents=True)
        wheel = self.root / folder / WHEEL
        with zipfile.ZipFile(wheel, "w") as archive:
            archive.writestr(f"llama_cpp/lib/libggml-{library}.so", "")
            functions = f"llama_print_system_info = lambda: b'{features}'\nhas_gpu = {gpu}"
            archive.writestr("llama_cpp/__init__.py", f"{first}\nllama_backend_init = lambda: None\n{functions}")
        others = ["llama_cpp_python-9.0-py3-none-any.whl", WHEEL.replace("any", "linux_sparc"), "notes.txt"]
        links = [*others, f"{WHEEL}#sha256={hashlib.sha256(wheel.read_bytes()).hexdigest()}"]
        page.write_text("".join(f'<a href="../{link}">wheel</a><br>' for link in links))
        return wheel


class _Quiet(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None: ...  # noqa: A002


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Index]:
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(_Quiet, directory=str(tmp_path / "index"))) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("MESHINFER_ENGINE_INDEX", url)
        monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "cache"))
        monkeypatch.setenv("MESHINFER_LLAMA_KERNELS", "off")  # they would be compiled for this cache
        monkeypatch.setenv("MESHINFER_HOME", str(tmp_path / "home"))
        yield Index(tmp_path / "index", url)
        server.shutdown()


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[LlamaBackend]:
    """The backends of the wheels that pip was given, on a gaming PC without a compiler."""
    backends: list[LlamaBackend] = []

    def pip(*arguments: str) -> None:
        if arguments[-1].endswith(".whl"):
            backends.append(wheels.wheel_backend(Path(arguments[-1])))
            monkeypatch.setenv("PYTHONPATH", str(shutil.copy(arguments[-1], tmp_path / "installed.zip")))

    monkeypatch.setattr(install, "install_packages", pip)
    monkeypatch.setattr(wheels, "engine_command", lambda *arguments: [sys.executable, "-c", JOB, *arguments])
    monkeypatch.setattr(install, "installed_backend", lambda: backends[-1] if backends else None)
    monkeypatch.setattr(install, "_libraries", list)
    monkeypatch.setattr(install, "this_machine", lambda: GAMING_PC)
    monkeypatch.setattr(llama_builds, "_has_visual_studio", lambda: False)
    monkeypatch.setattr(llama_builds, "shutil", SimpleNamespace(which=lambda _: None))
    monkeypatch.delenv("CXX", raising=False)
    return backends


def run(*arguments: str):
    return CliRunner().invoke(app, ["engine", "install", *arguments])


def test_the_wheel_for_the_gpu_is_installed_once(index: Index, installed):
    index.add("cu130", "cuda"), index.add("cpu")
    for _ in range(2):
        assert run().stdout == "llama.cpp is installed, built for cuda.\n"
    assert installed == [LlamaBackend.CUDA]


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"first": "raise OSError('libcublas.so.13 is missing')"}, "does not load: OSError: libcublas.so.13"),
        ({"first": "import os; os._exit(132)"}, "does not load: it crashes"),
        ({"first": "at_first_kernel = 'ggml-cuda.cu:97: ROCm error'"}, "it fails on Radeon 780M: the engine aborted"),
        ({"gpu": False}, "it finds no GPU"),
        ({"features": "AVX2 = 1 | AVX512 = 1"}, "it needs a processor with AVX512"),
    ],
)
def test_a_wheel_that_fails_its_trial_gives_way_to_the_next(index: Index, installed, monkeypatch, fault, reason):
    monkeypatch.setattr(wheels, "cpu_flags", lambda: frozenset({"avx2"}))
    index.add("cu130", "cuda", **fault), index.add("vulkan", "vulkan")
    assert reason in run().stderr
    assert installed == [LlamaBackend.VULKAN]


def test_an_older_cuda_wheel_comes_before_vulkan(index: Index, installed, monkeypatch):
    monkeypatch.setattr(install, "this_machine", lambda: nvidia_pc(600.0, 8.9, 13))
    (
        index.add("cu132", "cuda", first="import os; os._exit(132)"),
        index.add("cu130", "cuda"),
        index.add("vulkan", "vulkan"),
    )
    run()
    assert installed == [LlamaBackend.CUDA]


@pytest.mark.parametrize("arguments", [(), ("--backend", "cpu")])
def test_vulkan_without_a_gpu_replaces_a_cpu_wheel_that_crashes(index: Index, installed, arguments):
    index.add("cpu", first="import os; os._exit(132)"), index.add("vulkan", "vulkan", gpu=False)
    assert run(*arguments).exit_code == 0
    assert installed == [LlamaBackend.VULKAN]


def test_a_build_that_has_failed_in_an_agent_gives_way_until_a_retry(index: Index, installed, tmp_path: Path):
    index.add("cu130", "cuda"), index.add("cpu")
    run()
    Verdicts(tmp_path / "home").record(TriedDevice("llama", "CUDA0", "GeForce", "CUDA"), "it aborted")
    assert "GeForce with CUDA: it aborted" in run().stderr
    assert installed == [LlamaBackend.CUDA], "the CPU's build would gain nothing"
    index.add("vulkan", "vulkan")
    run(), run()
    assert installed == [LlamaBackend.CUDA, LlamaBackend.VULKAN]
    CliRunner().invoke(app, ["engine", "retry"]), run()
    assert installed[2:] == [LlamaBackend.CUDA]


@pytest.mark.skipif(sys.platform != "linux", reason="it builds ELF libraries")
def test_cuda_libraries_among_the_packages_are_seen_and_preloaded(tmp_path: Path, monkeypatch):
    cublas, ggml = tmp_path / "nvidia/cu13/lib/libcublas.so.13", tmp_path / "llama_cpp/lib/libggml-cuda.so"
    for path, options in ((cublas, ["-Wl,-soname,libtestblas.so"]), (ggml, ["-Wl,--no-as-needed", cublas])):
        path.parent.mkdir(parents=True)
        subprocess.run([required_program("gcc"), "-shared", *options, "-o", path, "-xc", "-"], input=b"", check=True)
    (tmp_path / "llama_cpp/__init__.py").write_text(f"import ctypes; ctypes.CDLL({str(ggml)!r})")
    (tmp_path / "llama_cpp/llama_cpp.py").touch()
    fake_nvidia_smi(tmp_path, [gpu_line(0)])
    program = f"""
import sysconfig
from meshinfer.system.native import llama_binding, llama_builds
sysconfig.get_path, llama_builds.find_library = lambda _: {str(tmp_path)!r}, lambda _: None
llama_binding.import_binding()
print(llama_builds.builds_for(llama_builds.this_machine())[0].folder)
"""
    for name in ("PATH", "PYTHONPATH"):
        monkeypatch.setenv(name, str(tmp_path))
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "cu130\n"


def test_an_installed_build_that_no_longer_loads_is_replaced(index: Index, installed, tmp_path: Path, monkeypatch):
    installed.append(LlamaBackend.CUDA)
    (tmp_path / "llama_cpp.py").write_text("raise OSError('libcublas.so.13 is missing')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    index.add("vulkan", "vulkan")
    assert "The installed cuda build does not work" in run().stderr
    assert installed == [LlamaBackend.CUDA, LlamaBackend.VULKAN]


def test_an_installed_build_that_finds_no_gpu_is_replaced(index: Index, installed):
    index.add("cu130", "cuda", gpu=False), index.add("vulkan", "vulkan")
    run("--backend", "cuda")
    assert "The installed cuda build does not work: it finds no GPU" in run().stderr
    assert installed == [LlamaBackend.CUDA, LlamaBackend.VULKAN]


def test_a_build_that_finds_a_gpu_stays_although_its_libraries_were_not_seen(index: Index, installed):
    index.add("rocm72", "hip"), index.add("cpu")
    run("--backend", "rocm")
    assert run().stdout == "llama.cpp is installed, built for rocm.\n"
    assert installed == [LlamaBackend.ROCM]


def test_a_build_for_the_cpu_gives_way_to_metal(index: Index, installed, monkeypatch):
    monkeypatch.setattr(install, "this_machine", lambda: BuildHost("darwin", is_arm=True))
    index.add("cpu"), index.add("metal", "metal")
    run("--backend", "cpu"), run()
    assert installed == [LlamaBackend.CPU, LlamaBackend.METAL]


def test_a_build_of_an_earlier_cuda_is_not_taken_from_the_cache(index: Index, tmp_path: Path, monkeypatch):
    (nvcc := tmp_path / ("nvcc.exe" if sys.platform == "win32" else "nvcc")).touch(0o755)
    wheel = index.add("elsewhere", "cuda")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CXX", "g++")
    monkeypatch.setattr(
        wheels, "_compile", lambda _, scratch, log, __, **___: (shutil.copy(wheel, scratch), log.touch(), 0)[2]
    )
    assert wheels.build_wheel(LlamaBackend.CUDA) == wheels.compiled_wheel(LlamaBackend.CUDA)
    os.utime(nvcc, (1, 1))
    assert wheels.compiled_wheel(LlamaBackend.CUDA) is None


def test_a_damaged_download_is_not_installed_or_kept(index: Index, installed):
    wheel = index.add("cu130", "cuda")
    whole = wheel.read_bytes()
    wheel.write_bytes(whole.replace(b"True", b"None"))
    index.add("cpu")
    result = run()
    assert "has arrived with a wrong checksum" in result.stderr
    assert "The GPU is not used" in result.stderr
    wheel.write_bytes(whole)
    run()
    assert installed == [LlamaBackend.CPU, LlamaBackend.CUDA]


def test_without_a_wheel_and_a_compiler_the_error_names_both_remedies(index: Index, installed):
    result = run()
    assert (result.exit_code, installed) == (1, [])
    assert f"{index.url}/cpu/{LLAMA_PACKAGE}/ answers 404" in result.stderr
    assert "when the internet can be reached, or after installing a C++ compiler" in result.stderr


def test_a_chosen_backend_needs_no_gpu_and_a_failure_keeps_what_is_installed(index: Index, installed):
    index.add("vulkan", "vulkan", gpu=False)
    assert run("--backend", "Vulkan").exit_code == 0
    assert run("--backend", "rocm").exit_code == 1
    assert installed == [LlamaBackend.VULKAN]


def test_without_a_wheel_it_compiles_with_progress_and_only_once(index: Index, installed, tmp_path, monkeypatch):
    wheel, calls = index.add("elsewhere"), tmp_path / "calls"
    program = f"""
import os, shutil, sys, time
print(os.environ["SKBUILD_CMAKE_ARGS"], file=open({str(calls)!r}, "a"))
print("  [43/86] g++", flush=True)
time.sleep(0.5)
shutil.copy({str(wheel)!r}, next(each for each in sys.argv if "--wheel-dir" in each).partition("=")[2])
"""
    monkeypatch.setattr(wheels, "pip_command", lambda: [sys.executable, "-c", program])
    monkeypatch.setenv("CXX", "g++")
    monkeypatch.setenv("CMAKE_ARGS", "-DGGML_BLAS=ON")
    assert "compiling llama.cpp for cpu: 50 %" in run().stderr
    assert "compiling" not in run("--compile", "--backend", "cpu").stderr
    assert installed == [LlamaBackend.CPU, LlamaBackend.CPU]
    (arguments,) = calls.read_text().splitlines()
    assert arguments.endswith(";-DGGML_BLAS=ON")


@pytest.fixture
def vnni_target(index: Index, installed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of the VNNI library. The processor and the compiler are faked."""

    def compile_it(_backend, scratch: Path, log: Path, _report, *, is_vnni: bool) -> int:
        assert is_vnni
        with zipfile.ZipFile(scratch / WHEEL, "w") as archive:
            archive.writestr("libggml-cpu.so", "with VNNI")
        log.touch()
        return 0

    (portable := tmp_path / "libggml-cpu.so").write_text("portable")
    flags = frozenset({"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl", "avx512_vnni"})
    for module in (llama_binding, wheels):
        monkeypatch.setattr(module, "cpu_flags", lambda: flags)
    monkeypatch.setattr(install, "this_machine", lambda: BuildHost("linux"))
    monkeypatch.setattr(install, "_libraries", lambda: [portable, tmp_path / "libmtmd.so"])
    monkeypatch.setattr(install, "free_libraries", lambda _: None)
    monkeypatch.setattr(wheels, "_compile", compile_it)
    target = llama_binding.vnni_library(tmp_path)
    assert target
    return target


def test_a_wheel_gets_a_library_with_vnni_once_there_is_a_compiler(index: Index, vnni_target: Path, monkeypatch):
    index.add("cpu")
    result = run()
    assert (result.exit_code, vnni_target.exists()) == (0, False)
    assert "again with a C++ compiler" in result.stderr
    monkeypatch.setenv("CXX", "g++")
    assert "compiling llama.cpp for AVX-512" in run().stderr
    assert vnni_target.read_text() == "with VNNI"
    assert "AVX-512" not in run().stderr


def test_prebuilt_compiles_nothing(index: Index, vnni_target: Path, installed, monkeypatch):
    monkeypatch.setenv("CXX", "g++")
    assert "no prebuilt llama.cpp" in run("--prebuilt").stderr.casefold()
    index.add("cpu")
    assert (run("--prebuilt").exit_code, installed, vnni_target.exists()) == (0, [LlamaBackend.CPU], False)


@pytest.mark.parametrize(
    ("vendor", "has_vulkan", "first", "before", "said"),
    [
        (AMD, True, "", [], "built for vulkan"),
        (INTEL, True, "", [], "built for vulkan"),
        (AMD, True, "at_first_kernel = 132", [], "GPU is not used"),
        (AMD, False, "", [], "GPU is not used"),
        (AMD, True, "", [LlamaBackend.ROCM], ""),
        (NVIDIA, True, "", [], "built for vulkan"),
        ("a server's display", True, "", [], ""),
    ],
)
def test_the_installer_adds_only_a_working_wheel_for_a_gpu(
    index: Index, installed, tmp_path, monkeypatch, capsys, vendor, has_vulkan, first, before, said
):
    index.add("vulkan", "vulkan", first=first), index.add("cpu")
    installed += before
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(install, "display_vendors", lambda: {vendor})
    monkeypatch.setattr(install, "this_machine", lambda: BuildHost("linux", has_gpu=True, has_vulkan=has_vulkan))
    install.provide_for_gpu(tmp_path, index.url)
    printed = capsys.readouterr().err
    assert said in printed if said else not printed
    assert "compiling" not in printed
    assert installed == ([LlamaBackend.VULKAN] if "vulkan" in said else before)


def test_a_library_with_vnni_that_fails_its_trial_is_not_kept(index: Index, vnni_target: Path, monkeypatch):
    monkeypatch.setenv("CXX", "g++")
    index.add("cpu", first="at_first_kernel = 132")
    result = run()
    assert (result.exit_code, vnni_target.exists()) == (0, False)
    assert "does not use this processor's AVX-512" in result.stderr


def test_a_build_with_vnni_needs_no_second_library(index: Index, vnni_target: Path, monkeypatch):
    monkeypatch.setenv("CXX", "g++")
    index.add("cpu", features="AVX512_VNNI = 1")
    assert (run().exit_code, vnni_target.exists()) == (0, False)


def test_a_library_with_vnni_serves_only_its_build_and_processor(vnni_target: Path, tmp_path: Path, monkeypatch):
    (tmp_path / "libggml-cpu.so").write_text("another build")
    assert llama_binding.vnni_library(tmp_path) != vnni_target
    monkeypatch.setattr(llama_binding, "cpu_flags", lambda: frozenset({"avx2", "avx512f"}))
    assert llama_binding.vnni_library(tmp_path) is None


@pytest.mark.skipif(sys.platform != "linux", reason="the VNNI library is built only on Linux")
def test_the_installed_engine_uses_vnni_where_the_processor_has_it():
    program = "from meshinfer.engine.llama.library import lc; print(lc.llama_print_system_info())"
    features = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert ("AVX512_VNNI = 1" in features) == ("avx512_vnni" in cpu_flags())


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [(["mlx"], "no engine 'mlx' to install"), (["--index", "whl"], "is no URL"), (["--wheel", __file__], "a wheel of")],
)
def test_bad_arguments(index: Index, installed, arguments: list[str], reason: str):
    result = run(*arguments)
    assert (result.exit_code, installed) == (1, [])
    assert reason in result.stderr


def test_a_command_in_a_terminal_offers_the_engine_and_goes_on(index: Index, installed, tmp_path, monkeypatch):
    def action() -> str:
        if not installed:
            raise MissingExtra("a/b needs llama.cpp", do="run `meshinfer engine install`")
        return "answer"

    index.add("cu130", "cuda")
    monkeypatch.setattr(offer, "installed_extras", tuple)
    monkeypatch.setattr(offer, "is_terminal", lambda _: True)
    monkeypatch.setattr(offer, "err", SimpleNamespace(is_terminal=True, print=err.print))
    monkeypatch.setattr(offer.typer, "confirm", lambda *_, **__: True)
    assert offer.offering_extra(action, tmp_path, "") == "answer"


def test_the_engine_is_listed_and_shared():
    listed = json.loads(CliRunner().invoke(app, ["engine", "list", "--json"]).stdout)
    assert [(each["name"], each["installed"]) for each in listed] == [("mlx", True), ("llama", True)]
    assert {"llama_cpp_python", "diskcache"} <= {each.name.replace("-", "_") for each in needed()}


@pytest.mark.slow
def test_the_real_wheel_comes_from_an_index_and_passes_its_trial(index: Index, tmp_path: Path):
    folder = index.root / "cpu" / LLAMA_PACKAGE
    folder.mkdir(parents=True)
    pack(metadata.distribution(LLAMA_PACKAGE), folder)  # the server lists the folder
    wheel = wheels.fetch_wheel(index.url, "cpu")
    wheels.try_wheel(wheel, needs_gpu=False)
    target = ["--no-deps", "--no-index", "--target", str(tmp_path / "site")]
    subprocess.run([sys.executable, "-m", "pip", "install", *target, str(wheel)], check=True)
    assert list((tmp_path / "site" / "llama_cpp" / "lib").glob("*llama*"))


@pytest.mark.parametrize(("names", "installs"), [(["libllama.so"], 2), (["libllama.so", "libmtmd.so"], 1)])
def test_a_build_without_mtmd_is_replaced(index: Index, installed, monkeypatch, names: list[str], installs: int):
    index.add("cu130", "cuda")
    run()
    monkeypatch.setattr(install, "_libraries", lambda: [Path(name) for name in names])
    monkeypatch.setattr(install, "free_libraries", list)
    assert run().exit_code == 0
    assert installed == [LlamaBackend.CUDA] * installs


def test_a_compile_shows_the_time_left_once_it_can_be_estimated():
    assert compile_progress(0.2, 10) == "20 % after 10 s"
    assert compile_progress(0.0, 120) == "0 % after 2 min"
    assert compile_progress(0.2, 120) == "20 % after 2 min, about 8 min left"
