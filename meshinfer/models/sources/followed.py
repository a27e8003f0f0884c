"""Detects when an imported model changes in another program's store, such as Ollama's.

The check reads no weights, so it is fast enough to run while a request waits.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from meshinfer.base.errors import MeshinferError
from meshinfer.base.ids import digest_hex
from meshinfer.models.formats.runnable import named_files
from meshinfer.models.manifest import FollowedSource
from meshinfer.models.sources.local_files import blob_digest
from meshinfer.models.sources.ollama_store import present_manifest, read_ollama_manifest
from meshinfer.models.sources.other_stores import (
    HUB_CACHE,
    OLLAMA,
    FoundModel,
    lm_studio_folders,
    newest_snapshot,
    store_roots,
)


def followed_source(found: FoundModel) -> FollowedSource:
    """Record the location and state of another program's model before it is imported. Raises OSError."""
    if found.program == OLLAMA:
        root = found.path.parents[4] / "blobs"
    elif found.program == HUB_CACHE:
        root = snapshot_of(found.path).parents[2]
    else:
        root = next((each for each in lm_studio_folders() if each in found.path.parents), found.path.parent)
    # Truncate the inode number to 63 bits, because Windows' ReFS uses 128 bits.
    inode = root.stat().st_ino % 2**63 if found.program == OLLAMA else 0
    return FollowedSource(found.program, str(root), str(found.path), _state(found.program, found.path), inode)


def source_now(known: FollowedSource, digests: Collection[str] = ()) -> FollowedSource | None:
    """The current state of a model in another program's store; None if that program has removed the model.

    A store that is unreadable or entirely missing is treated as unchanged, because its disk may be disconnected. So is
    an Ollama store with a damaged manifest or an unknown layout.

    The store may have moved, so other folders are searched too. A folder that the user has configured since the import
    is used if it has the model. A default folder is used only if the model is gone from the recorded folder. If the
    recorded folder itself is missing, the default folder must hold the same model: either its state is unchanged, or
    its weights' digest is in `digests`.
    """
    now, old = _at_its_place(known), _store_of(known)
    chosen, usual = store_roots(known.program)
    roots = chosen[: chosen.index(old)] if old in chosen else chosen + ([] if now and now is not known else usual)
    for root in roots:
        if root != old:
            moved = {name: str(root / Path(getattr(known, name)).relative_to(old)) for name in ("root", "path")}
            there = replace(known, **moved, root_inode=0)
            found = _at_its_place(there)
            if found and found is not there and (root in chosen or now is None or _is_same(found, known, digests)):
                return found
    return now


def _is_same(found: FollowedSource, known: FollowedSource, digests: Collection[str]) -> bool:
    if found.state == known.state:
        return True
    with suppress(OSError, MeshinferError):
        if found.program == OLLAMA and (model := read_ollama_manifest(Path(found.path))):
            return any(blob_digest(blob) in digests for blob in model.blobs("model"))
    return False


def _store_of(known: FollowedSource) -> Path:
    return Path(known.root).parent if known.program == OLLAMA else Path(known.root)


def _at_its_place(known: FollowedSource) -> FollowedSource | None:
    """The source's current state at its recorded path: None if removed, and `known` itself if unreadable."""
    path = Path(known.path)
    try:
        if known.program == OLLAMA:
            return _in_ollama(known)
        if known.program == HUB_CACHE:
            snapshot = snapshot_of(path)
            newest = (newest_snapshot(snapshot.parents[1]) or snapshot) / path.relative_to(snapshot)
            path = newest if newest.is_file() or (newest.is_dir() and named_files(newest)) else path
        return FollowedSource(known.program, known.root, str(path), _state(known.program, path))
    except FileNotFoundError as error:
        is_removed = error.filename == str(path) and os.path.isdir(known.root)  # noqa: PTH112 - `Path` may raise
        return None if is_removed else known
    except OSError, ValueError, MeshinferError:
        # Treat an unreadable source, such as one with a half-written config, as unchanged.
        return known


def _in_ollama(known: FollowedSource) -> FollowedSource | None:
    inode = Path(known.root).stat().st_ino % 2**63
    if (path := present_manifest(Path(known.path))) is None:
        is_same_store = known.root_inode in {0, inode}
        return None if is_same_store or any(Path(known.root).iterdir()) else known
    model = read_ollama_manifest(path)
    if model is None or not model.layers or not all(os.access(blob, os.R_OK) for blob in model.blobs("model")):
        return known
    return FollowedSource(OLLAMA, known.root, str(path), _state(OLLAMA, path), inode)


def snapshot_of(path: Path) -> Path:
    """The directory of the revision to which a path in the hub's cache belongs."""
    return next(each for each in (path, *path.parents) if each.parent.name == "snapshots")


def _state(program: str, path: Path) -> str:
    if program == OLLAMA:
        return digest_hex(path.read_bytes())  # Ollama's manifest lists the digests of all files
    # Include a GGUF file's neighbours: its other shards, its projector and its template.
    beside = (each for kind in ("*.gguf", "*.jinja") for each in sorted(filter(Path.exists, path.parent.glob(kind))))
    files = named_files(path) if path.is_dir() else [path, *beside]
    if not files:
        raise FileNotFoundError(0, "no files", str(path))
    statuses = ((file.name, file.stat()) for file in files)
    return digest_hex(*(os.fsencode(f"{name} {each.st_size} {each.st_mtime_ns}") for name, each in statuses))
