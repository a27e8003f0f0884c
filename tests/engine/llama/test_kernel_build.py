"""How llama.cpp gets its CPU kernels. Compiler and trial are faked, except in the last tests. Downloads are local."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from meshinfer.cli.engine import kernels as command
from meshinfer.engine.kernels.build import X86_LEVELS, CannotBuild
from meshinfer.engine.llama.cpu import build
from meshinfer.engine.llama.cpu.build import build_library, copy_for_wheel, usable_library
from meshinfer.system import host
from meshinfer.system.native import kernel_compiler, llama_kernels
from meshinfer.system.native.kernel_compiler import PinnedCompiler, find_compiler
from meshinfer.system.native.llama_kernels import cached_library, is_build_due, last_build, problem

BEST, COMMON = "x86-64-v3-vnni", "x86-64-v3"


@dataclass
class Laptop:
    """A library's content is its level."""

    compiler: str | None = "g++"
    compile_error: str = ""
    load_error: str = ""
    crashing: tuple[str, ...] = ()
    compiled: list[str] = field(default_factory=list)

    def compile(self, level: str, _compiler: str, output: Path, **_: object) -> None:
        self.compiled.append(level)
        if self.compile_error:
            raise CannotBuild(self.compile_error)
        output.write_bytes(level.encode())

    def trial(self, _module: str, library: str = "") -> str:
        if not library:
            return self.load_error
        return "illegal instruction" if Path(library).read_bytes().decode() in self.crashing else ""


@pytest.fixture
def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Laptop:
    found = Laptop()
    (tmp_path / "wheel").mkdir()
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "cache"))
    for name in ("MESHINFER_LLAMA_KERNELS", "MESHINFER_ENGINE_KERNELS"):
        monkeypatch.setenv(name, "on")
    monkeypatch.setattr(llama_kernels, "processor_family", lambda: "x86_64")
    monkeypatch.setattr(llama_kernels, "_PACKAGED", tmp_path / "wheel")
    monkeypatch.setattr(build, "cpu_flags", lambda: X86_LEVELS[BEST])
    monkeypatch.setattr(build, "find_compiler", lambda: found.compiler)
    monkeypatch.setattr(build, "compile_level", found.compile)
    monkeypatch.setattr(build, "trial_failure", found.trial)
    return found


def test_processes_that_start_together_build_the_best_level_once(laptop: Laptop) -> None:
    assert (usable_library(), is_build_due(), laptop.compiled) == (None, True, [])
    with ThreadPoolExecutor(3) as pool:
        assert set(pool.map(lambda _: build_library().level, range(3))) == {BEST}
    assert (usable_library(), is_build_due(), problem(), laptop.compiled) == (cached_library(BEST), False, None, [BEST])


def test_a_level_that_fails_its_trial_gives_way_to_the_next(laptop: Laptop) -> None:
    laptop.crashing = (BEST,)
    assert build_library().level == build_library().level == COMMON
    assert laptop.compiled == [BEST, COMMON]


@pytest.mark.parametrize("changed", ["processor", "llama.cpp", "sources"])
def test_a_change_needs_a_new_trial(
    laptop: Laptop, changed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build_library()
    if changed == "llama.cpp":
        (other := tmp_path / "llama_cpp_python-9.dist-info").mkdir()
        (other / "METADATA").write_bytes(b"Name: llama-cpp-python\nVersion: 9\n")
        monkeypatch.syspath_prepend(tmp_path)
    else:
        monkeypatch.setattr(
            llama_kernels, "sources_digest" if changed == "sources" else "processor_name", lambda *_: "new"
        )
    assert (usable_library(), is_build_due()) == (None, True)
    assert build_library().level == BEST
    assert len(laptop.compiled) == 1 + (changed == "sources")


def test_an_agent_repeats_a_failed_build_only_after_a_day(laptop: Laptop) -> None:
    laptop.compile_error = "out of memory"
    failed = build_library()
    assert (usable_library(), is_build_due()) == (None, False)
    assert all(each in str(problem()) for each in ("half as fast", "out of memory", "meshinfer engine install"))
    llama_kernels.record_build(replace(failed, ended_at=failed.ended_at - 25 * 3600))
    assert is_build_due()


def test_nothing_is_compiled_for_a_broken_llama_cpp(laptop: Laptop) -> None:
    laptop.load_error = "no driver"
    assert "no driver" in build_library().failure
    assert not laptop.compiled


@pytest.mark.usefixtures("laptop")
def test_the_variable_and_the_setting_switch_them_off(monkeypatch: pytest.MonkeyPatch) -> None:
    build_library()
    monkeypatch.setenv("MESHINFER_LLAMA_KERNELS", "False")
    assert usable_library() is None
    llama_kernels.switch(is_on=True)
    assert usable_library()
    llama_kernels.switch(is_on=False)
    assert (usable_library(), is_build_due()) == (None, False)
    assert "MESHINFER_LLAMA_KERNELS" not in os.environ, "a restarted agent would inherit it"


def test_macos_builds_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "system_name", lambda: "darwin")
    assert (usable_library(), is_build_due(), llama_kernels.is_supported()) == (None, False, False)


