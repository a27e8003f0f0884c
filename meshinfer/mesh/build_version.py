"""Names this build, so that users see whether all nodes run the same one: releases change less often than the code."""

from __future__ import annotations

import hashlib
from pathlib import Path

import meshinfer


def build_version(package: Path = Path(meshinfer.__file__).parent) -> str:
    """Such as `0.1.0+3f9c2a1`: the release, and a digest of all source files. Reads 2 MB."""
    digest = hashlib.sha256()
    for path in sorted(package.rglob("*.py")):
        digest.update(path.relative_to(package).as_posix().encode() + b"\0")
        digest.update(path.read_bytes() + b"\0")
    return f"{meshinfer.__version__}+{digest.hexdigest()[:7]}"
