"""Makes the Wine environment in meshinfer's cache directory: a prefix, conda-forge's Python, and a virtual environment.

Each part has a stamp of what it was made from, and is made again only if that changes. No part names the checkout: a session
does (`tests.tools.wine`). Windows needs none of the workarounds here.
"""

from __future__ import annotations

import inspect
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import filelock
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from meshinfer.base.ids import digest_hex
from meshinfer.engine.llama.cpu.build import COMMON_LEVEL, compile_level
from meshinfer.models.formats.extras import LLAMA_PACKAGE, LLAMA_VERSION
from meshinfer.system.files import cache_directory
from meshinfer.system.hardware.cpu import processor_name
from meshinfer.system.installer import installer_environment, pip_command
from meshinfer.system.native.llama_kernels import library_name
from scripts.windows import llama
from tests.tools.wine import WineEnvironment, adopting_orphans, windows_path, wine_session

ROOT = Path(__file__).resolve().parents[2]
PYTHON_VERSION = "3.14"
"""The version that a kit for Windows brings."""
MARKERS = {
    "os_name": "nt",
    "sys_platform": "win32",
    "platform_system": "Windows",
    "platform_machine": "AMD64",
    "python_version": PYTHON_VERSION,
    "python_full_version": f"{PYTHON_VERSION}.0",
}
LEFT_OUT = frozenset({"import-linter", "mlx-vlm", "pyright", "ruff"})
"""Of the extra `dev`. The static checks run on Linux, and mlx-vlm brings 700 MB."""

_PROCESS_PRNG = """
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(BYTE *data, SIZE_T size) { return RtlGenRandom(data, size); }
"""


def the_environment() -> WineEnvironment:
    """Where the environment is, or will be."""
    return WineEnvironment(cache_directory() / "wine")


def has_llama(environment: WineEnvironment) -> bool:
    return (_site(environment) / "llama_cpp").is_dir()


def make(*, with_llama: bool) -> WineEnvironment:
    """Make the parts that are missing or outdated."""
    environment = the_environment()
    environment.directory.mkdir(parents=True, exist_ok=True)
    if (
        any(each.is_dir() for each in environment.directory.iterdir())
        and not (environment.directory / "prefix.stamp").exists()
    ):
        sys.exit(f"This script did not make {environment.directory}. Set MESHINFER_CACHE to another folder.")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["dev"]]
    packages = locked((ROOT / "requirements-dev.txt").read_text(encoding="utf-8"), needed(wanted))
    own = metadata.distribution("meshinfer")
    own_files = {name: own.read_text(name) or "" for name in ("METADATA", "entry_points.txt")}

    def part(name: str, build: Callable[..., None], *inputs: object, on: str = "") -> str:
        stamp = environment.directory / f"{name}.stamp"
        digest = digest_hex(repr((inspect.getsource(build), inputs, on)).encode())
        if not stamp.exists() or stamp.read_text(encoding="utf-8") != digest:
            print(f"Wine environment: {build.__doc__}", file=sys.stderr, flush=True)
            stamp.write_bytes(b"")  # it also marks the directory as ours
            build(environment, *inputs)
            stamp.write_text(digest, encoding="utf-8")
        return f"{digest} {stamp.stat().st_mtime_ns}"

    with filelock.FileLock(environment.directory / "lock"):
        wine = subprocess.run(["wine", "--version"], env=environment.variables(environment.prefix), capture_output=True, check=True)  # fmt: skip
        part("prefix", _make_prefix, on=f"{wine.stdout} {_PROCESS_PRNG}")
        python = part("python", _install_python, PYTHON_VERSION)
        venv = part("venv", _make_venv, packages, on=python)
        part("meshinfer", _install_meshinfer, own.version, own_files, on=venv)
        if with_llama:
            binding = part("llama", _install_llama, on=f"{venv} {llama.recipe()}")
            part("kernels", _install_kernels, library_name(COMMON_LEVEL, ".dll"), on=f"{binding} {processor_name()}")
    return environment


