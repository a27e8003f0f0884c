"""Downloads or compiles a wheel of llama-cpp-python, and tests it before it is installed.

Wheels stay in the cache directory, so another environment on this machine neither downloads nor compiles them again.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import sys
import zipfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urldefrag, urljoin

import filelock
import httpx
import msgspec
import psutil
from packaging.tags import Tag, sys_tags
from packaging.utils import InvalidWheelFilename, canonicalize_name, parse_wheel_filename

from meshinfer.base.errors import BadInput, MeshinferError, OutOfMemory
from meshinfer.base.ids import digest_hex
from meshinfer.base.units import GIB
from meshinfer.cli.engine.downloads import download_with_bar, index_errors
from meshinfer.machine.device_choice import DeviceRules, choose_devices
from meshinfer.machine.device_trials import HANGS, TRIAL_SECONDS
from meshinfer.models.engine_crashes import START_TRIES, has_crashed_at_start, job_error
from meshinfer.models.engine_jobs import engine_command
from meshinfer.models.formats.extras import LLAMA_PACKAGE, LLAMA_VERSION
from meshinfer.models.sources.http_download import open_client
from meshinfer.system.files import cache_directory, move, remove, temporary_directory, write_atomically
from meshinfer.system.hardware.cpu import cpu_flags, usable_cores
from meshinfer.system.installer import installer_environment, pip_command
from meshinfer.system.native.c_runtime import prepare_c_runtime, runtime_advice
from meshinfer.system.native.llama_binding import binding_variables
from meshinfer.system.native.llama_builds import (
    COMPILERS,
    LIBRARIES,
    WHEEL_FLAGS,
    LlamaBackend,
    backend_of,
    cmake_options,
    missing_tool,
)
from meshinfer.system.native.llama_release import ADDED_LIBRARY
from meshinfer.system.processes import last_line, run_tool, start_child, wait_watched, without_secrets
from meshinfer.topology.devices import CPU_DEVICE, EngineDevice
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.wire.found_devices import FoundDevice

INDEX = "https://abetlen.github.io/llama-cpp-python/whl"
SOURCE_SHA256 = "0570c9736b5e2a239b651da18687238eeba7fc2369dcdfd8cbb009dc1321e23f"
"""SHA-256 of the llama-cpp-python source package of `LLAMA_VERSION` on PyPI."""

OnProgress = Callable[[int, int], None]
"""A progress callback. It receives the completed and the total steps of a build."""

_INDEX_SECONDS = 10.0
_COMPILE_SECONDS = 6 * 3600.0
"""Time limit for compiling. The CPU backend takes 8 to 18 minutes on one core; CUDA can take hours on a laptop."""
_COMPILER_BYTES = 2 * GIB
_LOAD_SECONDS = 120.0
_HOOK = "set(LLAMA_BUILD_COMMON OFF)\n"
"""CMake code that skips llama.cpp's `common` library, which llama-cpp-python enables but never installs."""
_VNNI_LIBRARY = "libggml-cpu.so"
_VNNI_HOOK = f"""
set(GGML_NATIVE OFF CACHE BOOL "")
set(GGML_AVX512 ON CACHE BOOL "")
set(GGML_AVX512_VNNI ON CACHE BOOL "")
install(FILES $<TARGET_FILE:ggml-cpu> DESTINATION . RENAME {_VNNI_LIBRARY} COMPONENT vnni)
"""
_VNNI_VARIABLES = {"SKBUILD_CMAKE_TARGETS": "ggml-cpu", "SKBUILD_INSTALL_COMPONENTS": "vnni"}
"""Environment variables that restrict a build to ggml's CPU library."""
_STEP = re.compile(rb"^\s*\[(?:(\d+)/(\d+)|\s*(\d+)%)\]", re.MULTILINE)
"""Matches a progress line of Ninja (`[3/120]`) or Make (`[ 42%]`)."""
_TRIAL = """
from meshinfer.system.native.llama_binding import preload_cuda, preload_openmp
preload_openmp()
preload_cuda()
import llama_cpp as library
library.llama_backend_init()
print(library.llama_print_system_info().decode())
"""
_LOAD_ADDED = f"""
import ctypes, pathlib
for path in pathlib.Path(library.__file__).with_name("lib").glob("*{ADDED_LIBRARY}.*"):
    ctypes.CDLL(str(path), winmode=0)
"""
"""Shows why an added backend does not load. An engine would go on without it."""
_FLAGS = {"AVX": "avx", "AVX2": "avx2", "AVX512": "avx512f", "AVX_VNNI": "avx_vnni", "AVX512_VNNI": "avx512_vnni",
          "AVX512_BF16": "avx512_bf16", "AMX_INT8": "amx_int8", "DOTPROD": "asimddp", "MATMUL_INT8": "i8mm", "SVE": "sve"}  # fmt: skip
