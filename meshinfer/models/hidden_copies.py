"""Hides the weights that a laptop has only copied for a mesh, while it is in another one. All functions block.

Such a copy may be a member's private fine-tune. It is not deleted, because it may be the last copy of some layers. The
copies move to `.other-meshes/ID` in the model store, so that they stay on their disk.
"""

from __future__ import annotations

import logging
from pathlib import Path

from meshinfer.models.disk import paths_like
from meshinfer.models.manifest import FOR_SEAT
from meshinfer.models.parts import PartStore
from meshinfer.models.store import ModelStore
from meshinfer.system.files import move, remove_tree

log = logging.getLogger(__name__)

HIDDEN_DIRECTORY = ".other-meshes"


def copies_for_mesh(store: ModelStore) -> list[Path]:
    """The directories of all stored layers, and of the whole models that no user of this laptop has pulled."""
    copied = (each.info.card.model_id for each in store.manifests() if each.provenance.reason == FOR_SEAT)
    return [*map(store.path, copied), *paths_like(PartStore(store.root).root, "*@*")]


def hide_copies(store: ModelStore, mesh_id: str) -> None:
    for path in copies_for_mesh(store):
        if not _moved(path, store.root / HIDDEN_DIRECTORY / mesh_id / path.relative_to(store.root)):
            remove_tree(path, ignore_errors=True)  # the new mesh must not get it


def reveal_copies(store: ModelStore, mesh_id: str) -> None:
    """Move a mesh's copies back, except those that the store has again."""
    hidden = store.root / HIDDEN_DIRECTORY / mesh_id
    for path in (*paths_like(hidden, "[!.]*"), *paths_like(PartStore(hidden).root, "*@*")):
        if not (target := store.root / path.relative_to(hidden)).exists() and not _moved(path, target):
            return
    remove_tree(hidden, ignore_errors=True)


def _moved(source: Path, target: Path) -> bool:
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        move(source, target)
    except OSError as error:
        log.warning("%s cannot be moved: %s", source, error)
        return False
    return True
