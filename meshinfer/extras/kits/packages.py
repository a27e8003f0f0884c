"""Finds the wheels for a kit. uv resolves meshinfer's locked packages, and llama.cpp comes from its own index."""

from __future__ import annotations

import importlib
import re
import sys
import tomllib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urldefrag, urlsplit

import httpx

from meshinfer.base.errors import MeshinferError, PeerLost, Refused
from meshinfer.base.ids import digest_hex
from meshinfer.cli.engine.downloads import index_errors, size_at
from meshinfer.cli.engine.release import archive_url
from meshinfer.cli.engine.wheels import wheel_urls
from meshinfer.extras.kits.systems import MACOS, PYTHON_VERSION, UV_VARIABLES, KitSystem
from meshinfer.models.formats.extras import VLM, VLM_PACKAGE
from meshinfer.system.files import cache_directory, move, temporary_directory
from meshinfer.system.hardware.nvidia import LEAST_DRIVERS
from meshinfer.system.installer import install_packages
from meshinfer.system.kit.contents import CUDA, KitRole
from meshinfer.system.locked_install import LOCK, uv_environment
from meshinfer.system.native.llama_release import TAG, ReleaseArchive
from meshinfer.system.processes import SECRET_VARIABLES, run_tool

LLAMA_CUDA_FOLDER = "cu130"
"""The index folder of llama.cpp's CUDA build. That build uses the CUDA libraries that MLX's CUDA build installs."""
_KIT_LOCK = Path(__file__).with_name("requirements.txt")
_TOOLS = ("py-rattler", "uv")
_IN_EVERY_KIT = ("diskcache", "pip")
_ENTRY = re.compile(r"^([\w.-]+)==.*(?:\n +--hash.*)*", re.MULTILINE)
_RESOLVE_SECONDS = 600.0


@dataclass(frozen=True, slots=True)
class KitDownload:
    """A file that a kit needs from the internet."""

    url: str
    role: KitRole
    size_bytes: int = 0
    """The file's size, or 0 if it is unknown."""
    digests: frozenset[str] = frozenset()
    """The accepted SHA-256 digests of the file. Empty if none is known."""
    folder: str = "wheels"

    @property
    def name(self) -> str:
        return _file_name(self.url)


def _file_name(url: str) -> str:
    return unquote(urlsplit(url).path).rpartition("/")[2]


def _entries(lock: Path) -> list[tuple[str, str]]:
    """The name and the text of each entry of a lock file. A package has several if its version depends on the Python."""
    return [(entry[1], entry[0]) for entry in _ENTRY.finditer(lock.read_text(encoding="utf-8"))]


def provide_tools() -> Path:
    """Make the packages in `_TOOLS` importable, and return the path of uv. They are fetched once, into the cache.

    Raises:
        PeerLost: they cannot be installed.
        Refused: this Python cannot unpack conda's packages.
    """
    if not find_spec("_zstd"):
        raise Refused(f"{sys.executable} was built without zstd", do="make the kit with a Python from uv or python.org")
    entries = "\n".join(text for name, text in _entries(_KIT_LOCK) if name in _TOOLS)
    key = digest_hex(repr((entries, sys.version)).encode(), length_bytes=4)
    if not (directory := cache_directory() / "kit-tools" / key).exists():
        directory.parent.mkdir(parents=True, exist_ok=True)
        with temporary_directory(parent=directory.parent) as scratch:
            (lock := scratch / "requirements.txt").write_text(entries, encoding="utf-8")
            try:
                install_packages(
                    "--quiet", "--no-deps", "--require-hashes", "--target", str(scratch / "tools"), "-r", str(lock)
                )
            except MeshinferError as error:
                raise _offline(f"the package index does not send {', '.join(_TOOLS)}") from error
            move(scratch / "tools", directory)
    if str(directory) not in sys.path:
        sys.path.append(str(directory))
        importlib.invalidate_caches()
    return next(path for path in directory.glob("*/uv*") if path.stem == "uv" and path.is_file())


