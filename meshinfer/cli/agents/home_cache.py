"""Reads and changes the prefix cache of a home whose agent does not run."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

from meshinfer.base.errors import BadInput
from meshinfer.cli.configuration.settings_file import settings_of
from meshinfer.system.host import host_name

if TYPE_CHECKING:
    from meshinfer.api.admin.cache import CacheAnswer, NodeCache
    from meshinfer.prefix_cache.privacy import CachePrivacy

# ruff: noqa: PLC0415 - slow imports are inside functions, so that `--help` is fast


def clear_in_home(home: Path | None, model_id: str, *, on_mesh: bool) -> CacheAnswer:
    """Clear the cache of a model, or of `ALL_MODELS`, in a home whose agent is not running.

    With `on_mesh`, the other nodes clear theirs when this agent next starts, unless the home has joined another mesh
    since the agent last ran.
    """

    def clear_there(privacy: CachePrivacy) -> None:
        if on_mesh and not is_between_meshes(home):
            privacy.adopt(privacy.rules.cleared(model_id, time.time_ns() // 1_000_000))
        else:
            privacy.clear(model_id)

    return cache_in_home(home, clear_there, has_cleared=True)


def is_between_meshes(home: Path | None) -> bool:
    """Whether the home has joined another mesh since its agent last ran.

    If so, it still has the old mesh's cache rules.
    """
    from meshinfer.node.records.files import last_mesh_id
    from meshinfer.transport.mesh_key import load_or_make

    settings = settings_of(home)
    if last := last_mesh_id(settings.home):
        with suppress(BadInput):  # a damaged join code must not prevent a clear
            own = load_or_make(settings.home, key_file=settings.mesh_key_file, open_mesh=settings.open_mesh)
            return own.source != "made" and all(key.mesh_id != last for key in (own.key, *own.earlier_keys))
    return False


def cache_in_home(
    home: Path | None, change: Callable[[CachePrivacy], None] = lambda _: None, *, has_cleared: bool = False
) -> CacheAnswer:
    """Apply `change` to the home's cache, and return the report that its agent would give for this node alone."""
    from meshinfer.prefix_cache.privacy import CachePrivacy, report_json
    from meshinfer.prefix_cache.store import BlockStore, cache_directory

    settings = settings_of(home)
    with closing(BlockStore(cache_directory(settings.home))) as blocks:
        privacy = CachePrivacy(blocks, settings.home, settings.cache_limits)
        change(privacy)
        report = report_json(privacy.report(), has_cleared=has_cleared)
    node = cast("NodeCache", {"node_id": "", "name": own_node_name(home), **report})
    return {"mesh_enabled": not privacy.rules.is_off, "nodes": [node], "unreached": [], "replicas": []}


def own_node_name(home: Path | None) -> str:
    return settings_of(home).name or host_name()
