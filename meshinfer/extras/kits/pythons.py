"""Makes a kit's portable Python from conda-forge's packages, which `pythons.txt` pins.

The packages find their libraries by relative paths, so they run from any folder without conda's prefix replacement.
They are repacked without being extracted to disk, where Windows would lose their symbolic links and file modes.
"""

from __future__ import annotations

import gzip
import importlib
import io
import os
import re
import tarfile
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from meshinfer.base.ids import digest_hex
from meshinfer.extras.kits.packages import KitDownload
from meshinfer.extras.kits.systems import WINDOWS, KitSystem

LOCK = Path(__file__).with_name("pythons.txt")
_RECIPE = 1
"""Version of the archives' layout. Raise it after changing their content, so that kits rebuild their archives."""
_MIRROR_VARIABLE = "CONDA_CHANNEL_ALIAS"
_USED = re.compile(
    r"bin/python[\d.]*|lib/[^/]+\.(so[\d.]*|dylib)|lib/ossl-modules/.+|lib/python3\.\d\d/.+"
    r"|python\w*\.exe|[^/]+\.dll|DLLs/.+|Lib/.+|Library/bin/[^/]+\.dll|info/licenses/.+"
)
_UNUSED = re.compile(
    r"(^|/)(__pycache__|idlelib|test|tkinter|turtledemo|config-3[^/]+)/|/(_tkinter|_curses|readline|_test)[^/]*\.(so|pyd)$|\.pdb$|(_asneeded|libgcc_s)\.so$"
)


def _pinned(system: KitSystem) -> list[list[str]]:
    lines = LOCK.read_text(encoding="utf-8").splitlines()
    return [line.split() for line in lines if line.startswith(f"{system.conda_subdir}/")]


def archive_name(system: KitSystem) -> str:
    """The file name of a system's Python archive. It contains a digest, so it changes with the content.

    Windows gets a ZIP archive, which PowerShell can unpack. The others get tar, which keeps links and file modes.
    """
    digest = digest_hex(repr((_RECIPE, _pinned(system))).encode(), length_bytes=4)
    return f"python-{system.name}-{digest}.{'zip' if system is WINDOWS else 'tar.gz'}"


def python_packages(system: KitSystem) -> list[KitDownload]:
    """The conda packages to download for a system's Python. Call `provide_tools` first, which provides `rattler`."""
    rattler, mirror = importlib.import_module("rattler"), os.environ.get(_MIRROR_VARIABLE)
    channel = f"{mirror.rstrip('/')}/conda-forge/" if mirror else rattler.Channel("conda-forge").base_url
    return [
        KitDownload(f"{channel}{path}", "python", int(size), frozenset([sha256]), f"conda/{system.conda_subdir}")
        for path, size, sha256 in _pinned(system)
    ]


def write_archive(system: KitSystem, packages: Sequence[Path], archive: Path) -> None:
    """Repack `packages` into one archive. The output is reproducible: the same packages give the same bytes."""
    members = (member for package in packages for member in _members(package))
    if system is WINDOWS:
        write_zip(archive, ((member.name, content) for member, content in members))
        return
    with (
        archive.open("wb") as file,
        gzip.GzipFile("", "wb", 4, file, mtime=0) as zipped,
        tarfile.open(fileobj=zipped, mode="w|") as packed,
    ):
        for member, content in members:
            packed.addfile(member, io.BytesIO(content))


def write_zip(archive: Path, files: Iterable[tuple[str, bytes]]) -> None:
    """Write the archive of a Python for Windows, from the path and content of each file. Later duplicates win."""
    with zipfile.ZipFile(archive, "w") as packed:
        # Put the DLLs beside python.exe, where Windows finds them without conda's changes to the PATH.
        for name, content in {name.removeprefix("Library/bin/"): content for name, content in files}.items():
            packed.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)


def _members(package: Path) -> Iterator[tuple[tarfile.TarInfo, bytes]]:
    """The files of a `.conda` package that meshinfer uses, and its licences."""
    with zipfile.ZipFile(package) as outer:
        for name in sorted(name for name in outer.namelist() if name.endswith(".tar.zst")):
            with tarfile.open(fileobj=outer.open(name), mode="r|zst") as inner:
                for member in inner:
                    if _USED.fullmatch(member.name) and not _UNUSED.search(member.name) and not member.isdir():
                        content = inner.extractfile(member) if member.isfile() else None
                        licences = f"licenses/{package.name.rsplit('-', 2)[0]}/"
                        member.name = member.name.replace("info/licenses/", licences)
                        member.pax_headers = {}  # PAX headers would override the new name
                        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
                        yield member, content.read() if content else b""