def needed(requirements: Iterable[str]) -> set[str]:
    """The packages that `requirements` need on Windows. The metadata is that of this environment, which has the same versions."""
    found: set[tuple[str, str]] = set()
    pending = [(line, "") for line in requirements]
    while pending:
        line, for_extra = pending.pop()
        requirement = Requirement(line)
        name = canonicalize_name(requirement.name)
        if name in LEFT_OUT or (requirement.marker and not requirement.marker.evaluate(MARKERS | {"extra": for_extra})):
            continue
        for extra in {"", *requirement.extras}:
            if (name, extra) not in found:
                found.add((name, extra))
                with suppress(metadata.PackageNotFoundError):  # only for Windows
                    pending += [(each, extra) for each in metadata.requires(name) or ()]
    return {name for name, _ in found}


def locked(lock: str, names: set[str]) -> str:
    """The entries of a lock file for these packages on Windows, without markers, which pip would evaluate for Linux."""
    entries: dict[str, str] = {}
    for line, hashes in re.findall(r"^(\w.*?) +(--hash.*)", lock.replace("\\\n", ""), re.MULTILINE):
        requirement = Requirement(line)
        if requirement.name in names and (not requirement.marker or requirement.marker.evaluate(MARKERS)):
            entries[requirement.name] = f"{requirement.name}{requirement.specifier} {hashes}\n"
    if missing := names - entries.keys():
        sys.exit(f"requirements-dev.txt lacks {', '.join(sorted(missing))} for Windows. Run ./scripts/lock.")
    return "".join(entries.values())


def _site(environment: WineEnvironment) -> Path:
    return environment.venv / "Lib" / "site-packages"


def _make_prefix(environment: WineEnvironment) -> None:
    """Make the prefix."""
    shutil.rmtree(environment.prefix, ignore_errors=True)
    commands = (
        ("wineboot", "--init"),
        ("wine", "winecfg", "-v", "win10"),  # Wine 8 reports Windows 7
        ("wine", "reg", "add", r"HKLM\SYSTEM\CurrentControlSet\Services\Tcpip\Parameters\Interfaces", "/f"),  # for dnspython
        ("wine", "reg", "add", r"HKCU\Software\Wine\Drivers", "/v", "Graphics", "/d", "null", "/f"),  # windows without a screen
        ("wineserver", "--wait"),  # it writes the registry at its end
    )  # fmt: skip
    with adopting_orphans(), tempfile.TemporaryDirectory() as scratch:
        variables, quiet = environment.variables(environment.prefix) | {"TMPDIR": scratch}, subprocess.DEVNULL
        for command in commands:
            subprocess.run(command, env=variables, stdin=quiet, stdout=quiet, stderr=quiet, check=True)
    for path in (environment.prefix / "drive_c" / "users").glob("*/*"):
        if path.is_symlink():  # Documents and the like lead to the Linux user's
            path.unlink()
            path.mkdir()
    # Every extension that is written in Rust imports ProcessPrng, which Wine 8 lacks.
    library = environment.prefix / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if not library.exists():
        subprocess.run([llama.CC, "-shared", "-o", library, "-x", "c", "-"], input=_PROCESS_PRNG, text=True, check=True)


def _install_python(environment: WineEnvironment, version: str) -> None:
    """Install conda-forge's Python for Windows."""
    shutil.rmtree(environment.base, ignore_errors=True)
    options = ("--quiet", "--yes", "--platform", "win-64", "--override-channels", "--channel", "conda-forge")
    subprocess.run(["micromamba", "create", *options, "--prefix", environment.base, f"python={version}"], check=True)
    # A query of WMI, as `platform` makes it, ends the process under Wine 8. Without this module `platform` asks the registry.
    (environment.base / "DLLs" / "_wmi.pyd").unlink()
    # Wine 8 lacks this function. Without it `shutil` copies by itself.
    (environment.base / "Lib" / "sitecustomize.py").write_bytes(b"import _winapi\ndel _winapi.CopyFile2\n")


