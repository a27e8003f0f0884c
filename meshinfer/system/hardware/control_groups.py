"""Where Linux keeps the limits of this process's control groups, in both versions. Other systems have none."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

OWN_GROUPS = Path("/proc/self/cgroup")
MOUNTS = Path("/sys/fs/cgroup")


def own_paths(own_groups: Path = OWN_GROUPS) -> Iterator[tuple[frozenset[str] | None, str]]:
    """(controllers, path) of each group of this process. Version 2 has one group for all controllers: None."""
    try:
        lines = own_groups.read_text(encoding="utf-8").splitlines()
    except OSError:
        return  # no Linux, or no control groups
    for line in lines:
        number, controllers, path = (*line.split(":", 2), "", "", "")[:3]
        if number == "0" and not controllers:
            yield None, path
        elif controllers:
            yield frozenset(controllers.split(",")), path


def levels(root: Path, path: str) -> Iterator[Path]:
    """The group at `path` and each group above it. In a container the path may be that of the host: the root counts."""
    parts = [part for part in path.split("/") if part not in {"", "..", "."}]
    for depth in range(len(parts), -1, -1):
        yield root.joinpath(*parts[:depth])