"""Maps ggml's names of instruction sets to Linux's CPU flags."""


def cache_folder(name: str) -> Path:
    """A folder in the cache directory for the pinned version's files."""
    directory = cache_directory() / f"{LLAMA_PACKAGE}-{LLAMA_VERSION}" / name
    directory.mkdir(parents=True, exist_ok=True)
    return directory


def _pinned_tags(name: str) -> frozenset[Tag]:
    """The compatibility tags in a wheel's file name. Empty unless it is the pinned version of llama.cpp's package."""
    try:
        package, version, _, tags = parse_wheel_filename(name)
    except InvalidWheelFilename:
        return frozenset()
    return tags if (package, version.public) == (canonicalize_name(LLAMA_PACKAGE), LLAMA_VERSION) else frozenset()


def _fits(name: str) -> bool:
    """Whether this file is a wheel of the pinned version for this Python."""
    return not _pinned_tags(name).isdisjoint(sys_tags())


def _cached(directory: Path) -> Path | None:
    return next((path for path in sorted(directory.glob("*.whl")) if _fits(path.name)), None)


# --- the index ------------------------------------------------------------------------------------


class _Links(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.found += [value for name, value in attrs if (tag, name) == ("a", "href") and value]


def fetch_wheel(index: str, folder: str) -> Path:
    """Download this Python's wheel from a folder of a simple index (PEP 503). `index` may also be a kit's directory.

    Raises:
        PeerLost: the index cannot be reached. MeshinferError: it has no such wheel, or the download is damaged.
    """
    if "://" not in index:
        if wheel := _cached(Path(index, folder)):
            return wheel
        raise MeshinferError("the kit has none")
    directory = cache_folder(f"{folder}-{_short_digest(index)}")
    with filelock.FileLock(directory / "lock"):
        if wheel := _cached(directory):
            return wheel
        with open_client() as client, index_errors(index):
            urls = wheel_urls(client, index, folder)
        if not (name := next(filter(_fits, urls), None)):
            raise MeshinferError(f"the index has no wheel of version {LLAMA_VERSION} for this system")
        url, fragment = urldefrag(urls[name])
        return download_with_bar(url, directory / name, re.findall(r"^sha256=(\w+)", fragment))


def wheel_urls(client: httpx.Client, index: str, folder: str) -> dict[str, str]:
    """The addresses of the pinned version's wheels in a folder of the index, by file name."""
    page = client.get(f"{index.rstrip('/')}/{folder}/{LLAMA_PACKAGE}/", timeout=_INDEX_SECONDS).raise_for_status()
    links = _Links()
    links.feed(page.text)
    return {name: urljoin(str(page.url), link) for link in links.found if _pinned_tags(name := _name(link))}


def _name(link: str) -> str:
    return Path(unquote(link.partition("#")[0].partition("?")[0])).name


# --- the compiler ---------------------------------------------------------------------------------


def cmake_arguments(backend: LlamaBackend) -> list[str]:
    """The CMake options for building `backend`. Options from CMAKE_ARGS come last, so they take precedence."""
    arguments = ["-DLLAVA_BUILD=ON"]  # builds mtmd, the image encoder library
    if backend in LIBRARIES:
        arguments.append(f"-DGGML_{LIBRARIES[backend].upper()}=ON")
    # CUDA builds keep GGML_NATIVE on, because nvcc would otherwise compile for every GPU architecture.
    if cpu_flags() >= WHEEL_FLAGS and backend is not LlamaBackend.CUDA:
        # Make a portable build, like the prebuilt wheels, so that `meshinfer share` can pass it to other laptops.
        arguments.append("-DGGML_NATIVE=OFF")
    return [*arguments, *cmake_options()]


def compiled_wheel(backend: LlamaBackend) -> Path | None:
    """The cached wheel from an earlier `build_wheel` call for this backend, or None."""
    return _cached(_build_directory(backend))


def _build_directory(backend: LlamaBackend) -> Path:
    arguments = cmake_arguments(backend)
    processor = [] if "-DGGML_NATIVE=OFF" in arguments else sorted(cpu_flags())
    facts: tuple[object, ...] = arguments, platform.libc_ver(), processor
    if backend in (LlamaBackend.CUDA, LlamaBackend.ROCM) and (compiler := shutil.which(COMPILERS[backend])):
        # Key the cache on the compiler's mtime, so that a toolkit update forces a rebuild. A build needs the runtime
        # libraries of the toolkit that compiled it.
        facts += (Path(compiler).stat().st_mtime,)
    return cache_folder(f"{backend}-compiled-{_short_digest(repr(facts))}")


def build_wheel(backend: LlamaBackend, report: OnProgress = lambda _done, _total: None) -> Path:
    """Compile the source package from the user's package index.

    Raises:
        MeshinferError: a tool is missing, or the build fails.
    """
    return _build(backend, _build_directory(backend), report)


def _build(backend: LlamaBackend, directory: Path, report: OnProgress, *, is_vnni: bool = False) -> Path:
    log = directory / "build.log"
    with filelock.FileLock(directory / "lock"), temporary_directory(parent=directory) as scratch:
        if wheel := _cached(directory):
            return wheel
        if tool := missing_tool(backend):
            raise MeshinferError(f"compiling needs {tool}")
        code = _compile(backend, scratch, log, report, is_vnni=is_vnni)
        if code != 0 or not (wheel := _cached(scratch)):
            raise MeshinferError(f"compiling failed: {_first_error(log)} (all output is in {log})")
        log.unlink()
        move(wheel, directory / wheel.name)
        return directory / wheel.name


def _compile(backend: LlamaBackend, scratch: Path, log: Path, report: OnProgress, *, is_vnni: bool) -> int:
    hook, requirement = scratch / "hook.cmake", scratch / "requirement.txt"
    hook.write_text(_HOOK + _VNNI_HOOK * is_vnni, encoding="utf-8")
    requirement.write_text(f"{LLAMA_PACKAGE}=={LLAMA_VERSION} --hash=sha256:{SOURCE_SHA256}\n", encoding="utf-8")
    jobs = max(1, min(usable_cores(), psutil.virtual_memory().available // _COMPILER_BYTES))
    # Separate the arguments with semicolons, because the path may contain spaces.
    arguments = ";".join([f"-DCMAKE_PROJECT_llama_cpp_INCLUDE={hook.as_posix()}", *cmake_arguments(backend)])
    environment = {"CMAKE_BUILD_PARALLEL_LEVEL": str(jobs)} | installer_environment()
    environment |= {"CMAKE_ARGS": "", "SKBUILD_CMAKE_ARGS": arguments} | (_VNNI_VARIABLES if is_vnni else {})
    # Disable pip's wheel cache, because it ignores the CMake options.
    options = ["--verbose", "--no-deps", "--no-cache-dir", f"--no-binary={LLAMA_PACKAGE}", f"--wheel-dir={scratch}"]
    command = [*pip_command(), "wheel", *options, "--requirement", str(requirement)]
    with log.open("wb") as output, log.open("rb") as written:
        steps: list[tuple[bytes, bytes, bytes]] = []

        def on_poll() -> None:
            steps.extend(_STEP.findall(written.read()))
            if steps:  # report even without a new step, because a single file can take minutes
                done, total, percent = steps[-1]
                report(int(done or percent), int(total or 100))

        # Stay in the terminal's process group, so that Ctrl-C also stops the compilers.
        process, _ = start_child(command, stdout=output, stderr=output, env=environment, start_new_session=False)
        return wait_watched(process, _COMPILE_SECONDS, "compiling llama.cpp", on_poll, do=f"look at {log}")


def add_vnni_library(target: Path, report: OnProgress) -> None:
    """Compile ggml's CPU library with AVX-512 VNNI, and keep it at `target` if it passes a trial run.

    Raises:
        MeshinferError: a tool is missing, the build fails, or the library fails its trial.
    """
    directory = cache_folder(f"vnni-compiled-{_short_digest(repr(platform.libc_ver()))}")
    with zipfile.ZipFile(_build(LlamaBackend.CPU, directory, report, is_vnni=True)) as archive:
        write_atomically(target, archive.read(_VNNI_LIBRARY))
    try:
        _job(_environment(), "trial", CPU_DEVICE)
    except BaseException:  # clean up after Ctrl-C too
        remove(target)
        raise


def _first_error(log: Path) -> str:
    lines = [line.strip() for line in log.read_text(encoding="utf-8", errors="replace").splitlines() if line.strip()]
    for index, line in enumerate(lines):
        if re.search(r"CMake Error|\berror:|^ERROR:", line):
            return " ".join(lines[index : index + (2 if line.endswith(":") else 1)])[:300]
    return lines[-1][:300] if lines else "no message"


def _short_digest(text: str) -> str:
    return digest_hex(text.encode(), length_bytes=4)


# --- the trial ------------------------------------------------------------------------------------


def wheel_backend(wheel: Path) -> LlamaBackend:
    """The backend that a llama-cpp-python wheel was built for.

    Raises:
        BadInput: the file is not a wheel of the pinned version for this Python.
    """
    if not (_fits(wheel.name) and zipfile.is_zipfile(wheel)):
        raise BadInput(
            f"{wheel} cannot be installed", expected=f"a wheel of {LLAMA_PACKAGE} {LLAMA_VERSION} for this system"
        )
    with zipfile.ZipFile(wheel) as archive:
        return backend_of([name for name in archive.namelist() if name.startswith("llama_cpp/lib/")])


def try_wheel(wheel: Path, *, needs_gpu: bool, backend: str = "") -> None:
    """Test a wheel without installing it, by running tiny models in subprocesses.

    With a `backend`, such as `CUDA`, the GPUs of the wheel's other backends do not count.

    Raises:
        MeshinferError: it does not load, needs another processor, or has no working GPU although `needs_gpu` is set.
    """
    with temporary_directory(parent=cache_folder("trials")) as scratch:
        try:
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(scratch, [name for name in archive.namelist() if not name.startswith("lib/")])
        except zipfile.BadZipFile as error:
            raise MeshinferError(f"{wheel} is damaged: {error}") from error
        try_library(str(scratch), needs_gpu=needs_gpu, backend=backend)


def try_library(directory: str = "", *, needs_gpu: bool, backend: str = "") -> None:
    """Test the llama-cpp-python package in `directory`, or the installed package. Raises as `try_wheel` does."""
    environment, features, flags = _environment(directory), build_features(directory, with_gpu=needs_gpu), cpu_flags()
    if flags and (lacking := [name for name, flag in _FLAGS.items() if name in features and flag not in flags]):
        raise MeshinferError(f"it needs a processor with {', '.join(lacking)}")
    found = msgspec.json.decode(
        _job(environment, "devices", *([] if needs_gpu else ["--only-cpu"])), type=tuple[FoundDevice, ...]
    )
    if needs_gpu:
        gpus = (each for each in choose_devices(found, DeviceRules()) if not each.is_cpu)
        _try_gpus([each for each in gpus if backend in ("", each.backend)], environment)


def _environment(directory: str = "") -> dict[str, str]:
    paths = os.pathsep.join(filter(None, (directory, os.environ.get("PYTHONPATH"))))
    changes = binding_variables() | {"PYTHONPATH": paths}
    return {name: value for name, value in (without_secrets() | changes).items() if value or name not in changes}


def build_features(directory: str = "", *, with_gpu: bool = False) -> set[str]:
    """The ggml features, such as AVX2, of the llama.cpp build in `directory` (default: the installed build).

    Raises:
        MeshinferError: it does not load.
    """
    prepare_c_runtime()  # disables crash dialogs, a setting that the subprocess inherits
    try:
        done = run_tool(
            [sys.executable, "-P", "-c", _TRIAL + _LOAD_ADDED * with_gpu], _LOAD_SECONDS, env=_environment(directory)
        )
    except TimeoutError as error:
        raise MeshinferError("its library hangs when it is loaded") from error
    if done.returncode != 0:
        last = done.stderr.strip().rpartition("\n")[2] if done.returncode == 1 else ""
        reason = last.rpartition("': ")[2]  # strip the library's temporary path from the message
        raise MeshinferError(f"its library does not load: {reason[:300] or 'it crashes'}", do=runtime_advice())
    return set(re.findall(r"(\w+) = 1\b", done.stdout))


def _try_gpus(gpus: Sequence[EngineDevice], environment: dict[str, str]) -> None:
    """Raise unless at least one GPU passes its trial. One is enough, because an agent skips failing GPUs."""
    failures: list[str] = []
    for gpu in gpus:
        try:
            with suppress(OutOfMemory):  # not a fault: a model or a game is using the GPU's memory
                _job(environment, "trial", gpu.device_id)
        except MeshinferError as error:
            failures.append(f"it fails on {gpu.name}: {error.what}")
        else:
            return
    raise MeshinferError("; ".join(failures) or "it finds no GPU")


def _job(environment: dict[str, str], *arguments: str, tries: int = START_TRIES) -> bytes:
    try:
        done = run_tool(engine_command(*arguments, "--engine", LLAMA_ENGINE), TRIAL_SECONDS, env=environment)
    except TimeoutError as error:
        raise MeshinferError(HANGS) from error
    if tries > 1 and has_crashed_at_start(done):
        return _job(environment, *arguments, tries=tries - 1)
    if done.returncode:
        raise job_error(done)
    return last_line(done.stdout.encode())