def test_windows_shares_them_with_an_older_laptop_that_has_no_compiler(
    laptop: Laptop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "pinned_compiler", lambda: PinnedCompiler("gcc", "", ""))
    build_library()
    copy_for_wheel(tmp_path / "wheel")
    laptop.compiler = None
    monkeypatch.setenv("MESHINFER_CACHE", str(tmp_path / "other"))
    monkeypatch.setattr(build, "cpu_flags", lambda: X86_LEVELS[COMMON])
    assert (build_library().level, last_build().lacks_compiler) == (COMMON, False)


def test_a_compiler_improves_on_a_shared_level(laptop: Laptop) -> None:
    laptop.compiler = None
    llama_kernels.packaged_library(COMMON).touch()
    assert build_library().level == COMMON
    laptop.compiler = "g++"
    assert build_library().level == BEST


# --- the compiler for Windows ---------------------------------------------------------------------


@pytest.fixture
def archive(laptop: Laptop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The pinned compiler's archive on its server."""
    with zipfile.ZipFile(path := tmp_path / "gcc.zip", "w") as written:
        written.writestr("xpack-gcc/bin/g++.exe", "")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/gcc.zip"
        pinned = PinnedCompiler("gcc", url, hashlib.sha256(path.read_bytes()).hexdigest())
        for module in (command, kernel_compiler, llama_kernels):
            monkeypatch.setattr(module, "pinned_compiler", lambda: pinned)
        monkeypatch.setattr(build, "find_compiler", find_compiler)
        monkeypatch.setattr(command, "run_tool", lambda *_, **__: build_library())
        yield path
        server.shutdown()


@pytest.mark.usefixtures("archive")
def test_only_an_installation_downloads_the_compiler(tmp_path: Path) -> None:
    command.provide_kernels(tmp_path, may_download=False)
    assert (find_compiler(), usable_library()) == (None, None)
    command.provide_kernels(tmp_path, may_download=True)
    assert usable_library() == cached_library(BEST)


@pytest.mark.usefixtures("archive")
@pytest.mark.parametrize("reason", ["wheel", "setting"])
def test_an_unnecessary_compiler_is_not_downloaded(
    reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason == "wheel":
        llama_kernels.packaged_library(BEST).touch()
    else:
        monkeypatch.delenv("MESHINFER_LLAMA_KERNELS")
        (tmp_path / "settings.toml").write_bytes(b"llama_kernels = false\n")
    command.provide_kernels(tmp_path, may_download=True)
    assert (find_compiler(), bool(usable_library())) == (None, reason == "wheel")


@pytest.mark.parametrize("reason", ["checksum", "404"])
def test_a_failed_download_is_only_reported(
    archive: Path, reason: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if reason == "checksum":
        archive.write_bytes(archive.read_bytes() + b"changed")
    else:
        archive.unlink()
    command.provide_kernels(tmp_path, may_download=True)
    assert reason in capsys.readouterr().err.partition("not compiled")[2]
    assert (find_compiler(), usable_library(), is_build_due()) == (None, None, False)


# --- the real library -----------------------------------------------------------------------------

needs_library = pytest.mark.skipif(
    not llama_kernels.is_wanted() or not (find_compiler() or usable_library()), reason="needs g++ on Linux"
)
IN_THREADS = """
from concurrent.futures import ThreadPoolExecutor
from meshinfer.engine.llama.cpu.check import TOLERANCE, trial_errors
from meshinfer.engine.llama.cpu.library import loaded_kernels
cases = trial_errors(loaded_kernels(), 3)
while True:
    with ThreadPoolExecutor(1) as thread:
        if not (case := thread.submit(next, cases, None).result()):
            break
    assert case[1] < TOLERANCE, case
"""


@needs_library
def test_the_kernels_have_passed_their_trial() -> None:
    """`./scripts/test` builds them, and other tests would silently run without them."""
    assert usable_library(), problem()


@needs_library
@pytest.mark.windows
def test_the_kernels_compute_on_threads_that_exit() -> None:
    subprocess.run([sys.executable, "-c", IN_THREADS], check=True)
