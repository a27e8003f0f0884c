"""Checks a kit's files for a system that cannot run here: that none is missing, and that each is built for it."""

from __future__ import annotations

import email
import re
import struct
import subprocess
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

from meshinfer.system.kit.contents import kit_in

_MARKERS = {
    "macos": {"sys_platform": "darwin", "platform_system": "Darwin", "platform_machine": "arm64"},
    "linux-arm": {"sys_platform": "linux", "platform_system": "Linux", "platform_machine": "aarch64"},
}
_PYTHON = {"os_name": "posix", "python_version": "3.14", "python_full_version": "3.14.0"}
_ELF_AARCH64, _MACHO_ARM64 = 183, 0x0100000C
_LOAD_DYLIB = 0xC
_OF_LINUX = re.compile(r"(ld-linux-aarch64|lib(c|dl|m|pthread|rt|util|gcc_s|stdc\+\+|z))\.so[\d.]*")
"""What every Debian has, because its package manager needs it."""
_KERNELS = re.compile(r"meshinfer/engine/\w+/cpu/[^/]+\.(so|dll)")


def check_system(kit: Path, system: str) -> None:
    files = [each for each in kit_in(kit).files if system in each.systems]
    assert all(each.is_in(kit) for each in files)
    wheels = [kit / each.path for each in files if each.role in ("program", "package")]
    _check_requirements(wheels, _MARKERS[system] | _PYTHON)

    names, needed = set[str](), set[str]()
    for name, content in _members(next(kit / each.path for each in files if each.role == "python"), wheels):
        names |= {name, PurePosixPath(name).name}
        is_foreign_kernel = _KERNELS.fullmatch(name) and (system == "macos" or "/armv8" not in name)
        if re.search(r"\.(so[\d.]*|dylib)$|^bin/python3\.13$", name) and content and not is_foreign_kernel:
            needed |= (_macho_libraries if system == "macos" else _elf_libraries)(name, content)
    assert {"bin/python3", "lib/python3.14/venv/__init__.py"} <= names
    assert {"libsqlite3.dylib" if system == "macos" else "libsqlite3.so.0"} <= names
    assert system == "macos" or "libgomp.so.1" in names  # for llama.cpp
    assert len(needed) > 10
    assert {each for each in needed - names if not _OF_LINUX.fullmatch(each)} == set()
    if system == "macos":
        assert "mlx/lib/mlx.metallib" in names
    else:
        assert any(name.startswith("meshinfer/engine/mlx/cpu/armv8") for name in names)


def _check_requirements(wheels: list[Path], markers: dict[str, str]) -> None:
    by_name = {parse_wheel_filename(each.name)[0]: each for each in wheels}
    waiting, seen = [("meshinfer", ""), ("pip", "")], set()
    while waiting:
        seen.add(wanted := waiting.pop())
        with zipfile.ZipFile(by_name[wanted[0]]) as wheel:
            about = next(name for name in wheel.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", name))
            lines = email.message_from_bytes(wheel.read(about)).get_all("Requires-Dist", [])
        for requirement in map(Requirement, lines):
            if not requirement.marker or requirement.marker.evaluate(markers | {"extra": wanted[1]}):
                name = canonicalize_name(requirement.name)
                assert requirement.specifier.contains(parse_wheel_filename(by_name[name].name)[1], prereleases=True)
                waiting += {(name, extra) for extra in ("", *requirement.extras)} - seen
    assert len(seen) > 50


def _members(python: Path, wheels: list[Path]) -> Iterator[tuple[str, bytes]]:
    with tarfile.open(python) as archive:
        for member in archive:
            yield member.name, archive.extractfile(member).read() if member.isfile() else b""
    for path in wheels:
        with zipfile.ZipFile(path) as wheel:
            yield from ((name, wheel.read(name)) for name in wheel.namelist())


def _elf_libraries(name: str, content: bytes) -> set[str]:
    assert (content[:4], struct.unpack_from("<H", content, 18)[0]) == (b"\x7fELF", _ELF_AARCH64), name
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_bytes(content)
        return set(
            re.findall(r"\(NEEDED\).*\[(.+)\]", subprocess.check_output(["readelf", "-d", file.name], text=True))
        )


def _macho_libraries(name: str, content: bytes) -> set[str]:
    """The names of the libraries that the file loads. macOS's system libraries are left out."""
    if content[:4] == b"\xca\xfe\xba\xbe":  # a universal binary
        slices = (struct.unpack_from(">5I", content, 8 + 20 * each) for each in range(content[7]))
        content = next((content[offset:] for processor, _, offset, _, _ in slices if processor == _MACHO_ARM64), b"")
    assert content[:8] == struct.pack("<2I", 0xFEEDFACF, _MACHO_ARM64), name
    at, paths = 32, set[str]()
    for _ in range(struct.unpack_from("<I", content, 16)[0]):
        kind, size, name_at = struct.unpack_from("<3I", content, at)
        if kind == _LOAD_DYLIB:
            paths.add(content[at + name_at : at + size].rstrip(b"\0").decode())
        at += size
    foreign = {path for path in paths if not path.startswith(("/usr/lib/", "/System/"))}
    assert all(path.startswith("@") for path in foreign), (name, foreign)
    return {PurePosixPath(path).name for path in foreign}
