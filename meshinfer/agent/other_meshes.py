"""Sets aside the state that belongs to a laptop's previous mesh when it joins another, and restores it on return.

At the first start in another mesh, the state moves to `other-meshes/ID`, and the prefix cache is hidden. The state
is restored once ID is found among the current mesh's ids, present or earlier: at start-up, or when a laptop that has
rejoined with a new code receives the roster. Files and batches store their own mesh id (`jobs.disk`).

The new mesh must not see the old mesh's data. So the user-defined models that this laptop created are marked private,
and the weights that it only copied for other members are set aside too.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from meshinfer.failover import waiting
from meshinfer.models.hidden_copies import hide_copies, reveal_copies
from meshinfer.models.store import ModelStore
from meshinfer.node.records.files import last_mesh_id, leave_records, store_mesh_id
from meshinfer.node.this_node import ThisNode
from meshinfer.placement import remembered_loads, remembered_placements
from meshinfer.prefix_cache import privacy
from meshinfer.system.files import move, read_file, remove, remove_tree, write_atomically
from meshinfer.system.privacy import make_private_directory

log = logging.getLogger(__name__)

DIRECTORY = "other-meshes"
_TOMBSTONES = "deleted-responses.json", "deleted-batches.json"
_FILES = (
    *_TOMBSTONES,
    remembered_placements.CHOSEN_FILE,
    remembered_placements.LAST_FILE,
    *(each.FILE_NAME for each in (privacy, remembered_loads, waiting)),
)

_Restore = Callable[[Path], Awaitable[None]]


def set_aside(this_node: ThisNode) -> None:
    """Archive the saved state if this laptop was last in another mesh. Call it before services read it. Blocks."""
    home, mesh_ids = this_node.settings.home, this_node.mesh_ids()
    if (last := last_mesh_id(home)) in ("", *mesh_ids) or not mesh_ids[0]:
        return
    directory = home / DIRECTORY / (last if last.isalnum() else "unknown")
    log.info("this laptop was last in mesh %s, whose state is set aside in %s", last, directory)
    store = ModelStore(this_node.settings.models_path)
    stored = {each.model_id for each in store.held()}
    if not this_node.own_card().main_node_id:
        this_node.block_store.hide(directory.name)
        hide_copies(store, directory.name)
    pulled = {each.model_id for each in store.held()}
    staying, card = leave_records(home, pulled), this_node.own_card()
    this_node.announce(
        models=tuple(each for each in card.models if each.model_id not in stored - pulled),
        versions=tuple(each for each in card.versions if each.model_id in pulled),
        parts=(),
        rank_parts=(),
    )
    with suppress(OSError):
        make_private_directory(directory)  # needed even if empty, to unhide that mesh's KV blocks on a return
    for path in filter(Path.exists, (*(home / name for name in _FILES), *staying)):
        try:
            _move(path, directory / path.relative_to(home))
        except OSError as error:
            log.warning("%s belongs to another mesh, and cannot be set aside: %s", path, error)
            _disable(path, directory.name)


def take_back(this_node: ThisNode) -> None:
    """Move this mesh's archived state back into the home directory, and store the mesh's id there. Blocks.

    Tombstones are restored later, by `follow_mesh_ids`.
    """
    home = this_node.settings.home
    with suppress(OSError):
        store_mesh_id(home, this_node.mesh_ids()[0])
    for directory in _own_directories(this_node):
        with suppress(OSError):
            for path in [each for each in directory.rglob("*") if each.is_file() and each.name not in _TOMBSTONES]:
                if not (target := home / path.relative_to(directory)).exists():
                    # Copy the prefix cache's rules instead of moving them. Comparing with the archived file later shows
                    # which cache clears happened while this mesh's KV blocks were hidden.
                    (_copy if path.name == privacy.FILE_NAME else _move)(path, target)


async def follow_mesh_ids(this_node: ThisNode, restorers: Sequence[_Restore]) -> None:
    """Restore the state archived under any mesh id that turns out to be one of the current mesh's, until cancelled.

    Each of `restorers` is called with that state's directory. They restore what other members cannot supply.
    """
    watch, known = this_node.mesh.changes(), None
    while True:
        if known != (known := this_node.mesh_ids()) and known[0]:
            with suppress(OSError):
                await this_node.in_thread(partial(store_mesh_id, this_node.settings.home, known[0]))
            for directory in await this_node.in_thread(partial(_own_directories, this_node)):
                for restore in restorers:
                    await restore(directory)
                store = ModelStore(this_node.settings.models_path)
                await this_node.in_thread(partial(reveal_copies, store, directory.name))
                await this_node.in_thread(partial(remove_tree, directory, ignore_errors=True))
        await watch.changed()


def _own_directories(this_node: ThisNode) -> list[Path]:
    paths = (this_node.settings.home / DIRECTORY / mesh_id for mesh_id in this_node.mesh_ids() if mesh_id)
    return [each for each in paths if each.is_dir()]


def _disable(path: Path, mesh_id: str) -> None:
    """Rename a file so that nothing reads it, or else delete it.

    Unlike setting the file aside, this needs no new directory, so it works on a full disk.
    """
    try:
        move(path, path.with_name(f"{path.name}.{mesh_id}"))
    except OSError:
        with suppress(OSError):
            remove(path)


def _copy(source: Path, target: Path) -> None:
    make_private_directory(target.parent)
    write_atomically(target, read_file(source))


def _move(source: Path, target: Path) -> None:
    make_private_directory(target.parent)
    move(source, target)
