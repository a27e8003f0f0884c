"""Identifies the build that a process runs, so that nodes and CLI commands can detect a version mismatch."""

from __future__ import annotations

import hashlib
import sys
from dataclasses import dataclass
from pathlib import Path

import meshinfer

_PACKAGE = Path(meshinfer.__file__).resolve().parent
_SOURCES = frozenset((".py", ".toml", ".cpp", ".h", ".js", ".css", ".html"))


def build_version(package: Path = _PACKAGE) -> str:
    """The release number plus a digest of all source files, such as `0.1.0+3f9c2a1`.

    It shows users whether all nodes run the same build: releases change less often than the code.
    """
    digest = hashlib.sha256()
    for name, path in _source_files(package):
        digest.update(name.encode() + b"\0" + path.read_bytes() + b"\0")
    return f"{meshinfer.__version__}+{digest.hexdigest()[:7]}"


def _source_files(directory: Path, prefix: str = "") -> list[tuple[str, Path]]:
    found: list[tuple[str, Path]] = []
    for name, path in sorted((each.name, each) for each in directory.iterdir()):
        if name.startswith((".", "__pycache__")):  # the dot also excludes editors' lock files
            continue
        if path.suffix in _SOURCES:
            found.append((prefix + name, path))
        elif path.is_dir():
            found += _source_files(path, f"{prefix}{name}/")
    return found


@dataclass(frozen=True, slots=True)
class InstalledBuild:
    """Identifies an installation of meshinfer by its version, location and Python."""

    version: str
    package: str
    environment: str
    python: str
    stamp: str
    """A digest of the sizes and times of the source files."""

    @classmethod
    def current(cls, known: InstalledBuild | None = None) -> InstalledBuild:
        """Describe the running installation.

        If no file has changed since `known`, its version is reused, because virus scanners make reading the files slow.
        """
        stats = ((name, path.stat()) for name, path in _source_files(_PACKAGE))
        times = [(name, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for name, stat in stats]
        stamp = hashlib.sha256(ascii(times).encode()).hexdigest()
        version = known.version if known and known.stamp == stamp else build_version()
        return cls(version, str(_PACKAGE), sys.prefix, "{}.{}".format(*sys.version_info), stamp)

    def differs_from(self, other: InstalledBuild) -> bool:
        """Whether the two builds have different code, or share an environment whose Python version has changed."""
        return self.version != other.version or (self.environment == other.environment and self.python != other.python)

    def supersedes(self, other: InstalledBuild) -> bool:
        """Whether this installation has replaced `other` or is a later release.

        Of two separate installations that both exist, at most one supersedes the other.
        """
        return self.package == other.package or self._release > other._release or not Path(other.package).exists()

    @property
    def _release(self) -> list[int]:
        return [int(part) for part in self.version.partition("+")[0].split(".") if part.isdecimal()]