def _make_venv(environment: WineEnvironment, packages: str) -> None:
    """Install the locked packages, in a minute or two."""
    shutil.rmtree(environment.venv, ignore_errors=True)
    _run(environment, "-m", "venv", windows_path(environment.venv), python=environment.base / "python.exe")
    # Linux's pip is several times faster than that under Wine, and has this machine's settings.
    requirements = environment.venv / "requirements.txt"
    requirements.write_text(packages, encoding="utf-8")
    # pip would compare a package's Python with its own, and not with --python-version.
    options = ("-qq", "--no-deps", "--no-compile", "--require-hashes", "--ignore-requires-python")
    target = ("--platform=win_amd64", f"--python-version={PYTHON_VERSION}", f"--target={_site(environment)}")
    subprocess.run(
        [*pip_command(), "install", *options, *target, "-r", requirements], env=installer_environment(), check=True
    )
    # trio looks for layered service providers with a request that Wine 8 does not know.
    trio = _site(environment) / "trio" / "_core" / "_io_windows.py"
    trio.write_bytes(
        trio.read_bytes().replace(b"which=WSAIoctls.SIO_BSP_HANDLE_SELECT", b"which=WSAIoctls.SIO_BASE_HANDLE")
    )


def _install_meshinfer(environment: WineEnvironment, version: str, files: Mapping[str, str]) -> None:
    """Install meshinfer as editable."""
    content = {f"meshinfer-{version}.dist-info/{name}": text.encode() for name, text in files.items()}
    content["meshinfer.pth"] = b"import site; site.addsitedir('C:/')\n"  # a session names its checkout there
    _install_wheel(environment, "meshinfer", version, content)
    # Fills the bytecode cache, so that the first agent starts in time.
    _run(environment, "-c", "import mlx.core, meshinfer.agent.main, trio; trio.run(trio.sleep, 0)")


def _install_llama(environment: WineEnvironment) -> None:
    """Install llama.cpp. Its first compilation takes five minutes on two cores."""
    _install_wheel(
        environment, LLAMA_PACKAGE.replace("-", "_"), LLAMA_VERSION, llama.wheel_files(environment.directory)
    )
    _run(environment, "-c", "import llama_cpp")


def _install_kernels(environment: WineEnvironment, name: str) -> None:
    """Compile the CPU kernels for AVX2 and try them, in about a minute."""
    environment.kernels.mkdir(exist_ok=True)
    if not (environment.kernels / name).exists():
        with tempfile.TemporaryDirectory(dir=environment.directory) as scratch:
            compile_level(COMMON_LEVEL, llama.CXX, Path(scratch, name))
            Path(scratch, name).replace(environment.kernels / name)
    _run(environment, "-m", "meshinfer.engine.llama.cpu")


def _install_wheel(environment: WineEnvironment, name: str, version: str, files: Mapping[str, bytes]) -> None:
    """Install with Windows' pip, which writes the launchers of commands."""
    wheel, information = (
        environment.directory / f"{name}-{version}-py3-none-win_amd64.whl",
        f"{name}-{version}.dist-info",
    )
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, content in files.items():
            archive.writestr(path, content)
        archive.writestr(
            f"{information}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: py3-none-win_amd64\n"
        )
        archive.writestr(f"{information}/RECORD", "".join(f"{path},,\n" for path in archive.namelist()))
    options = ("--isolated", "--disable-pip-version-check", "--quiet", "--no-index", "--no-deps", "--force-reinstall")
    _run(environment, "-m", "pip", "install", *options, windows_path(wheel))


def _run(environment: WineEnvironment, *arguments: str, python: Path | None = None) -> None:
    with wine_session(environment) as windows:
        if code := windows.run(*arguments, python=python, stdin=subprocess.DEVNULL):
            raise subprocess.CalledProcessError(code, ["python.exe", *arguments])
