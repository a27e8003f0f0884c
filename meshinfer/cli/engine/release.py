"""Adds the CUDA backend of llama.cpp's own release to a wheel of llama-cpp-python.

The result is an ordinary wheel, so it is tried, installed, shared and restored like any other.
"""

from __future__ import annotations

import base64
import hashlib
import re
import tarfile
import zipfile
from collections.abc import Generator, Sequence
from pathlib import Path, PurePosixPath
from typing import IO

import filelock

from meshinfer.base.errors import MeshinferError
from meshinfer.base.units import MIB
from meshinfer.cli.engine.downloads import download_with_bar, is_intact
from meshinfer.cli.engine.wheels import INDEX, cache_folder
from meshinfer.system.native.llama_release import ADDED_LIBRARY, RELEASES, TAG, ReleaseArchive

_WANTED = re.compile(r"(lib)?(ggml-cuda|cudart|cublas|cublasLt)(\.so[.\d]*|(64_\d+)?\.dll)")
"""The backend and its runtime. The archives also hold llama.cpp's programs and its other libraries."""


def archive_url(index: str, archive: ReleaseArchive) -> str:
    """The address of an archive. A mirror of the wheel index, or a kit, has them in a folder named after the tag."""
    return f"{RELEASES if index == INDEX else index.rstrip('/')}/{TAG}/{archive.name}"


def fetch_archive(index: str, archive: ReleaseArchive) -> Path:
    """Return a verified copy of an archive. `index` is a wheel index, or a kit's directory.

    Raises:
        MeshinferError: it cannot be fetched, or has another checksum.
    """
    url, path = archive_url(index, archive), cache_folder(TAG) / archive.name
    with filelock.FileLock(path.with_name("lock")):
        if "://" in index:
            return download_with_bar(url, path, [archive.sha256], archive.size_bytes)
        for present in (path, Path(url)):
            if present.is_file() and is_intact(present, [archive.sha256]):
                return present
    raise MeshinferError("the kit has none")


def libraries_in(archive: Path) -> Generator[tuple[str, IO[bytes]]]:
    """Yield the name in a wheel and the content of each library that the backend needs."""
    for member, content in _files_in(archive):
        if _WANTED.fullmatch(name := PurePosixPath(member).name):
            yield f"llama_cpp/lib/{name.replace('ggml-cuda', ADDED_LIBRARY)}", content


def _files_in(archive: Path) -> Generator[tuple[str, IO[bytes]]]:
    if archive.suffix == ".zip":
        with zipfile.ZipFile(archive) as zipped:
            for name in zipped.namelist():
                with zipped.open(name) as content:
                    yield name, content
        return
    with tarfile.open(archive) as tarred:
        for member in tarred:
            if member.isfile() and (content := tarred.extractfile(member)):
                yield member.name, content


def with_backend(wheel: Path, archives: Sequence[Path], directory: Path) -> Path:
    """Write a copy of `wheel` with the libraries of `archives` into `directory`. Compressing 1 GB would only cost time."""
    target, added = directory / wheel.name, ""
    with zipfile.ZipFile(wheel) as base, zipfile.ZipFile(target, "w") as result:
        for name, content in (each for archive in archives for each in libraries_in(archive)):
            hasher = hashlib.sha256()
            with result.open(name, mode="w", force_zip64=True) as copy:
                while chunk := content.read(MIB):
                    hasher.update(chunk)
                    copy.write(chunk)
            digest = base64.urlsafe_b64encode(hasher.digest()).rstrip(b"=")
            added += f"{name},sha256={digest.decode()},{result.getinfo(name).file_size}\n"
        for entry in base.infolist():
            is_record = entry.filename.endswith(".dist-info/RECORD")
            result.writestr(entry, added.encode() * is_record + base.read(entry), zipfile.ZIP_STORED)
    return target