def resolve(uv: Path, system: KitSystem, extras: Collection[str]) -> tuple[list[KitDownload], list[str]]:
    """Return the wheels to download for a system, and the names of the pure-Python packages that have no wheel.

    Raises:
        PeerLost: the package index does not answer, or lacks a locked version.
    """
    wanted = (*_IN_EVERY_KIT, *[VLM_PACKAGE] * (VLM in extras))
    entries = [each for each in _entries(LOCK) if each[0] != "uv"] + [
        each for each in _entries(_KIT_LOCK) if each[0] in wanted
    ]
    downloads, without_wheel = list[KitDownload](), list[str]()
    for package in _compile(uv, system, [text for _, text in entries], "--no-deps"):
        texts = (text for name, text in entries if name == package["name"])
        locked = frozenset(digest for text in texts for digest in re.findall(r"sha256:(\w+)", text))
        found = _wheels_of(package, system, "package", locked)
        downloads += found
        without_wheel += [] if found else [package["name"]]
    if CUDA in extras and system is not MACOS:
        pinned, have = f"{next(iter(LEAST_DRIVERS))}=={metadata.version('mlx')}", {name for name, _ in entries}
        for package in _compile(uv, system, [pinned], "--only-binary", ":all:"):
            downloads += [] if package["name"] in have else _wheels_of(package, system, "cuda", frozenset())
    return downloads, without_wheel


def _compile(uv: Path, system: KitSystem, requirements: Sequence[str], *options: str) -> list[Any]:
    """The packages of the `pylock.toml` (PEP 751) that uv writes for this system."""
    with temporary_directory() as scratch:
        (wanted := scratch / "requirements.txt").write_text("\n".join(requirements), encoding="utf-8")
        target = "--python-platform", system.uv_platform, "--python-version", "{}.{}".format(*PYTHON_VERSION)
        command = [str(uv), "--no-config", "pip", "compile", str(wanted), *target, "--python", sys.executable]
        command += ["--quiet", "--format", "pylock.toml", *options]
        variables = {name: value for name, value in uv_environment().items() if name not in SECRET_VARIABLES}
        try:
            done = run_tool(command, _RESOLVE_SECONDS, env=variables | UV_VARIABLES)
        except TimeoutError as error:
            raise _offline("the package index does not answer") from error
    if done.returncode:
        raise _offline(f"the packages for {system.title} cannot be resolved: {' '.join(done.stderr.split())[:400]}")
    return tomllib.loads(done.stdout)["packages"]


def _wheels_of(package: Any, system: KitSystem, role: KitRole, locked: frozenset[str]) -> list[KitDownload]:
    wheels = {
        _file_name(url := each.get("url") or Path(each["path"]).as_uri()): (url, each)
        for each in package.get("wheels", ())
    }
    found = list[KitDownload]()
    for name in system.best_wheels(wheels, for_each_release=package["name"].startswith("mlx")):
        url, wheel = wheels[name]
        announced = frozenset(filter(None, [wheel.get("hashes", {}).get("sha256")]))
        found.append(
            KitDownload(url, role, wheel.get("size", 0), (announced & locked or locked) if locked else announced)
        )
    return found


def llama_wheel(client: httpx.Client, index: str, system: KitSystem, folder: str) -> KitDownload:
    """Find one build of llama.cpp. Raises PeerLost if the index cannot be reached, and MeshinferError if it has none."""
    with index_errors(index):
        urls = wheel_urls(client, index, folder)
        if not (names := system.best_wheels(urls)):
            raise MeshinferError(f"it has no {folder} build for {system.title}")
        url, fragment = urldefrag(urls[names[0]])
    size_bytes = size_at(client, url)
    digests = frozenset(re.findall(r"^sha256=(\w+)", fragment))
    return KitDownload(url, CUDA if folder == LLAMA_CUDA_FOLDER else "llama", size_bytes, digests, f"llama/{folder}")


def llama_archive(client: httpx.Client, index: str, archive: ReleaseArchive) -> KitDownload:
    """Find an archive of llama.cpp's own release. Raises as `llama_wheel` does."""
    with index_errors(url := archive_url(index, archive)):
        client.head(url).raise_for_status()
    return KitDownload(url, CUDA, archive.size_bytes, frozenset([archive.sha256]), f"llama/{TAG}")


def _offline(what: str) -> PeerLost:
    return PeerLost(what, do="making a kit needs the internet. A laptop that keeps a kit passes it on without")
