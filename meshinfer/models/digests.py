"""SHA-256 of files, computed in chunks, with progress and cancellation through a `ProgressObserver`."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path

from meshinfer.base.errors import CorruptModel
from meshinfer.models.formats.filenames import MTP_HEAD
from meshinfer.models.progress import ProgressObserver, read_chunks
from meshinfer.system.files import remove


def sha256_of(path: Path, watch: ProgressObserver) -> str:
    """Hex digest of a file. Reads about 1.5 GB/s on a machine with SHA instructions, otherwise 0.4 GB/s."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        for chunk in read_chunks(file, f"verifying {path.name}", path.stat().st_size, watch, "verifying"):
            digest.update(chunk)
    return digest.hexdigest()


def verify_download(path: Path, what: str, expected: str | None, watch: ProgressObserver) -> str:
    """Compare a downloaded file with the SHA-256 that its source announced, if any. Returns the file's SHA-256.

    Raises:
        CorruptModel: they differ. The file is deleted, so that the next pull fetches it again.
    """
    found = sha256_of(path, watch)
    if expected is not None and expected != found:
        remove(path)
        raise CorruptModel(
            f"{what} arrived with sha256 {found}", expected=expected, do="pull again: only this file is fetched again"
        )
    return found


def digest_of(directory: Path, files: Iterable[Path]) -> str:
    """SHA-256, in hex, of config.json and of the SHA-256 of each file, in the given order."""
    return joint_digest(directory, ((file.name, sha256_of(file, ProgressObserver())) for file in files))


def joint_digest(directory: Path, sha256_by_name: Iterable[tuple[str, str]]) -> str:
    """Compute the model digest of `digest_of` from file digests that are already known."""
    state = hashlib.sha256((directory / "config.json").read_bytes())
    for name, sha256 in sha256_by_name:
        # Skip the MTP head: it affects no output, so a model that gains one keeps its digest and its prefix cache.
        if name != MTP_HEAD:
            state.update(f"\n{name} {sha256}".encode())
    return state.hexdigest()
